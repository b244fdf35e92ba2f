//! Prints an answer as it arrives: its text on standard output, and its thinking on standard error.
//!
//! Both are escaped, so that a model cannot control the terminal.

use std::io::{self, IsTerminal, Write};

use super::answer::ChatAnswer;
use super::editor::is_dumb_terminal;
use crate::global_args::env_var;
use crate::printable;

/// Prints one answer.
pub struct AnswerPrinter {
    /// With `--json`, the text is printed at the end instead.
    prints_content: bool,
    dims_thinking: bool,
    is_thinking: bool,
    printed_thinking_bytes: usize,
    printed_content_bytes: usize,
}

impl AnswerPrinter {
    pub fn new(prints_content: bool) -> Self {
        Self {
            prints_content,
            dims_thinking: io::stderr().is_terminal()
                && !is_dumb_terminal()
                && env_var("NO_COLOR").is_none(),
            is_thinking: false,
            printed_thinking_bytes: 0,
            printed_content_bytes: 0,
        }
    }

    /// Prints what has been added to the answer since the last call.
    pub fn update(&mut self, answer: &ChatAnswer) -> io::Result<()> {
        let thinking = &answer.thinking[self.printed_thinking_bytes..];
        if !thinking.is_empty() {
            if !self.is_thinking {
                self.print_thinking("[thinking]\n");
                self.is_thinking = true;
            }
            self.print_thinking(thinking);
            self.printed_thinking_bytes = answer.thinking.len();
        }

        let content = &answer.content[self.printed_content_bytes..];
        if content.is_empty() {
            return Ok(());
        }
        self.end_thinking(answer);
        self.printed_content_bytes = answer.content.len();
        self.print_content(content)
    }

    /// Ends the last line.
    pub fn finish(mut self, answer: &ChatAnswer) -> io::Result<()> {
        self.end_thinking(answer);
        if self.printed_content_bytes == 0 {
            return Ok(());
        }
        self.print_content("\n")
    }

    fn end_thinking(&mut self, answer: &ChatAnswer) {
        if !self.is_thinking {
            return;
        }
        self.is_thinking = false;
        if !answer.thinking.ends_with('\n') {
            self.print_thinking("\n");
        }
        self.print_thinking("[end of thinking]\n");
    }

    /// Each piece resets the style, so that the terminal does not stay dim if this program is killed.
    fn print_thinking(&self, text: &str) {
        let mut text = printable::text(text);
        if self.dims_thinking {
            text = format!("\x1b[2m{text}\x1b[0m");
        }
        // The answer matters even if nobody reads the thinking.
        let _ = io::stderr().write_all(text.as_bytes());
    }

    fn print_content(&self, text: &str) -> io::Result<()> {
        if !self.prints_content {
            return Ok(());
        }
        let mut out = io::stdout().lock();
        out.write_all(printable::text(text).as_bytes())?;
        out.flush()
    }
}
