//! Finds the rows of items on disk, and keeps what is derived from them up to date.
//!
//! Items arrive and are removed in any order. Only the index says whether an item is complete, so rebuilding it from
//! the rows is just another order of arrival.

use std::ops::{Bound, RangeBounds};

use izar_common::id::{ItemId, ProjectId, TurnId};
use izar_tables::{EncodedTableKey, KeyRange, SecondaryIndexKind, TableEntry};

use super::{ItemKindDiscriminant, ProjectItem, ProjectItemPart, QualifiedItemId};
use crate::ReplicatedState;

/// An item that expires, unless its other parts or the turn that it is attached to arrive.
#[derive(Debug, Default)]
pub(super) struct IncompleteProjectItem {
    arrived_parts: u16,
    /// When the latest of these parts arrived.
    last_part_ms: u64,
    pub is_unclaimed: bool,
}

impl IncompleteProjectItem {
    fn key_by_time(&self, item: &ProjectItem) -> EncodedTableKey {
        let prefix = SecondaryIndexKind::PendingItemsByTime
            .key()
            .number(self.last_part_ms);
        prefix.name(item.project.as_str()).id(item.id.0.0)
    }

    fn from_value(value: &[u8]) -> Self {
        let [parts, at_ms, is_unclaimed] = unpack(value);
        Self {
            arrived_parts: parts as u16,
            last_part_ms: at_ms as u64,
            is_unclaimed: is_unclaimed == 1,
        }
    }
}

impl ReplicatedState {
    pub fn part(&self, project: &ProjectId, id: ItemId, index: u16) -> Option<ProjectItemPart> {
        self.bulk
            .get(&row_prefix(project).id(id.0.0).bytes(&index.to_be_bytes()))
    }

