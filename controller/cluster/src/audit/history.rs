//! Keeps this controller's history of traffic (`izar-history`) up with the trail.

use std::path::PathBuf;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::tasks::spawn_blocking;
use izar_consensus::store::{Reader, Segment};
use izar_history::History;

use super::Audit;

/// How often new records are read. A query reads the rest.
const EVERY: Duration = Duration::from_secs(10);
/// How long the trail is read at a time. After that, a query is answered with what has been counted.
const READ_LIMIT: Duration = Duration::from_secs(2);
/// How often the history may be saved or started again, and how much of the trail makes saving worthwhile.
const UPKEEP_EVERY: Duration = Duration::from_secs(300);
const SAVE_AFTER_BYTES: usize = 32 << 20;

impl Audit {
    /// Runs for ever. Cancellation-safe.
    pub async fn follow_history(self) {
        let mut upkeep_at = Instant::now();
        loop {
            let started = Instant::now();
            let is_due = started >= upkeep_at;
            let audit = self.clone();
            let read = move || {
                audit.with_history(&audit.0.raft.on_disk(), |history, trail| {
                    if is_due {
                        audit.keep_up(history, trail);
                    }
                })
            };
            // A query reports what is wrong.
            if let Ok(Err(error)) = spawn_blocking(read).await {
                log::debug!(error = format!("{error:#}"); "cannot read the history of traffic");
            }
            if is_due {
                upkeep_at = started + UPKEEP_EVERY;
            }
            if started.elapsed() < READ_LIMIT {
                tokio::time::sleep(EVERY).await;
            }
        }
    }

    /// Reads the new records, and passes the history and the trail to `visit`. Blocks on the disk.
    pub fn with_history<T>(
        &self,
        disk: &Reader,
        visit: impl FnOnce(&mut History, &[Segment]) -> T,
    ) -> anyhow::Result<T> {
        let started = Instant::now();
        let mut held = self
            .0
            .history
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let trail = disk.trail()?;
        let segments = &trail.segments;
        // It is taken out, so that a panic leaves no half-counted history behind.
        let mut history = held.take().unwrap_or_else(|| self.load_history(segments));
        while history.advance(segments, wall_ms()) && started.elapsed() < READ_LIMIT {}
        let answer = visit(&mut history, segments);
        *held = Some(history);
        Ok(answer)
    }

    fn load_history(&self, trail: &[Segment]) -> History {
        let site = self.0.raft.state().read(|state| state.site().clone());
        History::load(site.clone(), &self.history_file(), trail).unwrap_or_else(|error| {
            log::debug!(reason = format!("{error:#}"); "counting the history of traffic from the audit trail");
            History::new(site)
        })
    }

    fn keep_up(&self, history: &mut History, trail: &[Segment]) {
        history.review(trail, wall_ms());
        if history.unsaved_bytes() >= SAVE_AFTER_BYTES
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
