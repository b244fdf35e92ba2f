//! The Raft log: entries and hard state in redb, with the newest entries in memory as well.
//!
//! Two halves share one database. `RaftLogFile` writes the entries and hard state of a `Ready` in one transaction, with
//! an fsync. `RaftLogStorage` is the `Storage` that raft-rs reads. It contains an entry as soon as that is appended,
//! before it is on disk; raft-rs learns separately what is persisted (`RaftNode::persisted_ready`).
//!
//! **Raft's messages carry no snapshot data.** If a follower needs compacted entries (`compaction`), the leader sends a
//! `MsgSnapshot` that only says where its log begins. The follower then fetches a snapshot from another member and
//! begins its log there, as a member that lost its disk does (`rejoin`).

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use arc_swap::ArcSwap;
use bytes::BytesMut;
use izar_common::wire::peer::RaftEntry;
use izar_common::wire::{self, WireMessage};
use izar_common::{descriptors, durable};
use izar_disk::database;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize};

use super::compaction::LogExtent;
use super::{abort_process, message};

mod offline;
mod reclaim;

pub use offline::{
    LogContents, VoteState, create_empty, lacks_entry, read, read_after, read_vote_state,
};

const LOG_ENTRIES_TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const LOG_META_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const HARD_STATE_KEY: &str = "hard_state";
const TRUNCATED_POSITION_KEY: &str = "truncated";
const INCARNATION_KEY: &str = "incarnation";
const PURGED_INDEX_KEY: &str = "purged";

/// Bytes of entries that stay in memory after they are on disk, so that followers and the applier
/// rarely read from disk.
const ENTRY_CACHE_BYTES: usize = 16 << 20;
/// redb's own cache. The log is read from disk only for a follower that lags far behind.
const LOG_DATABASE_CACHE_BYTES: usize = 16 << 20;
/// How many more bytes of entries a write may delete than it adds. redb reads whatever it removes, and every commit
/// waits meanwhile.
const COMPACTION_BYTES_PER_WRITE: usize = 256 << 10;

/// An entry on disk.
#[derive(Serialize, Deserialize)]
struct StoredLogEntry(RaftEntry);
impl WireMessage for StoredLogEntry {
    const MESSAGE_TYPE: u16 = 67;
    const MAX_PAYLOAD_BYTES: usize = 16 << 20;
}

/// `eraftpb::HardState` on disk.
#[derive(Serialize, Deserialize)]
struct StoredHardState {
    term: u64,
    vote: u64,
    commit: u64,
}
impl WireMessage for StoredHardState {
    const MESSAGE_TYPE: u16 = 68;
    const MAX_PAYLOAD_BYTES: usize = 64;
}

/// The index and term of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogPosition {
    pub index: u64,
    pub term: u64,
}
impl WireMessage for LogPosition {
    const MESSAGE_TYPE: u16 = 69;
    const MAX_PAYLOAD_BYTES: usize = 64;
}

/// By term, then by index, as Raft decides which of two logs is more up to date.
impl Ord for LogPosition {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.term, self.index).cmp(&(other.term, other.index))
    }
}
impl PartialOrd for LogPosition {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// How often the node has started on this directory.
#[derive(Serialize, Deserialize)]
struct StoredIncarnation(u64);
impl WireMessage for StoredIncarnation {
    const MESSAGE_TYPE: u16 = 70;
    const MAX_PAYLOAD_BYTES: usize = 32;
}

/// The log as it was found when it was opened.
#[derive(Debug)]
pub struct OpenedRaftLog {
    pub file: RaftLogFile,
    pub hard_state: HardState,
    /// The last compacted entry.
    pub truncated: LogPosition,
    pub last_entry: LogPosition,
    /// This process's incarnation: the number of starts on this directory, counted from 1.
    pub incarnation: u64,
}

/// The half of the log that writes to disk. Only the log writer uses it.
#[derive(Debug)]
pub struct RaftLogFile {
    path: PathBuf,
    /// Replaced by every purge.
    database: Arc<ArcSwap<Database>>,
    /// Index of the last entry on disk.
    last_index: u64,
    /// The position to compact to, while the file still has earlier entries.
    pending_truncation: Option<LogPosition>,
}

impl RaftLogFile {
    pub fn term_reader(&self) -> LogTermReader {
        LogTermReader(self.database.clone())
    }

