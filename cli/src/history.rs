//! `izar history`: a week of traffic, with the changes of deployments and routes.

use std::cmp::Reverse;

use clap::Args;
use izar_admin_types::audit::differences;
use izar_admin_types::history::{ChangeKind, Figures, ServingChange, Share, TrafficReport};
use izar_admin_types::overview::Table;
use izar_client::admin::escape;

use crate::names::warn_if_unknown;
use crate::{Common, period, show};

/// The models and projects that are shown; `--json` has more.
const ROWS: usize = 10;

const FIGURES: [&str; 8] = [
    "REQUESTS",
    "REFUSED",
    "FAILED",
    "WAIT P95",
    "TTFT P50",
    "TTFT P95",
    "TOKENS/S",
    "PER ANSWER",
];

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    selection: Selection,
    /// Divide the period into about this many steps, of at least five minutes
    #[arg(long, default_value_t = 28)]
    steps: u32,
}

// Which requests of the last week a command is about.
#[derive(Debug, Args)]
pub struct Selection {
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

impl Selection {
    /// The parameters that are given, each after a `&`.
    pub fn parameters(&self) -> String {
        let all = [
            ("since", &self.since),
            ("until", &self.until),
            ("model", &self.model),
            ("project", &self.project),
        ];
        all.iter()
            .filter_map(|(name, value)| Some(format!("&{name}={}", escape(value.as_ref()?))))
            .collect()
    }

    /// Says why nothing may have been found.
    pub async fn warn_of_no_match(&self, common: &Common) {
        period::warn_if_empty(&self.since, &self.until, false);
        warn_if_unknown("model", self.model.as_deref(), common).await;
        warn_if_unknown("project", self.project.as_deref(), common).await;
    }
}

pub async fn run(Options { selection, steps }: Options, common: &Common) -> anyhow::Result<()> {
    let path = format!("/v1/history?steps={steps}{}", selection.parameters());
    let report: TrafficReport = common.admin().get(&common.listing(&path)).await?;
    period::warn_if_empty(&selection.since, &selection.until, false);
    if !report.is_complete {
        eprintln!(
            "warning: some requests are missing, because this controller is still reading the audit trail, or lacks a part of it"
        );
    } else if report.total.requests == 0 {
        selection.warn_of_no_match(common).await;
    }
    if report.is_folded {
        eprintln!("izar: note: in the busiest hours, quiet projects or models count as (others)");
    }
    show::print(common.json, &report, human)
}

fn human(report: &TrafficReport) -> String {
    let mut parts = vec![format!(
        "Requests from {:.16} to {:.16} UTC, in steps of {} minutes: {}\n",
        show::time(report.since_ms),
        show::time(report.until_ms),
        report.step_ms / 60_000,
        report.total.requests,
    )];
    if report.total.requests > 0 {
        parts.push(steps(report));
        parts.push(shares("MODEL", &report.models));
        parts.push(shares("PROJECT", &report.projects));
    }
    if report.total.refused > 0 {
        parts.push(causes(&report.total));
    }
    if !report.changes.is_empty() {
        let rows: Vec<_> = report.changes.iter().rev().map(change).collect();
        parts.push(show::table(
            &["CHANGED (UTC)", "WHAT", "WHO", "CHANGE"],
            &rows,
        ));
    }
    parts.join("\n")
}

/// Leaves out the steps in which nothing happened.
fn steps(report: &TrafficReport) -> String {
    let mut rows = Vec::new();
    for step in &report.steps {
        let is_within =
            |it: &&ServingChange| it.at_ms / report.step_ms == step.at_ms / report.step_ms;
        let changes = report.changes.iter().filter(is_within).count();
        if step.figures.requests > 0 || changes > 0 {
            let mut cells = row(format!("{:.16}", show::time(step.at_ms)), &step.figures);
            cells.push(show::or_dash((changes > 0).then_some(changes)));
            rows.push(cells);
        }
    }
    show::table(
        &[&["FROM (UTC)"][..], &FIGURES, &["CHANGES"]].concat(),
        &rows,
    )
}

fn shares(header: &str, table: &Table<Share>) -> String {
    let named = |share: &Share| {
        let name = share.name.as_deref().unwrap_or("(unknown)");
        row(name.to_owned(), &share.figures)
    };
    let rows: Vec<_> = table.rows.iter().take(ROWS).map(named).collect();
    let text = show::table(&[&[header][..], &FIGURES].concat(), &rows);
    match table.total.saturating_sub(ROWS) {
        0 => text,
        more => format!("{text}and {more} with fewer requests\n"),
    }
}

fn row(name: String, figures: &Figures) -> Vec<String> {
    let time = |ms: Option<u64>| show::or_dash(ms.map(show::latency));
    vec![
        name,
        figures.requests.to_string(),
        figures.refused.to_string(),
        figures.failed.to_string(),
        time(figures.wait_p95_ms),
        time(figures.first_token_p50_ms),
        time(figures.first_token_p95_ms),
        figures.tokens_per_s.to_string(),
        show::or_dash(figures.answer_tokens_per_s_p50),
    ]
}

fn causes(total: &Figures) -> String {
    let mut causes: Vec<_> = total.refusals.iter().collect();
    causes.sort_by_key(|(_, count)| Reverse(**count));
    let rows = causes
        .iter()
        .map(|(code, count)| vec![code.to_string(), count.to_string()]);
    show::table(&["CAUSE", "REFUSED"], &rows.collect::<Vec<_>>())
}

fn change(change: &ServingChange) -> Vec<String> {
    let kind = match change.kind {
        ChangeKind::Deployment => "deployment",
        ChangeKind::Route => "route",
    };
    vec![
        show::time(change.at_ms),
        format!("{kind} {}", change.name),
        change.actor.as_deref().unwrap_or("autoscaling").to_owned(),
        differences::in_words(&change.differences),
    ]
}
