//! Reads a span of keys from both ends, merging the overlay with the disk.

use std::collections::btree_map;
use std::ops::Bound;

use bytes::Bytes;

use super::{Bulk, Direction, Entries, Entry, Recent, Span};

pub(super) struct Scan<'a> {
    bulk: &'a Bulk,
    span: Span,
    /// By [`Direction`]. Each is opened when it is first read.
    ends: [Option<End<'a>>; 2],
    /// The key that each end returned last. The other end stops there.
    reached: [Option<Bytes>; 2],
}

struct End<'a> {
    overlay: btree_map::Range<'a, Bytes, Recent>,
    next_recent: Option<(&'a Bytes, &'a Recent)>,
    disk: Option<Entries<'a>>,
    next_stored: Option<Entry>,
}

impl<'a> Scan<'a> {
    pub fn new(bulk: &'a Bulk, span: Span) -> Self {
        Self {
            bulk,
            span,
            ends: [None, None],
            reached: [None, None],
        }
    }

    fn read(&mut self, direction: Direction) -> Option<Entry> {
        if self.span.is_empty() {
            return None;
        }
        let side = direction as usize;
        let open = || End::new(self.bulk, &self.span, direction);
        let entry = self.ends[side].get_or_insert_with(open).read(direction)?;
        let limit = self.reached[1 - side].as_ref();
        if limit.is_some_and(|limit| !direction.precedes(&entry.key, limit)) {
            return None;
        }
        self.reached[side] = Some(entry.key.clone());
        Some(entry)
    }
}

impl Iterator for Scan<'_> {
    type Item = Entry;

    fn next(&mut self) -> Option<Entry> {
        self.read(Direction::Up)
    }
}

impl DoubleEndedIterator for Scan<'_> {
    fn next_back(&mut self) -> Option<Entry> {
        self.read(Direction::Down)
    }
}

impl<'a> End<'a> {
    fn new(bulk: &'a Bulk, span: &Span, direction: Direction) -> Self {
        let bounds = (
            Bound::Included(&span.start[..]),
            Bound::Excluded(&span.end[..]),
        );
        let disk = bulk.disk.as_ref();
        Self {
            overlay: bulk.overlay.range::<[u8], _>(bounds),
            next_recent: None,
            disk: disk.map(|disk| disk.entries(span.clone(), direction)),
            next_stored: None,
        }
    }

    fn read(&mut self, direction: Direction) -> Option<Entry> {
        loop {
            if self.next_stored.is_none() {
                self.next_stored = self.disk.as_mut().and_then(Iterator::next);
            }
            self.next_recent = self.next_recent.or_else(|| match direction {
                Direction::Up => self.overlay.next(),
                Direction::Down => self.overlay.next_back(),
            });

            let stored = self.next_stored.as_ref();
            let due = self.next_recent.take_if(|(key, _)| {
                stored.is_none_or(|stored| !direction.precedes(&stored.key, key))
            });
            let Some((key, recent)) = due else {
                return self.next_stored.take();
            };
            self.next_stored.take_if(|stored| stored.key == *key);
            if let Some(value) = recent.value.clone() {
                let key = key.clone();
                return Some(Entry { key, value });
            }
        }
    }
}
