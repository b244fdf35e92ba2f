//! How the node changes its voters and learners.
//!
//! A batch with a new list of members travels in the context of a configuration entry. The state
//! decides whether the list counts, and it takes effect here once the applier has published it, before
//! the crate learns that the entry is applied. After a restart, the list on disk and the replayed
//! entries do the same.
//!
//! Successive lists differ in one voter at most, so this is safe as long as no leader or candidate
//! counts by a list that is two behind its log:
//!
//! - A leader appends a change only when it has applied the previous one, and has committed an entry of
//!   its own term.
//! - So a log that has a change also says that the previous one is committed: the commit index is
//!   written with the entries.
//! - The crate does not campaign while a committed configuration entry is not applied.

use std::collections::BTreeSet;

use bytes::Bytes;
use izar_state::cluster::members::{Membership, Stage};
use raft::StateRole;
use raft::eraftpb::{ConfChange, ConfChangeType};

use super::Node;

impl Node {
    /// Appends a batch that contains `list`, or drops it. Its proposer then sends it again.
    pub(super) fn propose_change(&mut self, batch: Bytes, list: &Membership) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader
            || raft.has_pending_conf()
            || !raft.commit_to_current_term()
        {
            return;
        }
        // The state refuses a list of any other version.
        if list.version == self.members_version + 1 {
            let voters = list.voters();
            if voters.is_empty() || voters.symmetric_difference(&self.voters()).count() > 1 {
                return log::error!("dropped a change of several voters at once");
            }
            if !voters.contains(&raft.id) {
                // The next leader removes this one, so the site is never without a leader.
                return self.hand_over(&voters);
            }
        }
        if let Err(error) = self
            .raw
            .propose_conf_change(batch.into(), ConfChange::default())
        {
            log::debug!(error:%; "raft dropped a change of members");
        }
    }

    /// Counts by an applied list from now on. A follower may skip some lists.
    pub(super) fn set_members(&mut self, list: &Membership) {
        if list.version <= self.members_version {
            return;
        }
        self.members_version = list.version;

        let (id, term) = (self.raw.raft.id, self.raw.raft.term);
        let voters = list.voters();
        // It was elected while its removal was in the log. The crate would let it go on.
        if !voters.contains(&id) && self.raw.raft.state != StateRole::Follower {
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }

        // Voters come first, because the crate refuses a group without any.
        for voter in voters.difference(&self.voters()) {
            self.configure(ConfChangeType::AddNode, *voter);
        }
        for learner in list.iter().filter(|member| member.stage != Stage::Voting) {
            self.configure(ConfChangeType::AddLearnerNode, learner.id);
        }
        let tracked: Vec<u64> = self.raw.raft.prs().iter().map(|(id, _)| *id).collect();
        for gone in tracked {
            // The crate expects to find this node among the members.
            match list.by_id(gone) {
                None if gone == id => self.configure(ConfChangeType::AddLearnerNode, id),
                None => self.configure(ConfChangeType::RemoveNode, gone),
                Some(_) => {}
            }
        }
        self.silent.retain(|id, _| list.by_id(*id).is_some());
        self.rank = voters.range(..id).count();
    }

    pub(super) fn voters(&self) -> BTreeSet<u64> {
        self.raw.raft.prs().conf().voters().ids().iter().collect()
    }

    /// Moves the election timeout that the crate has drawn into this member's own range.
    pub(super) fn stagger_election(&mut self) {
        let own = self.times.election_timeout(self.rank);
        let drawn = self.raw.raft.randomized_election_timeout();
        if !own.contains(&drawn) {
            let timeout = own.start + drawn % own.len();
            self.raw.raft.set_randomized_election_timeout(timeout);
        }
    }

    fn configure(&mut self, change_type: ConfChangeType, node_id: u64) {
        let change = ConfChange {
            change_type,
            node_id,
            ..ConfChange::default()
        };
        self.raw
            .apply_conf_change(&change)
            .expect("one member changes, and a voter remains");
    }
}
