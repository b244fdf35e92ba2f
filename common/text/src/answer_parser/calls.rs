//! Parses the tool calls in the text of an answer.
//!
//! Text is emitted at once, except for its end while that may be the beginning of a call. What only looks like a call
//! stays text. Blanks around a call are dropped, so that a client which sends the answer back gets the same prompt
//! again.

use std::sync::Arc;

use izar_common::chat::ChatTool;
use serde_json::Value;

use super::cursor::{
    AnswerParseResult, AnswerTextCursor, JsonValueScanner, TextPrefixMatchFailure,
};
use super::elements::XmlArgumentsParser;
use super::format::{self, ToolArgumentsSyntax, ToolCallFormat, ToolCallHeader, ToolCallTrailer};
use super::{AnswerPart, AnswerPartKind, nested};

/// The longest header of a call in bytes, up to its arguments. A longer one stays text, so that no answer is held back
/// for long.
const MAX_CALL_HEADER_BYTES: usize = 4 << 10;

/// Parses the tool calls of one answer.
#[derive(Debug, Clone)]
pub struct ToolCallParser {
    format: ToolCallFormat,
    tools: Arc<[DeclaredTool]>,
    state: CallParserState,
    /// Text that has not been emitted.
    pending: String,
    /// How many calls have begun.
    call_count: u32,
    /// No text has been emitted since the beginning or the last call.
    is_at_start: bool,
    /// Whether a call may come after text.
    pub may_follow_text: bool,
}

/// A tool that the request declares.
#[derive(Debug)]
struct DeclaredTool {
    name: String,
    /// The schema of its arguments, if the format needs it.
    parameters: Value,
}

#[derive(Debug, Clone)]
enum CallParserState {
    Text,
    /// In arguments that are a JSON object.
    Json(JsonValueScanner, ToolCallTrailer),
    /// In arguments that are written as elements, of the tool with this index if it is known.
    Elements(XmlArgumentsParser, Option<usize>, ToolCallTrailer),
    /// The same for nested elements, which are emitted when the call is complete.
    Nested(Option<usize>, ToolCallTrailer),
    Trailer(ToolCallTrailer),
}

impl ToolCallParser {
    pub fn new(format: ToolCallFormat, tools: &[ChatTool]) -> Self {
        let declare = |tool: &ChatTool| DeclaredTool {
            name: tool.name.clone(),
            parameters: match format {
                ToolCallFormat::Qwen3Coder
                | ToolCallFormat::Glm45
                | ToolCallFormat::Glm47
                | ToolCallFormat::MiniMaxM2
                | ToolCallFormat::MiniMaxM3 => tool.definition["function"]["parameters"].clone(),
                _ => Value::Null,
            },
        };
        Self {
            format,
            tools: tools.iter().map(declare).collect(),
            state: CallParserState::Text,
            pending: String::new(),
            call_count: 0,
            is_at_start: true,
            may_follow_text: true,
        }
    }

    /// Adds text and appends the parts that it completes to `out`.
    pub fn push(&mut self, text: &str, out: &mut Vec<AnswerPart>) {
        self.pending.push_str(text);
        while !self.pending.is_empty() && self.step(out) {}
    }

    /// Ends the answer and appends what was held back to `out`.
    pub fn finish(&mut self, out: &mut Vec<AnswerPart>) {
        let pending = std::mem::take(&mut self.pending);
        match &self.state {
            CallParserState::Text => {
                if self.call_count == 0 || !pending.trim().is_empty() {
                    self.emit(AnswerPartKind::Text, pending, out);
                }
            }
            // JSON arguments are emitted at once, so nothing is pending.
            CallParserState::Json(..) => {}
            // The object stays open, so that no client takes it for complete.
            CallParserState::Nested(..) => self.emit(
                AnswerPartKind::Arguments(self.call_count - 1),
                "{".to_owned(),
                out,
            ),
            CallParserState::Elements(parser, ..) => {
                let mut rest = String::new();
                parser.flush_truncated(&pending, &mut rest);
                self.emit(AnswerPartKind::Arguments(self.call_count - 1), rest, out);
            }
            CallParserState::Trailer(trailer) => {
                let rest = pending.trim();
                let is_marker = |marker: &&str| marker.starts_with(rest);
                if rest.contains(char::is_alphanumeric) && !trailer.markers.iter().any(is_marker) {
                    self.emit(AnswerPartKind::Text, pending, out);
                }
            }
        }
    }

