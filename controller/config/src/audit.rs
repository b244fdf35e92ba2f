//! `[audit]`: how long records are kept, and where they are forwarded.

pub mod syslog;

use anyhow::ensure;
use schemars::JsonSchema;
use serde::Deserialize;

/// Headers with credentials. They name no person, and nobody should have to type one to search.
const CREDENTIAL_HEADERS: [&str; 7] = [
    "authorization",
    "proxy-authorization",
    "cookie",
    "x-api-key",
    "api-key",
    "x-ds-accesskey",
    "x-ds-signature",
];

/// The `[audit]` table of the configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AuditSettings {
    /// How many days to keep records. They are deleted within eight more days. Default 200, at
    /// least 90. Must be the same on all controllers.
    pub retention_days: u64,
    /// With less free space than this, the controller records no new requests. Default: 256, or a
    /// twentieth of a smaller disk.
    pub reserve_mib: Option<u64>,
    /// Where records are sent as they are written. Default: nowhere.
    pub syslog: Option<syslog::Settings>,
    /// A request header that names the end user, such as `X-OpenWebUI-User-Id`. It wins over the fields
    /// of the body. Default: none. Must be the same on all controllers.
    pub user_header: Option<String>,
}

impl Default for AuditSettings {
    fn default() -> Self {
        Self {
            retention_days: 200,
            reserve_mib: None,
            syslog: None,
            user_header: None,
        }
    }
}

impl AuditSettings {
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let days = self.retention_days;
        ensure!(
            (90..=36_500).contains(&days),
            "audit.retention_days: {days} is not in 90..=36500"
        );
        if let Some(syslog) = &self.syslog {
            syslog.check()?;
        }
        if let Some(name) = &self.user_header {
            ensure!(
                name.parse::<http::HeaderName>().is_ok(),
                "audit.user_header: {name:?} is not the name of an HTTP header"
            );
            ensure!(
                !CREDENTIAL_HEADERS
                    .iter()
                    .any(|header| header.eq_ignore_ascii_case(name)),
                "audit.user_header: {name:?} carries credentials; choose a header with the user's name"
            );
        }
        Ok(())
    }
}
