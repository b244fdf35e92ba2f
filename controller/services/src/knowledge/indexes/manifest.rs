//! Opens and saves an index. Only the manifest is sealed under the tenant's key, because it holds the keys of all
//! segments.
//!
//! An erasure never waits for the KMS: a manifest that cannot be replaced is erased instead.

use std::sync::Arc;

use izar_common::tasks;
use izar_inference::error::Error;
use izar_search::{IndexParams, SearchIndex, folder};
use izar_state::items::ProjectItem;

use super::{KnowledgeBaseIndex, KnowledgeService, offload_io};

impl KnowledgeService {
    /// Seals all manifests under the current master key, and returns how many were under another.
    /// Cancellation-safe.
    pub async fn reseal_manifests(&self) -> anyhow::Result<u64> {
        let knowledge_service = self.clone();
        let task = tokio::spawn(tasks::reporting_panic("index-reseal", async move {
            let mut count = 0;
            for state in knowledge_service.all_index_states().await? {
                count += u64::from(knowledge_service.reseal_manifest(&state).await?);
            }
            anyhow::Ok(count)
        }));
        task.await?
    }

    pub(super) async fn open_index(
        &self,
        state: &KnowledgeBaseIndex,
    ) -> Result<Arc<SearchIndex>, Error> {
        let _manifest_lock = state.manifest_lock.lock().await;
        let manifest = match read_manifest(state).await? {
            Some(sealed) => match self.unseal_manifest(&state.knowledge_base, &sealed).await {
                Ok(manifest) => manifest,
                Err(error) => {
                    let index_dir = state.index_dir.clone();
                    let purged =
                        offload_io(move || folder::read_purged_position(&index_dir)).await?;
                    if !self.has_removals(&state.knowledge_base, purged) {
                        *state.removals_position() = purged;
                        return Err(error);
                    }
                    Vec::new()
                }
            },
            None => Vec::new(),
        };
        let index_dir = state.index_dir.clone();
        let storage = self.segment_folder(&state.knowledge_base);
        let cache = self.shared.cache.clone();
        let open = move || {
            SearchIndex::open(
                index_dir,
                storage.as_deref(),
                &manifest,
                cache,
                IndexParams::default(),
            )
        };
        offload_io(open).await.map(Arc::new)
    }

    /// Saves the manifest if it has changed, and deletes the segments that it no longer lists.
    pub(super) async fn save_index(
        &self,
        state: &KnowledgeBaseIndex,
        index: &Arc<SearchIndex>,
    ) -> Result<(), Error> {
        let _manifest_lock = state.manifest_lock.lock().await;
        let tenant = self.tenant(&state.knowledge_base)?;
        index.set_wrapping_key(Some(wrapping_key_name(tenant.kms_key.as_deref())));
        let position = index.position();
        if let Some(manifest) = index.unsaved_manifest() {
            let keyring = &self.keyring;
            let seal_context = manifest_seal_context(&state.knowledge_base);
            let sealed = match keyring.seal(&tenant, &seal_context, &manifest.bytes).await {
                Ok(sealed) => sealed,
                Err(_) if index.has_unpurged_documents() => {
                    // This leaves the manifest unsaved, so it is written again when the KMS is back.
                    index.set_wrapping_key(None);
                    Vec::new()
                }
                Err(error) => return Err(error.into()),
            };
            write_manifest(state, sealed).await?;
            index.mark_saved(&manifest);
        }

        let index = index.clone();
        let index_dir = state.index_dir.clone();
        offload_io(move || {
            index.delete_unused()?;
            match position.filter(|_| !index.has_unpurged_documents()) {
                Some(position) => folder::write_purged_position(&index_dir, position),
                None => Ok(()),
            }
        })
        .await
    }

    /// Returns no bytes if the manifest is lost, and fails if the KMS is only out of reach.
    async fn unseal_manifest(
        &self,
        knowledge_base: &ProjectItem,
        sealed: &[u8],
    ) -> Result<Vec<u8>, Error> {
        let keyring = &self.keyring;
        let seal_context = manifest_seal_context(knowledge_base);
        if let Ok(manifest) = keyring
            .open(&knowledge_base.tenant, &seal_context, sealed)
            .await
        {
            return Ok(manifest);
        }
        if let Some(label) = self.tenant(knowledge_base)?.kms_key {
            keyring.check_key(&label).await?;
        }
        let retried = keyring
            .open(&knowledge_base.tenant, &seal_context, sealed)
            .await;
        Ok(retried.unwrap_or_else(|error| {
            log::warn!(store:% = knowledge_base.id, error:%; "cannot open a search index; building it again");
            Vec::new()
        }))
    }

    async fn reseal_manifest(&self, state: &KnowledgeBaseIndex) -> Result<bool, Error> {
        let _manifest_lock = state.manifest_lock.lock().await;
        let Some(sealed) = read_manifest(state).await? else {
            return Ok(false);
        };
        let knowledge_base = &state.knowledge_base;
        let resealed = match self.keyring.reseal(
            &knowledge_base.tenant,
            &manifest_seal_context(knowledge_base),
            &sealed,
        ) {
            Ok(None) => return Ok(false),
            Ok(Some(resealed)) => resealed,
            Err(_) if sealed.is_empty() => return Ok(false),
            // Parts of a damaged manifest may still be readable with the old key.
            Err(_) => Vec::new(),
        };
        write_manifest(state, resealed).await.map(|()| true)
    }
}

async fn read_manifest(state: &KnowledgeBaseIndex) -> Result<Option<Vec<u8>>, Error> {
    let index_dir = state.index_dir.clone();
    offload_io(move || folder::read_manifest(&index_dir)).await
}

async fn write_manifest(state: &KnowledgeBaseIndex, sealed: Vec<u8>) -> Result<(), Error> {
    let index_dir = state.index_dir.clone();
    offload_io(move || folder::write_manifest(&index_dir, &sealed)).await
}

/// Names the key that seals a tenant's manifests.
pub(super) fn wrapping_key_name(kms_key: Option<&str>) -> String {
    kms_key.map_or("master".to_owned(), |label| format!("kms {label}"))
}

/// The associated data of a manifest. It keeps the manifest from being opened as that of another knowledge base.
fn manifest_seal_context(knowledge_base: &ProjectItem) -> Vec<u8> {
    format!("search index of {}", knowledge_base.id).into_bytes()
}
