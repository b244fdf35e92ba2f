//! What is derived about a knowledge base: its files by status, its totals, and what can be searched.
//!
//! A file's document is its *original*. Reading the file again adds a document that the original owns.
//! Each of these documents is a *reading*.

mod changes;
mod versions;

use izar_common::id::{ItemId, ProjectId};

use super::index::{self, item_id, key, last_id, pack, unpack};
use super::{Class, Item, Kind, Window};
use crate::State;
use crate::bulk::{Index, Key};
pub use changes::{Change, Cursor};

/// How far a document is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    InProgress,
    Completed,
    Failed,
}

/// What a search finds of one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Searchable {
    pub reading: Item,
    pub passages: Item,
    /// They take the place of the reading's own.
    pub attributes: Option<Item>,
}

/// The counters of a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Its originals, by status.
    pub in_progress: u64,
    pub completed: u64,
    pub failed: u64,
    /// The size of the passages of all readings.
    pub bytes: u64,
    /// The number of its [`Searchable`] files, and the size of their passages.
    pub searchable: u64,
    pub searchable_bytes: u64,
    pub cursor: Cursor,
}

/// The counters that follow those of the statuses.
const BYTES: u8 = 3;
const SEARCHABLE: u8 = 4;
const SEARCHABLE_BYTES: u8 = 5;

/// What one file adds to its store.
#[derive(Debug, Default, PartialEq)]
struct Summary {
    /// Its originals by status. There are two if both sites have added the file at the same time.
    counts: [i64; 3],
    /// [`Searchable::id`], and the id of its passages. A withdrawn file has none.
    searchable: Option<[ItemId; 2]>,
    searchable_bytes: i64,
}

impl Status {
    pub const ALL: [Self; 3] = [Self::InProgress, Self::Completed, Self::Failed];

    /// That of a reading with this [`State::ending`].
    pub fn of(ending: Option<&Item>) -> Self {
        match ending.map(|item| &item.kind) {
            None => Self::InProgress,
            Some(Kind::Failure) => Self::Failed,
            Some(_) => Self::Completed,
        }
    }
}

impl Searchable {
    /// Identifies its reading together with its attributes, so that an index notices a change of either.
    pub fn id(&self) -> ItemId {
        self.attributes
            .as_ref()
            .map_or(self.reading.id, |item| xor(self.reading.id, item.id))
    }
}

impl Summary {
    fn from_value(value: &[u8]) -> Self {
        let [counts @ .., id, passages, bytes] = unpack::<6>(value);
        Self {
            counts: counts.map(|count| count as i64),
            searchable: (passages != 0).then(|| [id, passages].map(item_id)),
            searchable_bytes: bytes as i64,
        }
    }

    fn to_value(&self) -> Vec<u8> {
        let ids = self.searchable.map_or([0; 2], |ids| ids.map(|id| id.0.0));
        [
            pack(self.counts.map(|count| count as u128)),
            pack(ids),
            pack([self.searchable_bytes as u128]),
        ]
        .concat()
    }
}

impl State {
    pub fn store_totals(&self, store: &Item) -> Totals {
        let count = |which| self.bulk.count(&counter(&store.project, store.id, which));
        Totals {
            in_progress: count(Status::InProgress as u8),
            completed: count(Status::Completed as u8),
            failed: count(Status::Failed as u8),
            bytes: count(BYTES),
            searchable: count(SEARCHABLE),
            searchable_bytes: count(SEARCHABLE_BYTES),
            cursor: self.store_cursor(store),
        }
    }

    /// The next page of a store's files.
    pub fn store_page(&self, store: &Item, status: Option<Status>, window: &Window) -> Vec<ItemId> {
        let project = &store.project;
        if self.is_hidden(store) {
            return Vec::new();
        }
        let prefix = match status {
            Some(status) => with_status(project, store.id, status),
            None => key(Index::StoreFiles, project, store.id),
        };
        self.page_of(project, prefix, window)
    }

