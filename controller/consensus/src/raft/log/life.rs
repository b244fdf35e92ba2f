//! The log at the beginning and end of a cluster's life: reads the whole log of a stopped member,
//! and creates one for a member that continues from a state without the log that the state came
//! from.

use std::path::Path;

use anyhow::{Context, ensure};
use raft::eraftpb::{Entry, HardState};
use redb::{Database, ReadableDatabase, ReadableTable};

use super::{
    ENTRIES, HARD_STATE, INCARNATION, META, Opened, Position, StoredEntry, StoredHardState,
    StoredIncarnation, TRUNCATED, whole,
};
use crate::raft::message;
use izar_common::wire;

/// The contents of a log.
#[derive(Debug, Clone, PartialEq)]
pub struct Kept {
    pub hard_state: HardState,
    pub truncated: Position,
    /// All entries, without a gap.
    pub entries: Vec<Entry>,
}

impl Kept {
    /// Index and term of the last entry.
    pub fn last(&self) -> Position {
        self.entries
            .last()
            .map_or(self.truncated, |entry| Position {
                index: entry.index,
                term: entry.term,
            })
    }
}

/// Reads the log of a stopped member. Changes nothing in it.
pub fn read(path: &Path) -> anyhow::Result<Kept> {
    read_after(path, 0)
}

/// The same, as if the entries through `applied` had been dropped.
pub fn read_after(path: &Path, applied: u64) -> anyhow::Result<Kept> {
    let read = || -> anyhow::Result<Kept> {
        ensure!(path.exists(), "the file does not exist");
        // The transaction below borrows from it.
        let database = Database::builder()
            .set_cache_size(super::DATABASE_CACHE_BYTES)
            .open(path)?;
        let transaction = database.begin_read()?;
        let meta = transaction.open_table(META)?;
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
        let mut truncated: Position = meta
            .get(TRUNCATED)?
            .map(|b| whole(b.value()))
            .transpose()?
            .unwrap_or_default();
        let mut entries: Vec<Entry> = Vec::new();
        for row in transaction.open_table(ENTRIES)?.iter()? {
            let StoredEntry(entry) = whole(row?.1.value())?;
            let entry =
                message::entry_from_wire(entry).context("read an entry of an unknown kind")?;
            let expected = truncated.index + 1 + entries.len() as u64;
            ensure!(
                entry.index == expected,
                "found entry {} in the place of entry {expected}",
                entry.index
            );
            if entry.index <= applied {
                truncated = Position {
                    index: entry.index,
                    term: entry.term,
                };
            } else {
                entries.push(entry);
            }
        }
        Ok(Kept {
            hard_state,
            truncated,
            entries,
        })
    };
    read().with_context(|| format!("read the raft log {}", path.display()))
}

/// The promises of a member, which it must keep even if it loses its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Promise {
    /// The newest term that it knows.
    pub term: u64,
    /// The member that it voted for in that term; 0 if none.
    pub vote: u64,
    /// How often it has started.
    pub starts: u64,
}

impl Opened {
    /// Durably raises the term to at least `term`, and the number of this start above `starts`.
    pub fn raise(&mut self, term: u64, starts: u64) -> anyhow::Result<()> {
        if term > self.hard_state.term {
            (self.hard_state.term, self.hard_state.vote) = (term, 0);
            self.disk.write(&[], Some(&self.hard_state), None)?;
        }
        self.incarnation = self.incarnation.max(starts + 1);
        let stored = wire::to_bytes(&StoredIncarnation(self.incarnation));
        let transaction = self.disk.database.load().begin_write()?;
        transaction
            .open_table(META)?
            .insert(INCARNATION, &*stored)?;
        Ok(transaction.commit()?)
    }
}