    /// All parts in the order of their rows, including those of hidden and unfinished items.
    pub fn parts(
        &self,
        after: Option<&ProjectItemPart>,
    ) -> impl Iterator<Item = ProjectItemPart> + use<'_> {
        let mut range = EncodedTableKey::row::<ProjectItemPart>().prefix_range();
        if let Some(ProjectItemPart { item, index, .. }) = after {
            range = range.after(
                row_prefix(&item.project)
                    .id(item.id.0.0)
                    .bytes(&index.to_be_bytes()),
            );
        }
        self.bulk.rows(range)
    }

    pub(super) fn parts_in(
        &self,
        project: &ProjectId,
    ) -> impl Iterator<Item = ProjectItemPart> + use<'_> {
        self.bulk.rows(row_prefix(project).prefix_range())
    }

    pub(super) fn parts_of(
        &self,
        project: &ProjectId,
        id: ItemId,
    ) -> impl Iterator<Item = ProjectItemPart> + use<'_> {
        self.bulk
            .rows(row_prefix(project).id(id.0.0).prefix_range())
    }

    /// An item, even if it is hidden or lacks parts.
    pub(crate) fn stored_item(&self, project: &ProjectId, id: ItemId) -> Option<ProjectItem> {
        Some(self.parts_of(project, id).next()?.item)
    }

    /// Like `stored_item`, for all items of a project from an id on.
    pub(crate) fn stored_items(
        &self,
        project: &ProjectId,
        from: ItemId,
    ) -> impl Iterator<Item = ProjectItem> + use<'_> {
        let mut previous = None;
        let parts = self
            .bulk
            .rows::<ProjectItemPart>(id_range(row_prefix(project), from.., None));
        parts
            .map(|part| part.item)
            .filter(move |item| previous.replace(item.id) != Some(item.id))
    }

    pub(super) fn is_item_complete(&self, project: &ProjectId, id: ItemId) -> bool {
        self.bulk
            .has(&item_key(SecondaryIndexKind::CompleteItems, project, id))
    }

    /// An item that has all its parts, even if it is hidden.
    pub(super) fn complete_item(&self, project: &ProjectId, id: ItemId) -> Option<ProjectItem> {
        if !self.is_item_complete(project, id) {
            return None;
        }
        Some(self.part(project, id, 0)?.item)
    }

    /// The ids of all that an item or a turn owns, directly or not, even if it is hidden or lacks parts.
    pub(crate) fn owned_ids(
        &self,
        project: &ProjectId,
        owner: ItemId,
    ) -> impl Iterator<Item = ItemId> + use<'_> {
        self.bulk
            .entries(item_key(SecondaryIndexKind::OwnedItems, project, owner).prefix_range())
            .map(last_id)
    }

    /// Like `owned_ids` for one category, oldest first.
    pub(super) fn owned_ids_in_category(
        &self,
        project: &ProjectId,
        owner: ItemId,
        category: ItemKindDiscriminant,
    ) -> impl DoubleEndedIterator<Item = ItemId> + use<'_> {
        let prefix =
            item_key(SecondaryIndexKind::OwnedItems, project, owner).bytes(&[category as u8]);
        self.bulk.entries(prefix.prefix_range()).map(last_id)
    }

    /// The complete items of one category that have this parent, oldest first.
    pub(super) fn children<'a>(
        &'a self,
        project: &'a ProjectId,
        parent: ItemId,
        category: ItemKindDiscriminant,
    ) -> impl DoubleEndedIterator<Item = ProjectItem> {
        self.owned_ids_in_category(project, parent, category)
            .filter_map(move |id| self.complete_item(project, id))
            .filter(move |item| item.owners.last() == Some(&parent))
    }

    /// The attachments of a project whose turns are not here.
    pub(super) fn unclaimed_ids(&self, project: &ProjectId) -> impl Iterator<Item = ItemId> {
        self.bulk
            .entries(
                SecondaryIndexKind::PendingItems
                    .key()
                    .name(project.as_str())
                    .prefix_range(),
            )
            .filter(|entry| IncompleteProjectItem::from_value(&entry.value).is_unclaimed)
            .map(last_id)
    }

    /// The pending items whose latest part arrived at `ms` or earlier, oldest first.
    pub(super) fn pending_items_since(&self, ms: u64) -> impl Iterator<Item = QualifiedItemId> {
        let index = SecondaryIndexKind::PendingItemsByTime;
        let range = index.key().prefix_range().through(index.key().number(ms));
        self.bulk.entries(range).map(|entry| {
            let mut fields = entry.fields();
            let _at_ms = fields.number();
            (fields.name(), item_id(fields.id()))
        })
    }

    pub(super) fn pending_item(
        &self,
        project: &ProjectId,
        id: ItemId,
    ) -> Option<IncompleteProjectItem> {
        let value = self
            .bulk
            .value(&item_key(SecondaryIndexKind::PendingItems, project, id))?;
        Some(IncompleteProjectItem::from_value(&value))
    }

    pub(super) fn set_pending(&mut self, item: &ProjectItem, pending: &IncompleteProjectItem) {
        self.unset_pending(item);
        if pending.arrived_parts < item.parts || pending.is_unclaimed {
            let value = [
                pending.arrived_parts.into(),
                pending.last_part_ms.into(),
                pending.is_unclaimed.into(),
            ];
            let key = item_key(SecondaryIndexKind::PendingItems, &item.project, item.id);
            self.bulk.set(key, &pack(value));
            self.bulk.set_presence(pending.key_by_time(item), true);
        }
    }

    fn unset_pending(&mut self, item: &ProjectItem) {
        if let Some(pending) = self.pending_item(&item.project, item.id) {
            self.bulk.unset(item_key(
                SecondaryIndexKind::PendingItems,
                &item.project,
                item.id,
            ));
            self.bulk.unset(pending.key_by_time(item));
        }
    }

    /// Adds a part to the indexes, after its row has been stored.
    pub(super) fn index_part(&mut self, part: &ProjectItemPart) {
        let item = &part.item;
        self.items.increment();
        self.bulk.charge(&item.tenant, part.charged_bytes());
        let mut pending = self
            .pending_item(&item.project, item.id)
            .unwrap_or_default();
        pending.arrived_parts += 1;
        pending.last_part_ms = pending.last_part_ms.max(part.at_ms);
        pending.is_unclaimed |= self.is_unclaimed(item);
        self.set_pending(item, &pending);
        if pending.arrived_parts == 1 {
            self.index_owners(item, true);
        }
        if pending.arrived_parts == item.parts {
            self.index_complete_item(item, true);
        }
    }

    /// Removes an item from the indexes, after its rows have been deleted.
    pub(super) fn unindex_item(&mut self, item: &ProjectItem) {
        self.items.increment();
        self.unset_pending(item);
        self.index_owners(item, false);
        if self.is_item_complete(&item.project, item.id) {
            self.index_complete_item(item, false);
        }
    }

    fn index_owners(&mut self, item: &ProjectItem, is_present: bool) {
        let project_prefix = SecondaryIndexKind::ItemCount
            .key()
            .name(item.project.as_str());
        let change = if is_present { 1 } else { -1 };
        self.bulk
            .add_to_counter(project_prefix.name(item.tenant.as_str()), change);
        for owner in &item.owners {
            let prefix = item_key(SecondaryIndexKind::OwnedItems, &item.project, *owner)
                .bytes(&[item.kind.category() as u8]);
            self.bulk.set_presence(prefix.id(item.id.0.0), is_present);
        }
    }

    fn index_complete_item(&mut self, item: &ProjectItem, is_present: bool) {
        self.bulk.set_presence(
            item_key(SecondaryIndexKind::CompleteItems, &item.project, item.id),
            is_present,
        );
        if item.kind.is_exported() {
            self.bulk.toggle_item_hash(item.id);
        }
        self.index_in_list(item, is_present);
        self.index_in_backlog(item);
        self.index_in_batch(item);
        self.index_in_knowledge_base(item, is_present);
        self.index_by_tags(item, is_present);
    }

    /// The different values of the field that follows `prefix` in an index, with one look-up for each.
    pub(super) fn distinct_field_values<T>(
        &self,
        prefix: &EncodedTableKey,
        read_field: impl Fn(&TableEntry) -> T,
        append_field: impl Fn(EncodedTableKey, &T) -> EncodedTableKey,
    ) -> Vec<T> {
        let mut values = Vec::new();
        let mut rest = prefix.clone().prefix_range();
        while let Some(entry) = self.bulk.entries(rest).next() {
            let value = read_field(&entry);
            rest = prefix
                .clone()
                .prefix_range()
                .after(append_field(prefix.clone(), &value));
            values.push(value);
        }
        values
    }
}

