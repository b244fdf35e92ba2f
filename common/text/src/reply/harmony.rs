//! Reads the answers of gpt-oss, which are a series of messages.
//!
//! Each has a header with a channel and perhaps a recipient, in either order:
//! `<|start|>assistant<|channel|>commentary to=functions.time <|constrain|>json<|message|>{}`.
//! The channel `analysis` is thinking, a message to a function is a call, and the rest is text.

use super::input::Scanner;
use super::{Kind, Part, Thinking, first_marker, half_markers};

pub const START: &str = "<|start|>";
const MESSAGE: &str = "<|message|>";
pub const END: &str = "<|end|>";
const CHANNEL: &str = "<|channel|>";
pub const MARKERS: [&str; 5] = [START, CHANNEL, "<|constrain|>", MESSAGE, END];
/// What stands between two messages of an answer.
pub const NEXT: &str = "<|end|><|start|>assistant";

#[derive(Debug, Clone)]
pub struct Harmony {
    /// The names of the tools that may be called.
    pub tools: Vec<String>,
    state: State,
    held: String,
    calls: u32,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Header,
    Body(Kind),
    Arguments(Scanner),
}

impl Harmony {
    pub fn new(thinking: Thinking) -> Self {
        Self {
            tools: Vec::new(),
            state: match thinking {
                Thinking::Perhaps => State::Header,
                Thinking::Begun => State::Body(Kind::Reasoning),
                Thinking::Never => State::Body(Kind::Text),
            },
            held: String::new(),
            calls: 0,
        }
    }

    pub fn kind(&self) -> Kind {
        match self.state {
            State::Body(kind) => kind,
            State::Header | State::Arguments(_) => Kind::Text,
        }
    }

    pub fn push(&mut self, text: &str, out: &mut Vec<Part>) {
        self.held.push_str(text);
        while let Some(next) = self.step(out) {
            self.state = next;
        }
    }

    /// Ends the answer. A header that was cut off is dropped.
    pub fn finish(&mut self, out: &mut Vec<Part>) {
        if let State::Body(kind) = self.state
            && !self.held.starts_with(END)
        {
            self.release(kind, self.held.len(), out);
        }
    }

    /// Returns the next state, if this one is complete.
    fn step(&mut self, out: &mut Vec<Part>) -> Option<State> {
        match &mut self.state {
            State::Header => self.header(out),
            State::Arguments(scanner) => {
                let end = scanner.end(&self.held);
                self.release(
                    Kind::Arguments(self.calls - 1),
                    end.unwrap_or(self.held.len()),
                    out,
                );
                end.map(|_| State::Header)
            }
            &mut State::Body(kind) => {
                // Text may quote a marker.
                let ends = [if kind == Kind::Text { NEXT } else { END }];
                let end = first_marker(&self.held, &ends).map(|(at, _)| at);
                let sure = end.unwrap_or_else(|| self.held.len() - half_markers(&self.held, &ends));
                self.release(kind, sure, out);
                end.map(|_| State::Header)
            }
        }
    }

    fn header(&mut self, out: &mut Vec<Part>) -> Option<State> {
        let begun = self.held.trim_start();
        if !["<|", "to="]
            .iter()
            .any(|sign| begun.starts_with(sign) || sign.starts_with(begun))
        {
            return Some(State::Body(Kind::Text));
        }
        let end = self.held.find(MESSAGE)? + MESSAGE.len();
        let header: String = self.held.drain(..end).collect();
        let word_after = |sign: &str| {
            let (_, rest) = header.split_once(sign)?;
            rest.trim_start().split([' ', '\n', '<']).next()
        };
        let Some(recipient) =
            word_after("to=").filter(|to| !["assistant", "user", "all"].contains(to))
        else {
            let thinks = word_after(CHANNEL) == Some("analysis");
            return Some(State::Body(if thinks {
                Kind::Reasoning
            } else {
                Kind::Text
            }));
        };
        let name = match recipient.strip_prefix("functions.") {
            Some(name) if !name.is_empty() && !self.tools.is_empty() => name,
            None if self.tools.iter().any(|tool| tool == recipient) => recipient,
            // The model learned a browser and Python, and sometimes turns to them unasked.
            _ => return Some(State::Body(Kind::Reasoning)),
        };
        out.push(Part {
            kind: Kind::Call(self.calls),
            text: name.to_owned(),
        });
        self.calls += 1;
        Some(State::Arguments(Scanner::default()))
    }

    fn release(&mut self, kind: Kind, bytes: usize, out: &mut Vec<Part>) {
        if bytes > 0 {
            let text = self.held.drain(..bytes).collect();
            out.push(Part { kind, text });
        }
    }
}
