//! Parses an HTTP/1.1 response as it arrives and counts the tokens in it, with as little work as
//! possible. Pure.

use izar_http::events::EventParser;

/// Longest response head.
const MAX_RESPONSE_HEAD_BYTES: usize = 16 << 10;

/// Most bytes of a body that are kept for counting. The rest is read and dropped.
const MAX_BUFFERED_BODY_BYTES: usize = 1 << 20;

/// Largest event, far larger than any of a chat.
const MAX_EVENT_BYTES: usize = 1 << 20;

/// Most digits in the length of a chunk, which has 64 bits.
const MAX_CHUNK_SIZE_DIGITS: usize = 16;

/// The bytes are not a valid response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed response")]
pub struct MalformedResponse;

/// The part of the response that comes next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HttpParseState {
    Head,
    /// A body of known length, with this many bytes left.
    FixedLengthBody(u64),
    /// The line with the length of a chunk.
    ChunkSize {
        digits: usize,
        size: u64,
        extension: bool,
    },
    /// A chunk, with this many bytes left.
    Chunk(u64),
    /// The line end after a chunk.
    ChunkEnd,
    /// The lines after the last chunk. `blank` is true while the current line is empty.
    Trailer {
        blank: bool,
    },
    Done,
}

/// Tokens in a prompt, and how many of them came from a cache. 0 if the answer does not state them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PromptTokenCounts {
    pub total: u32,
    pub cached: u32,
}

/// Parses one response. `reset` prepares for the next one and keeps the memory. `prepare_resume` prepares for the rest
/// of an interrupted answer.
#[derive(Debug)]
pub struct ResponseParser {
    state: HttpParseState,
    head: Vec<u8>,
    body: Vec<u8>,
    events: EventParser<MAX_EVENT_BYTES>,
    pub status: u16,
    /// The request id, from the `x-request-id` header of the first response. Empty if there is
    /// none.
    pub request_id: String,
    is_stream: bool,
    /// The server will close the connection.
    pub closes_connection: bool,
    /// Tokens in the whole answer.
    pub tokens: u32,
    /// Tokens in the prompt.
    pub prompt: PromptTokenCounts,
    /// A fingerprint of the whole answer's text.
    pub digest: u64,
    /// The server is stopping, and another one continues the answer.
    pub is_server_stopping: bool,
    /// The stream carried an error instead of an answer.
    pub failed: bool,
    /// The stream ended with `[DONE]`.
    pub ended: bool,
}

impl Default for ResponseParser {
    fn default() -> Self {
        Self {
            state: HttpParseState::Head,
            head: Vec::new(),
            body: Vec::new(),
            events: EventParser::default(),
            status: 0,
            request_id: String::new(),
            is_stream: false,
            closes_connection: false,
            tokens: 0,
            prompt: PromptTokenCounts::default(),
            digest: 0,
            is_server_stopping: false,
            failed: false,
            ended: false,
        }
    }
}

impl ResponseParser {
    pub fn reset(&mut self) {
        self.prepare_resume();
        self.events = EventParser::default();
        self.request_id.clear();
        self.tokens = 0;
        self.digest = 0;
    }

    /// Prepares for the rest of the same answer.
    pub fn prepare_resume(&mut self) {
        self.state = HttpParseState::Head;
        self.head.clear();
        self.body.clear();
        self.events.reconnect();
        self.status = 0;
        self.prompt = PromptTokenCounts::default();
        self.is_stream = false;
        self.closes_connection = false;
        self.is_server_stopping = false;
        self.failed = false;
        self.ended = false;
    }

    /// The id of the last event, after which the answer can be resumed.
    pub fn last_id(&self) -> Option<&str> {
        self.events.last_id()
    }

    /// Whether no byte of the response has arrived.
    pub fn is_fresh(&self) -> bool {
        self.state == HttpParseState::Head && self.head.is_empty()
    }

