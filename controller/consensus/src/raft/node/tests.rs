//! One Raft node, whose inputs, ticks and disk are controlled by the test.

mod changes;
mod flow;
mod promises;

use std::collections::VecDeque;

use super::*;
use crate::raft::log::{Disk, Opened};

const TIMES: Times = Times {
    election_ticks: 10,
    heartbeat_ticks: 2,
};

/// A member whose disk is controlled by the test.
struct Bench {
    node: Node,
    disk: Opened,
    jobs: Vec<Job>,
    _dir: tempfile::TempDir,
}

fn bench(voters: &[u64]) -> Bench {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(&dir.path().join("raft.redb")).unwrap();
    let node = Node::new(
        1,
        Log::new(&disk, voters.to_vec()),
        0,
        None,
        TIMES,
        izar_config::raft::LOG_BYTES,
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
    fn step(&mut self, inputs: Inputs, ticks: usize) -> Effects {
        let inputs = Inputs {
            applied: self.node.applied.max(inputs.applied),
            ..inputs
        };
        let mut effects = self.node.step(inputs, ticks);
        self.jobs.append(&mut effects.jobs);
        effects
    }
    /// Completes all waiting writes and reports them to the node.
    fn persist(&mut self) -> Effects {
        let mut persisted = 0;
        for job in self.jobs.drain(..) {
            self.disk
                .disk
                .write(&job.entries, job.hard_state.as_ref(), job.truncated)
                .unwrap();
            persisted = job.number.max(persisted);
        }
        self.step(
            Inputs {
                persisted,
                ..Inputs::default()
            },
            0,
        )
    }
    fn hears(&mut self, message: Message) -> Effects {
        self.step(
            Inputs {
                bulk: [message].into(),
                ..Inputs::default()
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
    (entry.term, entry.index, entry.data) = (term, index, Bytes::from_static(b"batch"));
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
    bench.step(Inputs::default(), wait);
    bench.persist();
    bench.hears(message(MessageType::MsgRequestPreVoteResponse, 1));
    bench.persist();
    bench.hears(message(MessageType::MsgRequestVoteResponse, 1));
    assert!(bench.node.lead.here);
    bench.persist();
    bench.hears(Message {
        index: 1,
        ..message(MessageType::MsgAppendResponse, 1)
    });
    bench.step(
        Inputs {
            applied: 1,
            ..Inputs::default()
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
    let effects = one.step(Inputs::default(), 0);
    assert!(effects.lead.unwrap().here && effects.committed.is_empty());
    assert_eq!(
        one.persist().committed.len(),
        1,
        "the entry of a new leader"
    );
    let proposals = [Bytes::from_static(b"a")].into();
    let effects = one.step(
        Inputs {
            proposals,
            applied: 1,
            ..Inputs::default()
        },
        0,
    );
    assert!(
        effects.committed.is_empty(),
        "nothing is applied before it is on disk"
    );
    assert_eq!(one.persist().committed[0].data, "a");
}

#[test]
fn a_follower_acknowledges_only_what_is_on_disk() {
    let mut follower = bench(&[1, 2, 3]);
    let effects = follower.hears(append(1, 1, 1));
    assert!(effects.messages.is_empty() && effects.committed.is_empty());
    let [job] = &follower.jobs[..] else {
        panic!("one write, not {:?}", follower.jobs)
    };
    assert_eq!(
        (job.entries.len(), job.hard_state.as_ref().unwrap().term),
        (1, 1),
        "entries and term together"
    );
    assert_eq!(kinds(&job.messages), [MessageType::MsgAppendResponse]);
    assert_eq!(follower.persist().committed.len(), 1);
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
    leader.step(Inputs::default(), 0);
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
        leader.step(Inputs::default(), 1);
        follower.step(Inputs::default(), 1);
        follower.hears(message(MessageType::MsgHeartbeat, 1));
    }
    assert!(leader.jobs.is_empty() && follower.jobs.is_empty());
    let effects = follower.step(
        Inputs {
            log_commit: true,
            ..Inputs::default()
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
            kinds(&bench.step(Inputs::default(), 1).messages)
        };
        (0..ticks)
            .filter(|_| sent().contains(&MessageType::MsgHeartbeat))
            .count()
    };
    elect(&mut leader);
    assert_eq!(beats(8, &mut leader), 4);
    leader.node.quiet = QUIET_TICKS;
    assert_eq!(beats(8, &mut leader), 2);
    let read = Some(b"question".to_vec());
    let effects = leader.step(
        Inputs {
            read,
            ..Inputs::default()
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
    follower.step(Inputs::default(), wait - 1);
    assert_eq!(follower.node.ticks_to_wait(), 1);
    // A heartbeat that has arrived before the last tick counts.
    let urgent = [message(MessageType::MsgHeartbeat, 1)].into();
    let effects = follower.step(
        Inputs {
            urgent,
            ..Inputs::default()
        },
        1,
    );
    assert_eq!(
        kinds(&effects.messages),
        [MessageType::MsgHeartbeatResponse]
    );
    // That heartbeat was late, so the leader gets more time.
    let mut waited = 0;
    while follower.node.lead.leader != 0 && waited < 3 * wait {
        let ticks = follower.node.ticks_to_wait();
        follower.step(Inputs::default(), ticks);
        waited += ticks;
    }
    assert!((2 * wait..3 * wait).contains(&waited), "{waited}");
}

#[test]
fn members_campaign_in_turn() {
    let times = Times {
        election_ticks: 25,
        heartbeat_ticks: 2,
    };
    assert_eq!(
        [0, 1, 2].map(|rank| times.election_timeout(rank)),
        [27..29, 30..32, 33..35]
    );

    let mut follower = bench(&[1, 2, 3]);
    follower.hears(message(MessageType::MsgHeartbeat, 1));
    follower.persist();
    follower.step(Inputs::default(), follower.node.ticks_to_wait());
    assert_eq!(
        follower.node.lead.leader, 0,
        "it stops following the leader on time"
    );
}

#[test]
fn a_leader_hands_over_to_the_most_advanced_follower_at_once() {
    let mut leader = bench(&[1, 2, 3]);
    elect(&mut leader);
    let last = leader.node.raw.raft.raft_log.last_index();
    let term = leader.node.raw.raft.term;
    leader.hears(Message {
        from: 3,
        index: last,
        ..message(MessageType::MsgAppendResponse, term)
    });
    let hand_over = |to: &[u64]| Inputs {
        hand_over: to.iter().copied().collect(),
        ..Inputs::default()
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
        Inputs {
            proposals,
            ..Inputs::default()
        },
        0,
    );
    leader.persist();
    let term = leader.node.raw.raft.term;
    leader.hears(Message {
        index: 10,
        ..message(MessageType::MsgAppendResponse, term)
    });
    leader.step(
        Inputs {
            applied: 10,
            compact: 8,
            ..Inputs::default()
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
    assert!(effects.behind && effects.messages.is_empty() && absent.jobs.is_empty());
    // A member that has received the state since says so, and gets the next entries.
    let mut refilled = bench(&[1, 2, 3]);
    let entries: Vec<Message> = (1..=8).map(|index| append(term, index, 8)).collect();
    entries
        .into_iter()
        .for_each(|entry| drop(refilled.hears(entry)));
    refilled.persist();
    refilled.step(
        Inputs {
            applied: 8,
            ..Inputs::default()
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
    assert!(!effects.behind && !answered.reject);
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
        Inputs {
            proposals,
            ..Inputs::default()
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
    for rejoining in [BTreeSet::new(), BTreeSet::from([2])] {
        let mut bench = bench(&[1]);
        bench.node.log_bytes = 20_000;
        let proposals = vec![Bytes::from(vec![0; 1_000]); 100].into();
        bench.step(
            Inputs {
                proposals,
                ..Inputs::default()
            },
            0,
        );
        bench.persist();

        let is_free = rejoining.is_empty();
        let inputs = Inputs {
            rejoining,
            applied: 100,
            ..Inputs::default()
        };
        assert_eq!(bench.step(inputs, 1).compactable.is_some(), is_free);
    }
}
