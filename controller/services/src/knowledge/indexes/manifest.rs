//! Opens and saves an index. Only its manifest is under the tenant's key, because that has all other keys.
//!
//! An erasure never waits for the KMS: a manifest that cannot be replaced is erased instead.

use std::sync::Arc;

use izar_common::tasks;
use izar_common::wire::level;
use izar_inference::error::Error;
use izar_search::{Index, Sizes, folder};
use izar_state::State;
use izar_state::items::Item;

use super::{Entry, Knowledge, on_disk};

impl Knowledge {
    /// Seals all manifests under the current master key, and returns how many were under another.
    /// Cancellation-safe.
    pub async fn reseal(&self) -> anyhow::Result<u64> {
        let knowledge = self.clone();
        let all = tokio::spawn(tasks::job("index-reseal", async move {
            let mut count = 0;
            for entry in knowledge.all_on_disk().await? {
                count += u64::from(knowledge.reseal_one(&entry).await?);
            }
            anyhow::Ok(count)
        }));
        all.await?
    }

    pub(super) async fn open(&self, entry: &Entry) -> Result<Arc<Index>, Error> {
        let _manifest = entry.manifest.lock().await;
        let manifest = match read(entry).await? {
            Some(sealed) => match self.unseal(&entry.store, &sealed).await {
                Ok(manifest) => manifest,
                Err(error) => {
                    let home = entry.home.clone();
                    let purged = on_disk(move || folder::read_purged(&home)).await?;
                    if !self.has_removals(&entry.store, purged) {
                        *entry.removals() = purged;
                        return Err(error);
                    }
                    Vec::new()
                }
            },
            None => Vec::new(),
        };
        let home = entry.home.clone();
        let storage = self.storage(&entry.store);
        let cache = self.shared.cache.clone();
        let open =
            move || Index::open(home, storage.as_deref(), &manifest, cache, Sizes::default());
        on_disk(open).await.map(Arc::new)
    }

    /// Saves the manifest if it has changed, and deletes the segments that it no longer lists.
    pub(super) async fn save(&self, entry: &Entry, index: &Arc<Index>) -> Result<(), Error> {
        let _manifest = entry.manifest.lock().await;
        let tenant = self.tenant(&entry.store)?;
        let wrapping_key = self.wrapping_key(tenant.kms_key.as_deref());
        index.set_wrapping_key(wrapping_key.clone());
        let position = index.position();
        if let Some(manifest) = index.unsaved() {
            if wrapping_key.is_some() {
                let keyring = &self.keyring;
                let place = place(&entry.store);
                let sealed = match keyring.seal(&tenant, &place, &manifest.bytes).await {
                    Ok(sealed) => sealed,
                    Err(_) if index.holds_removed() => {
                        // This leaves it unsaved, so it is written again when the KMS is back.
                        index.set_wrapping_key(None);
                        Vec::new()
                    }
                    Err(error) => return Err(error.into()),
                };
                write(entry, sealed).await?;
            }
            index.mark_saved(&manifest);
        }

        let index = index.clone();
        let home = entry.home.clone();
        on_disk(move || {
            index.delete_unused()?;
            match position.filter(|_| !index.holds_removed()) {
                Some(position) => folder::write_purged(&home, position),
                None => Ok(()),
            }
        })
        .await
    }

    /// Names the key that seals a tenant's manifests.
    ///
    /// There is none while version 0.1.0 may come back, which would erase nothing from an index. The keys of
    /// the segments then stay in memory, and end with the process.
    pub(super) fn wrapping_key(&self, kms_key: Option<&str>) -> Option<String> {
        let name = kms_key.map_or("master".to_owned(), |label| format!("kms {label}"));
        (self.raft.state().read(State::level) >= level::SECOND).then_some(name)
    }

    /// Returns no bytes if the manifest is lost, and fails if the KMS is only out of reach.
    async fn unseal(&self, store: &Item, sealed: &[u8]) -> Result<Vec<u8>, Error> {
        let keyring = &self.keyring;
        let place = place(store);
        if let Ok(manifest) = keyring.open(&store.tenant, &place, sealed).await {
            return Ok(manifest);
        }
        if let Some(label) = self.tenant(store)?.kms_key {
            keyring.check(&label).await?;
        }
        let again = keyring.open(&store.tenant, &place, sealed).await;
        Ok(again.unwrap_or_else(|error| {
            log::warn!(store:% = store.id, error:%; "cannot open a search index; building it again");
            Vec::new()
        }))
    }

    async fn reseal_one(&self, entry: &Entry) -> Result<bool, Error> {
        let _manifest = entry.manifest.lock().await;
        let Some(sealed) = read(entry).await? else {
            return Ok(false);
        };
        let store = &entry.store;
        let resealed = match self.keyring.reseal(&store.tenant, &place(store), &sealed) {
            Ok(None) => return Ok(false),
            Ok(Some(resealed)) => resealed,
            Err(_) if sealed.is_empty() => return Ok(false),
            // Parts of a damaged one may still be readable with the old key.
            Err(_) => Vec::new(),
        };
        write(entry, resealed).await.map(|()| true)
    }
}

async fn read(entry: &Entry) -> Result<Option<Vec<u8>>, Error> {
    let home = entry.home.clone();
    on_disk(move || folder::read_manifest(&home)).await
}

async fn write(entry: &Entry, sealed: Vec<u8>) -> Result<(), Error> {
    let home = entry.home.clone();
    on_disk(move || folder::write_manifest(&home, &sealed)).await
}

/// Keeps a manifest from being opened as that of another store.
fn place(store: &Item) -> Vec<u8> {
    format!("search index of {}", store.id).into_bytes()
}
