//! The state on disk: its rows in redb, and audit records in append-only segments (`trail`). All
//! writes of the state are here.
//!
//! The Raft log can replay whatever is missing here, so changes are collected and made durable
//! together. First the audit segment is written and fsynced. Then one redb transaction writes the
//! rows, the index of the last entry in them, the voters, the list of sealed segments, and the
//! length of the open segment. If a crash comes between the two, the open segment is longer than
//! the database says; the next start cuts it off, and the replay writes the same bytes again.
//!
//! Uses `izar-state` and `izar-tables`.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use izar_common::blob;
use izar_common::id::{Hash, SiteId};
use izar_common::wire::{self, Wire};
use izar_state::audit::Frames;
use izar_state::base::rows::Row;
use izar_state::{Change, State};
use izar_tables::Index;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize};

use commit::{ROWS, Source};
use reindex::Stamp;
use sum::Sum;
use trail::Trail;

mod begin;
mod commit;
mod cut;
pub mod database;
mod reindex;
mod snapshot;
mod sum;
mod trail;

pub use begin::{Import, Segments, audit_segment, begin, digest_of};
pub use cut::{Cut, Reader};
pub use izar_state::Write;
pub use snapshot::{NamedText, Snapshot};
pub use trail::{SEGMENT_LIMIT, Sealed, Segment, seal};

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Sealed audit segments by their numbers.
const SEALED: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("sealed");
const HEAD: &str = "head";

/// The folder of sealed segments, inside that of the open one.
pub const SEALED_DIR: &str = "sealed";
/// redb's own cache, for the upper levels of its trees. The kernel's page cache holds the rest.
const DATABASE_CACHE_BYTES: usize = 16 << 20;
/// A file up to this size is checked completely at each start. Tests need the other case.
const CHECKED_BYTES: u64 = if cfg!(test) { 0 } else { 64 << 20 };

/// Each commit writes redb's map of free pages, about 256 KiB for this much of the file.
const REGION_BYTES: u64 = 4 << 30;
/// A snapshot that is older than this belongs to a long job, such as a backup.
const LONG_READ: Duration = Duration::from_secs(30);
/// See [`Store::flush_cost`].
const HIGHEST_COST: u64 = 10;

/// How far the rows on disk are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Head {
    /// Index of the last entry that was applied.
    applied: u64,
    /// Raft's numbers of the voters at that entry.
    voters: Vec<u64>,
    /// Number of the open audit segment, from 1, and how much of it is valid.
    segment: u64,
    segment_bytes: u64,
}
impl Wire for Head {
    const TYPE: u16 = 66;
    const LIMIT: usize = 4 << 10;
}

/// The store as it was found on disk.
#[derive(Debug)]
pub struct Opened {
    pub store: Store,
    pub state: State,
    pub voters: Vec<u64>,
}

/// The state's files. Only one thread uses them.
#[derive(Debug)]
pub struct Store {
    source: Arc<Source>,
    trail: Trail,
    sealed: blob::Store,
    reading: Reading,
    head: Head,
    sum: Sum,
    pending: Pending,
    /// Segments that were sealed, but whose original files remain because someone may be reading
    /// them.
    left: Vec<Sealed>,
}

/// What is not yet durable.
#[derive(Debug, Default)]
struct Pending {
    /// The newest content of each changed row, by key; `None` if it was deleted.
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    audit: Frames,
    bytes: usize,
    applied: Option<u64>,
}

impl Store {
    /// Opens or creates the store and loads the state. A new group has these `voters`.
    pub fn open(
        path: &Path,
        audit: &Path,
        site: &SiteId,
        voters: &[u64],
    ) -> anyhow::Result<Opened> {
        let open = || {
            let mut database = database::open_checking(path, DATABASE_CACHE_BYTES, CHECKED_BYTES)?;
            let head = match read_head(&database)? {
                Some(head) => head,
                None => create(&database, site, voters)?,
            };
            let stamp = reindex::prepare(&mut database, head.applied)?;
            let source = Arc::new(Source {
                database,
                path: path.to_owned(),
                key_of: |frame| Ok(izar_state::describe(frame)?.key),
                failure: Default::default(),
                readers: Default::default(),
            });
            let mut state = Snapshot::newest(&source)?.state_of(site.clone())?;
            let sum = reindex::complete(&source, &mut state, stamp)?;
            Ok((source, head, state, sum))
        };
        let (source, head, state, sum) = database::guarded(open)
            .with_context(|| format!("open the state {}", path.display()))?;
        let open = || -> anyhow::Result<(Trail, blob::Store)> {
            let sealed = blob::Store::open(audit.join(SEALED_DIR))?;
            forget_unnamed(&source.database, &audit.join(SEALED_DIR))?;
            Ok((
                Trail::open(audit, sealed.clone(), head.segment, head.segment_bytes)?,
                sealed,
            ))
        };
        let (trail, sealed) =
            open().with_context(|| format!("open the audit segments in {}", audit.display()))?;
        let voters = head.voters.clone();
        let (reading, pending) = (Reading::default(), Pending::default());
        Ok(Opened {
            store: Self {
                source,
                trail,
                sealed,
                reading,
                head,
                sum,
                pending,
                left: Vec::new(),
            },
            state,
            voters,
        })
    }

