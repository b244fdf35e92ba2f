//! What a member that lacks the state concludes from the answers of the others. Pure.

use izar_common::id::NodeId;

use crate::raft::Memory;

/// What a started member knows about the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    /// The newest term that it knows.
    pub term: u64,
    pub leader: Option<NodeId>,
    /// Whether the asking member must receive the state: the state there contains a batch from it,
    /// or the cluster is not in its first life.
    pub known: bool,
}

/// The answer of another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Begun(Standing),
    /// It has no data either.
    None,
    /// It did not answer.
    Away,
}

/// What a member without data does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Start with an empty log.
    Begin,
    /// Ask again later, for this reason.
    Wait(String),
    /// Take the state from the leader. `newest` is the newest term in which this member can have
    /// voted.
    Join { leader: NodeId, newest: u64 },
}

/// Why a member that is behind did not take another one's state.
#[derive(Debug, PartialEq, Eq)]
pub enum Untaken {
    /// It contains nothing that is missing here.
    NoMore,
    /// The other member is waiting for a state as well.
    Waits,
    Refused(String),
}

pub fn decide(memory: Memory, answers: &[(NodeId, Answer)]) -> Next {
    let begun = answers.iter().filter_map(|(node, answer)| match answer {
        Answer::Begun(standing) => Some((node, standing)),
        _ => None,
    });
    let away: Vec<&str> = answers
        .iter()
        .filter(|(_, a)| *a == Answer::Away)
        .map(|(node, _)| node.as_str())
        .collect();
    let away = away.join(", ");
    let Some((_, newest)) = begun.clone().max_by_key(|(_, standing)| standing.term) else {
        return match away.as_str() {
            "" if memory == Memory::None => Next::Begin,
            "" => Next::Wait("no member has any data".into()),
            away => Next::Wait(format!(
                "{away} does not answer, and may have the group's data"
            )),
        };
    };
    // Only the leader itself is sure to know every member that ever took part.
    let leads = |(node, standing): &(&NodeId, &Standing)| {
        standing.term == newest.term && standing.leader.as_ref() == Some(*node)
    };
    let led = begun.clone().find(leads);
    if memory == Memory::None && led.is_some_and(|(_, standing)| !standing.known) {
        return Next::Begin;
    }
    if !away.is_empty() {
        return Next::Wait(format!(
            "every other member must answer, and {away} does not"
        ));
    }
    let Some((leader, _)) = led else {
        return Next::Wait("the group has no leader".into());
    };
    Next::Join {
        leader: leader.clone(),
        newest: newest.term,
    }
}

/// Whether a member that is behind has everything that the members have which answered.
pub fn has_all(answered: &[Untaken]) -> bool {
    answered.contains(&Untaken::NoMore)
        && !answered
            .iter()
            .any(|untaken| matches!(untaken, Untaken::Refused(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answers of c1, c2, …: `-` for none, `0` for no data, or a term. The term is followed by
    /// the number of the leader, and by `!` if that member knows the one that asks.
    fn answers(of: &[&str]) -> Vec<(NodeId, Answer)> {
        let node = |i: &str| NodeId::new(&format!("c{i}")).unwrap();
        let read = |text: &str| match text {
            "-" => Answer::Away,
            "0" => Answer::None,
            _ => {
                let (numbers, known) = (text.trim_end_matches('!'), text.ends_with('!'));
                let (term, leader) = numbers.split_once('/').unwrap();
                let leader = (!leader.is_empty()).then(|| node(leader));
                Answer::Begun(Standing {
                    term: term.parse().unwrap(),
                    leader,
                    known,
                })
            }
        };
        (1..)
            .zip(of)
            .map(|(i, text)| (node(&i.to_string()), read(text)))
            .collect()
    }

    fn check(memory: Memory, of: &[&str], expected: &str) {
        let said = match decide(memory, &answers(of)) {
            Next::Begin => "begin".to_owned(),
            Next::Wait(reason) => format!("wait: {reason}"),
            Next::Join { leader, newest } => format!("join {leader} {newest}"),
        };
        assert!(
            said.starts_with(expected),
            "{of:?}: {said}, expected {expected}"
        );
    }

    #[test]
    fn a_group_starts_when_all_members_answer_and_none_has_data() {
        check(Memory::None, &["0", "0"], "begin");
        check(Memory::Joining, &["0", "0"], "wait: no member has any data");
        // Two members that were replaced at the same time do not start without the third, which has
        // all the data.
        check(Memory::None, &["-", "0"], "wait: c1 does not answer");
        check(
            Memory::None,
            &["-", "-", "0", "-"],
            "wait: c1, c2, c4 does not answer",
        );
        check(Memory::None, &["5/!", "0"], "wait: the group has no leader");
    }

    #[test]
    fn a_member_that_is_behind_starts_with_its_own_data_if_no_other_has_more() {
        let refused = || Untaken::Refused("it is being sent to another member".into());
        assert!(has_all(&[Untaken::NoMore, Untaken::Waits]));
        assert!(
            !has_all(&[Untaken::NoMore, refused()]) && !has_all(&[Untaken::Waits]) && !has_all(&[])
        );
    }

    #[test]
    fn a_member_that_the_group_has_never_seen_starts() {
        check(Memory::None, &["7/1", "7/1"], "begin");
        check(Memory::None, &["7/1", "-"], "begin");
        check(Memory::None, &["7/1", "7/1!"], "begin");
        check(Memory::None, &["7/2", "-"], "wait: every other member");
        check(Memory::Joining, &["7/1", "7/1"], "join c1 7");
    }

    #[test]
    fn a_member_that_lost_its_data_needs_all_others_and_a_leader() {
        check(Memory::None, &["7/1!", "7/1!"], "join c1 7");
        check(Memory::None, &["7/1!", "7/1"], "join c1 7");
        check(
            Memory::None,
            &["7/1!", "-"],
            "wait: every other member must answer, and c2 does not",
        );
        check(
            Memory::None,
            &["7/!", "7/!"],
            "wait: the group has no leader",
        );
        check(
            Memory::None,
            &["8/!", "7/1!"],
            "wait: the group has no leader",
        );
        check(
            Memory::None,
            &["7/1!", "8/1!"],
            "wait: the group has no leader",
        );
        check(Memory::None, &["7/1", "8/2!"], "join c2 8");
        check(Memory::None, &["7/1!", "7/1!", "0", "7/1!"], "join c1 7");
    }
}
