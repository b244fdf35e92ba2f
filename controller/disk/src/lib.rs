//! The Raft state machine on disk: its rows in redb, and audit records in append-only segments (`trail`). All writes of
//! the state are here.
//!
//! The Raft log can replay whatever is missing here, so changes are buffered and flushed together. First the audit
//! segment is written and fsynced. Then one redb transaction writes the rows, their applied index, the voters, the list
//! of sealed segments, and the length of the open segment. If a crash comes between the two, the open segment is longer
//! than the database says; the next start truncates it, and the replay writes the same bytes again.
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
use izar_common::wire::{self, WireMessage};
use izar_state::audit::AuditFrameBuffer;
use izar_state::base::rows::EncodedRow;
use izar_state::{ReplicatedState, RowChange};
use izar_tables::SecondaryIndexKind;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize};

use commit::{ROWS_TABLE, StateDatabase};
use reindex::IndexVersionStamp;
use row_digest::XorRowDigest;
use trail::AuditTrailWriter;

mod commit;
pub mod database;
mod import;
mod reader;
mod reindex;
mod row_digest;
mod snapshot;
mod trail;

pub use import::{
    InitialAuditSegments, RowImporter, audit_segment_path, create_store, digest_closed_store,
};
pub use izar_state::StateWriteBatch;
pub use reader::{AuditTrailSnapshot, StoreReader};
pub use snapshot::{DatabaseReadSnapshot, RowTextReference};
pub use trail::{AuditSegment, MAX_ACCEPTED_AUDIT_SEGMENT_BYTES, SealedAuditSegment, seal_segment};

const STORE_META_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Sealed audit segments by their numbers.
const SEALED_AUDIT_SEGMENTS_TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("sealed");
const STORE_HEADER_KEY: &str = "head";

/// The folder of sealed segments, inside that of the open one.
pub const SEALED_AUDIT_SEGMENTS_DIR: &str = "sealed";
/// redb's own cache, for the upper levels of its trees. The kernel's page cache holds the rest.
const STATE_DATABASE_CACHE_BYTES: usize = 16 << 20;
/// A file up to this size is checked completely at each start. Tests need the other case.
const MAX_DATABASE_BYTES_FOR_FULL_CHECK: u64 = if cfg!(test) { 0 } else { 64 << 20 };

/// Each commit writes redb's map of free pages, about 256 KiB for this much of the file.
const REDB_REGION_BYTES: u64 = 4 << 30;
/// A row snapshot that is older than this belongs to a long job, such as a backup.
const LONG_READ_TRANSACTION_AGE: Duration = Duration::from_secs(30);
/// See [`StateStore::flush_interval_factor`].
const MAX_FLUSH_INTERVAL_FACTOR: u64 = 10;

/// The applied index of the rows on disk, and what belongs to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoreHeader {
    /// Index of the last entry that was applied.
    applied: u64,
    /// The Raft ids of the voters at that entry.
    voters: Vec<u64>,
    /// Number of the open audit segment, from 1, and how much of it is valid.
    segment: u64,
    segment_bytes: u64,
}
impl WireMessage for StoreHeader {
    const MESSAGE_TYPE: u16 = 66;
    const MAX_PAYLOAD_BYTES: usize = 4 << 10;
}

/// The store as it was found on disk.
#[derive(Debug)]
pub struct OpenedStateStore {
    pub store: StateStore,
    pub state: ReplicatedState,
    pub voters: Vec<u64>,
}

/// The state's files. Only one thread uses them.
#[derive(Debug)]
pub struct StateStore {
    state_db: Arc<StateDatabase>,
    trail_writer: AuditTrailWriter,
    sealed_store: blob::BlobStore,
    trail_pins: AuditTrailPinCounter,
    header: StoreHeader,
    row_digest: XorRowDigest,
    pending: UnflushedChanges,
    /// Segments that were sealed, but whose plain files remain because a reader may be using them.
    plain_files_to_remove: Vec<SealedAuditSegment>,
}

