//! Past traffic: `/v1/history`, `/v1/changes` and `/v1/turns`.
//!
//! They read the audit trail for every role, and so show only this much of it: counts, changes of deployments
//! and routes, and the last week's turns as the state would show them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::history::{ChangeKind, Changes, ServingChange, TrafficReport};
use izar_admin_types::{TurnView, Turns};
use izar_cluster::audit::turns::{self, Filter};
use izar_common::clock::wall_ms;
use izar_common::id::{DeploymentId, TurnId};
use izar_history::{History, Query, WEEK_MS};
use izar_state::turns::Turn;
use izar_state::{Config, State};
use schemars::JsonSchema;
use serde::Deserialize;

use super::audit::{blocking, time};
use super::error::Error;
use super::listings::{Asked, query};
use super::orders::in_range;
use super::{Control, Shared};

/// The steps of a report by default, and at most: a week in steps of five minutes.
const STEPS: u32 = 300;
const STEP_LIMIT: u32 = 2_016;
/// The turns of a listing by default, and at most: all closed turns that the state remembers.
const TURNS: usize = 100;
const TURN_LIMIT: usize = izar_state::turns::REMEMBERED;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct HistoryQuery {
    /// A time, or a duration before now; by default a week ago.
    since: Option<String>,
    until: Option<String>,
    /// Only this deployment or hosted model.
    model: Option<String>,
    project: Option<String>,
    /// About how many steps the period may have.
    steps: Option<u32>,
    stale: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TurnsQuery {
    #[serde(default = "default_turns")]
    limit: usize,
    /// Only turns that are still running.
    #[serde(default)]
    open: bool,
    #[serde(default)]
    stale: bool,
    /// A time of arrival, or a duration before now. With any of these filters, the last week is searched.
    since: Option<String>,
    until: Option<String>,
    /// Only this deployment or hosted model.
    model: Option<String>,
    project: Option<String>,
    /// Only turns that took at least this long.
    min_duration_ms: Option<u64>,
}

fn default_turns() -> usize {
    TURNS
}

pub(super) async fn history(
    Extract(control): Shared,
    asked: Asked<HistoryQuery>,
) -> Result<Json<TrafficReport>, Error> {
    read(&control, query(asked)?, |history, config, query, now_ms| {
        TrafficReport {
            changes: relevant_changes(history, config, query, now_ms),
            ..history.report(query, now_ms)
        }
    })
    .await
}

pub(super) async fn changes(
    Extract(control): Shared,
    asked: Asked<HistoryQuery>,
) -> Result<Json<Changes>, Error> {
    read(&control, query(asked)?, |history, config, query, now_ms| {
        Changes {
            changes: relevant_changes(history, config, query, now_ms),
            is_complete: history.is_complete(),
        }
    })
    .await
}

pub(super) async fn turns(
    Extract(control): Shared,
    asked: Asked<TurnsQuery>,
) -> Result<Json<Turns>, Error> {
    let asked = query(asked)?;
    let limit = asked.limit;
    if !(1..=TURN_LIMIT).contains(&limit) {
        return Err(Error::Invalid(format!(
            "limit: {limit} is not in 1..={TURN_LIMIT}"
        )));
    }
    let texts = [&asked.since, &asked.until, &asked.model, &asked.project];
    let is_search = texts.iter().any(|it| it.is_some()) || asked.min_duration_ms.is_some();
    let filter = Filter {
        arrived_ms: period(asked.since, asked.until)?,
        model: asked.model,
        project: asked.project,
        min_duration_ms: asked.min_duration_ms.unwrap_or(0),
        now_ms: wall_ms(),
    };

    control.caught_up(asked.stale).await?;
    let is_wanted = |turn: &Turn| (!asked.open || turn.closed.is_none()) && filter.matches(turn);
    let state = control.parts.raft.state();
    let mut found = state.read(|state| remembered(state, &is_wanted, limit));
    if is_search && !asked.open {
        let recorded = search(&control, filter, limit, asked.stale).await?;
        found.turns.extend(recorded.turns);
        found.searched_since_ms = recorded.searched_since_ms;
    }

    // The sort is stable, so of two views of a turn the state's stays.
    let here = state.read(|state| state.site().clone());
    let rank = |view: &TurnView| (Reverse(view.turn), view.site != here);
    found.turns.sort_by_key(rank);
    found.turns.dedup_by_key(|view| rank(view));
    found.turns.truncate(limit);
    Ok(Json(found))
}

/// A turn of the last week that the state has forgotten.
pub(super) async fn recorded(control: &Control, turn: TurnId) -> Result<Option<TurnView>, Error> {
    let filter = Filter {
        arrived_ms: turn.ms()..turn.ms() + 1,
        model: None,
        project: None,
        min_duration_ms: 0,
        now_ms: wall_ms(),
    };
    let found = search(control, filter, TURN_LIMIT, true).await?;
    Ok(found.turns.into_iter().find(|view| view.turn == turn))
}

async fn search(
    control: &Control,
    mut filter: Filter,
    limit: usize,
    stale: bool,
) -> Result<Turns, Error> {
    let oldest_ms = filter.now_ms.saturating_sub(WEEK_MS);
    filter.arrived_ms.start = filter.arrived_ms.start.max(oldest_ms);
    let disk = control.trail(stale).await?;
    let indexes = control.parts.audit.indexes();
    blocking(move || turns::find(&disk, &indexes, &filter, limit)).await
}

async fn read<T: Send + 'static>(
    control: &Control,
    asked: HistoryQuery,
    answer: fn(&mut History, &Config, &Query, u64) -> T,
) -> Result<Json<T>, Error> {
    let period = period(asked.since, asked.until)?;
    let query = Query {
        since_ms: period.start,
        // A period in the future is moved to the present, where it must still be empty.
        until_ms: if period.start > wall_ms() {
            0
        } else {
            period.end
        },
        model: asked.model,
        project: asked.project,
        steps: in_range("steps", asked.steps.unwrap_or(STEPS), 1, STEP_LIMIT)?.into(),
    };
    let disk = control.trail(asked.stale).await?;
    let config = control.parts.raft.config().borrow().clone();
    let audit = control.parts.audit.clone();
    let read = move || {
        audit.with_history(&disk, |history, _| {
            answer(history, &config, &query, wall_ms())
        })
    };
    blocking(read).await.map(Json)
}

