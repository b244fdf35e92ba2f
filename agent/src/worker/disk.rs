//! Measures the disk of the model files for the planner, and prunes it when an operator asks.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_common::blob::Store;
use izar_common::tasks;
use izar_common::wire::agent::{Assignment, ModelDisk, Prune};
use tokio::sync::watch;

use super::sweep;

const LOOK_EVERY: Duration = Duration::from_secs(2);

/// The latest measurement, and the latest order to prune. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    pub measured: watch::Sender<Option<ModelDisk>>,
    pub prune: watch::Sender<Prune>,
}

impl Disk {
    /// Runs for ever.
    pub async fn watch(self, assignments: watch::Receiver<Option<Assignment>>, store: Store) {
        let mut orders = self.prune.subscribe();
        loop {
            let measuring = store.clone();
            let measured = tasks::blocking(move || measure(&measuring)).await;
            if *self.measured.borrow() != measured {
                self.measured.send_replace(measured);
            }

            if tokio::time::timeout(LOOK_EVERY, orders.changed())
                .await
                .is_ok()
            {
                let keep: BTreeSet<u64> = orders.borrow_and_update().keep.clone();
                // While files are being fetched, nothing is deleted. The operator sees that, and can ask again.
                sweep::sweep(&assignments, &store, Some(keep)).await;
            }
        }
    }
}

/// The scrub reports a folder that cannot be listed.
fn measure(store: &Store) -> Option<ModelDisk> {
    let sizes = store.sizes().ok()?.into_iter();
    let files = sizes.map(|(hash, bytes)| (hash.short(), bytes));
    Some(ModelDisk {
        files: files.take(ModelDisk::FILES).collect(),
        spare_bytes: store.spare_bytes(),
    })
}
