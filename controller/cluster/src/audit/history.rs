//! Keeps this controller's traffic history (`izar-history`) up to date with the audit trail.

use std::path::PathBuf;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::tasks::spawn_blocking;
use izar_consensus::store::{AuditSegment, StoreReader};
use izar_history::TrafficHistory;

use super::AuditTrail;

/// How often new records are read. A query reads the rest.
const TRAFFIC_HISTORY_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// How long the trail is read at a time. After that, a query is answered with what has been counted.
const TRAFFIC_HISTORY_AUDIT_SCAN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the history may be saved or started again, and how much of the trail makes saving worthwhile.
const TRAFFIC_HISTORY_MAINTENANCE_INTERVAL: Duration = Duration::from_secs(300);
const TRAFFIC_HISTORY_SAVE_AFTER_AUDIT_BYTES: usize = 32 << 20;

impl AuditTrail {
    /// Runs for ever. Cancellation-safe.
    pub async fn follow_history(self) {
        let mut next_maintenance = Instant::now();
        loop {
            let started = Instant::now();
            let is_due = started >= next_maintenance;
            let audit = self.clone();
            let read = move || {
                audit.with_history(&audit.0.raft.disk_reader(), |history, trail| {
                    if is_due {
                        audit.maintain_history(history, trail);
                    }
                })
            };
            // A query reports what is wrong.
            if let Ok(Err(error)) = spawn_blocking(read).await {
                log::debug!(error = format!("{error:#}"); "cannot read the history of traffic");
            }
            if is_due {
                next_maintenance = started + TRAFFIC_HISTORY_MAINTENANCE_INTERVAL;
            }
            if started.elapsed() < TRAFFIC_HISTORY_AUDIT_SCAN_TIMEOUT {
                tokio::time::sleep(TRAFFIC_HISTORY_UPDATE_INTERVAL).await;
            }
        }
    }

    /// Reads the new records, and passes the history and the trail to `visit`. Blocks on the disk.
    pub fn with_history<T>(
        &self,
        disk: &StoreReader,
        visit: impl FnOnce(&mut TrafficHistory, &[AuditSegment]) -> T,
    ) -> anyhow::Result<T> {
        let started = Instant::now();
        let mut guard = self
            .0
            .history
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let trail = disk.audit_trail()?;
        let segments = &trail.segments;
        // It is taken out, so that a panic leaves no half-counted history behind.
        let mut history = guard.take().unwrap_or_else(|| self.load_history(segments));
        while history.advance(segments, wall_ms())
            && started.elapsed() < TRAFFIC_HISTORY_AUDIT_SCAN_TIMEOUT
        {}
        let result = visit(&mut history, segments);
        *guard = Some(history);
        Ok(result)
    }

    fn load_history(&self, trail: &[AuditSegment]) -> TrafficHistory {
        let site = self.0.raft.state().read(|state| state.site().clone());
        TrafficHistory::load(site.clone(), &self.history_file(), trail).unwrap_or_else(|error| {
            log::debug!(reason = format!("{error:#}"); "counting the history of traffic from the audit trail");
            TrafficHistory::new(site)
        })
    }

    fn maintain_history(&self, history: &mut TrafficHistory, trail: &[AuditSegment]) {
        history.reset_if_stale(trail, wall_ms());
        if history.unsaved_bytes() >= TRAFFIC_HISTORY_SAVE_AFTER_AUDIT_BYTES
            && !self.is_full()
            && let Err(error) = history.save(&self.history_file(), wall_ms())
        {
            log::warn!(error:%; "cannot save the history of traffic; the next start counts it again");
        }
    }

    fn history_file(&self) -> PathBuf {
        self.0.data_dir.join("traffic-history")
    }
}
