//! Whether proposals and reads can succeed on this member while there is a leader.
//!
//! The measure is the time for which callers wait. A member that is merely slow still answers them, and
//! must keep its clients, or the others would get its load. A member that is not ready gets no requests, so
//! it finds out by itself when it works again.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use izar_state::command::Command;
use tokio::time::{sleep, timeout};

use super::Raft;
use super::proposer::PATIENCE;

/// The time between two checks.
const EVERY: Duration = Duration::from_secs(1);

/// Why requests fail on this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Hindrance {
    #[error("this controller has just started, and is catching up")]
    Starting,
    #[error("this controller is more than {} s behind the leader; if it does not catch up, check its disk, load and network", PATIENCE.as_secs())]
    Lagging,
    #[error(
        "this controller's proposals time out; check the disks and the load of all controllers, and the network between them"
    )]
    Stalled,
}

/// The last entries that have reached each stage on this member.
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress {
    /// A majority has it, which need not include this member, even if it leads.
    pub committed: u64,
    pub applied: u64,
    /// The state on disk includes it.
    pub saved: u64,
}

/// The results of the checks.
#[derive(Debug, Default)]
pub(super) struct Health {
    has_caught_up: AtomicBool,
    lags: AtomicBool,
}

impl Raft {
    /// Why requests fail here although there is a leader.
    pub fn hindrance(&self) -> Option<Hindrance> {
        self.leadership.borrow().leader.as_ref()?;
        if self.health.lags.load(Relaxed) {
            Some(Hindrance::Lagging)
        } else if self.unsettled.is_stalled() {
            Some(Hindrance::Stalled)
        } else {
            (!self.has_caught_up()).then_some(Hindrance::Starting)
        }
    }

    /// How far this member is. It waits for neither the state nor the disk.
    pub fn progress(&self) -> Progress {
        Progress {
            committed: self.reports.reach().announced,
            applied: *self.applied.borrow(),
            saved: *self.durable.reached.borrow(),
        }
    }

    /// Whether this member has caught up at least once since its start. If not, its state may be of any age.
    pub fn has_caught_up(&self) -> bool {
        self.health.has_caught_up.load(Relaxed) || self.unsettled.has_settled()
    }
}

/// Keeps [`Raft::hindrance`] current. Cancellation-safe.
pub(super) async fn run(raft: Raft) {
    tokio::join!(catch_up(&raft), watch_lag(&raft), probe(&raft));
}

async fn catch_up(raft: &Raft) {
    // A read that has timed out is repeated at once, and one that was refused after a pause.
    loop {
        let pause = sleep(EVERY);
        if raft.read_index().await.is_ok() {
            return raft.health.has_caught_up.store(true, Relaxed);
        }
        pause.await;
    }
}

async fn watch_lag(raft: &Raft) {
    let mut applied = raft.applied();
    loop {
        // The leader's reports arrive even if its appends are stuck.
        let committed = raft
            .peer_reports()
            .iter()
            .filter(|(_, report)| report.leads)
            .map(|(_, report)| report.reach.committed.index)
            .fold(raft.reports.reach().announced, u64::max);
        let reaching = applied.wait_for(|applied| *applied >= committed);
        let lags = timeout(PATIENCE, reaching).await.is_err();
        if raft.health.lags.swap(lags, Relaxed) != lags {
            log::info!(lags, committed, applied = raft.state().applied(); "this controller fell behind or caught up");
        }
        if !lags {
            sleep(EVERY).await;
        }
    }
}

async fn probe(raft: &Raft) {
    loop {
        let pause = sleep(EVERY);
        if raft.unsettled.is_stalled() {
            // It changes nothing, and every version knows it.
            let _ = raft.propose(Command::CompactLog { through: 0 }).await;
        }
        pause.await;
    }
}
