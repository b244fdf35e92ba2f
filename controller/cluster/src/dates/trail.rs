//! The leader's search for audit segments that have expired. The state decides, and records it; then each
//! controller removes its files.

use izar_common::tasks::spawn_blocking;
use izar_common::wire::Extensible;
use izar_consensus::store::AuditSegment;
use izar_state::ReplicatedState;
use izar_state::site_date::{
    AuditSegmentExpiryCommand, DAY_MS, ReplicatedSiteClock, SiteClockOrAuditExpiryCommand,
};

use super::SiteClockTracker;

/// How long after their retention older versions kept records: a segment spans a week, and an idle
/// site removed nothing.
const LEGACY_AUDIT_RETENTION_SLACK_MS: u64 = 14 * DAY_MS;

/// A summary of the audit trail on this controller's disk.
pub(super) struct LocalAuditSegmentDates {
    /// The number of its first record.
    pub first_seq: u64,
    sealed_segments: Vec<AuditSegmentExpiryCommand>,
    /// The time in the first record of the open segment.
    open_segment_ms: Option<u64>,
}

impl SiteClockTracker {
    /// How many audit records would expire at once if the date were `next`.
    pub async fn count_expiring_records(&self, next: &ReplicatedSiteClock) -> anyhow::Result<u64> {
        let outline = self.read_trail_outline().await?;
        let state = self.raft.state();
        let expired =
            state.read(|state| state.last_expired_segment(&outline.sealed_segments, next));
        Ok(expired.map_or(0, |segment| {
            (segment.last + 1).saturating_sub(outline.first_seq)
        }))
    }

    pub(super) async fn expire_audit_segments(
        &self,
        date: &ReplicatedSiteClock,
    ) -> anyhow::Result<()> {
        let state = self.raft.state();
        // A restored site may lack a legal hold that the other one knows.
        if !self.is_leader() || state.read(ReplicatedState::is_catching_up) {
            return Ok(());
        }
        let outline = self.read_trail_outline().await?;
        if let Some(expiry) =
            state.read(|state| state.last_expired_segment(&outline.sealed_segments, date))
        {
            self.propose(SiteClockOrAuditExpiryCommand::ExpireTrail(Extensible(
                expiry,
            )))
            .await?;
        }
        // A segment that begins in the future would stay open, and so could not expire, until a week after that time.
        if date.is_trusted && outline.open_segment_ms > Some(date.to_unix_ms(date.ms) + DAY_MS) {
            self.propose(SiteClockOrAuditExpiryCommand::BeginSegment)
                .await?;
        }
        Ok(())
    }

    /// When the oldest segment was written, and when an older version would have removed it.
    pub(super) async fn oldest_segment_ms(&self) -> anyhow::Result<Option<(u64, u64)>> {
        let outline = self.read_trail_outline().await?;
        let sealed_ms = outline.sealed_segments.first().map(|oldest| oldest.last_ms);
        let config = self.raft.config().borrow().clone();
        let is_outside_holds =
            |ms: &u64| config.legal_holds.values().all(|hold| *ms < hold.since_ms);
        let written_ms = sealed_ms
            .or(outline.open_segment_ms)
            .filter(is_outside_holds);
        Ok(written_ms.map(|ms| {
            (
                ms,
                self.audit_retention_ms
                    .saturating_add(ms + LEGACY_AUDIT_RETENTION_SLACK_MS),
            )
        }))
    }

    pub(super) async fn read_trail_outline(&self) -> anyhow::Result<LocalAuditSegmentDates> {
        let disk = self.raft.disk_reader();
        let retention_ms = self.audit_retention_ms;
        let read = move || {
            let trail = disk.audit_trail()?;
            let sealed = trail.segments.iter().filter_map(|segment| match segment {
                AuditSegment::Sealed { sealed, .. } => Some(AuditSegmentExpiryCommand {
                    segment: sealed.number,
                    last: sealed.last,
                    last_ms: sealed.last_ms,
                    retention_ms,
                }),
                AuditSegment::Open { .. } => None,
            });
            Ok(LocalAuditSegmentDates {
                first_seq: trail.first_record_seq()?,
                sealed_segments: sealed.collect(),
                open_segment_ms: trail.first_open_record()?.map(|location| location.ms),
            })
        };
        spawn_blocking(read).await?
    }
}
