//! `izar usage` and `izar contexts`: what projects have used, and the conversations they have stored.

mod bill;

use clap::{Args, Subcommand};
use izar_admin_types::storage::ErasureProgress;
use izar_admin_types::{
    ApiKeyList, ConversationListEntry, ConversationListPage, ProjectList, QuotaList, QuotaUsage,
    UsageReport, access_key,
};
use izar_client::admin::percent_encode;
use serde_json::json;

use crate::consent::{ConsentArgs, Recoverable};
use crate::names::require_known;
use crate::{GlobalArgs, end_users, erase, period, show};

#[derive(Debug, Args)]
pub struct UsageArgs {
    /// Show only this project
    #[arg(long)]
    project: Option<String>,
    /// Show only this tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Show only this key id or access key
    #[arg(long)]
    key: Option<String>,
    /// Show only this deployment
    #[arg(long)]
    model: Option<String>,
    /// First day or month, such as 2026-12-01 or 2026-12, in each tenant's time zone; 30d is the UTC date that long ago
    #[arg(long, value_name = "DATE")]
    from: Option<String>,
    /// Last day or month
    #[arg(long, value_name = "DATE")]
    to: Option<String>,
    /// Add up the days of each month
    #[arg(long)]
    monthly: bool,
    /// Show how much of each quota is used today or this month
    #[arg(long, conflicts_with_all = ["key", "model", "from", "to", "monthly", "csv"])]
    quotas: bool,
    /// Print CSV for a spreadsheet, with tenants, display names and the notes of keys
    #[arg(long)]
    pub csv: bool,
}

