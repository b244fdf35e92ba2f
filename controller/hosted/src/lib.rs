//! Calls hosted models through OpenAI's API for chats: `body` writes the request, `call` sends it, and `events` parses
//! the answer.
//!
//! What may leave the site is decided by `izar-inference`. A provider's own error texts go nowhere, because they
//! can quote the prompt or the secret. Uses `izar-cluster` for the rules of outgoing calls.
#![forbid(unsafe_code)]

pub mod body;
mod call;
pub mod estimate;
pub mod events;
pub mod flavor;
mod health;
pub mod losses;
mod probe;
mod refusal;
pub mod schema;
mod thinking;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, anyhow, bail};
use hyper::Uri;
use hyper::header::HeaderValue;
use izar_cluster::outbound;
use izar_common::id::DeploymentId;
use izar_config::providers::{PROXY_DISABLED_VALUE, Settings, model_name};
use izar_http::{ClientConnector, ConnectionRoute, HttpProxy};

pub use call::ProviderCall;
use flavor::ProviderRequestQuirks;
use health::HostedModelHealth;

/// The hosted models in this controller's settings, by their names in routes.
#[derive(Clone, Default)]
pub struct HostedModelRegistry(BTreeMap<DeploymentId, Arc<HostedModel>>);

/// One model of a provider.
pub struct HostedModel {
    pub name: DeploymentId,
    pub provider: String,
    pub settings: Settings,
    pub rules: ProviderRequestQuirks,
    /// The provider's name for the model.
    provider_model_id: String,
    uri: Uri,
    authorization: Option<HeaderValue>,
    client: izar_http::HttpClient,
    health: Mutex<HostedModelHealth>,
}

/// Why there is no whole answer. Each text continues a sentence that begins with the provider.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    #[error(
        "cannot be reached through its proxy: {0}; an operator must check proxy, proxy_user and proxy_password_file"
    )]
    Proxy(String),
    #[error("cannot be reached: {0}; an operator must check its certificate and ca")]
    Certificate(String),
    #[error("closed the connection without an answer: {0}")]
    ConnectionClosed(String),
    #[error("does not accept Izar's key; an operator must correct its secret_file")]
    WrongKey,
    #[error("does not know the path or the model; an operator must correct its url or models")]
    UnknownModel,
    #[error("says that the account is unpaid, or its balance is used up")]
    Unpaid,
    /// With the wait in seconds.
    #[error("is at its rate limit; retry in {0} s")]
    RateLimited(u32),
    #[error("refused the prompt, because its content filter blocks it; rephrase it")]
    Filtered,
    #[error("answered with status {}: {}", .0, explain_status(*.0))]
    Status(u16),
    #[error("refused the request, because it exceeds the model's maximum context length")]
    ContextTooLong,
    /// With the field that its refusal names.
    #[error("refused {} as invalid", .0.map_or("the request".into(), |field| format!("`{field}`")))]
    Invalid(Option<&'static str>),
    #[error("sent no part of the answer for {0} ms")]
    IdleTimeout(u32),
    #[error(transparent)]
    Stream(#[from] events::Error),
}

impl HostedModelRegistry {
    /// Reads the secrets and certificates. It connects to nothing.
    pub fn new(providers: &BTreeMap<String, Settings>) -> anyhow::Result<Self> {
        let mut models = BTreeMap::new();
        for (provider, settings) in providers {
            for id in &settings.models {
                let model = HostedModel::new(provider, id, settings)
                    .with_context(|| format!("providers.{provider}"))?;
                models.insert(model.name.clone(), Arc::new(model));
            }
        }
        Ok(Self(models))
    }

    pub fn get(&self, name: &DeploymentId) -> Option<&Arc<HostedModel>> {
        self.0.get(name)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<HostedModel>> {
        self.0.values()
    }

    /// The providers that have a model which fails its probe, each with a message about that.
    pub fn failing_providers(&self) -> Vec<(String, String)> {
        let failing = self.iter().filter_map(|model| {
            let cause = model.last_probe()?.err()?;
            let message = format!(
                "the hosted model {} fails its probe: the provider {cause}",
                model.name
            );
            Some((model.provider.clone(), message))
        });
        BTreeMap::from_iter(failing).into_iter().collect()
    }
}

impl HostedModel {
    fn new(provider: &str, id: &str, settings: &Settings) -> anyhow::Result<Self> {
        let url = format!("{}/chat/completions", settings.url.trim_end_matches('/'));
        let rules = ProviderRequestQuirks::for_flavor(settings.flavor);
        let authorization = settings.secret_file.as_deref().map(|file| {
            let secret = read_secret(file).context("secret_file")?;
            authorization_value(rules.key_prefix, &secret)
        });
        Ok(Self {
            name: model_name(provider, id)?,
            provider: provider.to_owned(),
            settings: settings.clone(),
            provider_model_id: id.to_owned(),
            client: izar_http::HttpClient::pooled(build_connector(&url, settings)?),
            rules,
            health: Mutex::default(),
            uri: url.parse()?,
            authorization: authorization.transpose()?,
        })
    }

    /// The host that gets its requests.
    pub fn host(&self) -> &str {
        self.uri.host().unwrap_or_default()
    }

    /// The model's input modalities, for lists of models.
    pub fn modalities(&self) -> &'static [&'static str] {
        if self.settings.images {
            &["text", "image"]
        } else {
            &["text"]
        }
    }

    fn health(&self) -> MutexGuard<'_, HostedModelHealth> {
        self.health
            .lock()
            .expect("no code panics while it holds this lock")
    }
}

