//! Parses the requests of a batch's input file, which arrives in pieces. Pure.
//!
//! The file is JSON Lines, and so UTF-8. No other encoding is guessed: a wrong guess would send thousands of garbled
//! prompts. Error messages never quote the file, because they outlive it.

use std::collections::BTreeMap;

use izar_common::blob;
use izar_common::id::Hash;
use izar_inference::body_size::is_within_limit;
use serde::Deserialize;
use serde_json::error::Category;
use serde_json::value::RawValue;

use super::labels::BatchErrorDetail;

/// The most requests of a file, and the longest `custom_id`.
const MAX_BATCH_REQUESTS: u16 = 50_000;
const MAX_CUSTOM_ID_BYTES: usize = 512;

/// Parsing stops after this many errors.
const MAX_BATCH_INPUT_ERRORS: usize = 100;

/// A line of the file.
#[derive(Debug, PartialEq)]
pub struct BatchInputRequest {
    /// The position among the file's requests, from 0.
    pub index: u16,
    pub custom_id: String,
    pub body: String,
}

#[derive(Default)]
pub struct BatchInputParser {
    endpoint: String,
    /// The longest line without its images, and with them.
    max_line_bytes: usize,
    max_image_line_bytes: usize,
    /// The beginning of a line whose end is in a later piece.
    partial_line: Vec<u8>,
    /// How many lines have ended, including blank ones.
    line_count: usize,
    /// The line of each `custom_id`.
    custom_id_lines: BTreeMap<Hash, usize>,
    has_given_up: bool,
    pub errors: Vec<BatchErrorDetail>,
}

/// The top-level fields of a line. Nothing is allocated for what is inside of a field.
#[derive(Deserialize)]
struct Fields<'a> {
    #[serde(borrow)]
    custom_id: Option<&'a RawValue>,
    #[serde(borrow)]
    method: Option<&'a RawValue>,
    #[serde(borrow)]
    url: Option<&'a RawValue>,
    #[serde(borrow)]
    body: Option<&'a RawValue>,
}

impl BatchInputParser {
    pub fn new(endpoint: &str, max_line_bytes: usize, image_line_bytes: usize) -> Self {
        Self {
            endpoint: endpoint.to_owned(),
            max_line_bytes,
            max_image_line_bytes: image_line_bytes.max(max_line_bytes),
            ..Self::default()
        }
    }

    /// The most memory that the parser needs, together with a piece of this size and the requests in it.
    pub fn memory_bytes(&self, piece_bytes: usize) -> usize {
        80 * self.custom_id_lines.len() + 3 * self.partial_line.len() + 5 * piece_bytes
    }

    /// Returns the valid requests that end in this piece.
    pub fn push(&mut self, piece: &[u8], is_last: bool) -> Vec<BatchInputRequest> {
        let mut requests = Vec::new();
        let end = is_last.then_some(&b"\n"[..]);
        for text in piece.split_inclusive(|byte| *byte == b'\n').chain(end) {
            if self.has_given_up {
                break;
            }
            match self.extend_line(text) {
                Ok(request) => requests.extend(request),
                Err(error) => self.errors.push(error),
            }
            self.line_count += usize::from(text.ends_with(b"\n"));
            self.has_given_up |= self.errors.len() == MAX_BATCH_INPUT_ERRORS;
        }
        if is_last && self.custom_id_lines.is_empty() && self.errors.is_empty() {
            self.errors.push(BatchErrorDetail {
                code: "empty_file".to_owned(),
                message: "the input file has no requests".to_owned(),
                param: None,
                line: None,
            });
        }
        requests
    }

    fn extend_line(&mut self, text: &[u8]) -> Result<Option<BatchInputRequest>, BatchErrorDetail> {
        let ended = text.strip_suffix(b"\n");
        let text = ended.unwrap_or(text);
        if self.partial_line.len() + text.len() > self.max_image_line_bytes {
            return Err(self.too_long(self.max_image_line_bytes));
        }
        self.partial_line.extend_from_slice(text);
        if ended.is_none() {
            return Ok(None);
        }
        let line = std::mem::take(&mut self.partial_line);
        if !is_within_limit(&line, self.max_line_bytes) {
            return Err(self.too_long(self.max_line_bytes));
        }
        match self.decode(&line)? {
            "" => Ok(None),
            text => self.parse_request(text).map(Some),
        }
    }

