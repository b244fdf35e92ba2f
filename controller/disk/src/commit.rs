//! Reads one commit of the database, and verifies what it reads.
//!
//! redb verifies its pages only in a pass over the whole file. So every entry proves its own key: a row contains its
//! id, and an index entry ends with a checksum. A lookup that a damaged key has misled ends beside that key, or between
//! keys that do not enclose the target. Therefore each lookup checks the entries on both sides before it reports that
//! something is absent.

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
use izar_tables::{
    DatabaseSnapshotReader, EncodedTableKey, KeyRange, ScanDirection, TableEntry, TableEntryIter,
    is_index_key,
};
use redb::{
    AccessGuard, Cursor, Database, ReadOnlyTable, ReadTransaction, ReadableTable, TableDefinition,
};

pub const ROWS_TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
/// All indexes. Version 0.1.0 ignores this table.
pub const SECONDARY_INDEX_TABLE: TableDefinition<'_, &[u8], &[u8]> =
    TableDefinition::new("derived");

/// Key gaps that are cached: a few for each busy project.
const MAX_CACHED_EMPTY_KEY_RANGES: usize = 4096;

type RawBytes = &'static [u8];

/// The open database, which the store and all its readers share.
#[derive(Debug)]
pub struct StateDatabase {
    pub database: Database,
    pub path: PathBuf,
    /// Computes a row's key from its value.
    pub row_key_of: fn(&[u8]) -> Result<Vec<u8>>,
    /// Why the state could not read something that it needed.
    pub read_failure: OnceLock<String>,
    /// The commits that are being read, oldest first.
    pub open_commits: Mutex<Vec<OpenReadTransaction>>,
}

/// A commit that is being read, for as long as its reader lives.
#[derive(Debug)]
pub struct OpenReadTransaction {
    opened_at: Instant,
    reader: Weak<VerifyingReadTransaction>,
}

/// A read transaction on one commit, which verifies every entry that it returns.
pub struct VerifyingReadTransaction {
    rows: ReadOnlyTable<RawBytes, RawBytes>,
    indexes: ReadOnlyTable<RawBytes, RawBytes>,
    /// A negative cache: pairs of keys with nothing between them. Ids grow with time, so most lookups of a new one end
    /// in a gap that is known.
    key_gaps: Mutex<BTreeMap<Bytes, Bytes>>,
    state_db: Arc<StateDatabase>,
}

/// An iterator over the entries of a key range. It ends after an error.
pub struct VerifyingRangeScan<'a> {
    commit: &'a VerifyingReadTransaction,
    range: KeyRange,
    direction: ScanDirection,
    position: Option<RangeScanCursor<'a>>,
    has_ended: bool,
}

struct RangeScanCursor<'a> {
    cursor: Cursor<'a, RawBytes, RawBytes>,
    /// The last key that the cursor has passed.
    last_key: Bytes,
}

/// The value of an index entry as it is stored.
pub fn with_checksum(key: &[u8], value: &[u8]) -> Vec<u8> {
    [value, &checksum(key, value)].concat()
}

/// The reverse of [`with_checksum`]; `None` if the key or the value has changed.
pub fn strip_checksum<'a>(key: &[u8], stored: &'a [u8]) -> Option<&'a [u8]> {
    let (value, stored_checksum) = stored.split_last_chunk()?;
    (checksum(key, value) == *stored_checksum).then_some(value)
}

fn checksum(key: &[u8], value: &[u8]) -> [u8; 4] {
    (wire::checksum(key) ^ !wire::checksum(value).rotate_left(1)).to_be_bytes()
}

impl StateDatabase {
    /// Since when the oldest commit is being read.
    pub fn oldest_read_since(&self) -> Option<Instant> {
        self.open_commits().first().map(|commit| commit.opened_at)
    }

    fn open_commits(&self) -> MutexGuard<'_, Vec<OpenReadTransaction>> {
        let mut open_commits = self.open_commits.lock().expect("no panic while it is held");
        open_commits.retain(|commit| commit.reader.strong_count() > 0);
        open_commits
    }
}

impl VerifyingReadTransaction {
    pub fn new(state_db: Arc<StateDatabase>, transaction: &ReadTransaction) -> Result<Arc<Self>> {
        let commit = Arc::new(Self {
            rows: transaction.open_table(ROWS_TABLE)?,
            indexes: transaction.open_table(SECONDARY_INDEX_TABLE)?,
            key_gaps: Mutex::default(),
            state_db,
        });
        let open_commit = OpenReadTransaction {
            opened_at: Instant::now(),
            reader: Arc::downgrade(&commit),
        };
        commit.state_db.open_commits().push(open_commit);
        Ok(commit)
    }

    pub fn get(&self, key: &EncodedTableKey) -> Result<Option<Bytes>> {
        let range = KeyRange {
            start: key.0.clone(),
            end: [&key.0[..], &[0]].concat(),
        };
        let found = self
            .scan(range, ScanDirection::Ascending)
            .next()
            .transpose()?;
        Ok(found.map(|entry| entry.value))
    }

