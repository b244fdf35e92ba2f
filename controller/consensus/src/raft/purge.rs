//! Keeps texts from lingering in the log file: the leader proposes a purge every minute, and sooner after an erasure. A
//! purge is a compaction that also rewrites the file.
//!
//! While a member is unreachable, nothing is purged, because it needs the log to catch up.

use std::time::Duration;

use izar_state::command::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::RaftHandle;

/// The shortest time between two purges. Each costs a member a few fsyncs.
const MIN_LOG_PURGE_INTERVAL: Duration = Duration::from_secs(3);
/// The time between two purges while nothing is erased.
const LOG_PURGE_INTERVAL: Duration = Duration::from_secs(60);

/// `replicated_index` is the index through which every member has the log, while this member is the leader.
pub async fn run(raft: RaftHandle, replicated_index: watch::Receiver<u64>) {
    let mut last_purge_at = Instant::now();
    loop {
        let applied_before_sleep = raft.state().applied();
        sleep(MIN_LOG_PURGE_INTERVAL).await;

        let through = *replicated_index.borrow();
        let is_due = raft.state().read(|state| {
            state.log_has_erased_texts()
                || (state.log_has_texts() && last_purge_at.elapsed() >= LOG_PURGE_INTERVAL)
        });
        // Each member copies the entries after `through` to its new log file, so there must be few of them.
        let are_all_caught_up =
            raft.leadership.borrow().is_leader && through >= applied_before_sleep;
        if is_due && are_all_caught_up && raft.propose(Command::PurgeLog { through }).await.is_ok()
        {
            last_purge_at = Instant::now();
        }
    }
}
