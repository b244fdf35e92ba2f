//! The Raft log: entries and hard state in redb, with the newest entries in memory as well.
//!
//! Two halves share one database. `Disk` writes the entries and hard state of a ready in one
//! transaction, with an fsync. `Log` is what the raft crate reads. It contains an entry as soon as
//! that is appended, before it is on disk; the crate learns separately what is on disk
//! (`Node::persisted`).
//!
//! **Raft's messages carry no snapshots.** If the log no longer reaches back to what a voter has
//! (`compaction`), the leader tells the voter where the log begins. The voter then takes the state
//! from another member and begins its log there, as a member that lost its disk does (`rejoin`).

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use arc_swap::ArcSwap;
use bytes::BytesMut;
use izar_common::wire::peer::RaftEntry;
use izar_common::wire::{self, Wire};
use izar_common::{descriptors, durable};
use izar_disk::database;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize};

use super::compaction::Held;
use super::{fatal, message};

mod life;
mod retire;

pub use life::{Kept, Promise, begin, lacks, promise, read, read_after};

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const HARD_STATE: &str = "hard_state";
const TRUNCATED: &str = "truncated";
const INCARNATION: &str = "incarnation";
const PURGED: &str = "purged";

/// Bytes of entries that stay in memory after they are on disk, so that followers and the applier
/// rarely read from disk.
const CACHE_BYTES: usize = 16 << 20;
/// redb's own cache. The log is read from disk only for a follower that lags far behind.
const DATABASE_CACHE_BYTES: usize = 16 << 20;
/// How many more bytes of entries a write may drop than it adds. redb reads whatever it removes, and
/// every commit waits meanwhile.
const DROPPED_BYTES: usize = 256 << 10;

/// An entry on disk.
#[derive(Serialize, Deserialize)]
struct StoredEntry(RaftEntry);
impl Wire for StoredEntry {
    const TYPE: u16 = 67;
    const LIMIT: usize = 16 << 20;
}

/// `eraftpb::HardState` on disk.
#[derive(Serialize, Deserialize)]
struct StoredHardState {
    term: u64,
    vote: u64,
    commit: u64,
}
impl Wire for StoredHardState {
    const TYPE: u16 = 68;
    const LIMIT: usize = 64;
}

/// The index and term of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Position {
    pub index: u64,
    pub term: u64,
}
impl Wire for Position {
    const TYPE: u16 = 69;
    const LIMIT: usize = 64;
}

/// As Raft compares the ends of two logs.
impl Ord for Position {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.term, self.index).cmp(&(other.term, other.index))
    }
}
impl PartialOrd for Position {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// How often the node has started on this directory.
#[derive(Serialize, Deserialize)]
struct StoredIncarnation(u64);
impl Wire for StoredIncarnation {
    const TYPE: u16 = 70;
    const LIMIT: usize = 32;
}

/// The log as it was found when it was opened.
#[derive(Debug)]
pub struct Opened {
    pub disk: Disk,
    pub hard_state: HardState,
    /// The last entry that was dropped from the log.
    pub truncated: Position,
    pub last: Position,
    /// The number of this start, counted from 1.
    pub incarnation: u64,
}

/// The half that writes to disk.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    /// Replaced by every purge.
    database: Arc<ArcSwap<Database>>,
    /// Index of the last entry on disk.
    last: u64,
    /// Where the log should begin, while the file still has earlier entries.
    dropping: Option<Position>,
}

impl Disk {
    pub fn terms(&self) -> Terms {
        Terms(self.database.clone())
    }

    /// Opens or creates the log, and counts the start.
    pub fn open(path: &Path) -> anyhow::Result<Opened> {
        let open = || -> anyhow::Result<Opened> {
            let database = database::open(path, DATABASE_CACHE_BYTES)?;
            let transaction = database.begin_write()?;
            let opened = {
                let entries = transaction.open_table(ENTRIES)?;
                let mut meta = transaction.open_table(META)?;
                let hard_state = match meta.get(HARD_STATE)? {
                    Some(bytes) => {
                        let StoredHardState { term, vote, commit } = whole(bytes.value())?;
                        HardState {
                            term,
                            vote,
                            commit,
                            ..HardState::default()
                        }
                    }
                    None => HardState::default(),
                };
                let truncated = meta
                    .get(TRUNCATED)?
                    .map(|b| whole(b.value()))
                    .transpose()?
                    .unwrap_or_default();
                let last = match entries.last()? {
                    Some((_, bytes)) => {
                        let StoredEntry(entry) = whole(bytes.value())?;
                        Position {
                            index: entry.index,
                            term: entry.term,
                        }
                    }
                    None => truncated,
                };
                let before = meta
                    .get(INCARNATION)?
                    .map(|b| whole(b.value()))
                    .transpose()?;
                let incarnation = before.map_or(1, |StoredIncarnation(before)| before + 1);
                meta.insert(
                    INCARNATION,
                    &*wire::to_bytes(&StoredIncarnation(incarnation)),
                )?;
                (hard_state, truncated, last, incarnation)
            };
            transaction.commit()?;
            let (hard_state, truncated, last, incarnation) = opened;
            let disk = Disk {
                path: path.to_owned(),
                database: Arc::new(ArcSwap::from_pointee(database)),
                last: last.index,
                dropping: None,
            };
            Ok(Opened {
                disk,
                hard_state,
                truncated,
                last,
                incarnation,
            })
        };
        open().with_context(|| format!("open the raft log {}", path.display()))
    }

