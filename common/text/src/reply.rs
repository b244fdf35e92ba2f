//! Divides the text of an answer into what the model thinks, what it says, and the tools that it
//! calls.
//!
//! Models write all of this as one text, in which markers separate the parts. A [`Reader`] gets the
//! text as it is generated and passes each part on as early as possible. Its result does not depend
//! on how the text is cut into pieces. Pure.
//!
//! No crate reads the formats of calls for us: the result of `tool-parser` depends on how the text
//! is cut, and `dynamo-parsers` holds a call back until it is complete.

mod calls;
mod elements;
mod format;
pub(crate) mod harmony;
mod input;
mod nested;

use std::sync::Arc;

use izar_common::chat::{Token, Tool};

use calls::Calls;
pub(crate) use elements::{TYPES, type_of, types};
pub(crate) use format::{DSML, Format};
use harmony::Harmony;

/// What a piece of an answer belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum Kind {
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

/// A piece of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub kind: Kind,
    pub text: String,
}

/// Where a model's thinking begins and ends.
pub(crate) const OPEN: &str = "<think>";
pub const CLOSE: &str = "</think>";

/// Whether an answer begins with thinking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Thinking {
    /// The model does not think.
    Never,
    /// It does if it begins with `<think>`.
    Perhaps,
    /// It does, because the prompt already ends with `<think>`.
    Begun,
}

