//! Reads one commit of the database, and checks what it reads.
//!
//! redb verifies its pages only in a pass over the whole file. So every entry vouches for its own key:
//! a row contains its id, and an index entry ends with a checksum. A search that a damaged key has
//! misled ends beside that key, or between keys that do not enclose the wanted one. Therefore each
//! search checks the entries on both sides before it reports that something is absent.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use izar_common::wire;
use izar_tables::{Commit, Direction, Entries, Entry, Key, Span, is_derived};
use redb::{
    AccessGuard, Cursor, Database, ReadOnlyTable, ReadTransaction, ReadableTable, TableDefinition,
};

pub const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
/// All indexes. Version 0.1.0 ignores this table.
pub const DERIVED: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("derived");

/// Gaps that are remembered: a few for each busy project.
const GAP_LIMIT: usize = 4096;

type Raw = &'static [u8];

/// The open database.
#[derive(Debug)]
pub struct Source {
    pub database: Database,
    pub path: PathBuf,
    /// Computes a row's key from its value.
    pub key_of: fn(&[u8]) -> Result<Vec<u8>>,
    /// Why the state could not read something that it needed.
    pub failure: OnceLock<String>,
    /// When each commit that is being read was opened, oldest first.
    pub readers: Mutex<Vec<(Instant, Weak<Disk>)>>,
}

/// One commit.
pub struct Disk {
    rows: ReadOnlyTable<Raw, Raw>,
    derived: ReadOnlyTable<Raw, Raw>,
    /// Pairs of keys with nothing between them. Ids grow with time, so most searches for a new one end
    /// in a gap that is known.
    gaps: Mutex<BTreeMap<Bytes, Bytes>>,
    source: Arc<Source>,
}

/// The entries of a span. It ends after an error.
pub struct Scan<'a> {
    disk: &'a Disk,
    span: Span,
    direction: Direction,
    /// With the key that it has passed last.
    cursor: Option<(Cursor<'a, Raw, Raw>, Bytes)>,
    has_ended: bool,
}

/// The value of an index entry as it is stored.
pub fn with_checksum(key: &[u8], value: &[u8]) -> Vec<u8> {
    [value, &checksum(key, value)].concat()
}

/// The reverse of [`with_checksum`]; `None` if the key or the value has changed.
pub fn verified<'a>(key: &[u8], stored: &'a [u8]) -> Option<&'a [u8]> {
    let (value, sum) = stored.split_last_chunk()?;
    (checksum(key, value) == *sum).then_some(value)
}

fn checksum(key: &[u8], value: &[u8]) -> [u8; 4] {
    (wire::checksum(key) ^ !wire::checksum(value).rotate_left(1)).to_be_bytes()
}

impl Source {
    /// Since when the oldest commit is being read.
    pub fn oldest_reader(&self) -> Option<Instant> {
        self.readers().first().map(|(since, _)| *since)
    }

    fn readers(&self) -> MutexGuard<'_, Vec<(Instant, Weak<Disk>)>> {
        let mut readers = self.readers.lock().expect("no panic while it is held");
        readers.retain(|(_, disk)| disk.strong_count() > 0);
        readers
    }
}

impl Disk {
    pub fn new(source: Arc<Source>, transaction: &ReadTransaction) -> Result<Arc<Self>> {
        let disk = Arc::new(Self {
            rows: transaction.open_table(ROWS)?,
            derived: transaction.open_table(DERIVED)?,
            gaps: Mutex::default(),
            source,
        });
        let reader = (Instant::now(), Arc::downgrade(&disk));
        disk.source.readers().push(reader);
        Ok(disk)
    }

    pub fn get(&self, key: &Key) -> Result<Option<Bytes>> {
        let span = Span {
            start: key.0.clone(),
            end: [&key.0[..], &[0]].concat(),
        };
        let found = self.scan(span, Direction::Up).next().transpose()?;
        Ok(found.map(|entry| entry.value))
    }

