//! Scans a key range from both ends, merging the overlay with the disk.

use std::collections::btree_map;
use std::ops::Bound;

use bytes::Bytes;

use super::{BulkRowTable, KeyRange, OverlayEntry, ScanDirection, TableEntry, TableEntryIter};

pub(super) struct KeyRangeScan<'a> {
    bulk: &'a BulkRowTable,
    range: KeyRange,
    /// One for each [`ScanDirection`]. Each is opened when it is first read.
    cursors: [Option<ScanCursor<'a>>; 2],
    /// The key that each cursor returned last. The other cursor stops there.
    last_keys: [Option<Bytes>; 2],
}

/// Reads from one end of the range.
struct ScanCursor<'a> {
    overlay: btree_map::Range<'a, Bytes, OverlayEntry>,
    next_in_overlay: Option<(&'a Bytes, &'a OverlayEntry)>,
    disk: Option<TableEntryIter<'a>>,
    next_on_disk: Option<TableEntry>,
}

impl<'a> KeyRangeScan<'a> {
    pub fn new(bulk: &'a BulkRowTable, range: KeyRange) -> Self {
        Self {
            bulk,
            range,
            cursors: [None, None],
            last_keys: [None, None],
        }
    }

    fn read(&mut self, direction: ScanDirection) -> Option<TableEntry> {
        if self.range.is_empty() {
            return None;
        }
        let side = direction as usize;
        let open = || ScanCursor::new(self.bulk, &self.range, direction);
        let entry = self.cursors[side]
            .get_or_insert_with(open)
            .read(direction)?;
        let limit = self.last_keys[1 - side].as_ref();
        if limit.is_some_and(|limit| !direction.precedes(&entry.key, limit)) {
            return None;
        }
        self.last_keys[side] = Some(entry.key.clone());
        Some(entry)
    }
}

impl Iterator for KeyRangeScan<'_> {
    type Item = TableEntry;

    fn next(&mut self) -> Option<TableEntry> {
        self.read(ScanDirection::Ascending)
    }
}

impl DoubleEndedIterator for KeyRangeScan<'_> {
    fn next_back(&mut self) -> Option<TableEntry> {
        self.read(ScanDirection::Descending)
    }
}

impl<'a> ScanCursor<'a> {
    fn new(bulk: &'a BulkRowTable, range: &KeyRange, direction: ScanDirection) -> Self {
        let bounds = (
            Bound::Included(&range.start[..]),
            Bound::Excluded(&range.end[..]),
        );
        let disk = bulk.disk.as_ref();
        Self {
            overlay: bulk.overlay.range::<[u8], _>(bounds),
            next_in_overlay: None,
            disk: disk.map(|disk| disk.entries(range.clone(), direction)),
            next_on_disk: None,
        }
    }

    fn read(&mut self, direction: ScanDirection) -> Option<TableEntry> {
        loop {
            if self.next_on_disk.is_none() {
                self.next_on_disk = self.disk.as_mut().and_then(Iterator::next);
            }
            self.next_in_overlay = self.next_in_overlay.or_else(|| match direction {
                ScanDirection::Ascending => self.overlay.next(),
                ScanDirection::Descending => self.overlay.next_back(),
            });

            let stored = self.next_on_disk.as_ref();
            let overlay_entry = self.next_in_overlay.take_if(|(key, _)| {
                stored.is_none_or(|stored| !direction.precedes(&stored.key, key))
            });
            let Some((key, change)) = overlay_entry else {
                return self.next_on_disk.take();
            };
            self.next_on_disk.take_if(|stored| stored.key == *key);
            if let Some(value) = change.value.clone() {
                let key = key.clone();
                return Some(TableEntry { key, value });
            }
        }
    }
}
