//! `GET /v1/overview`: the whole site in one response, for the console and `izar top`. Needs no quorum.
//!
//! Each table has only its first rows, with those that need attention on top, and the total number of rows. So the
//! response is small however large the site is; `find` reaches the other rows.

mod rows;

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use izar_admin_types::TurnView;
use izar_admin_types::alerts::{AlertStatus, AlertView};
use izar_admin_types::overview::{DashboardOverview, TableRowsWithTotal, TrafficPoint};
use izar_common::clock::wall_ms;
use izar_common::tasks::spawn_blocking;
use izar_state::cluster::alerts::AlertSilence;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::listings::{QueryParams, parse_query};
use super::proposals::check_range;
use super::{ControlApi, ControlApiState};
use crate::monitor::history::TrafficBetweenSnapshots;

/// The rows of a table by default, and at most.
const DEFAULT_OVERVIEW_ROWS: u32 = 50;
const MAX_OVERVIEW_ROWS: u32 = 1_000;
/// How many of the newest requests `find` searches. No Raft log entry is applied meanwhile.
const MAX_OVERVIEW_SEARCHED_REQUESTS: usize = 1_000;
/// The time over which the current figures are averaged.
const CURRENT_TRAFFIC_WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct OverviewQuery {
    /// Only rows with this text in a name or a state.
    find: String,
    rows: Option<u32>,
    /// Only points after this time.
    after_ms: u64,
}

/// Chooses the rows of tables.
struct OverviewRowFilter {
    search_text: String,
    max_rows: usize,
}

pub(super) async fn overview(
    State(control): ControlApiState,
    params: QueryParams<OverviewQuery>,
) -> Result<Json<DashboardOverview>, Error> {
    let query = parse_query(params)?;
    let filter = OverviewRowFilter {
        search_text: query.find.trim().to_lowercase(),
        max_rows: check_range(
            "rows",
            query.rows.unwrap_or(DEFAULT_OVERVIEW_ROWS),
            1,
            MAX_OVERVIEW_ROWS,
        )? as usize,
    };
    // A large site takes milliseconds, which streams must not wait for.
    let building = spawn_blocking(move || control.build_overview(&filter, query.after_ms));
    Ok(Json(building.await.expect("making rows does not panic")))
}

impl ControlApi {
    fn build_overview(&self, filter: &OverviewRowFilter, after_ms: u64) -> DashboardOverview {
        let deps = &self.deps;
        let now_ms = wall_ms();
        let snapshot = deps.monitor.snapshots().borrow().clone();
        let config = deps.raft.config().borrow().clone();
        let leader = deps.raft.leadership().borrow().leader.clone();
        let listing = deps.alerts.listing();
        let is_firing = |alert: &&AlertView| alert.status == AlertStatus::Firing;
        let replicas = rows::group_replicas(&config, &snapshot.fleet);
        let intervals = snapshot.history.intervals();

        let (site, requests, usage) = deps.raft.state().read(|state| {
            let newest = state.turns().rev().take(MAX_OVERVIEW_SEARCHED_REQUESTS);
            let found = newest.filter(|turn| {
                let names = &turn.opening;
                filter.matches(&[
                    names.deployment.as_str(),
                    names.project.as_str(),
                    names.key.as_str(),
                ])
            });
            let requests = filter.first_rows(found, |turn| TurnView::new(state.site(), turn));
            let usage = rows::usage(state, &config, &self.calendar, now_ms, filter);
            (state.site().clone(), requests, usage)
        });
        DashboardOverview {
            now_ms,
            cluster: deps.cluster.clone(),
            site,
            node: deps.raft.origin().node.clone(),
            controllers: rows::controllers(&snapshot, leader.as_ref()),
            leader,
            partner: deps.partner_link.report(),
            site_standing: deps.partner_link.standing_report(),
            alone: self.latest_survival_verdicts(),
            counts: rows::health_counts(&config, &snapshot.fleet, &replicas),
            current: snapshot
                .history
                .recent(CURRENT_TRAFFIC_WINDOW)
                .as_ref()
                .map(TrafficPoint::from),
            points: intervals
                .filter(|one| one.end_ms > after_ms)
                .map(TrafficPoint::from)
                .collect(),
            deployments: rows::deployments(&config, &snapshot, &replicas, filter),
            workers: rows::workers(&snapshot.fleet, &replicas, filter),
            agents: rows::agents(&config, &snapshot.fleet, filter),
            gpus: rows::gpus(&snapshot.fleet, filter),
            usage,
            requests,
            firing: listing.alerts.iter().filter(is_firing).count(),
            alerts: filter.first_rows(
                listing.alerts.iter().filter(|one| {
                    filter.matches(&[&one.name.rule, &one.name.subject, one.status.as_str()])
                }),
                AlertView::clone,
            ),
            silences: filter.first_rows(
                listing
                    .silences
                    .iter()
                    .filter(|one| filter.matches(&[&one.name.rule, &one.name.subject])),
                AlertSilence::clone,
            ),
            receivers: listing.receivers,
            problems: listing.problems,
        }
    }
}

impl OverviewRowFilter {
    fn matches(&self, texts: &[&str]) -> bool {
        let contains = |text: &&str| text.to_lowercase().contains(&self.search_text);
        self.search_text.is_empty() || texts.iter().any(contains)
    }

    /// Makes rows of the first items, and counts the others.
    fn first_rows<T, R>(
        &self,
        mut items: impl Iterator<Item = T>,
        row: impl FnMut(T) -> R,
    ) -> TableRowsWithTotal<R> {
        let rows: Vec<R> = items.by_ref().take(self.max_rows).map(row).collect();
        let total = rows.len() + items.count();
        TableRowsWithTotal { rows, total }
    }

    /// Like `first_rows`, after sorting by `rank`. Equal items keep their order.
    fn top_rows<T, R, K: Ord>(
        &self,
        items: impl Iterator<Item = T>,
        rank: impl FnMut(&T) -> K,
        row: impl FnMut(T) -> R,
    ) -> TableRowsWithTotal<R> {
        let mut items: Vec<T> = items.collect();
        items.sort_by_key(rank);
        self.first_rows(items.into_iter(), row)
    }
}

impl From<&TrafficBetweenSnapshots> for TrafficPoint {
    fn from(interval: &TrafficBetweenSnapshots) -> Self {
        let traffic = &interval.traffic;
        let seconds = interval.length.as_secs_f64().max(0.001);
        let tenths = |value: f64| ((value * 10.0).round() / 10.0) as f32;
        let first_tokens = traffic.total_first_token_latencies();
        let quantile_ms = |quantile| first_tokens.quantile(quantile).map(|s| tenths(s * 1000.0));
        Self {
            at_ms: interval.end_ms,
            requests: tenths(traffic.answers as f64 / seconds),
            errors: tenths(traffic.errors as f64 / seconds),
            tokens: tenths(traffic.tokens as f64 / seconds),
            refusals: tenths(traffic.client_errors as f64 / seconds),
            p50_ms: quantile_ms(0.5),
            p95_ms: quantile_ms(0.95),
            running: interval.running.saturating_sub(interval.queued),
            queued: interval.queued,
        }
    }
}
