//! Completes the membership changes that operators begin (`izar_state::cluster::members`).
//!
//! A new member is a learner, and proposes its own promotion to voter once it has caught up. A member that is being
//! removed finishes its requests and stops, and the leader then drops it from the membership. Each step follows from
//! the replicated membership alone, so any process may be killed at any point.

pub mod gossip;

use std::time::{Duration, Instant};

use anyhow::ensure;
use izar_common::durable;
use izar_common::wire::Extensible;
use izar_state::audit::acts::AdminCallActorAndRequest;
use izar_state::cluster::members::{RaftMemberStage, RaftMembership};
use izar_state::command::{AdminCallEffect, Command, CommandReply};
use tokio::time::sleep;

use crate::raft::{RaftHandle, RaftOptions, membership};

/// While this file is in the data directory, the controller does not start.
const REMOVAL_MARKER_FILE: &str = "removed";
/// How often a membership change in progress is checked.
const CONF_CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A leaving member has stopped if it is unreachable for this long.
const LEAVER_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a leaving member may take to stop: twice what it gives its requests.
const LEAVER_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a learner warns that it has not caught up.
const LEARNER_LAG_WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Takes this controller's steps in every membership change. Cancellation-safe.
pub async fn complete_changes(raft: RaftHandle) {
    let mut membership_watch = raft.watch_membership();
    loop {
        let membership = membership_watch.borrow_and_update().clone();
        tokio::select! {
            _ = membership_watch.changed() => {}
            () = advance_change(&raft, &membership) => {}
        }
    }
}

/// Resolves when this controller was removed and may stop. Cancellation-safe.
pub async fn wait_until_removed(raft: &RaftHandle) {
    let mut membership_watch = raft.watch_membership();
    loop {
        let membership = membership_watch.borrow_and_update().clone();
        let Some(own_member) = membership.by_id(raft.id()) else {
            return;
        };
        // A member that restarts without knowing that the removal is committed may need this member's vote. So commit a
        // no-op first: any later entry puts that commit index on a majority's disks.
        let commit_noop = async {
            while raft
                .propose(Command::CompactLog { through: 0 })
                .await
                .is_err()
            {
                sleep(CONF_CHANGE_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = membership_watch.changed() => {}
            () = commit_noop, if own_member.stage == RaftMemberStage::Leaving => return,
        }
    }
}

/// Logs why this controller stops, and writes the marker that keeps it from starting again.
pub async fn record_removal(options: &RaftOptions) -> std::io::Result<()> {
    let reason = membership::removal_message(options);
    log::warn!(reason; "this controller stops for good");
    durable::save_json(&options.data_dir.join(REMOVAL_MARKER_FILE), &reason).await
}

/// Fails if this controller has stopped for good.
pub(crate) fn ensure_not_removed(options: &RaftOptions) -> anyhow::Result<()> {
    let is_removed = options.data_dir.join(REMOVAL_MARKER_FILE).exists();
    ensure!(!is_removed, membership::removal_message(options));
    Ok(())
}

/// Proposes the next membership whenever that is due: promotes this learner, or removes a member that has left. Never
/// returns.
async fn advance_change(raft: &RaftHandle, membership: &RaftMembership) {
    let Some(member) = membership
        .iter()
        .find(|member| member.stage != RaftMemberStage::Voting)
    else {
        return std::future::pending().await;
    };
    let node = &member.node;
    let started_at = Instant::now();
    let mut last_warning_at = started_at;
    loop {
        if member.stage == RaftMemberStage::Joining && member.id == raft.id() {
            // The read index returns once every committed entry is in this learner's log and state.
            if raft.read_index().await.is_ok() {
                propose_membership(
                    raft,
                    membership.with_promoted(node),
                    format!("{node} has caught up"),
                )
                .await;
            } else if last_warning_at.elapsed() >= LEARNER_LAG_WARNING_INTERVAL {
                last_warning_at = Instant::now();
                log::warn!(applied = raft.state().applied(); "this controller has not caught up with a leader yet, and cannot vote");
            }
        } else if member.stage == RaftMemberStage::Leaving {
            let is_leader = raft.leadership().borrow().is_leader;
            let mut unreachable_peers = raft.unreachable_peers().into_iter();
            let is_gone = unreachable_peers.any(|(peer, unreachable_for)| {
                peer == *node && unreachable_for >= LEAVER_UNREACHABLE_TIMEOUT
            });
            if is_leader && (is_gone || started_at.elapsed() >= LEAVER_STOP_TIMEOUT) {
                propose_membership(raft, membership.without(node), format!("{node} has left"))
                    .await;
            }
        }
        sleep(CONF_CHANGE_POLL_INTERVAL).await;
    }
}

/// Proposes a membership, with a record in the audit trail.
async fn propose_membership(raft: &RaftHandle, membership: RaftMembership, event: String) {
    let call = AdminCallActorAndRequest {
        actor: format!("controller:{}", raft.origin().node),
        request: event,
    };
    let effect = AdminCallEffect::Change(Box::new(Command::SetMembers(Extensible(membership))));
    let reply = raft.propose(Command::Administer { call, effect }).await;
    if reply != Ok(CommandReply::Done) {
        log::debug!(reply:?; "could not complete a change of controllers yet");
    }
}
