//! Reads a whole backup and checks everything in it: every chunk, the state's fingerprint, that the
//! audit trail has no gap, and the hash of every model file. Verifying a backup does only this;
//! restoring it also writes the items. Bulk rows and texts are only counted, so memory does not grow
//! with them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use anyhow::{Context, ensure};
use izar_admin_types::storage::Coverage;
use izar_common::blob::Hasher;
use izar_common::id::Hash;
use izar_common::wire::{self, Wire};
use izar_disk::{SEGMENT_LIMIT, Segments};
use izar_state::access::nonces::Nonce;
use izar_state::base::rows::Row;
use izar_state::{Described, State, describe};
use serde::{Deserialize, Serialize};

use super::Header;
use super::archive::{Item, Summary};
use super::chain::Chain;
use super::contents::{after, follow};
use super::coverage::{self, TextCounts};

/// A backup that was read completely and is intact.
#[derive(Debug)]
pub struct Loaded {
    pub header: Header,
    pub summary: Summary,
    /// The state without its bulk rows and nonces.
    pub state: State,
    /// Its audit segments.
    pub segments: Segments,
    /// Number of the last audit record.
    pub records: u64,
    /// The model files in it.
    pub files: BTreeSet<Hash>,
    /// Says nothing about the files next to it.
    pub coverage: Coverage,
}

/// A model that the state in the backup refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeededModel {
    pub name: String,
    pub revision: Hash,
    pub bytes: u64,
    /// Whether the backup contains what controllers need of it.
    pub text: bool,
    /// Whether the backup contains what agents need of it.
    pub weights: bool,
}

impl Loaded {
    /// The models that the state refers to.
    pub fn models(&self) -> Vec<NeededModel> {
        let needed =
            |(revision, manifest): (&Hash, &izar_common::manifest::Manifest)| NeededModel {
                name: manifest.name.clone(),
                revision: *revision,
                bytes: manifest.all_files().map(|file| file.bytes).sum(),
                text: self.files.contains(&manifest.text.hash),
                weights: manifest
                    .files
                    .iter()
                    .all(|file| self.files.contains(&file.hash)),
            };
        self.state.manifests().map(needed).collect()
    }
}

/// The segment or file that is being read.
#[derive(Default)]
enum Part {
    #[default]
    None,
    Segment {
        number: u64,
        bytes: Vec<u8>,
    },
    File {
        hash: Hash,
        hasher: Box<Hasher>,
    },
}

/// What was read so far.
#[derive(Default)]
struct Load {
    rows: u64,
    fingerprint: Hasher,
    /// The rows of `Loaded::state`, by key.
    resident: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The texts that rows have named, less those that came.
    absent: TextCounts,
    part: Part,
    segments: Segments,
    records: Option<u64>,
    files: BTreeSet<Hash>,
}

/// Reads the backup. `bulk` gets the rows that the returned state lacks, and `sink` all items but
/// rows. A segment or file is known to be intact only when the next item arrives.
pub fn load<R: Read>(
    chain: Chain<'_, R>,
    mut bulk: impl FnMut(Row) -> anyhow::Result<()>,
    mut sink: impl FnMut(&Item) -> anyhow::Result<()>,
) -> anyhow::Result<Loaded> {
    let header = chain.newest.header.clone();
    let mut load = Load::default();
    let mut end = None;
    chain.read(|item| match item {
        Item::Row(value) => {
            let row = load
                .take_row(value, &header)
                .context("read the state's rows")?;
            row.map_or(Ok(()), &mut bulk)
        }
        item => {
            end = load.take(&item)?;
            sink(&item)
        }
    })?;
    let summary = end.context("the backup is incomplete")?;
    let state = State::from_rows(
        header.site.clone(),
        header.applied,
        load.resident.into_values(),
    )
    .context("read the state's rows")?;
    let has_rows = match header.base {
        // A chain's rows come out of order. Its seals and the ids of its groups vouch for them.
        Some(_) => load.rows == summary.rows,
        None => load.fingerprint.finish() == summary.digest,
    };
    let same = has_rows && state.incarnation() == header.incarnation;
    ensure!(
        same,
        "the state in the backup does not match its fingerprint: take a full backup"
    );
    let (records, counted) = (load.records.unwrap_or(0), state.audit_seq());
    ensure!(
        records == counted,
        "the audit trail in the backup ends at record {records}, but the state counts {counted}: take a full backup"
    );
    let Load {
        segments,
        files,
        absent,
        ..
    } = load;
    Ok(Loaded {
        coverage: coverage::of(&state, &header, &summary, &absent, |hash| {
            files.contains(hash)
        }),
        header,
        summary,
        state,
        segments,
        records,
        files,
    })
}

