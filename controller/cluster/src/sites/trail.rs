//! Finds the audit records for the next shipment: in memory while the partner keeps up, otherwise on disk.
//! So a long partition takes no extra space.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use izar_common::id::Hash;
use izar_common::tasks::spawn_blocking;
use izar_consensus::raft::RaftHandle;
use izar_consensus::raft::audit_tail::ConsecutiveAuditRecordBuffer;
use izar_consensus::store::{AuditSegment, StoreReader};
use izar_state::audit;
use izar_state::base::merkle;

/// How long a segment may be unreadable before it is skipped. A new member needs time to fetch old
/// segments, but one that is lost must not stop replication for good.
pub(super) const UNREADABLE_AUDIT_SEGMENT_SKIP_TIMEOUT: Duration = Duration::from_secs(300);

/// Reads this site's own records.
#[derive(Debug, Default)]
pub(super) struct PartnerShipmentAuditReader {
    /// The rest of the segment that was read last.
    segment: ConsecutiveAuditRecordBuffer,
    failing_since: Option<Instant>,
}

impl PartnerShipmentAuditReader {
    /// Returns the first frames of a range. They begin later if older records have expired or are lost.
    pub async fn read(
        &mut self,
        raft: &RaftHandle,
        range: &RangeInclusive<u64>,
    ) -> anyhow::Result<Vec<u8>> {
        if let Some(frames) = raft.audit_tail().read(range) {
            *self = Self::default();
            return Ok(frames);
        }
        if let Some(frames) = self.segment.read(range).filter(|frames| !frames.is_empty()) {
            return Ok(frames);
        }

        let may_skip = self
            .failing_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > UNREADABLE_AUDIT_SEGMENT_SKIP_TIMEOUT;
        let disk = raft.disk_reader();
        let first = *range.start();
        let (first, segment) =
            spawn_blocking(move || load_segment(&disk, first, may_skip)).await??;
        *self = Self {
            segment,
            failing_since: None,
        };
        Ok(self
            .segment
            .read(&(first..=*range.end()))
            .unwrap_or_default())
    }
}

/// The Merkle leaf of one of this site's own records, if it is there. Blocks on the disk.
pub(super) fn own_record_hash(
    disk: &StoreReader,
    seq: u64,
    may_skip: bool,
) -> anyhow::Result<Option<Hash>> {
    let (_, records) = load_segment(disk, seq, may_skip)?;
    let frames = records.read(&(seq..=seq)).unwrap_or_default();
    let frame = audit::frames(&frames).next().transpose()?;
    Ok(frame.map(|frame| merkle::leaf_hash(frame.payload())))
}

/// Reads the oldest segment with records from `first` on. Returns them, and the first number.
fn load_segment(
    disk: &StoreReader,
    first: u64,
    may_skip: bool,
) -> anyhow::Result<(u64, ConsecutiveAuditRecordBuffer)> {
    let trail = disk.audit_trail()?;
    let mut records = ConsecutiveAuditRecordBuffer::default();
    let is_too_old = |segment: &&AuditSegment| matches!(segment, AuditSegment::Sealed { sealed, .. } if sealed.last < first.max(sealed.first));
    for segment in trail.segments.iter().filter(|segment| !is_too_old(segment)) {
        let bytes = match segment.read() {
            Err(error) if may_skip => {
                log::error!(error = format!("{error:#}"); "skipped an audit segment; the other site's copy has a gap");
                continue;
            }
            read => read?,
        };
        let Some(begin) = audit::first_location(&bytes)? else {
            continue;
        };
        let own_frames = audit::frames(&bytes).filter(|frame| {
            !frame
                .as_ref()
                .is_ok_and(audit::AuditRecordFrame::is_envelope)
        });
        for (seq, frame) in (begin.seq..)
            .zip(own_frames)
            .filter(|(seq, _)| *seq >= first)
        {
            records.push(seq, frame?.bytes);
        }
        return Ok((first.max(begin.seq), records));
    }
    Ok((first, records))
}
