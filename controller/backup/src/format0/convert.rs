//! Converts the items of a backup of format 0 while it is read, so that verifying and restoring see only
//! format 1. The rows come out last, because the first of them holds the hash of the audit trail.

use std::collections::VecDeque;

use anyhow::{Context, bail, ensure};
use izar_common::seal::MasterKey;
use izar_disk::MAX_ACCEPTED_AUDIT_SEGMENT_BYTES;

use crate::BackupHeader;
use crate::archive::{BackupArchiveEntry, BackupSummary};
use crate::format0::site::{self, Format0SiteState};
use crate::format0::trail::{ConvertedAuditSegment, Format0AuditTrailConverter};

/// Takes the items of format 0 in order, and produces items of format 1.
pub struct Format0Converter {
    header: BackupHeader,
    rows: Vec<Vec<u8>>,
    /// The old audit segment that is being read.
    segment: Option<Vec<u8>>,
    trail: Format0AuditTrailConverter,
}

impl Format0Converter {
    /// Returns a converter if a backup's first item shows that it has format 0.
    pub fn detect(
        first: &BackupArchiveEntry,
        header: &BackupHeader,
        key: &MasterKey,
    ) -> Option<Self> {
        matches!(first, BackupArchiveEntry::Row(row) if site::is_format0_row(row)).then(|| Self {
            header: header.clone(),
            rows: Vec::new(),
            segment: None,
            trail: Format0AuditTrailConverter::new(header.site.clone(), key),
        })
    }

    /// Takes the next old item, and appends the new items that it completes.
    pub fn convert_item(
        &mut self,
        item: BackupArchiveEntry,
        out: &mut VecDeque<BackupArchiveEntry>,
    ) -> anyhow::Result<()> {
        if let (BackupArchiveEntry::Piece(piece), Some(segment)) = (&item, &mut self.segment) {
            segment.extend_from_slice(piece);
            return Ok(());
        }
        if let Some(segment) = self.segment.take() {
            self.trail
                .convert_segment(&segment)
                .context("convert the audit trail")?;
            self.emit_segments(out);
        }

        match item {
            BackupArchiveEntry::Row(row) => self.rows.push(row),
            BackupArchiveEntry::Segment { number, bytes } => {
                ensure!(
                    bytes <= MAX_ACCEPTED_AUDIT_SEGMENT_BYTES,
                    "audit segment {number} is too long"
                );
                self.segment = Some(Vec::new());
            }
            BackupArchiveEntry::File { .. } | BackupArchiveEntry::Piece(_) => out.push_back(item),
            BackupArchiveEntry::End(summary) => self.finish(summary, out)?,
            _ => bail!("it has rows of format 0, but items of a later format"),
        }
        Ok(())
    }

    fn finish(
        &mut self,
        summary: BackupSummary,
        out: &mut VecDeque<BackupArchiveEntry>,
    ) -> anyhow::Result<()> {
        ensure!(
            site::digest(&self.rows)? == summary.digest,
            "the state does not match its fingerprint"
        );
        let site = Format0SiteState::load(&self.header.site, &self.rows)?;
        self.trail.check_record_count(site.head.audit_seq)?;
        let state = site.finish(self.header.applied, self.trail.finish())?;

        self.emit_segments(out);
        out.extend(state.rows().map(|row| BackupArchiveEntry::Row(row.value)));
        out.push_back(BackupArchiveEntry::End(BackupSummary {
            digest: state.digest().hash,
            ..summary
        }));
        Ok(())
    }

    fn emit_segments(&mut self, out: &mut VecDeque<BackupArchiveEntry>) {
        for ConvertedAuditSegment { number, frames } in self.trail.complete_segments.drain(..) {
            let bytes = frames.bytes().len() as u64;
            out.push_back(BackupArchiveEntry::Segment { number, bytes });
            out.push_back(BackupArchiveEntry::Piece(frames.bytes().to_vec()));
        }
    }
}
