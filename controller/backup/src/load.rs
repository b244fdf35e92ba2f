//! Reads a whole backup and checks everything in it: every chunk, the state's fingerprint, that the
//! audit trail has no gap, and the hash of every model file. Verifying a backup does only this;
//! restoring it also writes the items. Bulk rows and texts are only counted, so memory does not grow
//! with them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use anyhow::{Context, ensure};
use izar_admin_types::storage::BackupGaps;
use izar_common::blob::Sha256Hasher;
use izar_common::id::Hash;
use izar_common::wire::{self, WireMessage};
use izar_disk::{InitialAuditSegments, MAX_ACCEPTED_AUDIT_SEGMENT_BYTES};
use izar_state::access::nonces::RequestNonce;
use izar_state::base::rows::EncodedRow;
use izar_state::{ReplicatedState, StoredRowMetadata, describe_row};
use serde::{Deserialize, Serialize};

use super::BackupHeader;
use super::archive::{BackupArchiveEntry, BackupSummary};
use super::chain::BackupChain;
use super::contents::{check_listed_sequence, check_segment_sequence};
use super::coverage::{self, TextCountsByTenant};

/// A backup that was read completely and is intact.
#[derive(Debug)]
pub struct VerifiedBackup {
    pub header: BackupHeader,
    pub summary: BackupSummary,
    /// The state without its bulk rows and nonces.
    pub state: ReplicatedState,
    /// Its audit segments.
    pub segments: InitialAuditSegments,
    /// Number of the last audit record.
    pub last_audit_seq: u64,
    /// The model files in it.
    pub model_files: BTreeSet<Hash>,
    /// What the backup lacks. The files next to the backup are not considered.
    pub coverage: BackupGaps,
}

/// A model that the state in the backup refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReferencedModel {
    pub name: String,
    pub revision: Hash,
    pub bytes: u64,
    /// Whether the backup contains what controllers need of it.
    pub text: bool,
    /// Whether the backup contains what agents need of it.
    pub weights: bool,
}

impl VerifiedBackup {
    /// The models that the state refers to.
    pub fn models(&self) -> Vec<ReferencedModel> {
        let needed = |(revision, manifest): (&Hash, &izar_common::manifest::ModelManifest)| {
            ReferencedModel {
                name: manifest.name.clone(),
                revision: *revision,
                bytes: manifest.all_files().map(|file| file.bytes).sum(),
                text: self.model_files.contains(&manifest.text.hash),
                weights: manifest
                    .files
                    .iter()
                    .all(|file| self.model_files.contains(&file.hash)),
            }
        };
        self.state.manifests().map(needed).collect()
    }
}

/// The segment or file that is being read.
#[derive(Default)]
enum BackupEntryInProgress {
    #[default]
    None,
    Segment {
        number: u64,
        bytes: Vec<u8>,
    },
    File {
        hash: Hash,
        hasher: Box<Sha256Hasher>,
    },
}

/// Checks the items of a backup, and holds what was read so far.
#[derive(Default)]
struct BackupVerifier {
    rows: u64,
    fingerprint: Sha256Hasher,
    /// The rows of `VerifiedBackup::state`, by key.
    resident_rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The texts that rows refer to, minus those that have arrived.
    absent_texts: TextCountsByTenant,
    current: BackupEntryInProgress,
    segments: InitialAuditSegments,
    last_audit_seq: Option<u64>,
    model_files: BTreeSet<Hash>,
}

/// Reads and checks the backup. `on_bulk_row` gets the rows that the returned state lacks, and `on_item` all items
/// except rows. A segment or file is known to be intact only when the next item arrives.
pub fn load<R: Read>(
    chain: BackupChain<'_, R>,
    mut on_bulk_row: impl FnMut(EncodedRow) -> anyhow::Result<()>,
    mut on_item: impl FnMut(&BackupArchiveEntry) -> anyhow::Result<()>,
) -> anyhow::Result<VerifiedBackup> {
    let header = chain.newest.header.clone();
    let mut verifier = BackupVerifier::default();
    let mut end = None;
    chain.read(|item| match item {
        BackupArchiveEntry::Row(value) => {
            let row = verifier
                .handle_row(value, &header)
                .context("read the state's rows")?;
            row.map_or(Ok(()), &mut on_bulk_row)
        }
        item => {
            end = verifier.handle_item(&item)?;
            on_item(&item)
        }
    })?;
    let summary = end.context("the backup is incomplete")?;
    let state = ReplicatedState::from_rows(
        header.site.clone(),
        header.applied,
        verifier.resident_rows.into_values(),
    )
    .context("read the state's rows")?;
    let has_rows = match header.base {
        // A chain's rows come out of order. Its seals and the ids of its groups authenticate them.
        Some(_) => verifier.rows == summary.rows,
        None => verifier.fingerprint.finish() == summary.digest,
    };
    let is_consistent = has_rows && state.life_number() == header.life_number;
    ensure!(
        is_consistent,
        "the state in the backup does not match its fingerprint: take a full backup"
    );
    let last_audit_seq = verifier.last_audit_seq.unwrap_or(0);
    let counted = state.audit_seq();
    ensure!(
        last_audit_seq == counted,
        "the audit trail in the backup ends at record {last_audit_seq}, but the state counts {counted}: take a full backup"
    );
    let BackupVerifier {
        segments,
        model_files,
        absent_texts,
        ..
    } = verifier;
    Ok(VerifiedBackup {
        coverage: coverage::compute(&state, &header, &summary, &absent_texts, |hash| {
            model_files.contains(hash)
        }),
        header,
        summary,
        state,
        segments,
        last_audit_seq,
        model_files,
    })
}

