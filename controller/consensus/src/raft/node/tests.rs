//! One Raft node, whose inputs, ticks and disk are controlled by the test.

mod changes;
mod flow;
mod promises;

use std::collections::VecDeque;

use super::*;
use crate::raft::log::{OpenedRaftLog, RaftLogFile};

const TIMES: RaftTimeouts = RaftTimeouts {
    election_ticks: 10,
    heartbeat_ticks: 2,
};

/// A member whose disk is controlled by the test.
struct Bench {
    node: RaftNode,
    disk: OpenedRaftLog,
    jobs: Vec<LogWrite>,
    _dir: tempfile::TempDir,
}

fn bench(voters: &[u64]) -> Bench {
    let dir = tempfile::tempdir().unwrap();
    let disk = RaftLogFile::open(&dir.path().join("raft.redb")).unwrap();
    let node = RaftNode::new(
        1,
        RaftLogStorage::new(&disk, voters.to_vec()),
        0,
        None,
        TIMES,
        izar_config::raft::DEFAULT_RAFT_LOG_RETENTION_BYTES,
    )
    .unwrap();
    Bench {
        node,
        disk,
        jobs: Vec::new(),
        _dir: dir,
    }
}

impl Bench {
    fn step(&mut self, inputs: RaftStepInputs, ticks: usize) -> RaftStepOutputs {
        let inputs = RaftStepInputs {
            applied_index: self.node.applied_index.max(inputs.applied_index),
            ..inputs
        };
        let mut effects = self.node.step(inputs, ticks);
        self.jobs.append(&mut effects.log_writes);
        effects
    }
    /// Completes all waiting writes and reports them to the node.
    fn persist(&mut self) -> RaftStepOutputs {
        let mut persisted_ready = 0;
        for log_write in self.jobs.drain(..) {
            self.disk
                .file
                .write(
                    &log_write.entries,
                    log_write.hard_state.as_ref(),
                    log_write.truncated,
                )
                .unwrap();
            persisted_ready = log_write.ready_number.max(persisted_ready);
        }
        self.step(
            RaftStepInputs {
                persisted_ready,
                ..RaftStepInputs::default()
            },
            0,
        )
    }
    fn hears(&mut self, message: Message) -> RaftStepOutputs {
        self.step(
            RaftStepInputs {
                append_messages: [message].into(),
                ..RaftStepInputs::default()
            },
            0,
        )
    }
}

fn message(kind: MessageType, term: u64) -> Message {
    Message {
        msg_type: kind,
        from: 2,
        to: 1,
        term,
        ..Message::default()
    }
}

fn append(term: u64, index: u64, commit: u64) -> Message {
    let mut entry = Entry::default();
    entry.term = term;
    entry.index = index;
    entry.data = Bytes::from_static(b"batch");
    let log_term = if index > 1 { term } else { 0 };
    let entries = vec![entry].into();
    Message {
        index: index - 1,
        log_term,
        commit,
        entries,
        ..message(MessageType::MsgAppend, term)
    }
}

/// Lets the other members vote for this one, and commits its first entry.
fn elect(bench: &mut Bench) {
    let wait = bench.node.ticks_to_wait();
    bench.step(RaftStepInputs::default(), wait);
    bench.persist();
    bench.hears(message(MessageType::MsgRequestPreVoteResponse, 1));
    bench.persist();
    bench.hears(message(MessageType::MsgRequestVoteResponse, 1));
    assert!(bench.node.known_leader.is_leader);
    bench.persist();
    bench.hears(Message {
        index: 1,
        ..message(MessageType::MsgAppendResponse, 1)
    });
    bench.step(
        RaftStepInputs {
            applied_index: 1,
            ..RaftStepInputs::default()
        },
        0,
    );
}

fn kinds(messages: &[Message]) -> Vec<MessageType> {
    messages.iter().map(|m| m.msg_type).collect()
}

