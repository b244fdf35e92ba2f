//! Creates a store from an existing state: the files of a restored member.
//!
//! The audit segments are already in place. Bulk rows are written first, in batches (`Import`). One
//! more transaction writes the other rows, the head that names the open segment, and the list of the
//! sealed ones. Only then does the file get its name. An existing store is never touched.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_common::blob;
use izar_common::durable;
use izar_common::id::Hash;
use izar_state::State;
use izar_state::base::rows::Row;
use redb::{Database, ReadableDatabase, ReadableTable};

use super::trail::{seal, segment_path};
use super::{DATABASE_CACHE_BYTES, Head, ROWS, SEALED_DIR, Sealed, fill};

/// Bytes of rows in one transaction of an import.
const BATCH_BYTES: usize = 4 << 20;

/// The audit trail that a new store begins with.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Segments {
    /// Sealed segments whose files are not here yet.
    pub sealed: Vec<Sealed>,
    /// Number of the open segment, whose file is here. Files of earlier segments may be here as
    /// well.
    pub open: u64,
}

/// Collects rows on disk, in any order, for a store that [`begin`] completes.
#[derive(Debug)]
pub struct Import {
    database: Database,
    batch: Vec<Row>,
    batch_bytes: usize,
}

impl Import {
    /// Starts the store that will be at `path`, in place of an earlier attempt.
    pub fn create(path: &Path) -> anyhow::Result<Self> {
        let path = partial(path);
        let _ = fs::remove_file(&path);
        let file = File::create_new(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self {
            database: builder().create_with_backend(redb::backends::FileBackend::new(file)?)?,
            batch: Vec::new(),
            batch_bytes: 0,
        })
    }

    pub fn push(&mut self, row: Row) -> anyhow::Result<()> {
        self.batch_bytes += row.key.len() + row.value.len();
        self.batch.push(row);
        if self.batch_bytes >= BATCH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes the rows that are still in memory. Call it after the last one.
    pub fn flush(&mut self) -> anyhow::Result<()> {
        let transaction = self.database.begin_write()?;
        {
            let mut table = transaction.open_table(ROWS)?;
            for Row { key, value } in self.batch.drain(..) {
                table.insert(&*key, &*value)?;
            }
        }
        self.batch_bytes = 0;
        transaction.commit().context("write the state's rows")
    }
}

/// Writes `state` and any imported rows as a new store at `path`. Its audit trail is `segments`, with
/// the files in `audit`.
pub fn begin(
    path: &Path,
    audit: &Path,
    state: &State,
    voters: &[u64],
    segments: &Segments,
) -> anyhow::Result<()> {
    ensure!(!path.exists(), "{} exists", path.display());
    let open = segment_path(audit, segments.open);
    let write = || -> anyhow::Result<()> {
        let segment_bytes = File::open(&open)
            .with_context(|| format!("open {}", open.display()))?
            .metadata()?
            .len();
        let mut sealed = segments.sealed.clone();
        sealed.extend(seal_full(audit, segments.open)?);
        let head = Head {
            applied: state.applied(),
            voters: voters.to_vec(),
            segment: segments.open,
            segment_bytes,
        };
        fill(&builder().create(partial(path))?, state, &head, &sealed)?;
        Ok(durable::replace(&partial(path), path)?)
    };
    write().with_context(|| format!("write the state {}", path.display()))
}

/// The fingerprint of the rows in a store that is not open. It needs no indexes.
pub fn digest_of(path: &Path) -> anyhow::Result<Hash> {
    let database = builder().open(path)?;
    let table = database.begin_read()?.open_table(ROWS)?;
    let mut hasher = blob::Hasher::default();
    for entry in table.iter()? {
        let (key, value) = entry?;
        let (key, value) = (key.value().to_vec(), value.value().to_vec());
        Row { key, value }.hash_into(&mut hasher);
    }
    Ok(hasher.finish())
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(DATABASE_CACHE_BYTES);
    builder
}

fn partial(path: &Path) -> PathBuf {
    path.with_extension("partial")
}

/// Seals the segments that came as plain files, except for the open one.
fn seal_full(audit: &Path, open: u64) -> anyhow::Result<Vec<Sealed>> {
    let into = blob::Store::open(audit.join(SEALED_DIR))?;
    let mut full = BTreeMap::new();
    for entry in fs::read_dir(audit)? {
        let path = entry?.path();
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        full.extend(
            number
                .filter(|number| *number < open)
                .map(|number| (number, path)),
        );
    }
    let mut sealed = Vec::new();
    for (number, path) in full {
        let frames = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        if !frames.is_empty() {
            sealed.push(
                seal(number, &frames, &into).with_context(|| format!("seal {}", path.display()))?,
            );
        }
        fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
    }
    Ok(sealed)
}

/// The path of an audit segment until it is sealed.
pub fn audit_segment(audit: &Path, number: u64) -> PathBuf {
    segment_path(audit, number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Store;
    use izar_state::audit;
    use izar_state::fixture::two_turns;

    #[test]
    fn a_store_created_from_a_state_opens_with_that_state() {
        let dir = tempfile::tempdir().unwrap();
        let (path, audit) = (dir.path().join("state.redb"), dir.path().join("audit"));
        let mut state = State::new("east".parse().unwrap());
        let writes = two_turns(&mut state);
        std::fs::create_dir(&audit).unwrap();
        for (number, write) in (1..).zip(&writes[..2]) {
            std::fs::write(audit_segment(&audit, number), write.audit.bytes()).unwrap();
        }
        let known = blob::Store::open(dir.path().join("elsewhere")).unwrap();
        let sealed = vec![seal(1, writes[0].audit.bytes(), &known).unwrap()];
        std::fs::write(audit_segment(&audit, 3), writes[2].audit.bytes()).unwrap();
        std::fs::remove_file(audit_segment(&audit, 1)).unwrap();
        let segments = Segments {
            sealed: sealed.clone(),
            open: 3,
        };
        begin(&path, &audit, &state, &[1, 2, 3], &segments).unwrap();
        assert!(
            begin(&path, &audit, &state, &[1], &segments).is_err(),
            "an existing store is never replaced"
        );
        let opened = Store::open(&path, &audit, &"east".parse().unwrap(), &[]).unwrap();
        assert_eq!(
            (opened.state.digest(), opened.voters),
            (state.digest(), vec![1, 2, 3])
        );
        let reader = opened.store.reader();
        assert_eq!(
            reader.missing().unwrap(),
            sealed,
            "the one whose file is not here"
        );
        let cut = reader.trail().unwrap();
        assert_eq!(
            cut.segments
                .iter()
                .map(|segment| segment.number())
                .collect::<Vec<_>>(),
            [1, 2, 3]
        );
        let read: Vec<u8> = cut.segments[1..]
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