    /// Writes entries and the hard state in one transaction; they are durable when this returns. The
    /// entries are in order. One whose index exists already replaces that entry and everything after it.
    ///
    /// The beginning of the log on disk moves to `truncated` over several writes, or with the next purge.
    pub fn write(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        truncated: Option<Position>,
    ) -> Result<(), redb::Error> {
        let transaction = self.database.load().begin_write()?;
        {
            let mut table = transaction.open_table(ENTRIES)?;
            for entry in entries {
                if entry.index <= self.last {
                    table.retain_in(entry.index.., |_, _| false)?;
                }
                let mut frame = BytesMut::with_capacity(message::entry_size(entry));
                wire::encode(&StoredEntry(message::entry_to_wire(entry)), &mut frame);
                table.insert(entry.index, &*frame)?;
                self.last = entry.index;
            }
            let mut meta = transaction.open_table(META)?;
            if let Some(hs) = hard_state {
                let stored = StoredHardState {
                    term: hs.term,
                    vote: hs.vote,
                    commit: hs.commit,
                };
                meta.insert(HARD_STATE, &*wire::to_bytes(&stored))?;
            }
            self.dropping = truncated.or(self.dropping);
            if let Some(wanted) = self.dropping {
                let added: usize = entries.iter().map(message::entry_size).sum();
                let position = drop_towards(&mut table, wanted, added + DROPPED_BYTES)?;
                meta.insert(TRUNCATED, &*wire::to_bytes(&position))?;
                self.dropping = (position != wanted).then_some(wanted);
            }
        }
        transaction.commit()?;
        Ok(())
    }

    /// Replaces the file with a copy of its contents, unless that was done for `through` before. redb
    /// keeps dropped entries in free pages; the copy does not have them.
    pub fn purge(&mut self, through: u64) -> anyhow::Result<()> {
        let (old, mark) = (self.database.load_full(), through.to_be_bytes());
        let from = old.begin_read()?;
        if from
            .open_table(META)?
            .get(PURGED)?
            .is_some_and(|done| done.value() >= &mark[..])
        {
            return Ok(());
        }

        let partial = self.path.with_extension("new");
        // Empties what a crash may have left.
        let mut options = std::fs::File::options();
        options.read(true).write(true).create(true).truncate(true);
        let file = descriptors::retry(|| options.open(&partial))?;
        let new = Database::builder()
            .set_cache_size(DATABASE_CACHE_BYTES)
            .create_with_backend(redb::backends::FileBackend::new(file)?)?;
        let to = new.begin_write()?;
        copy_kept(&from, &to, self.dropping.take())?;
        to.open_table(META)?.insert(PURGED, &mark[..])?;
        to.commit()?;

        let old_file =
            descriptors::retry(|| std::fs::File::options().write(true).open(&self.path))?;
        durable::replace(&partial, &self.path)?;
        self.database.store(Arc::new(new));
        drop(from);
        retire::retire(old, old_file)?;
        Ok(())
    }
}

/// Removes about `bytes` of the oldest entries, at most through `wanted`. Returns the last of them.
fn drop_towards(
    entries: &mut redb::Table<'_, u64, &'static [u8]>,
    wanted: Position,
    mut bytes: usize,
) -> Result<Position, redb::Error> {
    let mut reached = wanted;
    for row in entries.range(..wanted.index)? {
        let (_, value) = row?;
        bytes = bytes.saturating_sub(value.value().len());
        if bytes == 0
            && let Ok(StoredEntry(RaftEntry { index, term, .. })) = whole(value.value())
        {
            reached = Position { index, term };
            break;
        }
    }
    entries.retain_in(..=reached.index, |_, _| false)?;
    Ok(reached)
}

