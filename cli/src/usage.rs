//! `izar usage` and `izar contexts`: what projects have used, and the conversations they have stored.

use clap::{Args, Subcommand};
use izar_admin_types::Usage;
use izar_admin_types::storage::Progress;
use izar_client::admin::escape;
use izar_state::reports::{ContextLine, ContextPage, UsageLine};

use crate::{Common, erase, show};

#[derive(Debug, Args)]
pub struct Options {
    /// Show only this project
    #[arg(long)]
    project: Option<String>,
    /// First day, such as 2026-12-01, in each tenant's time zone
    #[arg(long, value_name = "DATE")]
    from: Option<String>,
    /// Last day
    #[arg(long, value_name = "DATE")]
    to: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum Contexts {
    /// List a project's conversations, oldest first, without their texts
    List {
        /// Name of the project
        project: String,
        /// Continue a list after this context
        #[arg(long, value_name = "CONTEXT")]
        after: Option<String>,
    },
    /// Delete one of a project's conversations, or all of them
    Delete {
        /// Name of the project
        project: String,
        /// Id of the conversation, from `izar contexts list`
        #[arg(required_unless_present = "all")]
        context: Option<String>,
        /// Delete all conversations of the project, and its texts in the audit trail
        #[arg(long, conflicts_with = "context")]
        all: bool,
        /// Only count what would be deleted
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: erase::Consent,
    },
    /// Show whether the erasure of deleted conversations is complete
    Erasures,
}

pub async fn usage(options: Options, common: &Common) -> anyhow::Result<()> {
    const HEADERS: [&str; 8] = [
        "DAY",
        "PROJECT",
        "KEY",
        "MODEL",
        "CALLS",
        "PROMPT",
        "COMPLETION",
        "RESERVED",
    ];
    let query = query(&[
        ("project", options.project),
        ("from", options.from),
        ("to", options.to),
    ]);
    let path = common.listing(&format!("/v1/usage?{query}"));
    let usage: Usage = common.admin().get(&path).await?;
    let row = |line: &UsageLine| {
        vec![
            line.day.clone(),
            line.project.to_string(),
            line.key.to_string(),
            line.model.to_string(),
            line.calls.to_string(),
            line.prompt_tokens.to_string(),
            line.completion_tokens.to_string(),
            line.reserved_tokens.to_string(),
        ]
    };
    show::print(common.json, &usage, |all| {
        show::table(&HEADERS, &all.usage.iter().map(row).collect::<Vec<_>>())
    })
}

pub async fn contexts(command: Contexts, common: &Common) -> anyhow::Result<()> {
    let path = |project: &str, query| format!("/v1/projects/{}/contexts?{query}", escape(project));
    match command {
        Contexts::List { project, after } => {
            let path = common.listing(&path(&project, query(&[("after", after)])));
            show::print(common.json, &common.admin().get(&path).await?, page)
        }
        Contexts::Delete {
            project,
            context,
            dry_run,
            consent,
            ..
        } => {
            let query = |dry_run: bool| {
                query(&[
                    ("context", context.clone()),
                    ("dry_run", Some(dry_run.to_string())),
                ])
            };
            erase::run(
                |dry_run| path(&project, query(dry_run)),
                dry_run,
                consent,
                common,
            )
            .await
        }
        Contexts::Erasures => show::print(
            common.json,
            &common.admin().get("/v1/erasures").await?,
            progress,
        ),
    }
}

fn progress(progress: &Progress) -> String {
    let line = match (progress.log_purged, progress.listed_with_backups) {
        _ if !progress.storage_usable => {
            "pending: this controller cannot use a tenant's storage, or a file there is damaged; see its log"
        }
        (false, _) => {
            "pending: the Raft log is not purged yet; that takes a few seconds once every controller is running"
        }
        (true, false) => "pending: a restore could still undo the latest erasure; run izar backup",
        _ if !progress.confirmed_by_partner => {
            "pending: the other site has not confirmed it; see izar sites, and run this command there"
        }
        (true, true) => {
            "all erasures are complete on this controller; older backup files stay as they are, but a restore skips what was erased"
        }
    };
    format!("{line}\n")
}

fn page(page: &ContextPage) -> String {
    let row = |line: &ContextLine| {
        vec![
            line.context_id.clone(),
            line.turns.to_string(),
            show::time(line.created_ms),
            show::time(line.expires_ms),
        ]
    };
    let rows: Vec<_> = page.contexts.iter().map(row).collect();
    let table = show::table(
        &["CONTEXT", "TURNS", "CREATED (UTC)", "EXPIRES (UTC)"],
        &rows,
    );
    match &page.next {
        Some(next) => format!("{table}\nFor more, add --after {next}\n"),
        None => table,
    }
}

/// A query string of the parameters that have a value.
fn query(parameters: &[(&str, Option<String>)]) -> String {
    let given = parameters
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", escape(value.as_ref()?))));
    given.collect::<Vec<_>>().join("&")
}
