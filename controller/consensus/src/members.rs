//! Completes the changes of controllers that operators begin (`izar_state::cluster::members`).
//!
//! A new member gives itself the vote once it has caught up. One that is removed finishes its requests
//! and stops, and the leader then drops it from the list. Each step follows from the replicated list
//! alone, so any process may be killed at any point.

pub mod news;

use std::time::{Duration, Instant};

use anyhow::ensure;
use izar_common::durable;
use izar_common::wire::Tagged;
use izar_state::audit::acts::Call;
use izar_state::cluster::members::{Membership, Stage};
use izar_state::command::{Command, Effect, Reply};
use tokio::time::sleep;

use crate::raft::{Options, Raft, roster};

/// While this file is in the data directory, the controller does not start.
const REMOVED_FILE: &str = "removed";
/// How often a change that is under way is checked.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// A leaving member has stopped if it is unreachable for this long.
const GONE_AFTER: Duration = Duration::from_secs(1);
/// How long a leaving member may take to stop: twice what it gives its requests.
const LEAVE_WITHIN: Duration = Duration::from_secs(20);
/// How often a member that is still joining says why.
const WARN_EVERY: Duration = Duration::from_secs(30);

/// Takes this controller's steps in every change. Cancellation-safe.
pub async fn complete_changes(raft: Raft) {
    let mut lists = raft.watch_members();
    loop {
        let list = lists.borrow_and_update().clone();
        tokio::select! {
            _ = lists.changed() => {}
            () = advance(&raft, &list) => {}
        }
    }
}

/// Resolves when this controller was removed and may stop. Cancellation-safe.
pub async fn removed(raft: &Raft) {
    let mut lists = raft.watch_members();
    loop {
        let list = lists.borrow_and_update().clone();
        let Some(me) = list.by_id(raft.id()) else {
            return;
        };
        // A member that restarts without knowing that the removal is committed may need this one's vote.
        // Any later entry puts that fact on a majority's disks.
        let later_entry = async {
            while raft
                .propose(Command::CompactLog { through: 0 })
                .await
                .is_err()
            {
                sleep(CHECK_EVERY).await;
            }
        };
        tokio::select! {
            _ = lists.changed() => {}
            () = later_entry, if me.stage == Stage::Leaving => return,
        }
    }
}

/// Says why this controller stops, and keeps it from starting again.
pub async fn note_removal(options: &Options) -> std::io::Result<()> {
    let reason = roster::removal(options);
    log::warn!(reason; "this controller stops for good");
    durable::save_json(&options.data_dir.join(REMOVED_FILE), &reason).await
}

/// Fails if this controller has stopped for good.
pub(crate) fn refuse_removed(options: &Options) -> anyhow::Result<()> {
    let is_removed = options.data_dir.join(REMOVED_FILE).exists();
    ensure!(!is_removed, roster::removal(options));
    Ok(())
}

/// Proposes the list that follows this one whenever that is due. Never returns.
async fn advance(raft: &Raft, list: &Membership) {
    let Some(member) = list.iter().find(|member| member.stage != Stage::Voting) else {
        return std::future::pending().await;
    };
    let (node, begun) = (&member.node, Instant::now());
    let mut warned = begun;
    loop {
        if member.stage == Stage::Joining && member.id == raft.id() {
            // The read returns once everything that is committed is in this member's log and state.
            if raft.read_index().await.is_ok() {
                record(raft, list.promoted(node), format!("{node} has caught up")).await;
            } else if warned.elapsed() >= WARN_EVERY {
                warned = Instant::now();
                log::warn!(applied = raft.state().applied(); "this controller has not caught up with a leader yet, and cannot vote");
            }
        } else if member.stage == Stage::Leaving {
            let leads = raft.leadership().borrow().here;
            let mut away = raft.away().into_iter();
            let is_gone = away.any(|(other, time)| other == *node && time >= GONE_AFTER);
            if leads && (is_gone || begun.elapsed() >= LEAVE_WITHIN) {
                record(raft, list.without(node), format!("{node} has left")).await;
            }
        }
        sleep(CHECK_EVERY).await;
    }
}

/// Proposes a list, with a record in the audit trail.
async fn record(raft: &Raft, list: Membership, event: String) {
    let call = Call {
        actor: format!("controller:{}", raft.origin().node),
        request: event,
    };
    let effect = Effect::Change(Box::new(Command::SetMembers(Tagged(list))));
    let reply = raft.propose(Command::Administer { call, effect }).await;
    if reply != Ok(Reply::Done) {
        log::debug!(reply:?; "could not complete a change of controllers yet");
    }
}
