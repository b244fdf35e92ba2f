//! Creates a store from an existing state, for a member that is restored or installs a snapshot.
//!
//! The audit segments are already in place. Bulk rows are written first, in batches (`RowImporter`). One more
//! transaction writes the other rows, the `StoreHeader` with the open segment, and the list of the sealed ones. Only
//! then is the file renamed to its final name. An existing store is never touched.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_common::blob;
use izar_common::durable;
use izar_common::id::Hash;
use izar_state::ReplicatedState;
use izar_state::base::rows::EncodedRow;
use redb::{Database, ReadableDatabase, ReadableTable};

use super::trail::{seal_segment, segment_path};
use super::{
    ROWS_TABLE, SEALED_AUDIT_SEGMENTS_DIR, STATE_DATABASE_CACHE_BYTES, SealedAuditSegment,
    StoreHeader, write_full_state,
};

/// Bytes of rows in one transaction of an import.
const IMPORT_BATCH_BYTES: usize = 4 << 20;

/// The audit trail that a new store begins with.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InitialAuditSegments {
    /// Sealed segments whose files are not here yet.
    pub sealed: Vec<SealedAuditSegment>,
    /// Number of the open segment, whose file is here. Files of earlier segments may be here as
    /// well.
    pub open_number: u64,
}

/// Collects rows on disk, in any order, for a store that [`create_store`] completes.
#[derive(Debug)]
pub struct RowImporter {
    database: Database,
    batch: Vec<EncodedRow>,
    batch_bytes: usize,
}

impl RowImporter {
    /// Starts the store that will be at `path`, in place of an earlier attempt.
    pub fn create(path: &Path) -> anyhow::Result<Self> {
        let path = partial_path(path);
        let _ = fs::remove_file(&path);
        let file = File::create_new(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self {
            database: builder().create_with_backend(redb::backends::FileBackend::new(file))?,
            batch: Vec::new(),
            batch_bytes: 0,
        })
    }

