//! Builds the admin API's responses from the state, the agents' reports and Raft's leadership. Pure.

mod agents;
mod deployments;

use izar_consensus::raft::LeadershipStatus;

pub use agents::{agent, agent_summary};
pub use deployments::{deployment, draft_name, has_four_bit_format, model, replica, rounding};

/// A node's role in its Raft group.
pub fn raft_role(leadership: &LeadershipStatus) -> &'static str {
    match (&leadership.leader, leadership.is_leader) {
        (_, true) => "leader",
        (Some(_), false) => "follower",
        (None, false) => "alone",
    }
}

#[cfg(test)]
mod tests {
    use izar_common::id::NodeId;

    use super::*;

    #[test]
    fn a_node_without_a_leader_is_alone() {
        let node = NodeId::new("c1").unwrap();
        let of = |leader, is_leader| {
            raft_role(&LeadershipStatus {
                leader,
                is_leader,
                ..LeadershipStatus::default()
            })
        };
        assert_eq!(of(Some(node.clone()), true), "leader");
        assert_eq!(of(Some(node), false), "follower");
        assert_eq!(of(None, false), "alone");
    }
}
