//! Parses the text of an answer into reasoning, content and tool calls, as a stream.
//!
//! Models write all of this as one text, in which markers separate the parts. An [`AnswerParser`] gets the text as it
//! is generated and emits each part as early as possible. Its result does not depend on how the text is cut into
//! pieces. Pure.
//!
//! No crate parses the tool call formats for us: the result of `tool-parser` depends on how the text is cut, and
//! `dynamo-parsers` holds a call back until it is complete.

mod calls;
mod cursor;
mod elements;
mod format;
pub(crate) mod harmony;
mod nested;

use std::sync::Arc;

use izar_common::chat::{ChatTool, TokenId};

use calls::ToolCallParser;
pub(crate) use elements::{JSON_TYPE_NAMES, allowed_types, type_of};
pub(crate) use format::{DSML_MARKER, ToolCallFormat};
use harmony::HarmonyParser;

/// What a piece of an answer belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum AnswerPartKind {
    /// What the model says.
    #[default]
    Text,
    /// What the model thinks before that.
    Reasoning,
    /// The name of a tool that the model calls; the calls of an answer are numbered from 0. The
    /// name is in one piece.
    Call(u32),
    /// A part of the call's arguments, which together are a JSON object.
    Arguments(u32),
}

/// The arguments of a whole call for a reader that needs a JSON object. Anything else is wrapped in one, under the key
/// that Anthropic recommends, so that it is not lost, and no tool takes it for a call without arguments.
pub fn arguments_object(arguments: &str) -> serde_json::Value {
    match serde_json::from_str(arguments) {
        Ok(object @ serde_json::Value::Object(_)) => object,
        _ if arguments.trim().is_empty() => serde_json::json!({}),
        _ => serde_json::json!({"INVALID_JSON": arguments}),
    }
}

/// A piece of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnswerPart {
    pub kind: AnswerPartKind,
    pub text: String,
}

/// Where a model's thinking begins and ends.
pub(crate) const THINK_OPEN_TAG: &str = "<think>";
pub const THINK_CLOSE_TAG: &str = "</think>";

/// Whether an answer begins with thinking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThinkingMode {
    /// The model does not think.
    Never,
    /// The model thinks if its answer begins with `<think>`.
    Optional,
    /// The model thinks, because the prompt already ends with `<think>`.
    AlreadyOpen,
}