/// Reads the promises of a stopped member.
pub fn promise(path: &Path) -> anyhow::Result<Promise> {
    let read = || -> anyhow::Result<Promise> {
        ensure!(path.exists(), "the file does not exist");
        let database = Database::open(path)?;
        let transaction = database.begin_read()?;
        let meta = transaction.open_table(META)?;
        let hard_state: Option<StoredHardState> = meta
            .get(HARD_STATE)?
            .map(|b| whole(b.value()))
            .transpose()?;
        let starts = meta
            .get(INCARNATION)?
            .map(|b| whole(b.value()))
            .transpose()?;
        let starts = starts.map_or(0, |StoredIncarnation(starts)| starts);
        Ok(hard_state.map_or(
            Promise {
                term: 0,
                vote: 0,
                starts,
            },
            |StoredHardState { term, vote, .. }| Promise { term, vote, starts },
        ))
    };
    read().with_context(|| format!("read the raft log {}", path.display()))
}

/// Returns whether the log of a stopped member lacks an entry that was committed. If so, nothing
/// after that entry in this log was committed.
pub fn lacks(path: &Path, decided: Position) -> anyhow::Result<bool> {
    let read = || -> anyhow::Result<bool> {
        let database = Database::open(path)?;
        let transaction = database.begin_read()?;
        let entries = transaction.open_table(ENTRIES)?;
        if let Some(bytes) = entries.get(decided.index)? {
            let StoredEntry(entry) = whole(bytes.value())?;
            return Ok(entry.term != decided.term);
        }
        let truncated = transaction
            .open_table(META)?
            .get(TRUNCATED)?
            .map(|b| whole(b.value()))
            .transpose()?;
        let truncated: Position = truncated.unwrap_or_default();
        Ok(decided.index > truncated.index)
    };
    read().with_context(|| format!("read the raft log {}", path.display()))
}

/// Creates a log without entries that continues after `base`.
pub fn begin(path: &Path, base: Position, promise: Promise) -> anyhow::Result<()> {
    let write = || -> anyhow::Result<()> {
        ensure!(!path.exists(), "it exists");
        let database = Database::create(path)?;
        let transaction = database.begin_write()?;
        {
            transaction.open_table(ENTRIES)?;
            let mut meta = transaction.open_table(META)?;
            let Promise { term, vote, starts } = promise;
            let hard_state = StoredHardState {
                term,
                vote,
                commit: base.index,
            };
            meta.insert(HARD_STATE, &*wire::to_bytes(&hard_state))?;
            meta.insert(TRUNCATED, &*wire::to_bytes(&base))?;
            meta.insert(INCARNATION, &*wire::to_bytes(&StoredIncarnation(starts)))?;
        }
        Ok(transaction.commit()?)
    };
    write().with_context(|| format!("write the raft log {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::super::{Disk, Log};
    use super::*;
    use raft::Storage;

    #[test]
    fn a_new_log_continues_after_its_base() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft.redb");
        let base = Position {
            index: 7,
            term: 2 << 32,
        };
        let promised = Promise {
            term: 2 << 32,
            vote: 3,
            starts: 1 << 20,
        };
        begin(&path, base, promised).unwrap();
        assert!(
            begin(&path, base, promised).is_err(),
            "an existing log is never replaced"
        );
        assert_eq!(promise(&path).unwrap(), promised);
        let kept = read(&path).unwrap();
        assert_eq!(
            (kept.last(), kept.hard_state.commit, kept.entries.len()),
            (base, 7, 0)
        );
        assert_eq!((kept.hard_state.term, kept.hard_state.vote), (2 << 32, 3));
        let mut opened = Disk::open(&path).unwrap();
        assert_eq!(
            (opened.last, opened.truncated, opened.incarnation),
            (base, base, (1 << 20) + 1)
        );
        let log = Log::new(&opened, vec![1]);
        assert_eq!(
            (log.first_index(), log.last_index(), log.term(7)),
            (Ok(8), Ok(7), Ok(2 << 32))
        );
        let mut entry = Entry::default();
        (entry.index, entry.term) = (8, 2 << 32);
        opened.disk.write(&[entry.clone()], None, None).unwrap();
        drop((opened, log));
        assert_eq!(read(&path).unwrap().entries, [entry]);
        let lacked = [(6, 1), (7, 1), (8, 2 << 32), (8, 3 << 32), (9, 2 << 32)];
        let lacked = lacked.map(|(index, term)| lacks(&path, Position { index, term }).unwrap());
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
