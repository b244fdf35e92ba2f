//! The leader's search for audit segments that have expired. The state decides, and records it; then each
//! controller removes its files.

use izar_common::tasks::spawn_blocking;
use izar_common::wire::{Tagged, level};
use izar_consensus::store::Segment;
use izar_state::State;
use izar_state::ageing::{DAY_MS, Date, Order, TrailExpiry};

use super::Dates;

/// How long after their retention older versions kept records: a segment spans a week, and an idle
/// site removed nothing.
const OVERDUE_MS: u64 = 14 * DAY_MS;

/// The trail on this controller's disk.
pub(super) struct Outline {
    /// The number of its first record.
    pub first: u64,
    sealed: Vec<TrailExpiry>,
    /// The time in the first record of the open segment.
    open_ms: Option<u64>,
}

impl Dates {
    /// How many audit records would expire at once if the date were `next`.
    pub async fn count_expiring_records(&self, next: &Date) -> anyhow::Result<u64> {
        let outline = self.outline().await?;
        let state = self.raft.state();
        let expired = state.read(|state| state.expired_trail(&outline.sealed, next));
        Ok(expired.map_or(0, |one| (one.last + 1).saturating_sub(outline.first)))
    }

    pub(super) async fn tidy_trail(&self, date: &Date) -> anyhow::Result<()> {
        let state = self.raft.state();
        if !self.leads() || state.read(State::usable_level) < level::THIRD {
            return Ok(());
        }
        let outline = self.outline().await?;
        if let Some(expiry) = state.read(|state| state.expired_trail(&outline.sealed, date)) {
            self.order(Order::ExpireTrail(Tagged(expiry))).await?;
        }
        // It would stay open, and so could not expire, until a week after that time.
        if date.is_trusted && outline.open_ms > Some(date.calendar(date.ms) + DAY_MS) {
            self.order(Order::BeginSegment).await?;
        }
        Ok(())
    }

    /// When the oldest segment was written, and when an older version would have removed it.
    pub(super) async fn oldest_segment_ms(&self) -> anyhow::Result<Option<(u64, u64)>> {
        let outline = self.outline().await?;
        let sealed_ms = outline.sealed.first().map(|oldest| oldest.last_ms);
        let config = self.raft.config().borrow().clone();
        let is_free = |ms: &u64| config.holds.values().all(|hold| *ms < hold.since_ms);
        let written_ms = sealed_ms.or(outline.open_ms).filter(is_free);
        Ok(written_ms.map(|ms| (ms, self.audit_ms.saturating_add(ms + OVERDUE_MS))))
    }

    pub(super) async fn outline(&self) -> anyhow::Result<Outline> {
        let disk = self.raft.on_disk();
        let retention_ms = self.audit_ms;
        let read = move || {
            let cut = disk.trail()?;
            let sealed = cut.segments.iter().filter_map(|segment| match segment {
                Segment::Sealed { sealed, .. } => Some(TrailExpiry {
                    segment: sealed.number,
                    last: sealed.last,
                    last_ms: sealed.last_ms,
                    retention_ms,
                }),
                Segment::Open { .. } => None,
            });
            Ok(Outline {
                first: cut.first_record()?,
                sealed: sealed.collect(),
                open_ms: cut.first_open()?.map(|place| place.ms),
            })
        };
        spawn_blocking(read).await?
    }
}
