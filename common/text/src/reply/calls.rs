//! Finds the calls of tools in the text of an answer.
//!
//! Text is passed on at once, except for its end while that may be the beginning of a call. What
//! only looks like a call stays text. Blanks around a call are dropped, so that a client which sends
//! the answer back gets the same prompt again.

use std::sync::Arc;

use izar_common::chat::Tool;
use serde_json::Value;

use super::elements::Elements;
use super::format::{self, After, Arguments, Begin, Format};
use super::input::{Found, Input, Miss, Scanner};
use super::{Kind, Part, nested};

/// The longest beginning of a call in bytes, up to its arguments. A longer one stays text, so that
/// no answer is held back for long.
const BEGIN_BYTES: usize = 4 << 10;

/// Reads the calls of one answer.
#[derive(Debug, Clone)]
pub struct Calls {
    format: Format,
    tools: Arc<[Known]>,
    state: State,
    /// Text that has not been passed on.
    held: String,
    /// How many calls have begun.
    count: u32,
    /// No text has been passed on since the beginning or the last call.
    fresh: bool,
    /// Whether a call may come after text.
    pub follow_text: bool,
}

/// What is known of a tool.
#[derive(Debug)]
struct Known {
    name: String,
    /// The schema of its arguments, if the format needs it.
    parameters: Value,
}

#[derive(Debug, Clone)]
enum State {
    Text,
    /// In arguments that are a JSON object.
    Json(Scanner, After),
    /// In arguments that are written as elements, of the tool with this number if it is known.
    Elements(Elements, Option<usize>, After),
    /// The same for nested elements, which are passed on when the call is complete.
    Nested(Option<usize>, After),
    After(After),
}

impl Calls {
    pub fn new(format: Format, tools: &[Tool]) -> Self {
        let known = |tool: &Tool| Known {
            name: tool.name.clone(),
            parameters: match format {
                Format::Qwen3Coder
                | Format::Glm45
                | Format::Glm47
                | Format::MiniMaxM2
                | Format::MiniMaxM3 => tool.definition["function"]["parameters"].clone(),
                _ => Value::Null,
            },
        };
        Self {
            format,
            tools: tools.iter().map(known).collect(),
            state: State::Text,
            held: String::new(),
            count: 0,
            fresh: true,
            follow_text: true,
        }
    }

    /// Adds text and appends the parts that it completes to `out`.
    pub fn push(&mut self, text: &str, out: &mut Vec<Part>) {
        self.held.push_str(text);
        while !self.held.is_empty() && self.step(out) {}
    }

    /// Ends the answer and appends what was held back to `out`.
    pub fn finish(&mut self, out: &mut Vec<Part>) {
        let held = std::mem::take(&mut self.held);
        match &self.state {
            State::Text => {
                if self.count == 0 || !held.trim().is_empty() {
                    self.release(Kind::Text, held, out);
                }
            }
            // Everything is passed on at once.
            State::Json(..) => {}
            // The object stays open, so that no client takes it for complete.
            State::Nested(..) => self.release(Kind::Arguments(self.count - 1), "{".to_owned(), out),
            State::Elements(elements, ..) => {
                let mut rest = String::new();
                elements.cut(&held, &mut rest);
                self.release(Kind::Arguments(self.count - 1), rest, out);
            }
            State::After(after) => {
                let rest = held.trim();
                let is_marker = |marker: &&str| marker.starts_with(rest);
                if rest.contains(char::is_alphanumeric) && !after.markers.iter().any(is_marker) {
                    self.release(Kind::Text, held, out);
                }
            }
        }
    }

    /// Makes one step. Returns whether there may be another one.
    fn step(&mut self, out: &mut Vec<Part>) -> bool {
        match &mut self.state {
            State::Text => self.text(out),
            State::Json(scanner, after) => {
                let after = *after;
                let end = scanner.end(&self.held);
                let rest = self.held.split_off(end.unwrap_or(self.held.len()));
                let arguments = std::mem::replace(&mut self.held, rest);
                self.release(Kind::Arguments(self.count - 1), arguments, out);
                if end.is_some() {
                    self.state = State::After(after);
                }
                end.is_some()
            }
            &mut State::Nested(tool, after) => {
                let Some(end) = self.held.find(nested::END) else {
                    return false;
                };
                let schema = tool.map_or(&Value::Null, |tool| &self.tools[tool].parameters);
                let arguments = nested::arguments(self.held.drain(..end).as_str(), schema);
                self.release(Kind::Arguments(self.count - 1), arguments, out);
                self.state = State::After(after);
                true
            }
            State::Elements(elements, tool, after) => {
                let after = *after;
                let schema = tool.map_or(&Value::Null, |tool| &self.tools[tool].parameters);
                let mut arguments = String::new();
                let complete = elements.read(&mut self.held, schema, &mut arguments);
                self.release(Kind::Arguments(self.count - 1), arguments, out);
                if complete {
                    self.state = State::After(after);
                }
                complete
            }
            State::After(after) => {
                let after = *after;
                self.after(after, out)
            }
        }
    }

