//! Tells apart the histories that run under one site's name: this site's own, for its backups, and the
//! partner's, for the link (`sites/rivals`). The other site sees none of these rows.
//!
//! A history gets its random id with its first backup, because all members must restore to the same rows. It numbers
//! its backups. A site that finds a number which it has not assigned was rolled back or cloned, and continues under a
//! new id. No clock is involved.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use izar_common::id::Hash;
use izar_common::wire::{Extensible, WireMessage, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::LocalSiteOperationalState;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{SenderReceiverSiteLives, SiteLife};
use crate::base::rows::{self, ReplicatedRow};

/// The most ancestors that are remembered. They must fit into the header of a backup.
const MAX_BACKUP_LINEAGE_ANCESTORS: usize = 32;

/// The random id of a history. It is stored as hexadecimal digits, because JSON readers round large numbers.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String", into = "String")]
pub struct BackupLineageId(pub u64);

/// A history up to one of its backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SiteBackupLineage {
    pub id: BackupLineageId,
    /// The life in which it got its id.
    #[serde(rename = "life")]
    pub life_number: u64,
    /// The number of its latest backup.
    pub serial: u64,
    /// The histories that it continues, oldest first, each with the last backup that they share.
    pub ancestors: Vec<(BackupLineageId, u64)>,
    /// Up to this entry, it may have made backups without an id; 0 if it made none.
    pub unnamed_until: u64,
}

/// The commands about this site's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupLineageCommand {
    /// Numbers a backup. `seen` is the highest number of this history at the backup's destination, and `new_id` is used
    /// if a history begins here.
    BeginBackup { new_id: BackupLineageId, seen: u64 },
    /// The destination of the latest backup holds this many backups of other histories.
    NoteForeign(u64),
    /// The latest backup with weights holds those of these encrypted revisions.
    NoteWeights(BTreeSet<Hash>),
}

/// The partner's lives besides the accepted one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OtherPartnerLives {
    /// The lives that appeared while the accepted one had a leader, oldest first.
    pub rivals: Vec<SiteLife>,
    /// The lives that were replaced, each with the last of its audit records that this site has.
    pub displaced: BTreeMap<SiteLife, u64>,
    /// How far each of their feeds was merged, and by which life of this site. The last entry counts.
    pub merged: Option<Vec<(SenderReceiverSiteLives, Vec<u64>)>>,
}

#[derive(Debug, Default)]
pub(crate) struct SiteLineageState {
    own_history: Option<SiteBackupLineage>,
    foreign_backups: Option<u64>,
    other_lives: Option<OtherPartnerLives>,
    backed_up_weights: Option<BTreeSet<Hash>>,
}

/// One row for each field of [`SiteLineageState`].
#[derive(Serialize, Deserialize)]
pub(crate) enum SiteLineageRow {
    Own(Extensible<SiteBackupLineage>),
    ForeignBackups(u64),
    OtherLives(Extensible<OtherPartnerLives>),
    BackedUpWeights(BTreeSet<Hash>),
}

impl BackupLineageCommand {
    /// The feature level that the command needs.
    pub fn level(&self) -> u16 {
        match self {
            Self::BeginBackup { .. } | Self::NoteForeign(_) | Self::NoteWeights(_) => {
                level::FEATURE_LEVEL_5
            }
        }
    }

    /// The size of its list, in bytes.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::NoteWeights(revisions) => revisions.len() * 72,
            _ => 0,
        }
    }
}

impl SiteBackupLineage {
    /// Whether the last backup of `earlier` belongs to this history or to one of its ancestors.
    pub fn includes(&self, earlier: &Self) -> bool {
        let current = [(self.id, self.serial)];
        let mut lineage = self.ancestors.iter().chain(&current);
        lineage.any(|&(id, last)| id == earlier.id && earlier.serial <= last)
    }

    /// Continues under a new id.
    fn branch(&mut self, id: BackupLineageId, life_number: u64) {
        if self.ancestors.len() == MAX_BACKUP_LINEAGE_ANCESTORS {
            self.ancestors.remove(0);
        }
        self.ancestors.push((self.id, self.serial));
        self.id = id;
        self.life_number = life_number;
    }
}

impl LocalSiteOperationalState {
    pub(crate) fn other_lives(&self) -> Option<&OtherPartnerLives> {
        self.histories.other_lives.as_ref()
    }

    pub(crate) fn update_other_lives(
        &mut self,
        journal: &mut ApplyJournal,
        change: impl FnOnce(&mut OtherPartnerLives),
    ) {
        let lives = self.histories.other_lives.get_or_insert_default();
        change(lives);
        journal.save(&SiteLineageRow::OtherLives(Extensible(lives.clone())));
    }
}

impl ReplicatedState {
    /// `None` before the first backup at feature level 3.
    pub fn history(&self) -> Option<&SiteBackupLineage> {
        self.cluster.histories.own_history.as_ref()
    }

    /// How many backups of other histories are at the destination of the latest backup.
    pub fn foreign_backups(&self) -> u64 {
        self.cluster.histories.foreign_backups.unwrap_or(0)
    }

