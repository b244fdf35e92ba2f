//! The Raft log while no node runs on it: reads the log of a stopped member, and creates an empty one for a member that
//! starts from a snapshot or a restore.

use std::path::Path;

use anyhow::{Context, ensure};
use raft::eraftpb::{Entry, HardState};
use redb::{Database, ReadableDatabase, ReadableTable};

use super::{
    HARD_STATE_KEY, INCARNATION_KEY, LOG_ENTRIES_TABLE, LOG_META_TABLE, LogPosition, OpenedRaftLog,
    StoredHardState, StoredIncarnation, StoredLogEntry, TRUNCATED_POSITION_KEY, decode_exact,
};
use crate::raft::message;
use izar_common::wire;

/// The contents of a log.
#[derive(Debug, Clone, PartialEq)]
pub struct LogContents {
    pub hard_state: HardState,
    pub truncated: LogPosition,
    /// All entries, without a gap.
    pub entries: Vec<Entry>,
}

impl LogContents {
    /// Index and term of the last entry.
    pub fn last_position(&self) -> LogPosition {
        self.entries
            .last()
            .map_or(self.truncated, |entry| LogPosition {
                index: entry.index,
                term: entry.term,
            })
    }
}

/// Reads the log of a stopped member. Changes nothing in it.
pub fn read(path: &Path) -> anyhow::Result<LogContents> {
    read_after(path, 0)
}

/// Like `read`, as if the log had been compacted through `applied_index`.
pub fn read_after(path: &Path, applied_index: u64) -> anyhow::Result<LogContents> {
    let read = || -> anyhow::Result<LogContents> {
        ensure!(path.exists(), "the file does not exist");
        // The transaction below borrows from it.
        let database = Database::builder()
            .set_cache_size(super::LOG_DATABASE_CACHE_BYTES)
            .open(path)?;
        let transaction = database.begin_read()?;
        let meta = transaction.open_table(LOG_META_TABLE)?;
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
        let mut truncated: LogPosition = meta
            .get(TRUNCATED_POSITION_KEY)?
            .map(|b| decode_exact(b.value()))
            .transpose()?
            .unwrap_or_default();
        let mut entries: Vec<Entry> = Vec::new();
        for row in transaction.open_table(LOG_ENTRIES_TABLE)?.iter()? {
            let StoredLogEntry(entry) = decode_exact(row?.1.value())?;
            let entry =
                message::entry_from_wire(entry).context("read an entry of an unknown kind")?;
            let expected = truncated.index + 1 + entries.len() as u64;
            ensure!(
                entry.index == expected,
                "found entry {} in the place of entry {expected}",
                entry.index
            );
            if entry.index <= applied_index {
                truncated = LogPosition {
                    index: entry.index,
                    term: entry.term,
                };
            } else {
                entries.push(entry);
            }
        }
        Ok(LogContents {
            hard_state,
            truncated,
            entries,
        })
    };
    read().with_context(|| format!("read the raft log {}", path.display()))
}

/// The term, vote and incarnation of a member, which it must honour even if its log is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoteState {
    /// The newest term that it knows.
    pub term: u64,
    /// The member that it voted for in that term; 0 if none.
    pub vote: u64,
    /// How often it has started.
    pub last_incarnation: u64,
}

impl OpenedRaftLog {
    /// Durably raises the term to at least `term`, and the incarnation above `last_incarnation`.
    pub fn raise_term_and_incarnation(
        &mut self,
        term: u64,
        last_incarnation: u64,
    ) -> anyhow::Result<()> {
        if term > self.hard_state.term {
            self.hard_state.term = term;
            self.hard_state.vote = 0;
            self.file.write(&[], Some(&self.hard_state), None)?;
        }
        self.incarnation = self.incarnation.max(last_incarnation + 1);
        let stored = wire::to_bytes(&StoredIncarnation(self.incarnation));
        let transaction = self.file.database.load().begin_write()?;
        transaction
            .open_table(LOG_META_TABLE)?
            .insert(INCARNATION_KEY, &*stored)?;
        Ok(transaction.commit()?)
    }
}

/// Reads the term, vote and incarnation of a stopped member.
pub fn read_vote_state(path: &Path) -> anyhow::Result<VoteState> {
    let read = || -> anyhow::Result<VoteState> {
        ensure!(path.exists(), "the file does not exist");
        let database = Database::open(path)?;
        let transaction = database.begin_read()?;
        let meta = transaction.open_table(LOG_META_TABLE)?;
        let hard_state: Option<StoredHardState> = meta
            .get(HARD_STATE_KEY)?
            .map(|b| decode_exact(b.value()))
            .transpose()?;
        let last_incarnation = meta
            .get(INCARNATION_KEY)?
            .map(|b| decode_exact(b.value()))
            .transpose()?;
        let last_incarnation =
            last_incarnation.map_or(0, |StoredIncarnation(last_incarnation)| last_incarnation);
        Ok(hard_state.map_or(
            VoteState {
                term: 0,
                vote: 0,
                last_incarnation,
            },
            |StoredHardState { term, vote, .. }| VoteState {
                term,
                vote,
                last_incarnation,
            },
        ))
    };
    read().with_context(|| format!("read the raft log {}", path.display()))
}

