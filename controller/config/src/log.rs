//! `[log]`: how much the controller logs.

use schemars::JsonSchema;
use serde::Deserialize;

/// Log settings.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LogSettings {
    /// `error`, `warn`, `info` (default), `debug` or `trace`.
    pub level: Option<String>,
}
