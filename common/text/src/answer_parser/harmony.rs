//! Parses the answers of gpt-oss, which are a series of messages in the Harmony format.
//!
//! Each has a header with a channel and perhaps a recipient, in either order:
//! `<|start|>assistant<|channel|>commentary to=functions.time <|constrain|>json<|message|>{}`.
//! The channel `analysis` is thinking, a message to a function is a call, and the rest is text.

use super::cursor::JsonValueScanner;
use super::{AnswerPart, AnswerPartKind, ThinkingMode, find_first_marker, longest_partial_marker};

pub const HARMONY_START_MARKER: &str = "<|start|>";
const HARMONY_MESSAGE_MARKER: &str = "<|message|>";
pub const HARMONY_END_MARKER: &str = "<|end|>";
const HARMONY_CHANNEL_MARKER: &str = "<|channel|>";
pub const HARMONY_MARKERS: [&str; 5] = [
    HARMONY_START_MARKER,
    HARMONY_CHANNEL_MARKER,
    "<|constrain|>",
    HARMONY_MESSAGE_MARKER,
    HARMONY_END_MARKER,
];
/// What stands between two messages of an answer.
pub const HARMONY_MESSAGE_SEPARATOR: &str = "<|end|><|start|>assistant";

#[derive(Debug, Clone)]
pub struct HarmonyParser {
    /// The names of the tools that may be called.
    pub tools: Vec<String>,
    state: HarmonyParserState,
    pending: String,
    call_count: u32,
}

#[derive(Debug, Clone, Copy)]
enum HarmonyParserState {
    Header,
    Body(AnswerPartKind),
    Arguments(JsonValueScanner),
}

impl HarmonyParser {
    pub fn new(thinking: ThinkingMode) -> Self {
        Self {
            tools: Vec::new(),
            state: match thinking {
                ThinkingMode::Optional => HarmonyParserState::Header,
                ThinkingMode::AlreadyOpen => HarmonyParserState::Body(AnswerPartKind::Reasoning),
                ThinkingMode::Never => HarmonyParserState::Body(AnswerPartKind::Text),
            },
            pending: String::new(),
            call_count: 0,
        }
    }

    pub fn current_kind(&self) -> AnswerPartKind {
        match self.state {
            HarmonyParserState::Body(kind) => kind,
            HarmonyParserState::Header | HarmonyParserState::Arguments(_) => AnswerPartKind::Text,
        }
    }

    pub fn push(&mut self, text: &str, out: &mut Vec<AnswerPart>) {
        self.pending.push_str(text);
        while let Some(next) = self.step(out) {
            self.state = next;
        }
    }

    /// Ends the answer. A header that was cut off is dropped.
    pub fn finish(&mut self, out: &mut Vec<AnswerPart>) {
        if let HarmonyParserState::Body(kind) = self.state
            && !self.pending.starts_with(HARMONY_END_MARKER)
        {
            self.emit(kind, self.pending.len(), out);
        }
    }

    /// Returns the next state, if this one is complete.
    fn step(&mut self, out: &mut Vec<AnswerPart>) -> Option<HarmonyParserState> {
        match &mut self.state {
            HarmonyParserState::Header => self.parse_header(out),
            HarmonyParserState::Arguments(scanner) => {
                let end = scanner.find_end(&self.pending);
                self.emit(
                    AnswerPartKind::Arguments(self.call_count - 1),
                    end.unwrap_or(self.pending.len()),
                    out,
                );
                end.map(|_| HarmonyParserState::Header)
            }
            &mut HarmonyParserState::Body(kind) => {
                // Text may quote a marker.
                let ends = [if kind == AnswerPartKind::Text {
                    HARMONY_MESSAGE_SEPARATOR
                } else {
                    HARMONY_END_MARKER
                }];
                let end = find_first_marker(&self.pending, &ends).map(|(at, _)| at);
                let certain_len = end.unwrap_or_else(|| {
                    self.pending.len() - longest_partial_marker(&self.pending, &ends)
                });
                self.emit(kind, certain_len, out);
                end.map(|_| HarmonyParserState::Header)
            }
        }
    }

    fn parse_header(&mut self, out: &mut Vec<AnswerPart>) -> Option<HarmonyParserState> {
        let start = self.pending.trim_start();
        if !["<|", "to="]
            .iter()
            .any(|prefix| start.starts_with(prefix) || prefix.starts_with(start))
        {
            return Some(HarmonyParserState::Body(AnswerPartKind::Text));
        }
        let end = self.pending.find(HARMONY_MESSAGE_MARKER)? + HARMONY_MESSAGE_MARKER.len();
        let header: String = self.pending.drain(..end).collect();
        let word_after = |prefix: &str| {
            let (_, rest) = header.split_once(prefix)?;
            rest.trim_start().split([' ', '\n', '<']).next()
        };
        let Some(recipient) =
            word_after("to=").filter(|to| !["assistant", "user", "all"].contains(to))
        else {
            let thinks = word_after(HARMONY_CHANNEL_MARKER) == Some("analysis");
            return Some(HarmonyParserState::Body(if thinks {
                AnswerPartKind::Reasoning
            } else {
                AnswerPartKind::Text
            }));
        };
        let name = match recipient.strip_prefix("functions.") {
            Some(name) if !name.is_empty() && !self.tools.is_empty() => name,
            None if self.tools.iter().any(|tool| tool == recipient) => recipient,
            // The model was trained with a browser and a Python tool, and sometimes calls them although they are not
            // offered.
            _ => return Some(HarmonyParserState::Body(AnswerPartKind::Reasoning)),
        };
        out.push(AnswerPart {
            kind: AnswerPartKind::Call(self.call_count),
            text: name.to_owned(),
        });
        self.call_count += 1;
        Some(HarmonyParserState::Arguments(JsonValueScanner::default()))
    }

    fn emit(&mut self, kind: AnswerPartKind, bytes: usize, out: &mut Vec<AnswerPart>) {
        if bytes > 0 {
            let text = self.pending.drain(..bytes).collect();
            out.push(AnswerPart { kind, text });
        }
    }
}