/// Special tokens that separate the parts of an answer, with their texts. All others add no text.
pub type AnswerDelimiterTokens = Arc<[(TokenId, &'static str)]>;

/// Parses one answer into reasoning, content and tool calls.
#[derive(Debug, Clone)]
pub struct AnswerParser {
    state: AnswerParserState,
    /// The end of the text so far, if it may be the beginning of a marker, and blanks that are
    /// dropped if a marker follows.
    pending: String,
    /// Finds calls in what is not thinking, if the model may call tools.
    call_parser: Option<ToolCallParser>,
    /// The answer must consist of calls, so other text can only be the beginning of one.
    only_calls: bool,
    markers: AnswerDelimiterTokens,
    format: ToolCallFormat,
    /// Parses the whole answer instead, if it consists of Harmony messages (gpt-oss).
    harmony: Option<HarmonyParser>,
    thinking_end_markers: &'static [&'static str],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AnswerParserState {
    /// Nothing but blanks has come.
    Start,
    /// The thinking has begun, and nothing but line breaks has come since.
    ThinkingOpened,
    Thinking,
    /// The thinking is over, and nothing but blanks has come since.
    ThinkingClosed,
    Text,
}

impl AnswerParser {
    pub fn new(thinking: ThinkingMode) -> Self {
        Self::for_format(ToolCallFormat::default(), thinking, &[])
    }

    /// A parser for a model's own thinking tags. It keeps those of the `markers` that it needs for them.
    pub(crate) fn for_format(
        format: ToolCallFormat,
        thinking: ThinkingMode,
        markers: &[(TokenId, &'static str)],
    ) -> Self {
        let harmony = (format == ToolCallFormat::Harmony).then(|| HarmonyParser::new(thinking));
        let is_needed = |(_, marker): &(TokenId, &str)| {
            harmony.is_some() || format.thinking_tags().contains(marker)
        };

        Self {
            state: match thinking {
                ThinkingMode::Never => AnswerParserState::Text,
                ThinkingMode::Optional => AnswerParserState::Start,
                ThinkingMode::AlreadyOpen => AnswerParserState::ThinkingOpened,
            },
            pending: String::new(),
            call_parser: None,
            only_calls: false,
            markers: markers.iter().copied().filter(is_needed).collect(),
            format,
            harmony,
            thinking_end_markers: &format.thinking_end_markers()[..1],
        }
    }

    /// Also parses calls of these tools. `markers` are those that the text contains although they are special tokens.
    pub(crate) fn with_tools(
        mut self,
        format: ToolCallFormat,
        tools: &[ChatTool],
        markers: AnswerDelimiterTokens,
    ) -> Self {
        if let Some(harmony) = &mut self.harmony {
            harmony.tools = tools.iter().map(|tool| tool.name.clone()).collect();
        }
        Self {
            call_parser: Some(ToolCallParser::new(format, tools)),
            markers,
            thinking_end_markers: format.thinking_end_markers(),
            ..self
        }
    }

    /// For an answer that must call a tool. If its limit cuts off the beginning of a call, that is not
    /// shown as text.
    pub fn only_calls(self) -> Self {
        Self {
            only_calls: true,
            // The grammar binds only the calls after the closing tag.
            thinking_end_markers: &self.thinking_end_markers[..1],
            ..self
        }
    }

    /// For an answer that is either calls or a text with a format, which may quote a marker.
    pub fn calls_or_text(mut self) -> Self {
        if let Some(parser) = &mut self.call_parser {
            parser.may_follow_text = false;
        }
        self
    }

    /// The special tokens whose texts the parser needs.
    pub fn markers(&self) -> &AnswerDelimiterTokens {
        &self.markers
    }

    /// What the next text belongs to, as far as is known.
    pub fn current_kind(&self) -> AnswerPartKind {
        if let Some(harmony) = &self.harmony {
            return harmony.current_kind();
        }
        match self.state {
            AnswerParserState::ThinkingOpened | AnswerParserState::Thinking => {
                AnswerPartKind::Reasoning
            }
            AnswerParserState::Start
            | AnswerParserState::ThinkingClosed
            | AnswerParserState::Text => AnswerPartKind::Text,
        }
    }

    /// Adds text and appends the parts that it completes to `out`.
    pub fn push(&mut self, text: &str, out: &mut Vec<AnswerPart>) {
        if let Some(harmony) = &mut self.harmony {
            return harmony.push(text, out);
        }
        if self.state == AnswerParserState::Text {
            return self.emit_text(text, out);
        }
        self.pending.push_str(text);
        while self.step(out) {}
    }

    /// Ends the answer and appends what was held back to `out`.
    pub fn finish(&mut self, out: &mut Vec<AnswerPart>) {
        if let Some(harmony) = &mut self.harmony {
            return harmony.finish(out);
        }
        let rest = std::mem::take(&mut self.pending);
        let first_new_part = out.len();
        match self.state {
            AnswerParserState::Thinking => emit_reasoning(rest, out),
            AnswerParserState::Start | AnswerParserState::Text => self.emit_text(&rest, out),
            AnswerParserState::ThinkingOpened | AnswerParserState::ThinkingClosed => {}
        }
        if let Some(parser) = &mut self.call_parser {
            parser.finish(out);
        }
        if self.only_calls {
            let mut index = 0;
            out.retain(|part| {
                index += 1;
                index <= first_new_part || part.kind != AnswerPartKind::Text
            });
        }
    }

    /// Makes one step. Returns whether there may be another one.
    fn step(&mut self, out: &mut Vec<AnswerPart>) -> bool {
        let [open, close] = self.format.thinking_tags();
        match self.state {
            AnswerParserState::Start => {
                let text = self.pending.trim_start();
                if let Some(rest) = text.strip_prefix(open) {
                    self.pending = rest.to_owned();
                    self.state = AnswerParserState::ThinkingOpened;
                    return true;
                }
                // MiniMax M3 writes only the closing tag if it decides not to think.
                let may_skip = self.format == ToolCallFormat::MiniMaxM3;
                if may_skip && text.starts_with(close) {
                    self.state = AnswerParserState::Thinking;
                    return true;
                }
                if open.starts_with(text) || may_skip && close.starts_with(text) {
                    return false;
                }
                self.state = AnswerParserState::Text;
                true
            }
            AnswerParserState::ThinkingOpened => {
                self.pending = self.pending.trim_start_matches('\n').to_owned();
                if !self.pending.is_empty() {
                    self.state = AnswerParserState::Thinking;
                }
                !self.pending.is_empty()
            }
            AnswerParserState::ThinkingClosed => {
                self.pending = self.pending.trim_start().to_owned();
                if !self.pending.is_empty() {
                    self.state = AnswerParserState::Text;
                }
                !self.pending.is_empty()
            }
            AnswerParserState::Thinking => {
                let ends = self.thinking_end_markers;
                if let Some((at, end)) = find_first_marker(&self.pending, ends) {
                    emit_reasoning(self.pending[..at].trim_end().to_owned(), out);
                    self.pending
                        .drain(..if end == close { at + end.len() } else { at });
                    self.state = AnswerParserState::ThinkingClosed;
                    return true;
                }
                let partial_len = longest_partial_marker(&self.pending, ends);
                let certain_len = self.pending[..self.pending.len() - partial_len]
                    .trim_end()
                    .len();
                let rest = self.pending.split_off(certain_len);
                let thought = std::mem::replace(&mut self.pending, rest);
                emit_reasoning(thought, out);
                false
            }
            AnswerParserState::Text => {
                let text = std::mem::take(&mut self.pending);
                self.emit_text(&text, out);
                false
            }
        }
    }

    /// Emits text that is not thinking.
    fn emit_text(&mut self, text: &str, out: &mut Vec<AnswerPart>) {
        if let Some(parser) = &mut self.call_parser {
            parser.push(text, out);
        } else if !text.is_empty() {
            out.push(AnswerPart {
                kind: AnswerPartKind::Text,
                text: text.to_owned(),
            });
        }
    }
}

fn emit_reasoning(text: String, out: &mut Vec<AnswerPart>) {
    if !text.is_empty() {
        let kind = AnswerPartKind::Reasoning;
        out.push(AnswerPart { kind, text });
    }
}

/// The marker that comes first in `text`, and where it begins.
fn find_first_marker<'a>(text: &str, markers: &[&'a str]) -> Option<(usize, &'a str)> {
    let found = |marker: &&'a str| Some((text.find(marker)?, *marker));
    markers.iter().filter_map(found).min()
}

/// How many bytes at the end of `text` are the beginning of any of the markers.
fn longest_partial_marker(text: &str, markers: &[&str]) -> usize {
    let lengths = markers
        .iter()
        .map(|marker| partial_marker_len(text, marker));
    lengths.max().unwrap_or(0)
}

/// How many bytes at the end of `text` are the beginning of `marker`.
fn partial_marker_len(text: &str, marker: &str) -> usize {
    (1..marker.len())
        .rev()
        .find(|bytes| text.as_bytes().ends_with(&marker.as_bytes()[..*bytes]))
        .unwrap_or(0)
}

#[cfg(test)]
pub(crate) mod tests;
