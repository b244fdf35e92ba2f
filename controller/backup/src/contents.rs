//! Collects what goes into a backup: the state's rows and the audit trail at one log index, from a running or a stopped
//! member, the tokenizers of its models, and their weights on request.
//!
//! Rows and texts are read while they are written, so memory does not grow with their number.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use izar_admin_types::storage::SentBackupReport;
use izar_common::blob;
use izar_common::id::{ClusterId, Hash, NodeId, SiteId, TenantId};
use izar_common::seal::MasterKey;
use izar_disk::{
    AuditSegment, AuditTrailPin, AuditTrailSnapshot, DatabaseReadSnapshot, SealedAuditSegment,
};
use izar_state::{ReplicatedState, audit};

use super::archive::{ArchiveWriter, BackupSummary};
use super::coverage::{self, TextCountsByTenant};
use super::groups::{DedupGroupWriter, RowTextSource};
use super::inventory::BackupInventory;
use super::models::BackupModelFiles;
use super::{BACKWARD_COMPATIBLE_FORMAT_VERSION, BackupHeader, segment};
use izar_consensus::raft::rebuild::StoppedMemberState;
use izar_consensus::texts::PinnedTextReader;

/// The cluster, site and controller that a backup comes from, and its time.
#[derive(Debug, Clone)]
pub struct BackupOrigin {
    pub cluster: ClusterId,
    pub site: SiteId,
    pub node: NodeId,
    pub now_ms: u64,
    /// 16 random bytes.
    pub nonce: u128,
}

/// Whose texts go into a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IncludedTenants {
    All,
    /// Only tenants without storage of their own. The others have their own backups (`tenant`).
    WithoutOwnStorage,
}

/// The contents of one backup.
#[derive(Debug)]
pub struct BackupContents {
    /// If there is a `snapshot`, this holds only the outline of the state, and the rows are read from the snapshot.
    state: ReplicatedState,
    snapshot: Option<DatabaseReadSnapshot>,
    texts: PinnedTextReader,
    tenants: IncludedTenants,
    segments: Vec<AuditSegment>,
    /// Audit frames that are in no segment yet. They are written as one more segment.
    tail_frames: Vec<u8>,
    model_files: BackupModelFiles,
    /// Whether sealed audit segments are only listed, instead of included.
    lists_sealed_segments: bool,
    /// Keeps a running member from removing audit segments while the backup is written.
    _segment_guard: Option<AuditTrailPin>,
}

