//! Decides from the other members' statuses how a member without the state starts. Pure.

use izar_common::id::NodeId;

use crate::raft::DataDirStatus;

/// What a started member knows about the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRaftStatus {
    /// The newest term that it knows.
    pub term: u64,
    pub leader: Option<NodeId>,
    /// Whether the querying member must install a snapshot: the peer's state contains a batch from it, the site is not
    /// in its first life, or the membership has changed.
    pub requires_snapshot: bool,
}

/// The result of querying another member's status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerStatusResponse {
    Started(PeerRaftStatus),
    /// It has no data either.
    NoData,
    /// It did not respond.
    Unreachable,
}

/// What a member without data does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RejoinDecision {
    /// Start with an empty log.
    StartEmpty,
    /// Query again later, for this reason.
    Wait(String),
    /// Install the leader's snapshot. `newest_term` is the newest term in which this member can have voted.
    InstallSnapshot { leader: NodeId, newest_term: u64 },
}

/// Why a lagging member did not install a peer's snapshot.
#[derive(Debug, PartialEq, Eq)]
pub enum SnapshotFetchFailure {
    /// The snapshot contains nothing that is missing here.
    NotNewer,
    /// The peer is waiting for a snapshot as well.
    PeerAlsoLagging,
    Refused(String),
}

pub fn decide_rejoin(
    dir_status: DataDirStatus,
    responses: &[(NodeId, PeerStatusResponse)],
) -> RejoinDecision {
    let started_peers = responses
        .iter()
        .filter_map(|(node, response)| match response {
            PeerStatusResponse::Started(status) => Some((node, status)),
            _ => None,
        });
    let unreachable_peers: Vec<&str> = responses
        .iter()
        .filter(|(_, a)| *a == PeerStatusResponse::Unreachable)
        .map(|(node, _)| node.as_str())
        .collect();
    let unreachable_peers = unreachable_peers.join(", ");
    let Some((_, newest_status)) = started_peers.clone().max_by_key(|(_, status)| status.term)
    else {
        return match unreachable_peers.as_str() {
            "" if dir_status == DataDirStatus::Empty => RejoinDecision::StartEmpty,
            "" => RejoinDecision::Wait("no member has any data".into()),
            unreachable_peers => RejoinDecision::Wait(format!(
                "{unreachable_peers} does not answer, and may have the group's data"
            )),
        };
    };
    // Only the leader itself is sure to know every member that ever took part.
    let is_current_leader = |(node, status): &(&NodeId, &PeerRaftStatus)| {
        status.term == newest_status.term && status.leader.as_ref() == Some(*node)
    };
    let leader_status = started_peers.clone().find(is_current_leader);
    if dir_status == DataDirStatus::Empty
        && leader_status.is_some_and(|(_, status)| !status.requires_snapshot)
    {
        return RejoinDecision::StartEmpty;
    }
    if !unreachable_peers.is_empty() {
        return RejoinDecision::Wait(format!(
            "every other member must answer, and {unreachable_peers} does not"
        ));
    }
    let Some((leader, _)) = leader_status else {
        return RejoinDecision::Wait("the group has no leader".into());
    };
    RejoinDecision::InstallSnapshot {
        leader: leader.clone(),
        newest_term: newest_status.term,
    }
}