    /// Opens or creates the log, and increments the incarnation.
    pub fn open(path: &Path) -> anyhow::Result<OpenedRaftLog> {
        let open = || -> anyhow::Result<OpenedRaftLog> {
            let database = database::open(path, LOG_DATABASE_CACHE_BYTES)?;
            let transaction = database.begin_write()?;
            let opened = {
                let entries = transaction.open_table(LOG_ENTRIES_TABLE)?;
                let mut meta = transaction.open_table(LOG_META_TABLE)?;
                let hard_state = match meta.get(HARD_STATE_KEY)? {
                    Some(bytes) => {
                        let StoredHardState { term, vote, commit } = decode_exact(bytes.value())?;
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
                    .get(TRUNCATED_POSITION_KEY)?
                    .map(|b| decode_exact(b.value()))
                    .transpose()?
                    .unwrap_or_default();
                let last_entry = match entries.last()? {
                    Some((_, bytes)) => {
                        let StoredLogEntry(entry) = decode_exact(bytes.value())?;
                        LogPosition {
                            index: entry.index,
                            term: entry.term,
                        }
                    }
                    None => truncated,
                };
                let previous_incarnation = meta
                    .get(INCARNATION_KEY)?
                    .map(|b| decode_exact(b.value()))
                    .transpose()?;
                let incarnation = previous_incarnation
                    .map_or(1, |StoredIncarnation(previous_incarnation)| {
                        previous_incarnation + 1
                    });
                meta.insert(
                    INCARNATION_KEY,
                    &*wire::to_bytes(&StoredIncarnation(incarnation)),
                )?;
                (hard_state, truncated, last_entry, incarnation)
            };
            transaction.commit()?;
            let (hard_state, truncated, last_entry, incarnation) = opened;
            let file = RaftLogFile {
                path: path.to_owned(),
                database: Arc::new(ArcSwap::from_pointee(database)),
                last_index: last_entry.index,
                pending_truncation: None,
            };
            Ok(OpenedRaftLog {
                file,
                hard_state,
                truncated,
                last_entry,
                incarnation,
            })
        };
        open().with_context(|| format!("open the raft log {}", path.display()))
    }

    /// Writes entries and the hard state in one transaction; they are durable when this returns. The
    /// entries are in order. One whose index exists already replaces that entry and everything after it.
    ///
    /// Compaction on disk advances to `truncated` over several writes, or with the next purge.
    pub fn write(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        truncated: Option<LogPosition>,
    ) -> Result<(), redb::Error> {
        let transaction = self.database.load().begin_write()?;
        {
            let mut table = transaction.open_table(LOG_ENTRIES_TABLE)?;
            for entry in entries {
                if entry.index <= self.last_index {
                    table.retain_in(entry.index.., |_, _| false)?;
                }
                let mut frame = BytesMut::with_capacity(message::entry_size(entry));
                wire::encode(&StoredLogEntry(message::entry_to_wire(entry)), &mut frame);
                table.insert(entry.index, &*frame)?;
                self.last_index = entry.index;
            }
            let mut meta = transaction.open_table(LOG_META_TABLE)?;
            if let Some(state) = hard_state {
                let stored = StoredHardState {
                    term: state.term,
                    vote: state.vote,
                    commit: state.commit,
                };
                meta.insert(HARD_STATE_KEY, &*wire::to_bytes(&stored))?;
            }
            self.pending_truncation = truncated.or(self.pending_truncation);
            if let Some(target) = self.pending_truncation {
                let added_bytes: usize = entries.iter().map(message::entry_size).sum();
                let position = delete_oldest_entries(
                    &mut table,
                    target,
                    added_bytes + COMPACTION_BYTES_PER_WRITE,
                )?;
                meta.insert(TRUNCATED_POSITION_KEY, &*wire::to_bytes(&position))?;
                self.pending_truncation = (position != target).then_some(target);
            }
        }
        transaction.commit()?;
        Ok(())
    }

    /// Replaces the file with a copy of its contents, unless that was done for `through` before. redb keeps compacted
    /// entries in free pages; the copy does not have them.
    pub fn purge(&mut self, through: u64) -> anyhow::Result<()> {
        let old_database = self.database.load_full();
        let purge_mark = through.to_be_bytes();
        let old_transaction = old_database.begin_read()?;
        if old_transaction
            .open_table(LOG_META_TABLE)?
            .get(PURGED_INDEX_KEY)?
            .is_some_and(|purged| purged.value() >= &purge_mark[..])
        {
            return Ok(());
        }

        let new_path = self.path.with_extension("new");
        // Empties what a crash may have left.
        let mut options = std::fs::File::options();
        options.read(true).write(true).create(true).truncate(true);
        let file = descriptors::retry_open(|| options.open(&new_path))?;
        let new_database = Database::builder()
            .set_cache_size(LOG_DATABASE_CACHE_BYTES)
            .create_with_backend(redb::backends::FileBackend::new(file))?;
        let new_transaction = new_database.begin_write()?;
        copy_retained_entries(
            &old_transaction,
            &new_transaction,
            self.pending_truncation.take(),
        )?;
        new_transaction
            .open_table(LOG_META_TABLE)?
            .insert(PURGED_INDEX_KEY, &purge_mark[..])?;
        new_transaction.commit()?;

        let old_file =
            descriptors::retry_open(|| std::fs::File::options().write(true).open(&self.path))?;
        durable::replace(&new_path, &self.path)?;
        self.database.store(Arc::new(new_database));
        drop(old_transaction);
        reclaim::close_in_background(old_database, old_file)?;
        Ok(())
    }
}

/// Deletes about `bytes` of the oldest entries, at most through `target`. Returns the last of them.
fn delete_oldest_entries(
    entries: &mut redb::Table<'_, u64, &'static [u8]>,
    target: LogPosition,
    mut bytes: usize,
) -> Result<LogPosition, redb::Error> {
    let mut reached = target;
    for row in entries.range(..target.index)? {
        let (_, value) = row?;
        bytes = bytes.saturating_sub(value.value().len());
        if bytes == 0
            && let Ok(StoredLogEntry(RaftEntry { index, term, .. })) = decode_exact(value.value())
        {
            reached = LogPosition { index, term };
            break;
        }
    }
    entries.retain_in(..=reached.index, |_, _| false)?;
    Ok(reached)
}

/// Copies a log. The entries through `pending_truncation` are not even read.
fn copy_retained_entries(
    from: &redb::ReadTransaction,
    to: &redb::WriteTransaction,
    pending_truncation: Option<LogPosition>,
) -> anyhow::Result<()> {
    let first = pending_truncation.map_or(0, |position| position.index + 1);
    let mut entries = to.open_table(LOG_ENTRIES_TABLE)?;
    for row in from.open_table(LOG_ENTRIES_TABLE)?.range(first..)? {
        let (index, entry) = row?;
        entries.insert(index.value(), entry.value())?;
    }
    let mut meta = to.open_table(LOG_META_TABLE)?;
    for row in from.open_table(LOG_META_TABLE)?.iter()? {
        let (name, value) = row?;
        meta.insert(name.value(), value.value())?;
    }
    if let Some(position) = pending_truncation {
        meta.insert(TRUNCATED_POSITION_KEY, &*wire::to_bytes(&position))?;
    }
    Ok(())
}

/// Looks up the term of an entry on disk. Cheap to clone; any thread may use one.
#[derive(Debug, Clone)]
pub struct LogTermReader(Arc<ArcSwap<Database>>);

impl LogTermReader {
    /// Fails if the entry was compacted or is not on disk yet.
    pub fn term_at(&self, index: u64) -> anyhow::Result<u64> {
        let database = self.0.load_full();
        let transaction = database.begin_read()?;
        if let Some(bytes) = transaction.open_table(LOG_ENTRIES_TABLE)?.get(index)? {
            let StoredLogEntry(entry) = decode_exact(bytes.value())?;
            return Ok(entry.term);
        }
        let truncated = transaction
            .open_table(LOG_META_TABLE)?
            .get(TRUNCATED_POSITION_KEY)?
            .map(|bytes| decode_exact(bytes.value()))
            .transpose()?;
        let truncated: LogPosition = truncated.unwrap_or_default();
        ensure!(truncated.index == index, "entry {index} is not in the log");
        Ok(truncated.term)
    }
}

/// Decodes a value that must be exactly one frame.
fn decode_exact<M: WireMessage>(bytes: &[u8]) -> anyhow::Result<M> {
    let (value, length) = wire::decode(bytes)?;
    ensure!(
        length == bytes.len(),
        "a value has {} trailing bytes",
        bytes.len() - length
    );
    Ok(value)
}

/// The half of the log that raft-rs reads. Only the raft loop uses it.
#[derive(Debug)]
pub struct RaftLogStorage {
    database: Arc<ArcSwap<Database>>,
    initial_state: RaftState,
    truncated: LogPosition,
    /// The newest entries, without a gap up to the last one. Earlier ones are only on disk.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    last_entry: LogPosition,
    /// Estimated size of all entries in bytes.
    total_bytes: u64,
    /// Followers that need compacted entries, and so a snapshot.
    snapshot_requests: RefCell<BTreeSet<u64>>,
}

impl RaftLogStorage {
    /// Creates the reading half of an opened log. `voters` come from the state's store.
    pub fn new(opened: &OpenedRaftLog, voters: Vec<u64>) -> Self {
        let conf_state = ConfState {
            voters,
            ..ConfState::default()
        };
        let mut log = Self {
            database: opened.file.database.clone(),
            initial_state: RaftState::new(opened.hard_state.clone(), conf_state),
            truncated: opened.truncated,
            cache: VecDeque::new(),
            cache_bytes: 0,
            last_entry: opened.last_entry,
            total_bytes: 0,
            snapshot_requests: RefCell::default(),
        };
        log.warm_cache();
        log
    }

    /// Reads the end of the log into memory.
    fn warm_cache(&mut self) {
        let mut low = self.last_entry.index + 1;
        let mut bytes = 0;
        // Number of entries to read at a time, from the end backwards, until the cache is full.
        const CACHE_WARMUP_CHUNK_ENTRIES: u64 = 1024;
        let mut chunks = Vec::new();
        while low > self.truncated.index + 1 && bytes < ENTRY_CACHE_BYTES {
            let from = low
                .saturating_sub(CACHE_WARMUP_CHUNK_ENTRIES)
                .max(self.truncated.index + 1);
            let entries = self.read_disk(from, low, u64::MAX);
            bytes += entries.iter().map(message::entry_size).sum::<usize>();
            chunks.push(entries);
            low = from;
        }
        self.cache = chunks.into_iter().rev().flatten().collect();
        self.cache_bytes = bytes;
        // Assumes that the entries on disk have the same average size.
        self.total_bytes = (bytes as u64 / (self.cache.len() as u64).max(1))
            * (self.last_entry.index - self.truncated.index);
    }

    fn first_cached_index(&self) -> u64 {
        self.last_entry.index + 1 - self.cache.len() as u64
    }

    /// Appends entries. One whose index exists already replaces that entry and everything after it.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.truncated.index && first.index <= self.last_entry.index + 1,
            "entry {} does not continue the log {}..={}",
            first.index,
            self.truncated.index + 1,
            self.last_entry.index
        );
        let retained_len = first.index.saturating_sub(self.first_cached_index()) as usize;
        for replaced in self.cache.drain(retained_len.min(self.cache.len())..) {
            self.cache_bytes -= message::entry_size(&replaced);
            self.total_bytes = self
                .total_bytes
                .saturating_sub(message::entry_size(&replaced) as u64);
        }
        for entry in entries {
            self.cache_bytes += message::entry_size(entry);
            self.total_bytes += message::entry_size(entry) as u64;
            self.last_entry = LogPosition {
                index: entry.index,
                term: entry.term,
            };
            self.cache.push_back(entry.clone());
        }
    }