    pub fn push(&mut self, row: EncodedRow) -> anyhow::Result<()> {
        self.batch_bytes += row.key.len() + row.value.len();
        self.batch.push(row);
        if self.batch_bytes >= IMPORT_BATCH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes the rows that are still in memory. Call it after the last one.
    pub fn flush(&mut self) -> anyhow::Result<()> {
        let transaction = self.database.begin_write()?;
        {
            let mut table = transaction.open_table(ROWS_TABLE)?;
            for EncodedRow { key, value } in self.batch.drain(..) {
                table.insert(&*key, &*value)?;
            }
        }
        self.batch_bytes = 0;
        transaction.commit().context("write the state's rows")
    }
}

/// Writes `state` and any imported rows as a new store at `path`. Its audit trail is `segments`, with
/// the files in `audit`.
pub fn create_store(
    path: &Path,
    audit_dir: &Path,
    state: &ReplicatedState,
    voters: &[u64],
    segments: &InitialAuditSegments,
) -> anyhow::Result<()> {
    ensure!(!path.exists(), "{} exists", path.display());
    let open_path = segment_path(audit_dir, segments.open_number);
    let write = || -> anyhow::Result<()> {
        let segment_bytes = File::open(&open_path)
            .with_context(|| format!("open {}", open_path.display()))?
            .metadata()?
            .len();
        let mut sealed = segments.sealed.clone();
        sealed.extend(seal_plain_segments(audit_dir, segments.open_number)?);
        let header = StoreHeader {
            applied: state.applied_index(),
            voters: voters.to_vec(),
            segment: segments.open_number,
            segment_bytes,
        };
        write_full_state(
            &builder().create(partial_path(path))?,
            state,
            &header,
            &sealed,
        )?;
        Ok(durable::replace(&partial_path(path), path)?)
    };
    write().with_context(|| format!("write the state {}", path.display()))
}

/// The fingerprint of the rows in a store that is not open. It needs no indexes.
pub fn digest_closed_store(path: &Path) -> anyhow::Result<Hash> {
    let database = builder().open(path)?;
    let table = database.begin_read()?.open_table(ROWS_TABLE)?;
    let mut hasher = blob::Sha256Hasher::default();
    for entry in table.iter()? {
        let (key, value) = entry?;
        let key = key.value().to_vec();
        let value = value.value().to_vec();
        EncodedRow { key, value }.hash_into(&mut hasher);
    }
    Ok(hasher.finish())
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(STATE_DATABASE_CACHE_BYTES);
    builder
}

fn partial_path(path: &Path) -> PathBuf {
    path.with_extension("partial")
}

/// Seals the segments that came as plain files, except for the open one.
fn seal_plain_segments(
    audit_dir: &Path,
    open_number: u64,
) -> anyhow::Result<Vec<SealedAuditSegment>> {
    let sealed_store = blob::BlobStore::open(audit_dir.join(SEALED_AUDIT_SEGMENTS_DIR))?;
    let mut plain_files = BTreeMap::new();
    for entry in fs::read_dir(audit_dir)? {
        let path = entry?.path();
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        plain_files.extend(
            number
                .filter(|number| *number < open_number)
                .map(|number| (number, path)),
        );
    }
    let mut sealed = Vec::new();
    for (number, path) in plain_files {
        let frames = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        if !frames.is_empty() {
            sealed.push(
                seal_segment(number, &frames, &sealed_store)
                    .with_context(|| format!("seal {}", path.display()))?,
            );
        }
        fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
    }
    Ok(sealed)
}

/// The path of an audit segment until it is sealed.
pub fn audit_segment_path(audit_dir: &Path, number: u64) -> PathBuf {
    segment_path(audit_dir, number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StateStore;
    use izar_state::audit;
    use izar_state::fixture::two_turn_writes;

    #[test]
    fn a_store_created_from_a_state_opens_with_that_state() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let audit_dir = dir.path().join("audit");
        let mut state = ReplicatedState::new("east".parse().unwrap());
        let writes = two_turn_writes(&mut state);
        std::fs::create_dir(&audit_dir).unwrap();
        for (number, write) in (1..).zip(&writes[..2]) {
            std::fs::write(audit_segment_path(&audit_dir, number), write.audit.bytes()).unwrap();
        }
        let known = blob::BlobStore::open(dir.path().join("elsewhere")).unwrap();
        let sealed = vec![seal_segment(1, writes[0].audit.bytes(), &known).unwrap()];
        std::fs::write(audit_segment_path(&audit_dir, 3), writes[2].audit.bytes()).unwrap();
        std::fs::remove_file(audit_segment_path(&audit_dir, 1)).unwrap();
        let segments = InitialAuditSegments {
            sealed: sealed.clone(),
            open_number: 3,
        };
        create_store(&path, &audit_dir, &state, &[1, 2, 3], &segments).unwrap();
        assert!(
            create_store(&path, &audit_dir, &state, &[1], &segments).is_err(),
            "an existing store is never replaced"
        );
        let opened = StateStore::open(&path, &audit_dir, &"east".parse().unwrap(), &[]).unwrap();
        assert_eq!(
            (opened.state.digest(), opened.voters),
            (state.digest(), vec![1, 2, 3])
        );
        let reader = opened.store.reader();
        assert_eq!(
            reader.missing_segments().unwrap(),
            sealed,
            "the one whose file is not here"
        );
        let trail = reader.audit_trail().unwrap();
        assert_eq!(
            trail
                .segments
                .iter()
                .map(|segment| segment.number())
                .collect::<Vec<_>>(),
            [1, 2, 3]
        );
        let read: Vec<u8> = trail.segments[1..]
            .iter()
            .flat_map(|segment| segment.read().unwrap())
            .collect();
        assert_eq!(
            audit::decode(&read).unwrap().len(),
            audit::decode(&[writes[1].audit.bytes(), writes[2].audit.bytes()].concat())
                .unwrap()
                .len()
        );
    }
}
