//! Rows that grow without bound, and the indexes that are derived from them.
//!
//! They form one ordered map: the changes that are not durable yet (the overlay), on top of the newest
//! commit on disk. Without a store, everything stays in the overlay. A read gives the same result
//! wherever the entry is, so `apply` does not depend on when a member flushes.
//!
//! Indexes are local: no digest, backup or peer sees them. They must be a function of the rows,
//! because any member may build them anew (`izar-disk`). Only `items/stores/changes` has a history.
//!
//! Reads do not return errors. No caller could continue without its row, so damage panics, and the
//! store then refuses to write, which ends the process.
//!
//! Uses only `izar-common`. It sees the database only as a [`Commit`].
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use izar_common::id::TenantId;
use izar_common::wire::{self, Wire};

pub use commit::{Commit, Direction, Entries};
pub use key::{Entry, Index, Key, Span, is_derived};

mod commit;
mod key;
mod scan;
pub mod sums;

/// The layout of the indexes. Raise it with any change to them; the next start rebuilds them.
pub const VERSION: u32 = 4;

/// The position of a change whose log entry is still being applied.
const UNFINISHED: u64 = u64::MAX;

/// Frames of rows have the types from here on. A row's key begins with the distance from it.
pub const FIRST_TYPE: u16 = 0x100;

/// Encodes changed rows, and passes them on to the store.
pub trait Journal<T> {
    /// Returns the row's key and frame.
    fn saved(&mut self, item: &T) -> (Key, Bytes);
    fn deleted(&mut self, item: &T) -> Key;
}

/// The map. A clone copies only the overlay, which the keeper's queue bounds.
#[derive(Debug, Clone, Default)]
pub struct Bulk {
    disk: Option<Arc<dyn Commit>>,
    overlay: BTreeMap<Bytes, Recent>,
    /// The keys whose position is [`UNFINISHED`].
    unfinished: Vec<Bytes>,
}

#[derive(Debug, Clone)]
struct Recent {
    /// Index of the log entry that made the change.
    position: u64,
    /// `None` hides what the disk has.
    value: Option<Bytes>,
}

impl Bulk {
    pub fn get<T: Wire>(&self, key: &Key) -> Option<T> {
        self.value(key).map(|frame| decode(&frame))
    }

    pub fn rows<T: Wire>(&self, span: Span) -> impl DoubleEndedIterator<Item = T> + use<'_, T> {
        self.entries(span).map(|entry| decode(&entry.value))
    }

    /// Adds or replaces a row.
    pub fn save<T>(&mut self, journal: &mut impl Journal<T>, item: &T) {
        let (key, frame) = journal.saved(item);
        self.write(key, Some(frame));
    }

    pub fn delete<T>(&mut self, journal: &mut impl Journal<T>, item: &T) {
        self.unset(journal.deleted(item));
    }

    pub fn value(&self, key: &Key) -> Option<Bytes> {
        if let Some(recent) = self.overlay.get(&key.0[..]) {
            return recent.value.clone();
        }
        self.disk.as_ref()?.value(key)
    }

    pub fn has(&self, key: &Key) -> bool {
        self.value(key).is_some()
    }

    pub fn entries(&self, span: Span) -> impl DoubleEndedIterator<Item = Entry> + use<'_> {
        scan::Scan::new(self, span)
    }

    /// Adds or replaces an entry of an index.
    pub fn set(&mut self, key: Key, value: &[u8]) {
        self.write(key, Some(Bytes::copy_from_slice(value)));
    }

    pub fn unset(&mut self, key: Key) {
        self.write(key, None);
    }

    /// Adds or removes an entry that has no value.
    pub fn mark(&mut self, key: Key, is_present: bool) {
        self.write(key, is_present.then(Bytes::new));
    }

    /// Reads a counter.
    pub fn count(&self, key: &Key) -> u64 {
        self.value(key).map_or(0, |value| key::number(&value))
    }

    /// Changes a counter. One that reaches zero leaves no entry.
    pub fn add(&mut self, key: Key, change: i64) {
        match self.count(&key).saturating_add_signed(change) {
            0 => self.unset(key),
            count => self.set(key, &count.to_be_bytes()),
        }
    }

    /// Changes what a tenant's bulk rows count against its limit.
    pub fn charge(&mut self, tenant: &TenantId, bytes: i64) {
        self.add(Index::Bytes.key().name(tenant.as_str()), bytes);
    }

    pub fn charged(&self, tenant: &TenantId) -> u64 {
        self.count(&Index::Bytes.key().name(tenant.as_str()))
    }

    /// Ends the log entry at `position`. Returns its changes to indexes, if a store needs them.
    pub fn finish(&mut self, position: u64) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let mut derived = Vec::new();
        for key in self.unfinished.drain(..) {
            let recent = self.overlay.get_mut(&key).expect("it is not durable");
            recent.position = position;
            if is_derived(&key) {
                derived.push((key.to_vec(), recent.value.as_deref().map(<[u8]>::to_vec)));
            }
        }
        derived
    }

    /// Reads from a newer commit, which has all changes through `applied`.
    pub fn advance(&mut self, disk: Arc<dyn Commit>, applied: u64) {
        self.disk = Some(disk);
        self.overlay.retain(|_, recent| recent.position > applied);
    }

    fn write(&mut self, key: Key, value: Option<Bytes>) {
        let key = Bytes::from(key.0);
        if self.disk.is_none() && value.is_none() {
            self.overlay.remove(&key);
            return;
        }
        let position = UNFINISHED;
        let old = self.overlay.insert(key.clone(), Recent { position, value });
        if self.disk.is_some() && old.is_none_or(|old| old.position != UNFINISHED) {
            self.unfinished.push(key);
        }
    }
}

/// Decodes a frame that was encoded in this process, or checked when it was read.
pub fn decode<T: Wire>(frame: &[u8]) -> T {
    wire::decode(frame).expect("the row was checked").0
}
