//! An operator's declaration that the partner is switched off. Two sites cannot find that out themselves.
//!
//! The survivor stops waiting for acknowledgements, and has the whole quota on days that begin during the
//! loss. The loss ends when the partner has caught up.

use std::collections::BTreeMap;

use izar_common::id::SiteId;
use izar_common::wire::WireMessage;

use super::bugs::PlantedSiteBug;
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

    pub(crate) fn was_lost(&self, site: &SiteId, at_ms: u64) -> bool {
        self.0.values().any(|loss| {
            let had_begun =
                loss.from_ms < at_ms || PlantedSiteBug::LostShareTakenAtOnce.is_planted();
            loss.site == *site
                && had_begun
                && loss.until_ms.is_none_or(|until_ms| at_ms <= until_ms)
        })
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
            // A restored site learns of its own declaration this way, and must end it as usual.
            if self.is_partner_lost()
                && let Some(partner) = &mut self.partner
            {
                partner.is_behind = true;
            }
            self.audit(journal, AuditEvent::SiteLoss { loss: loss.clone() });
        }
    }

    fn ongoing_partner_loss(&self) -> Option<&DeclaredSiteOutage> {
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
