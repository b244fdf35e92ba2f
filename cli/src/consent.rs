//! Decides whether a command may erase, replace or weaken something.
//!
//! Such a command first finds out what would be lost, and changes nothing until [`ConsentArgs::require`] has returned.
//! Consent is `--yes`, or the answer of a person at a terminal. A script without `--yes` fails. Where nothing would be
//! lost, as at the first or a repeated use, a command does not ask.
//!
//! `tests/python/test_consent.py` classifies every command, and fails for one that it does not know.

use std::io::{IsTerminal, stderr, stdin, stdout};

use anyhow::{Context, bail, ensure};
use clap::Args;

use crate::printable;

/// How many names a message lists.
const MAX_LISTED_NAMES: usize = 100;

/// The option of every command that can erase, replace or weaken something.
#[derive(Debug, Clone, Copy, Args)]
pub struct ConsentArgs {
    /// Agree to what this erases, replaces or weakens; without it, a terminal asks and a script fails
    #[arg(long, short)]
    yes: bool,
}

/// What a command is about to erase, replace or weaken.
#[derive(Debug)]
pub struct Loss {
    effect: String,
    dependents: Vec<String>,
    recoverable: Option<Recoverable>,
}

/// What can be brought back after an erasure.
#[derive(Debug, Clone, Copy)]
pub enum Recoverable {
    Nothing,
    /// What `izar projects restore` copies from a backup.
    Items,
}

impl ConsentArgs {
    /// Whether `--yes` was given, so that a costly count of the loss can be skipped.
    pub fn is_given(self) -> bool {
        self.yes
    }

    /// Whether consent is given, or a person can be asked for it.
    pub fn is_possible(self, as_json: bool) -> bool {
        self.yes || can_ask(as_json)
    }

    /// Fails unless the user agrees to `loss`. Its dependents are named even with `--yes`.
    pub async fn require(self, loss: Loss, as_json: bool) -> anyhow::Result<()> {
        if self.yes && loss.dependents.is_empty() {
            return Ok(());
        }
        let description = loss.describe();
        if self.yes {
            eprintln!("{description}");
            return Ok(());
        }
        ensure!(
            can_ask(as_json),
            "nothing was changed; to go ahead, add --yes\n{description}"
        );

        eprint!("{description}\nContinue? [y/N] ");
        let answer = tokio::task::spawn_blocking(|| stdin().lines().next().transpose()).await?;
        let answer = answer.context("read the answer")?.unwrap_or_default();
        ensure!(
            matches!(answer.to_lowercase().trim(), "y" | "yes"),
            "nothing was changed"
        );
        Ok(())
    }
}

impl Loss {
    /// `effect` continues "This …", as in "removes the guard of risk".
    pub fn new(effect: impl Into<String>) -> Self {
        Self {
            effect: effect.into(),
            dependents: Vec::new(),
            recoverable: None,
        }
    }

    /// `data` continues "This erases …".
    pub fn erasure(data: &str, recoverable: Recoverable) -> Self {
        Self {
            recoverable: Some(recoverable),
            ..Self::new(format!("erases {data}"))
        }
    }

    /// Adds what depends on the thing, such as "knowledge base ward".
    pub fn with_dependents(mut self, dependents: impl IntoIterator<Item = String>) -> Self {
        self.dependents.extend(dependents);
        self
    }

    pub fn describe(&self) -> String {
        let mut text = format!("This {}.", printable::line(&self.effect));
        text += match self.recoverable {
            None => "",
            Some(Recoverable::Nothing) => "\nIt cannot be undone.",
            Some(Recoverable::Items) => {
                "\nOnly files, knowledge bases and adapters can be brought back, and only from an earlier backup."
            }
        };
        if !self.dependents.is_empty() {
            text += &format!("\nThese depend on it:{}", format_names(&self.dependents));
        }
        text
    }
}

/// Fails if `name` has several meanings, whether or not `--yes` was given. `remedy` says how to choose one.
pub fn require_one_meaning(name: &str, candidates: &[String], remedy: &str) -> anyhow::Result<()> {
    if candidates.len() > 1 {
        bail!(
            "{} has {} meanings, so nothing was changed; {remedy}:{}",
            printable::line(name),
            candidates.len(),
            format_names(candidates)
        );
    }
    Ok(())
}

/// Whether a person is there to answer a question.
fn can_ask(as_json: bool) -> bool {
    !as_json && stdin().is_terminal() && stdout().is_terminal() && stderr().is_terminal()
}

/// Each name on an indented line of its own.
fn format_names(names: &[String]) -> String {
    let listed = names.iter().take(MAX_LISTED_NAMES);
    let mut text: String = listed
        .map(|name| format!("\n  {}", printable::line(name)))
        .collect();
    if names.len() > MAX_LISTED_NAMES {
        text += &format!("\n  and {} more", names.len() - MAX_LISTED_NAMES);
    }
    text
}
