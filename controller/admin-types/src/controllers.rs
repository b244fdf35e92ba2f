//! The controllers of a site, and the progress of membership changes.

use std::net::SocketAddr;

use izar_common::id::NodeId;
pub use izar_state::cluster::members::{Addresses, RaftMemberStage};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `GET /v1/controllers`, and the answer to each change. Listing also works without a quorum.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ControllerList {
    /// The controller that answers.
    pub node: NodeId,
    pub leader: Option<NodeId>,
    /// Whether `members` in its configuration file differs from this list.
    pub file_differs: bool,
    pub controllers: Vec<ControllerView>,
}

/// One controller.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ControllerView {
    pub node: NodeId,
    /// Its number in Raft.
    pub id: u64,
    pub address: SocketAddr,
    pub partner_address: Option<SocketAddr>,
    pub stage: RaftMemberStage,
    /// Whether the answering controller is connected to it.
    pub connected: bool,
}
