//! The public keys (JWKS) of an OpenID Connect provider: fetched regularly, and when a token names a new one.
//!
//! The last set is saved in the data directory, for a restart while the provider is down.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use arc_swap::ArcSwap;
use izar_admin_types::alerts::ExternalServiceKind;
use izar_cluster::outbound::OutboundHttpClient;
use izar_cluster::problems::ProblemRegistry;
use izar_common::durable::{self, NewFileReadAccess};
use izar_common::tasks::spawn_blocking;
use izar_config::admin::oidc::Settings;
use jsonwebtoken::DecodingKey;
use serde_json::Value;
use tokio::sync::{Notify, watch};

use crate::control::error::Error;

/// The time between two fetches, and so how long a key that the provider has withdrawn is still accepted.
const JWKS_REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// How often a provider that has failed is tried.
const JWKS_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time between two fetches, however many unknown keys callers name.
const MIN_JWKS_FETCH_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of one request to the provider.
const OIDC_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The provider's public keys, as this controller last fetched them.
pub struct JwksCache {
    fetcher: JwksFetcher,
    /// JSON Web Keys. Each is parsed when it is needed, because a set may have kinds that we do not know.
    keys: ArcSwap<Vec<Value>>,
    refresh_requested: Notify,
    last_fetch: watch::Sender<JwksFetchOutcome>,
}

struct JwksFetchOutcome {
    began: Instant,
    has_succeeded: bool,
}

#[derive(Clone)]
struct JwksFetcher {
    issuer: String,
    client: OutboundHttpClient,
    saved_keys_path: PathBuf,
}

impl JwksCache {
    pub fn new(settings: &Settings, data_dir: &Path) -> anyhow::Result<Self> {
        let fetcher = JwksFetcher {
            issuer: settings.issuer.clone(),
            client: OutboundHttpClient::new(&settings.ca, OIDC_REQUEST_TIMEOUT)
                .context("admin.oidc.ca")?,
            saved_keys_path: data_dir.join("oidc-keys.json"),
        };
        Ok(Self {
            keys: ArcSwap::from_pointee(fetcher.load_saved().unwrap_or_default()),
            fetcher,
            refresh_requested: Notify::new(),
            last_fetch: watch::Sender::new(JwksFetchOutcome {
                began: Instant::now(),
                has_succeeded: true,
            }),
        })
    }

    /// Finds a key. If it is unknown, waits for the next fetch.
    pub async fn key(&self, id: Option<&str>) -> Result<DecodingKey, Error> {
        if let Some(key) = self.find(id) {
            return Ok(key);
        }
        let requested_at = Instant::now();
        let mut fetched = self.last_fetch.subscribe();
        self.refresh_requested.notify_one();
        let is_current = fetched
            .wait_for(|last| last.began >= requested_at)
            .await
            .is_ok_and(|last| last.has_succeeded);
        self.find(id).ok_or_else(|| {
            if !is_current {
                Error::OidcUnavailable
            } else if id.is_none() {
                Error::Unauthenticated("the token has no `kid`; have the provider add it".into())
            } else {
                Error::Unauthenticated(
                    "the provider does not list the token's signing key; sign in again".into(),
                )
            }
        })
    }

    pub async fn keep_fresh(&self, problems: &ProblemRegistry) {
        loop {
            let began = Instant::now();
            let fetcher = self.fetcher.clone();
            let fetched = spawn_blocking(move || fetcher.fetch()).await;
            let fetched = fetched.unwrap_or_else(|panic| Err(panic.into()));
            let stored = fetched.map(|keys| self.keys.store(Arc::new(keys)));
            self.last_fetch.send_replace(JwksFetchOutcome {
                began,
                has_succeeded: stored.is_ok(),
            });
            let interval = if stored.is_ok() {
                JWKS_REFRESH_INTERVAL
            } else {
                JWKS_RETRY_INTERVAL
            };
            let problem = stored
                .err()
                .map(|error| format!("cannot fetch the OIDC provider's keys: {error:#}"));
            problems.set_service_outage(ExternalServiceKind::Oidc, "issuer", problem);

            tokio::time::sleep(MIN_JWKS_FETCH_INTERVAL).await;
            let _ = tokio::time::timeout(interval, self.refresh_requested.notified()).await;
        }
    }

    /// A token need not name its key if the provider has only one.
    fn find(&self, id: Option<&str>) -> Option<DecodingKey> {
        let keys = self.keys.load();
        let mut matching = keys
            .iter()
            .filter(|key| key["use"] != "enc" && id.is_none_or(|id| key["kid"] == id));
        let key = matching
            .next()
            .filter(|_| id.is_some() || matching.next().is_none())?;
        DecodingKey::from_jwk(&serde_json::from_value(key.clone()).ok()?).ok()
    }
}

impl JwksFetcher {
    /// Blocks on the network and on the disk.
    fn fetch(&self) -> anyhow::Result<Vec<Value>> {
        let base = self.issuer.trim_end_matches('/');
        let discovery = self.get_json(&format!("{base}/.well-known/openid-configuration"))?;
        ensure!(
            discovery["issuer"] == self.issuer,
            "the provider reports its issuer as {}; set admin.oidc.issuer to exactly that",
            discovery["issuer"]
        );
        let key_set = self.get_json(
            discovery["jwks_uri"]
                .as_str()
                .context("the provider has no jwks_uri")?,
        )?;
        let keys = key_set["keys"]
            .as_array()
            .context("the provider lists no keys")?;

        if self.load_saved().as_ref() != Some(keys)
            && let Err(error) = durable::write(
                &self.saved_keys_path,
                &serde_json::to_vec(&(&self.issuer, keys))?,
                NewFileReadAccess::Any,
            )
        {
            log::warn!(error:%; "cannot save the OIDC provider's keys");
        }
        Ok(keys.clone())
    }

    fn get_json(&self, url: &str) -> anyhow::Result<Value> {
        let read = || anyhow::Ok(serde_json::from_slice(&self.client.get(url)?)?);
        read().with_context(|| format!("read {url}"))
    }

    fn load_saved(&self) -> Option<Vec<Value>> {
        let (issuer, keys): (String, _) =
            serde_json::from_slice(&std::fs::read(&self.saved_keys_path).ok()?).ok()?;
        (issuer == self.issuer).then_some(keys)
    }
}
