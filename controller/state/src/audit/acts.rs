//! Administrative acts: who changed what, and how it was before and after.

use std::net::IpAddr;

use izar_common::id::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A call of the admin API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AdminCallActorAndRequest {
    /// Such as `unix:alice (1000)` or `oidc:alice (SUBJECT)`.
    pub actor: String,
    /// The method and the path.
    pub request: String,
}

/// The record of a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AdminCallAuditRecord {
    #[serde(flatten)]
    pub call: AdminCallActorAndRequest,
    /// The controller that took the call.
    pub node: NodeId,
    /// Null if the thing did not exist.
    pub before: Value,
    pub after: Value,
    /// Why it had no effect.
    pub refused: Option<String>,
    /// Where the call came from; absent for the admin socket, and below feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
}