/// The changes that are not flushed yet.
#[derive(Debug, Default)]
struct UnflushedChanges {
    /// The newest content of each changed row, by key; `None` if it was deleted.
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    audit: AuditFrameBuffer,
    bytes: usize,
    applied_index: Option<u64>,
}

impl StateStore {
    /// Opens or creates the store and loads the state. A new group has these `voters`.
    pub fn open(
        path: &Path,
        audit_dir: &Path,
        site: &SiteId,
        voters: &[u64],
    ) -> anyhow::Result<OpenedStateStore> {
        let open = || {
            let mut database = database::open_with_check_limit(
                path,
                STATE_DATABASE_CACHE_BYTES,
                MAX_DATABASE_BYTES_FOR_FULL_CHECK,
            )?;
            let header = match read_header(&database)? {
                Some(header) => header,
                None => create_initial_state(&database, site, voters)?,
            };
            let stamp = reindex::prepare(&mut database, header.applied)?;
            let state_db = Arc::new(StateDatabase {
                database,
                path: path.to_owned(),
                row_key_of: |frame| Ok(izar_state::describe_row(frame)?.key),
                read_failure: Default::default(),
                open_commits: Default::default(),
            });
            let mut state =
                DatabaseReadSnapshot::latest(&state_db)?.load_state_for(site.clone())?;
            let row_digest = reindex::index_remaining_rows(&state_db, &mut state, stamp)?;
            Ok((state_db, header, state, row_digest))
        };
        let (state_db, header, state, row_digest) = database::catch_redb_panic(open)
            .with_context(|| format!("open the state {}", path.display()))?;
        let open = || -> anyhow::Result<(AuditTrailWriter, blob::BlobStore)> {
            let sealed_store = blob::BlobStore::open(audit_dir.join(SEALED_AUDIT_SEGMENTS_DIR))?;
            remove_unlisted_segments(
                &state_db.database,
                &audit_dir.join(SEALED_AUDIT_SEGMENTS_DIR),
            )?;
            Ok((
                AuditTrailWriter::open(
                    audit_dir,
                    sealed_store.clone(),
                    header.segment,
                    header.segment_bytes,
                )?,
                sealed_store,
            ))
        };
        let (trail_writer, sealed_store) = open()
            .with_context(|| format!("open the audit segments in {}", audit_dir.display()))?;
        let voters = header.voters.clone();
        let trail_pins = AuditTrailPinCounter::default();
        let pending = UnflushedChanges::default();
        Ok(OpenedStateStore {
            store: Self {
                state_db,
                trail_writer,
                sealed_store,
                trail_pins,
                header,
                row_digest,
                pending,
                plain_files_to_remove: Vec::new(),
            },
            state,
            voters,
        })
    }

    /// Returns a handle that reads what is durable while this store writes.
    pub fn reader(&self) -> StoreReader {
        StoreReader::new(
            self.state_db.clone(),
            self.trail_writer.dir().to_owned(),
            self.sealed_store.clone(),
            self.trail_pins.clone(),
        )
    }

    /// The rows of the newest commit.
    pub fn row_snapshot(&self) -> anyhow::Result<DatabaseReadSnapshot> {
        DatabaseReadSnapshot::latest(&self.state_db)
    }

    /// How many times less often than a small store this one should flush. Commits cost more in a large
    /// file, and each one grows the file while an older one is being read.
    pub fn flush_interval_factor(&self) -> u32 {
        let factor = match self.state_db.oldest_read_since() {
            Some(since) if since.elapsed() > LONG_READ_TRANSACTION_AGE => MAX_FLUSH_INTERVAL_FACTOR,
            _ => self.state_db.path.metadata().map_or(0, |file| file.len()) / REDB_REGION_BYTES,
        };
        factor.clamp(1, MAX_FLUSH_INTERVAL_FACTOR) as u32
    }

    /// Fails once the state has met damage in this store.
    pub fn check_intact(&self) -> anyhow::Result<()> {
        match self.state_db.read_failure.get() {
            Some(failure) => anyhow::bail!("{failure}"),
            None => Ok(()),
        }
    }

    /// The applied index on disk, and the digest of the rows at that index.
    pub fn flushed_digest(&self) -> (u64, Hash) {
        (self.header.applied, self.row_digest.hash())
    }

