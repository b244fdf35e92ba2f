//! Hides the items that an unfinished erasure covers, and spares those that are stored after a wipe.

use super::ProjectItem;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::erasures::copies::DataOwner;
use crate::erasures::sweeps::{ProjectWipePass, WipeRoundDataKind};

impl ReplicatedState {
    /// Whether a stored item waits for its removal.
    pub fn is_hidden(&self, item: &ProjectItem) -> bool {
        self.is_erasing(&item.project)
            && (self.is_wiped_item(item) || self.covers_item_or_owner(item))
    }

    /// Whether an erasure covers the item or one of its owners.
    pub(crate) fn covers_item_or_owner(&self, item: &ProjectItem) -> bool {
        let mut lineage = item.owners.iter().chain([&item.id]);
        lineage.any(|id| self.is_item_erased(&item.tenant, &item.project, *id))
    }

    /// Exempts an item that is about to get a part from running wipes. Returns false if it has parts from before a
    /// wipe.
    pub(super) fn spare_item(&mut self, journal: &mut ApplyJournal, item: &ProjectItem) -> bool {
        if !self.is_wiped_item(item) {
            return true;
        }
        if self.stored_item(&item.project, item.id).is_some() {
            return false;
        }
        for round in self.rounds_for_item(item) {
            self.bulk.save(journal, &round.spared_mark(item.id.0));
        }
        true
    }

    /// Whether a round of a wipe hides this stored item.
    fn is_wiped_item(&self, item: &ProjectItem) -> bool {
        let rounds = self.rounds_for_item(item);
        rounds
            .iter()
            .any(|round| !self.has_erasure_mark(&round.spared_mark(item.id.0)))
    }

    fn rounds_for_item(&self, item: &ProjectItem) -> Vec<ProjectWipePass> {
        let context_target = item.is_attachment().then_some(WipeRoundDataKind::Contexts);
        let targets = context_target.into_iter().chain([WipeRoundDataKind::Items]);
        targets
            .filter_map(|target| self.active_wipe_round(&item.tenant, &item.project, target))
            .collect()
    }
}

impl From<&ProjectItem> for DataOwner {
    fn from(item: &ProjectItem) -> Self {
        Self {
            tenant: item.tenant.clone(),
            project: item.project.clone(),
            is_conversation_data: item.is_attachment(),
        }
    }
}