fn row_prefix(project: &ProjectId) -> EncodedTableKey {
    EncodedTableKey::row::<ProjectItemPart>().name(project.as_str())
}

/// The key of an item in an index, or the prefix of its entries there.
pub(super) fn item_key(
    index: SecondaryIndexKind,
    project: &ProjectId,
    id: ItemId,
) -> EncodedTableKey {
    index.key().name(project.as_str()).id(id.0.0)
}

/// The keys in which `prefix` is followed by one of `ids` that is also greater than `above`.
pub(super) fn id_range(
    prefix: EncodedTableKey,
    ids: impl RangeBounds<ItemId>,
    above: Option<ItemId>,
) -> KeyRange {
    let key = |id: &ItemId| prefix.clone().id(id.0.0);
    let mut range = prefix.clone().prefix_range();
    if let Some(id) = &above {
        range = range.after(key(id));
    }
    range = match ids.start_bound() {
        Bound::Included(id) => range.from(key(id)),
        Bound::Excluded(id) => range.after(key(id)),
        Bound::Unbounded => range,
    };
    match ids.end_bound() {
        Bound::Included(id) => range.through(key(id)),
        Bound::Excluded(id) => range.before(key(id)),
        Bound::Unbounded => range,
    }
}

pub(super) fn last_id(entry: TableEntry) -> ItemId {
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
