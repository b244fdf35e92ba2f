//! Builds the secondary indexes and the row digest, where they are missing or out of date: after an upgrade or a
//! restore, or after version 0.1.0 has changed the rows.
//!
//! It changes no row. Each batch is one transaction that also records how far it got, so a start
//! that is killed loses one batch.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::Result;
use izar_common::service;
use izar_state::ReplicatedState;
use izar_tables::{EncodedTableKey, INDEX_LAYOUT_VERSION, KeyRange, SecondaryIndexKind};
use redb::{Database, ReadableDatabase, ReadableTable, ReadableTableMetadata, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::commit::{
    ROWS_TABLE, SECONDARY_INDEX_TABLE, StateDatabase, strip_checksum, with_checksum,
};
use super::row_digest::XorRowDigest;
use super::{DatabaseReadSnapshot, database};

/// Rows in one transaction. Batches double from the minimum to the maximum, which takes a few MiB.
const MIN_REINDEX_BATCH_ROWS: u64 = if cfg!(test) { 8 } else { 500 };
const MAX_REINDEX_BATCH_ROWS: u64 = 20_000;
const REINDEX_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Says which rows the secondary indexes belong to: their layout version, applied index and digest.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct IndexVersionStamp {
    version: u32,
    applied: u64,
    /// The digest of the rows that are indexed.
    pub sum: XorRowDigest,
    /// While indexes are being built: the number of rows that are done, and the key to continue at.
    building: Option<(u64, Vec<u8>)>,
}

impl IndexVersionStamp {
    /// The stamp of complete indexes.
    pub fn new(applied_index: u64, digest: XorRowDigest) -> Self {
        Self {
            version: INDEX_LAYOUT_VERSION,
            applied: applied_index,
            sum: digest,
            building: None,
        }
    }

    pub fn read(snapshot: &DatabaseReadSnapshot) -> Result<Option<Self>> {
        let json = snapshot.commit.get(&SecondaryIndexKind::Stamp.key())?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// Writes changes to indexes, and this stamp.
    pub fn write(
        &self,
        transaction: &WriteTransaction,
        changes: impl IntoIterator<Item = (Vec<u8>, Option<Vec<u8>>)>,
    ) -> Result<()> {
        let mut table = transaction.open_table(SECONDARY_INDEX_TABLE)?;
        let stamp_entry = (
            SecondaryIndexKind::Stamp.key().0,
            Some(serde_json::to_vec(self)?),
        );
        for (key, value) in changes.into_iter().chain([stamp_entry]) {
            match value {
                Some(value) => table.insert(&*key, &*with_checksum(&key, &value))?,
                None => table.remove(&*key)?,
            };
        }
        Ok(())
    }
}

/// Returns the stamp for the rows at `applied_index`. Discards indexes that belong to other rows.
pub(super) fn prepare(database: &mut Database, applied_index: u64) -> Result<IndexVersionStamp> {
    if let Some(stamp) = read_stored_stamp(database)?
        && (stamp.version, stamp.applied) == (INDEX_LAYOUT_VERSION, applied_index)
    {
        return Ok(stamp);
    }
    // There is no digest yet that would show a missing row.
    check_with_progress(database)?;
    let stamp = IndexVersionStamp {
        building: Some((0, Vec::new())),
        ..IndexVersionStamp::new(applied_index, XorRowDigest::default())
    };
    let transaction = database::begin_write(database)?;
    transaction.delete_table(SECONDARY_INDEX_TABLE)?;
    stamp.write(&transaction, [])?;
    transaction.commit()?;
    Ok(stamp)
}

/// Indexes the rows that `stamp` does not cover, and returns the digest of all rows.
pub(super) fn index_remaining_rows(
    state_db: &Arc<StateDatabase>,
    state: &mut ReplicatedState,
    mut stamp: IndexVersionStamp,
) -> Result<XorRowDigest> {
    let total_rows = state_db
        .database
        .begin_read()?
        .open_table(ROWS_TABLE)?
        .len()?;
    if let Some((indexed_rows @ 1.., _)) = stamp.building {
        log::info!(done = indexed_rows; "resuming an interrupted indexing");
    }
    let mut report_at = Instant::now();
    while let Some((indexed_rows, resume_key)) = stamp.building.take() {
        if indexed_rows > 0 && Instant::now() >= report_at {
            report_at = Instant::now() + REINDEX_PROGRESS_INTERVAL;
            log::info!(done = indexed_rows, rows = total_rows; "indexing the stored data");
            service::report_progress(&format!(
                "indexing the stored data: {indexed_rows} of {total_rows} rows"
            ));
        }

        let snapshot = DatabaseReadSnapshot::latest(state_db)?;
        let mut rest = snapshot.scan(KeyRange::rows().from(EncodedTableKey(resume_key)));
        let batch_rows = indexed_rows.clamp(MIN_REINDEX_BATCH_ROWS, MAX_REINDEX_BATCH_ROWS);
        for row in rest.by_ref().take(batch_rows as usize) {
            let row = row?;
            stamp.sum.toggle(&row.value);
            if izar_state::is_bulk_row(&row.value)? {
                state.load_row(&row.value)?;
            }
        }
        let next = rest.next().transpose()?;
        stamp.building = next.map(|row| (indexed_rows + batch_rows, row.key));

        let transaction = database::begin_write(&state_db.database)?;
        stamp.write(
            &transaction,
            state.bulk_mut().finish_log_entry(stamp.applied),
        )?;
        transaction.commit()?;
        DatabaseReadSnapshot::latest(state_db)?.drop_flushed_changes(state);
    }
    Ok(stamp.sum)
}

/// Verifies every page, which can take longer than systemd waits for a silent start.
fn check_with_progress(database: &mut Database) -> Result<bool> {
    std::thread::scope(|scope| {
        let (_running, ended) = sync_channel::<()>(0);
        scope.spawn(move || {
            while ended.recv_timeout(REINDEX_PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                service::report_progress("checking the stored data");
            }
        });
        database::check_integrity(database)
    })
}

/// The stamp, unless it is missing or unreadable.
fn read_stored_stamp(database: &Database) -> Result<Option<IndexVersionStamp>> {
    let key = SecondaryIndexKind::Stamp.key().0;
    let found = match database.begin_read()?.open_table(SECONDARY_INDEX_TABLE) {
        Ok(table) => table.get(&*key)?.map(|value| value.value().to_vec()),
        Err(redb::TableError::TableDoesNotExist(_)) => None,
        Err(error) => return Err(error.into()),
    };
    Ok(found.and_then(|value| serde_json::from_slice(strip_checksum(&key, &value)?).ok()))
}
