//! Finds the rows of items on disk, and keeps what is derived from them up to date.
//!
//! Items arrive and go in any order. Only the index says whether an item is whole, so rebuilding it from
//! the rows is just another order of arrival.

use std::ops::{Bound, RangeBounds};

use izar_common::id::{ItemId, ProjectId, TurnId};

use super::{Class, Item, Name, Part};
use crate::State;
use crate::bulk::{Entry, Index, Key, Span};

/// An item that expires, unless its other parts or the turn that it is attached to arrive.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    parts: u16,
    /// When the latest of these parts arrived.
    at_ms: u64,
    pub is_unclaimed: bool,
}

impl Waiting {
    fn key_by_time(&self, item: &Item) -> Key {
        let since = Index::WaitingSince.key().number(self.at_ms);
        since.name(item.project.as_str()).id(item.id.0.0)
    }

    fn from_value(value: &[u8]) -> Self {
        let [parts, at_ms, is_unclaimed] = unpack(value);
        Self {
            parts: parts as u16,
            at_ms: at_ms as u64,
            is_unclaimed: is_unclaimed == 1,
        }
    }
}

impl State {
    pub fn part(&self, project: &ProjectId, id: ItemId, index: u16) -> Option<Part> {
        self.bulk
            .get(&row_prefix(project).id(id.0.0).bytes(&index.to_be_bytes()))
    }

    /// All parts in the order of their rows, including those of hidden and unfinished items.
    pub fn parts(&self, after: Option<&Part>) -> impl Iterator<Item = Part> + use<'_> {
        let mut span = Key::row::<Part>().all();
        if let Some(Part { item, index, .. }) = after {
            span = span.after(
                row_prefix(&item.project)
                    .id(item.id.0.0)
                    .bytes(&index.to_be_bytes()),
            );
        }
        self.bulk.rows(span)
    }

    pub(super) fn parts_in(&self, project: &ProjectId) -> impl Iterator<Item = Part> + use<'_> {
        self.bulk.rows(row_prefix(project).all())
    }

    pub(super) fn parts_of(
        &self,
        project: &ProjectId,
        id: ItemId,
    ) -> impl Iterator<Item = Part> + use<'_> {
        self.bulk.rows(row_prefix(project).id(id.0.0).all())
    }

    /// An item, even if it is hidden or lacks parts.
    pub(crate) fn stored_item(&self, project: &ProjectId, id: ItemId) -> Option<Item> {
        Some(self.parts_of(project, id).next()?.item)
    }

    /// The same for all items of a project from an id on.
    pub(crate) fn stored_items(
        &self,
        project: &ProjectId,
        from: ItemId,
    ) -> impl Iterator<Item = Item> + use<'_> {
        let mut previous = None;
        let parts = self
            .bulk
            .rows::<Part>(span(row_prefix(project), from.., None));
        parts
            .map(|part| part.item)
            .filter(move |item| previous.replace(item.id) != Some(item.id))
    }

    pub(super) fn is_whole(&self, project: &ProjectId, id: ItemId) -> bool {
        self.bulk.has(&key(Index::Whole, project, id))
    }

    /// A whole item, even if it is hidden.
    pub(super) fn whole_item(&self, project: &ProjectId, id: ItemId) -> Option<Item> {
        if !self.is_whole(project, id) {
            return None;
        }
        Some(self.part(project, id, 0)?.item)
    }

    /// All that an item or a turn owns, directly or not, even if it is hidden or lacks parts.
    pub(crate) fn owned_ids(
        &self,
        project: &ProjectId,
        owner: ItemId,
    ) -> impl Iterator<Item = ItemId> + use<'_> {
        self.bulk
            .entries(key(Index::Owned, project, owner).all())
            .map(last_id)
    }

    /// The same for one class, oldest first.
    pub(super) fn owned_ids_of(
        &self,
        project: &ProjectId,
        owner: ItemId,
        class: Class,
    ) -> impl DoubleEndedIterator<Item = ItemId> + use<'_> {
        let prefix = key(Index::Owned, project, owner).bytes(&[class as u8]);
        self.bulk.entries(prefix.all()).map(last_id)
    }

    /// The whole items of one class that have this parent, oldest first.
    pub(super) fn children<'a>(
        &'a self,
        project: &'a ProjectId,
        parent: ItemId,
        class: Class,
    ) -> impl DoubleEndedIterator<Item = Item> {
        self.owned_ids_of(project, parent, class)
            .filter_map(move |id| self.whole_item(project, id))
            .filter(move |item| item.owners.last() == Some(&parent))
    }

    /// The attachments of a project whose turns are not here.
    pub(super) fn unclaimed_ids(&self, project: &ProjectId) -> impl Iterator<Item = ItemId> {
        self.bulk
            .entries(Index::Waiting.key().name(project.as_str()).all())
            .filter(|entry| Waiting::from_value(&entry.value).is_unclaimed)
            .map(last_id)
    }

    /// The waiting items whose latest part arrived at `ms` or earlier, oldest first.
    pub(super) fn waiting_since(&self, ms: u64) -> impl Iterator<Item = Name> {
        let index = Index::WaitingSince;
        let span = index.key().all().through(index.key().number(ms));
        self.bulk.entries(span).map(|entry| {
            let mut fields = entry.fields();
            let _at_ms = fields.number();
            (fields.name(), item_id(fields.id()))
        })
    }

    pub(super) fn waiting_item(&self, project: &ProjectId, id: ItemId) -> Option<Waiting> {
        let value = self.bulk.value(&key(Index::Waiting, project, id))?;
        Some(Waiting::from_value(&value))
    }

    pub(super) fn set_waiting(&mut self, item: &Item, waiting: &Waiting) {
        self.unset_waiting(item);
        if waiting.parts < item.parts || waiting.is_unclaimed {
            let value = [
                waiting.parts.into(),
                waiting.at_ms.into(),
                waiting.is_unclaimed.into(),
            ];
            let key = key(Index::Waiting, &item.project, item.id);
            self.bulk.set(key, &pack(value));
            self.bulk.mark(waiting.key_by_time(item), true);
        }
    }

    fn unset_waiting(&mut self, item: &Item) {
        if let Some(waiting) = self.waiting_item(&item.project, item.id) {
            self.bulk.unset(key(Index::Waiting, &item.project, item.id));
            self.bulk.unset(waiting.key_by_time(item));
        }
    }

    /// Adds a part whose row is stored.
    pub(super) fn index_part(&mut self, part: &Part) {
        let item = &part.item;
        self.items.touch();
        self.bulk.charge(&item.tenant, part.cost());
        let mut waiting = self
            .waiting_item(&item.project, item.id)
            .unwrap_or_default();
        waiting.parts += 1;
        waiting.at_ms = waiting.at_ms.max(part.at_ms);
        waiting.is_unclaimed |= self.is_unclaimed(item);
        self.set_waiting(item, &waiting);
        if waiting.parts == 1 {
            self.index_owners(item, true);
        }
        if waiting.parts == item.parts {
            self.index_whole(item, true);
        }
    }

    /// Removes an item whose rows are deleted.
    pub(super) fn unindex_item(&mut self, item: &Item) {
        self.items.touch();
        self.unset_waiting(item);
        self.index_owners(item, false);
        if self.is_whole(&item.project, item.id) {
            self.index_whole(item, false);
        }
    }

    fn index_owners(&mut self, item: &Item, is_here: bool) {
        let in_project = Index::Items.key().name(item.project.as_str());
        let change = if is_here { 1 } else { -1 };
        self.bulk.add(in_project.name(item.tenant.as_str()), change);
        for owner in &item.owners {
            let prefix = key(Index::Owned, &item.project, *owner).bytes(&[item.kind.class() as u8]);
            self.bulk.mark(prefix.id(item.id.0.0), is_here);
        }
    }

    fn index_whole(&mut self, item: &Item, is_here: bool) {
        self.bulk
            .mark(key(Index::Whole, &item.project, item.id), is_here);
        if item.kind.is_lasting() {
            self.bulk.toggle_item(item.id);
        }
        self.index_in_list(item, is_here);
        self.index_in_backlog(item);
        self.index_in_batch(item);
        self.index_in_store(item, is_here);
        self.index_by_tags(item, is_here);
    }

    /// The different values of the field that follows `prefix` in an index, with one look-up for each.
    pub(super) fn distinct<T>(
        &self,
        prefix: &Key,
        read: impl Fn(&Entry) -> T,
        append: impl Fn(Key, &T) -> Key,
    ) -> Vec<T> {
        let mut found = Vec::new();
        let mut rest = prefix.clone().all();
        while let Some(entry) = self.bulk.entries(rest).next() {
            let value = read(&entry);
            rest = prefix.clone().all().after(append(prefix.clone(), &value));
            found.push(value);
        }
        found
    }
}

