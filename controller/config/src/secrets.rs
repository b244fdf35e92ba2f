//! `[secrets]`: the files with the pepper and the master key.

use std::path::PathBuf;

use izar_common::seal::{self, MasterKey, Pepper};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Files with 64 hexadecimal digits and mode 0600, the same on all controllers of all sites. They
/// are never replicated.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Secrets {
    /// The key for hashing API keys. Default: the systemd credential `pepper`.
    #[schemars(extend("format" = "path"))]
    pub pepper: PathBuf,
    /// The next pepper, while it is being changed (docs/systemd.md). Accepted, but not used for new
    /// keys. Default: none.
    #[schemars(extend("format" = "path"))]
    pub next_pepper: Option<PathBuf>,
    /// The previous pepper, which is still accepted. Keys move to the current one when they are
    /// used. Default: none.
    #[schemars(extend("format" = "path"))]
    pub previous_pepper: Option<PathBuf>,
    /// The key that encrypts backups and the data keys of tenants. Default: the systemd credential
    /// `master-key`.
    #[schemars(extend("format" = "path"))]
    pub master_key: PathBuf,
    /// The new master key, while it is being replaced (docs/master-key.md). Accepted, but not used
    /// for new data. Default: none.
    #[schemars(extend("format" = "path"))]
    pub next_master_key: Option<PathBuf>,
    /// The old master key, until stored data has moved to the current one. Default: none.
    #[schemars(extend("format" = "path"))]
    pub previous_master_key: Option<PathBuf>,
}

/// The master keys in a controller's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "cluster.rotation.rules.Held")]
pub struct Held {
    pub current: String,
    pub next: Option<String>,
    pub previous: Option<String>,
}

impl Default for Secrets {
    fn default() -> Self {
        let (pepper, master_key) = ("credential:pepper".into(), "credential:master-key".into());
        Self {
            pepper,
            next_pepper: None,
            previous_pepper: None,
            master_key,
            next_master_key: None,
            previous_master_key: None,
        }
    }
}

impl Secrets {
    /// Reads the master key, which accepts the next and the previous one, and names all three.
    pub fn load_master_key(&self) -> anyhow::Result<(MasterKey, Held)> {
        let load = |path: &Option<PathBuf>| path.as_ref().map(MasterKey::load).transpose();
        let current = MasterKey::load(&self.master_key)?;
        let next = load(&self.next_master_key)?;
        let previous = load(&self.previous_master_key)?;
        let held = Held {
            current: current.fingerprint(),
            next: next.as_ref().map(MasterKey::fingerprint),
            previous: previous.as_ref().map(MasterKey::fingerprint),
        };
        anyhow::ensure!(
            held.next
                .iter()
                .chain(&held.previous)
                .all(|key| *key != held.current),
            "secrets.next_master_key and secrets.previous_master_key must differ from secrets.master_key"
        );
        Ok((current.accepting(next.into_iter().chain(previous)), held))
    }

    /// Reads the current, next and previous pepper.
    pub fn load_pepper(&self) -> Result<Pepper, seal::Error> {
        let load = |path: &Option<PathBuf>| path.as_ref().map(Pepper::load).transpose();
        Ok(Pepper::load(&self.pepper)?
            .accepting(load(&self.next_pepper)?, load(&self.previous_pepper)?))
    }
}

impl Held {
    /// Whether any of the three has this fingerprint.
    pub fn has(&self, key: &String) -> bool {
        self.wanted().chain(&self.previous).any(|own| own == key)
    }

    /// The keys that it seals with, now or soon.
    pub fn wanted(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.current).chain(&self.next)
    }
}
