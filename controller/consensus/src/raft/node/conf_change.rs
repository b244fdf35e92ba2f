//! Conf changes: how the node adds and removes voters and learners, one voter at a time.
//!
//! A batch with a new membership travels in the context of a conf change entry. The state decides whether the
//! membership is accepted. It takes effect here once the applier has published it, before raft-rs learns that the entry
//! is applied. After a restart, the membership on disk and the replayed entries do the same.
//!
//! Successive memberships differ in one voter at most, so this is safe as long as no leader or candidate counts votes
//! by a membership that is two changes behind its log:
//!
//! - A leader appends a conf change only when it has applied the previous one, and has committed an entry of its own
//!   term.
//! - So a log that has a conf change also says that the previous one is committed: the commit index is persisted with
//!   the entries.
//! - raft-rs does not campaign while a committed conf change is not applied.

use std::collections::BTreeSet;

use bytes::Bytes;
use izar_state::cluster::members::{RaftMemberStage, RaftMembership};
use raft::StateRole;
use raft::eraftpb::{ConfChange, ConfChangeType};

use super::RaftNode;

impl RaftNode {
    /// Appends a batch that sets `membership` as a conf change, or drops it. Its proposer then sends it again.
    pub(super) fn propose_conf_change(&mut self, batch: Bytes, membership: &RaftMembership) {
        let raft = &self.raw_node.raft;
        if raft.state != StateRole::Leader
            || raft.has_pending_conf()
            || !raft.commit_to_current_term()
        {
            return;
        }
        // The state refuses a membership of any other version.
        if membership.version == self.membership_version + 1 {
            let voters = membership.voters();
            if voters.is_empty() || voters.symmetric_difference(&self.voters()).count() > 1 {
                return log::error!("dropped a change of several voters at once");
            }
            if !voters.contains(&raft.id) {
                // The next leader removes this one, so the site is never without a leader.
                return self.transfer_leadership(&voters);
            }
        }
        if let Err(error) = self
            .raw_node
            .propose_conf_change(batch.into(), ConfChange::default())
        {
            log::debug!(error:%; "raft dropped a change of members");
        }
    }

    /// Counts votes by an applied membership from now on. A follower may skip some versions.
    pub(super) fn apply_membership(&mut self, membership: &RaftMembership) {
        if membership.version <= self.membership_version {
            return;
        }
        self.membership_version = membership.version;

        let id = self.raw_node.raft.id;
        let term = self.raw_node.raft.term;
        let voters = membership.voters();
        // This node was elected while its removal was in the log. raft-rs would let it go on.
        if !voters.contains(&id) && self.raw_node.raft.state != StateRole::Follower {
            self.raw_node.raft.become_follower(term, raft::INVALID_ID);
        }

        // Voters come first, because raft-rs refuses a group without any.
        for voter in voters.difference(&self.voters()) {
            self.apply_conf_change(ConfChangeType::AddNode, *voter);
        }
        for learner in membership
            .iter()
            .filter(|member| member.stage != RaftMemberStage::Voting)
        {
            self.apply_conf_change(ConfChangeType::AddLearnerNode, learner.id);
        }
        let tracked_ids: Vec<u64> = self.raw_node.raft.prs().iter().map(|(id, _)| *id).collect();
        for tracked_id in tracked_ids {
            // raft-rs expects to find this node among the members, so it stays as a learner.
            match membership.by_id(tracked_id) {
                None if tracked_id == id => {
                    self.apply_conf_change(ConfChangeType::AddLearnerNode, id)
                }
                None => self.apply_conf_change(ConfChangeType::RemoveNode, tracked_id),
                Some(_) => {}
            }
        }
        self.silent_ticks
            .retain(|id, _| membership.by_id(*id).is_some());
        self.voter_rank = voters.range(..id).count();
    }

    pub(super) fn voters(&self) -> BTreeSet<u64> {
        self.raw_node
            .raft
            .prs()
            .conf()
            .voters()
            .ids()
            .iter()
            .collect()
    }

    /// Moves the randomized election timeout of raft-rs into this member's own range.
    pub(super) fn stagger_election_timeout(&mut self) {
        let own_range = self.timeouts.election_timeout_range(self.voter_rank);
        let randomized = self.raw_node.raft.randomized_election_timeout();
        if !own_range.contains(&randomized) {
            let timeout = own_range.start + randomized % own_range.len();
            self.raw_node.raft.set_randomized_election_timeout(timeout);
        }
    }

    fn apply_conf_change(&mut self, change_type: ConfChangeType, node_id: u64) {
        let change = ConfChange {
            change_type,
            node_id,
            ..ConfChange::default()
        };
        self.raw_node
            .apply_conf_change(&change)
            .expect("one member changes, and a voter remains");
    }
}
