//! Checks peppers against the API keys in a backup. A restore with the wrong one succeeds, but no bearer key works.

use std::path::PathBuf;

use izar_common::seal::HmacPepper;
use izar_state::access::keys::FORMAT0_PEPPER_ID;
use izar_state::{ApiKey, ApiKeyCredential, ApiKeyStatus};
use serde::Serialize;

/// How many active bearer keys work with the given peppers. Keys that do not name their pepper are not counted.
#[derive(Debug, Default, Serialize)]
pub struct PepperCheck {
    working_keys: usize,
    refused_keys: usize,
}

impl PepperCheck {
    pub fn new<'a>(peppers: &[HmacPepper], keys: impl Iterator<Item = &'a ApiKey>) -> Self {
        let mut check = Self::default();
        for key in keys.filter(|key| key.status == ApiKeyStatus::Active) {
            let ApiKeyCredential::Bearer { pepper, .. } = key.credential else {
                continue;
            };
            if peppers.iter().any(|given| given.fingerprint() == pepper) {
                check.working_keys += 1;
            } else if pepper != FORMAT0_PEPPER_ID {
                check.refused_keys += 1;
            }
        }
        check
    }

    pub fn format(&self) -> String {
        let total = self.working_keys + self.refused_keys;
        format!(
            "{} of {total} bearer keys work with this pepper\n",
            self.working_keys
        )
    }

    /// Fails if a key would be refused after a restore.
    pub fn ensure_all_work(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.refused_keys == 0,
            "{} keys were created with another pepper; give the one that the site had at the time of the backup",
            self.refused_keys
        );
        Ok(())
    }
}

pub fn load(files: &[PathBuf]) -> anyhow::Result<Vec<HmacPepper>> {
    let peppers: Result<_, _> = files.iter().map(HmacPepper::load).collect();
    Ok(peppers?)
}