#[test]
fn a_single_member_leads_at_once_and_commits_what_is_on_its_disk() {
    let mut one = bench(&[1]);
    let effects = one.step(RaftStepInputs::default(), 0);
    assert!(effects.leader_change.unwrap().is_leader && effects.committed_entries.is_empty());
    assert_eq!(
        one.persist().committed_entries.len(),
        1,
        "the entry of a new leader"
    );
    let proposals = [Bytes::from_static(b"a")].into();
    let effects = one.step(
        RaftStepInputs {
            proposals,
            applied_index: 1,
            ..RaftStepInputs::default()
        },
        0,
    );
    assert!(
        effects.committed_entries.is_empty(),
        "nothing is applied before it is on disk"
    );
    assert_eq!(one.persist().committed_entries[0].data, "a");
}

#[test]
fn a_follower_acknowledges_only_what_is_on_disk() {
    let mut follower = bench(&[1, 2, 3]);
    let effects = follower.hears(append(1, 1, 1));
    assert!(effects.messages.is_empty() && effects.committed_entries.is_empty());
    let [log_write] = &follower.jobs[..] else {
        panic!("one write, not {:?}", follower.jobs)
    };
    assert_eq!(
        (
            log_write.entries.len(),
            log_write.hard_state.as_ref().unwrap().term
        ),
        (1, 1),
        "entries and term together"
    );
    assert_eq!(kinds(&log_write.messages), [MessageType::MsgAppendResponse]);
    assert_eq!(follower.persist().committed_entries.len(), 1);
}

#[test]
fn a_vote_leaves_only_after_it_is_on_disk() {
    let mut voter = bench(&[1, 2, 3]);
    let effects = voter.hears(message(MessageType::MsgRequestVote, 5));
    assert!(effects.messages.is_empty());
    assert_eq!(
        kinds(&voter.jobs[0].messages),
        [MessageType::MsgRequestVoteResponse]
    );
    assert_eq!(voter.jobs[0].hard_state.as_ref().unwrap().vote, 2);
}

#[test]
fn a_heartbeat_is_answered_while_entries_are_written_but_not_before_its_term_is_on_disk() {
    let mut follower = bench(&[1, 2, 3]);
    let effects = follower.hears(message(MessageType::MsgHeartbeat, 1));
    assert!(effects.messages.is_empty(), "term 1 is not on disk");
    follower.persist();
    follower.hears(append(1, 1, 0));
    let effects = follower.hears(message(MessageType::MsgHeartbeat, 1));
    assert_eq!(
        kinds(&effects.messages),
        [MessageType::MsgHeartbeatResponse]
    );
}

#[test]
fn an_idle_member_writes_nothing() {
    let mut leader = bench(&[1]);
    leader.step(RaftStepInputs::default(), 0);
    leader.persist();
    let mut follower = bench(&[1, 2, 3]);
    follower.hears(append(1, 1, 0));
    follower.persist();
    // The next heartbeat moves the commit index, which must not cause a write either.
    follower.hears(Message {
        commit: 1,
        ..message(MessageType::MsgHeartbeat, 1)
    });
    for _ in 0..100 {
        leader.step(RaftStepInputs::default(), 1);
        follower.step(RaftStepInputs::default(), 1);
        follower.hears(message(MessageType::MsgHeartbeat, 1));
    }
    assert!(leader.jobs.is_empty() && follower.jobs.is_empty());
    let effects = follower.step(
        RaftStepInputs {
            must_persist_commit: true,
            ..RaftStepInputs::default()
        },
        0,
    );
    assert!(effects.messages.is_empty());
    assert_eq!(
        follower.jobs[0].hard_state.as_ref().unwrap().commit,
        1,
        "the state asked for it"
    );
}

#[test]
fn a_quiet_leader_leaves_out_every_other_heartbeat_but_no_read_request() {
    let mut leader = bench(&[1, 2, 3]);
    let beats = |ticks: usize, bench: &mut Bench| {
        let mut sent = || {
            bench.hears(message(MessageType::MsgHeartbeatResponse, 1));
            kinds(&bench.step(RaftStepInputs::default(), 1).messages)
        };
        (0..ticks)
            .filter(|_| sent().contains(&MessageType::MsgHeartbeat))
            .count()
    };
    elect(&mut leader);
    assert_eq!(beats(8, &mut leader), 4);
    leader.node.idle_ticks = RAFT_GROUP_IDLE_AFTER_TICKS;
    assert_eq!(beats(8, &mut leader), 2);
    let read_index_context = Some(b"question".to_vec());
    let effects = leader.step(
        RaftStepInputs {
            read_index_context,
            ..RaftStepInputs::default()
        },
        0,
    );
    assert_eq!(kinds(&effects.messages), [MessageType::MsgHeartbeat; 2]);
    assert_eq!(
        beats(8, &mut leader),
        4,
        "the read request ended the quiet period"
    );
}