    /// The encrypted models whose weights the latest backup with weights lacks. Importing one again makes another
    /// revision, and its original files are usually deleted.
    pub fn encrypted_models_without_backup(&self) -> impl Iterator<Item = &Hash> {
        let backed_up = self.cluster.histories.backed_up_weights.as_ref();
        self.manifests()
            .filter(|(_, manifest)| manifest.encryption.is_some())
            .map(|(revision, _)| revision)
            .filter(move |revision| backed_up.is_none_or(|held| !held.contains(*revision)))
    }

    pub(crate) fn apply_history_command(
        &mut self,
        journal: &mut ApplyJournal,
        command: &BackupLineageCommand,
    ) {
        match *command {
            BackupLineageCommand::BeginBackup { new_id, seen } => {
                self.begin_backup(journal, new_id, seen)
            }
            BackupLineageCommand::NoteForeign(count) => {
                self.cluster.histories.foreign_backups = Some(count);
                journal.save(&SiteLineageRow::ForeignBackups(count));
            }
            BackupLineageCommand::NoteWeights(ref revisions) => {
                self.cluster.histories.backed_up_weights = Some(revisions.clone());
                journal.save(&SiteLineageRow::BackedUpWeights(revisions.clone()));
            }
        }
    }

    fn begin_backup(
        &mut self,
        journal: &mut ApplyJournal,
        new_id: BackupLineageId,
        highest_serial: u64,
    ) {
        let life_number = self.life_number();
        let has_backups = self.cluster.last_backup.is_some() || life_number > 1;
        if let Some(current) = &mut self.cluster.histories.own_history
            && (current.life_number != life_number || highest_serial > current.serial)
        {
            current.branch(new_id, life_number);
        }
        let history = self
            .cluster
            .histories
            .own_history
            .get_or_insert(SiteBackupLineage {
                id: new_id,
                life_number,
                serial: 0,
                ancestors: Vec::new(),
                unnamed_until: if has_backups { journal.index } else { 0 },
            });
        history.serial += 1;
        journal.save(&SiteLineageRow::Own(Extensible(history.clone())));
    }
}

impl fmt::Display for BackupLineageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<BackupLineageId> for String {
    fn from(id: BackupLineageId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for BackupLineageId {
    type Error = std::num::ParseIntError;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&digits, 16).map(Self)
    }
}

impl WireMessage for SiteLineageRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 47;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for SiteLineageRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        match self {
            Self::Own(_) => [0_u8],
            Self::ForeignBackups(_) => [1],
            Self::OtherLives(_) => [2],
            Self::BackedUpWeights(_) => [3],
        }
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        let histories = &state.cluster.histories;
        let rows = [
            histories.own_history.clone().map(Extensible).map(Self::Own),
            histories.foreign_backups.map(Self::ForeignBackups),
            histories
                .other_lives
                .clone()
                .map(Extensible)
                .map(Self::OtherLives),
            histories
                .backed_up_weights
                .clone()
                .map(Self::BackedUpWeights),
        ];
        rows.iter().flatten().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        let histories = &mut state.cluster.histories;
        match self {
            Self::Own(Extensible(history)) => histories.own_history = Some(history),
            Self::ForeignBackups(count) => histories.foreign_backups = Some(count),
            Self::OtherLives(Extensible(lives)) => histories.other_lives = Some(lives),
            Self::BackedUpWeights(revisions) => histories.backed_up_weights = Some(revisions),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::fixture::apply;
    use crate::tests::state;

    fn back_up(state: &mut ReplicatedState, new_id: u64, seen: u64) -> SiteBackupLineage {
        let new_id = BackupLineageId(new_id);
        let order = BackupLineageCommand::BeginBackup { new_id, seen };
        apply(state, vec![Command::History(order)]);
        state.history().unwrap().clone()
    }

    #[test]
    fn a_copy_that_finds_a_later_backup_shares_only_the_earlier_ones() {
        let mut original = state();
        let shared = back_up(&mut original, 1, 0);
        let rows = original.rows().map(|row| row.value);
        let mut copy =
            ReplicatedState::from_rows(original.site().clone(), original.applied_index(), rows)
                .unwrap();

        let later = back_up(&mut original, 2, shared.serial);
        let branch = back_up(&mut copy, 3, later.serial);
        assert_eq!((later.id, branch.id), (shared.id, BackupLineageId(3)));
        assert!(later.includes(&shared) && branch.includes(&shared));
        assert!(!later.includes(&branch) && !branch.includes(&later));
    }

    #[test]
    fn the_oldest_ancestors_are_forgotten() {
        let mut state = state();
        let histories: Vec<_> = (0..MAX_BACKUP_LINEAGE_ANCESTORS as u64 + 2)
            .map(|id| back_up(&mut state, id, u64::MAX))
            .collect();
        let newest = histories.last().unwrap();
        assert!(!newest.includes(&histories[0]) && newest.includes(&histories[1]));
    }
}