    /// Returns a handle that reads what is durable while this store writes.
    pub fn reader(&self) -> Reader {
        Reader::new(
            self.source.clone(),
            self.trail.dir().to_owned(),
            self.sealed.clone(),
            self.reading.clone(),
        )
    }

    /// The newest commit.
    pub fn snapshot(&self) -> anyhow::Result<Snapshot> {
        Snapshot::newest(&self.source)
    }

    /// How many times less often than a small store this one should flush. Commits cost more in a large
    /// file, and each one grows the file while an older one is being read.
    pub fn flush_cost(&self) -> u32 {
        let regions = match self.source.oldest_reader() {
            Some(since) if since.elapsed() > LONG_READ => HIGHEST_COST,
            _ => self.source.path.metadata().map_or(0, |file| file.len()) / REGION_BYTES,
        };
        regions.clamp(1, HIGHEST_COST) as u32
    }

    /// Fails once the state has met damage in this store.
    pub fn check_intact(&self) -> anyhow::Result<()> {
        match self.source.failure.get() {
            Some(failure) => anyhow::bail!("{failure}"),
            None => Ok(()),
        }
    }

    /// The index that the disk has reached, and the digest of its rows.
    pub fn sum(&self) -> (u64, Hash) {
        (self.head.applied, self.sum.hash())
    }

    /// Takes changes; they are durable after the next `flush`.
    pub fn put(&mut self, write: Write) {
        let pending = &mut self.pending;
        pending.applied = Some(write.applied);
        pending.bytes += write.audit.bytes().len();
        pending.audit.append(write.audit);
        for Change { row, value, .. } in write.changes {
            pending.bytes += row.len() + value.as_ref().map_or(0, Vec::len);
            pending.rows.insert(row, value);
        }
    }

    /// About how many bytes `flush` would write.
    pub fn pending_bytes(&self) -> usize {
        self.pending.bytes
    }

    /// The index that the state on disk will have after `flush`, if that changes it.
    pub fn pending_applied(&self) -> Option<u64> {
        self.pending.applied
    }

    /// Makes everything durable that was `put`.
    pub fn flush(&mut self) -> anyhow::Result<()> {
        self.check_intact()?;
        let Pending {
            mut rows,
            audit,
            applied,
            ..
        } = std::mem::take(&mut self.pending);
        let Some(applied) = applied else {
            return Ok(());
        };
        let full = self
            .trail
            .append(&audit)
            .context("write the audit segment")?;
        self.head.applied = applied;
        (self.head.segment, self.head.segment_bytes) = self.trail.position();
        let derived = rows.split_off(&Index::Stamp.key().0);
        let commit = || -> anyhow::Result<()> {
            let transaction = database::begin_write(&self.source.database)?;
            {
                let mut table = transaction.open_table(ROWS)?;
                for (key, value) in &rows {
                    let old = match value {
                        Some(value) => {
                            self.sum.toggle(value);
                            table.insert(&**key, &**value)?
                        }
                        None => table.remove(&**key)?,
                    };
                    if let Some(old) = old {
                        self.sum.toggle(old.value());
                    }
                }
                transaction
                    .open_table(META)?
                    .insert(HEAD, &*wire::to_bytes(&self.head))?;
                name(&transaction, &full)?;
                Stamp::new(applied, self.sum).write(&transaction, derived)?;
            }
            Ok(transaction.commit()?)
        };
        database::guarded(commit)
            .with_context(|| format!("write the state {}", self.source.path.display()))?;
        self.left.extend(full);
        // Current readers know the segment by its old file name; new ones find the sealed file.
        if self.reading.is_held() {
            return Ok(());
        }
        self.trail
            .forget_open(&std::mem::take(&mut self.left))
            .context("remove an audit segment that was sealed")
    }

