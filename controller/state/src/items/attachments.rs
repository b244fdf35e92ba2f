//! Attachments: items that belong to a turn, but are too large for its command. They are the images of a stored
//! exchange, and the body of a background request that has images.
//!
//! An attachment is stored before its exchange or request, which then *claims* it. At the other site, either may arrive
//! first. The attachment is removed when its exchange or request is erased or expires. If it is never claimed, it
//! expires like an incomplete item.

use std::collections::BTreeSet;

use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};

use super::{ItemKind, ProjectItem, ProjectItemPart};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::TurnConversationLink;

/// The owners of a turn's images: the first turn of its context, its parent and itself. These are the
/// turns whose erasures cover its exchange.
pub fn owners(turn: TurnId, link: TurnConversationLink) -> Vec<ItemId> {
    let turns = [link.context.0]
        .into_iter()
        .chain(link.parent)
        .chain([turn]);
    let mut owners: Vec<_> = turns.map(ItemId).collect();
    owners.dedup();
    owners
}

impl ProjectItem {
    pub(crate) fn is_image(&self) -> bool {
        matches!(self.kind, ItemKind::Image { .. })
    }

    pub(super) fn is_attachment(&self) -> bool {
        matches!(self.kind, ItemKind::Image { .. } | ItemKind::Request)
    }

    /// The owners that are items. An attachment has none, because its owners are turns.
    pub(super) fn owning_items(&self) -> &[ItemId] {
        if self.is_attachment() {
            &[]
        } else {
            &self.owners
        }
    }
}

impl ReplicatedState {
    /// The parts of each attachment that a turn owns.
    pub(crate) fn attachments<'a>(
        &'a self,
        project: &'a ProjectId,
        turn: TurnId,
    ) -> impl Iterator<Item = Vec<ProjectItemPart>> {
        let owned: BTreeSet<_> = self.owned_ids(project, ItemId(turn)).collect();
        owned
            .into_iter()
            .map(|id| self.parts_of(project, id).collect())
    }

    /// Marks a turn's attachments as claimed, after its exchange or request has been added.
    pub(crate) fn claim_attachments(&mut self, project: &ProjectId, turn: TurnId) {
        for item in self.attachments_where(project, turn, |item| !self.is_unclaimed(item)) {
            if let Some(mut pending) = self.pending_item(project, item.id)
                && pending.is_unclaimed
            {
                pending.is_unclaimed = false;
                self.set_pending(&item, &pending);
            }
        }
    }

    /// Drops the body of a background request, if that is an item.
    pub(crate) fn drop_request_body(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
        turn: TurnId,
    ) {
        for item in self.attachments_where(project, turn, |item| item.kind == ItemKind::Request) {
            self.drop_item(journal, &item.qualified_id());
        }
    }

    /// Drops the unclaimed attachments that an erasure of their whole project covers.
    pub(crate) fn drop_erased_attachments(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
    ) {
        for item in self.unclaimed_attachments(project) {
            if self.is_erased_attachment(&item) {
                self.drop_item(journal, &item.qualified_id());
            }
        }
    }

    /// Drops all of a tenant's unclaimed attachments in a project.
    pub(crate) fn drop_unclaimed_attachments(
        &mut self,
        journal: &mut ApplyJournal,
        tenant: &TenantId,
        project: &ProjectId,
    ) {
        for item in self.unclaimed_attachments(project) {
            if item.tenant == *tenant {
                self.drop_item(journal, &item.qualified_id());
            }
        }
    }

    fn unclaimed_attachments(&self, project: &ProjectId) -> Vec<ProjectItem> {
        let ids = self.unclaimed_ids(project);
        ids.filter_map(|id| self.stored_item(project, id)).collect()
    }

    /// Whether an item is an attachment whose exchange or request is not here.
    pub(super) fn is_unclaimed(&self, item: &ProjectItem) -> bool {
        match (&item.kind, &item.owners[..]) {
            (ItemKind::Request, [turn]) => self.background_request(&item.project, turn.0).is_none(),
            (ItemKind::Image { .. }, [first, .., turn] | [first @ turn]) => {
                let exchanges_of_context = self.chain_containing(&item.project, first.0);
                let mut exchanges = exchanges_of_context.unwrap_or_default().into_iter().rev();
                !exchanges.any(|exchange| exchange.turn == turn.0)
            }
            _ => false,
        }
    }

    /// Whether an item is an attachment in a context that was erased with all others of its project. A context that is
    /// stored or running here began after that erasure, whatever the clocks said.
    pub(super) fn is_erased_attachment(&self, item: &ProjectItem) -> bool {
        let ([], Some(ItemId(first))) = (item.owning_items(), item.owners.first()) else {
            return false;
        };
        let erasure = self.project_erasure(&item.tenant, &item.project);
        erasure.is_some_and(|all| first.ms() < all.at_ms)
            && self.chain_containing(&item.project, *first).is_none()
            && self.turn(first).is_none_or(|turn| turn.closed.is_some())
    }

    pub(crate) fn attachments_where(
        &self,
        project: &ProjectId,
        turn: TurnId,
        predicate: impl Fn(&ProjectItem) -> bool,
    ) -> Vec<ProjectItem> {
        let owned: BTreeSet<_> = self.owned_ids(project, ItemId(turn)).collect();
        let items = owned
            .into_iter()
            .filter_map(|id| self.stored_item(project, id));
        items.filter(predicate).collect()
    }
}