/// Whether a lagging member already has everything that the responding members have.
pub fn is_up_to_date(failures: &[SnapshotFetchFailure]) -> bool {
    failures.contains(&SnapshotFetchFailure::NotNewer)
        && !failures
            .iter()
            .any(|failure| matches!(failure, SnapshotFetchFailure::Refused(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answers of c1, c2, …: `-` for none, `0` for no data, or a term. The term is followed by
    /// the number of the leader, and by `!` if that member knows the one that asks.
    fn answers(of: &[&str]) -> Vec<(NodeId, PeerStatusResponse)> {
        let node = |i: &str| NodeId::new(&format!("c{i}")).unwrap();
        let read = |text: &str| match text {
            "-" => PeerStatusResponse::Unreachable,
            "0" => PeerStatusResponse::NoData,
            _ => {
                let numbers = text.trim_end_matches('!');
                let requires_snapshot = text.ends_with('!');
                let (term, leader) = numbers.split_once('/').unwrap();
                let leader = (!leader.is_empty()).then(|| node(leader));
                PeerStatusResponse::Started(PeerRaftStatus {
                    term: term.parse().unwrap(),
                    leader,
                    requires_snapshot,
                })
            }
        };
        (1..)
            .zip(of)
            .map(|(i, text)| (node(&i.to_string()), read(text)))
            .collect()
    }

    fn check(dir_status: DataDirStatus, of: &[&str], expected: &str) {
        let said = match decide_rejoin(dir_status, &answers(of)) {
            RejoinDecision::StartEmpty => "begin".to_owned(),
            RejoinDecision::Wait(reason) => format!("wait: {reason}"),
            RejoinDecision::InstallSnapshot {
                leader,
                newest_term,
            } => format!("join {leader} {newest_term}"),
        };
        assert!(
            said.starts_with(expected),
            "{of:?}: {said}, expected {expected}"
        );
    }

    #[test]
    fn a_group_starts_when_all_members_answer_and_none_has_data() {
        check(DataDirStatus::Empty, &["0", "0"], "begin");
        check(
            DataDirStatus::JoinInterrupted,
            &["0", "0"],
            "wait: no member has any data",
        );
        // Two members that were replaced at the same time do not start without the third, which has
        // all the data.
        check(
            DataDirStatus::Empty,
            &["-", "0"],
            "wait: c1 does not answer",
        );
        check(
            DataDirStatus::Empty,
            &["-", "-", "0", "-"],
            "wait: c1, c2, c4 does not answer",
        );
        check(
            DataDirStatus::Empty,
            &["5/!", "0"],
            "wait: the group has no leader",
        );
    }

    #[test]
    fn a_member_that_is_behind_starts_with_its_own_data_if_no_other_has_more() {
        let refused = || SnapshotFetchFailure::Refused("it is being sent to another member".into());
        assert!(is_up_to_date(&[
            SnapshotFetchFailure::NotNewer,
            SnapshotFetchFailure::PeerAlsoLagging
        ]));
        assert!(
            !is_up_to_date(&[SnapshotFetchFailure::NotNewer, refused()])
                && !is_up_to_date(&[SnapshotFetchFailure::PeerAlsoLagging])
                && !is_up_to_date(&[])
        );
    }

    #[test]
    fn a_member_that_the_group_has_never_seen_starts() {
        check(DataDirStatus::Empty, &["7/1", "7/1"], "begin");
        check(DataDirStatus::Empty, &["7/1", "-"], "begin");
        check(DataDirStatus::Empty, &["7/1", "7/1!"], "begin");
        check(
            DataDirStatus::Empty,
            &["7/2", "-"],
            "wait: every other member",
        );
        check(DataDirStatus::JoinInterrupted, &["7/1", "7/1"], "join c1 7");
    }

    #[test]
    fn a_member_that_lost_its_data_needs_all_others_and_a_leader() {
        check(DataDirStatus::Empty, &["7/1!", "7/1!"], "join c1 7");
        check(DataDirStatus::Empty, &["7/1!", "7/1"], "join c1 7");
        check(
            DataDirStatus::Empty,
            &["7/1!", "-"],
            "wait: every other member must answer, and c2 does not",
        );
        check(
            DataDirStatus::Empty,
            &["7/!", "7/!"],
            "wait: the group has no leader",
        );
        check(
            DataDirStatus::Empty,
            &["8/!", "7/1!"],
            "wait: the group has no leader",
        );
        check(
            DataDirStatus::Empty,
            &["7/1!", "8/1!"],
            "wait: the group has no leader",
        );
        check(DataDirStatus::Empty, &["7/1", "8/2!"], "join c2 8");
        check(
            DataDirStatus::Empty,
            &["7/1!", "7/1!", "0", "7/1!"],
            "join c1 7",
        );
    }
}
