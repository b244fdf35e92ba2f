//! `[audit.syslog]`: the server that receives audit records.

use std::path::PathBuf;

use izar_common::tls;
use schemars::JsonSchema;
use serde::Deserialize;

/// The `syslog` field of the `[audit]` table.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "AuditSyslogSettings")]
pub struct Settings {
    /// The server's name or address.
    pub host: String,
    /// Its TCP port.
    pub port: u16,
    /// The CAs that may have issued the server's certificate. Default: plain TCP without TLS.
    #[schemars(extend("format" = "path"))]
    pub ca: Option<PathBuf>,
    /// `json` (default) or `cef`.
    #[serde(default)]
    pub format: SyslogPayloadFormat,
    /// `octet-counting` (default) or `newline`.
    #[serde(default)]
    pub framing: SyslogFraming,
    /// The oldest version of TLS, if `ca` is set: "1.2" or "1.3". Default: "1.3".
    #[serde(default)]
    pub min_tls: tls::MinTlsVersion,
}

/// How the server finds the end of a message.
#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SyslogFraming {
    /// Its length comes first.
    #[default]
    OctetCounting,
    /// A line feed follows it.
    Newline,
}

#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SyslogPayloadFormat {
    #[default]
    Json,
    Cef,
}
