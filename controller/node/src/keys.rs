//! The secrets that all controllers of a cluster share.

use std::sync::Arc;

use izar_common::seal::{MasterKey, Pepper};
use izar_config::Config;
use izar_config::secrets::Held;
use izar_consensus::raft::reports;

/// The pepper and the master key.
pub struct Keys {
    pub pepper: Arc<Pepper>,
    pub master: Arc<MasterKey>,
    /// Names the master keys in the configuration: the current one, the next and the previous.
    pub held: Held,
}

impl Keys {
    /// Reads the files that the configuration names.
    pub fn load(config: &Config) -> anyhow::Result<Self> {
        let pepper = config.secrets.load_pepper()?;
        let (master, held) = config.secrets.load_master_key()?;
        Ok(Self {
            pepper: Arc::new(pepper),
            master: Arc::new(master),
            held,
        })
    }

    /// The public names by which controllers compare their keys.
    pub fn names(&self) -> reports::Secrets {
        reports::Secrets {
            pepper: self.pepper.name(),
            master_key: self.master.fingerprint(),
        }
    }
}
