//! `[guards.NAME]`: a guardrail service that checks the texts of projects.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use http::Uri;
use schemars::JsonSchema;
use serde::Deserialize;

/// Where LiteLLM's generic guardrail API expects a service.
const GUARDRAIL_API_PATH: &str = "/beta/litellm_basic_guardrail_api";

/// The longest name. It is part of each record.
const MAX_GUARD_NAME_BYTES: usize = 32;

/// `[guards.NAME]` in the configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "GuardSettings")]
pub struct Settings {
    /// The service's address. `/beta/litellm_basic_guardrail_api` is added unless it ends with that.
    pub url: String,
    /// A file with the service's own key, which is sent as `x-api-key`. Default: none.
    #[schemars(extend("format" = "path"))]
    pub api_key_file: Option<PathBuf>,
    /// Certificates of the CAs that may vouch for the service. Default: Debian's bundle.
    #[serde(default = "crate::system_ca")]
    #[schemars(extend("format" = "path"))]
    pub ca: PathBuf,
    /// How long a verdict may take, from 1 to 120000. Default 10000.
    #[serde(default = "default_timeout_ms")]
    pub timeout_ms: u64,
    /// How many checks of one project this controller sends at once, from 1 to 1024. Default 32.
    #[serde(default = "default_concurrent")]
    pub concurrent: u32,
    /// Allows `http://` for a service on another host, so prompts travel unencrypted. Default: false.
    #[serde(default)]
    pub allow_http: bool,
    /// A table that is sent as `additional_provider_specific_params`. Default: empty.
    #[serde(default)]
    pub parameters: serde_json::Map<String, serde_json::Value>,
}

fn default_timeout_ms() -> u64 {
    10_000
}

fn default_concurrent() -> u32 {
    32
}

pub(crate) fn check(guards: &BTreeMap<String, Settings>) -> anyhow::Result<()> {
    guards.iter().try_for_each(|(name, settings)| {
        settings
            .check(name)
            .with_context(|| format!("guards.{name}"))
    })
}

impl Settings {
    /// Where checks are sent.
    pub fn endpoint(&self) -> anyhow::Result<Uri> {
        ensure!(
            !self.url.contains(['@', '?', '#']),
            "url must have no user, query or fragment; put a key into api_key_file"
        );
        let base = self
            .url
            .trim_end_matches('/')
            .trim_end_matches(GUARDRAIL_API_PATH);
        let uri: Uri = format!("{base}{GUARDRAIL_API_PATH}")
            .parse()
            .context("url is not valid")?;
        let is_local = matches!(uri.host(), Some("localhost" | "127.0.0.1" | "[::1]"));
        match uri.scheme_str() {
            Some("https") => Ok(uri),
            Some("http") if is_local || self.allow_http => Ok(uri),
            _ => bail!(
                "url must begin with https://, unless its host is localhost or allow_http is set"
            ),
        }
    }

    pub(crate) fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.api_key_file.iter_mut().chain([&mut self.ca])
    }

    fn check(&self, name: &str) -> anyhow::Result<()> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        ensure!(
            (1..=MAX_GUARD_NAME_BYTES).contains(&name.len()) && name.chars().all(is_plain),
            "a name has 1 to {MAX_GUARD_NAME_BYTES} ASCII letters, digits, `-` and `_`"
        );
        ensure!(
            (1..=120_000).contains(&self.timeout_ms),
            "timeout_ms must be from 1 to 120000"
        );
        ensure!(
            (1..=1024).contains(&self.concurrent),
            "concurrent must be from 1 to 1024"
        );
        self.endpoint().map(drop)
    }
}