/// Copies a log. The entries through `dropping` are not even read.
fn copy_kept(
    from: &redb::ReadTransaction,
    to: &redb::WriteTransaction,
    dropping: Option<Position>,
) -> anyhow::Result<()> {
    let first = dropping.map_or(0, |position| position.index + 1);
    let mut entries = to.open_table(ENTRIES)?;
    for row in from.open_table(ENTRIES)?.range(first..)? {
        let (index, entry) = row?;
        entries.insert(index.value(), entry.value())?;
    }
    let mut meta = to.open_table(META)?;
    for row in from.open_table(META)?.iter()? {
        let (name, value) = row?;
        meta.insert(name.value(), value.value())?;
    }
    if let Some(position) = dropping {
        meta.insert(TRUNCATED, &*wire::to_bytes(&position))?;
    }
    Ok(())
}

/// Looks up the term of an entry on disk. Cheap to clone; any thread may use one.
#[derive(Debug, Clone)]
pub struct Terms(Arc<ArcSwap<Database>>);

impl Terms {
    /// Fails if the entry was dropped or is not on disk yet.
    pub fn of(&self, index: u64) -> anyhow::Result<u64> {
        let database = self.0.load_full();
        let transaction = database.begin_read()?;
        if let Some(bytes) = transaction.open_table(ENTRIES)?.get(index)? {
            let StoredEntry(entry) = whole(bytes.value())?;
            return Ok(entry.term);
        }
        let truncated = transaction
            .open_table(META)?
            .get(TRUNCATED)?
            .map(|bytes| whole(bytes.value()))
            .transpose()?;
        let truncated: Position = truncated.unwrap_or_default();
        ensure!(truncated.index == index, "entry {index} is not in the log");
        Ok(truncated.term)
    }
}

/// Decodes a value that must be exactly one frame.
fn whole<M: Wire>(bytes: &[u8]) -> anyhow::Result<M> {
    let (value, length) = wire::decode(bytes)?;
    ensure!(
        length == bytes.len(),
        "a value has {} trailing bytes",
        bytes.len() - length
    );
    Ok(value)
}

/// The half that the raft crate reads. Only the raft loop uses it.
#[derive(Debug)]
pub struct Log {
    database: Arc<ArcSwap<Database>>,
    initial: RaftState,
    truncated: Position,
    /// The newest entries, without a gap up to the last one. Earlier ones are only on disk.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    last: Position,
    /// Estimated size of all entries in bytes.
    bytes: u64,
    /// Voters that need entries from before the beginning of the log.
    behind: RefCell<BTreeSet<u64>>,
}

impl Log {
    /// Creates the reading half of an opened log. `voters` come from the state's store.
    pub fn new(opened: &Opened, voters: Vec<u64>) -> Self {
        let conf_state = ConfState {
            voters,
            ..ConfState::default()
        };
        let mut log = Self {
            database: opened.disk.database.clone(),
            initial: RaftState::new(opened.hard_state.clone(), conf_state),
            truncated: opened.truncated,
            cache: VecDeque::new(),
            cache_bytes: 0,
            last: opened.last,
            bytes: 0,
            behind: RefCell::default(),
        };
        log.warm();
        log
    }

    /// Reads the end of the log into memory.
    fn warm(&mut self) {
        let mut low = self.last.index + 1;
        let mut bytes = 0;
        // Number of entries to read at a time, from the end backwards, until the cache is full.
        const STEP: u64 = 1024;
        let mut steps = Vec::new();
        while low > self.truncated.index + 1 && bytes < CACHE_BYTES {
            let from = low.saturating_sub(STEP).max(self.truncated.index + 1);
            let entries = self.read_disk(from, low, u64::MAX);
            bytes += entries.iter().map(message::entry_size).sum::<usize>();
            steps.push(entries);
            low = from;
        }
        self.cache = steps.into_iter().rev().flatten().collect();
        self.cache_bytes = bytes;
        // Assumes that the entries on disk have the same average size.
        self.bytes = (bytes as u64 / (self.cache.len() as u64).max(1))
            * (self.last.index - self.truncated.index);
    }

    fn cache_first(&self) -> u64 {
        self.last.index + 1 - self.cache.len() as u64
    }

