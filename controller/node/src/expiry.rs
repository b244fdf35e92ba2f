//! The leader's loop that removes what has expired or was erased, slowly enough for requests to pass.

use std::time::Duration;

use izar_common::clock::Hlc;
use izar_consensus::raft::RaftHandle;
use izar_state::ReplicatedState;
use tokio::time::sleep;

/// How often the leader checks for something to remove.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after each batch, which lets readers take the state's lock.
const EXPIRY_BATCH_PAUSE: Duration = Duration::from_millis(1);
/// The pause while others write too. Their requests also wait for the disk and the processors.
const BUSY_EXPIRY_BATCH_PAUSE: Duration = Duration::from_millis(10);
/// Batches that may wait for the disk. With more, a slow disk would fill the queue that requests need.
const MAX_UNFLUSHED_EXPIRY_BATCHES: usize = 64;

pub async fn run(raft: RaftHandle) {
    loop {
        sleep(EXPIRY_POLL_INTERVAL).await;
        let now = raft.clock().now();
        let mut batches = 0_usize;
        let mut applied_index = raft.state().applied();
        while let Some(at) = next_expiry_time(&raft, now)
            && raft.propose_expire(at).await.is_ok()
        {
            batches += 1;
            if batches.is_multiple_of(MAX_UNFLUSHED_EXPIRY_BATCHES)
                && raft.wait_for_flush().await.is_err()
            {
                break;
            }
            let previous_index = std::mem::replace(&mut applied_index, raft.state().applied());
            let is_busy = applied_index > previous_index + 1;
            sleep(if is_busy {
                BUSY_EXPIRY_BATCH_PAUSE
            } else {
                EXPIRY_BATCH_PAUSE
            })
            .await;
        }
    }
}

/// The timestamp for the next `Expire`, if this controller is the leader and there was something to remove at
/// `round_start`.
fn next_expiry_time(raft: &RaftHandle, round_start: Hlc) -> Option<Hlc> {
    let is_leader = raft.leadership().borrow().is_leader;
    let at = raft.clock().now();
    // Without the site's date, a wrong clock would decide what expires.
    let is_due = |state: &ReplicatedState| {
        state.has_replicated_date() && state.has_expired(at.min(round_start).ms())
    };
    (is_leader && raft.state().read(is_due)).then_some(at)
}