    /// Whether the answer is complete and without an error.
    pub fn is_complete(&self) -> bool {
        !self.failed && (!self.is_stream || self.ended)
    }

    /// Parses the next bytes. Returns true when the response is complete. Further bytes are an
    /// error, because there is only one request at a time.
    pub fn push(&mut self, bytes: &[u8]) -> Result<bool, MalformedResponse> {
        let mut rest = bytes;
        while !rest.is_empty() {
            rest = match self.state {
                HttpParseState::Head => self.parse_head(rest)?,
                HttpParseState::FixedLengthBody(left) => {
                    let (data, after) = split_at_most(rest, left);
                    self.parse_body(data)?;
                    let left = left - data.len() as u64;
                    self.state = if left == 0 {
                        self.finish_body()
                    } else {
                        HttpParseState::FixedLengthBody(left)
                    };
                    after
                }
                HttpParseState::Chunk(left) => {
                    let (data, after) = split_at_most(rest, left);
                    self.parse_body(data)?;
                    let left = left - data.len() as u64;
                    self.state = if left == 0 {
                        HttpParseState::ChunkEnd
                    } else {
                        HttpParseState::Chunk(left)
                    };
                    after
                }
                HttpParseState::ChunkSize {
                    digits,
                    size,
                    extension,
                } => {
                    self.state = parse_chunk_size_byte(rest[0], digits, size, extension)?;
                    &rest[1..]
                }
                HttpParseState::ChunkEnd => {
                    match rest[0] {
                        b'\r' => {}
                        b'\n' => {
                            self.state = HttpParseState::ChunkSize {
                                digits: 0,
                                size: 0,
                                extension: false,
                            }
                        }
                        _ => return Err(MalformedResponse),
                    }
                    &rest[1..]
                }
                HttpParseState::Trailer { blank } => {
                    self.state = match rest[0] {
                        b'\r' => HttpParseState::Trailer { blank },
                        b'\n' if blank => self.finish_body(),
                        b'\n' => HttpParseState::Trailer { blank: true },
                        _ => HttpParseState::Trailer { blank: false },
                    };
                    &rest[1..]
                }
                HttpParseState::Done => return Err(MalformedResponse),
            };
        }
        Ok(self.state == HttpParseState::Done)
    }

