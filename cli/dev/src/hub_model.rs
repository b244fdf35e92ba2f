//! The models that `izar dev` pulls from their publishers. They are kept in the user's cache folder,
//! and the hub is not asked again while they are intact.

use std::path::PathBuf;

use anyhow::ensure;
use izar_common::blob::ImportProgress;
use izar_hub::{DownloadFolder, DownloadPlan, HubModelRef, HubSettings, ModelPullOptions};

use crate::discovery::cache_folder;

/// A model on a hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubModelSpec {
    pub reference: HubModelRef,
    /// The SHA-256 of its weights, if Izar chose the model. No mirror can then substitute others.
    pub weights_sha256: Option<&'static str>,
}

impl HubModelSpec {
    /// A model that Izar chooses itself, pinned to the SHA-256 of its weights.
    pub fn pinned(repository: &'static str, weights: &'static str) -> Self {
        Self {
            reference: repository.parse().expect("the name is valid"),
            weights_sha256: Some(weights),
        }
    }

    /// Its folder in the cache. Each revision and GGUF file has its own.
    pub fn path(&self) -> anyhow::Result<PathBuf> {
        Ok(cache_folder()?
            .join("models")
            .join(self.reference.to_string()))
    }

    /// Downloads what the cache lacks.
    pub async fn fetch(
        &self,
        is_external: bool,
        report_progress: impl FnMut(ImportProgress) + Send + 'static,
    ) -> anyhow::Result<()> {
        let mut folder = DownloadFolder::new(self.path()?);
        let Self {
            reference,
            weights_sha256,
        } = self.clone();
        let fetch = move || {
            if folder.is_complete() {
                return Ok(());
            }
            let settings = HubSettings::from_environment(reference.site());
            let pull_options = ModelPullOptions {
                is_external: is_external && weights_sha256.is_none(),
                ..ModelPullOptions::default()
            };
            let plan = DownloadPlan::fetch(&settings, &reference, &pull_options)?;
            if let Some(weights_sha256) = weights_sha256 {
                let mut shards = plan
                    .files()
                    .iter()
                    .filter(|file| !izar_hub::is_configuration(file.path.as_str()));
                ensure!(
                    shards.all(|file| file.sha256.to_string() == weights_sha256),
                    "the weights on the hub do not have the SHA-256 {weights_sha256}"
                );
            }
            plan.download(&mut folder, report_progress)
        };
        tokio::task::spawn_blocking(fetch).await?
    }
}
