//! The public keys of an OpenID Connect provider: fetched regularly, and when a token names a new one.
//!
//! The last set is saved in the data directory, for a restart while the provider is down.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use arc_swap::ArcSwap;
use izar_admin_types::alerts::Neighbour;
use izar_cluster::outbound::Client;
use izar_cluster::problems::Problems;
use izar_common::durable::{self, Readers};
use izar_common::tasks::spawn_blocking;
use izar_config::admin::oidc::Settings;
use jsonwebtoken::DecodingKey;
use serde_json::Value;
use tokio::sync::{Notify, watch};

use crate::control::error::Error;

/// How long a key that the provider has withdrawn is still accepted.
const REFRESH: Duration = Duration::from_secs(300);
/// How often a provider that has failed is tried.
const RETRY: Duration = Duration::from_secs(10);
/// The shortest pause between two fetches, however many unknown keys callers name.
const PAUSE: Duration = Duration::from_secs(2);
/// The limit of one request to the provider.
const TIMEOUT: Duration = Duration::from_secs(5);

pub struct Provider {
    source: Source,
    /// JSON Web Keys. Each is parsed when it is needed, because a set may have kinds that we do not know.
    keys: ArcSwap<Vec<Value>>,
    wanted: Notify,
    /// When the last fetch began, and whether it succeeded.
    fetched: watch::Sender<(Instant, bool)>,
}

#[derive(Clone)]
struct Source {
    issuer: String,
    client: Client,
    saved: PathBuf,
}

impl Provider {
    pub fn new(settings: &Settings, data_dir: &Path) -> anyhow::Result<Self> {
        let source = Source {
            issuer: settings.issuer.clone(),
            client: Client::new(&settings.ca, TIMEOUT).context("admin.oidc.ca")?,
            saved: data_dir.join("oidc-keys.json"),
        };
        Ok(Self {
            keys: ArcSwap::from_pointee(source.load().unwrap_or_default()),
            source,
            wanted: Notify::new(),
            fetched: watch::Sender::new((Instant::now(), true)),
        })
    }

    /// Finds a key. If it is unknown, waits for the next fetch.
    pub async fn key(&self, id: Option<&str>) -> Result<DecodingKey, Error> {
        if let Some(key) = self.find(id) {
            return Ok(key);
        }
        let (asked, mut fetched) = (Instant::now(), self.fetched.subscribe());
        self.wanted.notify_one();
        let is_current = fetched
            .wait_for(|(began, _)| *began >= asked)
            .await
            .is_ok_and(|last| last.1);
        self.find(id).ok_or_else(|| match is_current {
            true if id.is_none() => {
                Error::Token("the token has no `kid`; have the provider add it".into())
            }
            true => Error::Token(
                "the provider does not list the token's signing key; sign in again".into(),
            ),
            false => Error::Provider,
        })
    }

    pub async fn follow(&self, problems: &Problems) {
        loop {
            let (began, source) = (Instant::now(), self.source.clone());
            let fetched = spawn_blocking(move || source.fetch()).await;
            let fetched = fetched.unwrap_or_else(|panic| Err(panic.into()));
            let stored = fetched.map(|keys| self.keys.store(Arc::new(keys)));
            self.fetched.send_replace((began, stored.is_ok()));
            let wait = if stored.is_ok() { REFRESH } else { RETRY };
            let problem = stored
                .err()
                .map(|error| format!("cannot fetch the OIDC provider's keys: {error:#}"));
            problems.note_neighbour(Neighbour::Oidc, "issuer", problem);

            tokio::time::sleep(PAUSE).await;
            let _ = tokio::time::timeout(wait, self.wanted.notified()).await;
        }
    }

    /// A token need not name its key if the provider has only one.
    fn find(&self, id: Option<&str>) -> Option<DecodingKey> {
        let keys = self.keys.load();
        let mut fitting = keys
            .iter()
            .filter(|key| key["use"] != "enc" && id.is_none_or(|id| key["kid"] == id));
        let key = fitting
            .next()
            .filter(|_| id.is_some() || fitting.next().is_none())?;
        DecodingKey::from_jwk(&serde_json::from_value(key.clone()).ok()?).ok()
    }
}

impl Source {
    /// Blocks on the network and on the disk.
    fn fetch(&self) -> anyhow::Result<Vec<Value>> {
        let base = self.issuer.trim_end_matches('/');
        let about = self.get(&format!("{base}/.well-known/openid-configuration"))?;
        ensure!(
            about["issuer"] == self.issuer,
            "the provider reports its issuer as {}; set admin.oidc.issuer to exactly that",
            about["issuer"]
        );
        let set = self.get(
            about["jwks_uri"]
                .as_str()
                .context("the provider has no jwks_uri")?,
        )?;
        let keys = set["keys"]
            .as_array()
            .context("the provider lists no keys")?;

        if self.load().as_ref() != Some(keys)
            && let Err(error) = durable::write(
                &self.saved,
                &serde_json::to_vec(&(&self.issuer, keys))?,
                Readers::Any,
            )
        {
            log::warn!(error:%; "cannot save the OIDC provider's keys");
        }
        Ok(keys.clone())
    }

    fn get(&self, url: &str) -> anyhow::Result<Value> {
        let read = || anyhow::Ok(serde_json::from_slice(&self.client.get(url)?)?);
        read().with_context(|| format!("read {url}"))
    }

    fn load(&self) -> Option<Vec<Value>> {
        let (issuer, keys): (String, _) =
            serde_json::from_slice(&std::fs::read(&self.saved).ok()?).ok()?;
        (issuer == self.issuer).then_some(keys)
    }
}