#[derive(Debug, Subcommand)]
pub enum ConversationsCommand {
    /// List a project's conversations, oldest first, without their texts
    List {
        /// Name of the project
        project: String,
        /// Continue a list after this context
        #[arg(long, value_name = "CONTEXT")]
        after: Option<String>,
    },
    /// Print an end user's stored turns as JSON lines; this is recorded
    Export {
        /// Name of the project
        project: String,
        /// The name that the application sent; write `--user=-x` if it begins with a dash
        #[arg(long, value_name = "NAME")]
        user: String,
    },
    /// Erase one of a project's conversations, an end user's, or all of them
    Remove {
        /// Name of the project
        project: String,
        /// Id of the conversation, from `izar contexts list`
        #[arg(required_unless_present_any = ["all", "user"])]
        context: Option<String>,
        /// Delete all conversations of the project, and its texts in the audit trail
        #[arg(long, conflicts_with = "context")]
        all: bool,
        /// Delete this end user's stored turns, and those that continue them, but no audited texts; write `--user=-x` if the name begins with a dash
        #[arg(long, value_name = "NAME", conflicts_with_all = ["context", "all"])]
        user: Option<String>,
        /// Only count what would be deleted
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Show whether the erasure of deleted conversations and files is complete
    Erasures,
}

pub async fn run_usage(args: UsageArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    if args.quotas {
        return show_quotas(args, globals).await;
    }
    let from = args.from.map(period::first_day).transpose()?;
    let to = args.to.map(period::last_day).transpose()?;
    period::check(&from, &to, true)?;
    let by = args.monthly.then(|| "month".to_owned());
    let query = query_string(&[
        ("project", args.project.clone()),
        ("from", from),
        ("to", to),
        ("by", by),
    ]);
    let mut report: UsageReport = globals.get_listing(&format!("/v1/usage?{query}")).await?;
    let usage = &mut report.usage;
    if let Some(tenant) = &args.tenant {
        if let Some(project) = &args.project
            && let Some(owner) = report
                .tenants
                .get(project.as_str())
                .filter(|owner| *owner != tenant)
        {
            anyhow::bail!("project {project} belongs to tenant {owner}");
        }
        usage.retain(|line| line.tenant.as_ref().is_some_and(|id| id.as_str() == tenant));
    }
    if let Some(key) = &args.key {
        usage.retain(|line| line.key.as_str() == key || access_key(&line.key) == *key);
    }
    if let Some(model) = &args.model {
        usage.retain(|line| line.model.as_str() == model);
    }
    if usage.is_empty() {
        for (kind, name) in [
            ("tenant", args.tenant),
            ("key", args.key),
            ("model", args.model),
        ] {
            require_known(kind, name.as_deref(), globals).await?;
        }
    }
    for gap in &report.incomplete {
        eprintln!("warning: {}", bill::describe_gap(gap));
    }
    if !args.csv {
        let mut json = json!({"usage": report.usage, "incomplete": report.incomplete});
        if !report.tenant_names.is_empty() {
            json["tenant_names"] = json!(report.tenant_names);
        }
        if !report.project_names.is_empty() {
            json["project_names"] = json!(report.project_names);
        }
        return show::print(globals.json, &json, |_| {
            bill::format_table(&report, args.monthly)
        });
    }

    let ApiKeyList { keys, .. } = globals.get_listing("/v1/keys").await?;
    show::write(&bill::format_csv(&report, args.monthly, &keys)?)
}

async fn show_quotas(args: UsageArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    const QUOTA_TABLE_HEADERS: [&str; 9] = [
        "PROJECT",
        "KEY",
        "UNIT",
        "USED",
        "LIMIT",
        "PERCENT",
        "RESETS (UTC)",
        "PERIOD",
        "TENANT",
    ];
    let mut quota_list: QuotaList = globals.get_listing("/v1/quotas").await?;
    for (kind, name) in [("project", &args.project), ("tenant", &args.tenant)] {
        require_known(kind, name.as_deref(), globals).await?;
    }
    let mut tenant = args.tenant;
    if let Some(project) = &args.project {
        // Its tenant's budget applies to it, too.
        let ProjectList { projects } = globals.get_listing("/v1/projects").await?;
        let mut all = projects.into_iter().map(|view| view.settings);
        let owner = all
            .find(|one| one.id.as_str() == project)
            .map(|one| one.tenant.to_string());
        tenant = tenant.or(owner);
    }
    quota_list.quotas.retain(|quota| {
        let is_other = |id: Option<&str>, wanted: &Option<String>| {
            id.is_some() && wanted.is_some() && id != wanted.as_deref()
        };
        !is_other(quota.project.as_ref().map(|id| id.as_str()), &args.project)
            && !is_other(quota.tenant.as_ref().map(|id| id.as_str()), &tenant)
    });
    let row = |quota: &QuotaUsage| {
        let percent = quota.used.saturating_mul(100).checked_div(quota.limit);
        vec![
            show::or_dash(quota.project.as_ref()),
            show::or_dash(quota.key.as_ref()),
            quota.unit.clone(),
            quota.used.to_string(),
            quota.limit.to_string(),
            percent.unwrap_or(100).to_string(),
            show::time(quota.resets_ms),
            quota.period.clone(),
            show::or_dash(quota.tenant.as_ref()),
        ]
    };
    let rows: Vec<_> = quota_list.quotas.iter().map(row).collect();
    show::print(globals.json, &quota_list, |_| {
        show::table(&QUOTA_TABLE_HEADERS, &rows)
    })
}

pub async fn run_contexts(
    command: ConversationsCommand,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let path =
        |project: &str, query| format!("/v1/projects/{}/contexts?{query}", percent_encode(project));
    match command {
        ConversationsCommand::List { project, after } => {
            let path = path(&project, query_string(&[("after", after)]));
            show::print(
                globals.json,
                &globals.get_listing(&path).await?,
                format_context_page,
            )
        }
        ConversationsCommand::Export { project, user } => {
            end_users::export(&project, &user, globals).await
        }
        ConversationsCommand::Remove {
            project,
            user: Some(user),
            dry_run,
            consent,
            ..
        } => end_users::erase(&project, &user, dry_run, consent, globals).await,
        ConversationsCommand::Remove {
            project,
            context,
            dry_run,
            consent,
            ..
        } => {
            let query = |dry_run: bool| {
                query_string(&[
                    ("context", context.clone()),
                    ("dry_run", Some(dry_run.to_string())),
                ])
            };
            erase::run(
                |dry_run| path(&project, query(dry_run)),
                dry_run,
                consent,
                Recoverable::Nothing,
                globals,
            )
            .await
        }
        ConversationsCommand::Erasures => show::print(
            globals.json,
            &globals.admin().get("/v1/erasures").await?,
            format_erasure_progress,
        ),
    }
}

fn format_erasure_progress(progress: &ErasureProgress) -> String {
    let line = match (progress.log_purged, progress.listed_with_backups) {
        _ if !progress.storage_usable => {
            "pending: this controller cannot use a tenant's storage, or a file there is damaged; see its log"
        }
        _ if progress.objects_deleted == Some(false) => {
            "pending: the object store has not deleted every file yet; see izar objects"
        }
        (false, _) => {
            "pending: the Raft log is not purged yet, or hidden data is still being removed; that takes seconds once every controller is running, and minutes for a million turns"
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

fn format_context_page(page: &ConversationListPage) -> String {
    let row = |context: &ConversationListEntry| {
        vec![
            context.context_id.clone(),
            context.turns.to_string(),
            show::time(context.created_ms),
            show::time(context.expires_ms),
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
fn query_string(parameters: &[(&str, Option<String>)]) -> String {
    let pairs = parameters
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", percent_encode(value.as_ref()?))));
    pairs.collect::<Vec<_>>().join("&")
}