    pub fn scan(&self, range: KeyRange, direction: ScanDirection) -> VerifyingRangeScan<'_> {
        VerifyingRangeScan {
            has_ended: range.is_empty() || self.is_in_gap(&range),
            commit: self,
            range,
            direction,
            position: None,
        }
    }

    /// What every error of a read begins with.
    pub fn damage_message(&self) -> String {
        let path = self.state_db.path.display();
        format!("{path} is damaged or unreadable; see docs/operating.md#damage")
    }

    /// Panics on an error, and makes the store refuse all further writes.
    fn unwrap_or_poison<T>(&self, read: Result<T>) -> T {
        read.unwrap_or_else(|error| {
            let failure = self
                .state_db
                .read_failure
                .get_or_init(|| format!("{error:#}"));
            panic!("{failure}")
        })
    }

    fn key_gaps(&self) -> MutexGuard<'_, BTreeMap<Bytes, Bytes>> {
        self.key_gaps.lock().expect("no panic while it is held")
    }

    fn is_in_gap(&self, range: &KeyRange) -> bool {
        let below = (Bound::Unbounded, Bound::Excluded(&range.start[..]));
        let gaps = self.key_gaps();
        let nearest = gaps.range::<[u8], _>(below).next_back();
        nearest.is_some_and(|(_, high)| range.end[..] <= high[..])
    }

    fn cache_gap(&self, low: Bytes, high: Bytes) {
        let mut gaps = self.key_gaps();
        if gaps.len() >= MAX_CACHED_EMPTY_KEY_RANGES {
            gaps.clear();
        }
        gaps.insert(low, high);
    }

    fn verify_entry(
        &self,
        found: Option<(AccessGuard<'_, RawBytes>, AccessGuard<'_, RawBytes>)>,
    ) -> Result<Option<TableEntry>> {
        let Some((key, value)) = found else {
            return Ok(None);
        };
        let key = key.value();
        let mut value = value.value();
        if is_index_key(key) {
            value = strip_checksum(key, value).context("an index entry has changed")?;
        } else {
            ensure!(
                (self.state_db.row_key_of)(value)? == key,
                "a key has changed"
            );
        }
        Ok(Some(TableEntry {
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
        }))
    }
}

impl DatabaseSnapshotReader for VerifyingReadTransaction {
    fn value(&self, key: &EncodedTableKey) -> Option<Bytes> {
        self.unwrap_or_poison(self.get(key))
    }

    fn entries(&self, range: KeyRange, direction: ScanDirection) -> TableEntryIter<'_> {
        Box::new(
            self.scan(range, direction)
                .map(|read| self.unwrap_or_poison(read)),
        )
    }
}

impl fmt::Debug for VerifyingReadTransaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.state_db.path.display())
    }
}

impl VerifyingRangeScan<'_> {
    fn read_next(&mut self) -> Result<Option<TableEntry>> {
        let Some(RangeScanCursor { cursor, last_key }) = &mut self.position else {
            return self.seek();
        };
        let found = self.commit.verify_entry(match self.direction {
            ScanDirection::Ascending => cursor.next()?,
            ScanDirection::Descending => cursor.prev()?,
        })?;
        if let Some(TableEntry { key, .. }) = &found {
            ensure!(
                self.direction.precedes(last_key, key),
                "keys are out of order"
            );
            *last_key = key.clone();
        }
        Ok(found.filter(|entry| self.range.contains(&entry.key)))
    }

    /// Finds the first entry.
    fn seek(&mut self) -> Result<Option<TableEntry>> {
        let commit = self.commit;
        let (table, table_range) = if is_index_key(&self.range.start) {
            (&commit.indexes, KeyRange::indexes())
        } else {
            (&commit.rows, KeyRange::rows())
        };
        let target = match self.direction {
            ScanDirection::Ascending => &self.range.start[..],
            ScanDirection::Descending => &self.range.end[..],
        };
        let mut cursor = table.lower_bound(Bound::Included(target))?;
        let (below, above) = match self.direction {
            ScanDirection::Ascending => (cursor.peek_prev()?, cursor.next()?),
            ScanDirection::Descending => {
                let above = cursor.peek_next()?;
                (cursor.prev()?, above)
            }
        };
        let below = commit.verify_entry(below)?;
        let above = commit.verify_entry(above)?;
        let is_enclosed = below.as_ref().is_none_or(|entry| &entry.key[..] < target)
            && above.as_ref().is_none_or(|entry| target <= &entry.key[..]);
        ensure!(is_enclosed, "keys are out of order");

        let mut neighbours = below.iter().chain(&above);
        if let Some(first) = neighbours.find(|entry| self.range.contains(&entry.key)) {
            self.position = Some(RangeScanCursor {
                cursor,
                last_key: first.key.clone(),
            });
            return Ok(Some(first.clone()));
        }
        commit.cache_gap(
            below.map_or(table_range.start.into(), |entry| entry.key),
            above.map_or(table_range.end.into(), |entry| entry.key),
        );
        Ok(None)
    }
}

impl Iterator for VerifyingRangeScan<'_> {
    type Item = Result<TableEntry>;

    fn next(&mut self) -> Option<Result<TableEntry>> {
        if self.has_ended {
            return None;
        }
        // redb panics on some damaged pages.
        let read = catch_unwind(AssertUnwindSafe(|| self.read_next()))
            .unwrap_or_else(|_| Err(anyhow!("a page is malformed")));
        self.has_ended = !matches!(read, Ok(Some(_)));
        read.with_context(|| self.commit.damage_message())
            .transpose()
    }
}
