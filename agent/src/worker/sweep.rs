//! Deletes the files of models that were removed from the cluster.
//!
//! Files of registered models stay even if no worker needs them now, because the models may be
//! deployed again, until an operator prunes them. Files that the newest assignment needs always stay.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_common::blob::BlobStore;
use izar_common::id::Hash;
use izar_common::tasks::spawn_blocking;
use izar_common::wire::agent::AgentAssignment;
use tokio::sync::watch;

/// Wait between attempts while files are being fetched.
const MODEL_SWEEP_RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// Sweeps after the start and whenever the set of registered files changes.
pub async fn run(mut assignments: watch::Receiver<Option<AgentAssignment>>, store: BlobStore) {
    let mut swept_files = None;
    loop {
        let newest = assignments
            .borrow_and_update()
            .as_ref()
            .map(|assignment| assignment.files.clone());
        if newest.is_some() && newest != swept_files {
            while !try_sweep(&assignments, &store, None).await {
                tokio::time::sleep(MODEL_SWEEP_RETRY_BACKOFF).await;
            }
            swept_files = newest;
        }
        if assignments.changed().await.is_err() {
            return;
        }
    }
}

/// With `keep`, only those files of registered models stay. Returns false if the sweep must be tried again later.
pub(super) async fn try_sweep(
    assignments: &watch::Receiver<Option<AgentAssignment>>,
    store: &BlobStore,
    keep: Option<BTreeSet<u64>>,
) -> bool {
    let assignments = assignments.clone();
    let store = store.clone();
    let work = move || {
        let Some(sweep) = store.start_sweep()? else {
            return Ok(None);
        };
        // A worker that needs files for a newer assignment waits until this sweep ends.
        let Some(AgentAssignment { workers, files, .. }) = assignments.borrow().clone() else {
            return Ok(None);
        };
        let keep = keep.unwrap_or_else(|| BTreeSet::from_iter(files));
        let is_needed = |hash: &Hash| {
            let assigned = workers
                .iter()
                .filter(|worker| !worker.engine.is_attached())
                .flat_map(|worker| worker.manifest.all_files())
                .any(|file| file.hash == *hash);
            assigned || keep.contains(&hash.short())
        };
        sweep.keep_only(is_needed).map(Some)
    };
    match spawn_blocking(work)
        .await
        .map_err(std::io::Error::other)
        .flatten()
    {
        Ok(Some(removed)) if removed.files > 0 => {
            log::info!(files = removed.files, bytes = removed.bytes; "deleted unused model files");
            true
        }
        Ok(removed) => removed.is_some(),
        Err(error) => {
            // Not tried again: the next sweep finds what is left, and a full disk has its own
            // warning.
            log::warn!(error:%; "cannot delete the files of removed models");
            true
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_common::health::AssignmentGeneration;

    use super::*;

    #[tokio::test]
    async fn files_that_no_registered_model_has_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let kept = store.add_bytes(b"kept").unwrap();
        let old = store.add_bytes(b"old").unwrap();
        let assignment = |applied, files| AgentAssignment {
            generation: AssignmentGeneration {
                life_number: 1,
                applied,
            },
            workers: Vec::new(),
            holds: Vec::new(),
            order: None,
            files,
        };
        let mut both = vec![kept.short(), old.short()];
        both.sort_unstable();
        let assignments = watch::Sender::new(Some(assignment(1, both)));
        let task = tokio::spawn(run(assignments.subscribe(), store.clone()));
        assignments.send_replace(Some(assignment(2, vec![kept.short()])));
        let gone = async {
            while store.has(&old) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(180), gone)
            .await
            .expect("the removed model's file is deleted");
        assert!(store.has(&kept));
        drop(assignments);
        task.await.unwrap();
    }
}
