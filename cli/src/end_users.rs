//! `izar contexts export` and `izar contexts remove --user`: what a project has stored for one end user.

use anyhow::ensure;
use izar_admin_types::users::{UserErasureSummary, UserTurnPage};
use izar_client::admin::percent_encode;
use serde_json::json;

use crate::consent::{ConsentArgs, Loss, Recoverable};
use crate::{GlobalArgs, show};

const USER_NOT_FOUND: &str =
    "the project has no stored turn of this user; names must match exactly";

/// Prints page by page, because images can make an export larger than the memory.
pub async fn export(project: &str, user: &str, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = format!("/v1/projects/{}/users/export", percent_encode(project));
    let mut after: Option<String> = None;
    let mut is_found = false;
    loop {
        let body = json!({"user": user, "after": after});
        let page: UserTurnPage = globals.admin().post(&path, &body).await?;
        is_found |= !page.turns.is_empty();
        page.turns.iter().try_for_each(show::print_json_line)?;
        after = page.next;
        if after.is_none() {
            ensure!(is_found, USER_NOT_FOUND);
            return Ok(());
        }
    }
}

pub async fn erase(
    project: &str,
    user: &str,
    dry_run: bool,
    consent: ConsentArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let admin = globals.admin();
    let path = format!("/v1/projects/{}/users/erase", percent_encode(project));
    let body = |dry_run: bool| json!({"user": user, "dry_run": dry_run});
    if !dry_run && !consent.is_given() {
        let description = describe_erased_data(&admin.post(&path, &body(true)).await?);
        let loss = Loss::erasure(&description, Recoverable::Nothing);
        consent.require(loss, globals.json).await?;
    }
    let erased: UserErasureSummary = admin.post(&path, &body(dry_run)).await?;
    show::print(globals.json, &erased, format_summary)?;
    // A misspelt name must not pass for an erasure.
    ensure!(dry_run || erased.contexts > 0, USER_NOT_FOUND);
    Ok(())
}

fn format_summary(erased: &UserErasureSummary) -> String {
    let texts = if erased.audit_texts_remain {
        "the full texts in the audit trail remain, as do its records, and the project's files and batches"
    } else {
        "the audit records remain, as do the project's files and batches; it has no full texts in the audit trail"
    };
    let mut lines = crate::erase::format_outcome(&describe_erased_data(erased), erased.dry_run);
    lines += &format!("{texts}\nconversations in which no stored turn names the user remain\n");
    if !erased.shared_contexts.is_empty() {
        lines += &format!(
            "others may share these conversations, so their earlier turns, metadata and other branches remain; \
             `izar contexts remove PROJECT ID` erases one whole:\n  {}\n",
            erased.shared_contexts.join("\n  ")
        );
    }
    lines
}

fn describe_erased_data(erased: &UserErasureSummary) -> String {
    let count = erased.contexts;
    let plural = if count == 1 { "" } else { "s" };
    format!("the user's turns in {count} conversation{plural} and the tenant's cached answers")
}
