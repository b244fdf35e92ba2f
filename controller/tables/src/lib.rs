//! Rows that grow without bound, and the indexes that are derived from them.
//!
//! They form one ordered key-value map: the changes that are not durable yet (the overlay, like a memtable), on top of
//! the newest commit on disk. Without a store, everything stays in the overlay. A read gives the same result wherever
//! the entry is, so `apply` does not depend on when a member flushes.
//!
//! Indexes are local: no digest, backup or peer sees them. They must be a function of the rows, because any member may
//! build them anew (`izar-disk`). Only `items/knowledge_bases/changes` has a history.
//!
//! Reads do not return errors. No caller could continue without its row, so damage panics, and the
//! store then refuses to write, which ends the process.
//!
//! Uses only `izar-common`. It sees the database only as a [`DatabaseSnapshotReader`].
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use izar_common::id::TenantId;
use izar_common::wire::{self, WireMessage};

pub use commit::{DatabaseSnapshotReader, ScanDirection, TableEntryIter};
pub use key::{EncodedTableKey, KeyRange, SecondaryIndexKind, TableEntry, is_index_key};

mod commit;
mod key;
mod scan;
pub mod sums;

/// The layout of the indexes. Raise it with any change to them; the next start rebuilds them.
pub const INDEX_LAYOUT_VERSION: u32 = 4;

/// The position of a change whose log entry is still being applied.
const PENDING_LOG_POSITION: u64 = u64::MAX;

/// The first wire type of rows. A row's key begins with the offset of its type from this one.
pub const FIRST_ROW_WIRE_TYPE: u16 = 0x100;

/// Encodes changed rows, and passes them on to the store.
pub trait RowJournal<T> {
    /// Returns the row's key and frame.
    fn record_save(&mut self, row: &T) -> (EncodedTableKey, Bytes);
    fn record_delete(&mut self, row: &T) -> EncodedTableKey;
}

/// The ordered map of bulk rows and indexes. A clone copies only the overlay, which the state flusher's queue bounds.
#[derive(Debug, Clone, Default)]
pub struct BulkRowTable {
    disk: Option<Arc<dyn DatabaseSnapshotReader>>,
    overlay: BTreeMap<Bytes, OverlayEntry>,
    /// The keys whose position is [`PENDING_LOG_POSITION`].
    pending_keys: Vec<Bytes>,
}

#[derive(Debug, Clone)]
struct OverlayEntry {
    /// Index of the log entry that made the change.
    position: u64,
    /// `None` is a tombstone: it hides what the disk has.
    value: Option<Bytes>,
}

impl BulkRowTable {
    pub fn get<T: WireMessage>(&self, key: &EncodedTableKey) -> Option<T> {
        self.value(key).map(|frame| decode(&frame))
    }

    pub fn rows<T: WireMessage>(
        &self,
        range: KeyRange,
    ) -> impl DoubleEndedIterator<Item = T> + use<'_, T> {
        self.entries(range).map(|entry| decode(&entry.value))
    }

    /// Adds or replaces a row.
    pub fn save<T>(&mut self, journal: &mut impl RowJournal<T>, row: &T) {
        let (key, frame) = journal.record_save(row);
        self.write(key, Some(frame));
    }

    pub fn delete<T>(&mut self, journal: &mut impl RowJournal<T>, row: &T) {
        self.unset(journal.record_delete(row));
    }

    pub fn value(&self, key: &EncodedTableKey) -> Option<Bytes> {
        if let Some(change) = self.overlay.get(&key.0[..]) {
            return change.value.clone();
        }
        self.disk.as_ref()?.value(key)
    }

    pub fn has(&self, key: &EncodedTableKey) -> bool {
        self.value(key).is_some()
    }

    pub fn entries(
        &self,
        range: KeyRange,
    ) -> impl DoubleEndedIterator<Item = TableEntry> + use<'_> {
        scan::KeyRangeScan::new(self, range)
    }

    /// Adds or replaces an entry of an index.
    pub fn set(&mut self, key: EncodedTableKey, value: &[u8]) {
        self.write(key, Some(Bytes::copy_from_slice(value)));
    }

    pub fn unset(&mut self, key: EncodedTableKey) {
        self.write(key, None);
    }

    /// Adds or removes an entry that has no value.
    pub fn set_presence(&mut self, key: EncodedTableKey, is_present: bool) {
        self.write(key, is_present.then(Bytes::new));
    }

    /// Reads a counter.
    pub fn count(&self, key: &EncodedTableKey) -> u64 {
        self.value(key)
            .map_or(0, |value| key::decode_counter(&value))
    }

    /// Changes a counter. One that reaches zero leaves no entry.
    pub fn add_to_counter(&mut self, key: EncodedTableKey, change: i64) {
        match self.count(&key).saturating_add_signed(change) {
            0 => self.unset(key),
            count => self.set(key, &count.to_be_bytes()),
        }
    }

    /// Changes what a tenant's bulk rows count against its limit.
    pub fn charge(&mut self, tenant: &TenantId, bytes: i64) {
        self.add_to_counter(
            SecondaryIndexKind::TenantBytes.key().name(tenant.as_str()),
            bytes,
        );
    }

    pub fn charged_bytes(&self, tenant: &TenantId) -> u64 {
        self.count(&SecondaryIndexKind::TenantBytes.key().name(tenant.as_str()))
    }

    /// Ends the log entry at `position`. Returns its changes to indexes, if a store needs them.
    pub fn finish_log_entry(&mut self, position: u64) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let mut index_changes = Vec::new();
        for key in self.pending_keys.drain(..) {
            let change = self.overlay.get_mut(&key).expect("it is not durable");
            change.position = position;
            if is_index_key(&key) {
                index_changes.push((key.to_vec(), change.value.as_deref().map(<[u8]>::to_vec)));
            }
        }
        index_changes
    }

    /// Reads from a newer commit, which has all changes through `applied`.
    pub fn advance_to_commit(&mut self, disk: Arc<dyn DatabaseSnapshotReader>, applied: u64) {
        self.disk = Some(disk);
        self.overlay.retain(|_, change| change.position > applied);
    }

    fn write(&mut self, key: EncodedTableKey, value: Option<Bytes>) {
        let key = Bytes::from(key.0);
        if self.disk.is_none() && value.is_none() {
            self.overlay.remove(&key);
            return;
        }
        let position = PENDING_LOG_POSITION;
        let old = self
            .overlay
            .insert(key.clone(), OverlayEntry { position, value });
        if self.disk.is_some() && old.is_none_or(|old| old.position != PENDING_LOG_POSITION) {
            self.pending_keys.push(key);
        }
    }
}

/// Decodes a frame that was encoded in this process, or checked when it was read.
pub fn decode<T: WireMessage>(frame: &[u8]) -> T {
    wire::decode(frame).expect("the row was checked").0
}