/// Reads a backup only to check it.
pub fn verify<R: Read>(chain: BackupChain<'_, R>) -> anyhow::Result<VerifiedBackup> {
    load(chain, |_| Ok(()), |_| Ok(()))
}

impl BackupVerifier {
    fn handle_row(
        &mut self,
        value: Vec<u8>,
        header: &BackupHeader,
    ) -> anyhow::Result<Option<EncodedRow>> {
        let StoredRowMetadata { key, is_bulk, text } = describe_row(&value)?;
        let row = EncodedRow { key, value };
        if row.key == [0] {
            // The head row comes first. It refuses a later feature level with a clear error, before rows of that level
            // fail to decode.
            ReplicatedState::from_rows(header.site.clone(), header.applied, [&row.value])?;
        }
        self.rows += 1;
        row.hash_into(&mut self.fingerprint);
        if let Some((tenant, ..)) = text {
            self.absent_texts.add(&tenant, 1);
        }
        // A busy site has millions of nonces, and a restore needs none of them in memory.
        if is_bulk || wire::type_of(&row.value)? == RequestNonce::MESSAGE_TYPE {
            return Ok(Some(row));
        }
        self.resident_rows.insert(row.key, row.value);
        Ok(None)
    }

    fn handle_item(&mut self, item: &BackupArchiveEntry) -> anyhow::Result<Option<BackupSummary>> {
        if let BackupArchiveEntry::Piece(piece) = item {
            match &mut self.current {
                BackupEntryInProgress::None => anyhow::bail!("a piece without a segment or file"),
                BackupEntryInProgress::Segment { bytes, .. } => bytes.extend_from_slice(piece),
                BackupEntryInProgress::File { hasher, .. } => hasher.update(piece),
            }
            return Ok(None);
        }
        self.finish_current()?;
        match item {
            BackupArchiveEntry::Text(text) => self.absent_texts.add(&text.tenant, -1),
            BackupArchiveEntry::Segment { number, bytes } => {
                ensure!(
                    *number > self.segments.open_number,
                    "audit segment {number} follows {}",
                    self.segments.open_number
                );
                ensure!(
                    *bytes <= MAX_ACCEPTED_AUDIT_SEGMENT_BYTES,
                    "an audit segment has {bytes} bytes, but the limit is {MAX_ACCEPTED_AUDIT_SEGMENT_BYTES}"
                );
                self.current = BackupEntryInProgress::Segment {
                    number: *number,
                    bytes: Vec::new(),
                };
            }
            BackupArchiveEntry::ListedSegment(sealed) => {
                let before = self.segments.open_number;
                ensure!(
                    sealed.number > before,
                    "audit segment {} follows {before}",
                    sealed.number
                );
                self.last_audit_seq = Some(check_listed_sequence(self.last_audit_seq, sealed)?);
                self.segments.open_number = sealed.number;
                self.segments.sealed.push(sealed.clone());
            }
            BackupArchiveEntry::File { hash, .. } => {
                self.current = BackupEntryInProgress::File {
                    hash: *hash,
                    hasher: Box::default(),
                }
            }
            BackupArchiveEntry::End(summary) => return Ok(Some(summary.clone())),
            BackupArchiveEntry::Row(_) | BackupArchiveEntry::Piece(_) => {
                unreachable!("taken above")
            }
            BackupArchiveEntry::Group(_)
            | BackupArchiveEntry::InheritedGroup(_)
            | BackupArchiveEntry::SegmentSlice { .. } => {
                unreachable!("the chain resolves groups")
            }
        }
        Ok(None)
    }

    fn finish_current(&mut self) -> anyhow::Result<()> {
        match std::mem::replace(&mut self.current, BackupEntryInProgress::None) {
            BackupEntryInProgress::None => {}
            BackupEntryInProgress::Segment { number, bytes } => {
                self.last_audit_seq = check_segment_sequence(self.last_audit_seq, &bytes)
                    .with_context(|| format!("audit segment {number}"))?;
                self.segments.open_number = number;
            }
            BackupEntryInProgress::File { hash, hasher } => {
                ensure!(
                    hasher.finish() == hash,
                    "the content of the model file {hash} does not match its name"
                );
                self.model_files.insert(hash);
            }
        }
        Ok(())
    }
}
