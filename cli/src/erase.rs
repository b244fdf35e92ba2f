//! Shared by the commands that erase data: they say what will be erased, and ask for confirmation first.
//!
//! A script is never asked: one that redirects any stream, or passes `--json` or `--yes`.

use std::io::{IsTerminal, stderr, stdin, stdout};

use anyhow::{Context, ensure};
use clap::Args;
use izar_admin_types::ErasureSummary;

use crate::{GlobalArgs, show};

/// Whether to ask before erasing.
#[derive(Debug, Clone, Copy, Args)]
pub struct ConfirmationArgs {
    /// Do not ask for confirmation at a terminal
    #[arg(long, short)]
    yes: bool,
}

/// What can be brought back after an erasure.
#[derive(Debug, Clone, Copy)]
pub enum Recoverable {
    Nothing,
    /// What `izar projects restore` copies from a backup.
    Items,
}

impl ConfirmationArgs {
    /// Whether a person must [`confirm`].
    pub fn is_needed(self, as_json: bool) -> bool {
        !self.yes && can_ask(as_json)
    }
}

/// Whether a person is there to answer a question.
pub fn can_ask(as_json: bool) -> bool {
    !as_json && stdin().is_terminal() && stdout().is_terminal() && stderr().is_terminal()
}

/// Erases conversations or a tenant's data. `path` returns the request's path for a dry run (`true`) or for a real one.
pub async fn run(
    path: impl Fn(bool) -> String,
    dry_run: bool,
    confirmation: ConfirmationArgs,
    recoverable: Recoverable,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let admin = globals.admin();
    if !dry_run && confirmation.is_needed(globals.json) {
        let found: ErasureSummary = admin.delete(&path(true)).await?;
        confirm(&describe_erased_data(&found), recoverable).await?;
    }
    let deleted: ErasureSummary = admin.delete(&path(dry_run)).await?;
    show::print(globals.json, &deleted, format_summary)
}

/// Fails unless the person at the terminal agrees to the erasure that `description` names.
pub async fn confirm(description: &str, recoverable: Recoverable) -> anyhow::Result<()> {
    let warning = match recoverable {
        Recoverable::Nothing => "It cannot be undone.",
        Recoverable::Items => {
            "Only files, knowledge bases and adapters can be brought back, and only from an earlier backup."
        }
    };
    let question = format!("This erases {description}.\n{warning} Continue?");
    ensure!(ask(&question).await?, "nothing was erased");
    Ok(())
}

/// Whether the person at the terminal answers with yes.
pub async fn ask(question: &str) -> anyhow::Result<bool> {
    eprint!("{question} [y/N] ");
    let input = tokio::task::spawn_blocking(|| stdin().lines().next().transpose()).await?;
    let input = input.context("read the answer")?.unwrap_or_default();
    Ok(matches!(input.to_lowercase().trim(), "y" | "yes"))
}

fn format_summary(deleted: &ErasureSummary) -> String {
    format_outcome(&describe_erased_data(deleted), deleted.dry_run)
}

/// Formats the line that says what was erased, or would be in a dry run.
pub fn format_outcome(description: &str, dry_run: bool) -> String {
    if dry_run {
        format!("would delete {description}\n")
    } else {
        format!(
            "deleted {description}; `izar contexts erasures` shows when the erasure is complete\n"
        )
    }
}

fn describe_erased_data(deleted: &ErasureSummary) -> String {
    let pluralize = |(count, noun): (usize, &str)| {
        format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
    };
    let items = [
        (deleted.files, "file"),
        (deleted.knowledge_bases, "knowledge base"),
        (deleted.tuning_jobs, "tuning job"),
        (deleted.adapters, "adapter"),
        (deleted.batch_jobs, "batch job"),
    ];
    let mut parts = vec![pluralize((deleted.contexts, "conversation"))];
    parts.extend(
        items
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(pluralize),
    );
    for project in &deleted.audit_texts {
        let hold_note = if deleted.held.contains(project) {
            " (under a legal hold, which stops the erasure)"
        } else {
            ""
        };
        parts.push(format!("the audited texts of project {project}{hold_note}"));
    }
    parts.join(", ") + " and the tenant's cached answers"
}
