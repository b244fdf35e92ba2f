//! Lists of a project's items, which are read from an index in pages.

use std::cmp::Ordering;
use std::ops::{Bound, RangeBounds};

use izar_common::id::{ItemId, ProjectId};

use super::index::{self, item_id, last_id};
use super::{Class, Item};
use crate::State;
use crate::bulk::{Index, Key};

/// The classes that clients list. Every other item belongs to one of these, or to a turn.
pub const LISTED: [Class; 5] = [
    Class::File,
    Class::Store,
    Class::Job,
    Class::Adapter,
    Class::BatchJob,
];

/// The most ids in a page, so that reading it holds the state's lock only briefly.
const PAGE_IDS: usize = if cfg!(test) { 3 } else { 256 };

/// The part of a list that is still to be read. A page of it may name items that [`State::item`] hides.
#[derive(Debug, Clone, Copy, Default)]
pub struct Window {
    /// Both bounds are exclusive.
    pub above: Option<ItemId>,
    pub below: Option<ItemId>,
    pub is_descending: bool,
}

impl Window {
    /// The next page of some ids, which may be in any order.
    pub fn page(&self, ids: impl IntoIterator<Item = ItemId>) -> Vec<ItemId> {
        let bounds = self.bounds();
        let mut page: Vec<_> = ids.into_iter().filter(|id| bounds.contains(id)).collect();
        page.sort_unstable();
        page.dedup();
        if self.is_descending {
            page.reverse();
        }
        page.truncate(PAGE_IDS);
        page
    }

    /// Of the next pages of two lists, the one that reaches further. It has all ids up to there that are in
    /// both lists, so reading their intersection takes no more pages than the shorter list has.
    pub fn sparser(&self, one: Vec<ItemId>, other: Vec<ItemId>) -> Vec<ItemId> {
        // A page that is not full ends its list.
        let is_one = match one.len().cmp(&other.len()) {
            Ordering::Equal => (one.last() < other.last()) == self.is_descending,
            order => order.is_lt(),
        };
        if is_one { one } else { other }
    }

    /// Moves past a page. Returns false if that is empty, which ends the list.
    pub fn advance(&mut self, page: &[ItemId]) -> bool {
        let Some(&last) = page.last() else {
            return false;
        };
        match self.is_descending {
            true => self.below = Some(last),
            false => self.above = Some(last),
        }
        true
    }

    fn bounds(&self) -> (Bound<ItemId>, Bound<ItemId>) {
        let bound = |id: Option<ItemId>| id.map_or(Bound::Unbounded, Bound::Excluded);
        (bound(self.above), bound(self.below))
    }
}

impl State {
    /// The items of a project in one of the [`LISTED`] classes, oldest first.
    pub fn items<'a>(
        &'a self,
        project: &'a ProjectId,
        class: Class,
        ids: impl RangeBounds<ItemId>,
    ) -> impl DoubleEndedIterator<Item = Item> {
        let hidden = self.hidden_items_through(project);
        let span = index::span(list(Index::Listed, project, class), ids, hidden);
        self.bulk
            .entries(span)
            .filter_map(move |entry| self.item(project, last_id(entry)))
    }

    /// The next page of [`State::items`].
    pub fn item_page(&self, project: &ProjectId, class: Class, window: &Window) -> Vec<ItemId> {
        self.page_of(project, list(Index::Listed, project, class), window)
    }

    /// The number of [`State::items`].
    pub fn item_count(&self, project: &ProjectId, class: Class) -> u64 {
        match self.hidden_items_through(project) {
            // Only what was added during the erasure is left.
            Some(_) => self.items(project, class, ..).count() as u64,
            None => self.bulk.count(&list(Index::ListedCount, project, class)),
        }
    }

    /// Whether a project has any item that clients can list.
    pub fn has_items(&self, project: &ProjectId) -> bool {
        LISTED
            .into_iter()
            .any(|class| self.items(project, class, ..).next().is_some())
    }

    /// The next page of an index whose keys begin with `prefix` and an id.
    pub(super) fn page_of(&self, project: &ProjectId, prefix: Key, window: &Window) -> Vec<ItemId> {
        let hidden = self.hidden_items_through(project);
        let span = index::span(prefix.clone(), window.bounds(), hidden);
        let mut previous = None;
        let ids = self
            .bulk
            .entries(span)
            .map(|entry| item_id(entry.fields_after(&prefix).id()))
            .filter(|id| previous.replace(*id) != Some(*id));
        match window.is_descending {
            true => ids.rev().take(PAGE_IDS).collect(),
            false => ids.take(PAGE_IDS).collect(),
        }
    }

    pub(super) fn index_in_list(&mut self, item: &Item, is_here: bool) {
        let class = item.kind.class();
        if LISTED.contains(&class) {
            self.bulk.mark(
                list(Index::Listed, &item.project, class).id(item.id.0.0),
                is_here,
            );
            let count = list(Index::ListedCount, &item.project, class);
            self.bulk.add(count, if is_here { 1 } else { -1 });
        }
    }
}

fn list(index: Index, project: &ProjectId, class: Class) -> Key {
    index.key().name(project.as_str()).bytes(&[class as u8])
}
