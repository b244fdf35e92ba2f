//! Brings a new site, or one with old data, to the feature level at which it serves (`state/cluster/level`).
//!
//! Every proposal comes through here first, so nothing but the rise is ever proposed at a lower level.

use izar_state::ReplicatedState;

use super::{RaftHandle, RaftUnavailableError, proposer};

impl RaftHandle {
    /// Does this controller's part of the rise, unless the site has already risen.
    pub async fn rise_to_served_level(&self) -> Result<(), RaftUnavailableError> {
        if self.is_at_served_level() {
            return Ok(());
        }
        // The state may only be behind the log, as it is on a member that has just joined.
        self.read_index().await?;
        // One step is for this site's own level, and one for its partner's.
        for _ in 0..2 {
            let _one_at_a_time = self.rise_lock.lock().await;
            let node = &self.origin.node;
            if let Some(step) = self
                .state
                .read(|state| state.next_step_to_served_level(node))
            {
                proposer::propose(&self.proposals, step, None).await?;
            }
        }
        Ok(())
    }

    pub(super) fn is_at_served_level(&self) -> bool {
        self.state.read(ReplicatedState::is_at_served_level)
    }
}