    /// Collects the head. Returns the bytes after it.
    fn parse_head<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], MalformedResponse> {
        let before = self.head.len();
        self.head.extend_from_slice(
            &bytes[..bytes
                .len()
                .min(MAX_RESPONSE_HEAD_BYTES + 1 - before.min(MAX_RESPONSE_HEAD_BYTES))],
        );
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(length) =
            response.parse(&self.head).map_err(|_| MalformedResponse)?
        else {
            return if self.head.len() > MAX_RESPONSE_HEAD_BYTES {
                Err(MalformedResponse)
            } else {
                Ok(&[])
            };
        };
        self.status = response.code.ok_or(MalformedResponse)?;
        let mut body_length = None;
        let mut chunked = false;
        for header in response.headers.iter() {
            if header.name.eq_ignore_ascii_case("content-length") {
                let text = std::str::from_utf8(header.value).map_err(|_| MalformedResponse)?;
                body_length = Some(text.trim().parse::<u64>().map_err(|_| MalformedResponse)?);
            } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
                chunked = header.value.eq_ignore_ascii_case(b"chunked");
            } else if header.name.eq_ignore_ascii_case("content-type") {
                self.is_stream = header.value.starts_with(b"text/event-stream");
            } else if header.name.eq_ignore_ascii_case("connection") {
                self.closes_connection = header.value.eq_ignore_ascii_case(b"close");
            } else if self.request_id.is_empty() && header.name.eq_ignore_ascii_case("x-request-id")
            {
                self.request_id
                    .push_str(std::str::from_utf8(header.value).map_err(|_| MalformedResponse)?);
            }
        }
        self.state = match (chunked, body_length) {
            (true, _) => HttpParseState::ChunkSize {
                digits: 0,
                size: 0,
                extension: false,
            },
            (false, Some(0)) => self.finish_body(),
            (false, Some(length)) => HttpParseState::FixedLengthBody(length),
            // The body would end with the connection. Servers with persistent connections do not do
            // this.
            (false, None) => return Err(MalformedResponse),
        };
        Ok(&bytes[length - before..])
    }

    fn parse_body(&mut self, bytes: &[u8]) -> Result<(), MalformedResponse> {
        if !self.is_stream {
            let free_bytes = MAX_BUFFERED_BODY_BYTES.saturating_sub(self.body.len());
            self.body
                .extend_from_slice(&bytes[..bytes.len().min(free_bytes)]);
            return Ok(());
        }
        self.events.push(bytes);
        while let Some(event) = self.events.next_data().map_err(|_| MalformedResponse)? {
            let event = event.as_bytes();
            if event == b"[DONE]" {
                self.ended = true;
            } else if let Some(text) = event_text(event) {
                self.tokens += 1;
                self.digest = update_digest(self.digest, text);
            } else if event.starts_with(b"{\"error\"") {
                self.failed = true;
                self.is_server_stopping = after_key(event, b"\"code\":")
                    .is_some_and(|code| code.starts_with(b"\"stopping\""));
            } else if let Some(usage) =
                after_key(event, b"\"usage\":").filter(|usage| usage.starts_with(b"{"))
            {
                self.prompt = PromptTokenCounts::from_usage(usage);
            }
        }
        Ok(())
    }

    fn finish_body(&mut self) -> HttpParseState {
        // An error response is not part of a resumed answer.
        if !self.is_stream && self.status == 200 {
            self.tokens = number_after_key(&self.body, b"\"completion_tokens\":");
            self.prompt = PromptTokenCounts::from_usage(&self.body);
        }
        HttpParseState::Done
    }
}

fn split_at_most(bytes: &[u8], left: u64) -> (&[u8], &[u8]) {
    bytes.split_at(usize::try_from(left).map_or(bytes.len(), |left| left.min(bytes.len())))
}

fn parse_chunk_size_byte(
    byte: u8,
    digits: usize,
    size: u64,
    extension: bool,
) -> Result<HttpParseState, MalformedResponse> {
    Ok(match byte {
        b'\n' if digits == 0 => return Err(MalformedResponse),
        b'\n' if size == 0 => HttpParseState::Trailer { blank: true },
        b'\n' => HttpParseState::Chunk(size),
        b'\r' | b' ' | b'\t' => HttpParseState::ChunkSize {
            digits,
            size,
            extension,
        },
        b';' => HttpParseState::ChunkSize {
            digits,
            size,
            extension: true,
        },
        _ if extension => HttpParseState::ChunkSize {
            digits,
            size,
            extension,
        },
        _ => {
            let digit = char::from(byte).to_digit(16).ok_or(MalformedResponse)?;
            if digits == MAX_CHUNK_SIZE_DIGITS {
                return Err(MalformedResponse);
            }
            HttpParseState::ChunkSize {
                digits: digits + 1,
                size: size << 4 | u64::from(digit),
                extension,
            }
        }
    })
}

/// The text of the answer in an event, followed by the rest of the event.
fn event_text(event: &[u8]) -> Option<&[u8]> {
    let value = after_key(event, b"\"content\":").or_else(|| after_key(event, b"\"text\":"))?;
    (value.first() == Some(&b'"') && value.get(1) != Some(&b'"')).then_some(value)
}

/// Adds a piece of text to a fingerprint. This is fast, and detects missing, repeated and changed
/// pieces.
fn update_digest(digest: u64, bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(digest, |digest, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        (digest ^ u64::from_le_bytes(word))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(29)
    })
}