/// Special tokens that separate the parts of an answer, with their texts. All others add no text.
pub type Markers = Arc<[(Token, &'static str)]>;

/// Reads one answer.
#[derive(Debug, Clone)]
pub struct Reader {
    state: State,
    /// The end of the text so far, if it may be the beginning of a marker, and blanks that are
    /// dropped if a marker follows.
    held: String,
    /// Finds calls in what is not thinking, if the model may call tools.
    calls: Option<Calls>,
    /// All that the model says is calls, so other text can only be the beginning of one.
    only_calls: bool,
    markers: Markers,
    format: Format,
    /// Reads the whole answer instead, if it consists of messages.
    harmony: Option<Harmony>,
    ends_of_thinking: &'static [&'static str],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing but blanks has come.
    Begin,
    /// The thinking has begun, and nothing but line breaks has come since.
    Opened,
    Thinking,
    /// The thinking is over, and nothing but blanks has come since.
    Thought,
    Text,
}

impl Reader {
    pub fn new(thinking: Thinking) -> Self {
        Self::of(Format::default(), thinking, &[])
    }

    /// Reads a model's own form of thinking. It keeps those of the `markers` that this needs.
    pub(crate) fn of(
        format: Format,
        thinking: Thinking,
        markers: &[(Token, &'static str)],
    ) -> Self {
        let harmony = (format == Format::Harmony).then(|| Harmony::new(thinking));
        let is_needed = |(_, marker): &(Token, &str)| {
            harmony.is_some() || format.thinking_tags().contains(marker)
        };

        Self {
            state: match thinking {
                Thinking::Never => State::Text,
                Thinking::Perhaps => State::Begin,
                Thinking::Begun => State::Opened,
            },
            held: String::new(),
            calls: None,
            only_calls: false,
            markers: markers.iter().copied().filter(is_needed).collect(),
            format,
            harmony,
            ends_of_thinking: &format.ends_of_thinking()[..1],
        }
    }

    /// Also reads calls of these tools. `markers` are those that the text contains although they
    /// are special tokens.
    pub(crate) fn with_tools(mut self, format: Format, tools: &[Tool], markers: Markers) -> Self {
        if let Some(harmony) = &mut self.harmony {
            harmony.tools = tools.iter().map(|tool| tool.name.clone()).collect();
        }
        Self {
            calls: Some(Calls::new(format, tools)),
            markers,
            ends_of_thinking: format.ends_of_thinking(),
            ..self
        }
    }

    /// For an answer that must call a tool. If its limit cuts off the beginning of a call, that is not
    /// shown as text.
    pub fn only_calls(self) -> Self {
        Self {
            only_calls: true,
            // The grammar binds only the calls after the closing tag.
            ends_of_thinking: &self.ends_of_thinking[..1],
            ..self
        }
    }

    /// For an answer that is either calls or a text with a format, which may quote a marker.
    pub fn calls_or_text(mut self) -> Self {
        if let Some(calls) = &mut self.calls {
            calls.follow_text = false;
        }
        self
    }

    /// The special tokens whose texts it needs.
    pub fn markers(&self) -> &Markers {
        &self.markers
    }

    /// What the next text belongs to, as far as is known.
    pub fn kind(&self) -> Kind {
        if let Some(harmony) = &self.harmony {
            return harmony.kind();
        }
        match self.state {
            State::Opened | State::Thinking => Kind::Reasoning,
            State::Begin | State::Thought | State::Text => Kind::Text,
        }
    }

    /// Adds text and appends the parts that it completes to `out`.
    pub fn push(&mut self, text: &str, out: &mut Vec<Part>) {
        if let Some(harmony) = &mut self.harmony {
            return harmony.push(text, out);
        }
        if self.state == State::Text {
            return self.say(text, out);
        }
        self.held.push_str(text);
        while self.step(out) {}
    }

    /// Ends the answer and appends what was held back to `out`.
    pub fn finish(&mut self, out: &mut Vec<Part>) {
        if let Some(harmony) = &mut self.harmony {
            return harmony.finish(out);
        }
        let (rest, begun) = (std::mem::take(&mut self.held), out.len());
        match self.state {
            State::Thinking => think(rest, out),
            State::Begin | State::Text => self.say(&rest, out),
            State::Opened | State::Thought => {}
        }
        if let Some(calls) = &mut self.calls {
            calls.finish(out);
        }
        if self.only_calls {
            let mut index = 0;
            out.retain(|part| {
                index += 1;
                index <= begun || part.kind != Kind::Text
            });
        }
    }

    /// Makes one step. Returns whether there may be another one.
    fn step(&mut self, out: &mut Vec<Part>) -> bool {
        let [open, close] = self.format.thinking_tags();
        match self.state {
            State::Begin => {
                let text = self.held.trim_start();
                if let Some(rest) = text.strip_prefix(open) {
                    (self.held, self.state) = (rest.to_owned(), State::Opened);
                    return true;
                }
                // MiniMax M3 writes only the closing tag if it decides not to think.
                let may_skip = self.format == Format::MiniMaxM3;
                if may_skip && text.starts_with(close) {
                    self.state = State::Thinking;
                    return true;
                }
                if open.starts_with(text) || may_skip && close.starts_with(text) {
                    return false;
                }
                self.state = State::Text;
                true
            }
            State::Opened => {
                self.held = self.held.trim_start_matches('\n').to_owned();
                if !self.held.is_empty() {
                    self.state = State::Thinking;
                }
                !self.held.is_empty()
            }
            State::Thought => {
                self.held = self.held.trim_start().to_owned();
                if !self.held.is_empty() {
                    self.state = State::Text;
                }
                !self.held.is_empty()
            }
            State::Thinking => {
                let ends = self.ends_of_thinking;
                if let Some((at, end)) = first_marker(&self.held, ends) {
                    think(self.held[..at].trim_end().to_owned(), out);
                    self.held
                        .drain(..if end == close { at + end.len() } else { at });
                    self.state = State::Thought;
                    return true;
                }
                let marker = half_markers(&self.held, ends);
                let sure = self.held[..self.held.len() - marker].trim_end().len();
                let rest = self.held.split_off(sure);
                let thought = std::mem::replace(&mut self.held, rest);
                think(thought, out);
                false
            }
            State::Text => {
                let text = std::mem::take(&mut self.held);
                self.say(&text, out);
                false
            }
        }
    }

    /// Passes on text that is not thinking.
    fn say(&mut self, text: &str, out: &mut Vec<Part>) {
        if let Some(calls) = &mut self.calls {
            calls.push(text, out);
        } else if !text.is_empty() {
            out.push(Part {
                kind: Kind::Text,
                text: text.to_owned(),
            });
        }
    }
}

fn think(text: String, out: &mut Vec<Part>) {
    if !text.is_empty() {
        let kind = Kind::Reasoning;
        out.push(Part { kind, text });
    }
}

/// The marker that comes first in `text`, and where it begins.
fn first_marker<'a>(text: &str, markers: &[&'a str]) -> Option<(usize, &'a str)> {
    let found = |marker: &&'a str| Some((text.find(marker)?, *marker));
    markers.iter().filter_map(found).min()
}

/// How many bytes at the end of `text` are the beginning of any of the markers.
fn half_markers(text: &str, markers: &[&str]) -> usize {
    let halves = markers.iter().map(|marker| half_marker(text, marker));
    halves.max().unwrap_or(0)
}

/// How many bytes at the end of `text` are the beginning of `marker`.
fn half_marker(text: &str, marker: &str) -> usize {
    (1..marker.len())
        .rev()
        .find(|bytes| text.as_bytes().ends_with(&marker.as_bytes()[..*bytes]))
        .unwrap_or(0)
}

#[cfg(test)]
pub(crate) mod tests;
