//! A consistent copy of the durable state, read while the store continues to write.
//!
//! redb's read transactions are consistent: the rows, their index and the valid length of the audit
//! trail come from one commit, whatever is written meanwhile. A segment's bytes up to that length
//! never change.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use izar_common::{blob, wire};
use izar_state::audit::{Place, Position, Progress};
use redb::{ReadableDatabase, ReadableTable};

use super::commit::Source;
use super::trail::{first_place, segment_path};
use super::{HEAD, Head, Held, META, ROWS, Reading, SEALED, Sealed, Segment, Snapshot};

/// A handle that reads what is durable. Cheap to clone; any thread may use one.
#[derive(Debug, Clone)]
pub struct Reader {
    source: Arc<Source>,
    audit: PathBuf,
    sealed: blob::Store,
    reading: Reading,
}

/// The audit trail at one index.
#[derive(Debug)]
pub struct Cut {
    pub applied: u64,
    /// The state's first row.
    head: Option<Vec<u8>>,
    /// The segments of the audit trail, in order; the last one is open.
    pub segments: Vec<Segment>,
    pub held: Held,
}

impl Cut {
    /// How far these segments are signed.
    pub fn audit_progress(&self) -> anyhow::Result<Progress> {
        let head = self.head.as_ref().context("the state has no rows")?;
        Ok(wire::decode::<izar_state::base::head::Head>(head)?.0.audit)
    }

    /// The number of the first record, or of the next one if there is none. Blocks on the disk.
    pub fn first_record(&self) -> anyhow::Result<u64> {
        if let Some(Segment::Sealed { sealed, .. }) = self.segments.first() {
            return Ok(sealed.first);
        }
        match self.first_open()? {
            Some(place) => Ok(place.seq),
            None => Ok(self.audit_progress()?.written.size + 1),
        }
    }

    /// The first record of the open segment. Blocks on the disk.
    pub fn first_open(&self) -> anyhow::Result<Option<Place>> {
        match self.segments.last() {
            Some(Segment::Open { path, bytes, .. }) if *bytes > 0 => {
                first_place(&std::fs::File::open(path)?)
            }
            _ => Ok(None),
        }
    }

    /// Where the last record ends.
    pub fn end(&self) -> Position {
        match self.segments.last() {
            Some(Segment::Open { number, bytes, .. }) => Position::new(*number, *bytes as usize),
            _ => Position::default(),
        }
    }
}

impl Reader {
    pub(super) fn new(
        source: Arc<Source>,
        audit: PathBuf,
        sealed: blob::Store,
        reading: Reading,
    ) -> Self {
        Self {
            source,
            audit,
            sealed,
            reading,
        }
    }

    /// The trail of the newest commit. Blocks on the disk.
    pub fn trail(&self) -> anyhow::Result<Cut> {
        self.trail_and_snapshot().map(|(cut, _)| cut)
    }

    /// The rows of the newest commit.
    pub fn snapshot(&self) -> anyhow::Result<Snapshot> {
        Snapshot::newest(&self.source)
    }

    /// The trail and the rows of the same commit.
    pub fn trail_and_snapshot(&self) -> anyhow::Result<(Cut, Snapshot)> {
        let held = self.reading.hold();
        let transaction = self.source.database.begin_read()?;
        let read = || -> anyhow::Result<(Head, Option<Vec<u8>>, Vec<Sealed>)> {
            let bytes = transaction
                .open_table(META)?
                .get(HEAD)?
                .context("the state has no record of the last applied entry")?;
            let head = wire::decode::<Head>(bytes.value())?.0;
            let rows = transaction.open_table(ROWS)?;
            let first = rows.first()?.map(|(_, value)| value.value().to_vec());
            Ok((head, first, self.listed(&transaction)?))
        };
        let (head, first, sealed) = read().context("read the state")?;
        let open = segment_path(&self.audit, head.segment);
        let open = Segment::Open {
            number: head.segment,
            path: open,
            bytes: head.segment_bytes,
        };
        let sealed = sealed.into_iter().map(|sealed| Segment::Sealed {
            path: self.sealed.path(&sealed.hash),
            sealed,
        });
        let cut = Cut {
            applied: head.applied,
            head: first,
            segments: sealed.chain([open]).collect(),
            held,
        };
        Ok((cut, Snapshot::of(&self.source, &transaction)?))
    }

    fn listed(&self, transaction: &redb::ReadTransaction) -> anyhow::Result<Vec<Sealed>> {
        let table = transaction.open_table(SEALED)?;
        let sealed = table
            .iter()?
            .map(|row| anyhow::Ok(wire::decode::<Sealed>(row?.1.value())?.0));
        sealed.collect()
    }

    /// The sealed segments whose files are not here yet, newest first.
    pub fn missing(&self) -> anyhow::Result<Vec<Sealed>> {
        let sealed = self
            .listed(&self.source.database.begin_read()?)
            .context("read the list of audit segments")?;
        Ok(sealed
            .into_iter()
            .rev()
            .filter(|sealed| !self.sealed.has(&sealed.hash))
            .collect())
    }

    /// The sealed segments whose files are here, oldest first.
    pub fn here(&self) -> anyhow::Result<Vec<Sealed>> {
        let sealed = self
            .listed(&self.source.database.begin_read()?)
            .context("read the list of audit segments")?;
        Ok(sealed
            .into_iter()
            .filter(|sealed| self.sealed.has(&sealed.hash))
            .collect())
    }

    /// The store of sealed segments.
    pub fn sealed(&self) -> &blob::Store {
        &self.sealed
    }
}

#[cfg(test)]
mod tests {
    use crate::{Opened, Segment, Store};
    use izar_state::fixture::{opened, two_turns};

    #[test]
    fn a_cut_holds_one_commit_whatever_is_written_later() {
        let dir = tempfile::tempdir().unwrap();
        let (path, audit) = (dir.path().join("state.redb"), dir.path().join("audit"));
        let Opened {
            mut store,
            mut state,
            ..
        } = Store::open(&path, &audit, &"east".parse().unwrap(), &[1]).unwrap();
        for write in two_turns(&mut state) {
            store.put(write);
        }
        store.flush().unwrap();
        let (reader, digest) = (store.reader(), state.digest());
        let (cut, snapshot) = reader.trail_and_snapshot().unwrap();
        store.put(opened(&mut state, 99));
        store.flush().unwrap();
        assert_eq!(snapshot.digest().unwrap(), digest);
        let [segment @ Segment::Open { path, .. }] = &cut.segments[..] else {
            panic!("{:?}", cut.segments)
        };
        let read = segment.read().unwrap().len() as u64;
        assert!(read > 0 && read < path.metadata().unwrap().len());
        assert_eq!(reader.trail().unwrap().applied, cut.applied + 1);
    }
}