    /// Evicts entries from the cache if it is too large. Everything up to `persisted_index` is on disk.
    pub fn evict(&mut self, persisted_index: u64) {
        while self.cache_bytes > ENTRY_CACHE_BYTES
            && self
                .cache
                .front()
                .is_some_and(|e| e.index <= persisted_index)
        {
            let entry = self.cache.pop_front().expect("the cache is not empty");
            self.cache_bytes -= message::entry_size(&entry);
        }
    }

    /// Compacts the log through `index`. Returns the new truncated position if it changed, so that the log writer can
    /// persist it.
    pub fn compact(&mut self, index: u64) -> Option<LogPosition> {
        if index <= self.truncated.index || index > self.last_entry.index {
            return None;
        }
        let term = self.term(index).expect("the index is within the log");
        while self.cache.front().is_some_and(|entry| entry.index <= index) {
            let entry = self.cache.pop_front().expect("the cache is not empty");
            self.cache_bytes -= message::entry_size(&entry);
        }
        let total_entries = self.last_entry.index - self.truncated.index;
        let compacted_entries = index - self.truncated.index;
        self.total_bytes -= (u128::from(self.total_bytes) * u128::from(compacted_entries)
            / u128::from(total_entries)) as u64;
        self.truncated = LogPosition { index, term };
        Some(self.truncated)
    }

