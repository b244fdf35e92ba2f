//! `[admin]`: the admin socket, and who has which role.

pub mod oidc;

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Deserialize;

/// The admin API.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Admin {
    /// Path of the Unix socket. If systemd passes a socket, that one is used instead, and its unit
    /// decides who may use it.
    #[schemars(extend("format" = "path"))]
    pub socket: PathBuf,
    /// Group whose members may use the socket, in addition to root and the daemon's own user.
    /// Default: none.
    #[serde(default)]
    pub group: Option<String>,
    /// The Unix groups that have each role. Default: every user of the socket has all roles.
    #[serde(default)]
    pub roles: Option<Groups>,
    /// The provider whose tokens grant access to `/admin/v1` on the API's address. Default: none.
    #[serde(default)]
    pub oidc: Option<oidc::Settings>,
}

/// The group whose members have each role.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Groups {
    /// The group that manages models, agents and backups.
    pub system: String,
    /// The group that manages tenants, projects and keys.
    pub security: String,
    /// The group that reads the audit trail and approves keys.
    pub audit: String,
}
