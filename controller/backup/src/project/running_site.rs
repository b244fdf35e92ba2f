//! What a restore knows of the running site, as of one moment. It can be read for long without the state's lock.

use std::collections::BTreeSet;

use izar_common::id::ApiKeyId;
use izar_state::ReplicatedState;

use crate::SiteBackupLineage;
use crate::load::VerifiedBackup;

pub struct RunningSite {
    /// Has only what [`ReplicatedState::detached_copy`] keeps, such as items and erasures.
    pub state: ReplicatedState,
    /// Whether items may still come from the other site. A lost one can return with them, until it is retired.
    pub(super) may_get_partner_items: bool,
    history: Option<SiteBackupLineage>,
    key_ids: BTreeSet<ApiKeyId>,
}

impl RunningSite {
    pub fn of(state: &ReplicatedState) -> Self {
        Self {
            state: state.detached_copy(),
            may_get_partner_items: state.partner().is_some() && !state.is_partner_expected(),
            history: state.history().cloned(),
            key_ids: state.config_snapshot().keys.keys().cloned().collect(),
        }
    }

    /// A pilot installation can have the cluster's name and its master key. The other site and a reinstalled one have
    /// histories of their own, but share the API keys, whose ids are random.
    pub(super) fn is_same_installation(&self, backup: &VerifiedBackup) -> bool {
        let histories = self.history.as_ref().zip(backup.header.history.as_ref());
        let keys = backup.state.config_snapshot().keys;
        histories.is_some_and(|(own, other)| own.includes(other))
            || keys.keys().any(|id| self.key_ids.contains(id))
    }
}
