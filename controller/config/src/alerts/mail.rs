//! `[alerts.mail.NAME]`: a receiver of mail.

use std::path::PathBuf;

use izar_common::tls::MinTlsVersion;
use schemars::JsonSchema;
use serde::Deserialize;

/// `[alerts.mail.NAME]` in the configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "AlertMailSettings")]
pub struct Settings {
    /// The SMTP server, by the name in its certificate.
    pub host: String,
    /// Default: 587, or 465 with `implicit_tls`.
    pub port: Option<u16>,
    /// Whether the connection starts with TLS, instead of STARTTLS. Default: only on port 465.
    pub implicit_tls: Option<bool>,
    /// Certificates of the CAs that may vouch for the server. Default: Debian's bundle.
    #[serde(default = "crate::system_ca")]
    #[schemars(extend("format" = "path"))]
    pub ca: PathBuf,
    /// The oldest version of TLS: "1.2" or "1.3". Default: "1.3".
    #[serde(default)]
    pub min_tls: MinTlsVersion,
    /// The name in `EHLO`. Default: this host's name, followed by the domain of `from` if it has no dot.
    pub hello_name: Option<String>,
    /// Default: no authentication.
    pub user: Option<String>,
    /// A file with the password of `user`.
    #[schemars(extend("format" = "path"))]
    pub password_file: Option<PathBuf>,
    /// The sender, such as `Izar <izar@example.org>`.
    pub from: String,
    /// The recipients.
    pub to: Vec<String>,
}
