//! Finds out whether an unconfirmed date keeps data beyond its retention. Until it does, confirming the clocks is not
//! urgent.

use std::sync::atomic::Ordering::Relaxed;

use izar_common::tasks::spawn_blocking;
use izar_state::ReplicatedState;
use izar_state::site_date::ClockConfirmation;

use super::{ClockComparison, SiteClockTracker};

/// How many conversations and files are checked, starting with those that expire first.
const MAX_ITEMS_PER_OVERDUE_EXPIRY_CHECK: usize = 1000;

impl SiteClockTracker {
    /// Says that data is overdue, for an alert. Only the leader reports it.
    pub fn overdue_data_problem(&self) -> Option<String> {
        let cause = "by the clocks, stored data has passed its retention; see: izar clock";
        self.site_clock_problem()
            .filter(|_| self.is_overdue.load(Relaxed))
            .map(|_| cause.to_owned())
    }

    pub(super) async fn check_overdue_data(&self, clocks: &ClockComparison) {
        match self.has_overdue_data(clocks).await {
            Ok(is_overdue) => self.is_overdue.store(is_overdue, Relaxed),
            Err(error) => log::debug!(error = format!("{error:#}"); "cannot look for overdue data"),
        }
    }

    async fn has_overdue_data(&self, clocks: &ClockComparison) -> anyhow::Result<bool> {
        let unconfirmed = self
            .date()
            .filter(|date| !date.is_trusted && self.is_leader());
        let Some((date, clock_ms)) = unconfirmed.zip(clocks.majority_ms) else {
            return Ok(false);
        };
        let state = self.raft.state().read(ReplicatedState::detached_copy);
        let confirmation = ClockConfirmation {
            clock_ms,
            keeps_ages: false,
        };
        let next = date.after_confirmation(confirmation, state.life_number());
        // If the clocks went back, what expires does so on time.
        if next.ms <= date.ms {
            return Ok(false);
        }
        if self.count_expiring_records(&next).await? > 0 {
            return Ok(true);
        }
        let check = move || {
            state.count_expiring_contexts(&next, MAX_ITEMS_PER_OVERDUE_EXPIRY_CHECK) > 0
                || state.has_overdue_file(next.ms, clock_ms, MAX_ITEMS_PER_OVERDUE_EXPIRY_CHECK)
        };
        Ok(spawn_blocking(check).await?)
    }
}
