//! `/v1/clock`: shows the date by which data ages, and confirms the clocks after a jump or a long stop.
//!
//! The caller must state the time. Someone who only agreed to the server's time could confirm a wrong one
//! without looking at it.

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::clock::{COUNTED, Clock};
use izar_common::tasks::spawn_blocking;
use izar_common::wire::Tagged;
use izar_state::State;
use izar_state::ageing::{Confirmation, Date, Order};
use izar_state::calendar::{format_time, parse_time};
use izar_state::command::{Command, Effect};
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::orders::{JsonBody, read};
use super::{Control, Shared};

/// How far the stated time may be from the clocks.
const STATED_WITHIN_MS: u64 = 10 * 60_000;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.clock.Confirm")]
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
pub(super) async fn show(Extract(control): Shared) -> Result<Json<Clock>, Error> {
    Ok(Json(control.clock(false).await?))
}

/// `POST /v1/clock/confirm`.
pub(super) async fn confirm(
    Extract(control): Shared,
    body: JsonBody<Confirm>,
) -> Result<Json<Clock>, Error> {
    let order = read(body).await?;
    let stated_ms = parse_time(&order.time).ok_or_else(|| {
        Error::Invalid(
            "time: give the present time with its offset, such as 2027-03-01T09:30+08:00".into(),
        )
    })?;
    let view = control.clock(order.keep_ages).await?;
    let clock_ms = view.clock_ms.ok_or_else(|| {
        Error::Conflict(
            "no majority of the controllers agrees on the time; correct the clocks that izar doctor names".into(),
        )
    })?;
    if stated_ms.abs_diff(clock_ms) > STATED_WITHIN_MS {
        return Err(Error::Conflict(format!(
            "you stated {}, but the controllers' clocks show {}; nothing was confirmed. If your time is right, correct the clocks",
            format_time(stated_ms),
            format_time(clock_ms)
        )));
    }
    if order.dry_run || view.confirmed {
        return Ok(Json(view));
    }

    let confirmation = Confirmation {
        clock_ms,
        keeps_ages: order.keep_ages,
    };
    if control.parts.raft.state().read(State::has_replicated_date) {
        let command = Command::Ageing(Order::Confirm(Tagged(confirmation)));
        control.order(command).await?;
    } else {
        control.confirm_locally(confirmation, view.date_ms).await?;
    }
    Ok(Json(Clock {
        confirmed: true,
        date_ms: clock_ms,
        may_have_stopped: false,
        ..view
    }))
}

impl Control {
    async fn clock(&self, keeps_ages: bool) -> Result<Clock, Error> {
        let (raft, dates) = (&self.parts.raft, &self.parts.dates);
        let clock_ms = dates.compare().await.majority_ms;
        raft.read_index().await?;
        let stored = raft.state().read(State::detached);
        let is_judged =
            |date: &&Date| !date.is_trusted || clock_ms.is_none_or(|ms| date.accepts(ms));
        let date = stored.date().filter(is_judged).ok_or_else(|| {
            Error::Conflict("the clocks are still being checked; try again in a few seconds".into())
        })?;
        let mut view = Clock {
            confirmed: date.is_trusted,
            clock_ms,
            date_ms: date.calendar(date.ms),
            may_have_stopped: date.has_gap,
            expiring_conversations: 0,
            expiring_audit_records: 0,
        };
        if let Some(clock_ms) = clock_ms.filter(|_| !date.is_trusted) {
            let confirmation = Confirmation {
                clock_ms,
                keeps_ages,
            };
            let next = date.confirmed(confirmation, stored.incarnation());
            view.expiring_audit_records = dates
                .count_expiring_records(&next)
                .await
                .map_err(internal)?;
            let counting = spawn_blocking(move || stored.count_expiring(&next, COUNTED));
            view.expiring_conversations = counting.await.map_err(internal)?;
        }
        Ok(view)
    }

    /// Below feature level 3, deadlines are times of the clock, and each controller has its own date.
    async fn confirm_locally(&self, confirmation: Confirmation, was_ms: u64) -> Result<(), Error> {
        if confirmation.keeps_ages {
            return Err(Error::Conflict(
                "keeping the ages needs feature level 3; finish the upgrade first".into(),
            ));
        }
        self.administer(Effect::Local {
            before: format_time(was_ms),
            after: format_time(confirmation.clock_ms),
        })
        .await?;
        self.parts.raft.state().write(|state| {
            if let Some(mut date) = state.date().cloned() {
                date.ms = date.ms.min(confirmation.clock_ms);
                state.set_local_date(date.confirmed(confirmation, state.incarnation()));
            }
        });
        Ok(())
    }
}

fn internal(error: impl std::fmt::Display) -> Error {
    Error::Internal(format!("cannot count what would expire: {error:#}"))
}