/// With a model, leaves out the routes that neither lead to it now nor name it in a change of the last week.
fn relevant_changes(
    history: &History,
    config: &Config,
    query: &Query,
    now_ms: u64,
) -> Vec<ServingChange> {
    let mut changes = history.changes(query, now_ms);
    let Some(model) = query.model.as_deref() else {
        return changes;
    };
    let (weight, quoted) = (format!("targets.{model}"), format!("\"{model}\""));
    let names_it = |change: &ServingChange| {
        change.differences.iter().any(|it| {
            let mut values = it.before.iter().chain(&it.after);
            it.field == weight || values.any(|value| value.contains(&quoted))
        })
    };
    let leads_to_it = |name: &str| {
        let id = DeploymentId::new(name).ok();
        let route = id.and_then(|id| config.route_or_alias(&id));
        route.is_some_and(|it| it.listed().chain(&it.hosted).any(|id| id.as_str() == model))
    };
    let week = Query {
        since_ms: 0,
        until_ms: u64::MAX,
        ..query.clone()
    };
    let naming = history.changes(&week, now_ms).into_iter().filter(names_it);
    let named: BTreeSet<String> = naming.map(|change| change.name).collect();
    changes.retain(|it| {
        it.kind != ChangeKind::Route || named.contains(&it.name) || leads_to_it(&it.name)
    });
    changes
}

/// The newest `limit` turns of each site that the state still has.
fn remembered(state: &State, is_wanted: &dyn Fn(&Turn) -> bool, limit: usize) -> Turns {
    let mut found = Turns::default();
    let mut add = |site, all: &mut dyn DoubleEndedIterator<Item = &Turn>| {
        let wanted = all.rev().filter(|turn| is_wanted(turn)).take(limit);
        found
            .turns
            .extend(wanted.map(|turn| TurnView::at(site, turn)));
    };
    add(state.site(), &mut state.turns());
    if let Some(partner) = state.partner() {
        add(&partner.site, &mut state.partner_turns());
    }
    found
}

fn period(since: Option<String>, until: Option<String>) -> Result<Range<u64>, Error> {
    Ok(time("since", since)?.unwrap_or(0)..time("until", until)?.unwrap_or(u64::MAX))
}
