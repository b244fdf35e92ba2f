//! Readiness: whether proposals and reads can succeed on this member while there is a leader.
//!
//! The measure is the time for which callers wait. A member that is merely slow still replies to them, and must keep
//! its clients, or the others would get its load. A member that is not ready gets no requests, so it probes by itself
//! whether it works again.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use izar_state::command::Command;
use tokio::time::{sleep, timeout};

use super::RaftHandle;
use super::proposer::PROPOSAL_TIMEOUT;

/// The time between two checks.
const READINESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why requests fail on this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotReadyReason {
    #[error("this controller has just started, and is catching up")]
    Starting,
    #[error("this controller is more than {} s behind the leader; if it does not catch up, check its disk, load and network", PROPOSAL_TIMEOUT.as_secs())]
    Lagging,
    #[error(
        "this controller's proposals time out; check the disks and the load of all controllers, and the network between them"
    )]
    Stalled,
    #[error(
        "the site's data has not risen to feature level {} yet; start the controllers that izar level names, or remove them",
        izar_common::wire::level::OLDEST_SERVED_LEVEL
    )]
    OldData,
}

/// The last log index that has reached each stage on this member.
#[derive(Debug, Clone, Copy, Default)]
pub struct ApplyProgress {
    /// A majority has this entry. That majority need not include this member, even if it is the leader.
    pub commit_index: u64,
    pub applied_index: u64,
    /// The state on disk includes this entry.
    pub flushed_index: u64,
}

/// The results of the health checks.
#[derive(Debug, Default)]
pub(super) struct RaftReadinessFlags {
    has_caught_up: AtomicBool,
    is_lagging: AtomicBool,
}

impl RaftHandle {
    /// Why requests fail here although there is a leader.
    pub fn not_ready_reason(&self) -> Option<NotReadyReason> {
        self.leadership.borrow().leader.as_ref()?;
        if self.health.is_lagging.load(Relaxed) {
            Some(NotReadyReason::Lagging)
        } else if self.in_flight.is_stalled() {
            Some(NotReadyReason::Stalled)
        } else if !self.has_caught_up() {
            Some(NotReadyReason::Starting)
        } else {
            (!self.is_at_served_level()).then_some(NotReadyReason::OldData)
        }
    }

    /// This member's commit, applied and flushed index. Waits for neither the state's lock nor the disk.
    pub fn apply_progress(&self) -> ApplyProgress {
        ApplyProgress {
            commit_index: self.peer_reports.log_progress().announced,
            applied_index: *self.applied_index.borrow(),
            flushed_index: *self.durable.flushed_index.borrow(),
        }
    }

    /// Whether this member has caught up at least once since its start. If not, its state may be of any age.
    pub fn has_caught_up(&self) -> bool {
        self.health.has_caught_up.load(Relaxed) || self.in_flight.has_applied_any()
    }
}

/// Keeps [`RaftHandle::not_ready_reason`] current. Cancellation-safe.
pub(super) async fn run(raft: RaftHandle) {
    tokio::join!(
        detect_catch_up(&raft),
        watch_lag(&raft),
        probe_while_stalled(&raft)
    );
}

async fn detect_catch_up(raft: &RaftHandle) {
    // A read index that has timed out is repeated at once. One that was refused is repeated after the interval.
    loop {
        let interval = sleep(READINESS_CHECK_INTERVAL);
        if raft.read_index().await.is_ok() {
            return raft.health.has_caught_up.store(true, Relaxed);
        }
        interval.await;
    }
}

async fn watch_lag(raft: &RaftHandle) {
    let mut applied_index = raft.watch_applied_index();
    loop {
        // The leader's reports arrive even if its appends are stuck.
        let commit_index = raft
            .peer_reports()
            .iter()
            .filter(|(_, report)| report.leads)
            .map(|(_, report)| report.log_progress.committed.index)
            .fold(raft.peer_reports.log_progress().announced, u64::max);
        let catching_up = applied_index.wait_for(|applied_index| *applied_index >= commit_index);
        let is_lagging = timeout(PROPOSAL_TIMEOUT, catching_up).await.is_err();
        if raft.health.is_lagging.swap(is_lagging, Relaxed) != is_lagging {
            log::info!(lags = is_lagging, committed = commit_index, applied = raft.state().applied(); "this controller fell behind or caught up");
        }
        if !is_lagging {
            sleep(READINESS_CHECK_INTERVAL).await;
        }
    }
}

async fn probe_while_stalled(raft: &RaftHandle) {
    loop {
        let interval = sleep(READINESS_CHECK_INTERVAL);
        if raft.in_flight.is_stalled() {
            // A no-op that every version knows.
            let _ = raft.propose(Command::CompactLog { through: 0 }).await;
        }
        interval.await;
    }
}