    /// Makes one step. Returns whether there may be another one.
    fn step(&mut self, out: &mut Vec<AnswerPart>) -> bool {
        match &mut self.state {
            CallParserState::Text => self.parse_text(out),
            CallParserState::Json(scanner, trailer) => {
                let trailer = *trailer;
                let end = scanner.find_end(&self.pending);
                let rest = self.pending.split_off(end.unwrap_or(self.pending.len()));
                let arguments = std::mem::replace(&mut self.pending, rest);
                self.emit(
                    AnswerPartKind::Arguments(self.call_count - 1),
                    arguments,
                    out,
                );
                if end.is_some() {
                    self.state = CallParserState::Trailer(trailer);
                }
                end.is_some()
            }
            &mut CallParserState::Nested(tool, trailer) => {
                let Some(end) = self.pending.find(nested::MINIMAX_INVOKE_END_TAG) else {
                    return false;
                };
                let schema = tool.map_or(&Value::Null, |tool| &self.tools[tool].parameters);
                let arguments =
                    nested::arguments_to_json(self.pending.drain(..end).as_str(), schema);
                self.emit(
                    AnswerPartKind::Arguments(self.call_count - 1),
                    arguments,
                    out,
                );
                self.state = CallParserState::Trailer(trailer);
                true
            }
            CallParserState::Elements(parser, tool, trailer) => {
                let trailer = *trailer;
                let schema = tool.map_or(&Value::Null, |tool| &self.tools[tool].parameters);
                let mut arguments = String::new();
                let complete = parser.parse(&mut self.pending, schema, &mut arguments);
                self.emit(
                    AnswerPartKind::Arguments(self.call_count - 1),
                    arguments,
                    out,
                );
                if complete {
                    self.state = CallParserState::Trailer(trailer);
                }
                complete
            }
            CallParserState::Trailer(trailer) => {
                let trailer = *trailer;
                self.parse_trailer(trailer, out)
            }
        }
    }

    /// Emits text up to the next call.
    fn parse_text(&mut self, out: &mut Vec<AnswerPart>) -> bool {
        let mut from = 0;
        while let Some(at) = self.pending[from..].find(['<', '[', ']', '{', '`']) {
            let at = from + at;
            if !(self.may_follow_text || self.is_at_start && self.pending[..at].trim().is_empty()) {
                break;
            }
            let line = self.pending[..at].trim_end_matches([' ', '\t']);
            let on_new_line = line.ends_with('\n') || line.is_empty() && self.is_at_start;
            let found = self.parse_at(at, |parser, input| {
                let checkpoint = *input;
                let is_tool = |name: &str| parser.tools.iter().any(|tool| tool.name == name);
                match parser.format.parse_empty_block(&mut *input) {
                    Err(TextPrefixMatchFailure::NoMatch) => *input = checkpoint,
                    other => return other.map(|()| None),
                }
                parser
                    .format
                    .parse_header(input, on_new_line, &is_tool)
                    .map(Some)
            });
            match found {
                Ok((header, consumed)) => {
                    let text = self.pending[..at].trim_end().to_owned();
                    self.emit(AnswerPartKind::Text, text, out);
                    self.pending.drain(..at + consumed);
                    if let Some(header) = header {
                        self.start_call(header, out);
                    }
                    return true;
                }
                Err(TextPrefixMatchFailure::Incomplete) => {
                    self.emit_text_before(at, out);
                    return false;
                }
                Err(TextPrefixMatchFailure::NoMatch) => from = at + 1,
            }
        }
        self.emit_text_before(self.pending.len(), out);
        false
    }

