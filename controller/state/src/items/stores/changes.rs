//! The latest changes to what can be searched in a store, which a search index follows.
//!
//! This log is local: it begins anew when the indexes are rebuilt, and `apply` decides nothing by it. A
//! cursor has a fingerprint of the store's contents, so one from another log is recognized.

use izar_common::blob;
use izar_common::id::{ItemId, ProjectId};
use serde::{Deserialize, Serialize};

use super::{SEARCHABLE, Searchable, counter};
use crate::State;
use crate::bulk::Index;
use crate::items::Item;
use crate::items::index::{item_id, key, pack, unpack};

/// A store keeps as many changes as it has searchable files, within these limits. Whoever has missed
/// more compares the whole list, which then costs less than applying what was missed.
const FEWEST: u64 = if cfg!(test) { 8 } else { 256 };
const MOST: u64 = 65_536;

/// A position in the changes of a store. The default is the empty store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The number of changes before it.
    pub sequence: u64,
    /// A fingerprint of all that was searchable then.
    pub sum: u64,
}

/// A new reading of a file, or a change of its attributes, is a removal followed by an addition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Added(Box<Searchable>),
    /// With its [`Searchable::id`].
    Removed {
        file: ItemId,
        id: ItemId,
    },
}

/// Which changes a store has. Each is an entry under the sequence of the cursor before it.
struct Log {
    first: u64,
    end: Cursor,
}

impl Cursor {
    fn advance(&mut self, id: u128, passages: u128) {
        self.sequence += 1;
        self.sum ^= blob::hash(&pack([id, passages])).short();
    }
}

impl State {
    /// Up to `limit` changes after a cursor, and the cursor after them; `None` if it is not valid here.
    /// Additions of what is gone by now are left out.
    pub fn store_changes(
        &self,
        store: &Item,
        since: Cursor,
        limit: usize,
    ) -> Option<(Vec<Change>, Cursor)> {
        let project = &store.project;
        let end = self.store_cursor(store);
        let mut changes = Vec::new();
        let mut cursor = since;
        for _ in 0..limit {
            if cursor == end {
                break;
            }
            let key = key(Index::StoreChanges, project, store.id).number(cursor.sequence);
            let [sum, is_added, file, id, passages] = unpack(&self.bulk.value(&key)?);
            if sum != u128::from(cursor.sum) {
                return None;
            }
            cursor.advance(id, passages);
            if is_added == 0 {
                changes.push(Change::Removed {
                    file: item_id(file),
                    id: item_id(id),
                });
            } else if let Some(added) = self.find_searchable(project, [id, passages].map(item_id)) {
                changes.push(Change::Added(Box::new(added)));
            }
        }
        Some((changes, cursor))
    }

    pub(super) fn store_cursor(&self, store: &Item) -> Cursor {
        self.change_log(&store.project, store.id).end
    }

    /// Notes that a file has another reading with its passages, or none.
    pub(super) fn log_change(
        &mut self,
        project: &ProjectId,
        store: ItemId,
        file: ItemId,
        old: Option<[ItemId; 2]>,
        new: Option<[ItemId; 2]>,
    ) {
        let prefix = key(Index::StoreChanges, project, store);
        let Log { mut first, mut end } = self.change_log(project, store);
        for (is_added, ids) in [(0, old), (1, new)] {
            if let Some([id, passages]) = ids {
                let value = pack([end.sum.into(), is_added, file.0.0, id.0.0, passages.0.0]);
                self.bulk.set(prefix.clone().number(end.sequence), &value);
                end.advance(id.0.0, passages.0.0);
            }
        }

        let files = self.bulk.count(&counter(project, store, SEARCHABLE));
        while end.sequence - first > files.clamp(FEWEST, MOST) {
            self.bulk.unset(prefix.clone().number(first));
            first += 1;
        }
        self.bulk.set(
            prefix,
            &pack([first, end.sequence, end.sum].map(u128::from)),
        );
        self.clear_unused_changes(project, store);
    }

    /// Removes the log once the store and its files are gone. It has shrunk with them.
    pub(super) fn clear_unused_changes(&mut self, project: &ProjectId, store: ItemId) {
        if self.is_whole(project, store)
            || self.bulk.count(&counter(project, store, SEARCHABLE)) > 0
        {
            return;
        }
        let prefix = key(Index::StoreChanges, project, store);
        let log = self.change_log(project, store);
        for sequence in log.first..log.end.sequence {
            self.bulk.unset(prefix.clone().number(sequence));
        }
        self.bulk.unset(prefix);
    }

    fn change_log(&self, project: &ProjectId, store: ItemId) -> Log {
        let value = self.bulk.value(&key(Index::StoreChanges, project, store));
        let numbers = value.map_or([0; 3], |value| unpack(&value));
        let [first, sequence, sum] = numbers.map(|number| number as u64);
        Log {
            first,
            end: Cursor { sequence, sum },
        }
    }
}
