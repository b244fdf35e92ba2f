//! `izar audit`: the audit trail of a running cluster. The `export` module exports it and verifies exports.

mod export;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use izar_admin_types::audit::proof::AuditProofBundle;
use izar_admin_types::audit::{
    AuditEvent, AuditSearchEntry, AuditSearchPage, AuditTrailPosition, AuditedTurnTexts, LegalHold,
    LegalHoldList, MAX_AUDIT_PAGE_RECORDS, cef,
};
use izar_client::admin::percent_encode;
use izar_common::blob;
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, LegalHoldId, TenantId};
use izar_terminal::spreadsheet;
use serde_json::{Value, json};

use crate::names::{ResourceKind, warn_if_unknown};
use crate::{GlobalArgs, period, show};

/// How often `tail` asks for new records, and how many old ones it shows first.
const AUDIT_TAIL_POLL_INTERVAL: Duration = Duration::from_millis(500);
const AUDIT_TAIL_INITIAL_RECORDS: usize = 10;

/// How many records a search shows by default.
const DEFAULT_AUDIT_SEARCH_LIMIT: usize = 50;

#[derive(Debug, Subcommand)]
pub enum AuditTrailCommand {
    /// Find records of both sites, newest first
    Search {
        #[command(flatten)]
        filter: AuditFilterArgs,
        /// Maximum number of records to show [default: 50; with --csv, all]
        #[arg(long)]
        limit: Option<usize>,
        /// Print CSV for a spreadsheet
        #[arg(long)]
        csv: bool,
    },
    /// Show the last records, and new ones as they are written, until Ctrl-C
    Tail {
        #[command(flatten)]
        filter: AuditFilterArgs,
        /// Print the Common Event Format
        #[arg(long)]
        cef: bool,
    },
    /// Write the trail to a folder, signed, so that it can be verified without the cluster
    Export(export::AuditExportArgs),
    /// Verify an export or a proof; needs no cluster
    Verify {
        /// The folder of an export, or a file with the output of `prove`
        path: PathBuf,
        /// The public key from `izar audit key` [default: the one that the export names]
        #[arg(long)]
        key: Option<Hash>,
    },
    /// Print a proof that a request's records are in the trail; it shows no other records
    Prove {
        /// Request id, from the X-Request-Id header or an answer
        request: String,
    },
    /// Print the public key that verifies exports and proofs
    Key,
    /// Show the body and the answer of a request, if its project keeps them; this is recorded
    Texts {
        /// Request id, from the X-Request-Id header or a record
        request: String,
    },
    /// Print the digest that records have for a request body or an answer; this is recorded
    Digest {
        /// File with the request body or the answer
        file: PathBuf,
        /// Tenant whose records have the digest
        #[arg(long, default_value = "default")]
        tenant: TenantId,
    },
    /// Keep records from expiring, and audited texts from being erased
    Hold {
        /// Name of the legal hold
        name: LegalHoldId,
        /// Why, such as the number of a case
        #[arg(long)]
        reason: String,
        /// Let older records expire: a date or a time [default: keep all]
        #[arg(long, value_name = "TIME")]
        since: Option<String>,
    },
    /// List legal holds
    Holds,
    /// End a legal hold
    Release {
        /// Name of the legal hold
        name: LegalHoldId,
    },
}

/// Records must match all options that are given.
#[derive(Debug, Args)]
pub struct AuditFilterArgs {
    #[command(flatten)]
    period: AuditPeriodArgs,
    /// Key id, access key or secret; `-` reads it from standard input
    #[arg(long)]
    key: Option<String>,
    /// Only the acts of this administrator: a user's name, or a key's id
    #[arg(long, value_name = "NAME")]
    actor: Option<String>,
    /// Only the turns and refusals of this end user, by the name that the application sent; write `--user=-x` if it begins with a dash
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only requests that named this route as their model
    #[arg(long, value_name = "NAME")]
    route: Option<String>,
    /// Only requests that were meant for this hosted provider
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// Only requests of projects that had this guard service
    #[arg(long, value_name = "NAME")]
    guard: Option<String>,
    /// Only records of this project
    #[arg(long)]
    project: Option<String>,
    /// HTTP status, such as 429 or 5xx
    #[arg(long)]
    status: Option<String>,
    /// Request id, from the X-Request-Id header or an answer
    #[arg(long)]
    request: Option<String>,
    /// Kind of record, such as turn_opened, turn_closed, called or administered
    #[arg(long)]
    event: Option<String>,
    /// Only records of this site
    #[arg(long)]
    site: Option<String>,
}

