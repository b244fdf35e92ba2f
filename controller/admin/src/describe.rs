//! Builds the admin API's answers from the state, the agents' reports and Raft's leadership. Pure.

mod agents;
mod deployments;

use izar_consensus::raft::Leadership;

pub use agents::{agent, agent_summary};
pub use deployments::{deployment, draft_name, model, replica};

/// A node's role in its Raft group.
pub fn role(leadership: &Leadership) -> &'static str {
    match (&leadership.leader, leadership.here) {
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
        let of = |leader, here| {
            role(&Leadership {
                leader,
                here,
                ..Leadership::default()
            })
        };
        assert_eq!(of(Some(node.clone()), true), "leader");
        assert_eq!(of(Some(node), false), "follower");
        assert_eq!(of(None, false), "alone");
    }
}
