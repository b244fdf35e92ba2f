//! Changes of members, as one node sees them.

use izar_state::cluster::members::RaftMemberStage;
use raft::eraftpb::EntryType;

use super::*;
use crate::raft::{RaftPeer, membership};

fn list(version: u64, voters: &[u64], learners: &[u64]) -> RaftMembership {
    let member = |id: &u64| RaftPeer {
        id: *id,
        node: format!("c{id}").parse().unwrap(),
        address: format!("127.0.0.1:{id}").parse().unwrap(),
    };
    let members: Vec<_> = voters.iter().chain(learners).map(member).collect();
    let mut list = membership::configured_membership(&members, 1);
    for learner in &mut list.members[voters.len()..] {
        learner.0.stage = RaftMemberStage::Joining;
    }
    RaftMembership { version, ..list }
}

fn leader() -> Bench {
    let mut leader = bench(&[1, 2, 3]);
    elect(&mut leader);
    leader
}

impl Bench {
    /// Returns whether the change has entered the log.
    fn proposes(&mut self, list: RaftMembership) -> bool {
        let before = self.node.raw_node.raft.raft_log.last_index();
        let conf_change = Some((Bytes::from_static(b"batch"), list));
        self.step(
            RaftStepInputs {
                conf_change,
                ..RaftStepInputs::default()
            },
            0,
        );
        self.persist();
        self.node.raw_node.raft.raft_log.last_index() > before
    }

    fn applies(&mut self, applied_index: u64, list: RaftMembership) {
        self.step(
            RaftStepInputs {
                applied_index,
                membership: Some(list),
                ..RaftStepInputs::default()
            },
            0,
        );
    }

    /// Returns whether a member's acknowledgement commits anything.
    fn commits_with(&mut self, from: u64, index: u64) -> bool {
        let answer = Message {
            from,
            index,
            ..message(MessageType::MsgAppendResponse, 1)
        };
        !self.hears(answer).committed_entries.is_empty()
    }

    /// Lets the election timeout pass, and returns who is asked for a vote.
    fn canvasses(&mut self) -> Vec<u64> {
        let wait = self.node.ticks_to_wait();
        let sent = self.step(RaftStepInputs::default(), wait).messages;
        let asking = sent
            .iter()
            .filter(|one| one.msg_type == MessageType::MsgRequestPreVote);
        let asked: BTreeSet<u64> = asking.map(|one| one.to).collect();
        asked.into_iter().collect()
    }

    fn restart(&mut self, founders: &[u64], list: Option<&RaftMembership>) {
        let log = RaftLogStorage::new(&self.disk, founders.to_vec());
        self.node = RaftNode::new(
            1,
            log,
            0,
            list,
            TIMES,
            izar_config::raft::DEFAULT_RAFT_LOG_RETENTION_BYTES,
        )
        .unwrap();
    }
}

#[test]
fn a_change_waits_until_the_previous_one_is_applied_and_learners_do_not_count() {
    let mut leader = leader();
    let added = list(1, &[1, 2, 3], &[4]);
    let promoted = list(2, &[1, 2, 3, 4], &[]);
    assert!(leader.proposes(added.clone()));
    assert!(leader.commits_with(2, 2));
    assert!(
        !leader.proposes(promoted.clone()),
        "committed is not enough"
    );

    leader.applies(2, added);
    assert!(leader.proposes(promoted.clone()));
    assert!(!leader.commits_with(4, 3));
    assert!(leader.commits_with(2, 3));

    leader.applies(3, promoted);
    assert!(!leader.proposes(list(3, &[1, 2], &[3, 4])), "two at once");
    assert!(leader.proposes(list(3, &[1, 2, 4], &[3])));
    assert!(!leader.commits_with(2, 4), "two of four");
    assert!(leader.commits_with(4, 4));
}

#[test]
fn a_leader_hands_over_before_its_removal_and_steps_down_if_it_inherits_one() {
    let mut leader = leader();
    assert!(!leader.proposes(list(1, &[2, 3], &[1])));
    assert_eq!(leader.node.raw_node.raft.lead_transferee, Some(2));

    leader.applies(1, list(2, &[2, 3], &[]));
    assert!(!leader.node.known_leader.is_leader);
    assert!(leader.canvasses().is_empty());
}

#[test]
fn a_member_campaigns_only_after_it_has_applied_its_changes_even_after_a_restart() {
    let mut follower = bench(&[1, 2, 3]);
    for index in [1, 2] {
        let mut change = append(1, index, index - 1);
        change.entries[0].entry_type = EntryType::EntryConfChange;
        follower.hears(change);
        follower.persist();
    }
    assert!(follower.canvasses().is_empty());

    let file = follower._dir.path().join("raft.redb");
    let copy = follower._dir.path().join("crashed");
    std::fs::copy(file, &copy).unwrap();
    follower.disk = RaftLogFile::open(&copy).unwrap();
    follower.restart(&[1, 2, 3], None);
    assert!(follower.canvasses().is_empty());

    follower.applies(1, list(9, &[1, 4, 5], &[6]));
    assert_eq!(follower.canvasses(), [4, 5]);
}

#[test]
fn a_single_voter_tells_a_learner_nothing_before_its_term_is_on_disk() {
    let mut one = bench(&[1]);
    one.restart(&[1], Some(&list(1, &[1], &[2])));
    assert!(one.step(RaftStepInputs::default(), 2).messages.is_empty());
    assert!(one.node.known_leader.is_leader && !one.jobs[0].messages.is_empty());

    let mut learner = bench(&[1]);
    learner.restart(&[1], Some(&list(1, &[2], &[1])));
    assert!(learner.canvasses().is_empty());
    assert_eq!(learner.node.known_leader, LeaderAndTerm::default());
}
