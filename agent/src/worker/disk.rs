//! Measures the disk of the model files for the planner, and prunes it when an operator asks.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_common::blob::BlobStore;
use izar_common::tasks;
use izar_common::wire::agent::{AgentAssignment, ModelDiskUsage, PruneModelFiles};
use tokio::sync::watch;

use super::sweep;

const DISK_USAGE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The latest measurement, and the latest request to prune. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ModelDiskMonitor {
    pub usage: watch::Sender<Option<ModelDiskUsage>>,
    pub prune_request: watch::Sender<PruneModelFiles>,
}

impl ModelDiskMonitor {
    /// Runs for ever.
    pub async fn watch(
        self,
        assignments: watch::Receiver<Option<AgentAssignment>>,
        store: BlobStore,
    ) {
        let mut prune_requests = self.prune_request.subscribe();
        loop {
            let task_store = store.clone();
            let usage = tasks::blocking(move || measure_usage(&task_store)).await;
            if *self.usage.borrow() != usage {
                self.usage.send_replace(usage);
            }

            if tokio::time::timeout(DISK_USAGE_POLL_INTERVAL, prune_requests.changed())
                .await
                .is_ok()
            {
                let keep: BTreeSet<u64> = prune_requests.borrow_and_update().keep.clone();
                // While files are being fetched, nothing is deleted. The operator sees that, and can ask again.
                sweep::try_sweep(&assignments, &store, Some(keep)).await;
            }
        }
    }
}

/// Returns `None` if the folder cannot be listed, which the scrub reports.
fn measure_usage(store: &BlobStore) -> Option<ModelDiskUsage> {
    let mut sizes = store.file_sizes().ok()?;
    // Pruning frees these together with their source.
    for file in store.derived_files().ok()? {
        *sizes.entry(file.source).or_default() += file.bytes;
    }
    let files = sizes.into_iter().map(|(hash, bytes)| (hash.short(), bytes));
    Some(ModelDiskUsage {
        files: files.take(ModelDiskUsage::MAX_LISTED_FILES).collect(),
        spare_bytes: store.spare_bytes(),
    })
}
