//! `[quic]`: where other nodes reach this controller.

use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::Deserialize;

/// The UDP socket for controllers and agents.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Quic {
    /// Address and port, such as `0.0.0.0:7400`.
    pub listen: SocketAddr,
}
