//! `izar audit`: the audit trail of a running cluster. `export` has what leaves it, and how that is verified.

mod export;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use izar_admin_types::audit::proof::Proofs;
use izar_admin_types::audit::{
    Entry, Event, Holds, LegalHold, PAGE_LIMIT, Page, Position, Texts, cef,
};
use izar_client::admin::escape;
use izar_common::blob;
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, HoldId, TenantId};
use izar_terminal::sheet;
use serde_json::{Value, json};

use crate::names::{Kind, warn_if_unknown};
use crate::{Common, period, show};

/// How often `tail` asks for new records, and how many old ones it shows first.
const POLL: Duration = Duration::from_millis(500);
const TAIL: usize = 10;

/// How many records a search shows by default.
const SHOWN: usize = 50;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Find records of both sites, newest first
    Search {
        #[command(flatten)]
        filter: Filter,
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
        filter: Filter,
        /// Print the Common Event Format
        #[arg(long)]
        cef: bool,
    },
    /// Write the trail to a folder, signed, so that it can be verified without the cluster
    Export(export::Options),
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
        name: HoldId,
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
        name: HoldId,
    },
}

/// Records must match all options that are given.
#[derive(Debug, Args)]
pub struct Filter {
    #[command(flatten)]
    period: Period,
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
struct Period {
    /// From this date (UTC) or time, such as 2026-12-24 or 2026-12-24T09:30:00+08:00; 1h and 7d count back from now
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Before this date or time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

pub async fn run(mut command: Command, common: &Common) -> anyhow::Result<()> {
    if let Command::Search { filter, .. } | Command::Tail { filter, .. } = &mut command
        && let Some(key) = &mut filter.key
    {
        *key = crate::keys::Named::read(key)?.id(&common.admin()).await?;
    }
    match command {
        Command::Search { filter, limit, csv } => match csv {
            true => search_csv(&filter, limit.unwrap_or(usize::MAX), common).await,
            false => search(&filter, limit.unwrap_or(SHOWN), common).await,
        },
        Command::Tail { filter, cef } => tail(&filter, cef, common).await,
        Command::Export(options) => export::run(options, common).await,
        Command::Verify { path, key } => export::verify(&path, key, common.json),
        Command::Prove { request } => {
            let path = format!("/v1/audit/proofs/{}", escape(&request));
            let proofs: Proofs = common.admin().get(&path).await?;
            show::print(true, &proofs, |_| String::new())
        }
        Command::Key => field("/v1/audit/key", "public_key", common).await,
        Command::Texts { request } => {
            let path = format!("/v1/audit/texts/{}", escape(&request));
            let texts: Texts = common.admin().get(&path).await?;
            show::print(common.json, &texts, |Texts { request, answers }| {
                let answers = answers.iter().map(|answer| format!("answer:  {answer}\n"));
                // Both are JSON, in which control characters only stand between values.
                format!("request: {}\n", request.replace(char::is_control, " "))
                    + &answers.collect::<String>()
            })
        }
        Command::Digest { file, tenant } => {
            warn_if_unknown("tenant", Some(tenant.as_str()), common).await;
            let (sha256, _) =
                blob::hash_file(&file).with_context(|| format!("read {}", file.display()))?;
            let path = format!("/v1/audit/digest?tenant={tenant}&sha256={sha256}");
            let answer: Value = common.admin().get(&path).await?;
            show::print(common.json, &answer, |answer| {
                // One for each master key that the cluster has had.
                let others = answer["other_digests"].as_array().into_iter().flatten();
                let all = std::iter::once(&answer["digest"]).chain(others);
                all.filter_map(Value::as_str).collect::<Vec<_>>().join("\n") + "\n"
            })
        }
        Command::Hold {
            name,
            reason,
            since,
        } => {
            let (path, body) = (
                format!("/v1/audit/holds/{name}"),
                json!({"reason": reason, "since": since}),
            );
            let before = Kind::HOLD.list(&common.admin()).await;
            let hold: LegalHold = common.admin().put(&path, &body).await?;
            before.warn_if_similar(name.as_str());
            warn_if_narrow(&hold, before.find(name.as_str()));
            show::print(common.json, &hold, |hold| {
                before.outcome(name.as_str(), hold) + &holds(std::slice::from_ref(hold))
            })
        }
        Command::Holds => {
            let all: Holds = common
                .admin()
                .get(&common.listing("/v1/audit/holds"))
                .await?;
            show::print(common.json, &all, |all| holds(&all.holds))
        }
        Command::Release { name } => {
            let released: Value = common
                .admin()
                .delete(&format!("/v1/audit/holds/{name}"))
                .await?;
            show::print(common.json, &released, |_| format!("released {name}\n"))
        }
    }
}

async fn search(filter: &Filter, limit: usize, common: &Common) -> anyhow::Result<()> {
    let mut records = Vec::new();
    let keep = |page| {
        records.extend(page);
        Ok(())
    };
    filter.find(limit, common, keep).await?;
    const HEADERS: [&str; 7] = [
        "TIME (UTC)",
        "EVENT",
        "REQUEST",
        "PROJECT",
        "KEY",
        "STATUS",
        "SUMMARY",
    ];
    show::print(common.json, &json!({"records": records}), |_| {
        show::table(&HEADERS, &records.iter().map(row).collect::<Vec<_>>())
    })?;
    if records.len() == limit && !common.json {
        period::note_limit(limit);
    }
    Ok(())
}

/// Prints page by page, because a trail can be larger than the memory.
async fn search_csv(filter: &Filter, limit: usize, common: &Common) -> anyhow::Result<()> {
    let mut header = sheet::header(&[
        "time", "site", "seq", "event", "request", "project", "key", "address", "status",
        "summary", "record", "user", "route", "provider", "sent_to", "guard",
    ]);
    let print = |page: Vec<Entry>| {
        let rows: Vec<_> = page.into_iter().map(csv_row).collect();
        show::write(&(std::mem::take(&mut header) + &sheet::lines(&rows)?))
    };
    filter.find(limit, common, print).await
}

/// An act does not show that its project exists: it may have been refused for the same typing error.
fn confirms_names(records: &[Entry]) -> bool {
    records.iter().any(|entry| entry.changed_project.is_none())
}

async fn tail(filter: &Filter, is_cef: bool, common: &Common) -> anyhow::Result<()> {
    use std::io::Write;
    let mut page = filter.page(&format!("limit={TAIL}"), common).await?;
    if !confirms_names(&page.records) {
        filter.warn_of_unknown_names(common).await;
    }
    page.records.reverse();
    let mut after = page.end;
    loop {
        for entry in &page.records {
            let line = match () {
                () if is_cef => cef::line(entry),
                () if common.json => entry.record.get().to_owned(),
                () => row(entry).join("  "),
            };
            // The reader has closed the pipe.
            if writeln!(std::io::stdout(), "{}", crate::printable::line(&line)).is_err() {
                return Ok(());
            }
        }
        if !page.is_full {
            tokio::time::sleep(POLL).await;
        }
        page = filter
            .page(&format!("after={after}&limit={PAGE_LIMIT}"), common)
            .await?;
        after = page.next().unwrap_or(page.end);
    }
}

impl Filter {
    /// Passes up to `limit` records to `take`, newest first and a page at a time.
    async fn find(
        &self,
        limit: usize,
        common: &Common,
        mut take: impl FnMut(Vec<Entry>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (mut found, mut next) = (0, Some(Position::END));
        let mut are_names_confirmed = false;
        while let Some(before) = next.filter(|_| found < limit) {
            let count = (limit - found).min(PAGE_LIMIT as usize);
            let page = self
                .page(&format!("before={before}&limit={count}"), common)
                .await?;
            next = page.next();
            found += page.records.len();
            are_names_confirmed |= confirms_names(&page.records);
            take(page.records)?;
        }
        if !are_names_confirmed {
            self.warn_of_unknown_names(common).await;
        }
        Ok(())
    }

    async fn warn_of_unknown_names(&self, common: &Common) {
        // Serde's error lists all events.
        if let Some(event) = &self.event
            && let Err(error) = serde_json::from_value::<Event>(json!({"event": event}))
            && let Some(choices) = error.to_string().strip_prefix("unknown variant ")
        {
            eprintln!("warning: there is no event {choices}");
        }
        for (kind, name) in [
            ("key", &self.key),
            ("project", &self.project),
            ("site", &self.site),
        ] {
            warn_if_unknown(kind, name.as_deref(), common).await;
        }
    }

    async fn page(&self, place: &str, common: &Common) -> anyhow::Result<Page> {
        let fields = parameters(&[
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
            "/v1/audit/records?{}{fields}{place}",
            self.period.parameters()
        );
        let path = common.listing(&path);
        match &self.user {
            Some(user) => common.admin().post(&path, &json!({"user": user})).await,
            None => common.admin().get(&path).await,
        }
    }
}

impl Period {
    fn parameters(&self) -> String {
        period::warn_if_empty(&self.since, &self.until, false);
        parameters(&[("since", &self.since), ("until", &self.until)])
    }
}

/// Writes those that are set as part of a query, each followed by `&`.
fn parameters(fields: &[(&str, &Option<String>)]) -> String {
    let write = |(name, value): &(&str, &Option<String>)| {
        Some(format!("{name}={}&", escape(value.as_ref()?)))
    };
    fields.iter().filter_map(write).collect()
}

/// Prints the only field of an answer.
async fn field(path: &str, name: &str, common: &Common) -> anyhow::Result<()> {
    let answer: Value = common.admin().get(path).await?;
    show::print(common.json, &answer, |answer| {
        format!("{}\n", answer[name].as_str().unwrap_or_default())
    })
}

fn row(entry: &Entry) -> Vec<String> {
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

fn csv_row(entry: Entry) -> Vec<String> {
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

/// `before` is the hold that had the same name.
fn warn_if_narrow(hold: &LegalHold, before: Option<&Value>) {
    let (name, since) = (&hold.name, show::time(hold.since_ms));
    let before_ms = before.and_then(|before| before["since_ms"].as_u64());
    if let Some(before_ms) = before_ms.filter(|ms| *ms < hold.since_ms) {
        let kept = match before_ms {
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

fn holds(holds: &[LegalHold]) -> String {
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