    /// The last compacted entry.
    pub fn truncated(&self) -> LogPosition {
        self.truncated
    }

    pub fn extent(&self) -> LogExtent {
        LogExtent {
            first_index: self.first_retained_index(),
            last_index: self.last_entry.index,
            bytes: self.total_bytes,
            proposed_compactable_index: 0,
        }
    }

    /// Returns the followers that needed compacted entries since the last call.
    pub fn take_snapshot_requests(&mut self) -> BTreeSet<u64> {
        self.snapshot_requests.take()
    }

    /// Index of the first entry in the log.
    pub fn first_retained_index(&self) -> u64 {
        self.truncated.index + 1
    }

    /// Reads the entries `[low, high)` from disk, at least one and at most about `max_bytes`. All
    /// of them must exist.
    fn read_disk(&self, low: u64, high: u64, max_bytes: u64) -> Vec<Entry> {
        let read = || -> anyhow::Result<Vec<Entry>> {
            let database = self.database.load_full();
            let table = database.begin_read()?.open_table(LOG_ENTRIES_TABLE)?;
            let mut entries = Vec::new();
            let mut bytes = 0;
            for row in table.range(low..high)? {
                let StoredLogEntry(entry) = decode_exact(row?.1.value())?;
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
        read().unwrap_or_else(|error| abort_process("read the raft log", &error))
    }
}

impl Storage for RaftLogStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial_state.clone())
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
            high <= self.last_entry.index + 1,
            "entries up to {high} were requested, but the last one is {}",
            self.last_entry.index
        );
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        let first_cached_index = self.first_cached_index();
        let mut entries = Vec::new();
        if low < first_cached_index {
            let end = high.min(first_cached_index);
            entries = self.read_disk(low, end, max_bytes);
            if low + (entries.len() as u64) < end {
                return Ok(entries);
            }
        }
        let mut bytes = entries.iter().map(message::entry_size).sum::<usize>() as u64;
        let from = (low.max(first_cached_index) - first_cached_index) as usize;
        let to = (high.max(first_cached_index) - first_cached_index) as usize;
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
        if index > self.last_entry.index {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        match index.checked_sub(self.first_cached_index()) {
            Some(offset) => Ok(self.cache[offset as usize].term),
            None => Ok(self.read_disk(index, index + 1, u64::MAX)[0].term),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first_retained_index())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_entry.index)
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.snapshot_requests.borrow_mut().insert(to);
        Err(raft::Error::Store(
            StorageError::SnapshotTemporarilyUnavailable,
        ))
    }
}

#[cfg(test)]
mod tests;
