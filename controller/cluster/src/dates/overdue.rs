//! Finds out whether an unconfirmed date keeps data beyond its retention. Until it does, nobody must hurry.

use std::sync::atomic::Ordering::Relaxed;

use izar_common::tasks::spawn_blocking;
use izar_state::State;
use izar_state::ageing::Confirmation;

use super::{Comparison, Dates};

/// Conversations and files that are looked at, those that end first.
const CANDIDATES: usize = 1000;

impl Dates {
    /// Says that data is overdue, for an alert. Only the leader speaks.
    pub fn overdue(&self) -> Option<String> {
        let cause = "by the clocks, stored data has passed its retention; see: izar clock";
        self.trouble()
            .filter(|_| self.is_overdue.load(Relaxed))
            .map(|_| cause.to_owned())
    }

    pub(super) async fn look_for_overdue_data(&self, clocks: &Comparison) {
        match self.has_overdue_data(clocks).await {
            Ok(is_overdue) => self.is_overdue.store(is_overdue, Relaxed),
            Err(error) => log::debug!(error = format!("{error:#}"); "cannot look for overdue data"),
        }
    }

    async fn has_overdue_data(&self, clocks: &Comparison) -> anyhow::Result<bool> {
        let unconfirmed = self.date().filter(|date| !date.is_trusted && self.leads());
        let Some((date, clock_ms)) = unconfirmed.zip(clocks.majority_ms) else {
            return Ok(false);
        };
        let stored = self.raft.state().read(State::detached);
        let confirmation = Confirmation {
            clock_ms,
            keeps_ages: false,
        };
        let next = date.confirmed(confirmation, stored.incarnation());
        // If the clocks went back, what expires does so on time.
        if next.ms <= date.ms {
            return Ok(false);
        }
        if self.count_expiring_records(&next).await? > 0 {
            return Ok(true);
        }
        let look = move || {
            stored.count_expiring(&next, CANDIDATES) > 0
                || stored.has_overdue_file(next.ms, clock_ms, CANDIDATES)
        };
        Ok(spawn_blocking(look).await?)
    }
}
