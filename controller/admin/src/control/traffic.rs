//! Past traffic: `/v1/history`, `/v1/changes` and `/v1/turns`.
//!
//! They read the audit trail for every role, and so show only this much of it: counts, changes of deployments
//! and routes, and the last week's turns as the state would show them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use axum::Json;
use axum::extract::State;
use izar_admin_types::history::{
    ServingChange, ServingChangeList, ServingChangeTargetKind, TrafficReport,
};
use izar_admin_types::{TurnList, TurnView};
use izar_cluster::audit::turns::{self, AuditTurnSearchFilter};
use izar_common::clock::wall_ms;
use izar_common::id::{DeploymentId, TurnId};
use izar_history::{HISTORY_RETENTION_MS, TrafficHistory, TrafficQuery};
use izar_state::turns::TurnRecord;
use izar_state::{ReplicatedConfig, ReplicatedState};
use schemars::JsonSchema;
use serde::Deserialize;

use super::audit::{parse_time_field, read_blocking};
use super::error::Error;
use super::listings::{QueryParams, parse_query};
use super::proposals::check_range;
use super::{ControlApi, ControlApiState};

/// The steps of a report by default, and at most: a week in steps of five minutes.
const DEFAULT_TRAFFIC_REPORT_STEPS: u32 = 300;
const MAX_TRAFFIC_REPORT_STEPS: u32 = 2_016;
/// The turns of a listing by default, and at most: all closed turns that the state remembers.
const DEFAULT_LISTED_TURNS: usize = 100;
const MAX_LISTED_TURNS: usize = izar_state::turns::MAX_RETAINED_CLOSED_TURNS;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct TrafficHistoryQuery {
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
pub(super) struct TurnListQuery {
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
    DEFAULT_LISTED_TURNS
}

pub(super) async fn history(
    State(control): ControlApiState,
    params: QueryParams<TrafficHistoryQuery>,
) -> Result<Json<TrafficReport>, Error> {
    read_history(
        &control,
        parse_query(params)?,
        |history, config, query, now_ms| TrafficReport {
            changes: relevant_changes(history, config, query, now_ms),
            ..history.report(query, now_ms)
        },
    )
    .await
}

pub(super) async fn changes(
    State(control): ControlApiState,
    params: QueryParams<TrafficHistoryQuery>,
) -> Result<Json<ServingChangeList>, Error> {
    read_history(
        &control,
        parse_query(params)?,
        |history, config, query, now_ms| ServingChangeList {
            changes: relevant_changes(history, config, query, now_ms),
            is_complete: history.is_complete(),
        },
    )
    .await
}

pub(super) async fn turns(
    State(control): ControlApiState,
    query: QueryParams<TurnListQuery>,
) -> Result<Json<TurnList>, Error> {
    let query = parse_query(query)?;
    let limit = query.limit;
    if !(1..=MAX_LISTED_TURNS).contains(&limit) {
        return Err(Error::Invalid(format!(
            "limit: {limit} is not in 1..={MAX_LISTED_TURNS}"
        )));
    }
    let texts = [&query.since, &query.until, &query.model, &query.project];
    let is_search = texts.iter().any(|it| it.is_some()) || query.min_duration_ms.is_some();
    let filter = AuditTurnSearchFilter {
        arrived_ms: parse_period(query.since, query.until)?,
        model: query.model,
        project: query.project,
        min_duration_ms: query.min_duration_ms.unwrap_or(0),
        now_ms: wall_ms(),
    };

    control.catch_up_unless_stale(query.stale).await?;
    let is_wanted =
        |turn: &TurnRecord| (!query.open || turn.closed.is_none()) && filter.matches(turn);
    let state = control.deps.raft.state();
    let mut found = state.read(|state| turns_in_state(state, &is_wanted, limit + 1));
    if is_search && !query.open {
        let recorded = search_audited_turns(&control, filter, limit + 1, query.stale).await?;
        found.turns.extend(recorded.turns);
        found.searched_since_ms = recorded.searched_since_ms;
    }

    // The sort is stable, so of two views of a turn, the one from the state stays.
    let local_site = state.read(|state| state.site().clone());
    let rank = |view: &TurnView| (Reverse(view.turn), view.site != local_site);
    found.turns.sort_by_key(rank);
    found.turns.dedup_by_key(|view| rank(view));
    found.truncated = found.turns.len() > limit;
    found.turns.truncate(limit);
    Ok(Json(found))
}

/// Finds a turn of the last week in the audit trail, for when the state has forgotten it.
pub(super) async fn find_audited_turn(
    control: &ControlApi,
    turn: TurnId,
) -> Result<Option<TurnView>, Error> {
    let filter = AuditTurnSearchFilter {
        arrived_ms: turn.ms()..turn.ms() + 1,
        model: None,
        project: None,
        min_duration_ms: 0,
        now_ms: wall_ms(),
    };
    let found = search_audited_turns(control, filter, MAX_LISTED_TURNS, true).await?;
    Ok(found.turns.into_iter().find(|view| view.turn == turn))
}

async fn search_audited_turns(
    control: &ControlApi,
    mut filter: AuditTurnSearchFilter,
    limit: usize,
    stale: bool,
) -> Result<TurnList, Error> {
    let oldest_ms = filter.now_ms.saturating_sub(HISTORY_RETENTION_MS);
    filter.arrived_ms.start = filter.arrived_ms.start.max(oldest_ms);
    let store_reader = control.audit_reader(stale).await?;
    let indexes = control.deps.audit.indexes();
    read_blocking(move || turns::find(&store_reader, &indexes, &filter, limit)).await
}

async fn read_history<T: Send + 'static>(
    control: &ControlApi,
    params: TrafficHistoryQuery,
    build_response: fn(&mut TrafficHistory, &ReplicatedConfig, &TrafficQuery, u64) -> T,
) -> Result<Json<T>, Error> {
    let period = parse_period(params.since, params.until)?;
    let query = TrafficQuery {
        since_ms: period.start,
        // A period in the future is moved to the present, where it must still be empty.
        until_ms: if period.start > wall_ms() {
            0
        } else {
            period.end
        },
        model: params.model,
        project: params.project,
        steps: check_range(
            "steps",
            params.steps.unwrap_or(DEFAULT_TRAFFIC_REPORT_STEPS),
            1,
            MAX_TRAFFIC_REPORT_STEPS,
        )?
        .into(),
    };
    let store_reader = control.audit_reader(params.stale).await?;
    let config = control.deps.raft.config().borrow().clone();
    let audit = control.deps.audit.clone();
    let read = move || {
        audit.with_history(&store_reader, |history, _| {
            build_response(history, &config, &query, wall_ms())
        })
    };
    read_blocking(read).await.map(Json)
}

