//! Builds the indexes and the sum of the rows, where they are missing or out of date: after an upgrade
//! or a restore, or after version 0.1.0 has changed the rows.
//!
//! It changes no row. Each batch is one transaction that also records how far it got, so a start
//! that is killed loses one batch.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::Result;
use izar_common::service;
use izar_state::State;
use izar_tables::{Index, Key, Span, VERSION};
use redb::{Database, ReadableDatabase, ReadableTableMetadata, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::commit::{DERIVED, ROWS, Source, verified, with_checksum};
use super::sum::Sum;
use super::{Snapshot, database};

/// Rows in one transaction. Batches double from the first size to the last, which takes a few MiB.
const FIRST_BATCH: u64 = if cfg!(test) { 8 } else { 500 };
const LAST_BATCH: u64 = 20_000;
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Says which rows the indexes belong to.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Stamp {
    version: u32,
    applied: u64,
    /// Of the rows that are indexed.
    pub sum: Sum,
    /// While indexes are being built: the number of rows that are done, and the key to continue at.
    building: Option<(u64, Vec<u8>)>,
}

impl Stamp {
    /// The stamp of complete indexes.
    pub fn new(applied: u64, sum: Sum) -> Self {
        Self {
            version: VERSION,
            applied,
            sum,
            building: None,
        }
    }

    pub fn read(snapshot: &Snapshot) -> Result<Option<Self>> {
        let json = snapshot.disk.get(&Index::Stamp.key())?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// Writes changes to indexes, and this stamp.
    pub fn write(
        &self,
        transaction: &WriteTransaction,
        changes: impl IntoIterator<Item = (Vec<u8>, Option<Vec<u8>>)>,
    ) -> Result<()> {
        let mut table = transaction.open_table(DERIVED)?;
        let own = (Index::Stamp.key().0, Some(serde_json::to_vec(self)?));
        for (key, value) in changes.into_iter().chain([own]) {
            match value {
                Some(value) => table.insert(&*key, &*with_checksum(&key, &value))?,
                None => table.remove(&*key)?,
            };
        }
        Ok(())
    }
}

/// Returns the stamp for the rows at `applied`. Discards indexes that belong to other rows.
pub(super) fn prepare(database: &mut Database, applied: u64) -> Result<Stamp> {
    if let Some(stamp) = stored(database)?
        && (stamp.version, stamp.applied) == (VERSION, applied)
    {
        return Ok(stamp);
    }
    // There is no sum yet that would show a missing row.
    check_with_progress(database)?;
    let stamp = Stamp {
        building: Some((0, Vec::new())),
        ..Stamp::new(applied, Sum::default())
    };
    let transaction = database::begin_write(database)?;
    transaction.delete_table(DERIVED)?;
    stamp.write(&transaction, [])?;
    transaction.commit()?;
    Ok(stamp)
}

/// Indexes the rows that `stamp` does not cover, and returns the sum of all rows.
pub(super) fn complete(source: &Arc<Source>, state: &mut State, mut stamp: Stamp) -> Result<Sum> {
    let rows = source.database.begin_read()?.open_table(ROWS)?.len()?;
    if let Some((done @ 1.., _)) = stamp.building {
        log::info!(done; "resuming an interrupted indexing");
    }
    let mut report_at = Instant::now();
    while let Some((done, from)) = stamp.building.take() {
        if done > 0 && Instant::now() >= report_at {
            report_at = Instant::now() + REPORT_EVERY;
            log::info!(done, rows; "indexing the stored data");
            service::progress(&format!("indexing the stored data: {done} of {rows} rows"));
        }

        let snapshot = Snapshot::newest(source)?;
        let mut rest = snapshot.scan(Span::rows().from(Key(from)));
        let batch = done.clamp(FIRST_BATCH, LAST_BATCH);
        for row in rest.by_ref().take(batch as usize) {
            let row = row?;
            stamp.sum.toggle(&row.value);
            if izar_state::is_bulk(&row.value)? {
                state.load(&row.value)?;
            }
        }
        let next = rest.next().transpose()?;
        stamp.building = next.map(|row| (done + batch, row.key));

        let transaction = database::begin_write(&source.database)?;
        stamp.write(&transaction, state.bulk().finish(stamp.applied))?;
        transaction.commit()?;
        Snapshot::newest(source)?.advance(state);
    }
    Ok(stamp.sum)
}

/// Verifies every page, which can take longer than systemd waits for a silent start.
fn check_with_progress(database: &mut Database) -> Result<bool> {
    std::thread::scope(|scope| {
        let (_running, ended) = sync_channel::<()>(0);
        scope.spawn(move || {
            while ended.recv_timeout(REPORT_EVERY) == Err(RecvTimeoutError::Timeout) {
                service::progress("checking the stored data");
            }
        });
        database::check(database)
    })
}

/// The stamp, unless it is missing or unreadable.
fn stored(database: &Database) -> Result<Option<Stamp>> {
    let key = Index::Stamp.key().0;
    let found = match database.begin_read()?.open_table(DERIVED) {
        Ok(table) => table.get(&*key)?.map(|value| value.value().to_vec()),
        Err(redb::TableError::TableDoesNotExist(_)) => None,
        Err(error) => return Err(error.into()),
    };
    Ok(found.and_then(|value| serde_json::from_slice(verified(&key, &value)?).ok()))
}
