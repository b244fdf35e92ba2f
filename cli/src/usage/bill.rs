//! Writes a usage report as a table or as CSV. New columns go at the end, because scripts read them by position.

use std::collections::HashMap;

use izar_admin_types::{ApiKeyView, UsageGap, UsageGapReason, UsageLine, UsageReport};
use izar_terminal::spreadsheet;

use crate::show;

pub fn describe_gap(UsageGap { reason, from, to }: &UsageGap) -> String {
    let reason = match reason {
        UsageGapReason::Dropped => "before feature level 3, old days were dropped to save memory",
        UsageGapReason::Restored => "the site was restored from a backup",
        UsageGapReason::OtherSite => "the other site's usage has not arrived; see izar sites",
        UsageGapReason::TooLong => {
            "the report is too long; use --monthly, --project or an earlier --to"
        }
    };
    match from {
        Some(from) => format!("usage from {from} to {to} may be incomplete: {reason}"),
        None => format!("usage up to {to} may be incomplete: {reason}"),
    }
}

pub fn format_table(report: &UsageReport, is_monthly: bool) -> String {
    let period = if is_monthly { "MONTH" } else { "DAY" };
    let mut headers = vec![
        period,
        "PROJECT",
        "KEY",
        "MODEL",
        "CALLS",
        "PROMPT",
        "COMPLETION",
        "RESERVED",
    ];
    let mut rows = rows_with_totals(&report.usage, |line| {
        [
            line.day.clone(),
            line.project.to_string(),
            line.key.to_string(),
            line.model.to_string(),
        ]
    });
    if !report.project_names.is_empty() {
        headers.push("DISPLAY NAME");
        let names = report.usage.iter().map(|line| project_name(report, line));
        for (row, name) in rows.iter_mut().zip(names.chain([String::new()])) {
            row.push(name);
        }
    }
    headers.extend(add_estimates_column(report, &mut rows).then_some("ESTIMATED"));
    headers.push("CACHED");
    add_cached_column(report, &mut rows);
    show::table(&headers, &rows)
}

/// The row of totals carries the warnings, so that they reach whoever gets the file.
pub fn format_csv(
    report: &UsageReport,
    is_monthly: bool,
    keys: &[ApiKeyView],
) -> anyhow::Result<String> {
    let period = if is_monthly { "month" } else { "day" };
    let mut columns = vec![
        period,
        "tenant",
        "project",
        "key",
        "note",
        "model",
        "calls",
        "prompt_tokens",
        "completion_tokens",
        "reserved_tokens",
        "tenant_name",
        "project_name",
        "incomplete",
    ];
    let notes: HashMap<_, _> = keys.iter().map(|key| (&key.id, key.note.clone())).collect();
    let mut rows = rows_with_totals(&report.usage, |line| {
        [
            line.day.clone(),
            line.tenant
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            line.project.to_string(),
            line.key.to_string(),
            notes.get(&line.key).cloned().unwrap_or_default(),
            line.model.to_string(),
        ]
    });

    let names = report.usage.iter().map(|line| {
        let tenant = line
            .tenant
            .as_ref()
            .and_then(|id| report.tenant_names.get(id));
        [
            tenant.cloned().unwrap_or_default(),
            project_name(report, line),
            String::new(),
        ]
    });
    let warnings: Vec<_> = report.incomplete.iter().map(describe_gap).collect();
    let total = [String::new(), String::new(), warnings.join(". ")];
    for (row, cells) in rows.iter_mut().zip(names.chain([total])) {
        row.extend(cells);
    }
    columns.extend(add_estimates_column(report, &mut rows).then_some("estimated_tokens"));
    columns.push("cached_tokens");
    add_cached_column(report, &mut rows);
    Ok(spreadsheet::header(&columns) + &spreadsheet::lines(&rows)?)
}

/// Adds a column if the report has estimates, and returns whether it added one.
fn add_estimates_column(report: &UsageReport, rows: &mut [Vec<String>]) -> bool {
    let tokens = report
        .usage
        .iter()
        .map(|line| line.estimated_tokens.unwrap_or(0));
    let total: u64 = tokens.clone().sum();
    if total > 0 {
        for (row, tokens) in rows.iter_mut().zip(tokens.chain([total])) {
            row.push(tokens.to_string());
        }
    }
    total > 0
}

/// An unknown count is a word, because a spreadsheet would take an empty cell for 0.
fn add_cached_column(report: &UsageReport, rows: &mut [Vec<String>]) {
    let tokens = report.usage.iter().map(|line| line.cached_tokens);
    let total: Option<u64> = tokens.clone().sum();
    for (row, tokens) in rows.iter_mut().zip(tokens.chain([total])) {
        row.push(tokens.map_or_else(|| "unknown".to_owned(), |tokens| tokens.to_string()));
    }
}

fn project_name(report: &UsageReport, line: &UsageLine) -> String {
    report
        .project_names
        .get(&line.project)
        .cloned()
        .unwrap_or_default()
}

/// A row for each line, with its `labels` and its counts, and then a row with the totals.
fn rows_with_totals<const N: usize>(
    usage: &[UsageLine],
    labels: impl Fn(&UsageLine) -> [String; N],
) -> Vec<Vec<String>> {
    let counts = |line: &UsageLine| {
        [
            line.calls,
            line.prompt_tokens,
            line.completion_tokens,
            line.reserved_tokens,
        ]
    };
    let mut total = [const { String::new() }; N];
    total[0] = "total".into();
    let sums = std::array::from_fn(|at| usage.iter().map(|line| counts(line)[at]).sum());

    let rows = usage.iter().map(|line| (labels(line), counts(line)));
    rows.chain([(total, sums)])
        .map(|(labels, counts)| [&labels[..], &counts.map(|n| n.to_string())].concat())
        .collect()
}