    /// Removes the sealed segments up to a number; returns how many. Returns `None` and does nothing while
    /// anyone reads the trail.
    pub fn expire(&mut self, through: u64) -> anyhow::Result<Option<usize>> {
        if self.reading.is_held() {
            return Ok(None);
        }
        let forget = || -> anyhow::Result<Vec<Sealed>> {
            let transaction = database::begin_write(&self.source.database)?;
            let mut old = Vec::new();
            {
                let mut table = transaction.open_table(SEALED)?;
                for row in table.iter()? {
                    let sealed = wire::decode::<Sealed>(row?.1.value())?.0;
                    if sealed.number > through {
                        break;
                    }
                    old.push(sealed);
                }
                old.iter()
                    .try_for_each(|sealed| table.remove(sealed.number).map(drop))?;
            }
            transaction.commit()?;
            Ok(old)
        };
        let old = forget().context("forget old audit segments")?;
        let paths = |sealed: &Sealed| {
            [
                self.sealed.path(&sealed.hash),
                self.sealed.damaged(&sealed.hash),
            ]
        };
        for path in old.iter().flat_map(paths) {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("remove {}", path.display()));
                }
                _ => {}
            }
        }
        Ok(Some(old.len()))
    }
}

/// Counts who is reading the trail's files.
#[derive(Debug, Clone, Default)]
pub struct Reading(Arc<()>);

impl Reading {
    /// The store and its readers share the `Arc`; only those who hold the files have a `Weak`.
    fn is_held(&self) -> bool {
        Arc::weak_count(&self.0) > 0
    }
    fn hold(&self) -> Held {
        Held {
            _files: Arc::downgrade(&self.0),
        }
    }
}

/// Keeps the files of all segments until it is dropped.
#[derive(Debug)]
pub struct Held {
    _files: std::sync::Weak<()>,
}

fn name(transaction: &redb::WriteTransaction, full: &[Sealed]) -> anyhow::Result<()> {
    let mut table = transaction.open_table(SEALED)?;
    for sealed in full {
        table.insert(sealed.number, &*wire::to_bytes(sealed))?;
    }
    Ok(())
}

/// Removes the files of sealed segments that the database does not name: after a crash, they may
/// have been sealed but not yet named, or expired but not yet removed.
fn forget_unnamed(database: &Database, dir: &Path) -> anyhow::Result<()> {
    let named: BTreeSet<String> = match database.begin_read()?.open_table(SEALED) {
        Ok(table) => {
            let sealed = table
                .iter()?
                .map(|row| anyhow::Ok(wire::decode::<Sealed>(row?.1.value())?.0.hash.to_string()));
            sealed.collect::<Result<_, _>>()?
        }
        Err(redb::TableError::TableDoesNotExist(_)) => BTreeSet::new(),
        Err(error) => return Err(error.into()),
    };
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        // A file that is still being fetched has its final name as its stem, so it stays.
        let known = path
            .file_stem()
            .is_some_and(|stem| named.contains(&*stem.to_string_lossy()));
        if !known {
            std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
        }
    }
    Ok(())
}

fn read_head(database: &Database) -> anyhow::Result<Option<Head>> {
    let table = match database.begin_read()?.open_table(META) {
        Ok(table) => table,
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let bytes = table
        .get(HEAD)?
        .context("the state has no record of the last applied entry")?;
    Ok(Some(wire::decode::<Head>(bytes.value())?.0))
}

/// Writes a whole state into an empty database.
fn fill(database: &Database, state: &State, head: &Head, sealed: &[Sealed]) -> anyhow::Result<()> {
    let transaction = database.begin_write()?;
    {
        let mut rows = transaction.open_table(ROWS)?;
        for Row { key, value } in state.rows() {
            rows.insert(&*key, &*value)?;
        }
        transaction
            .open_table(META)?
            .insert(HEAD, &*wire::to_bytes(head))?;
        name(&transaction, sealed)?;
    }
    Ok(transaction.commit()?)
}

/// Creates the state of a new site.
fn create(database: &Database, site: &SiteId, voters: &[u64]) -> anyhow::Result<Head> {
    let head = Head {
        applied: 0,
        voters: voters.to_vec(),
        segment: 1,
        segment_bytes: 0,
    };
    let state = State::new(site.clone());
    fill(database, &state, &head, &[])?;
    Ok(head)
}

#[cfg(test)]
mod tests;
