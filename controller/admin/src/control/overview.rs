//! `GET /v1/overview`: the whole site in one answer, for the console and `izar top`. Needs no quorum.
//!
//! Each table has only its first rows, with those that need attention on top, and the number of all. So
//! the answer is small however large the site is; `find` reaches the other rows.

mod rows;

use std::time::Duration;

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::TurnView;
use izar_admin_types::alerts::{AlertView, Status};
use izar_admin_types::overview::{Overview, Point, Table};
use izar_common::clock::wall_ms;
use izar_common::tasks::spawn_blocking;
use izar_state::cluster::alerts::Silence;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::listings::{Asked, query};
use super::orders::in_range;
use super::{Control, Shared};
use crate::monitor::history::Interval;

/// The rows of a table by default, and at most.
const ROWS: u32 = 50;
const ROW_LIMIT: u32 = 1_000;
/// The newest requests in which `find` searches. No entry is applied meanwhile.
const REQUESTS_SEARCHED: usize = 1_000;
/// The time over which the current figures are averaged.
const CURRENT: Duration = Duration::from_secs(10);

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Wanted {
    /// Only rows with this text in a name or a state.
    find: String,
    rows: Option<u32>,
    /// Only points after this time.
    after_ms: u64,
}

/// Chooses the rows of tables.
struct Filter {
    find: String,
    rows: usize,
}

pub(super) async fn overview(
    Extract(control): Shared,
    asked: Asked<Wanted>,
) -> Result<Json<Overview>, Error> {
    let wanted = query(asked)?;
    let filter = Filter {
        find: wanted.find.trim().to_lowercase(),
        rows: in_range("rows", wanted.rows.unwrap_or(ROWS), 1, ROW_LIMIT)? as usize,
    };
    // A large site takes milliseconds, which streams must not wait for.
    let made = spawn_blocking(move || control.overview(&filter, wanted.after_ms));
    Ok(Json(made.await.expect("making rows does not panic")))
}

impl Control {
    fn overview(&self, filter: &Filter, after_ms: u64) -> Overview {
        let (parts, now_ms) = (&self.parts, wall_ms());
        let snapshot = parts.monitor.snapshots().borrow().clone();
        let config = parts.raft.config().borrow().clone();
        let leader = parts.raft.leadership().borrow().leader.clone();
        let listing = parts.alerts.listing();
        let is_firing = |alert: &&AlertView| alert.status == Status::Firing;
        let replicas = rows::replicas(&config, &snapshot.fleet);
        let intervals = snapshot.history.intervals();

        let (site, requests, usage) = parts.raft.state().read(|state| {
            let newest = state.turns().rev().take(REQUESTS_SEARCHED);
            let found = newest.filter(|turn| {
                let names = &turn.opening;
                filter.matches(&[
                    names.deployment.as_str(),
                    names.project.as_str(),
                    names.key.as_str(),
                ])
            });
            let requests = filter.first(found, |turn| TurnView::at(state.site(), turn));
            let usage = rows::usage(state, &config, &self.calendar, now_ms, filter);
            (state.site().clone(), requests, usage)
        });
        Overview {
            now_ms,
            cluster: parts.cluster.clone(),
            site,
            node: parts.raft.origin().node.clone(),
            controllers: rows::controllers(&snapshot, leader.as_ref()),
            leader,
            partner: parts.sites.report(),
            counts: rows::counts(&config, &snapshot.fleet, &replicas),
            current: snapshot.history.recent(CURRENT).as_ref().map(Point::from),
            points: intervals
                .filter(|one| one.end_ms > after_ms)
                .map(Point::from)
                .collect(),
            deployments: rows::deployments(&config, &snapshot, &replicas, filter),
            workers: rows::workers(&snapshot.fleet, &replicas, filter),
            agents: rows::agents(&config, &snapshot.fleet, filter),
            gpus: rows::gpus(&snapshot.fleet, filter),
            usage,
            requests,
            firing: listing.alerts.iter().filter(is_firing).count(),
            alerts: filter.first(
                listing.alerts.iter().filter(|one| {
                    filter.matches(&[&one.name.rule, &one.name.subject, one.status.as_str()])
                }),
                AlertView::clone,
            ),
            silences: filter.first(
                listing
                    .silences
                    .iter()
                    .filter(|one| filter.matches(&[&one.name.rule, &one.name.subject])),
                Silence::clone,
            ),
            receivers: listing.receivers,
            problems: listing.problems,
        }
    }
}

impl Filter {
    fn matches(&self, texts: &[&str]) -> bool {
        let contains = |text: &&str| text.to_lowercase().contains(&self.find);
        self.find.is_empty() || texts.iter().any(contains)
    }

    /// Makes rows of the first items, and counts the others.
    fn first<T, R>(&self, mut items: impl Iterator<Item = T>, row: impl FnMut(T) -> R) -> Table<R> {
        let rows: Vec<R> = items.by_ref().take(self.rows).map(row).collect();
        let total = rows.len() + items.count();
        Table { rows, total }
    }

    /// Like `first`, after sorting by `rank`. Equal items keep their order.
    fn top<T, R, K: Ord>(
        &self,
        items: impl Iterator<Item = T>,
        rank: impl FnMut(&T) -> K,
        row: impl FnMut(T) -> R,
    ) -> Table<R> {
        let mut items: Vec<T> = items.collect();
        items.sort_by_key(rank);
        self.first(items.into_iter(), row)
    }
}

impl From<&Interval> for Point {
    fn from(interval: &Interval) -> Self {
        let (traffic, seconds) = (&interval.traffic, interval.length.as_secs_f64().max(0.001));
        let tenths = |value: f64| ((value * 10.0).round() / 10.0) as f32;
        let first_tokens = traffic.all_first_tokens();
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