#[test]
fn the_node_is_woken_only_for_ticks_on_which_a_timeout_can_expire() {
    let mut follower = bench(&[1, 2, 3]);
    follower.hears(message(MessageType::MsgHeartbeat, 1));
    follower.persist();
    let wait = follower.node.ticks_to_wait();
    assert!(
        (TIMES.election_ticks..2 * TIMES.election_ticks).contains(&wait),
        "{wait}"
    );
    follower.step(RaftStepInputs::default(), wait - 1);
    assert_eq!(follower.node.ticks_to_wait(), 1);
    // A heartbeat that has arrived before the last tick counts.
    let control_messages = [message(MessageType::MsgHeartbeat, 1)].into();
    let effects = follower.step(
        RaftStepInputs {
            control_messages,
            ..RaftStepInputs::default()
        },
        1,
    );
    assert_eq!(
        kinds(&effects.messages),
        [MessageType::MsgHeartbeatResponse]
    );
    // That heartbeat was late, so the leader gets more time.
    let mut waited = 0;
    while follower.node.known_leader.leader_id != 0 && waited < 3 * wait {
        let ticks = follower.node.ticks_to_wait();
        follower.step(RaftStepInputs::default(), ticks);
        waited += ticks;
    }
    assert!((2 * wait..3 * wait).contains(&waited), "{waited}");
}

#[test]
fn members_campaign_in_turn() {
    let timeouts = RaftTimeouts {
        election_ticks: 25,
        heartbeat_ticks: 2,
    };
    assert_eq!(
        [0, 1, 2].map(|rank| timeouts.election_timeout_range(rank)),
        [27..29, 30..32, 33..35]
    );

    let mut follower = bench(&[1, 2, 3]);
    follower.hears(message(MessageType::MsgHeartbeat, 1));
    follower.persist();
    follower.step(RaftStepInputs::default(), follower.node.ticks_to_wait());
    assert_eq!(
        follower.node.known_leader.leader_id, 0,
        "it stops following the leader on time"
    );
}

#[test]
fn a_leader_hands_over_to_the_most_advanced_follower_at_once() {
    let mut leader = bench(&[1, 2, 3]);
    elect(&mut leader);
    let last = leader.node.raw_node.raft.raft_log.last_index();
    let term = leader.node.raw_node.raft.term;
    leader.hears(Message {
        from: 3,
        index: last,
        ..message(MessageType::MsgAppendResponse, term)
    });
    let hand_over = |to: &[u64]| RaftStepInputs {
        transfer_candidates: to.iter().copied().collect(),
        ..RaftStepInputs::default()
    };
    let effects = leader.step(hand_over(&[2, 3]), 0);
    let asked: Vec<_> = effects
        .messages
        .iter()
        .filter(|m| m.msg_type == MessageType::MsgTimeoutNow)
        .collect();
    assert_eq!(asked.iter().map(|m| m.to).collect::<Vec<_>>(), [3]);
    let mut follower = bench(&[1, 2, 3]);
    assert!(follower.step(hand_over(&[2, 3]), 0).messages.is_empty());
}