impl PromptTokenCounts {
    /// Reads OpenAI's `usage`.
    fn from_usage(usage: &[u8]) -> Self {
        Self {
            total: number_after_key(usage, b"\"prompt_tokens\":"),
            cached: number_after_key(usage, b"\"cached_tokens\":"),
        }
    }
}

/// The number after a key, or 0 if there is none.
fn number_after_key(json: &[u8], quoted_key_and_colon: &[u8]) -> u32 {
    let digits = after_key(json, quoted_key_and_colon).unwrap_or_default();
    digits
        .iter()
        .take_while(|b| b.is_ascii_digit())
        .fold(0, |n: u32, b| {
            n.saturating_mul(10).saturating_add(u32::from(b - b'0'))
        })
}

/// The text after `"key":` in JSON, without leading spaces, or `None` if the key does not occur.
/// This is a search, not a parser: good enough to count the events of our own server.
fn after_key<'a>(json: &'a [u8], quoted_key_and_colon: &[u8]) -> Option<&'a [u8]> {
    let first = *quoted_key_and_colon.first()?;
    let mut rest = json;
    while let Some(at) = rest.iter().position(|&b| b == first) {
        if let Some(value) = rest[at..].strip_prefix(quoted_key_and_colon) {
            return Some(value.trim_ascii_start());
        }
        rest = &rest[at + 1..];
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str =
        "HTTP/1.1 200 OK\r\nContent-Length: 35\r\n\r\n{\"usage\":{\"completion_tokens\": 16}}";

    fn streamed() -> String {
        let mut text =
            "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n".to_owned();
        for event in [
            r#"data: {"choices":[{"delta":{"role":"assistant","content":""}}]}"#,
            r#"data: {"choices":[{"delta":{"content":" one"}}]}"#,
            r#"data: {"choices":[{"delta":{"content": " two"}}]}"#,
            r#"data: {"choices":[{"delta":{},"finish_reason":"stop"}]}"#,
            "data: [DONE]",
        ] {
            text += &format!("{:x};ext=1\r\n{event}\n\n\r\n", event.len() + 2);
        }
        text + "0\r\ntrailer: x\r\n\r\n"
    }

    /// Parses a response that is split at every position, byte by byte, and in one piece.
    fn check(response: &str, expected: (u16, u32, bool)) {
        let bytes = response.as_bytes();
        let mut parser = ResponseParser::default();
        let mut cuts: Vec<Vec<&[u8]>> = (0..bytes.len())
            .map(|i| vec![&bytes[..i], &bytes[i..]])
            .collect();
        cuts.push(bytes.chunks(1).collect());
        for cut in cuts {
            parser.reset();
            let mut done = false;
            for piece in cut.into_iter().filter(|p| !p.is_empty()) {
                assert!(!done);
                done = parser.push(piece).unwrap();
            }
            assert!(done);
            assert_eq!(
                (parser.status, parser.tokens, parser.is_complete()),
                expected
            );
        }
    }

    #[test]
    fn responses_are_parsed_wherever_they_are_split() {
        check(PLAIN, (200, 16, true));
        check(&streamed(), (200, 2, true));
        check(
            "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n",
            (429, 0, true),
        );
    }

    #[test]
    fn token_counts_of_the_prompt_are_parsed() {
        let usage = r#""usage":{"prompt_tokens":40,"prompt_tokens_details":{"cached_tokens":32},"completion_tokens":2}"#;
        let whole = format!("{{\"choices\":[],{usage}}}");
        let whole = format!(
            "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{whole}",
            whole.len()
        );
        let last = "\"finish_reason\":\"stop\"}]}";
        let with_usage = format!("data: {{\"choices\":[],{usage}}}\n\n");
        let end = format!("\n\n\r\n{:x}\r\n{with_usage}\r\n", with_usage.len());
        let streamed = streamed().replacen(&format!("{last}\n\n\r\n"), &format!("{last}{end}"), 1);
        for response in [whole, streamed] {
            let mut parser = ResponseParser::default();
            assert!(parser.push(response.as_bytes()).unwrap());
            assert_eq!(
                (parser.tokens, parser.prompt),
                (
                    2,
                    PromptTokenCounts {
                        total: 40,
                        cached: 32
                    }
                ),
                "{response}"
            );
        }
    }

    #[test]
    fn an_interrupted_or_failed_stream_is_not_complete() {
        check(&streamed().replace("[DONE]", "[DROP]"), (200, 2, false));
        let failed = streamed().replace(
            r#"{"choices":[{"delta":{},"finish_reason":"stop"}]}"#,
            &format!("{:<49}", r#"{"error":{"message":"no"}}"#),
        );
        check(&failed, (200, 2, false));
    }

    #[test]
    fn two_streams_can_form_one_answer() {
        let whole = streamed().replace(
            "data: {\"choices\":[{\"delta\":{\"content\": \" two\"",
            "id: x-2\ndata: {\"choices\":[{\"delta\":{\"content\": \" two\"",
        );
        let whole = whole.replace(";ext=1", "");
        let unchunked = |text: &str| {
            let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ncontent-length: ";
            format!("{head}{}\r\n\r\n{text}", text.len())
        };
        let events: Vec<String> = whole
            .lines()
            .filter(|line| line.starts_with("data") || line.starts_with("id"))
            .map(|line| {
                if line.starts_with("id") {
                    format!("{line}\n")
                } else {
                    format!("{line}\n\n")
                }
            })
            .collect();
        let read = |parser: &mut ResponseParser, events: &[String]| {
            parser.push(unchunked(&events.concat()).as_bytes()).unwrap()
        };
        let mut parser = ResponseParser::default();
        assert!(read(&mut parser, &events));
        let expected = (parser.tokens, parser.digest);
        assert!(expected.0 == 2 && expected.1 != 0 && parser.is_complete());
        parser.reset();
        assert_eq!(parser.last_id(), None);
        read(&mut parser, &events[..4]);
        assert_eq!(
            (parser.last_id(), parser.is_complete()),
            (Some("x-2"), false)
        );
        parser.prepare_resume();
        read(&mut parser, &events[4..]);
        assert_eq!(
            (parser.tokens, parser.digest, parser.is_complete()),
            (expected.0, expected.1, true)
        );
        for wrong in [&events[3..], &events[2..]] {
            parser.reset();
            read(&mut parser, &events[..4]);
            parser.prepare_resume();
            read(&mut parser, wrong);
            assert_ne!(parser.digest, expected.1, "a token came twice");
        }
    }

    #[test]
    fn a_stopping_server_is_detected() {
        let stops = r#"data: {"error":{"message":"m","type":"t","code":"stopping"}}"#;
        let mut parser = ResponseParser::default();
        let text = format!(
            "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ncontent-length: {}\r\n\r\n{stops}\n\n",
            stops.len() + 2
        );
        assert!(parser.push(text.as_bytes()).unwrap());
        assert!(parser.is_server_stopping && !parser.is_complete());
    }

    #[test]
    fn invalid_responses_are_refused() {
        for bad in [
            "HTTP/2 200\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n11111111111111111\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\nab",
            &format!(
                "HTTP/1.1 200 OK\r\nx: {}",
                "y".repeat(MAX_RESPONSE_HEAD_BYTES)
            ),
        ] {
            assert_eq!(
                ResponseParser::default().push(bad.as_bytes()),
                Err(MalformedResponse),
                "{bad:.60}"
            );
        }
    }

    #[test]
    fn keys_are_found_with_and_without_spaces() {
        let key = b"\"content\":";
        assert_eq!(
            after_key(br#"{"delta":{"content":"a"}}"#, key),
            Some(&br#""a"}}"#[..])
        );
        assert_eq!(
            after_key(br#"{"delta":{"content": "a"}}"#, key),
            Some(&br#""a"}}"#[..])
        );
        assert_eq!(after_key(br#"{"delta":{}}"#, key), None);
    }
}
