//! The first meeting of two sites, from feature level 5 on, and what a site knows before it.
//!
//! A site that starts empty cannot tell whether it founds a cluster or joins one, so it stores and serves as usual.
//! At the meeting, the site whose first setting is the later one *yields* (`decisions/yielding`).

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::decisions::VersionedSetting;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{MergeConflict, SettingId, SiteLife};
use crate::base::rejection::CrossSiteRejection;
use crate::erasures::wipes::WipeScope;
use crate::partner::bugs::PlantedSiteBug;
use crate::partner::joining::JoiningMark;

/// What a site has found out about a partner that it has never met.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstMeeting {
    pub life: SiteLife,
    /// The first life of this site that the partner has known.
    pub first_met: Option<SiteLife>,
    /// The partner's feature level.
    pub level: u16,
    pub is_partner_older: bool,
}

impl ReplicatedState {
    /// For a site that has a partner in its configuration: whether clients may have keys that only the partner knows.
    pub fn may_lack_partner_keys(&self) -> bool {
        let has_met = self
            .partner()
            .is_some_and(|partner| !partner.met.is_empty());
        let began_empty = self.joining.has(&JoiningMark::BeganEmpty) || !self.has_had_keys();
        self.is_catching_up() || (began_empty && !has_met && !self.is_partner_lost())
    }

    /// When the oldest setting that this site still has was made, in Unix milliseconds.
    pub fn first_setting_ms(&self) -> Option<u64> {
        let decisions = self.sites.decisions.values();
        let first = decisions.filter_map(VersionedSetting::earliest_time).min();
        first.map(|time| time.ms())
    }

    /// Whether a partner with this [`Self::first_setting_ms`] is the older site. Its clock is `ahead_ms` ahead.
    pub fn is_younger_than(&self, partner_first_ms: Option<u64>, ahead_ms: i64) -> bool {
        match (self.first_setting_ms(), partner_first_ms) {
            (_, None) => false,
            (None, Some(_)) => true,
            // A site that was restored has the same first setting as its partner.
            (Some(ours), Some(theirs)) => {
                ours != theirs && theirs < ours.saturating_add_signed(ahead_ms)
            }
        }
    }

    /// The feature level that a partner needs to read this site's settings.
    pub fn level_of_settings(&self) -> u16 {
        let levels = self.sites.decisions.values().map(VersionedSetting::level);
        levels.fold(izar_common::wire::level::OLDEST_SERVED_LEVEL, u16::max)
    }

    pub(super) fn join_partner(
        &mut self,
        journal: &mut ApplyJournal,
        meeting: &FirstMeeting,
    ) -> Result<(), CrossSiteRejection> {
        self.meet_partner_life(journal, None, meeting.life, meeting.first_met)?;
        let must_yield = meeting.is_partner_older && !PlantedSiteBug::YoungerSiteWins.is_planted();
        let partner = self.partner_mut()?;
        partner.level = meeting.level;
        partner.is_behind = true;
        // Otherwise the older site's keys would work under this site's settings.
        partner.is_catching_up |= must_yield;

        self.joining.remove(journal, &JoiningMark::BeganEmpty);
        self.joining.add(journal, JoiningMark::PartnerIsJoining);
        if must_yield {
            self.begin_yielding(journal);
            self.forget_wipes(journal);
            let life_number = self.life_number();
            if life_number > 1 {
                self.joining
                    .add(journal, JoiningMark::YieldedAfterRestore(life_number));
            }
        }
        Ok(())
    }

    /// Notes what joining must know about a setting that this site makes for the first time.
    pub(super) fn note_new_setting(&mut self, journal: &mut ApplyJournal, setting_id: &SettingId) {
        if self.joining.has(&JoiningMark::Yielding) {
            self.joining
                .add(journal, JoiningMark::Withheld(setting_id.clone()));
        }
        if matches!(setting_id, SettingId::Key(_))
            && self.is_partner_expected()
            && !self.has_key_decision()
        {
            self.joining.add(journal, JoiningMark::BeganEmpty);
        }
    }

    /// This site's erasures of whole tenants and projects meant its own data. The partner would erase all that it has
    /// under the same names.
    fn forget_wipes(&mut self, journal: &mut ApplyJournal) {
        if PlantedSiteBug::YoungerSiteWipes.is_planted() {
            return;
        }
        let wipes = self.erasures().filter(|erasure| erasure.is_wipe());
        for wipe in wipes.collect::<Vec<_>>() {
            self.forget_erasure(journal, wipe.erasure_id());
            let subject = match wipe.wipe_scope() {
                Some(WipeScope::Tenant) => SettingId::Tenant(wipe.tenant),
                _ => SettingId::Project(wipe.project),
            };
            let conflict = MergeConflict {
                field: "erased".to_owned(),
                kept: json!(false),
                lost: json!(true),
            };
            self.record_conflict(journal, subject, conflict);
        }
    }
}