fn row_prefix(project: &ProjectId) -> Key {
    Key::row::<Part>().name(project.as_str())
}

/// The key of an item in an index, or what the keys of its entries begin with.
pub(super) fn key(index: Index, project: &ProjectId, id: ItemId) -> Key {
    index.key().name(project.as_str()).id(id.0.0)
}

/// The keys in which `prefix` is followed by one of `ids` that is also greater than `above`.
pub(super) fn span(prefix: Key, ids: impl RangeBounds<ItemId>, above: Option<ItemId>) -> Span {
    let key = |id: &ItemId| prefix.clone().id(id.0.0);
    let mut span = prefix.clone().all();
    if let Some(id) = &above {
        span = span.after(key(id));
    }
    span = match ids.start_bound() {
        Bound::Included(id) => span.from(key(id)),
        Bound::Excluded(id) => span.after(key(id)),
        Bound::Unbounded => span,
    };
    match ids.end_bound() {
        Bound::Included(id) => span.through(key(id)),
        Bound::Excluded(id) => span.before(key(id)),
        Bound::Unbounded => span,
    }
}

pub(super) fn last_id(entry: Entry) -> ItemId {
    item_id(entry.last_id())
}

pub(super) fn item_id(number: u128) -> ItemId {
    ItemId(TurnId(number))
}

/// Encodes ids and numbers as the value of an entry.
pub(super) fn pack<const N: usize>(numbers: [u128; N]) -> Vec<u8> {
    numbers.map(u128::to_be_bytes).concat()
}

pub(super) fn unpack<const N: usize>(value: &[u8]) -> [u128; N] {
    let (numbers, _) = value.as_chunks();
    std::array::from_fn(|at| u128::from_be_bytes(numbers[at]))
}
