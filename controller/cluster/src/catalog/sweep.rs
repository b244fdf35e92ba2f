//! Deletes the files of removed models on this controller.
//!
//! The store is listed first. Only then is the replicated state asked which files are needed, once
//! it is known to be up to date. Otherwise, a controller that was away could delete the only copy
//! of a new model.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use izar_common::blob;
use izar_common::id::Hash;
use izar_common::tasks::spawn_blocking;
use izar_consensus::raft::RaftHandle;

/// Pause between attempts, while files are being imported or fetched, or without a quorum.
const MODEL_SWEEP_RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// Sweeps once at the start, for models that were removed while this controller was away, and
/// whenever a model is removed.
pub async fn run(raft: RaftHandle, store: blob::BlobStore) {
    let mut config = raft.config();
    let mut swept: Option<BTreeSet<Hash>> = None;
    loop {
        let models: BTreeSet<Hash> = config.borrow_and_update().models.keys().copied().collect();
        let is_due = swept
            .as_ref()
            .is_none_or(|before| !before.is_subset(&models));
        if is_due {
            while let Err(reason) = sweep(&raft, &store).await {
                log::debug!(reason; "cannot delete the files of removed models yet");
                tokio::time::sleep(MODEL_SWEEP_RETRY_BACKOFF).await;
            }
        }
        swept = Some(models);
        if config.changed().await.is_err() {
            return;
        }
    }
}

async fn sweep(raft: &RaftHandle, store: &blob::BlobStore) -> Result<(), String> {
    // Without a quorum nothing can be deleted, and nothing should wait for the store meanwhile.
    raft.read_index()
        .await
        .map_err(|unavailable| unavailable.to_string())?;
    let owned_store = store.clone();
    let sweep = run_blocking(move || owned_store.start_sweep())
        .await?
        .ok_or("the store is in use")?;
    raft.read_index()
        .await
        .map_err(|unavailable| unavailable.to_string())?;
    let needed: HashSet<Hash> = raft.state().read(|state| {
        state
            .manifests()
            .flat_map(|(_, m)| m.all_files())
            .map(|file| file.hash)
            .collect()
    });
    let removed = run_blocking(move || sweep.keep_only(|hash| needed.contains(hash))).await?;
    if removed.files > 0 {
        log::info!(files = removed.files, bytes = removed.bytes; "deleted the files of removed models");
    }
    Ok(())
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}