    /// The originals of a file in a store, oldest first, without those that were replaced.
    pub fn originals(&self, store: &Item, file: ItemId) -> Vec<Item> {
        let entries = self
            .bulk
            .entries(originals(&store.project, store.id, file).all());
        entries
            .filter_map(|entry| self.item(&store.project, last_id(entry)))
            .filter(|original| !self.is_retired(original))
            .collect()
    }

    /// The latest change of a document's attributes.
    pub fn newest_attributes(&self, original: &Item) -> Option<Item> {
        self.children(&original.project, original.id, Class::Attributes)
            .next_back()
    }

    /// The latest [`Kind::Withdrawal`] of a file in a store. It also covers an original that the other site has
    /// added meanwhile.
    pub fn newest_withdrawal(&self, originals: &[Item]) -> Option<Item> {
        let newest = |original: &Item| {
            self.children(&original.project, original.id, Class::Withdrawal)
                .next_back()
        };
        originals
            .iter()
            .filter_map(newest)
            .max_by_key(|item| item.id)
    }

    /// Whether searches leave out the file with these [`State::originals`].
    pub fn is_withdrawn(&self, originals: &[Item]) -> bool {
        self.newest_withdrawal(originals)
            .is_some_and(|item| item.kind == Kind::Withdrawal { is_withdrawn: true })
    }

    /// The item with the current label of a store.
    pub fn store_settings(&self, store: &Item) -> Item {
        let newest = self.owned(store, Class::Settings).next_back();
        newest.unwrap_or_else(|| store.clone())
    }

    /// The reading that counts: the newest with passages, or else the original.
    pub fn current_reading(&self, original: &Item) -> Item {
        self.children(&original.project, original.id, Class::Document)
            .rfind(|reading| Status::of(self.ending(reading).as_ref()) == Status::Completed)
            .unwrap_or_else(|| original.clone())
    }

