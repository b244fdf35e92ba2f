//! `izar audit search` and `izar audit tail`: rows, records and sums, as tables, CSV or JSON.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::IpAddr;
use std::time::Duration;

use clap::Args;
use izar_admin_types::audit::rows::{AuditRow, AuditRowPage, RequestTokenCounts};
use izar_admin_types::audit::{AuditSearchEntry, AuditSearchPage, MAX_AUDIT_PAGE_RECORDS, cef};
use izar_terminal::spreadsheet;
use serde::Serialize;
use serde_json::json;

use super::filter::{AuditFilterArgs, AuditPage};
use crate::{GlobalArgs, period, printable, show};

/// How often `tail` asks for new records, and how many old ones it shows first.
const AUDIT_TAIL_POLL_INTERVAL: Duration = Duration::from_millis(500);
const AUDIT_TAIL_INITIAL_RECORDS: usize = 10;

/// How many rows or records a search shows by default.
const DEFAULT_AUDIT_SEARCH_LIMIT: usize = 50;

#[rustfmt::skip]
const ROW_HEADERS: [&str; 13] = [
    "TIME (UTC)", "KIND", "REQUEST", "PROJECT", "KEY", "USER", "MODEL", "STATUS", "PROMPT", "CACHED", "ANSWER", "EVENTS",
    "SUMMARY",
];
#[rustfmt::skip]
const ROW_CSV_COLUMNS: [&str; 22] = [
    "time", "kind", "request", "project", "key", "user", "model", "status", "prompt_tokens", "cached_tokens",
    "completion_tokens", "actor", "target", "summary", "address", "route", "provider", "sent_to", "guard", "site",
    "seq", "event",
];
#[rustfmt::skip]
const RECORD_HEADERS: [&str; 7] = ["TIME (UTC)", "EVENT", "REQUEST", "PROJECT", "KEY", "STATUS", "SUMMARY"];
#[rustfmt::skip]
const RECORD_CSV_COLUMNS: [&str; 16] = [
    "time", "site", "seq", "event", "request", "project", "key", "address", "status", "summary", "record", "user",
    "route", "provider", "sent_to", "guard",
];

#[derive(Debug, Args)]
pub struct AuditSearchArgs {
    #[command(flatten)]
    filter: AuditFilterArgs,
    /// Maximum number of rows to show [default: 50; with --csv, all]
    #[arg(long)]
    limit: Option<usize>,
    /// Print CSV for a spreadsheet
    #[arg(long)]
    pub csv: bool,
    /// List every record, as --json, --request and --event do
    #[arg(long)]
    records: bool,
    /// Sum the requests to models and their tokens by end user
    #[arg(long, conflicts_with_all = ["limit", "records", "event"])]
    by_user: bool,
}

/// What an end user of a project has used.
#[derive(Serialize)]
struct EndUserUsage {
    project: Option<String>,
    /// `None` for the requests that named no user.
    user: Option<String>,
    requests: u64,
    #[serde(flatten)]
    tokens: RequestTokenCounts,
}

pub async fn run(mut args: AuditSearchArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    args.filter.prepare(globals).await?;
    if args.by_user {
        sum_by_user(&args, globals).await
    } else if args.records || globals.json || args.filter.names_records() {
        if args.csv {
            print_csv::<AuditSearchPage>(&args, &RECORD_CSV_COLUMNS, record_csv_cells, globals)
                .await
        } else {
            print_table::<AuditSearchPage>(&args, &RECORD_HEADERS, record_cells, globals).await
        }
    } else if args.csv {
        print_csv::<AuditRowPage>(&args, &ROW_CSV_COLUMNS, row_csv_cells, globals).await
    } else {
        print_table::<AuditRowPage>(&args, &ROW_HEADERS, row_cells, globals).await
    }
}