#[derive(Debug, Args)]
struct AuditPeriodArgs {
    /// From this date (UTC) or time, such as 2026-12-24 or 2026-12-24T09:30:00+08:00; 1h and 7d count back from now
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Before this date or time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

pub async fn run(mut command: AuditTrailCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    if let AuditTrailCommand::Search { filter, .. } | AuditTrailCommand::Tail { filter, .. } =
        &mut command
        && let Some(key) = &mut filter.key
    {
        *key = crate::keys::ApiKeyRef::from_argument(key)?
            .resolve_id(&globals.admin())
            .await?;
    }
    match command {
        AuditTrailCommand::Search { filter, limit, csv } => {
            if csv {
                search_csv(&filter, limit.unwrap_or(usize::MAX), globals).await
            } else {
                search(
                    &filter,
                    limit.unwrap_or(DEFAULT_AUDIT_SEARCH_LIMIT),
                    globals,
                )
                .await
            }
        }
        AuditTrailCommand::Tail { filter, cef } => tail(&filter, cef, globals).await,
        AuditTrailCommand::Export(args) => export::run(args, globals).await,
        AuditTrailCommand::Verify { path, key } => export::verify(&path, key, globals.json),
        AuditTrailCommand::Prove { request } => {
            let path = format!("/v1/audit/proofs/{}", percent_encode(&request));
            let proofs: AuditProofBundle = globals.admin().get(&path).await?;
            show::print(true, &proofs, |_| String::new())
        }
        AuditTrailCommand::Key => print_field("/v1/audit/key", "public_key", globals).await,
        AuditTrailCommand::Texts { request } => {
            let path = format!("/v1/audit/texts/{}", percent_encode(&request));
            let texts: AuditedTurnTexts = globals.admin().get(&path).await?;
            show::print(
                globals.json,
                &texts,
                |AuditedTurnTexts { request, answers }| {
                    let answers = answers
                        .iter()
                        .map(|response| format!("answer:  {response}\n"));
                    // Both are JSON, in which control characters only stand between values.
                    format!("request: {}\n", request.replace(char::is_control, " "))
                        + &answers.collect::<String>()
                },
            )
        }
        AuditTrailCommand::Digest { file, tenant } => {
            warn_if_unknown("tenant", Some(tenant.as_str()), globals).await;
            let (sha256, _) =
                blob::hash_file(&file).with_context(|| format!("read {}", file.display()))?;
            let path = format!("/v1/audit/digest?tenant={tenant}&sha256={sha256}");
            let response: Value = globals.admin().get(&path).await?;
            show::print(globals.json, &response, |response| {
                // One for each master key that the cluster has had.
                let others = response["other_digests"].as_array().into_iter().flatten();
                let all = std::iter::once(&response["digest"]).chain(others);
                all.filter_map(Value::as_str).collect::<Vec<_>>().join("\n") + "\n"
            })
        }
        AuditTrailCommand::Hold {
            name,
            reason,
            since,
        } => {
            let path = format!("/v1/audit/holds/{name}");
            let body = json!({"reason": reason, "since": since});
            let previous_holds = ResourceKind::LEGAL_HOLD.list(&globals.admin()).await;
            let hold: LegalHold = globals.admin().put(&path, &body).await?;
            previous_holds.warn_if_similar(name.as_str());
            warn_if_narrow(&hold, previous_holds.find(name.as_str()));
            show::print(globals.json, &hold, |hold| {
                previous_holds.describe_outcome(name.as_str(), hold)
                    + &format_holds(std::slice::from_ref(hold))
            })
        }
        AuditTrailCommand::Holds => {
            let all: LegalHoldList = globals
                .admin()
                .get(&globals.listing_path("/v1/audit/holds"))
                .await?;
            show::print(globals.json, &all, |all| format_holds(&all.holds))
        }
        AuditTrailCommand::Release { name } => {
            let released: Value = globals
                .admin()
                .delete(&format!("/v1/audit/holds/{name}"))
                .await?;
            show::print(globals.json, &released, |_| format!("released {name}\n"))
        }
    }
}

async fn search(
    filter: &AuditFilterArgs,
    limit: usize,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let mut records = Vec::new();
    let collect_page = |page| {
        records.extend(page);
        Ok(())
    };
    filter.for_each_page(limit, globals, collect_page).await?;
    const AUDIT_SEARCH_TABLE_HEADERS: [&str; 7] = [
        "TIME (UTC)",
        "EVENT",
        "REQUEST",
        "PROJECT",
        "KEY",
        "STATUS",
        "SUMMARY",
    ];
    show::print(globals.json, &json!({"records": records}), |_| {
        show::table(
            &AUDIT_SEARCH_TABLE_HEADERS,
            &records.iter().map(table_row).collect::<Vec<_>>(),
        )
    })?;
    if records.len() == limit && !globals.json {
        period::note_truncated_list(limit);
    }
    Ok(())
}

/// Prints page by page, because a trail can be larger than the memory.
async fn search_csv(
    filter: &AuditFilterArgs,
    limit: usize,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let mut header = spreadsheet::header(&[
        "time", "site", "seq", "event", "request", "project", "key", "address", "status",
        "summary", "record", "user", "route", "provider", "sent_to", "guard",
    ]);
    let print = |page: Vec<AuditSearchEntry>| {
        let rows: Vec<_> = page.into_iter().map(csv_row).collect();
        show::write(&(std::mem::take(&mut header) + &spreadsheet::lines(&rows)?))
    };
    filter.for_each_page(limit, globals, print).await
}

/// Whether the records prove that the names in the filter exist. An act does not prove that its project exists: it may
/// have been refused for the same typing error.
fn proves_names_exist(records: &[AuditSearchEntry]) -> bool {
    records.iter().any(|entry| entry.changed_project.is_none())
}

async fn tail(filter: &AuditFilterArgs, is_cef: bool, globals: &GlobalArgs) -> anyhow::Result<()> {
    use std::io::Write;
    let mut page = filter
        .fetch_page(&format!("limit={AUDIT_TAIL_INITIAL_RECORDS}"), globals)
        .await?;
    if !proves_names_exist(&page.records) {
        filter.warn_of_unknown_names(globals).await;
    }
    page.records.reverse();
    let mut after = page.end;
    loop {
        for entry in &page.records {
            let line = match () {
                () if is_cef => cef::format_line(entry),
                () if globals.json => entry.record.get().to_owned(),
                () => table_row(entry).join("  "),
            };
            // The reader has closed the pipe.
            if writeln!(std::io::stdout(), "{}", crate::printable::line(&line)).is_err() {
                return Ok(());
            }
        }
        if !page.is_full {
            tokio::time::sleep(AUDIT_TAIL_POLL_INTERVAL).await;
        }
        page = filter
            .fetch_page(
                &format!("after={after}&limit={MAX_AUDIT_PAGE_RECORDS}"),
                globals,
            )
            .await?;
        after = page.next_position().unwrap_or(page.end);
    }
}

impl AuditFilterArgs {
    /// Passes up to `limit` records to `on_page`, newest first and a page at a time.
    async fn for_each_page(
        &self,
        limit: usize,
        globals: &GlobalArgs,
        mut on_page: impl FnMut(Vec<AuditSearchEntry>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut found = 0;
        let mut next = Some(AuditTrailPosition::END);
        let mut are_names_confirmed = false;
        while let Some(before) = next.filter(|_| found < limit) {
            let count = (limit - found).min(MAX_AUDIT_PAGE_RECORDS as usize);
            let page = self
                .fetch_page(&format!("before={before}&limit={count}"), globals)
                .await?;
            next = page.next_position();
            found += page.records.len();
            are_names_confirmed |= proves_names_exist(&page.records);
            on_page(page.records)?;
        }
        if !are_names_confirmed {
            self.warn_of_unknown_names(globals).await;
        }
        Ok(())
    }

    async fn warn_of_unknown_names(&self, globals: &GlobalArgs) {
        // Serde's error message lists all valid events.
        if let Some(event) = &self.event
            && let Err(error) = serde_json::from_value::<AuditEvent>(json!({"event": event}))
            && let Some(choices) = error.to_string().strip_prefix("unknown variant ")
        {
            eprintln!("warning: there is no event {choices}");
        }
        for (kind, name) in [
            ("key", &self.key),
            ("project", &self.project),
            ("site", &self.site),
        ] {
            warn_if_unknown(kind, name.as_deref(), globals).await;
        }
    }

    async fn fetch_page(
        &self,
        paging: &str,
        globals: &GlobalArgs,
    ) -> anyhow::Result<AuditSearchPage> {
        let fields = encode_parameters(&[
            ("key", &self.key),
            ("project", &self.project),
            ("actor", &self.actor),
            ("status", &self.status),
            ("request", &self.request),
            ("event", &self.event),
            ("route", &self.route),
            ("provider", &self.provider),
            ("guard", &self.guard),
            ("site", &self.site),
        ]);
        let path = format!(
            "/v1/audit/records?{}{fields}{paging}",
            self.period.query_parameters()
        );
        let path = globals.listing_path(&path);
        match &self.user {
            Some(user) => globals.admin().post(&path, &json!({"user": user})).await,
            None => globals.admin().get(&path).await,
        }
    }
}

impl AuditPeriodArgs {
    fn query_parameters(&self) -> String {
        period::warn_if_empty(&self.since, &self.until, false);
        encode_parameters(&[("since", &self.since), ("until", &self.until)])
    }
}

/// Encodes the fields that are set as query parameters, each followed by `&`.
fn encode_parameters(fields: &[(&str, &Option<String>)]) -> String {
    let write = |(name, value): &(&str, &Option<String>)| {
        Some(format!("{name}={}&", percent_encode(value.as_ref()?)))
    };
    fields.iter().filter_map(write).collect()
}

/// Prints the only field of a response.
async fn print_field(path: &str, name: &str, globals: &GlobalArgs) -> anyhow::Result<()> {
    let response: Value = globals.admin().get(path).await?;
    show::print(globals.json, &response, |response| {
        format!("{}\n", response[name].as_str().unwrap_or_default())
    })
}

fn table_row(entry: &AuditSearchEntry) -> Vec<String> {
    vec![
        show::time(entry.at_ms),
        entry.event.clone(),
        show::or_dash(entry.request),
        show::or_dash(entry.any_project()),
        show::or_dash(entry.key.as_ref()),
        show::or_dash(entry.status),
        match entry.address {
            Some(address) => format!("{}, from {address}", entry.description()),
            None => entry.description(),
        },
    ]
}

fn csv_row(entry: AuditSearchEntry) -> Vec<String> {
    let time = show::time(entry.at_ms).replace(' ', "T");
    let project = entry.any_project();
    let description = entry.description();
    vec![
        format!("{time}.{:03}Z", entry.at_ms % 1000),
        entry.site,
        entry.seq.to_string(),
        entry.event,
        entry.request.map(|id| id.to_string()).unwrap_or_default(),
        project.unwrap_or_default(),
        entry.key.unwrap_or_default(),
        entry.address.map(|ip| ip.to_string()).unwrap_or_default(),
        entry.status.map(|n| n.to_string()).unwrap_or_default(),
        description,
        entry.record.get().to_owned(),
        entry.user.unwrap_or_default(),
        entry.route.unwrap_or_default(),
        entry.provider.unwrap_or_default(),
        entry.sent_to.unwrap_or_default(),
        entry.guard.unwrap_or_default(),
    ]
}

/// Warns if the hold keeps less than `previous`, the hold that had the same name, or if it starts in the future.
fn warn_if_narrow(hold: &LegalHold, previous: Option<&Value>) {
    let name = &hold.name;
    let since = show::time(hold.since_ms);
    let previous_since_ms = previous.and_then(|previous| previous["since_ms"].as_u64());
    if let Some(previous_since_ms) = previous_since_ms.filter(|ms| *ms < hold.since_ms) {
        let kept = match previous_since_ms {
            0 => "all records".to_owned(),
            ms => format!("the records since {}", show::time(ms)),
        };
        eprintln!(
            "warning: legal hold {name} kept {kept}; those before {since} UTC may now expire. Give each case a hold of its own"
        );
    }
    if hold.since_ms > wall_ms() {
        eprintln!("warning: {since} UTC is in the future, so the hold keeps no existing record");
    }
}

fn format_holds(holds: &[LegalHold]) -> String {
    let row = |hold: &LegalHold| {
        let since = (hold.since_ms > 0).then(|| show::time(hold.since_ms));
        vec![
            hold.name.to_string(),
            show::or_dash(since),
            hold.reason.clone(),
        ]
    };
    show::table(
        &["HOLD", "SINCE (UTC)", "REASON"],
        &holds.iter().map(row).collect::<Vec<_>>(),
    )
}
