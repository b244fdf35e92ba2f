//! The secrets that all controllers of a cluster share.

use std::sync::Arc;

use izar_common::seal::{HmacPepper, MasterKey};
use izar_config::Config;
use izar_config::secrets::HeldMasterKeyIds;
use izar_consensus::raft::reports;

/// The pepper and the master key.
pub struct ClusterSecrets {
    pub pepper: Arc<HmacPepper>,
    pub master_key: Arc<MasterKey>,
    /// Identifies the master keys in the configuration: the current one, the next and the previous.
    pub configured_keys: HeldMasterKeyIds,
}

impl ClusterSecrets {
    /// Reads the files that the configuration names.
    pub fn load(config: &Config) -> anyhow::Result<Self> {
        let pepper = config.secrets.load_pepper()?;
        let (master, configured_keys) = config.secrets.load_master_key()?;
        Ok(Self {
            pepper: Arc::new(pepper),
            master_key: Arc::new(master),
            configured_keys,
        })
    }

    /// The public fingerprints by which controllers compare their secrets.
    pub fn fingerprints(&self) -> reports::SecretFingerprints {
        reports::SecretFingerprints {
            pepper: self.pepper.fingerprint(),
            master_key: self.master_key.fingerprint(),
        }
    }
}
