//! Items whose owners are turns, because they are too large for those turns' commands: the images of a
//! stored exchange, and the body of a background request that has images.
//!
//! An attachment is stored before its exchange or request, and at the other site either may come first. It
//! goes when that is erased or expires. If that does not come, it expires like an unfinished item.

use std::collections::BTreeSet;

use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};

use super::{Item, Kind, Part};
use crate::State;
use crate::base::journal::Step;
use crate::base::names::Link;

/// The owners of a turn's images: the first turn of its context, its parent and itself. These are the
/// turns whose erasures cover its exchange.
pub fn owners(turn: TurnId, link: Link) -> Vec<ItemId> {
    let turns = [link.context.0]
        .into_iter()
        .chain(link.parent)
        .chain([turn]);
    let mut owners: Vec<_> = turns.map(ItemId).collect();
    owners.dedup();
    owners
}

impl Item {
    pub(crate) fn is_image(&self) -> bool {
        matches!(self.kind, Kind::Image { .. })
    }

    pub(super) fn is_attachment(&self) -> bool {
        matches!(self.kind, Kind::Image { .. } | Kind::Request)
    }

    /// Those of its owners that are items.
    pub(super) fn owning_items(&self) -> &[ItemId] {
        match self.is_attachment() {
            true => &[],
            false => &self.owners,
        }
    }
}

impl State {
    /// The parts of each attachment that a turn owns.
    pub(crate) fn attachments<'a>(
        &'a self,
        project: &'a ProjectId,
        turn: TurnId,
    ) -> impl Iterator<Item = Vec<Part>> {
        let owned: BTreeSet<_> = self.owned_ids(project, ItemId(turn)).collect();
        owned
            .into_iter()
            .map(|id| self.parts_of(project, id).collect())
    }

    /// Notes that the exchange or the request of a turn has been added.
    pub(crate) fn claim_attachments(&mut self, project: &ProjectId, turn: TurnId) {
        for item in self.attachments_where(project, turn, |item| !self.is_unclaimed(item)) {
            if let Some(mut waiting) = self.waiting_item(project, item.id)
                && waiting.is_unclaimed
            {
                waiting.is_unclaimed = false;
                self.set_waiting(&item, &waiting);
            }
        }
    }

    /// Drops the body of a background request, if that is an item.
    pub(crate) fn drop_request_body(&mut self, step: &mut Step, project: &ProjectId, turn: TurnId) {
        for item in self.attachments_where(project, turn, |item| item.kind == Kind::Request) {
            self.drop_item(step, &item.name());
        }
    }

    /// Drops the unclaimed attachments that an erasure of their whole project covers.
    pub(crate) fn drop_erased_attachments(&mut self, step: &mut Step, project: &ProjectId) {
        for item in self.unclaimed(project) {
            if self.is_erased_attachment(&item) {
                self.drop_item(step, &item.name());
            }
        }
    }

    /// Drops all of a tenant's unclaimed attachments in a project.
    pub(crate) fn drop_unclaimed_attachments(
        &mut self,
        step: &mut Step,
        tenant: &TenantId,
        project: &ProjectId,
    ) {
        for item in self.unclaimed(project) {
            if item.tenant == *tenant {
                self.drop_item(step, &item.name());
            }
        }
    }

    fn unclaimed(&self, project: &ProjectId) -> Vec<Item> {
        let ids = self.unclaimed_ids(project);
        ids.filter_map(|id| self.stored_item(project, id)).collect()
    }

    /// Whether an item is an attachment whose exchange or request is not here.
    pub(super) fn is_unclaimed(&self, item: &Item) -> bool {
        match (&item.kind, &item.owners[..]) {
            (Kind::Request, [turn]) => self.background(&item.project, turn.0).is_none(),
            (Kind::Image { .. }, [first, .., turn] | [first @ turn]) => {
                let chain = self.holding(&item.project, first.0);
                let mut exchanges = chain.unwrap_or_default().into_iter().rev();
                !exchanges.any(|exchange| exchange.turn == turn.0)
            }
            _ => false,
        }
    }

    /// Whether an item is an attachment in a context that went with all others of its project. A context
    /// that is held or running here began after that, whatever the clocks said.
    pub(super) fn is_erased_attachment(&self, item: &Item) -> bool {
        let ([], Some(ItemId(first))) = (item.owning_items(), item.owners.first()) else {
            return false;
        };
        let erasure = self.project_erasure(&item.tenant, &item.project);
        erasure.is_some_and(|all| first.ms() < all.at_ms)
            && self.holding(&item.project, *first).is_none()
            && self.turn(first).is_none_or(|turn| turn.closed.is_some())
    }

    pub(crate) fn attachments_where(
        &self,
        project: &ProjectId,
        turn: TurnId,
        is_wanted: impl Fn(&Item) -> bool,
    ) -> Vec<Item> {
        let owned: BTreeSet<_> = self.owned_ids(project, ItemId(turn)).collect();
        let items = owned
            .into_iter()
            .filter_map(|id| self.stored_item(project, id));
        items.filter(is_wanted).collect()
    }
}
