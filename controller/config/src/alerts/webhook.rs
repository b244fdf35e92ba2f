//! `[alerts.webhooks.NAME]`: a webhook or a chat bot.

use std::path::PathBuf;

use serde::Deserialize;

/// `[alerts.webhooks.NAME]` in the configuration.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// `json` (default), `dingtalk`, `wecom` or `feishu`.
    #[serde(default)]
    pub format: Format,
    /// A file with the URL, which often contains a token.
    pub url_file: PathBuf,
    /// A file with the signing secret. Required for `json`, optional for `dingtalk` and `feishu`.
    pub secret_file: Option<PathBuf>,
    /// Certificates of the CAs that may vouch for the server. Default: Debian's bundle.
    #[serde(default = "crate::system_ca")]
    pub ca: PathBuf,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    #[default]
    Json,
    Dingtalk,
    Wecom,
    Feishu,
}
