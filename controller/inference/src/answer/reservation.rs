//! Keeps an answer within its token quota if the leader has taken this controller for dead.
//!
//! The leader releases a turn's reservation once no agent has had a job of it for `ACTIVE_FOR`. An answer
//! that runs, or moves sooner, needs no quorum. After a longer pause it must ask before it continues.

use std::time::Duration;

use izar_common::id::TurnId;
use izar_common::wire::computed::ACTIVE_FOR;
use izar_state::turns::Outcome;
use tokio::time::Instant;

use crate::Inference;
use crate::admit::Admitted;
use crate::error::Error;

/// Leaves time for the last event to arrive, and for the next job to reach its agent.
const SAFE_PAUSE: Duration = ACTIVE_FOR.saturating_sub(Duration::from_secs(5));

/// Watches the pauses between a turn's events.
pub(super) struct Reservation {
    last_event: Instant,
    /// Later events do not clear this: a process that was frozen finds old ones in its buffers.
    is_in_doubt: bool,
}

impl Reservation {
    /// `None` without a token quota.
    pub fn of(request: &Admitted) -> Option<Self> {
        let policies = request.caller.policies();
        let is_limited = policies
            .iter()
            .any(|policy| policy.tokens_per_day.is_some());
        is_limited.then(|| Self {
            last_event: Instant::now(),
            is_in_doubt: false,
        })
    }

    /// Notes that tokens have arrived.
    pub fn note_event(&mut self) {
        let now = Instant::now();
        self.is_in_doubt |= now - self.last_event > SAFE_PAUSE;
        self.last_event = now;
    }

    /// Checks that the turn may continue with a new job.
    pub async fn confirm(&self, inference: &Inference, turn: TurnId) -> Result<(), Error> {
        if !self.is_in_doubt && self.last_event.elapsed() <= SAFE_PAUSE {
            return Ok(());
        }
        inference.raft.read_index().await?;
        inference.raft.state().read(|state| {
            match state.turn(&turn).and_then(|turn| turn.closed.as_ref()) {
                Some((_, Outcome::Abandoned)) => Err(Error::Interrupted {
                    reason: "its controller was cut off, and has lost the reserved quota"
                        .to_owned(),
                }),
                _ => Ok(()),
            }
        })
    }
}
