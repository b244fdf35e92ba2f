//! Administrative acts: who changed what, and how it was before and after.

use std::net::IpAddr;

use izar_common::id::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A kind of administrative work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Models, agents, GPUs, drains and backups.
    System,
    /// Tenants, projects, keys, word lists, certificates and erasure.
    Security,
    /// The audit trail and its legal holds.
    Audit,
}

/// A call of the admin API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// Such as `unix:alice (1000)` or `oidc:alice (SUBJECT)`.
    pub actor: String,
    /// The method and the path.
    pub request: String,
}

/// The record of a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Act {
    #[serde(flatten)]
    pub call: Call,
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

impl Role {
    pub const ALL: [Self; 3] = [Self::System, Self::Security, Self::Audit];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::Security => "security",
            Self::Audit => "audit",
        }
    }
}
