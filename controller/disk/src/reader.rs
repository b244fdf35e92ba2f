//! Consistent reads of the state on disk, while the store continues to write.
//!
//! redb's read transactions are consistent: the rows, their applied index and the valid length of the audit trail come
//! from one commit, whatever is written meanwhile. A segment's bytes up to that length never change.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use izar_common::{blob, wire};
use izar_state::audit::{AuditRecordLocation, AuditTrailPosition, AuditTrailProgress};
use redb::{ReadableDatabase, ReadableTable};

use super::commit::StateDatabase;
use super::trail::{read_first_location, segment_path};
use super::{
    AuditSegment, AuditTrailPin, AuditTrailPinCounter, DatabaseReadSnapshot, ROWS_TABLE,
    SEALED_AUDIT_SEGMENTS_TABLE, STORE_HEADER_KEY, STORE_META_TABLE, SealedAuditSegment,
    StoreHeader,
};

/// A handle that reads the state on disk. Cheap to clone; any thread may use one.
#[derive(Debug, Clone)]
pub struct StoreReader {
    state_db: Arc<StateDatabase>,
    audit_dir: PathBuf,
    sealed_store: blob::BlobStore,
    trail_pins: AuditTrailPinCounter,
}

/// The audit trail at one applied index.
#[derive(Debug)]
pub struct AuditTrailSnapshot {
    pub applied_index: u64,
    /// The state's first row.
    state_head_row: Option<Vec<u8>>,
    /// The segments of the audit trail, in order; the last one is open.
    pub segments: Vec<AuditSegment>,
    pub pin: AuditTrailPin,
}

impl AuditTrailSnapshot {
    /// How far these segments are signed.
    pub fn audit_progress(&self) -> anyhow::Result<AuditTrailProgress> {
        let head = self
            .state_head_row
            .as_ref()
            .context("the state has no rows")?;
        Ok(
            wire::decode::<izar_state::base::head::StateCountersRow>(head)?
                .0
                .audit,
        )
    }

    /// The number of the first record, or of the next one if there is none. Blocks on the disk.
    pub fn first_record_seq(&self) -> anyhow::Result<u64> {
        if let Some(AuditSegment::Sealed { sealed, .. }) = self.segments.first() {
            return Ok(sealed.first);
        }
        match self.first_open_record()? {
            Some(location) => Ok(location.seq),
            None => Ok(self.audit_progress()?.written.size + 1),
        }
    }

    /// The first record of the open segment. Blocks on the disk.
    pub fn first_open_record(&self) -> anyhow::Result<Option<AuditRecordLocation>> {
        match self.segments.last() {
            Some(AuditSegment::Open { path, bytes, .. }) if *bytes > 0 => {
                read_first_location(&std::fs::File::open(path)?)
            }
            _ => Ok(None),
        }
    }

    /// Where the last record ends.
    pub fn end(&self) -> AuditTrailPosition {
        match self.segments.last() {
            Some(AuditSegment::Open { number, bytes, .. }) => {
                AuditTrailPosition::new(*number, *bytes as usize)
            }
            _ => AuditTrailPosition::default(),
        }
    }
}

impl StoreReader {
    pub(super) fn new(
        state_db: Arc<StateDatabase>,
        audit_dir: PathBuf,
        sealed_store: blob::BlobStore,
        trail_pins: AuditTrailPinCounter,
    ) -> Self {
        Self {
            state_db,
            audit_dir,
            sealed_store,
            trail_pins,
        }
    }

    /// The audit trail of the newest commit. Blocks on the disk.
    pub fn audit_trail(&self) -> anyhow::Result<AuditTrailSnapshot> {
        self.audit_trail_and_rows().map(|(trail, _)| trail)
    }

    /// The rows of the newest commit.
    pub fn row_snapshot(&self) -> anyhow::Result<DatabaseReadSnapshot> {
        DatabaseReadSnapshot::latest(&self.state_db)
    }