/// Returns whether the log of a stopped member lacks an entry that was committed. If so, nothing
/// after that entry in this log was committed.
pub fn lacks_entry(path: &Path, committed: LogPosition) -> anyhow::Result<bool> {
    let read = || -> anyhow::Result<bool> {
        let database = Database::open(path)?;
        let transaction = database.begin_read()?;
        let entries = transaction.open_table(LOG_ENTRIES_TABLE)?;
        if let Some(bytes) = entries.get(committed.index)? {
            let StoredLogEntry(entry) = decode_exact(bytes.value())?;
            return Ok(entry.term != committed.term);
        }
        let truncated = transaction
            .open_table(LOG_META_TABLE)?
            .get(TRUNCATED_POSITION_KEY)?
            .map(|b| decode_exact(b.value()))
            .transpose()?;
        let truncated: LogPosition = truncated.unwrap_or_default();
        Ok(committed.index > truncated.index)
    };
    read().with_context(|| format!("read the raft log {}", path.display()))
}

/// Creates a log without entries that continues after `base`.
pub fn create_empty(path: &Path, base: LogPosition, vote_state: VoteState) -> anyhow::Result<()> {
    let write = || -> anyhow::Result<()> {
        ensure!(!path.exists(), "it exists");
        let database = Database::create(path)?;
        let transaction = database.begin_write()?;
        {
            transaction.open_table(LOG_ENTRIES_TABLE)?;
            let mut meta = transaction.open_table(LOG_META_TABLE)?;
            let VoteState {
                term,
                vote,
                last_incarnation,
            } = vote_state;
            let hard_state = StoredHardState {
                term,
                vote,
                commit: base.index,
            };
            meta.insert(HARD_STATE_KEY, &*wire::to_bytes(&hard_state))?;
            meta.insert(TRUNCATED_POSITION_KEY, &*wire::to_bytes(&base))?;
            meta.insert(
                INCARNATION_KEY,
                &*wire::to_bytes(&StoredIncarnation(last_incarnation)),
            )?;
        }
        Ok(transaction.commit()?)
    };
    write().with_context(|| format!("write the raft log {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::super::{RaftLogFile, RaftLogStorage};
    use super::*;
    use raft::Storage;

    #[test]
    fn a_new_log_continues_after_its_base() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft.redb");
        let base = LogPosition {
            index: 7,
            term: 2 << 32,
        };
        let promised = VoteState {
            term: 2 << 32,
            vote: 3,
            last_incarnation: 1 << 20,
        };
        create_empty(&path, base, promised).unwrap();
        assert!(
            create_empty(&path, base, promised).is_err(),
            "an existing log is never replaced"
        );
        assert_eq!(read_vote_state(&path).unwrap(), promised);
        let contents = read(&path).unwrap();
        assert_eq!(
            (
                contents.last_position(),
                contents.hard_state.commit,
                contents.entries.len()
            ),
            (base, 7, 0)
        );
        assert_eq!(
            (contents.hard_state.term, contents.hard_state.vote),
            (2 << 32, 3)
        );
        let mut opened = RaftLogFile::open(&path).unwrap();
        assert_eq!(
            (opened.last_entry, opened.truncated, opened.incarnation),
            (base, base, (1 << 20) + 1)
        );
        let log = RaftLogStorage::new(&opened, vec![1]);
        assert_eq!(
            (log.first_index(), log.last_index(), log.term(7)),
            (Ok(8), Ok(7), Ok(2 << 32))
        );
        let mut entry = Entry::default();
        entry.index = 8;
        entry.term = 2 << 32;
        opened.file.write(&[entry.clone()], None, None).unwrap();
        drop((opened, log));
        assert_eq!(read(&path).unwrap().entries, [entry]);
        let lacked = [(6, 1), (7, 1), (8, 2 << 32), (8, 3 << 32), (9, 2 << 32)];
        let lacked =
            lacked.map(|(index, term)| lacks_entry(&path, LogPosition { index, term }).unwrap());
        assert_eq!(lacked, [false, false, false, true, true]);
    }

    #[test]
    fn reading_a_missing_log_does_not_create_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft.redb");
        assert!(format!("{:#}", read(&path).unwrap_err()).contains("the file does not exist"));
        assert!(!path.exists());
    }
}
