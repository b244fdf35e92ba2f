//! `[api]`: the listeners for users, and which web pages may call them.

pub mod proxies;

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use izar_common::id::Hash;
use schemars::JsonSchema;
use serde::Deserialize;

/// The API for users.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Api {
    /// HTTPS, TLS 1.3 only. Port 0 picks a free one (see `endpoints.json` in the data directory).
    pub listen: SocketAddr,
    /// Certificate chain for clients. It may come from another CA than the cluster's.
    #[schemars(extend("format" = "path"))]
    pub cert: PathBuf,
    /// Key of that certificate. Default: the systemd credential `api.key`.
    #[serde(default = "Api::default_key")]
    #[schemars(extend("format" = "path"))]
    pub key: PathBuf,
    /// Plain HTTP for programs on this machine. Must be a loopback address. Default: none.
    #[serde(default)]
    pub plaintext_listen: Option<SocketAddr>,
    #[serde(default)]
    pub trusted_proxies: proxies::TrustedProxies,
    /// Origins of web pages that may call the API from a browser, such as
    /// `https://app.example.org`, or `*` for any. Default: none.
    #[serde(default)]
    pub allowed_origins: Vec<String>,
    /// SHA-256 of the bearer token for `/metrics`, in hexadecimal digits. (The configuration
    /// contains no secrets.) Default: `/metrics` is disabled, and only `izar metrics` shows the
    /// metrics.
    #[serde(default)]
    pub metrics_token_sha256: Option<Hash>,
}

impl Api {
    fn default_key() -> PathBuf {
        "credential:api.key".into()
    }

    pub(crate) fn check_listeners(&self) -> anyhow::Result<()> {
        if let Some(address) = self.plaintext_listen {
            ensure!(
                address.ip().is_loopback(),
                "api.plaintext_listen: {address} is not a loopback address"
            );
        }
        self.trusted_proxies.check()
    }

    pub(crate) fn check_origins(&self) -> anyhow::Result<()> {
        for origin in &self.allowed_origins {
            check_origin(origin).context("api.allowed_origins")?;
        }
        Ok(())
    }
}

/// Accepts `*`, or an origin as a browser sends it.
pub(crate) fn check_origin(origin: &str) -> anyhow::Result<()> {
    let host = origin
        .strip_prefix("https://")
        .or_else(|| origin.strip_prefix("http://"));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
    ensure!(
        origin == "*" || host.is_some_and(|host| !host.is_empty() && host.chars().all(is_plain)),
        "`{origin}` is not a valid origin; write it as browsers do, like `https://app.example.org`"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_must_be_written_as_browsers_send_them() {
        for good in [
            "*",
            "https://app.example.org",
            "http://localhost:5173",
            "https://[::1]:8443",
        ] {
            assert!(check_origin(good).is_ok(), "{good}");
        }
        for bad in [
            "app.example.org",
            "https://",
            "https://app.example.org/",
            "https://*.example.org",
            "null",
            "",
        ] {
            assert!(
                check_origin(bad)
                    .unwrap_err()
                    .to_string()
                    .contains("is not a valid origin"),
                "{bad}"
            );
        }
    }
}
