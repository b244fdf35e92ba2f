//! Connects the checks of whether this controller can serve and store with the alarms and with its peers.

use std::sync::Arc;
use std::time::Duration;

use izar_admin_types::alerts::Alarm;
use izar_cluster::problems::Problems;
use izar_consensus::raft::reports::Secrets;
use izar_consensus::raft::{Hindrance, Raft};
use izar_inference::health::Health;
use izar_inference::keys::Keys;
use izar_node::Succession;

/// The time between two checks, unless the configuration changes.
const EVERY: Duration = Duration::from_secs(2);
/// The shortest time between two. Each reads all keys.
const PAUSE: Duration = Duration::from_millis(100);

/// Repeats the checks that no request causes.
#[derive(Clone)]
pub struct Fitness {
    raft: Raft,
    keys: Arc<Keys>,
    master_key: String,
    succession: Succession,
}

impl Fitness {
    /// Checks the secrets for the first time, and registers the alarms.
    pub fn new(
        raft: Raft,
        keys: Arc<Keys>,
        health: Arc<Health>,
        secrets: Secrets,
        succession: Succession,
        problems: &Problems,
    ) -> Self {
        let master_key = secrets.master_key.clone();
        keys.check_secrets(&master_key);
        raft.report_secrets(secrets);

        let own = raft.clone();
        problems.watch(Alarm::OldCopy, move || own.old_copy().trouble());
        let own = raft.clone();
        problems.watch(Alarm::NotReady, move || {
            let is_starting = own.hindrance() == Some(Hindrance::Starting);
            health.hindrance().filter(|_| !is_starting)
        });
        let own = raft.clone();
        problems.watch(Alarm::NoRoom, move || {
            own.full_disks().into_iter().map(|disk| disk.to_string())
        });
        let node = raft.origin().node.clone();
        let own = keys.clone();
        problems.watch(Alarm::WrongSecret, move || {
            // The alert is about the site, so the cause must name the controller.
            own.wrong_secret()
                .map(|reason| format!("{node}: {reason}"))
                .into_iter()
                .chain(own.peers_with_wrong_secrets())
        });
        Self {
            raft,
            keys,
            master_key,
            succession,
        }
    }

    /// Cancellation-safe.
    pub async fn run(self) {
        let raft = &self.raft;
        let mut config = raft.config();
        let mut was_full = false;
        loop {
            self.keys.check_secrets(&self.master_key);
            self.succession
                .set_other_pepper(self.keys.check_shared_pepper().is_err());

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