#[test]
fn a_member_whose_next_entry_was_dropped_learns_where_the_log_begins() {
    let mut leader = bench(&[1, 2, 3]);
    elect(&mut leader);
    let proposals: VecDeque<Bytes> = (0..9).map(|_| Bytes::from_static(b"batch")).collect();
    leader.step(
        RaftStepInputs {
            proposals,
            ..RaftStepInputs::default()
        },
        0,
    );
    leader.persist();
    let term = leader.node.raw_node.raft.term;
    leader.hears(Message {
        index: 10,
        ..message(MessageType::MsgAppendResponse, term)
    });
    leader.step(
        RaftStepInputs {
            applied_index: 10,
            compactable_index: 8,
            ..RaftStepInputs::default()
        },
        0,
    );
    let answer = |from, index| Message {
        from,
        index,
        ..message(MessageType::MsgHeartbeatResponse, term)
    };
    let beginning = leader
        .hears(answer(3, 0))
        .messages
        .pop()
        .expect("member 3 gets a message");
    assert_eq!(
        (
            beginning.msg_type,
            beginning.to,
            beginning.index,
            beginning.log_term
        ),
        (MessageType::MsgSnapshot, 3, 8, term)
    );

    let beginning = Message {
        from: 2,
        to: 1,
        ..beginning
    };
    let mut absent = bench(&[1, 2, 3]);
    let effects = absent.hears(beginning.clone());
    assert!(effects.needs_snapshot && effects.messages.is_empty() && absent.jobs.is_empty());
    // A member that has received the state since says so, and gets the next entries.
    let mut refilled = bench(&[1, 2, 3]);
    let entries: Vec<Message> = (1..=8).map(|index| append(term, index, 8)).collect();
    entries
        .into_iter()
        .for_each(|entry| drop(refilled.hears(entry)));
    refilled.persist();
    refilled.step(
        RaftStepInputs {
            applied_index: 8,
            ..RaftStepInputs::default()
        },
        0,
    );
    let effects = refilled.hears(beginning);
    let answered = effects
        .messages
        .into_iter()
        .chain(refilled.persist().messages)
        .next()
        .expect("an answer");
    assert!(!effects.needs_snapshot && !answered.reject);
    assert_eq!(
        (answered.msg_type, answered.index),
        (MessageType::MsgAppendResponse, 8)
    );
    let answered = Message {
        from: 3,
        to: 1,
        ..answered
    };
    let next = leader
        .hears(answered)
        .messages
        .pop()
        .expect("the next entries");
    assert_eq!(
        (next.msg_type, next.to, next.index, next.entries.len()),
        (MessageType::MsgAppend, 3, 8, 2)
    );
}

#[test]
fn a_follower_does_not_propose() {
    let mut follower = bench(&[1, 2, 3]);
    follower.hears(message(MessageType::MsgHeartbeat, 1));
    follower.persist();
    let proposals = [Bytes::from_static(b"a")].into();
    let effects = follower.step(
        RaftStepInputs {
            proposals,
            ..RaftStepInputs::default()
        },
        0,
    );
    assert!(effects.messages.is_empty() && follower.jobs.is_empty());
}

#[test]
fn a_follower_does_not_pass_on_what_was_meant_for_a_leader() {
    let mut follower = bench(&[1, 2, 3]);
    follower.hears(append(1, 1, 0));
    follower.persist();
    for (kind, term) in [
        (MessageType::MsgReadIndex, 0),
        (MessageType::MsgTransferLeader, 1),
    ] {
        let effects = follower.hears(Message {
            from: 3,
            entries: vec![Entry::default()].into(),
            ..message(kind, term)
        });
        assert_eq!(kinds(&effects.messages), []);
        assert_eq!(kinds(&follower.persist().messages), []);
    }
}

#[test]
fn a_leader_drops_no_entries_while_a_member_rejoins() {
    for compaction_hold_requests in [BTreeSet::new(), BTreeSet::from([2])] {
        let mut bench = bench(&[1]);
        bench.node.max_log_bytes = 20_000;
        let proposals = vec![Bytes::from(vec![0; 1_000]); 100].into();
        bench.step(
            RaftStepInputs {
                proposals,
                ..RaftStepInputs::default()
            },
            0,
        );
        bench.persist();

        let is_free = compaction_hold_requests.is_empty();
        let inputs = RaftStepInputs {
            compaction_hold_requests,
            applied_index: 100,
            ..RaftStepInputs::default()
        };
        assert_eq!(bench.step(inputs, 1).compaction_proposal.is_some(), is_free);
    }
}
