//! How far two sites have got in joining, from feature level 5 on.
//!
//! A partner that is only named is *expected*, and limits nothing. From their first meeting until it has caught up, it
//! is *joining*: it limits the feature level, but no turn waits for it. `sites/joining` handles the meeting.

use std::collections::BTreeSet;

use izar_common::wire::{WireMessage, level};
use serde::{Deserialize, Serialize};

use super::bugs::PlantedSiteBug;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::SettingId;
use crate::base::rows::{self, ReplicatedRow};

/// A fact about the joining of the sites. Each is a row. All but the last are removed once the sites have joined.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum JoiningMark {
    /// This site had no key when its partner was named, so it may replace a site that clients have keys for.
    BeganEmpty,
    /// The partner has not caught up since the first meeting.
    PartnerIsJoining,
    /// This site is the younger one, and has not received all the partner's settings yet.
    Yielding,
    /// A setting that this site made before it knew the partner's. It is not sent while the site yields.
    Withheld(SettingId),
    /// This site has yielded in the life with this number, which began with a backup from before the first meeting.
    YieldedAfterRestore(u64),
}

#[derive(Debug, Default)]
pub(crate) struct JoiningMarkTable(BTreeSet<JoiningMark>);

impl JoiningMarkTable {
    pub fn has(&self, mark: &JoiningMark) -> bool {
        self.0.contains(mark)
    }

    pub fn add(&mut self, journal: &mut ApplyJournal, mark: JoiningMark) {
        if !self.has(&mark) {
            journal.save(&mark);
            self.0.insert(mark);
        }
    }

    /// Returns whether the mark was there.
    pub fn remove(&mut self, journal: &mut ApplyJournal, mark: &JoiningMark) -> bool {
        let was_there = self.0.remove(mark);
        if was_there {
            journal.delete(mark);
        }
        was_there
    }

    pub fn withheld_settings(&self) -> impl Iterator<Item = &SettingId> {
        self.0.iter().filter_map(|mark| match mark {
            JoiningMark::Withheld(setting_id) => Some(setting_id),
            _ => None,
        })
    }
}

impl ReplicatedState {
    /// Whether a partner is named, and has never been met. A restored site cannot know that, because they may have met
    /// after its backup.
    pub fn is_partner_expected(&self) -> bool {
        self.level() >= level::FEATURE_LEVEL_5
            && !PlantedSiteBug::ExpectedPartnerLimits.is_planted()
            && self
                .partner()
                .is_some_and(|partner| partner.met.is_empty() && !partner.is_catching_up)
    }

    /// Whether the partner is expected, or has not caught up since the first meeting.
    pub fn is_partner_joining(&self) -> bool {
        self.is_partner_expected() || self.joining.has(&JoiningMark::PartnerIsJoining)
    }

    /// Whether the list of erasures that this life was restored with may have wipes from before the first meeting,
    /// which would now erase the older site's data.
    pub(crate) fn has_yielded_after_restore(&self) -> bool {
        self.joining
            .has(&JoiningMark::YieldedAfterRestore(self.life_number()))
    }
}

impl WireMessage for JoiningMark {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 60;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for JoiningMark {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(self)
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        rows::sorted_by_id(state.joining.0.iter()).for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.joining.0.insert(self);
        Ok(())
    }
}
