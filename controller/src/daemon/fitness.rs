//! Connects the checks of whether this controller can serve and store with the alarms and with its peers.

use std::time::Duration;

use izar_admin_types::alerts::Alarm;
use izar_cluster::problems::Problems;
use izar_consensus::raft::reports::Secrets;
use izar_consensus::raft::{HAND_OVER, Hindrance};
use izar_inference::Inference;

/// The time between two checks, unless the configuration changes.
const EVERY: Duration = Duration::from_secs(2);
/// The shortest time between two. Each reads all keys.
const PAUSE: Duration = Duration::from_millis(100);

/// Repeats the checks that no request causes.
#[derive(Clone)]
pub struct Fitness {
    inference: Inference,
    master_key: String,
}

impl Fitness {
    /// Checks the secrets for the first time, and registers the alarms.
    pub fn new(inference: Inference, secrets: Secrets, problems: &Problems) -> Self {
        let master_key = secrets.master_key.clone();
        inference.check_secrets(&master_key);
        inference.raft.report_secrets(secrets);

        let raft = inference.raft.clone();
        problems.watch(Alarm::OldCopy, move || raft.old_copy().trouble());
        let own = inference.clone();
        problems.watch(Alarm::NotReady, move || {
            let is_starting = own.raft.hindrance() == Some(Hindrance::Starting);
            own.hindrance().filter(|_| !is_starting)
        });
        let raft = inference.raft.clone();
        problems.watch(Alarm::NoRoom, move || {
            raft.full_disks().into_iter().map(|disk| disk.to_string())
        });
        let own = inference.clone();
        problems.watch(Alarm::WrongSecret, move || {
            // The alert is about the site, so the cause must name the controller.
            let node = &own.raft.origin().node;
            own.wrong_secret()
                .map(|reason| format!("{node}: {reason}"))
                .into_iter()
                .chain(own.peers_with_wrong_secrets())
        });
        Self {
            inference,
            master_key,
        }
    }

    /// Cancellation-safe.
    pub async fn run(self) {
        let raft = &self.inference.raft;
        let mut config = raft.config();
        let mut was_full = false;
        loop {
            self.inference.check_secrets(&self.master_key);
            if self.inference.check_shared_pepper().is_err() {
                // The other site would accept nothing from this leader.
                let others: Vec<_> = raft.peers().into_iter().map(|peer| peer.node).collect();
                raft.hand_over(HAND_OVER, &others).await;
            }

            raft.measure_room().await;
            let full = raft.full_disks();
            if let Some(reason) = full.first().filter(|_| !was_full) {
                log::warn!(reason:%; "new files and stored turns are refused, because a disk is nearly full");
            }
            was_full = !full.is_empty();

            tokio::time::sleep(PAUSE).await;
            let _ = tokio::time::timeout(EVERY, config.changed()).await;
        }
    }
}