    fn decode<'a>(&mut self, line: &'a [u8]) -> Result<&'a str, BatchErrorDetail> {
        let problem = match (line, str::from_utf8(line)) {
            ([0x1f, 0x8b, ..] | [b'P', b'K', 3, 4, ..], _) => {
                "it is compressed data or a spreadsheet".to_owned()
            }
            ([0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, ..] | [_, 0, ..], _) => {
                "it looks like UTF-16 or UTF-32".to_owned()
            }
            (_, Err(error)) => format!(
                "byte {} is not UTF-8, but perhaps GBK or Windows-1252",
                error.valid_up_to() + 1
            ),
            // Files that were joined have a byte order mark on later lines, and `copy` ends them with Ctrl-Z.
            (_, Ok(text)) => {
                let is_blank = |c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{1a}');
                return Ok(text.trim_matches(is_blank));
            }
        };
        let reason = format!("{problem}; save the file as JSON Lines in UTF-8");
        Err(self.give_up("invalid_encoding", &reason))
    }

    fn parse_request(&mut self, text: &str) -> Result<BatchInputRequest, BatchErrorDetail> {
        if self.custom_id_lines.len() == usize::from(MAX_BATCH_REQUESTS) {
            let reason = format!("a batch can have {MAX_BATCH_REQUESTS} requests; split the file");
            return Err(self.give_up("too_many_requests", &reason));
        }
        let fields =
            parse_fields(text).map_err(|reason| self.line_error("invalid_json_line", &reason))?;
        let field_error = |code, field: &str, reason: &str| BatchErrorDetail {
            param: Some(field.to_owned()),
            ..self.line_error(code, &format!("`{field}` {reason}"))
        };
        let missing = |field: &str| field_error("missing_required_parameter", field, "is required");
        let string = |field: &str, value: Option<&RawValue>| {
            serde_json::from_str::<String>(value.ok_or_else(|| missing(field))?.get())
                .map_err(|_| field_error("invalid_value", field, "must be a string"))
        };

        let custom_id = string("custom_id", fields.custom_id)?;
        if !(1..=MAX_CUSTOM_ID_BYTES).contains(&custom_id.len()) {
            let reason = format!("must have 1 to {MAX_CUSTOM_ID_BYTES} bytes");
            return Err(field_error("invalid_value", "custom_id", &reason));
        }
        if !string("method", fields.method)?.eq_ignore_ascii_case("POST") {
            return Err(field_error("invalid_value", "method", "must be POST"));
        }
        if string("url", fields.url)? != self.endpoint {
            let reason = format!("must be the batch's endpoint, {}", self.endpoint);
            return Err(field_error("mismatched_url", "url", &reason));
        }
        let body = fields.body.ok_or_else(|| missing("body"))?.get();
        if !body.starts_with('{') {
            return Err(field_error("invalid_value", "body", "must be an object"));
        }
        let id = blob::hash(custom_id.as_bytes());
        if let Some(first) = self.custom_id_lines.get(&id) {
            let reason = format!("must be unique, but line {first} has the same");
            return Err(field_error("duplicate_custom_id", "custom_id", &reason));
        }

        let index = self.custom_id_lines.len() as u16;
        self.custom_id_lines.insert(id, self.line_count + 1);
        Ok(BatchInputRequest {
            index,
            custom_id,
            // It can only be white space here, but an answer may repeat it within a line of output.
            body: body.replace('\r', " "),
        })
    }

    fn too_long(&mut self, limit: usize) -> BatchErrorDetail {
        let reason = format!("it is longer than the limit of {limit} bytes");
        self.give_up("line_too_long", &reason)
    }

    fn give_up(&mut self, code: &str, reason: &str) -> BatchErrorDetail {
        self.has_given_up = true;
        self.line_error(code, reason)
    }

    fn line_error(&self, code: &str, reason: &str) -> BatchErrorDetail {
        let line = self.line_count + 1;
        BatchErrorDetail {
            code: code.to_owned(),
            message: format!("line {line} of the input file: {reason}"),
            param: None,
            line: Some(line),
        }
    }
}