pub async fn tail(
    mut filter: AuditFilterArgs,
    is_cef: bool,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    filter.prepare(globals).await?;
    let mut page: AuditSearchPage = filter
        .fetch_page(&format!("limit={AUDIT_TAIL_INITIAL_RECORDS}"), globals)
        .await?;
    if page.records.is_empty() {
        filter.check_names(globals).await?;
    }
    page.records.reverse();
    let mut after = page.end;
    loop {
        for entry in &page.records {
            let line = match () {
                () if is_cef => cef::format_line(entry),
                () if globals.json => entry.record.get().to_owned(),
                () => record_cells(entry).join("  "),
            };
            // The reader has closed the pipe.
            if writeln!(std::io::stdout(), "{}", printable::line(&line)).is_err() {
                return Ok(());
            }
        }
        if !page.is_full {
            tokio::time::sleep(AUDIT_TAIL_POLL_INTERVAL).await;
        }
        let paging = format!("after={after}&limit={MAX_AUDIT_PAGE_RECORDS}");
        page = filter.fetch_page(&paging, globals).await?;
        after = page.next_position().unwrap_or(page.end);
    }
}

async fn print_table<P: AuditPage<Item: Serialize>>(
    args: &AuditSearchArgs,
    headers: &[&str],
    cells: fn(&P::Item) -> Vec<String>,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let limit = args.limit.unwrap_or(DEFAULT_AUDIT_SEARCH_LIMIT);
    let mut items = Vec::new();
    let collect = |page: Vec<P::Item>| {
        items.extend(page);
        Ok(())
    };
    let is_cut = args
        .filter
        .for_each_page::<P>(limit, globals, collect)
        .await?;
    if globals.json {
        let list = json!({"records": items, "truncated": is_cut});
        return show::print(true, &list, |_| String::new());
    }
    let rows: Vec<_> = items.iter().map(cells).collect();
    show::write(&show::table(headers, &rows))?;
    if is_cut {
        period::note_truncated_list(limit);
    }
    Ok(())
}

/// Prints page by page, because a trail can be larger than the memory.
async fn print_csv<P: AuditPage>(
    args: &AuditSearchArgs,
    columns: &[&str],
    cells: fn(&P::Item) -> Vec<String>,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let limit = args.limit.unwrap_or(usize::MAX);
    let mut header = spreadsheet::header(columns);
    let print = |page: Vec<P::Item>| {
        let rows: Vec<_> = page.iter().map(cells).collect();
        show::write(&(std::mem::take(&mut header) + &spreadsheet::lines(&rows)?))
    };
    if args
        .filter
        .for_each_page::<P>(limit, globals, print)
        .await?
    {
        period::note_truncated_list(limit);
    }
    Ok(())
}

async fn sum_by_user(args: &AuditSearchArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let mut sums = BTreeMap::<_, (u64, RequestTokenCounts)>::new();
    let add = |page: Vec<AuditRow>| {
        for row in page.into_iter().filter(|row| row.model.is_some()) {
            let (requests, tokens) = sums.entry((row.project, row.user)).or_default();
            *requests += 1;
            *tokens += row.tokens.unwrap_or_default();
        }
        Ok(())
    };
    args.filter
        .for_each_page::<AuditRowPage>(usize::MAX, globals, add)
        .await?;
    let describe = |((project, user), (requests, tokens))| EndUserUsage {
        project,
        user,
        requests,
        tokens,
    };
    let users: Vec<_> = sums.into_iter().map(describe).collect();
    let cells = |usage: &EndUserUsage| {
        let names = [&usage.project, &usage.user].map(|name| or_empty(name.as_ref()));
        let requests = [usage.requests.to_string()];
        [&names[..], &requests, &token_cells(Some(usage.tokens))].concat()
    };
    let rows: Vec<_> = users.iter().map(cells).collect();
    if args.csv {
        let columns = [
            "project",
            "user",
            "requests",
            "prompt_tokens",
            "cached_tokens",
            "completion_tokens",
        ];
        return show::write(&(spreadsheet::header(&columns) + &spreadsheet::lines(&rows)?));
    }
    show::print(globals.json, &json!({"users": users}), |_| {
        let headers = ["PROJECT", "USER", "REQUESTS", "PROMPT", "CACHED", "ANSWER"];
        show::table(
            &headers,
            &rows.into_iter().map(with_dashes).collect::<Vec<_>>(),
        )
    })
}

