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

/// Text has fewer control characters than one in this many.
const MIN_CHARS_PER_CONTROL: usize = 4;

/// An encoding is guessed only from this many bytes beyond ASCII (four Chinese characters), or from a whole sentence.
const MIN_GUESS_NON_ASCII_BYTES: usize = 8;
const MIN_GUESS_TOTAL_BYTES: usize = 32;

/// Longer text in GBK is practically never valid UTF-8.
const MAX_AMBIGUOUS_BYTES: usize = 24;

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
    let (text, guess) = decode_text(bytes).context("standard input cannot be sent as text")?;
    let non_ascii_bytes = bytes.iter().filter(|byte| !byte.is_ascii()).count();
    if let Some(name) = guess {
        let advice = format!("convert it first, as with `iconv -f {name} -t UTF-8`");
        ensure!(
            non_ascii_bytes >= MIN_GUESS_NON_ASCII_BYTES || bytes.len() >= MIN_GUESS_TOTAL_BYTES,
            "standard input is not UTF-8, and too short to tell its encoding; {advice}"
        );
        eprintln!(
            "warning: standard input is not UTF-8, and was read as {name}; to be sure, {advice}"
        );
    } else if may_be_gbk(bytes) {
        eprintln!(
            "warning: standard input was read as UTF-8 ({:?}), but may be GBK; if so, convert it first with `iconv -f GBK -t UTF-8`",
            text.trim()
        );
    }
    Ok(text)
}

/// Whether valid UTF-8 is also a few Chinese characters in GBK, as `лл` is `谢谢`. It cannot be refused, because so
/// are real words, such as `да`.
fn may_be_gbk(bytes: &[u8]) -> bool {
    let is_chinese = |c: &[u8]| matches!(c, [0xc2..=0xdf, 0xa1..=0xbf]);
    let mut runs = bytes.split(u8::is_ascii);
    bytes.len() <= MAX_AMBIGUOUS_BYTES
        && str::from_utf8(bytes).is_ok()
        // Accented letters mostly stand alone.
        && runs.clone().any(|run| run.len() >= 4)
        && runs.all(|run| run.chunks(2).all(is_chinese))
}

/// Stricter than for a document, whose name already says that it is text. Also returns the encoding, if it was
/// guessed.
fn decode_text(bytes: &[u8]) -> Result<(String, Option<&'static str>), encoding::Error> {
    let has_utf16_mark = matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    if bytes.contains(&0) && !has_utf16_mark {
        return Err(encoding::Error::Binary);
    }
    let is_utf8 = str::from_utf8(bytes).is_ok();
    // The mark keeps the decoder from guessing.
    let mark = if is_utf8 { UTF8_MARK } else { "" };
    let decoded = encoding::decode(&[mark.as_bytes(), bytes].concat())?;
    let guess = (!is_utf8 && !has_utf16_mark).then_some(decoded.encoding);
    let text = decoded.into_lossless_text()?;

    // Logs have escape codes for colours.
    let is_unusual = |c: &char| c.is_control() && !c.is_whitespace() && *c != '\x1b';
    if text.chars().filter(is_unusual).count() * MIN_CHARS_PER_CONTROL > text.chars().count() {
        return Err(encoding::Error::Binary);
    }
    Ok((text, guess))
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
        let marked = "\u{feff}你好你好\r\n\r\nhello\r\n";
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let gb18030 = b"\xc4\xe3\xba\xc3\xc4\xe3\xba\xc3\r\n\r\nhello\r\n";
        for bytes in [marked.as_bytes(), utf16.as_slice(), gb18030.as_slice()] {
            let whole = PipedInput::new(bytes).read_all().await.unwrap();
            assert_eq!(whole, "你好你好\n\nhello\n");
            assert_eq!(lines(bytes).await, ["你好你好", "", "hello"]);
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
        let files: [&[u8]; 3] = [b"%PDF-1.7\n\x00\x9c\xff", &[0; 100], b"\x01\x02\x03\x04"];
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
