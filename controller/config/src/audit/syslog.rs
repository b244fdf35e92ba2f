//! `[audit.syslog]`: the server that receives audit records.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::ensure;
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
    /// The CAs that may have issued the server's certificate. Another host needs it, or `allow_plaintext`.
    #[schemars(extend("format" = "path"))]
    pub ca: Option<PathBuf>,
    /// Allows plain TCP to another host, so that the audit trail crosses the network unencrypted. Default: false.
    #[serde(default)]
    pub allow_plaintext: bool,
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

impl Settings {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let address = self.host.parse::<IpAddr>();
        let is_local = self.host == "localhost" || address.is_ok_and(|ip| ip.is_loopback());
        ensure!(
            self.ca.is_some() || self.allow_plaintext || is_local,
            "audit.syslog: records would reach {} unencrypted; set ca to use TLS, or allow_plaintext = true",
            self.host
        );
        Ok(())
    }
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

#[cfg(test)]
mod tests {
    use crate::audit::AuditSettings;

    #[test]
    fn another_host_needs_tls_or_consent() {
        let check = |host: &str, more: &str| {
            let text = format!("[syslog]\nhost = \"{host}\"\nport = 514\n{more}");
            let settings: AuditSettings = izar_common::config::parse("test.toml".as_ref(), &text)?;
            settings.check()
        };
        for host in ["siem.example.org", "192.0.2.7", "localhost.example.org"] {
            let refusal = check(host, "").unwrap_err().to_string();
            assert!(refusal.contains("allow_plaintext"), "{refusal}");
            check(host, "ca = \"ca.pem\"").unwrap();
            check(host, "allow_plaintext = true").unwrap();
        }
        for host in ["localhost", "127.0.0.1", "::1"] {
            check(host, "").unwrap();
        }
    }
}
