//! What a leader sends to member 2 while it catches up.

use super::*;

/// A leader whose 100 entries of a whole append each were lost on their way.
fn leader_with_backlog() -> Bench {
    let mut leader = bench(&[1, 2, 3]);
    elect(&mut leader);
    let batch = Bytes::from(vec![0; MAX_APPEND_BYTES as usize]);
    let inputs = RaftStepInputs {
        unreachable_peers: [2].into(),
        proposals: vec![batch; 100].into(),
        ..RaftStepInputs::default()
    };
    leader.step(inputs, 0);
    leader
}

/// The number of entries in each append that follows an answer.
fn appends(leader: &mut Bench, kind: MessageType, index: u64) -> Vec<usize> {
    let sent = leader
        .hears(Message {
            index,
            ..message(kind, 1)
        })
        .messages;
    let is_append = |m: &&Message| m.to == 2 && m.msg_type == MessageType::MsgAppend;
    sent.iter()
        .filter(is_append)
        .map(|m| m.entries.len())
        .collect()
}

#[test]
fn heartbeats_repeat_a_probe_without_its_entries_and_its_answer_resumes_sending() {
    let mut leader = leader_with_backlog();
    for _ in 0..5 {
        assert_eq!(
            appends(&mut leader, MessageType::MsgHeartbeatResponse, 0),
            [0]
        );
    }
    assert_eq!(appends(&mut leader, MessageType::MsgAppendResponse, 1), [1]);
    assert!(appends(&mut leader, MessageType::MsgAppendResponse, 1).is_empty());
}

#[test]
fn a_backlog_is_sent_once_and_only_as_fast_as_it_is_acknowledged() {
    let mut leader = leader_with_backlog();
    assert_eq!(
        appends(&mut leader, MessageType::MsgAppendResponse, 2),
        [1; 8]
    );
    for index in 3..=93 {
        assert_eq!(
            appends(&mut leader, MessageType::MsgHeartbeatResponse, 0),
            [0]
        );
        assert_eq!(
            appends(&mut leader, MessageType::MsgAppendResponse, index),
            [1]
        );
    }
}
