//! Lists of a project's items, which are read from an index in pages.

use std::cmp::Ordering;
use std::ops::{Bound, RangeBounds};

use izar_common::id::{ItemId, ProjectId};
use izar_tables::{EncodedTableKey, SecondaryIndexKind};

use super::index::{self, item_id, last_id};
use super::{ItemKindDiscriminant, ProjectItem};
use crate::ReplicatedState;

/// The categories that clients list. Every other item belongs to one of these, or to a turn.
pub const CLIENT_LISTABLE_ITEM_CATEGORIES: [ItemKindDiscriminant; 5] = [
    ItemKindDiscriminant::File,
    ItemKindDiscriminant::Store,
    ItemKindDiscriminant::Job,
    ItemKindDiscriminant::Adapter,
    ItemKindDiscriminant::BatchJob,
];

/// The most ids in a page, so that reading it holds the state's lock only briefly.
const MAX_IDS_PER_PAGE: usize = if cfg!(test) { 3 } else { 256 };

/// The part of a list that is still to be read. A page of it may name items that [`ReplicatedState::item`] hides.
#[derive(Debug, Clone, Copy, Default)]
pub struct PaginationWindow {
    /// Both bounds are exclusive.
    pub above: Option<ItemId>,
    pub below: Option<ItemId>,
    pub is_descending: bool,
}

impl PaginationWindow {
    /// The next page of some ids, which may be in any order.
    pub fn page(&self, ids: impl IntoIterator<Item = ItemId>) -> Vec<ItemId> {
        let bounds = self.bounds();
        let mut page: Vec<_> = ids.into_iter().filter(|id| bounds.contains(id)).collect();
        page.sort_unstable();
        page.dedup();
        if self.is_descending {
            page.reverse();
        }
        page.truncate(MAX_IDS_PER_PAGE);
        page
    }

    /// Of the next pages of two lists, the one that reaches further. It has all ids up to there that are in
    /// both lists, so reading their intersection takes no more pages than the shorter list has.
    pub fn sparser_page(&self, one: Vec<ItemId>, other: Vec<ItemId>) -> Vec<ItemId> {
        // A page that is not full ends its list.
        let is_one_sparser = match one.len().cmp(&other.len()) {
            Ordering::Equal => (one.last() < other.last()) == self.is_descending,
            order => order.is_lt(),
        };
        if is_one_sparser { one } else { other }
    }

    /// Moves past a page. Returns false if that is empty, which ends the list.
    pub fn advance(&mut self, page: &[ItemId]) -> bool {
        let Some(&last) = page.last() else {
            return false;
        };
        if self.is_descending {
            self.below = Some(last);
        } else {
            self.above = Some(last);
        }
        true
    }

    fn bounds(&self) -> (Bound<ItemId>, Bound<ItemId>) {
        let bound = |id: Option<ItemId>| id.map_or(Bound::Unbounded, Bound::Excluded);
        (bound(self.above), bound(self.below))
    }
}

impl ReplicatedState {
    /// The items of a project in one of the [`CLIENT_LISTABLE_ITEM_CATEGORIES`], oldest first.
    pub fn items<'a>(
        &'a self,
        project: &'a ProjectId,
        category: ItemKindDiscriminant,
        ids: impl RangeBounds<ItemId>,
    ) -> impl DoubleEndedIterator<Item = ProjectItem> {
        let hidden_through = self.hidden_items_through(project);
        let range = index::id_range(
            list_prefix(SecondaryIndexKind::ListedItems, project, category),
            ids,
            hidden_through,
        );
        self.bulk
            .entries(range)
            .filter_map(move |entry| self.item(project, last_id(entry)))
    }

    /// The next page of [`ReplicatedState::items`].
    pub fn item_page(
        &self,
        project: &ProjectId,
        category: ItemKindDiscriminant,
        window: &PaginationWindow,
    ) -> Vec<ItemId> {
        self.index_page(
            project,
            list_prefix(SecondaryIndexKind::ListedItems, project, category),
            window,
        )
    }

    /// The number of [`ReplicatedState::items`].
    pub fn item_count(&self, project: &ProjectId, category: ItemKindDiscriminant) -> u64 {
        match self.hidden_items_through(project) {
            // Only what was added during the erasure is left.
            Some(_) => self.items(project, category, ..).count() as u64,
            None => self.bulk.count(&list_prefix(
                SecondaryIndexKind::ListedItemCount,
                project,
                category,
            )),
        }
    }

    /// Whether a project has any item that clients can list.
    pub fn has_items(&self, project: &ProjectId) -> bool {
        CLIENT_LISTABLE_ITEM_CATEGORIES
            .into_iter()
            .any(|category| self.items(project, category, ..).next().is_some())
    }

    /// The next page of an index whose keys begin with `prefix` and an id.
    pub(super) fn index_page(
        &self,
        project: &ProjectId,
        prefix: EncodedTableKey,
        window: &PaginationWindow,
    ) -> Vec<ItemId> {
        let hidden_through = self.hidden_items_through(project);
        let range = index::id_range(prefix.clone(), window.bounds(), hidden_through);
        let mut previous = None;
        let ids = self
            .bulk
            .entries(range)
            .map(|entry| item_id(entry.fields_after(&prefix).id()))
            .filter(|id| previous.replace(*id) != Some(*id));
        if window.is_descending {
            ids.rev().take(MAX_IDS_PER_PAGE).collect()
        } else {
            ids.take(MAX_IDS_PER_PAGE).collect()
        }
    }

    pub(super) fn index_in_list(&mut self, item: &ProjectItem, is_present: bool) {
        let category = item.kind.category();
        if CLIENT_LISTABLE_ITEM_CATEGORIES.contains(&category) {
            self.bulk.set_presence(
                list_prefix(SecondaryIndexKind::ListedItems, &item.project, category)
                    .id(item.id.0.0),
                is_present,
            );
            let counter_key =
                list_prefix(SecondaryIndexKind::ListedItemCount, &item.project, category);
            self.bulk
                .add_to_counter(counter_key, if is_present { 1 } else { -1 });
        }
    }
}

fn list_prefix(
    index: SecondaryIndexKind,
    project: &ProjectId,
    category: ItemKindDiscriminant,
) -> EncodedTableKey {
    index.key().name(project.as_str()).bytes(&[category as u8])
}
