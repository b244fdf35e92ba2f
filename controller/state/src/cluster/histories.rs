//! Tells apart the histories that run under one site's name: this site's own, for its backups, and the
//! partner's, for the link (`sites/rivals`). The other site sees none of these rows.
//!
//! A history gets its random id with its first backup, because all members must restore to the same rows.
//! It numbers its backups. A site that finds a number which it has not given out was rolled back or
//! cloned, and continues under a new id. No clock takes part.

use std::collections::BTreeMap;
use std::fmt;

use izar_common::wire::{Tagged, Wire};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Cluster;
use crate::State;
use crate::base::journal::Step;
use crate::base::names::{Life, Lives};
use crate::base::rows::{self, Replicated};

/// The most ancestors that are remembered. They must fit into the header of a backup.
const ANCESTORS: usize = 32;

/// The random id of a history. It is stored as hexadecimal digits, because JSON readers round large numbers.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String", into = "String")]
#[schemars(rename = "state.histories.HistoryId")]
pub struct HistoryId(pub u64);

/// A history up to one of its backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.histories.History")]
pub struct History {
    pub id: HistoryId,
    /// The life in which it got its id.
    pub life: u64,
    /// The number of its latest backup.
    pub serial: u64,
    /// The histories that it continues, oldest first, each with the last backup that they share.
    pub ancestors: Vec<(HistoryId, u64)>,
    /// Up to this entry, it may have made backups without an id; 0 if it made none.
    pub unnamed_until: u64,
}

/// The commands about this site's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Numbers a backup. `seen` is the highest number of this history in the backup's place, and `new_id`
    /// is used if a history begins here.
    BeginBackup { new_id: HistoryId, seen: u64 },
    /// The place of the latest backup holds this many backups of other histories.
    NoteForeign(u64),
}

/// The partner's lives besides the accepted one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OtherLives {
    /// Those that appeared while the accepted one had a leader, oldest first.
    pub rivals: Vec<Life>,
    /// Those that were replaced, each with the last of its audit records that this site has.
    pub displaced: BTreeMap<Life, u64>,
    /// How far each of their feeds was merged, and by which life of this site. The last entry counts.
    pub merged: Option<Vec<(Lives, Vec<u64>)>>,
}

#[derive(Debug, Default)]
pub(crate) struct Histories {
    own: Option<History>,
    foreign_backups: Option<u64>,
    other_lives: Option<OtherLives>,
}

/// One row for each field of [`Histories`].
#[derive(Serialize, Deserialize)]
pub(crate) enum Stored {
    Own(Tagged<History>),
    ForeignBackups(u64),
    OtherLives(Tagged<OtherLives>),
}

impl History {
    /// Whether the backup that `earlier` ends with was made on the way here.
    pub fn includes(&self, earlier: &Self) -> bool {
        let own = [(self.id, self.serial)];
        let mut stages = self.ancestors.iter().chain(&own);
        stages.any(|&(id, last)| id == earlier.id && earlier.serial <= last)
    }

    /// Continues under a new id.
    fn branch(&mut self, id: HistoryId, life: u64) {
        if self.ancestors.len() == ANCESTORS {
            self.ancestors.remove(0);
        }
        self.ancestors.push((self.id, self.serial));
        self.id = id;
        self.life = life;
    }
}

impl Cluster {
    pub(crate) fn other_lives(&self) -> Option<&OtherLives> {
        self.histories.other_lives.as_ref()
    }

    pub(crate) fn change_other_lives(
        &mut self,
        step: &mut Step,
        change: impl FnOnce(&mut OtherLives),
    ) {
        let lives = self.histories.other_lives.get_or_insert_default();
        change(lives);
        step.save(&Stored::OtherLives(Tagged(lives.clone())));
    }
}

impl State {
    /// `None` before the first backup at feature level 3.
    pub fn history(&self) -> Option<&History> {
        self.cluster.histories.own.as_ref()
    }

    /// How many backups of other histories are in the place of the latest backup.
    pub fn foreign_backups(&self) -> u64 {
        self.cluster.histories.foreign_backups.unwrap_or(0)
    }

    pub(crate) fn change_history(&mut self, step: &mut Step, order: &Order) {
        match *order {
            Order::BeginBackup { new_id, seen } => self.begin_backup(step, new_id, seen),
            Order::NoteForeign(count) => {
                self.cluster.histories.foreign_backups = Some(count);
                step.save(&Stored::ForeignBackups(count));
            }
        }
    }

    fn begin_backup(&mut self, step: &mut Step, new_id: HistoryId, seen: u64) {
        let life = self.incarnation();
        let has_backups = self.cluster.last_backup.is_some() || life > 1;
        if let Some(known) = &mut self.cluster.histories.own
            && (known.life != life || seen > known.serial)
        {
            known.branch(new_id, life);
        }
        let history = self.cluster.histories.own.get_or_insert(History {
            id: new_id,
            life,
            serial: 0,
            ancestors: Vec::new(),
            unnamed_until: if has_backups { step.index } else { 0 },
        });
        history.serial += 1;
        step.save(&Stored::Own(Tagged(history.clone())));
    }
}

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<HistoryId> for String {
    fn from(id: HistoryId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for HistoryId {
    type Error = std::num::ParseIntError;

    fn try_from(digits: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&digits, 16).map(Self)
    }
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 47;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        match self {
            Self::Own(_) => [0_u8],
            Self::ForeignBackups(_) => [1],
            Self::OtherLives(_) => [2],
        }
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        let all = &state.cluster.histories;
        let rows = [
            all.own.clone().map(Tagged).map(Self::Own),
            all.foreign_backups.map(Self::ForeignBackups),
            all.other_lives.clone().map(Tagged).map(Self::OtherLives),
        ];
        rows.iter().flatten().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        let all = &mut state.cluster.histories;
        match self {
            Self::Own(Tagged(own)) => all.own = Some(own),
            Self::ForeignBackups(count) => all.foreign_backups = Some(count),
            Self::OtherLives(Tagged(lives)) => all.other_lives = Some(lives),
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

    fn back_up(state: &mut State, new_id: u64, seen: u64) -> History {
        let new_id = HistoryId(new_id);
        let order = Order::BeginBackup { new_id, seen };
        apply(state, vec![Command::History(order)]);
        state.history().unwrap().clone()
    }

    #[test]
    fn a_copy_that_finds_a_later_backup_shares_only_the_earlier_ones() {
        let mut original = state();
        let shared = back_up(&mut original, 1, 0);
        let rows = original.rows().map(|row| row.value);
        let mut copy = State::from_rows(original.site().clone(), original.applied(), rows).unwrap();

        let later = back_up(&mut original, 2, shared.serial);
        let branch = back_up(&mut copy, 3, later.serial);
        assert_eq!((later.id, branch.id), (shared.id, HistoryId(3)));
        assert!(later.includes(&shared) && branch.includes(&shared));
        assert!(!later.includes(&branch) && !branch.includes(&later));
    }

    #[test]
    fn the_oldest_ancestors_are_forgotten() {
        let mut state = state();
        let all: Vec<_> = (0..ANCESTORS as u64 + 2)
            .map(|id| back_up(&mut state, id, u64::MAX))
            .collect();
        let newest = all.last().unwrap();
        assert!(!newest.includes(&all[0]) && newest.includes(&all[1]));
    }
}
