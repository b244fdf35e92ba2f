//! Checks whether this controller can serve and store, and reports the results to the alarms and to its peers.

use std::sync::Arc;
use std::time::Duration;

use izar_admin_types::alerts::ControllerAlarm;
use izar_cluster::problems::ProblemRegistry;
use izar_consensus::raft::reports::SecretFingerprints;
use izar_consensus::raft::{NotReadyReason, RaftHandle};
use izar_inference::health::ControllerReadinessService;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_node::LeadershipTransferLoop;

/// The time between two checks, unless the configuration changes.
const READINESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two checks. Each reads all keys.
const MIN_READINESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Periodically checks the secrets and the free disk space, which no request does.
#[derive(Clone)]
pub struct ReadinessChecker {
    raft: RaftHandle,
    keys: Arc<ApiKeyAuthenticator>,
    master_key_fingerprint: String,
    succession: LeadershipTransferLoop,
}

impl ReadinessChecker {
    /// Checks the secrets for the first time, and registers the alarms.
    pub fn new(
        raft: RaftHandle,
        keys: Arc<ApiKeyAuthenticator>,
        health: Arc<ControllerReadinessService>,
        secrets: SecretFingerprints,
        leadership_transfer: LeadershipTransferLoop,
        problems: &ProblemRegistry,
    ) -> Self {
        let master_key_fingerprint = secrets.master_key.clone();
        keys.check_secrets(&master_key_fingerprint);
        raft.report_secrets(secrets);

        let watched = raft.clone();
        problems.add_alarm_source(ControllerAlarm::RolledBack, move || {
            watched.rollback_recovery().alert_message()
        });
        let watched = raft.clone();
        problems.add_alarm_source(ControllerAlarm::NotReady, move || {
            let is_starting = watched.not_ready_reason() == Some(NotReadyReason::Starting);
            health.unavailable_reason().filter(|_| !is_starting)
        });
        let watched = raft.clone();
        problems.add_alarm_source(ControllerAlarm::StorageRefused, move || {
            watched
                .full_disks()
                .into_iter()
                .map(|disk| disk.to_string())
        });
        let node = raft.origin().node.clone();
        let watched = keys.clone();
        problems.add_alarm_source(ControllerAlarm::WrongSecret, move || {
            // The alert is about the site, so the cause must name the controller.
            watched
                .misconfiguration()
                .map(|reason| format!("{node}: {reason}"))
                .into_iter()
                .chain(watched.peers_with_wrong_secrets())
        });
        Self {
            raft,
            keys,
            master_key_fingerprint,
            succession: leadership_transfer,
        }
    }

    /// Cancellation-safe.
    pub async fn run(self) {
        let raft = &self.raft;
        let mut config = raft.config();
        let mut was_full = false;
        loop {
            self.keys.check_secrets(&self.master_key_fingerprint);
            self.succession
                .set_pepper_mismatch(self.keys.check_shared_pepper().is_err());

            raft.measure_free_space().await;
            let full = raft.full_disks();
            if let Some(reason) = full.first().filter(|_| !was_full) {
                log::warn!(reason:%; "new files and stored turns are refused, because a disk is nearly full");
            }
            was_full = !full.is_empty();

            tokio::time::sleep(MIN_READINESS_CHECK_INTERVAL).await;
            let _ = tokio::time::timeout(READINESS_CHECK_INTERVAL, config.changed()).await;
        }
    }
}
