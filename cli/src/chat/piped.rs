//! Reads standard input as text, in the encodings that documents may have. Refuses binary and oversized input.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_documents::encoding;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};

/// About a million tokens, and the largest request that a controller accepts by default.
const MAX_PIPED_BYTES: usize = 4 << 20;

/// After this time without input, the user is told why nothing happens.
const SILENT_INPUT_NOTICE_DELAY: Duration = Duration::from_secs(5);

const UTF8_MARK: &str = "\u{feff}";

const READ_CONTEXT: &str = "read standard input";

pub struct PipedInput<R> {
    reader: BufReader<R>,
    /// Lines that are decoded, but not returned yet.
    lines: VecDeque<String>,
}

impl<R: AsyncRead + Unpin> PipedInput<R> {
    pub fn new(source: R) -> Self {
        Self {
            reader: BufReader::new(source),
            lines: VecDeque::new(),
        }
    }

    /// Reads until the input ends.
    pub async fn read_all(mut self) -> anyhow::Result<String> {
        // `ssh` and job runners leave a pipe open that nobody writes to.
        let first_bytes = tokio::time::timeout(SILENT_INPUT_NOTICE_DELAY, self.reader.fill_buf());
        if first_bytes.await.is_err() {
            eprintln!("waiting for standard input; to ask without it, use --once QUESTION");
        }
        let mut bytes = Vec::new();
        self.read_rest(&mut bytes).await?;
        decode(&bytes)
    }

    /// Returns the next line, or `None` at the end.
    ///
    /// A line in UTF-8 is returned at once, because a script may wait for its answer before it writes the next.
    /// Anything else is read to its end, because one line is too little to tell its encoding.
    pub async fn read_line(&mut self) -> anyhow::Result<Option<String>> {
        if self.lines.is_empty() {
            let mut bytes = Vec::new();
            let mut limited = (&mut self.reader).take(MAX_PIPED_BYTES as u64 + 1);
            let length = limited
                .read_until(b'\n', &mut bytes)
                .await
                .context(READ_CONTEXT)?;
            if length == 0 {
                return Ok(None);
            }
            // Binary files, such as PDFs, can begin with a line of text.
            if !is_utf8_so_far(&bytes) || !is_utf8_so_far(self.reader.buffer()) {
                self.read_rest(&mut bytes).await?;
            }
            let decoded = decode(&bytes)?;
            // Decoding turns a lone carriage return into a line end, which would split a script's question.
            let text = str::from_utf8(&bytes)
                .map_or(decoded.as_str(), |text| text.trim_start_matches(UTF8_MARK));
            self.lines = text.lines().map(str::to_owned).collect();
        }
        Ok(Some(self.lines.pop_front().unwrap_or_default()))
    }

    /// Stops one byte after the limit.
    async fn read_rest(&mut self, bytes: &mut Vec<u8>) -> anyhow::Result<()> {
        let room = (MAX_PIPED_BYTES + 1).saturating_sub(bytes.len());
        let mut limited = (&mut self.reader).take(room as u64);
        limited.read_to_end(bytes).await.context(READ_CONTEXT)?;
        Ok(())
    }
}

/// The last character may be incomplete.
fn is_utf8_so_far(bytes: &[u8]) -> bool {
    let is_invalid = str::from_utf8(bytes).is_err_and(|error| error.error_len().is_some());
    !is_invalid && !bytes.contains(&0)
}

fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    ensure!(
        bytes.len() <= MAX_PIPED_BYTES,
        "standard input is too large: the limit for one question is {} MiB; send a part of it, or use izar knowledge",
        MAX_PIPED_BYTES >> 20
    );
    let text = encoding::decode(bytes).context("standard input cannot be sent as text")?;
    // A question may be too short for a sound guess.
    if encoding::unicode_encoding(bytes).is_none() {
        let name = encoding::guess(bytes).name();
        eprintln!(
            "warning: standard input is not UTF-8, and was read as {name}; if that is wrong, convert it first with `iconv -f ENCODING -t UTF-8`"
        );
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    async fn lines(bytes: &[u8]) -> Vec<String> {
        let mut input = PipedInput::new(bytes);
        let mut lines = Vec::new();
        while let Some(line) = input.read_line().await.unwrap() {
            lines.push(line);
        }
        lines
    }

    /// The errors of both ways to read.
    async fn refusals(bytes: &[u8]) -> [String; 2] {
        let whole = PipedInput::new(bytes).read_all().await.unwrap_err();
        let by_line = PipedInput::new(bytes).read_line().await.unwrap_err();
        [whole, by_line].map(|error| format!("{error:#}"))
    }

    #[tokio::test]
    async fn files_from_windows_are_read_whole_and_by_line() {
        let marked = "\u{feff}剂量调整\r\n\r\nhello\r\n";
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let gb18030 = b"\xbc\xc1\xc1\xbf\xb5\xf7\xd5\xfb\r\n\r\nhello\r\n";
        for bytes in [marked.as_bytes(), utf16.as_slice(), gb18030.as_slice()] {
            let whole = PipedInput::new(bytes).read_all().await.unwrap();
            assert_eq!(whole, "剂量调整\n\nhello\n");
            assert_eq!(lines(bytes).await, ["剂量调整", "", "hello"]);
        }
    }

    #[tokio::test]
    async fn a_line_is_returned_while_the_pipe_is_open() {
        let (mut writer, reader) = tokio::io::duplex(64);
        writer.write_all(b"one\n\xe4\xbd").await.unwrap();
        let line = PipedInput::new(reader).read_line().await.unwrap();
        assert_eq!(line.as_deref(), Some("one"));
    }

    #[tokio::test]
    async fn binary_input_is_refused() {
        let files: [&[u8]; 2] = [b"%PDF-1.7\n\x00\x9c\xff", &[0; 100]];
        for bytes in files {
            for refusal in refusals(bytes).await {
                assert!(refusal.contains("binary content"), "{refusal}");
            }
        }
    }

    #[tokio::test]
    async fn the_limit_is_for_one_question() {
        let mut bytes = vec![b'a'; MAX_PIPED_BYTES + 1];
        for refusal in refusals(&bytes).await {
            assert!(refusal.contains("4 MiB"), "{refusal}");
        }
        bytes[MAX_PIPED_BYTES - 1] = b'\n';
        assert_eq!(lines(&bytes).await.len(), 2);
    }
}
