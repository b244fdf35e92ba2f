//! An operator's declaration that the partner is switched off. Two sites cannot find that out themselves.
//!
//! The survivor stops waiting for acknowledgements, and may spend the other's share of the quotas (`share_facts`). The
//! loss ends when the partner has caught up.

use std::collections::BTreeMap;

use izar_common::id::SiteId;
use izar_common::wire::{WireMessage, level};

use super::standing::RecoveryPoint;
use crate::base::journal::ApplyJournal;
use crate::base::names::CrossSiteRowId;
pub use crate::base::names::DeclaredSiteOutage;
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// All declarations, by the lost site and their beginning.
#[derive(Debug, Default)]
pub(crate) struct DeclaredSiteOutageTable(BTreeMap<(SiteId, u64), DeclaredSiteOutage>);

impl DeclaredSiteOutageTable {
    pub fn get(&self, site: &SiteId, from_ms: u64) -> Option<&DeclaredSiteOutage> {
        self.0.get(&(site.clone(), from_ms))
    }
}

impl From<&DeclaredSiteOutage> for CrossSiteRowId {
    fn from(loss: &DeclaredSiteOutage) -> Self {
        Self::Loss(loss.site.clone(), loss.from_ms)
    }
}

impl ReplicatedState {
    /// All losses that were ever declared, of either site.
    pub fn losses(&self) -> impl Iterator<Item = &DeclaredSiteOutage> {
        self.losses.0.values()
    }

    pub fn is_partner_lost(&self) -> bool {
        self.ongoing_partner_loss().is_some()
    }

    /// Whether a site leaves all of a day's quotas to the other one, because the day began during an outage of the kind
    /// that sites below feature level 5 declare.
    pub(crate) fn forfeits_day(&self, site: &SiteId, day_began_ms: u64) -> bool {
        self.losses().any(|loss| {
            loss.site == *site
                && loss.from_ms < day_began_ms
                && loss
                    .until_ms
                    .is_none_or(|until_ms| day_began_ms <= until_ms)
                && !self.share_facts.divides_days_of(loss)
        })
    }

    /// When an outage begins that is declared now. It must be the latest, whatever the clocks show.
    pub(crate) fn next_outage_start(&self, now_ms: u64) -> u64 {
        if self.level() < level::FEATURE_LEVEL_5 {
            return now_ms;
        }
        let ongoing = self.losses().filter(|loss| loss.until_ms.is_none());
        let mut from_ms = ongoing.fold(now_ms, |ms, loss| ms.max(loss.from_ms + 1));
        while self.losses().any(|loss| loss.from_ms == from_ms) {
            from_ms += 1;
        }
        from_ms
    }

    pub(crate) fn end_partner_loss(&mut self, journal: &mut ApplyJournal) {
        while let Some(mut loss) = self.ongoing_partner_loss().cloned() {
            // Not the proposer's time: no day on which this site had the whole quota may begin later.
            loss.until_ms = Some(
                self.clamp_future_time(journal.change_time)
                    .max(journal.proposed_at)
                    .ms(),
            );
            journal.queue_for_partner(&loss);
            self.merge_loss(journal, &loss);
        }
    }

    pub(crate) fn merge_loss(&mut self, journal: &mut ApplyJournal, loss: &DeclaredSiteOutage) {
        let id = (loss.site.clone(), loss.from_ms);
        if self
            .losses
            .0
            .get(&id)
            .is_none_or(|known| known.until_ms < loss.until_ms)
        {
            journal.save(loss);
            self.losses.0.insert(id, loss.clone());
            self.note_outage_for_shares(journal, loss);
            // A restored site learns of its own declaration this way, and must end it as usual.
            if self.is_partner_lost()
                && let Some(partner) = &mut self.partner
            {
                partner.is_behind = true;
            }
            self.audit_loss(journal, loss);
        }
    }

    /// Records an outage, with the recovery point if it is the partner's and goes on.
    pub(crate) fn audit_loss(&mut self, journal: &mut ApplyJournal, loss: &DeclaredSiteOutage) {
        let is_ongoing = self.ongoing_partner_loss() == Some(loss);
        let event = AuditEvent::SiteLoss {
            loss: loss.clone(),
            recovery_point: Some(self.recovery_point())
                .filter(|point| is_ongoing && *point != RecoveryPoint::default()),
        };
        self.audit(journal, event);
    }

    pub fn ongoing_partner_loss(&self) -> Option<&DeclaredSiteOutage> {
        self.losses()
            .find(|loss| loss.site != *self.site() && loss.until_ms.is_none())
    }
}

impl WireMessage for DeclaredSiteOutage {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 26;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for DeclaredSiteOutage {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [
            self.site.as_str().as_bytes(),
            &[0],
            &self.from_ms.to_be_bytes(),
        ]
        .concat()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.losses().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state
            .losses
            .0
            .insert((self.site.clone(), self.from_ms), self);
        Ok(())
    }
}