fn parse_fields(text: &str) -> Result<Fields<'_>, String> {
    const JSONL_FORMAT_HINT: &str = "write each request as one object on a line of its own";
    if !text.starts_with('{') {
        return Err(format!("it is not a JSON object; {JSONL_FORMAT_HINT}"));
    }
    serde_json::from_str(text).map_err(|error| match error.classify() {
        _ if text.contains("}\r") => "lines must end with LF or CRLF, not with CR alone".to_owned(),
        Category::Eof => format!("its JSON object does not end; {JSONL_FORMAT_HINT}"),
        _ => format!(
            "it is not valid JSON: {}",
            error.to_string().replace("line 1 column", "byte")
        ),
    })
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;
    use serde_json::json;

    use super::*;

    fn line(id: &str) -> String {
        json!({"custom_id": id, "method": "POST", "url": "/u", "body": {"input": id}}).to_string()
    }

    fn read(file: &[u8], piece: usize) -> (Vec<BatchInputRequest>, Vec<BatchErrorDetail>) {
        let mut parser = BatchInputParser::new("/u", 2000, 0);
        let mut requests: Vec<_> = file
            .chunks(piece)
            .flat_map(|piece| parser.push(piece, false))
            .collect();
        requests.extend(parser.push(&[], true));
        (requests, parser.errors)
    }

    #[test]
    fn any_file_is_read_alike_wherever_it_is_cut_even_if_it_is_damaged() {
        for seed in 0..300 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut below = |limit: usize| random.random_range(0..limit);
            let mut file = String::new();
            let mut expected = Vec::new();
            for index in 0..=below(8) as u16 {
                let custom_id =
                    format!("{}{index}", ["病历", "a\n\"", "\u{2028}", "😀 "][below(4)]);
                file += ["", "\u{feff}", " \t"][below(3)];
                file += &line(&custom_id);
                file += ["\n", "\r\n", "\r\r\n", "\n\n \n"][below(4)];
                let body = json!({"input": custom_id}).to_string();
                expected.push(BatchInputRequest {
                    index,
                    custom_id,
                    body,
                });
            }
            let mut file = [file.as_str(), file.trim_end()][below(2)]
                .as_bytes()
                .to_vec();
            assert_eq!(
                read(&file, 1 + below(200)),
                (expected, vec![]),
                "seed {seed}"
            );

            let at = below(file.len());
            file[at] = below(256) as u8;
            assert_eq!(
                read(&file, 1 + below(200)),
                read(&file, usize::MAX),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn a_fault_has_its_line_and_its_reason_but_no_text_of_the_file() {
        let good = line("secret");
        let changed = |from: &str, to: &str| good.replacen(from, to, 1).into_bytes();
        let wide =
            |bytes: fn(u16) -> [u8; 2]| good.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
        for (bad, reason) in [
            (wide(u16::to_le_bytes), "UTF-16"),
            (wide(u16::to_be_bytes), "UTF-16"),
            (
                b"{\"custom_id\":\"\xb2\xa1\xc0\xfa\"}".to_vec(),
                "byte 15 is not UTF-8",
            ),
            (b"\x1f\x8b\x08".to_vec(), "compressed"),
            (format!("{good}\r{good}").into(), "CR alone"),
            (format!("[{good}]").into(), "not a JSON object"),
            (format!("{good},").into(), "trailing characters"),
            (good[..30].into(), "does not end"),
            (line("first").into(), "line 1 has the same"),
            (line(&"x".repeat(513)).into(), "1 to 512 bytes"),
            (vec![b' '; 2001], "limit of 2000 bytes"),
            (changed("\"secret\"", "7"), "`custom_id` must be a string"),
            (changed("POST", "secret"), "`method` must be POST"),
            (changed("/u", "/secret"), "`url` must be"),
            (changed("body", "secret"), "`body` is required"),
            (changed("method", "url"), "duplicate field `url`"),
        ] {
            let (_, faults) = read(&[line("first").as_bytes(), b"\n\n", &bad].concat(), 7);
            assert_eq!((faults.len(), faults[0].line), (1, Some(3)), "{reason}");
            let message = &faults[0].message;
            assert!(
                message.contains(reason) && !message.contains("secret"),
                "{message}"
            );
        }
        assert_eq!(read(b"\n \n", 7).1[0].code, "empty_file");
        assert_eq!(read(&b"x\n".repeat(500), 7).1.len(), MAX_BATCH_INPUT_ERRORS);
    }
}