/// Reads a backup only to check it.
pub fn verify<R: Read>(chain: Chain<'_, R>) -> anyhow::Result<Loaded> {
    load(chain, |_| Ok(()), |_| Ok(()))
}

impl Load {
    fn take_row(&mut self, value: Vec<u8>, header: &Header) -> anyhow::Result<Option<Row>> {
        let Described { key, is_bulk, text } = describe(&value)?;
        let row = Row { key, value };
        if row.key == [0] {
            // The head refuses a later level by name, before rows of that level fail to decode.
            State::from_rows(header.site.clone(), header.applied, [&row.value])?;
        }
        self.rows += 1;
        row.hash_into(&mut self.fingerprint);
        if let Some((tenant, ..)) = text {
            self.absent.add(&tenant, 1);
        }
        // A busy site has millions of nonces, and a restore needs none of them in memory.
        if is_bulk || wire::type_of(&row.value)? == Nonce::TYPE {
            return Ok(Some(row));
        }
        self.resident.insert(row.key, row.value);
        Ok(None)
    }

    fn take(&mut self, item: &Item) -> anyhow::Result<Option<Summary>> {
        if let Item::Piece(piece) = item {
            match &mut self.part {
                Part::None => anyhow::bail!("a piece without a segment or file"),
                Part::Segment { bytes, .. } => bytes.extend_from_slice(piece),
                Part::File { hasher, .. } => hasher.update(piece),
            }
            return Ok(None);
        }
        self.part_ends()?;
        match item {
            Item::Text(text) => self.absent.add(&text.tenant, -1),
            Item::Segment { number, bytes } => {
                ensure!(
                    *number > self.segments.open,
                    "audit segment {number} follows {}",
                    self.segments.open
                );
                ensure!(
                    *bytes <= SEGMENT_LIMIT,
                    "an audit segment has {bytes} bytes, but the limit is {SEGMENT_LIMIT}"
                );
                self.part = Part::Segment {
                    number: *number,
                    bytes: Vec::new(),
                };
            }
            Item::Listed(sealed) => {
                let before = self.segments.open;
                ensure!(
                    sealed.number > before,
                    "audit segment {} follows {before}",
                    sealed.number
                );
                self.records = Some(after(self.records, sealed)?);
                self.segments.open = sealed.number;
                self.segments.sealed.push(sealed.clone());
            }
            Item::File { hash, .. } => {
                self.part = Part::File {
                    hash: *hash,
                    hasher: Box::default(),
                }
            }
            Item::End(summary) => return Ok(Some(summary.clone())),
            Item::Row(_) | Item::Piece(_) => unreachable!("taken above"),
            Item::Group(_) | Item::Inherited(_) | Item::Slice { .. } => {
                unreachable!("the chain resolves groups")
            }
        }
        Ok(None)
    }

    fn part_ends(&mut self) -> anyhow::Result<()> {
        match std::mem::replace(&mut self.part, Part::None) {
            Part::None => {}
            Part::Segment { number, bytes } => {
                self.records = follow(self.records, &bytes)
                    .with_context(|| format!("audit segment {number}"))?;
                self.segments.open = number;
            }
            Part::File { hash, hasher } => {
                ensure!(
                    hasher.finish() == hash,
                    "the content of the model file {hash} does not match its name"
                );
                self.files.insert(hash);
            }
        }
        Ok(())
    }
}
