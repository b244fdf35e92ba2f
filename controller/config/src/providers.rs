//! `[providers.NAME]`: a hosted service with OpenAI's API for chats.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use izar_common::id::{DeploymentId, NodeId};
use schemars::JsonSchema;
use serde::Deserialize;

/// The value of `proxy` that ignores the environment's.
pub const PROXY_DISABLED_VALUE: &str = "none";

/// `[providers.NAME]` in the configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ProviderSettings")]
pub struct Settings {
    /// The part before `/chat/completions`, such as `https://api.deepseek.com`. Beyond loopback, `http://` needs `allow_http`.
    pub url: String,
    /// Its dialect: `deepseek`, `bailian`, `volcengine`, `siliconflow`, `azure`, `openai`, or `vllm` (also for SGLang and llama.cpp).
    pub flavor: ProviderFlavor,
    /// The models that routes may use, as the provider names them.
    pub models: Vec<String>,
    /// A file with the API key. Default: none is sent.
    #[schemars(extend("format" = "path"))]
    pub secret_file: Option<PathBuf>,
    /// Certificates of the CAs that may vouch for the provider. Default: Debian's bundle.
    #[serde(default = "crate::system_ca")]
    #[schemars(extend("format" = "path"))]
    pub ca: PathBuf,
    /// The context length that lists of models show, and that limits retrieved passages and shortened conversations. Default 65,536.
    #[serde(default = "default::<65_536>")]
    pub context: u32,
    /// The longest answer that is asked for, from 1 to 1,000,000. Default 8,192.
    #[serde(default = "default::<8_192>")]
    pub max_answer_tokens: u32,
    /// How long it may send no part of an answer, from 100 to 1,800,000. Keep-alives do not count. Default 120,000.
    #[serde(default = "default::<120_000>")]
    pub silence_ms: u32,
    /// Whether answers are asked for as streams. With false, each arrives whole, and must do so within `silence_ms`. Default: true.
    #[serde(default = "default_on")]
    pub stream: bool,
    /// Whether an answer fails if the provider reports far fewer prompt tokens than were sent. Turn it off only for a server whose counts are wrong. Default: true.
    #[serde(default = "default_on")]
    pub detect_truncation: bool,
    /// Whether its models read images. Default: false.
    #[serde(default)]
    pub images: bool,
    /// The tokens that an image reserves, from 1 to 1,000,000. An estimate counts a quarter of them. Default 4,096.
    #[serde(default = "default::<4_096>")]
    pub image_tokens: u32,
    /// Allows `http://` to another host, so that prompts, answers and the key cross the network unencrypted. Default: false.
    #[serde(default)]
    pub allow_http: bool,
    /// How often this controller sends each model a short fixed question, from 1 to 86,400. Default: never.
    pub probe_interval_s: Option<u32>,
    /// An HTTP proxy for this provider alone, such as `http://proxy.example:3128`, or `none`. Default: the environment's, for `https://`.
    pub proxy: Option<String>,
    /// The user for the proxy's basic authentication. Default: none.
    pub proxy_user: Option<String>,
    /// A file with that user's password. Default: none.
    #[schemars(extend("format" = "path"))]
    pub proxy_password_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ProviderFlavor {
    Deepseek,
    Openai,
    Vllm,
    Bailian,
    Volcengine,
    Siliconflow,
    Azure,
}

fn default<const N: u32>() -> u32 {
    N
}

fn default_on() -> bool {
    true
}

impl Settings {
    /// Errors do not repeat the URL, because a wrong one may contain a secret.
    pub(crate) fn check(&self, name: &str) -> anyhow::Result<()> {
        // It becomes a part of URLs and of models' names, so the rules for nodes' names apply.
        NodeId::new(name)?;
        ensure!(
            !self.url.contains(['@', '?', '#']),
            "url: it must have no user, password or query; put the key into secret_file"
        );
        ensure!(
            !self
                .url
                .trim_end_matches('/')
                .ends_with("/chat/completions"),
            "url: leave out /chat/completions"
        );
        self.check_proxy()?;
        ensure!(!self.models.is_empty(), "models: name at least one");
        let mut names = Vec::new();
        for model in &self.models {
            let name = model_name(name, model).context("models")?;
            ensure!(!names.contains(&name), "models: two are called {name}");
            names.push(name);
        }
        for (key, value, min, max) in [
            ("context", self.context, 256, 100_000_000),
            ("max_answer_tokens", self.max_answer_tokens, 1, 1_000_000),
            ("silence_ms", self.silence_ms, 100, 1_800_000),
            ("image_tokens", self.image_tokens, 1, 1_000_000),
            (
                "probe_interval_s",
                self.probe_interval_s.unwrap_or(1),
                1,
                86_400,
            ),
        ] {
            ensure!(
                (min..=max).contains(&value),
                "{key}: {value} is not from {min} to {max}"
            );
        }
        Ok(())
    }

    fn check_proxy(&self) -> anyhow::Result<()> {
        let proxy = self
            .proxy
            .as_deref()
            .filter(|proxy| *proxy != PROXY_DISABLED_VALUE);
        ensure!(
            proxy.is_none_or(|url| !url.contains('@')),
            "proxy: it must have no user or password; use proxy_user and proxy_password_file"
        );
        ensure!(
            proxy.is_none_or(|url| url.starts_with("http://") || url.starts_with("https://")),
            "proxy: it must begin with http:// or https://, or be `{PROXY_DISABLED_VALUE}`"
        );
        ensure!(
            self.proxy_user.is_some() == self.proxy_password_file.is_some(),
            "proxy_user and proxy_password_file: set both or neither"
        );
        ensure!(
            proxy.is_some() || self.proxy_user.is_none(),
            "proxy_user: it needs proxy"
        );
        Ok(())
    }
}

/// What routes, answers and records call a provider's model.
pub fn model_name(provider: &str, model: &str) -> anyhow::Result<DeploymentId> {
    let model = model.replace([':', '@'], "-");
    Ok(DeploymentId::new(&format!("{provider}/{model}"))?)
}