    /// Parses what follows the arguments of a call.
    fn parse_trailer(&mut self, mut trailer: ToolCallTrailer, out: &mut Vec<AnswerPart>) -> bool {
        if trailer.has_object_rest {
            match self.parse_at(0, |_, input| format::skip_rest_of_object(input)) {
                Ok(((), consumed)) => drop(self.pending.drain(..consumed)),
                Err(TextPrefixMatchFailure::Incomplete) => return false,
                Err(TextPrefixMatchFailure::NoMatch) => {}
            }
            trailer.has_object_rest = false;
            self.state = CallParserState::Trailer(trailer);
            return true;
        }
        if let Some(policy) = trailer.further_calls {
            let next = self.parse_at(0, |parser, input| {
                let is_tool = |name: &str| parser.tools.iter().any(|tool| tool.name == name);
                input.skip_blanks();
                if input.peek()? != '{' && !format::skip(input, ",")? {
                    input.expect(";")?;
                }
                input.skip_blanks();
                format::parse_json_call(input, policy, trailer.markers, &is_tool)
            });
            match next {
                Ok((header, consumed)) => {
                    self.pending.drain(..consumed);
                    self.start_call(header, out);
                    return true;
                }
                Err(TextPrefixMatchFailure::Incomplete) => return false,
                Err(TextPrefixMatchFailure::NoMatch) => {}
            }
        }
        let marker = self.parse_at(0, |_, input| {
            input.skip_blanks();
            for (at, marker) in trailer.markers.iter().enumerate() {
                if format::skip(input, marker)? {
                    return Ok(at);
                }
            }
            Err(TextPrefixMatchFailure::NoMatch)
        });
        match marker {
            Ok((at, consumed)) => {
                self.pending.drain(..consumed);
                self.state = CallParserState::Trailer(ToolCallTrailer {
                    markers: &trailer.markers[at + 1..],
                    ..ToolCallTrailer::default()
                });
            }
            Err(TextPrefixMatchFailure::Incomplete) => return false,
            Err(TextPrefixMatchFailure::NoMatch) => self.state = CallParserState::Text,
        }
        true
    }

    /// Runs `parse` on the pending text from `at` on. Returns its result with the number of bytes that it consumed.
    fn parse_at<T>(
        &self,
        at: usize,
        parse: impl FnOnce(&Self, &mut AnswerTextCursor<'_>) -> AnswerParseResult<T>,
    ) -> AnswerParseResult<(T, usize)> {
        let pending = &self.pending[at..];
        // The result must not depend on how much text has already come.
        let window = &pending[..pending.floor_char_boundary(MAX_CALL_HEADER_BYTES)];
        let mut input = AnswerTextCursor(window);
        match parse(self, &mut input) {
            Ok(found) => Ok((found, window.len() - input.0.len())),
            Err(TextPrefixMatchFailure::Incomplete) if pending.len() >= MAX_CALL_HEADER_BYTES => {
                Err(TextPrefixMatchFailure::NoMatch)
            }
            Err(failure) => Err(failure),
        }
    }

    fn start_call(&mut self, header: ToolCallHeader, out: &mut Vec<AnswerPart>) {
        let ToolCallHeader {
            name,
            arguments,
            trailer,
        } = header;
        let index = self.call_count;
        let tool = self.tools.iter().position(|tool| tool.name == name);
        self.call_count += 1;
        self.is_at_start = true;
        self.emit(AnswerPartKind::Call(index), name, out);
        self.state = match arguments {
            ToolArgumentsSyntax::Json => {
                CallParserState::Json(JsonValueScanner::default(), trailer)
            }
            ToolArgumentsSyntax::Elements(tag_style) => {
                CallParserState::Elements(XmlArgumentsParser::new(tag_style), tool, trailer)
            }
            ToolArgumentsSyntax::Nested => CallParserState::Nested(tool, trailer),
            ToolArgumentsSyntax::Complete(arguments) => {
                self.emit(AnswerPartKind::Arguments(index), arguments, out);
                CallParserState::Trailer(trailer)
            }
        };
    }

    /// Emits the text before `at`, except for blanks at its end.
    fn emit_text_before(&mut self, at: usize, out: &mut Vec<AnswerPart>) {
        let certain_len = self.pending[..at].trim_end().len();
        let rest = self.pending.split_off(certain_len);
        let text = std::mem::replace(&mut self.pending, rest);
        self.emit(AnswerPartKind::Text, text, out);
    }

    fn emit(&mut self, kind: AnswerPartKind, text: String, out: &mut Vec<AnswerPart>) {
        if !text.is_empty() {
            self.is_at_start &= kind != AnswerPartKind::Text;
            out.push(AnswerPart { kind, text });
        }
    }
}
