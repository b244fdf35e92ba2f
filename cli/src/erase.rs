//! Erases conversations, or all data of a project or a tenant.

use izar_admin_types::ErasureSummary;

use crate::consent::{ConsentArgs, Loss, Recoverable};
use crate::{GlobalArgs, show};

/// Erases conversations or a tenant's data. `path` returns the request's path for a dry run (`true`) or for a real one.
pub async fn run(
    path: impl Fn(bool) -> String,
    dry_run: bool,
    consent: ConsentArgs,
    recoverable: Recoverable,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let admin = globals.admin();
    if !dry_run && !consent.is_given() {
        let found: ErasureSummary = admin.delete(&path(true)).await?;
        let loss = Loss::erasure(&describe_erased_data(&found), recoverable);
        consent.require(loss, globals.json).await?;
    }
    let deleted: ErasureSummary = admin.delete(&path(dry_run)).await?;
    show::print(globals.json, &deleted, format_summary)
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