fn authorization_value(prefix: &str, secret: &str) -> anyhow::Result<HeaderValue> {
    // As text, a header value must be ASCII.
    let bytes = format!("{prefix}{}", secret.trim()).into_bytes();
    let mut value = HeaderValue::try_from(bytes).context("secret_file must have one line")?;
    value.set_sensitive(true);
    Ok(value)
}

fn build_connector(url: &str, settings: &Settings) -> anyhow::Result<ClientConnector> {
    let is_plain = url.starts_with("http://");
    let mut connector = match outbound::connector(url, &settings.ca) {
        Err(_) if is_plain && settings.allow_http => {
            ClientConnector::new(ConnectionRoute::Direct, None)
        }
        Err(error) if is_plain => bail!("{error}, or allow_http is set"),
        connector => connector?,
    };
    match settings.proxy.as_deref() {
        None => {}
        Some(PROXY_DISABLED_VALUE) => connector.route = ConnectionRoute::Direct,
        Some(address) => {
            // Behind a proxy on another host, even `localhost` is across the network.
            if is_plain && !settings.allow_http && !is_loopback(address) {
                bail!("proxy: with a url that begins with http://, it needs allow_http");
            }
            let mut proxy = HttpProxy::new(address).context("proxy")?;
            if let (Some(user), Some(file)) = (&settings.proxy_user, &settings.proxy_password_file)
            {
                proxy =
                    proxy.with_password(user, &read_secret(file).context("proxy_password_file")?);
            }
            if is_plain && address.starts_with("https://") {
                connector.tls = Some(outbound::load_tls(&settings.ca)?);
            }
            connector.route = ConnectionRoute::Proxy(proxy);
        }
    }
    Ok(connector)
}

fn is_loopback(url: &str) -> bool {
    url.parse::<Uri>()
        .is_ok_and(|uri| matches!(uri.host(), Some("localhost" | "127.0.0.1" | "[::1]")))
}

/// Errors leave out the path, because it may be the secret itself, written there by mistake.
fn read_secret(file: &Path) -> anyhow::Result<String> {
    let secret = outbound::read_secret(file).map_err(|error| anyhow!("{}", error.root_cause()))?;
    Ok(secret.trim_start_matches('\u{feff}').to_owned())
}

fn explain_status(status: u16) -> &'static str {
    match status {
        300..=399 => "Izar follows no redirect; an operator must correct its url",
        503 => "it is overloaded",
        _ => "it has failed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_any_one_line() {
        let value = authorization_value("Bearer ", "密钥 ").unwrap();
        assert_eq!(value, "Bearer 密钥");
        assert!(value.is_sensitive());
        assert!(authorization_value("Bearer ", "two\nlines").is_err());
    }
}