impl BackupContents {
    /// The contents of a running member.
    pub(crate) fn from_running_member(
        trail: AuditTrailSnapshot,
        snapshot: DatabaseReadSnapshot,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            state: snapshot.load_outline().context("read the state's rows")?,
            snapshot: Some(snapshot),
            texts: PinnedTextReader::default(),
            tenants: IncludedTenants::All,
            segments: trail.segments,
            tail_frames: Vec::new(),
            model_files: BackupModelFiles::default(),
            lists_sealed_segments: false,
            _segment_guard: Some(trail.pin),
        })
    }

    /// The contents of a stopped member.
    pub fn from_stopped_member(remains: StoppedMemberState) -> Self {
        let StoppedMemberState {
            state,
            text_store,
            audit_segments,
            audit_tail,
            ..
        } = remains;
        Self {
            state,
            snapshot: None,
            texts: text_store.pin(),
            tenants: IncludedTenants::All,
            segments: audit_segments,
            tail_frames: audit_tail,
            model_files: BackupModelFiles::default(),
            lists_sealed_segments: false,
            _segment_guard: None,
        }
    }

    /// Adds the texts of a running member.
    pub fn with_texts(self, texts: PinnedTextReader, tenants: IncludedTenants) -> Self {
        Self {
            texts,
            tenants,
            ..self
        }
    }

    pub fn texts(&self) -> &PinnedTextReader {
        &self.texts
    }

    pub fn state(&self) -> &ReplicatedState {
        &self.state
    }

    /// Lists the sealed audit segments instead of including them: they are stored or fetched
    /// separately.
    pub fn with_segments_listed(self) -> Self {
        Self {
            lists_sealed_segments: true,
            ..self
        }
    }

    /// Adds the tokenizers of the state's models, and with `has_weights` all of their files. `path_of` returns the path
    /// of a file.
    pub fn with_model_files(
        mut self,
        has_weights: bool,
        path_of: impl Fn(&Hash) -> PathBuf,
    ) -> Self {
        self.model_files = BackupModelFiles::find(&self.state, has_weights, path_of);
        self
    }

    /// Like `with_model_files`, for a running member, whose weights may be in the object store.
    pub(crate) fn with_model_files_from_store(
        mut self,
        has_weights: bool,
        store: &blob::BlobStore,
    ) -> Self {
        self = self.with_model_files(has_weights, |hash| store.path(hash));
        self.model_files.add_remote(&self.state, store);
        self
    }

    /// The header of a full backup in format 1.
    pub fn header(&self, origin: &BackupOrigin, key: &MasterKey) -> BackupHeader {
        let BackupOrigin {
            cluster,
            site,
            node,
            now_ms,
            nonce,
        } = origin.clone();
        BackupHeader {
            format: BACKWARD_COMPATIBLE_FORMAT_VERSION,
            cluster,
            site,
            node,
            life_number: self.state.life_number(),
            applied: self.state.applied_index(),
            term: 0,
            taken_ms: now_ms,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            master_key: key.fingerprint(),
            models: self.model_files.has_weights,
            conversations: self.state.texts().next().is_some(),
            damaged_files: self.model_files.damaged_count,
            trail_from: self
                .listed_segments()
                .next()
                .map_or(0, |sealed| sealed.number),
            nonce: format!("{nonce:032x}"),
            base: None,
            history: self.state.history().cloned(),
        }
    }

    /// The audit segments that are only listed: all sealed ones if that was requested, otherwise
    /// those whose files this member lacks.
    fn listed_segments(&self) -> impl Iterator<Item = &SealedAuditSegment> {
        self.segments
            .iter()
            .filter_map(move |segment| self.as_listed(segment))
    }

    fn as_listed<'a>(&self, segment: &'a AuditSegment) -> Option<&'a SealedAuditSegment> {
        match segment {
            AuditSegment::Sealed { sealed, path }
                if self.lists_sealed_segments || !path.exists() =>
            {
                Some(sealed)
            }
            _ => None,
        }
    }

    /// Writes the backup in format 1. Blocks on the disk and on the receiver. Fails if the audit trail could not be
    /// restored: it is better to have no backup than to trust a bad one.
    pub fn write<W: Write>(
        &self,
        header: &BackupHeader,
        key: &MasterKey,
        out: W,
    ) -> anyhow::Result<(W, BackupSummary, SentBackupReport)> {
        let writer = ArchiveWriter::begin(out, header, key)?;
        self.write_groups(
            header,
            DedupGroupWriter {
                writer,
                inventory: None,
            },
        )
    }

    /// Like `write`, in format 2. Records the groups in the inventory.
    pub(super) fn write_chained<W: Write>(
        &self,
        inventory: &mut BackupInventory,
        key: &MasterKey,
        out: W,
    ) -> anyhow::Result<(W, BackupSummary, SentBackupReport)> {
        let header = inventory.header.clone();
        let writer = ArchiveWriter::begin(out, &header, key)?;
        self.write_groups(
            &header,
            DedupGroupWriter {
                writer,
                inventory: Some(inventory),
            },
        )
    }

    fn write_groups<W: Write>(
        &self,
        header: &BackupHeader,
        mut group_writer: DedupGroupWriter<'_, W>,
    ) -> anyhow::Result<(W, BackupSummary, SentBackupReport)> {
        let (digest, absent) = self.write_rows(&mut group_writer)?;
        self.write_trail(&mut group_writer)?;
        let files = self.model_files.write(&mut group_writer)?;
        let (out, summary) = group_writer.writer.finish(digest)?;

        let has_file = |hash: &Hash| files.contains(hash);
        let report = SentBackupReport {
            coverage: coverage::compute(&self.state, header, &summary, &absent, has_file),
            segments: self
                .listed_segments()
                .map(|sealed| segment::file_name_for_backup(header, &self.state, sealed))
                .collect(),
            full_because: None,
        };
        Ok((out, summary, report))
    }

    /// Returns the fingerprint of the rows, and the texts that were left out.
    fn write_rows(
        &self,
        group_writer: &mut DedupGroupWriter<'_, impl Write>,
    ) -> anyhow::Result<(Hash, TextCountsByTenant)> {
        let config = self.state.config_snapshot();
        let is_included = |tenant: &TenantId| {
            let tenant = config.tenants.get(tenant);
            self.tenants == IncludedTenants::All
                || tenant.is_none_or(|tenant| tenant.storage.is_none())
        };
        let mut source = RowTextSource {
            texts: &self.texts,
            is_included: &is_included,
            has_pointers: !self.state.spaces().is_empty(),
            absent: TextCountsByTenant::default(),
        };
        let digest = match &self.snapshot {
            Some(snapshot) => group_writer.write_rows(snapshot.rows(), &mut source)?,
            None => group_writer.write_rows(self.state.rows().map(Ok), &mut source)?,
        };

        let missing = source
            .absent
            .iter()
            .filter(|(tenant, _)| is_included(tenant));
        let texts: i64 = missing.map(|(_, count)| count).sum();
        // A member that rejoins reports by itself what it still lacks after it has caught up.
        if texts > 0 && self.tenants == IncludedTenants::WithoutOwnStorage {
            log::error!(texts; "state copy omits unreadable conversations; use another controller, or restore their tenant");
        }
        Ok((digest, source.absent))
    }

    fn write_trail(
        &self,
        group_writer: &mut DedupGroupWriter<'_, impl Write>,
    ) -> anyhow::Result<()> {
        let mut last_seq = None;
        for segment in &self.segments {
            if let Some(sealed) = self.as_listed(segment) {
                last_seq = Some(check_listed_sequence(last_seq, sealed)?);
                group_writer.writer.write_listed_segment(sealed)?;
                continue;
            }
            let segment_name = || format!("audit segment {}", segment.number());
            let frames = segment.read()?;
            last_seq = check_segment_sequence(last_seq, &frames).with_context(segment_name)?;
            let number = segment.number();
            match segment {
                AuditSegment::Open { .. } => group_writer.write_open_segment(number, &frames)?,
                AuditSegment::Sealed { .. } => {
                    group_writer
                        .writer
                        .write_segment(number, frames.len() as u64, &frames[..])?
                }
            }
        }
        if !self.tail_frames.is_empty() {
            let number = self
                .segments
                .last()
                .map_or(1, |segment| segment.number() + 1);
            last_seq = check_segment_sequence(last_seq, &self.tail_frames)
                .context("the audit trail's end")?;
            group_writer.writer.write_segment(
                number,
                self.tail_frames.len() as u64,
                &self.tail_frames[..],
            )?;
        }
        let last_seq = last_seq.unwrap_or(0);
        let counted = self.state.audit_seq();
        ensure!(
            last_seq == counted,
            "the audit trail ends at record {last_seq}, but the state counts {counted}"
        );
        Ok(())
    }
}

/// Checks that a segment's records continue after number `last_seq`, and returns the number of its own last record.
/// Without `last_seq` any first number is accepted, because earlier records may have expired.
pub(super) fn check_segment_sequence(
    last_seq: Option<u64>,
    segment: &[u8],
) -> anyhow::Result<Option<u64>> {
    audit::frames(segment).try_fold(last_seq, |last_seq, frame| {
        let record = frame?.record()?;
        let expected = last_seq.map_or(record.seq, |last_seq| last_seq + 1);
        ensure!(
            record.seq == expected,
            "found audit record {} in the place of record {expected}",
            record.seq
        );
        let is_envelope = matches!(record.what, audit::AuditEvent::Envelope { .. });
        Ok(Some(record.seq - u64::from(is_envelope)))
    })
}

/// Like [`check_segment_sequence`], for a segment of which only the description is known.
pub(super) fn check_listed_sequence(
    last_seq: Option<u64>,
    sealed: &SealedAuditSegment,
) -> anyhow::Result<u64> {
    let expected = last_seq.map_or(sealed.first, |last_seq| last_seq + 1);
    ensure!(
        sealed.first == expected,
        "found audit record {} in the place of record {expected}",
        sealed.first
    );
    Ok(sealed.last)
}