    /// What can be searched in a store, by the ids of its files.
    pub fn searchable<'a>(
        &'a self,
        store: &'a Item,
        after_file: Option<ItemId>,
    ) -> impl Iterator<Item = Searchable> {
        let project = &store.project;
        let completed = with_status(project, store.id, Status::Completed);
        let is_visible = self.item(project, store.id).is_some();
        let files = self.bulk.entries(index::span(completed, .., after_file));
        files
            .take_while(move |_| is_visible)
            .filter_map(move |file| {
                let summary = self.stored_summary(project, store.id, last_id(file));
                self.find_searchable(project, summary.searchable?)
            })
    }

    /// Finds one by its id and that of its passages, unless a part of it is gone.
    pub fn find_searchable(
        &self,
        project: &ProjectId,
        [id, passages]: [ItemId; 2],
    ) -> Option<Searchable> {
        let passages = self.whole_item(project, passages)?;
        let reading = self.item(project, *passages.owners.last()?)?;
        let attributes = match id == reading.id {
            true => None,
            false => Some(self.whole_item(project, xor(id, reading.id))?),
        };
        Some(Searchable {
            reading,
            passages,
            attributes,
        })
    }

    pub(super) fn index_in_store(&mut self, item: &Item, is_here: bool) {
        let project = &item.project;
        match (&item.kind, &item.owners[..]) {
            (Kind::Store, _) => self.clear_unused_changes(project, item.id),
            (Kind::File { .. }, _) => {
                let documents = self.children(project, item.id, Class::Document);
                for store in documents
                    .map(|document| document.owners[0])
                    .collect::<Vec<_>>()
                {
                    self.refresh_summary(project, store, item.id);
                }
            }
            (Kind::Document, &[store, file]) => {
                self.bulk
                    .mark(originals(project, store, file).id(item.id.0.0), is_here);
                self.refresh_summary(project, store, file);
            }
            (Kind::Document | Kind::Passages | Kind::Failure, &[store, file, _, ..]) => {
                if item.kind == Kind::Passages {
                    let bytes = item.bytes as i64;
                    self.bulk.add(
                        counter(project, store, BYTES),
                        if is_here { bytes } else { -bytes },
                    );
                }
                self.refresh_summary(project, store, file);
            }
            (
                Kind::Attributes | Kind::Replacement | Kind::Withdrawal { .. },
                &[store, file, ..],
            ) => {
                self.refresh_own_summary(project, store, file);
            }
            _ => {}
        }
    }

    /// The file comes before those that it replaces, so that no search misses both.
    fn refresh_summary(&mut self, project: &ProjectId, store: ItemId, file: ItemId) {
        for file in [vec![file], self.replaced_files(project, file)].concat() {
            self.refresh_own_summary(project, store, file);
        }
    }

    fn refresh_own_summary(&mut self, project: &ProjectId, store: ItemId, file: ItemId) {
        let old = self.stored_summary(project, store, file);
        let new = self.summarize(project, store, file);
        if old == new {
            return;
        }
        let key = key(Index::StoreFiles, project, store).id(file.0.0);
        match new == Summary::default() {
            true => self.bulk.unset(key),
            false => self.bulk.set(key, &new.to_value()),
        }
        for status in Status::ALL {
            let [before, now] = [&old, &new].map(|summary| summary.counts[status as usize]);
            if before != now {
                self.bulk
                    .mark(with_status(project, store, status).id(file.0.0), now > 0);
                self.bulk
                    .add(counter(project, store, status as u8), now - before);
            }
        }
        if old.searchable != new.searchable {
            let files = i64::from(new.searchable.is_some()) - i64::from(old.searchable.is_some());
            let bytes = new.searchable_bytes - old.searchable_bytes;
            self.bulk.add(counter(project, store, SEARCHABLE), files);
            self.bulk
                .add(counter(project, store, SEARCHABLE_BYTES), bytes);
            self.log_change(project, store, file, old.searchable, new.searchable);
        }
    }

    fn stored_summary(&self, project: &ProjectId, store: ItemId, file: ItemId) -> Summary {
        let value = self
            .bulk
            .value(&key(Index::StoreFiles, project, store).id(file.0.0));
        value
            .map(|value| Summary::from_value(&value))
            .unwrap_or_default()
    }

    /// Of several originals, searches use the first one that is completed.
    fn summarize(&self, project: &ProjectId, store: ItemId, file: ItemId) -> Summary {
        let mut summary = Summary::default();
        if !self.is_whole(project, file) {
            return summary;
        }
        let entries = self.bulk.entries(originals(project, store, file).all());
        let all = entries.filter_map(|entry| self.whole_item(project, last_id(entry)));
        let current = Vec::from_iter(all.filter(|original| !self.is_retired(original)));
        let is_withdrawn = self.is_withdrawn(&current);
        for original in current {
            let reading = self.current_reading(&original);
            let ending = self.ending(&reading);
            let status = Status::of(ending.as_ref());
            summary.counts[status as usize] += 1;
            if let (Status::Completed, Some(passages), None) = (status, ending, summary.searchable)
                && !is_withdrawn
            {
                let found = Searchable {
                    reading,
                    passages,
                    attributes: self.newest_attributes(&original),
                };
                summary.searchable = Some([found.id(), found.passages.id]);
                summary.searchable_bytes = found.passages.bytes as i64;
            }
        }
        summary
    }
}

fn xor(one: ItemId, other: ItemId) -> ItemId {
    item_id(one.0.0 ^ other.0.0)
}

fn originals(project: &ProjectId, store: ItemId, file: ItemId) -> Key {
    key(Index::Originals, project, store).id(file.0.0)
}

fn with_status(project: &ProjectId, store: ItemId, status: Status) -> Key {
    key(Index::StoreStatus, project, store).bytes(&[status as u8])
}

fn counter(project: &ProjectId, store: ItemId, which: u8) -> Key {
    key(Index::StoreCounts, project, store).bytes(&[which])
}
