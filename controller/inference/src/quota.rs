//! What clients see of their quotas: errors and usage. `state::quota` enforces them.

use izar_state::calendar::Today;
use izar_state::command::Rejection;
use izar_state::quota::Exceeded;
use izar_state::reports::{self, Period, UsageLine};

use crate::Inference;
use crate::auth::Caller;
use crate::error::Error;

/// The caller's current day, and the seconds until it ends.
pub fn today(inference: &Inference, caller: &Caller) -> (Today, u32) {
    let now_ms = inference.raft.clock().now().ms();
    let today = inference.calendar.today(&caller.time_zone, now_ms);
    let left_s = today.span_ms.end.saturating_sub(now_ms).div_ceil(1000);
    (today, left_s as u32)
}

/// The error for a rejected request. Only here is it known when the caller's day ends.
pub fn refusal(inference: &Inference, caller: &Caller, rejection: Rejection) -> Error {
    match rejection {
        Rejection::Quota(daily @ (Exceeded::Calls { .. } | Exceeded::Tokens { .. })) => {
            Error::QuotaSpent {
                reason: daily.to_string(),
                retry_after_s: today(inference, caller).1,
            }
        }
        other => other.into(),
    }
}

/// The usage of the caller's project on the days that it asks for.
pub fn usage(
    inference: &Inference,
    caller: &Caller,
    period: Period,
) -> Result<Vec<UsageLine>, Error> {
    let state = inference.raft.state();
    let days = state.read(|state| reports::days(state, &period));
    let days = days.map_err(|error| Error::invalid(error.0, error.to_string()))?;
    let lines = |day| state.read(|state| reports::usage(state, Some(&caller.project.id), day));
    Ok(days.into_iter().flat_map(lines).collect())
}
