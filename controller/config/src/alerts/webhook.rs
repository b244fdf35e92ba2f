//! `[alerts.webhooks.NAME]`: a webhook or a chat bot.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Deserialize;

/// `[alerts.webhooks.NAME]` in the configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "AlertWebhookSettings")]
pub struct Settings {
    /// `json` (default), `dingtalk`, `wecom` or `feishu`.
    #[serde(default)]
    pub format: WebhookFormat,
    /// A file with the URL, which often contains a token.
    #[schemars(extend("format" = "path"))]
    pub url_file: PathBuf,
    /// A file with the signing secret. Required for `json`, optional for `dingtalk` and `feishu`.
    #[schemars(extend("format" = "path"))]
    pub secret_file: Option<PathBuf>,
    /// Certificates of the CAs that may vouch for the server. Default: Debian's bundle.
    #[serde(default = "crate::system_ca")]
    #[schemars(extend("format" = "path"))]
    pub ca: PathBuf,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WebhookFormat {
    #[default]
    Json,
    Dingtalk,
    Wecom,
    Feishu,
}
