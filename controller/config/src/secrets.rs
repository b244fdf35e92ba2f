//! `[secrets]`: the files with the pepper and the master key.

use std::path::PathBuf;

use izar_common::seal::{self, HmacPepper, MasterKey};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Files with 64 hexadecimal digits and mode 0600, the same on all controllers of all sites. They
/// are never replicated.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SecretFiles {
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
    /// The new master key, while it is being replaced (docs/encryption.md#master-key). Accepted, but not used
    /// for new data. Default: none.
    #[schemars(extend("format" = "path"))]
    pub next_master_key: Option<PathBuf>,
    /// The old master key, until stored data has moved to the current one. Default: none.
    #[schemars(extend("format" = "path"))]
    pub previous_master_key: Option<PathBuf>,
}

/// The master keys in a controller's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HeldMasterKeyIds {
    pub current: String,
    pub next: Option<String>,
    pub previous: Option<String>,
}

impl Default for SecretFiles {
    fn default() -> Self {
        let pepper = "credential:pepper".into();
        let master_key = "credential:master-key".into();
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

impl SecretFiles {
    /// Reads the master key, which also accepts the next and the previous one, and returns the fingerprints of all
    /// three.
    pub fn load_master_key(&self) -> anyhow::Result<(MasterKey, HeldMasterKeyIds)> {
        let load = |path: &Option<PathBuf>| path.as_ref().map(MasterKey::load).transpose();
        let current = MasterKey::load(&self.master_key)?;
        let next = load(&self.next_master_key)?;
        let previous = load(&self.previous_master_key)?;
        let fingerprints = HeldMasterKeyIds {
            current: current.fingerprint(),
            next: next.as_ref().map(MasterKey::fingerprint),
            previous: previous.as_ref().map(MasterKey::fingerprint),
        };
        anyhow::ensure!(
            fingerprints
                .next
                .iter()
                .chain(&fingerprints.previous)
                .all(|key| *key != fingerprints.current),
            "secrets.next_master_key and secrets.previous_master_key must differ from secrets.master_key"
        );
        Ok((
            current.with_accepted(next.into_iter().chain(previous)),
            fingerprints,
        ))
    }

    /// Reads the current, next and previous pepper.
    pub fn load_pepper(&self) -> Result<HmacPepper, seal::Error> {
        let load = |path: &Option<PathBuf>| path.as_ref().map(HmacPepper::load).transpose();
        Ok(HmacPepper::load(&self.pepper)?
            .with_accepted(load(&self.next_pepper)?, load(&self.previous_pepper)?))
    }
}

impl HeldMasterKeyIds {
    /// Whether any of the three has this fingerprint.
    pub fn contains(&self, fingerprint: &String) -> bool {
        self.sealing_keys()
            .chain(&self.previous)
            .any(|known| known == fingerprint)
    }

    /// The keys that the controller seals with, now or soon.
    pub fn sealing_keys(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.current).chain(&self.next)
    }
}
