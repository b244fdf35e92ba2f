//! `[[members]]`: the controllers that a site starts with.

use std::net::SocketAddr;

use anyhow::ensure;
use izar_common::id::NodeId;
use schemars::JsonSchema;
use serde::Deserialize;

/// A controller that votes in the Raft group.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its number in the Raft group, from 1. Never reuse a number.
    pub id: u64,
    /// Its name.
    pub node: NodeId,
    /// Address of its QUIC socket, as seen from the other nodes.
    pub address: SocketAddr,
}

/// Checks that the members are distinct, and that `this_node` is one of them.
pub(crate) fn check(members: &[Member], this_node: &NodeId) -> anyhow::Result<()> {
    for (i, a) in members.iter().enumerate() {
        ensure!(a.id > 0, "members: {} has id 0, but ids start at 1", a.node);
        for b in &members[..i] {
            ensure!(
                a.id != b.id,
                "members: {} and {} have the same id {}",
                b.node,
                a.node,
                a.id
            );
            ensure!(a.node != b.node, "members: {} is listed twice", a.node);
            ensure!(
                a.address != b.address,
                "members: {} and {} have the same address",
                b.node,
                a.node
            );
        }
    }
    ensure!(
        members.iter().any(|member| member.node == *this_node),
        "members: this controller, {this_node}, is missing"
    );
    Ok(())
}
