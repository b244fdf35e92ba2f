//! `izar history`: a week of traffic, with the changes of deployments and routes.

use std::cmp::Reverse;

use clap::Args;
use izar_admin_types::audit::differences;
use izar_admin_types::history::{
    ServingChange, ServingChangeTargetKind, TrafficBreakdownRow, TrafficReport, TrafficStats,
};
use izar_admin_types::overview::TableRowsWithTotal;
use izar_client::admin::percent_encode;

use crate::names::require_known;
use crate::{GlobalArgs, period, show};

/// How many models and projects are shown; `--json` has more.
const MAX_TABLE_ROWS: usize = 10;

const TRAFFIC_TABLE_HEADERS: [&str; 9] = [
    "REQUESTS",
    "REFUSED",
    "FAILED",
    "WAIT P95",
    "TTFT P50",
    "TTFT P95",
    "TOKENS/S",
    "PER ANSWER",
    "PREFIX HITS",
];

#[derive(Debug, Args)]
pub struct TrafficHistoryArgs {
    #[command(flatten)]
    filter: RequestFilterArgs,
    /// Divide the period into about this many steps, of at least five minutes
    #[arg(long, default_value_t = 28)]
    steps: u32,
}

// Selects the requests of the last week that a command shows.
#[derive(Debug, Args)]
pub struct RequestFilterArgs {
    /// Only requests that arrived since then, within the last week: 2h, 1d, 2026-12-24 or 2026-12-24T09:30+08:00
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only requests that arrived before then
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Only requests for this deployment or hosted model
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Only requests of this project
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
}

impl RequestFilterArgs {
    /// The options that are given, as query parameters, each after a `&`.
    pub fn query_parameters(&self) -> String {
        let fields = [
            ("since", &self.since),
            ("until", &self.until),
            ("model", &self.model),
            ("project", &self.project),
        ];
        fields
            .iter()
            .filter_map(|(name, value)| {
                Some(format!("&{name}={}", percent_encode(value.as_ref()?)))
            })
            .collect()
    }

    pub fn check_period(&self) -> anyhow::Result<()> {
        period::check(&self.since, &self.until, false)
    }

    /// Fails if an unknown model or project explains an empty result.
    pub async fn check_names(&self, globals: &GlobalArgs) -> anyhow::Result<()> {
        require_known("model", self.model.as_deref(), globals).await?;
        require_known("project", self.project.as_deref(), globals).await
    }
}

pub async fn run(
    TrafficHistoryArgs { filter, steps }: TrafficHistoryArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    filter.check_period()?;
    let path = format!("/v1/history?steps={steps}{}", filter.query_parameters());
    let report: TrafficReport = globals.get_listing(&path).await?;
    if !report.is_complete {
        eprintln!(
            "warning: some requests are missing, because this controller is still reading the audit trail, or lacks a part of it"
        );
    } else if report.total.requests == 0 {
        filter.check_names(globals).await?;
    }
    if report.is_folded {
        eprintln!("izar: note: in the busiest hours, quiet projects or models count as (others)");
    }
    show::print(globals.json, &report, format_report)
}

fn format_report(report: &TrafficReport) -> String {
    let mut sections = vec![format!(
        "Requests from {:.16} to {:.16} UTC, in steps of {} minutes: {}\n",
        show::time(report.since_ms),
        show::time(report.until_ms),
        report.step_ms / 60_000,
        report.total.requests,
    )];
    if report.total.requests > 0 {
        sections.push(format_steps(report));
        sections.push(format_shares("MODEL", &report.models));
        sections.push(format_shares("PROJECT", &report.projects));
    }
    if report.total.refused > 0 {
        sections.push(format_refusal_causes(&report.total));
    }
    if !report.changes.is_empty() {
        let rows: Vec<_> = report.changes.iter().rev().map(change_row).collect();
        sections.push(show::table(
            &["CHANGED (UTC)", "WHAT", "WHO", "CHANGE"],
            &rows,
        ));
    }
    sections.join("\n")
}

/// Formats a row for each time step, except those in which nothing happened.
fn format_steps(report: &TrafficReport) -> String {
    let mut rows = Vec::new();
    for step in &report.steps {
        let is_within =
            |change: &&ServingChange| change.at_ms / report.step_ms == step.at_ms / report.step_ms;
        let changes = report.changes.iter().filter(is_within).count();
        if step.figures.requests > 0 || changes > 0 {
            let mut cells = stats_row(format!("{:.16}", show::time(step.at_ms)), &step.figures);
            cells.push(show::or_dash((changes > 0).then_some(changes)));
            rows.push(cells);
        }
    }
    show::table(
        &[&["FROM (UTC)"][..], &TRAFFIC_TABLE_HEADERS, &["CHANGES"]].concat(),
        &rows,
    )
}

fn format_shares(header: &str, table: &TableRowsWithTotal<TrafficBreakdownRow>) -> String {
    let share_row = |share: &TrafficBreakdownRow| {
        let name = share.name.as_deref().unwrap_or("(unknown)");
        stats_row(name.to_owned(), &share.figures)
    };
    let rows: Vec<_> = table
        .rows
        .iter()
        .take(MAX_TABLE_ROWS)
        .map(share_row)
        .collect();
    let text = show::table(&[&[header][..], &TRAFFIC_TABLE_HEADERS].concat(), &rows);
    match table.total.saturating_sub(MAX_TABLE_ROWS) {
        0 => text,
        more => format!("{text}and {more} with fewer requests\n"),
    }
}

fn stats_row(name: String, stats: &TrafficStats) -> Vec<String> {
    let time = |ms: Option<u64>| show::or_dash(ms.map(show::latency));
    let percent = |rate: f64| format!("{:.1} %", 100.0 * rate);
    vec![
        name,
        stats.requests.to_string(),
        stats.refused.to_string(),
        stats.failed.to_string(),
        time(stats.wait_p95_ms),
        time(stats.first_token_p50_ms),
        time(stats.first_token_p95_ms),
        stats.tokens_per_s.to_string(),
        show::or_dash(stats.answer_tokens_per_s_p50),
        show::or_dash(stats.prefix_cache_hit_rate.map(percent)),
    ]
}

fn format_refusal_causes(total: &TrafficStats) -> String {
    let mut causes: Vec<_> = total.refusals.iter().collect();
    causes.sort_by_key(|(_, count)| Reverse(**count));
    let rows = causes
        .iter()
        .map(|(code, count)| vec![code.to_string(), count.to_string()]);
    show::table(&["CAUSE", "REFUSED"], &rows.collect::<Vec<_>>())
}

fn change_row(change: &ServingChange) -> Vec<String> {
    let kind = match change.kind {
        ServingChangeTargetKind::Deployment => "deployment",
        ServingChangeTargetKind::Route => "route",
    };
    vec![
        show::time(change.at_ms),
        format!("{kind} {}", change.name),
        change.actor.as_deref().unwrap_or("autoscaling").to_owned(),
        differences::describe_differences(&change.differences),
    ]
}