fn row_cells(row: &AuditRow) -> Vec<String> {
    let mut cells = vec![show::time(row.at_ms)];
    cells.extend(shared_row_cells(row));
    let mut events: Vec<_> = row
        .records
        .iter()
        .map(|record| record.event.as_str())
        .collect();
    events.dedup();
    cells.push(events.join(","));
    cells.push(with_address(row.description(), row.address));
    with_dashes(cells)
}

fn row_csv_cells(row: &AuditRow) -> Vec<String> {
    let main = &row.records[0];
    let mut cells = vec![exact_time(row.at_ms)];
    cells.extend(shared_row_cells(row));
    cells.extend([
        or_empty(row.actor.as_ref()),
        or_empty(row.target.as_ref()),
        row.description(),
        or_empty(row.address),
    ]);
    cells.extend(routing_cells(main));
    cells.extend([row.site.clone(), row.seq.to_string(), row.event.clone()]);
    cells
}

/// The columns from the kind to the tokens.
fn shared_row_cells(row: &AuditRow) -> Vec<String> {
    let mut cells = vec![
        row.kind.to_string(),
        or_empty(row.request),
        or_empty(row.project.as_ref()),
        or_empty(row.key.as_ref()),
        or_empty(row.user.as_ref()),
        or_empty(row.model.as_ref()),
        or_empty(row.status),
    ];
    cells.extend(token_cells(row.tokens));
    cells
}

fn record_cells(entry: &AuditSearchEntry) -> Vec<String> {
    vec![
        show::time(entry.at_ms),
        entry.event.clone(),
        show::or_dash(entry.request),
        show::or_dash(entry.any_project()),
        show::or_dash(entry.key.as_ref()),
        show::or_dash(entry.status),
        with_address(entry.description(), entry.address),
    ]
}

fn record_csv_cells(entry: &AuditSearchEntry) -> Vec<String> {
    let mut cells = vec![
        exact_time(entry.at_ms),
        entry.site.clone(),
        entry.seq.to_string(),
        entry.event.clone(),
        or_empty(entry.request),
        or_empty(entry.any_project()),
        or_empty(entry.key.as_ref()),
        or_empty(entry.address),
        or_empty(entry.status),
        entry.description(),
        entry.record.get().to_owned(),
        or_empty(entry.user.as_ref()),
    ];
    cells.extend(routing_cells(entry));
    cells
}

fn routing_cells(entry: &AuditSearchEntry) -> [String; 4] {
    [&entry.route, &entry.provider, &entry.sent_to, &entry.guard]
        .map(|name| or_empty(name.as_ref()))
}

fn token_cells(tokens: Option<RequestTokenCounts>) -> [String; 3] {
    tokens.map_or_else(Default::default, |tokens| {
        [
            tokens.prompt_tokens,
            tokens.cached_tokens,
            tokens.completion_tokens,
        ]
        .map(|count| count.to_string())
    })
}

fn with_address(description: String, address: Option<IpAddr>) -> String {
    match address {
        Some(address) => format!("{description}, from {address}"),
        None => description,
    }
}

fn with_dashes(cells: Vec<String>) -> Vec<String> {
    let dash = |cell: String| show::or_dash(Some(cell).filter(|cell| !cell.is_empty()));
    cells.into_iter().map(dash).collect()
}

fn exact_time(ms: u64) -> String {
    format!("{}.{:03}Z", show::time(ms).replace(' ', "T"), ms % 1000)
}

fn or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}
