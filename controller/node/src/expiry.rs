//! The leader's loop that removes what has expired or was erased, slowly enough for requests to pass.

use std::time::Duration;

use izar_common::clock::Hlc;
use izar_consensus::raft::Raft;
use tokio::time::sleep;

/// How often the leader looks for something to remove.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The pause after each batch, which lets readers take the state's lock.
const PAUSE: Duration = Duration::from_millis(1);
/// The pause while others write too. Their requests also wait for the disk and the processors.
const BUSY_PAUSE: Duration = Duration::from_millis(10);
/// Batches that may wait for the disk. With more, a slow disk would fill the queue that requests need.
const UNFLUSHED: usize = 64;

pub async fn run(raft: Raft) {
    loop {
        sleep(LOOK_EVERY).await;
        let now = raft.clock().now();
        let mut batches = 0_usize;
        let mut applied = raft.state().applied();
        while let Some(at) = due(&raft, now)
            && raft.expire(at).await.is_ok()
        {
            batches += 1;
            if batches.is_multiple_of(UNFLUSHED) && raft.durable().await.is_err() {
                break;
            }
            let before = std::mem::replace(&mut applied, raft.state().applied());
            let is_busy = applied > before + 1;
            sleep(if is_busy { BUSY_PAUSE } else { PAUSE }).await;
        }
    }
}

/// The time for the next command, if this controller leads and there was something to remove at `began`.
fn due(raft: &Raft, began: Hlc) -> Option<Hlc> {
    let leads = raft.leadership().borrow().here;
    let mut at = raft.clock().now();
    raft.state().read(|state| {
        if !state.has_replicated_date() {
            // Below feature level 3, the command's own time decides what expires.
            at = at.min(Hlc::from_ms(state.date()?.ms));
        }
        (leads && state.has_expired(at.min(began).ms())).then_some(at)
    })
}
