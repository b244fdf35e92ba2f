//! Which master keys a site's data may be sealed with (`izar_cluster::rotation`).
//!
//! The keys themselves are never replicated, only their fingerprints. Each site has its own row. It
//! is absent until all controllers have shown the same key at the second feature level.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::wire::{Extensible, WireMessage};
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names::SettingId;
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// A site's master keys, by their fingerprints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterKeyFingerprints {
    /// Counts the changes of this row.
    pub round: u64,
    /// The key that the site had before any was replaced.
    pub first: Option<String>,
    /// Every controller needs all of these, and seals with one of them.
    pub in_use: BTreeSet<String>,
    /// Set while all controllers seal with this key, and move stored data to it.
    pub target: Option<String>,
    /// Replaced keys, each with the last audit record that may hold a checkpoint which it signed.
    pub retired: BTreeMap<String, u64>,
}

/// New values for [`MasterKeyFingerprints`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterKeyFingerprintsUpdate {
    /// The update has no effect in any other round.
    pub round: u64,
    /// The key that the proposer seals with.
    pub current: String,
    pub in_use: BTreeSet<String>,
    pub target: Option<String>,
}

/// A secret of the state, sealed again under another master key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResealedSecret {
    pub subject: SettingId,
    /// The command has no effect unless the setting still has these bytes. Empty for a new rewrapped key.
    pub was: Vec<u8>,
    pub sealed: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MasterKeysRow(Extensible<MasterKeyFingerprints>);

impl MasterKeyFingerprints {
    /// Whether stored data may be under more than one key.
    pub fn is_rotating(&self) -> bool {
        self.in_use.len() > 1
    }

    /// Whether this key came after another one.
    pub fn is_successor(&self, fingerprint: &str) -> bool {
        self.first.as_ref().is_some_and(|key| key != fingerprint)
    }
}

impl ReplicatedState {
    pub fn master_keys(&self) -> &MasterKeyFingerprints {
        &self.config.master_keys
    }

    pub(crate) fn update_master_keys(
        &mut self,
        journal: &mut ApplyJournal,
        update: &MasterKeyFingerprintsUpdate,
    ) {
        let last_record = self.audit_seq();
        let keys = &mut self.config.master_keys;
        if update.round != keys.round {
            return;
        }
        let before = std::mem::replace(&mut keys.in_use, update.in_use.clone());
        let dropped = before.difference(&update.in_use);
        keys.retired
            .extend(dropped.map(|key| (key.clone(), last_record)));
        keys.retired.retain(|key, _| !update.in_use.contains(key));
        keys.first.get_or_insert_with(|| update.current.clone());
        keys.target.clone_from(&update.target);
        keys.round += 1;
        journal.save(&MasterKeysRow(Extensible(keys.clone())));

        if before != update.in_use && (keys.is_rotating() || !before.is_empty()) {
            let in_use = update.in_use.iter().cloned().collect();
            self.audit(journal, AuditEvent::MasterKeysChanged { in_use });
        }
    }
}

impl WireMessage for MasterKeysRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 41;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for MasterKeysRow {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        if state.master_keys().round > 0 {
            visit(&Self(Extensible(state.master_keys().clone())));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.master_keys = self.0.0;
        Ok(())
    }
}