    /// Passes text on up to the next call.
    fn text(&mut self, out: &mut Vec<Part>) -> bool {
        let mut from = 0;
        while let Some(at) = self.held[from..].find(['<', '[', ']', '{', '`']) {
            let at = from + at;
            if !(self.follow_text || self.fresh && self.held[..at].trim().is_empty()) {
                break;
            }
            let line = self.held[..at].trim_end_matches([' ', '\t']);
            let on_new_line = line.ends_with('\n') || line.is_empty() && self.fresh;
            let found = self.read(at, |calls, input| {
                let whole = *input;
                let is_tool = |name: &str| calls.tools.iter().any(|tool| tool.name == name);
                match calls.format.empty_block(&mut *input) {
                    Err(Miss::Never) => *input = whole,
                    other => return other.map(|()| None),
                }
                calls.format.begin(input, on_new_line, &is_tool).map(Some)
            });
            match found {
                Ok((begin, read)) => {
                    let text = self.held[..at].trim_end().to_owned();
                    self.release(Kind::Text, text, out);
                    self.held.drain(..at + read);
                    if let Some(begin) = begin {
                        self.begin(begin, out);
                    }
                    return true;
                }
                Err(Miss::More) => {
                    self.release_before(at, out);
                    return false;
                }
                Err(Miss::Never) => from = at + 1,
            }
        }
        self.release_before(self.held.len(), out);
        false
    }

    /// Reads what follows the arguments of a call.
    fn after(&mut self, mut after: After, out: &mut Vec<Part>) -> bool {
        if after.object {
            match self.read(0, |_, input| format::rest_of_object(input)) {
                Ok(((), read)) => drop(self.held.drain(..read)),
                Err(Miss::More) => return false,
                Err(Miss::Never) => {}
            }
            after.object = false;
            self.state = State::After(after);
            return true;
        }
        if let Some(accept) = after.calls {
            let next = self.read(0, |calls, input| {
                let is_tool = |name: &str| calls.tools.iter().any(|tool| tool.name == name);
                input.blanks();
                if input.peek()? != '{' && !format::skip(input, ",")? {
                    input.word(";")?;
                }
                input.blanks();
                format::object(input, accept, after.markers, &is_tool)
            });
            match next {
                Ok((begin, read)) => {
                    self.held.drain(..read);
                    self.begin(begin, out);
                    return true;
                }
                Err(Miss::More) => return false,
                Err(Miss::Never) => {}
            }
        }
        let marker = self.read(0, |_, input| {
            input.blanks();
            for (at, marker) in after.markers.iter().enumerate() {
                if format::skip(input, marker)? {
                    return Ok(at);
                }
            }
            Err(Miss::Never)
        });
        match marker {
            Ok((at, read)) => {
                self.held.drain(..read);
                self.state = State::After(After {
                    markers: &after.markers[at + 1..],
                    ..After::default()
                });
            }
            Err(Miss::More) => return false,
            Err(Miss::Never) => self.state = State::Text,
        }
        true
    }

    /// Reads something from `at` on. Returns it with the number of bytes that it takes.
    fn read<T>(
        &self,
        at: usize,
        read: impl FnOnce(&Self, &mut Input<'_>) -> Found<T>,
    ) -> Found<(T, usize)> {
        let held = &self.held[at..];
        // The result must not depend on how much text has already come.
        let window = &held[..held.floor_char_boundary(BEGIN_BYTES)];
        let mut input = Input(window);
        match read(self, &mut input) {
            Ok(found) => Ok((found, window.len() - input.0.len())),
            Err(Miss::More) if held.len() >= BEGIN_BYTES => Err(Miss::Never),
            Err(miss) => Err(miss),
        }
    }

    fn begin(&mut self, begin: Begin, out: &mut Vec<Part>) {
        let Begin {
            name,
            arguments,
            after,
        } = begin;
        let index = self.count;
        let tool = self.tools.iter().position(|tool| tool.name == name);
        self.count += 1;
        self.fresh = true;
        self.release(Kind::Call(index), name, out);
        self.state = match arguments {
            Arguments::Json => State::Json(Scanner::default(), after),
            Arguments::Elements(spelling) => State::Elements(Elements::new(spelling), tool, after),
            Arguments::Nested => State::Nested(tool, after),
            Arguments::Complete(arguments) => {
                self.release(Kind::Arguments(index), arguments, out);
                State::After(after)
            }
        };
    }

    /// Passes the text before `at` on, except for blanks at its end.
    fn release_before(&mut self, at: usize, out: &mut Vec<Part>) {
        let sure = self.held[..at].trim_end().len();
        let rest = self.held.split_off(sure);
        let text = std::mem::replace(&mut self.held, rest);
        self.release(Kind::Text, text, out);
    }

    fn release(&mut self, kind: Kind, text: String, out: &mut Vec<Part>) {
        if !text.is_empty() {
            self.fresh &= kind != Kind::Text;
            out.push(Part { kind, text });
        }
    }
}
