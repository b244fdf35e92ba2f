//! Reads questions from a terminal, with editing keys, history and bracketed paste.
//!
//! The history stays in memory, because questions may be confidential.

use std::fs::File;
use std::io::{ErrorKind, IsTerminal};

use anyhow::Context;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::MemHistory;
use rustyline::validate::{ValidationContext, ValidationResult, Validator};
use rustyline::{Behavior, Config, Editor, Helper};

use crate::global_args::env_var;

pub const PROMPT: &str = "> ";

/// Stands before and after a typed question of several lines.
const BLOCK_QUOTE: &str = "\"\"\"";

/// More questions than anyone types in one conversation. The oldest are dropped.
const MAX_HISTORY_ENTRIES: usize = 1_000;

pub struct LineEditor(Editor<BlockValidator, MemHistory>);

/// Makes Enter start a new line while a block is open.
struct BlockValidator;

impl LineEditor {
    /// `None` if standard input is not a terminal on which lines can be edited.
    pub fn open() -> anyhow::Result<Option<Self>> {
        if !std::io::stdin().is_terminal() || is_dumb_terminal() {
            return Ok(None);
        }
        // Neither the prompt nor the typed text may reach a redirected standard output.
        let behavior = if std::io::stdout().is_terminal() {
            Behavior::Stdio
        } else if File::open("/dev/tty").is_ok() {
            Behavior::PreferTerm
        } else {
            return Ok(None);
        };
        let config = Config::builder()
            .behavior(behavior)
            .auto_add_history(true)
            .max_history_size(MAX_HISTORY_ENTRIES)?
            .build();
        let history = MemHistory::with_config(&config);
        let mut editor = Editor::with_history(config, history).context("open the terminal")?;
        editor.set_helper(Some(BlockValidator));
        Ok(Some(Self(editor)))
    }

    /// Returns a question or a command, or `None` after Ctrl-D.
    ///
    /// It blocks the runtime, which has nothing to do meanwhile: connections have their own thread. On another thread,
    /// the editor would miss the signal that the window was resized.
    pub fn read_line(&mut self) -> anyhow::Result<Option<String>> {
        loop {
            match self.0.readline(PROMPT) {
                Ok(line) => return Ok(Some(unquote(&line).to_owned())),
                Err(ReadlineError::Eof) => return Ok(None),
                Err(ReadlineError::Interrupted) => {
                    eprintln!("To exit, press Ctrl-D or type /exit.")
                }
                Err(ReadlineError::Io(error)) if error.kind() == ErrorKind::InvalidData => {
                    eprintln!("izar: the terminal sent invalid text; set its encoding to UTF-8");
                }
                Err(error) => return Err(error).context("read your question"),
            }
        }
    }
}

/// Whether the terminal understands no escape codes.
pub fn is_dumb_terminal() -> bool {
    env_var("TERM").is_some_and(|name| matches!(name.as_str(), "dumb" | "emacs" | "cons25"))
}

impl Validator for BlockValidator {
    fn validate(&self, context: &mut ValidationContext<'_>) -> rustyline::Result<ValidationResult> {
        Ok(if is_open_block(context.input()) {
            ValidationResult::Incomplete
        } else {
            ValidationResult::Valid(None)
        })
    }
}

impl Completer for BlockValidator {
    type Candidate = String;
}

impl Hinter for BlockValidator {
    type Hint = String;
}

impl Highlighter for BlockValidator {}

impl Helper for BlockValidator {}

fn is_open_block(text: &str) -> bool {
    text.strip_prefix(BLOCK_QUOTE)
        .is_some_and(|rest| !rest.contains(BLOCK_QUOTE))
}

/// Removes the quotes of a block. Pasted code that begins with a docstring keeps its own.
fn unquote(text: &str) -> &str {
    text.strip_prefix(BLOCK_QUOTE)
        .and_then(|rest| rest.trim_end().strip_suffix(BLOCK_QUOTE))
        .filter(|inner| !inner.contains(BLOCK_QUOTE))
        .unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_open_until_its_second_quote() {
        assert!(is_open_block(r#"""""#));
        assert!(is_open_block("\"\"\"one\ntwo"));
        assert!(!is_open_block("\"\"\"one\ntwo\"\"\""));
        assert!(!is_open_block(r#"What is """ for?"#));
    }

    #[test]
    fn only_the_quotes_of_a_block_are_removed() {
        assert_eq!(unquote("\"\"\"one\ntwo\"\"\" "), "one\ntwo");
        for code in ["\"\"\"A.\"\"\"\nx = 1", "\"\"\"A.\"\"\"\nx = \"\"\"b\"\"\""] {
            assert_eq!(unquote(code), code);
        }
    }
}
