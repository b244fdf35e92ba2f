//! A member whose log is an old copy.

use super::*;

/// A follower with two uncommitted entries of term 1.
fn follower() -> Bench {
    let mut follower = bench(&[1, 2, 3]);
    follower.hears(append(1, 1, 0));
    follower.hears(append(1, 2, 0));
    follower.persist();
    follower
}

fn heartbeat(term: u64, commit: u64) -> Message {
    Message {
        commit,
        ..message(MessageType::MsgHeartbeat, term)
    }
}

#[test]
fn a_heartbeat_that_counts_on_a_forgotten_acknowledgement_gets_no_answer() {
    assert_eq!(
        follower().hears(heartbeat(1, 2)).lost_acknowledged_index,
        None
    );
    for (term, commit) in [(1, 3), (2, 1)] {
        let effects = follower().hears(heartbeat(term, commit));
        assert_eq!(effects.lost_acknowledged_index, Some(commit));
        assert!(effects.messages.is_empty() && effects.committed_entries.is_empty());
    }
}

#[test]
fn entries_that_a_later_leader_had_replaced_are_not_committed() {
    let mut follower = follower();
    follower.hears(heartbeat(2, 0));
    follower.persist();
    assert!(follower.hears(heartbeat(2, 2)).committed_entries.is_empty());
    assert_eq!(
        follower.hears(append(2, 3, 2)).lost_acknowledged_index,
        Some(2)
    );
}

#[test]
fn no_log_below_the_floor_gets_a_vote_not_even_the_own() {
    let mut follower = follower();
    let min_candidate_log_end = LogPosition { index: 9, term: 1 };
    let ticks = follower.node.ticks_to_wait();
    let effects = follower.step(
        RaftStepInputs {
            min_candidate_log_end,
            ..RaftStepInputs::default()
        },
        ticks,
    );
    assert!(effects.messages.is_empty() && follower.jobs.is_empty());

    let request = |index| Message {
        index,
        log_term: 1,
        ..message(MessageType::MsgRequestPreVote, 2)
    };
    assert!(follower.hears(request(8)).messages.is_empty());
    assert!(!follower.hears(request(9)).messages[0].reject);
}

#[test]
fn a_leader_that_abstains_steps_down_and_stays_silent() {
    let mut leader = bench(&[1, 2, 3]);
    elect(&mut leader);
    let inputs = RaftStepInputs {
        must_stay_silent: true,
        append_messages: [append(2, 1, 0)].into(),
        ..RaftStepInputs::default()
    };
    let effects = leader.step(inputs, 100);
    assert_eq!(effects.leader_change.unwrap().leader_id, 0);
    assert!(effects.messages.is_empty() && leader.jobs.is_empty());
}
