//! Keeps texts from lingering in the log: the leader has it purged every minute, and sooner after an
//! erasure.
//!
//! While a member is away, nothing is purged, because it needs the log to catch up.

use std::time::Duration;

use izar_state::command::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Raft;

/// The shortest time between two purges. Each costs a member a few fsyncs.
const LOOK: Duration = Duration::from_secs(3);
/// The time between two purges while nothing is erased.
const EVERY: Duration = Duration::from_secs(60);

/// `replicated` is the index through which every voter has the log, while this member leads.
pub async fn run(raft: Raft, replicated: watch::Receiver<u64>) {
    let mut last = Instant::now();
    loop {
        let earlier = raft.state().applied();
        sleep(LOOK).await;

        let through = *replicated.borrow();
        let is_due = raft.state().read(|state| {
            state.log_has_erased() || (state.log_has_texts() && last.elapsed() >= EVERY)
        });
        // Members copy the entries after `through`, so there must be few of them.
        let all_follow = raft.leadership.borrow().here && through >= earlier;
        if is_due && all_follow && raft.propose(Command::PurgeLog { through }).await.is_ok() {
            last = Instant::now();
        }
    }
}
