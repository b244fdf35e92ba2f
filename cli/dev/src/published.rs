//! The models that `izar dev` pulls from their publishers. They are kept in the user's cache folder,
//! and the hub is not asked again while they are intact.

use std::path::PathBuf;

use anyhow::ensure;
use izar_common::blob::Progress;
use izar_hub::{Folder, Hub, Outline, Purpose, Reference, Settings};

use crate::running::cache_folder;

/// A model on Hugging Face.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    pub reference: Reference,
    /// The SHA-256 of its weights, if Izar chose the model. No mirror can then substitute others.
    pub weights: Option<&'static str>,
}

impl Published {
    /// A model that Izar names itself.
    pub fn pinned(repository: &'static str, weights: &'static str) -> Self {
        Self {
            reference: repository.parse().expect("the name is valid"),
            weights: Some(weights),
        }
    }

    /// Its folder in the cache.
    pub fn path(&self) -> anyhow::Result<PathBuf> {
        Ok(cache_folder()?
            .join("models")
            .join(self.reference.to_string()))
    }

    /// Downloads what the cache lacks.
    pub async fn fetch(
        &self,
        is_external: bool,
        report: impl FnMut(Progress) + Send + 'static,
    ) -> anyhow::Result<()> {
        let mut folder = Folder::new(self.path()?);
        let Self { reference, weights } = self.clone();
        let fetch = move || {
            if folder.is_complete() {
                return Ok(());
            }
            let settings = Settings::from_environment(Hub::HuggingFace);
            let purpose = Purpose {
                is_external: is_external && weights.is_none(),
                ..Purpose::default()
            };
            let outline = Outline::fetch(&settings, &reference, &purpose)?;
            if let Some(weights) = weights {
                let mut shards = outline
                    .files()
                    .iter()
                    .filter(|file| !izar_hub::is_configuration(file.path.as_str()));
                ensure!(
                    shards.all(|file| file.sha256.to_string() == weights),
                    "the weights on the hub do not have the SHA-256 {weights}"
                );
            }
            outline.download(&mut folder, report)
        };
        tokio::task::spawn_blocking(fetch).await?
    }
}