    pub fn scan(&self, span: Span, direction: Direction) -> Scan<'_> {
        Scan {
            has_ended: span.is_empty() || self.is_in_gap(&span),
            disk: self,
            span,
            direction,
            cursor: None,
        }
    }

    /// What every error of a read begins with.
    pub fn unreadable(&self) -> String {
        let path = self.source.path.display();
        format!("{path} is damaged or unreadable; see docs/damage.md")
    }

    /// Panics on an error, and makes the store refuse all further writes.
    fn or_stop<T>(&self, read: Result<T>) -> T {
        read.unwrap_or_else(|error| {
            let failure = self.source.failure.get_or_init(|| format!("{error:#}"));
            panic!("{failure}")
        })
    }

    fn gaps(&self) -> MutexGuard<'_, BTreeMap<Bytes, Bytes>> {
        self.gaps.lock().expect("no panic while it is held")
    }

    fn is_in_gap(&self, span: &Span) -> bool {
        let below = (Bound::Unbounded, Bound::Excluded(&span.start[..]));
        let gaps = self.gaps();
        let nearest = gaps.range::<[u8], _>(below).next_back();
        nearest.is_some_and(|(_, high)| span.end[..] <= high[..])
    }

    fn note_gap(&self, low: Bytes, high: Bytes) {
        let mut gaps = self.gaps();
        if gaps.len() >= GAP_LIMIT {
            gaps.clear();
        }
        gaps.insert(low, high);
    }

    fn check(
        &self,
        found: Option<(AccessGuard<'_, Raw>, AccessGuard<'_, Raw>)>,
    ) -> Result<Option<Entry>> {
        let Some((key, value)) = found else {
            return Ok(None);
        };
        let (key, mut value) = (key.value(), value.value());
        if is_derived(key) {
            value = verified(key, value).context("an index entry has changed")?;
        } else {
            ensure!((self.source.key_of)(value)? == key, "a key has changed");
        }
        Ok(Some(Entry {
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
        }))
    }
}

impl Commit for Disk {
    fn value(&self, key: &Key) -> Option<Bytes> {
        self.or_stop(self.get(key))
    }

    fn entries(&self, span: Span, direction: Direction) -> Entries<'_> {
        Box::new(self.scan(span, direction).map(|read| self.or_stop(read)))
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.source.path.display())
    }
}

impl Scan<'_> {
    fn read(&mut self) -> Result<Option<Entry>> {
        let Some((cursor, last)) = &mut self.cursor else {
            return self.seek();
        };
        let found = self.disk.check(match self.direction {
            Direction::Up => cursor.next()?,
            Direction::Down => cursor.prev()?,
        })?;
        if let Some(Entry { key, .. }) = &found {
            ensure!(self.direction.precedes(last, key), "keys are out of order");
            *last = key.clone();
        }
        Ok(found.filter(|entry| self.span.contains(&entry.key)))
    }

    /// Finds the first entry.
    fn seek(&mut self) -> Result<Option<Entry>> {
        let disk = self.disk;
        let (table, whole) = match is_derived(&self.span.start) {
            true => (&disk.derived, Span::indexes()),
            false => (&disk.rows, Span::rows()),
        };
        let wanted = match self.direction {
            Direction::Up => &self.span.start[..],
            Direction::Down => &self.span.end[..],
        };
        let mut cursor = table.lower_bound(Bound::Included(wanted))?;
        let (below, above) = match self.direction {
            Direction::Up => (cursor.peek_prev()?, cursor.next()?),
            Direction::Down => {
                let above = cursor.peek_next()?;
                (cursor.prev()?, above)
            }
        };
        let (below, above) = (disk.check(below)?, disk.check(above)?);
        let is_enclosed = below.as_ref().is_none_or(|entry| &entry.key[..] < wanted)
            && above.as_ref().is_none_or(|entry| wanted <= &entry.key[..]);
        ensure!(is_enclosed, "keys are out of order");

        let mut neighbours = below.iter().chain(&above);
        if let Some(first) = neighbours.find(|entry| self.span.contains(&entry.key)) {
            self.cursor = Some((cursor, first.key.clone()));
            return Ok(Some(first.clone()));
        }
        disk.note_gap(
            below.map_or(whole.start.into(), |entry| entry.key),
            above.map_or(whole.end.into(), |entry| entry.key),
        );
        Ok(None)
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        if self.has_ended {
            return None;
        }
        // redb panics on some damaged pages.
        let read = catch_unwind(AssertUnwindSafe(|| self.read()))
            .unwrap_or_else(|_| Err(anyhow!("a page is malformed")));
        self.has_ended = !matches!(read, Ok(Some(_)));
        read.with_context(|| self.disk.unreadable()).transpose()
    }
}