    /// Buffers changes; they are durable after the next `flush`.
    pub fn put(&mut self, batch: StateWriteBatch) {
        let pending = &mut self.pending;
        pending.applied_index = Some(batch.applied_index);
        pending.bytes += batch.audit.bytes().len();
        pending.audit.append(batch.audit);
        for RowChange { key, value, .. } in batch.changes {
            pending.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
            pending.rows.insert(key, value);
        }
    }

    /// About how many bytes `flush` would write.
    pub fn pending_bytes(&self) -> usize {
        self.pending.bytes
    }

    /// The applied index that the state on disk will have after `flush`, if that changes it.
    pub fn pending_applied_index(&self) -> Option<u64> {
        self.pending.applied_index
    }

    /// Makes everything durable that was `put`.
    pub fn flush(&mut self) -> anyhow::Result<()> {
        self.check_intact()?;
        let UnflushedChanges {
            mut rows,
            audit,
            applied_index,
            ..
        } = std::mem::take(&mut self.pending);
        let Some(applied_index) = applied_index else {
            return Ok(());
        };
        let newly_sealed = self
            .trail_writer
            .append(&audit)
            .context("write the audit segment")?;
        self.header.applied = applied_index;
        let trail_end = self.trail_writer.position();
        self.header.segment = trail_end.segment;
        self.header.segment_bytes = trail_end.valid_bytes;
        let index_changes = rows.split_off(&SecondaryIndexKind::Stamp.key().0);
        let commit = || -> anyhow::Result<()> {
            let transaction = database::begin_write(&self.state_db.database)?;
            {
                let mut table = transaction.open_table(ROWS_TABLE)?;
                for (key, value) in &rows {
                    let old = match value {
                        Some(value) => {
                            self.row_digest.toggle(value);
                            table.insert(&**key, &**value)?
                        }
                        None => table.remove(&**key)?,
                    };
                    if let Some(old) = old {
                        self.row_digest.toggle(old.value());
                    }
                }
                transaction
                    .open_table(STORE_META_TABLE)?
                    .insert(STORE_HEADER_KEY, &*wire::to_bytes(&self.header))?;
                insert_sealed_segments(&transaction, &newly_sealed)?;
                IndexVersionStamp::new(applied_index, self.row_digest)
                    .write(&transaction, index_changes)?;
            }
            Ok(transaction.commit()?)
        };
        database::catch_redb_panic(commit)
            .with_context(|| format!("write the state {}", self.state_db.path.display()))?;
        self.plain_files_to_remove.extend(newly_sealed);
        // Current readers know the segment by its old file name; new ones find the sealed file.
        if self.trail_pins.is_pinned() {
            return Ok(());
        }
        self.trail_writer
            .remove_plain_files(&std::mem::take(&mut self.plain_files_to_remove))
            .context("remove an audit segment that was sealed")
    }

    /// Removes the sealed segments up to a number; returns how many. Returns `None` and does nothing while
    /// anyone reads the trail.
    pub fn expire_audit_segments(&mut self, through: u64) -> anyhow::Result<Option<usize>> {
        if self.trail_pins.is_pinned() {
            return Ok(None);
        }
        let unlist_expired = || -> anyhow::Result<Vec<SealedAuditSegment>> {
            let transaction = database::begin_write(&self.state_db.database)?;
            let mut expired = Vec::new();
            {
                let mut table = transaction.open_table(SEALED_AUDIT_SEGMENTS_TABLE)?;
                for row in table.iter()? {
                    let sealed = wire::decode::<SealedAuditSegment>(row?.1.value())?.0;
                    if sealed.number > through {
                        break;
                    }
                    expired.push(sealed);
                }
                expired
                    .iter()
                    .try_for_each(|sealed| table.remove(sealed.number).map(drop))?;
            }
            transaction.commit()?;
            Ok(expired)
        };
        let expired = unlist_expired().context("forget old audit segments")?;
        let paths = |sealed: &SealedAuditSegment| {
            [
                self.sealed_store.path(&sealed.hash),
                self.sealed_store.damaged_path(&sealed.hash),
            ]
        };
        for path in expired.iter().flat_map(paths) {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("remove {}", path.display()));
                }
                _ => {}
            }
        }
        Ok(Some(expired.len()))
    }
}

