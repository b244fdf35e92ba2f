//! Hides the items that an unfinished erasure covers, and spares those that are stored after a wipe.

use super::Item;
use crate::State;
use crate::base::journal::Step;
use crate::erasures::copies::Owner;
use crate::erasures::sweeps::{Round, Target};

impl State {
    /// Whether a stored item waits for its removal.
    pub(crate) fn is_hidden(&self, item: &Item) -> bool {
        self.is_erasing(&item.project) && (self.is_wiped_item(item) || self.covers_lineage(item))
    }

    pub(crate) fn covers_lineage(&self, item: &Item) -> bool {
        let mut lineage = item.owners.iter().chain([&item.id]);
        lineage.any(|id| self.covers_item(&item.tenant, &item.project, *id))
    }

    /// Protects an item that is about to get a part. Returns false if it has parts from before a wipe.
    pub(super) fn spare_item(&mut self, step: &mut Step, item: &Item) -> bool {
        if !self.is_wiped_item(item) {
            return true;
        }
        if self.stored_item(&item.project, item.id).is_some() {
            return false;
        }
        for round in self.rounds_through(item) {
            self.bulk.save(step, &round.mark(item.id.0));
        }
        true
    }

    /// Whether a round of a wipe hides this stored item.
    fn is_wiped_item(&self, item: &Item) -> bool {
        let rounds = self.rounds_through(item);
        rounds
            .iter()
            .any(|round| !self.has_mark(&round.mark(item.id.0)))
    }

    fn rounds_through(&self, item: &Item) -> Vec<Round> {
        let of_contexts = item.is_attachment().then_some(Target::Contexts);
        let targets = of_contexts.into_iter().chain([Target::Items]);
        targets
            .filter_map(|target| self.round(&item.tenant, &item.project, target))
            .collect()
    }
}

impl From<&Item> for Owner {
    fn from(item: &Item) -> Self {
        Self {
            tenant: item.tenant.clone(),
            project: item.project.clone(),
            goes_with_conversations: item.is_attachment(),
        }
    }
}
