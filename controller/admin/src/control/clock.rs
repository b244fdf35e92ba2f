//! `/v1/clock`: shows the date by which data ages, and confirms the clocks after a jump or a long stop.
//!
//! The caller must state the time. Someone who only agreed to the server's time could confirm a wrong one
//! without looking at it.

use axum::Json;
use axum::extract::State;
use izar_admin_types::clock::{MAX_COUNTED_CONVERSATIONS, RetentionClockStatus};
use izar_common::tasks::spawn_blocking;
use izar_common::wire::Extensible;
use izar_state::ReplicatedState;
use izar_state::calendar::{format_time, parse_time};
use izar_state::command::Command;
use izar_state::site_date::{
    ClockConfirmation, ReplicatedSiteClock, SiteClockOrAuditExpiryCommand,
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::proposals::{UnreadJsonBody, read_json};
use super::{ControlApi, ControlApiState};

/// How far the stated time may be from the clocks.
const CLOCK_CONFIRMATION_TOLERANCE_MS: u64 = 10 * 60_000;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Confirm {
    /// The present time with its offset, from a source other than the servers.
    time: String,
    /// The clocks were wrong before, so nothing becomes older.
    #[serde(default)]
    keep_ages: bool,
    /// Only checks the time, and counts what would expire.
    #[serde(default)]
    dry_run: bool,
}

/// `GET /v1/clock`.
pub(super) async fn show(
    State(control): ControlApiState,
) -> Result<Json<RetentionClockStatus>, Error> {
    Ok(Json(control.clock_status(false).await?))
}

/// `POST /v1/clock/confirm`.
pub(super) async fn confirm(
    State(control): ControlApiState,
    body: UnreadJsonBody<Confirm>,
) -> Result<Json<RetentionClockStatus>, Error> {
    let request = read_json(body).await?;
    let stated_ms = parse_time(&request.time).ok_or_else(|| {
        Error::Invalid(
            "time: give the present time with its offset, such as 2027-03-01T09:30+08:00".into(),
        )
    })?;
    let view = control.clock_status(request.keep_ages).await?;
    let clock_ms = view.clock_ms.ok_or_else(|| {
        Error::Conflict(
            "no majority of the controllers agrees on the time; correct the clocks that izar doctor names".into(),
        )
    })?;
    if stated_ms.abs_diff(clock_ms) > CLOCK_CONFIRMATION_TOLERANCE_MS {
        return Err(Error::Conflict(format!(
            "you stated {}, but the controllers' clocks show {}; nothing was confirmed. If your time is right, correct the clocks",
            format_time(stated_ms),
            format_time(clock_ms)
        )));
    }
    if request.dry_run || view.confirmed {
        return Ok(Json(view));
    }

    let confirmation = ClockConfirmation {
        clock_ms,
        keeps_ages: request.keep_ages,
    };
    let command = SiteClockOrAuditExpiryCommand::Confirm(Extensible(confirmation));
    control.propose(Command::Ageing(command)).await?;
    Ok(Json(RetentionClockStatus {
        confirmed: true,
        date_ms: clock_ms,
        may_have_stopped: false,
        ..view
    }))
}

impl ControlApi {
    async fn clock_status(&self, keeps_ages: bool) -> Result<RetentionClockStatus, Error> {
        let raft = &self.deps.raft;
        let dates = &self.deps.dates;
        let clock_ms = dates.compare_clocks().await.majority_ms;
        raft.read_index().await?;
        let state_copy = raft.state().read(ReplicatedState::detached_copy);
        let is_checked = |date: &&ReplicatedSiteClock| {
            state_copy.has_replicated_date()
                && (!date.is_trusted || clock_ms.is_none_or(|ms| date.agrees_with_clock(ms)))
        };
        let date = state_copy.date().filter(is_checked).ok_or_else(|| {
            Error::Conflict("the clocks are still being checked; try again in a few seconds".into())
        })?;
        let mut view = RetentionClockStatus {
            confirmed: date.is_trusted,
            clock_ms,
            date_ms: date.to_unix_ms(date.ms),
            may_have_stopped: date.has_gap,
            expiring_conversations: 0,
            expiring_audit_records: 0,
        };
        if let Some(clock_ms) = clock_ms.filter(|_| !date.is_trusted) {
            let confirmation = ClockConfirmation {
                clock_ms,
                keeps_ages,
            };
            let next = date.after_confirmation(confirmation, state_copy.life_number());
            view.expiring_audit_records = dates
                .count_expiring_records(&next)
                .await
                .map_err(counting_error)?;
            let counting = spawn_blocking(move || {
                state_copy.count_expiring_contexts(&next, MAX_COUNTED_CONVERSATIONS)
            });
            view.expiring_conversations = counting.await.map_err(counting_error)?;
        }
        Ok(view)
    }
}

fn counting_error(error: impl std::fmt::Display) -> Error {
    Error::Internal(format!("cannot count what would expire: {error:#}"))
}