/// Counts the readers that have pinned the audit trail's files.
#[derive(Debug, Clone, Default)]
pub struct AuditTrailPinCounter(Arc<()>);

impl AuditTrailPinCounter {
    /// The store and its readers share the `Arc`; only an `AuditTrailPin` has a `Weak`.
    fn is_pinned(&self) -> bool {
        Arc::weak_count(&self.0) > 0
    }
    fn pin(&self) -> AuditTrailPin {
        AuditTrailPin {
            _files: Arc::downgrade(&self.0),
        }
    }
}

/// Keeps the files of all audit segments from being removed until it is dropped.
#[derive(Debug)]
pub struct AuditTrailPin {
    _files: std::sync::Weak<()>,
}

fn insert_sealed_segments(
    transaction: &redb::WriteTransaction,
    newly_sealed: &[SealedAuditSegment],
) -> anyhow::Result<()> {
    let mut table = transaction.open_table(SEALED_AUDIT_SEGMENTS_TABLE)?;
    for sealed in newly_sealed {
        table.insert(sealed.number, &*wire::to_bytes(sealed))?;
    }
    Ok(())
}

/// Removes the files of sealed segments that the database does not list: after a crash, they may have been sealed but
/// not yet listed, or expired but not yet removed.
fn remove_unlisted_segments(database: &Database, dir: &Path) -> anyhow::Result<()> {
    let listed_hashes: BTreeSet<String> = match database
        .begin_read()?
        .open_table(SEALED_AUDIT_SEGMENTS_TABLE)
    {
        Ok(table) => {
            let sealed = table.iter()?.map(|row| {
                anyhow::Ok(
                    wire::decode::<SealedAuditSegment>(row?.1.value())?
                        .0
                        .hash
                        .to_string(),
                )
            });
            sealed.collect::<Result<_, _>>()?
        }
        Err(redb::TableError::TableDoesNotExist(_)) => BTreeSet::new(),
        Err(error) => return Err(error.into()),
    };
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        // A file that is still being fetched has its final name as its stem, so it stays.
        let is_listed = path
            .file_stem()
            .is_some_and(|stem| listed_hashes.contains(&*stem.to_string_lossy()));
        if !is_listed {
            std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
        }
    }
    Ok(())
}

fn read_header(database: &Database) -> anyhow::Result<Option<StoreHeader>> {
    let table = match database.begin_read()?.open_table(STORE_META_TABLE) {
        Ok(table) => table,
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let bytes = table
        .get(STORE_HEADER_KEY)?
        .context("the state has no record of the last applied entry")?;
    Ok(Some(wire::decode::<StoreHeader>(bytes.value())?.0))
}

/// Writes a whole state into an empty database.
fn write_full_state(
    database: &Database,
    state: &ReplicatedState,
    header: &StoreHeader,
    sealed: &[SealedAuditSegment],
) -> anyhow::Result<()> {
    let transaction = database.begin_write()?;
    {
        let mut rows = transaction.open_table(ROWS_TABLE)?;
        for EncodedRow { key, value } in state.rows() {
            rows.insert(&*key, &*value)?;
        }
        transaction
            .open_table(STORE_META_TABLE)?
            .insert(STORE_HEADER_KEY, &*wire::to_bytes(header))?;
        insert_sealed_segments(&transaction, sealed)?;
    }
    Ok(transaction.commit()?)
}

/// Creates the state of a new site.
fn create_initial_state(
    database: &Database,
    site: &SiteId,
    voters: &[u64],
) -> anyhow::Result<StoreHeader> {
    let header = StoreHeader {
        applied: 0,
        voters: voters.to_vec(),
        segment: 1,
        segment_bytes: 0,
    };
    let state = ReplicatedState::new(site.clone());
    write_full_state(database, &state, &header, &[])?;
    Ok(header)
}

#[cfg(test)]
mod tests;