    /// The audit trail and the rows of the same commit.
    pub fn audit_trail_and_rows(
        &self,
    ) -> anyhow::Result<(AuditTrailSnapshot, DatabaseReadSnapshot)> {
        let pin = self.trail_pins.pin();
        let transaction = self.state_db.database.begin_read()?;
        let read = || -> anyhow::Result<(StoreHeader, Option<Vec<u8>>, Vec<SealedAuditSegment>)> {
            let meta = transaction.open_table(STORE_META_TABLE)?;
            let bytes = meta
                .get(STORE_HEADER_KEY)?
                .context("the state has no record of the last applied entry")?;
            let header = wire::decode::<StoreHeader>(bytes.value())?.0;
            let rows = transaction.open_table(ROWS_TABLE)?;
            let first_row = rows.first()?.map(|(_, value)| value.value().to_vec());
            Ok((header, first_row, self.list_sealed_segments(&transaction)?))
        };
        let (header, first_row, sealed) = read().context("read the state")?;
        let open = segment_path(&self.audit_dir, header.segment);
        let open = AuditSegment::Open {
            number: header.segment,
            path: open,
            bytes: header.segment_bytes,
        };
        let sealed = sealed.into_iter().map(|sealed| AuditSegment::Sealed {
            path: self.sealed_store.path(&sealed.hash),
            sealed,
        });
        let trail = AuditTrailSnapshot {
            applied_index: header.applied,
            state_head_row: first_row,
            segments: sealed.chain([open]).collect(),
            pin,
        };
        Ok((
            trail,
            DatabaseReadSnapshot::from_transaction(&self.state_db, &transaction)?,
        ))
    }

    fn list_sealed_segments(
        &self,
        transaction: &redb::ReadTransaction,
    ) -> anyhow::Result<Vec<SealedAuditSegment>> {
        let table = transaction.open_table(SEALED_AUDIT_SEGMENTS_TABLE)?;
        let sealed = table
            .iter()?
            .map(|row| anyhow::Ok(wire::decode::<SealedAuditSegment>(row?.1.value())?.0));
        sealed.collect()
    }

    /// The sealed segments whose files are not here yet, newest first.
    pub fn missing_segments(&self) -> anyhow::Result<Vec<SealedAuditSegment>> {
        let sealed = self
            .list_sealed_segments(&self.state_db.database.begin_read()?)
            .context("read the list of audit segments")?;
        Ok(sealed
            .into_iter()
            .rev()
            .filter(|sealed| !self.sealed_store.has(&sealed.hash))
            .collect())
    }

    /// The sealed segments whose files are here, oldest first.
    pub fn local_segments(&self) -> anyhow::Result<Vec<SealedAuditSegment>> {
        let sealed = self
            .list_sealed_segments(&self.state_db.database.begin_read()?)
            .context("read the list of audit segments")?;
        Ok(sealed
            .into_iter()
            .filter(|sealed| self.sealed_store.has(&sealed.hash))
            .collect())
    }

    /// The store of sealed segments.
    pub fn sealed_store(&self) -> &blob::BlobStore {
        &self.sealed_store
    }
}

#[cfg(test)]
mod tests {
    use crate::{AuditSegment, OpenedStateStore, StateStore};
    use izar_state::fixture::{open_turn_write, two_turn_writes};

    #[test]
    fn a_cut_holds_one_commit_whatever_is_written_later() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let audit = dir.path().join("audit");
        let OpenedStateStore {
            mut store,
            mut state,
            ..
        } = StateStore::open(&path, &audit, &"east".parse().unwrap(), &[1]).unwrap();
        for write in two_turn_writes(&mut state) {
            store.put(write);
        }
        store.flush().unwrap();
        let reader = store.reader();
        let digest = state.digest();
        let (trail, snapshot) = reader.audit_trail_and_rows().unwrap();
        store.put(open_turn_write(&mut state, 99));
        store.flush().unwrap();
        assert_eq!(snapshot.digest().unwrap(), digest);
        let [segment @ AuditSegment::Open { path, .. }] = &trail.segments[..] else {
            panic!("{:?}", trail.segments)
        };
        let read = segment.read().unwrap().len() as u64;
        assert!(read > 0 && read < path.metadata().unwrap().len());
        assert_eq!(
            reader.audit_trail().unwrap().applied_index,
            trail.applied_index + 1
        );
    }
}