    /// Appends entries. One whose index exists already replaces that entry and everything after it.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.truncated.index && first.index <= self.last.index + 1,
            "entry {} does not continue the log {}..={}",
            first.index,
            self.truncated.index + 1,
            self.last.index
        );
        let keep = first.index.saturating_sub(self.cache_first()) as usize;
        for replaced in self.cache.drain(keep.min(self.cache.len())..) {
            self.cache_bytes -= message::entry_size(&replaced);
            self.bytes = self
                .bytes
                .saturating_sub(message::entry_size(&replaced) as u64);
        }
        for entry in entries {
            self.cache_bytes += message::entry_size(entry);
            self.bytes += message::entry_size(entry) as u64;
            self.last = Position {
                index: entry.index,
                term: entry.term,
            };
            self.cache.push_back(entry.clone());
        }
    }

    /// Drops entries from memory if the cache is too large. Everything up to `persisted` is on
    /// disk.
    pub fn evict(&mut self, persisted: u64) {
        while self.cache_bytes > CACHE_BYTES
            && self.cache.front().is_some_and(|e| e.index <= persisted)
        {
            let entry = self.cache.pop_front().expect("the cache is not empty");
            self.cache_bytes -= message::entry_size(&entry);
        }
    }

    /// Drops entries up to `index` from the log; returns the new beginning if it changed, so that
    /// it can be written.
    pub fn compact(&mut self, index: u64) -> Option<Position> {
        if index <= self.truncated.index || index > self.last.index {
            return None;
        }
        let term = self.term(index).expect("the index is within the log");
        while self.cache.front().is_some_and(|entry| entry.index <= index) {
            let entry = self.cache.pop_front().expect("the cache is not empty");
            self.cache_bytes -= message::entry_size(&entry);
        }
        let (all, dropped) = (
            self.last.index - self.truncated.index,
            index - self.truncated.index,
        );
        self.bytes -= (u128::from(self.bytes) * u128::from(dropped) / u128::from(all)) as u64;
        self.truncated = Position { index, term };
        Some(self.truncated)
    }

    /// The last entry that was dropped from the log.
    pub fn truncated(&self) -> Position {
        self.truncated
    }

    pub fn held(&self) -> Held {
        Held {
            first: self.first(),
            last: self.last.index,
            bytes: self.bytes,
            dropping: 0,
        }
    }

    /// Returns the voters that needed dropped entries since the last call.
    pub fn take_behind(&mut self) -> BTreeSet<u64> {
        self.behind.take()
    }

    /// Index of the first entry in the log.
    pub fn first(&self) -> u64 {
        self.truncated.index + 1
    }

    /// Reads the entries `[low, high)` from disk, at least one and at most about `max_bytes`. All
    /// of them must exist.
    fn read_disk(&self, low: u64, high: u64, max_bytes: u64) -> Vec<Entry> {
        let read = || -> anyhow::Result<Vec<Entry>> {
            let database = self.database.load_full();
            let table = database.begin_read()?.open_table(ENTRIES)?;
            let mut entries = Vec::new();
            let mut bytes = 0;
            for row in table.range(low..high)? {
                let StoredEntry(entry) = whole(row?.1.value())?;
                let entry =
                    message::entry_from_wire(entry).context("read an entry of an unknown kind")?;
                let expected = low + entries.len() as u64;
                ensure!(
                    entry.index == expected,
                    "found entry {} in the place of entry {expected}",
                    entry.index
                );
                bytes += message::entry_size(&entry) as u64;
                if bytes > max_bytes && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push(entry);
            }
            ensure!(
                low + entries.len() as u64 == high,
                "some of the entries {low}..{high} are missing"
            );
            Ok(entries)
        };
        read().unwrap_or_else(|error| fatal("read the raft log", &error))
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last.index + 1,
            "entries up to {high} were requested, but the last one is {}",
            self.last.index
        );
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        let cache_first = self.cache_first();
        let mut entries = Vec::new();
        if low < cache_first {
            let end = high.min(cache_first);
            entries = self.read_disk(low, end, max_bytes);
            if low + (entries.len() as u64) < end {
                return Ok(entries);
            }
        }
        let mut bytes = entries.iter().map(message::entry_size).sum::<usize>() as u64;
        let from = (low.max(cache_first) - cache_first) as usize;
        let to = (high.max(cache_first) - cache_first) as usize;
        for entry in self.cache.range(from.min(to)..to) {
            bytes += message::entry_size(entry) as u64;
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if index < self.truncated.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last.index {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        match index.checked_sub(self.cache_first()) {
            Some(place) => Ok(self.cache[place as usize].term),
            None => Ok(self.read_disk(index, index + 1, u64::MAX)[0].term),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.index)
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.behind.borrow_mut().insert(to);
        Err(raft::Error::Store(
            StorageError::SnapshotTemporarilyUnavailable,
        ))
    }
}

#[cfg(test)]
mod tests;
