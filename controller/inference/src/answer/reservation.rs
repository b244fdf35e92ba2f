//! Keeps an answer within its token quota if the leader has declared this controller dead.
//!
//! The leader releases a turn's quota reservation once no agent has had a job of it for `TURN_ACTIVE_AFTER_LAST_JOB_PERIOD`. An
//! answer that keeps running, or fails over sooner, needs no quorum. After a longer gap it must check its reservation
//! before it continues.

use std::time::Duration;

use izar_common::id::TurnId;
use izar_common::wire::computed_tokens::TURN_ACTIVE_AFTER_LAST_JOB_PERIOD;
use izar_state::turns::TurnOutcome;
use tokio::time::Instant;

use crate::InferenceService;
use crate::admit::AdmittedRequest;
use crate::error::Error;

/// The longest gap between events that needs no check. Leaves time for the last event to arrive, and for the next job
/// to reach its agent.
const QUOTA_RECHECK_AFTER_SILENCE: Duration =
    TURN_ACTIVE_AFTER_LAST_JOB_PERIOD.saturating_sub(Duration::from_secs(5));

/// Watches the gaps between a turn's events, to know whether its quota reservation may have been released.
pub(super) struct QuotaReservationLapseDetector {
    last_event: Instant,
    /// Later events do not clear this: a process that was frozen finds old ones in its buffers.
    may_be_released: bool,
}

impl QuotaReservationLapseDetector {
    /// `None` without a token quota.
    pub fn for_request(request: &AdmittedRequest) -> Option<Self> {
        request.caller.has_token_quota().then(|| Self {
            last_event: Instant::now(),
            may_be_released: false,
        })
    }

    /// Notes that tokens have arrived.
    pub fn record_event(&mut self) {
        let now = Instant::now();
        self.may_be_released |= now - self.last_event > QUOTA_RECHECK_AFTER_SILENCE;
        self.last_event = now;
    }

    /// Checks that the turn may continue with a new job.
    pub async fn confirm(&self, inference: &InferenceService, turn: TurnId) -> Result<(), Error> {
        if !self.may_be_released && self.last_event.elapsed() <= QUOTA_RECHECK_AFTER_SILENCE {
            return Ok(());
        }
        inference.raft.read_index().await?;
        inference.raft.state().read(|state| {
            match state.turn(&turn).and_then(|turn| turn.closed.as_ref()) {
                Some((_, TurnOutcome::Abandoned)) => Err(Error::Interrupted {
                    reason: "its controller was cut off, and has lost the reserved quota"
                        .to_owned(),
                }),
                _ => Ok(()),
            }
        })
    }
}