/// With a model, leaves out the routes that neither lead to it now nor name it in a change of the last week.
fn relevant_changes(
    history: &TrafficHistory,
    config: &ReplicatedConfig,
    query: &TrafficQuery,
    now_ms: u64,
) -> Vec<ServingChange> {
    let mut changes = history.changes(query, now_ms);
    let Some(model) = query.model.as_deref() else {
        return changes;
    };
    let weight = format!("targets.{model}");
    let quoted = format!("\"{model}\"");
    let names_model = |change: &ServingChange| {
        change.differences.iter().any(|it| {
            let mut values = it.before.iter().chain(&it.after);
            it.field == weight || values.any(|value| value.contains(&quoted))
        })
    };
    let leads_to_model = |name: &str| {
        let id = DeploymentId::new(name).ok();
        let route = id.and_then(|id| config.route_or_alias(&id));
        route.is_some_and(|it| {
            it.targets_and_fallbacks()
                .chain(&it.hosted)
                .any(|id| id.as_str() == model)
        })
    };
    let week = TrafficQuery {
        since_ms: 0,
        until_ms: u64::MAX,
        ..query.clone()
    };
    let naming = history
        .changes(&week, now_ms)
        .into_iter()
        .filter(names_model);
    let named: BTreeSet<String> = naming.map(|change| change.name).collect();
    changes.retain(|it| {
        it.kind != ServingChangeTargetKind::Route
            || named.contains(&it.name)
            || leads_to_model(&it.name)
    });
    changes
}

/// The newest `limit` turns of each site that the state still has.
fn turns_in_state(
    state: &ReplicatedState,
    is_wanted: &dyn Fn(&TurnRecord) -> bool,
    limit: usize,
) -> TurnList {
    let mut found = TurnList::default();
    let mut add = |site, all: &mut dyn DoubleEndedIterator<Item = &TurnRecord>| {
        let matching = all.rev().filter(|turn| is_wanted(turn)).take(limit);
        found
            .turns
            .extend(matching.map(|turn| TurnView::new(site, turn)));
    };
    add(state.site(), &mut state.turns());
    if let Some(partner) = state.partner() {
        add(&partner.site, &mut state.partner_turns());
    }
    found
}

fn parse_period(since: Option<String>, until: Option<String>) -> Result<Range<u64>, Error> {
    Ok(parse_time_field("since", since)?.unwrap_or(0)
        ..parse_time_field("until", until)?.unwrap_or(u64::MAX))
}
