//! This controller as a member of its Raft group: its data, and the loops that scrub and repair that data.

use std::sync::Arc;
use std::time::Duration;

use izar_admin_types::alerts::ControllerAlarm;
use izar_cluster::audit;
use izar_cluster::problems::ProblemRegistry;
use izar_cluster::rotation::rules;
use izar_common::clock::HybridClock;
use izar_common::{blob, quic};
use izar_config::Config;
use izar_consensus::raft::{self, RaftHandle, RaftOptions, reports};
use izar_consensus::text_repair::TextRepairer;
use izar_consensus::{members, rejoin, scrub};
use izar_state::command::Command;
use tokio::sync::watch;

use super::background::BackgroundTasks;
use super::damage::StorageDamageMonitor;
use super::keys::ClusterSecrets;
use super::{expiry, leadership};

/// This controller's running Raft member, with its secrets, endpoint and model files.
pub struct LocalRaftMember {
    pub options: raft::RaftOptions,
    pub keys: ClusterSecrets,
    pub endpoint: Arc<quic::QuicEndpoint>,
    pub raft: RaftHandle,
    pub raft_server: Arc<raft::RaftServer>,
    /// The files of models.
    pub models: blob::BlobStore,
}

impl LocalRaftMember {
    /// Opens the data directory, or installs another controller's snapshot in it, and joins the group.
    pub(crate) async fn start(
        config: &Config,
        keys: ClusterSecrets,
        endpoint: Arc<quic::QuicEndpoint>,
    ) -> anyhow::Result<Self> {
        let options = RaftOptions::new(config);
        if let Err(refusal) = rejoin::install_snapshot_if_needed(
            &options,
            &endpoint,
            &keys.master_key,
            izar_backup::snapshot_codec::SNAPSHOT_CODEC,
        )
        .await
        {
            reports::report_failed_start(&options, &endpoint, keys.fingerprints()).await;
            return Err(refusal);
        }
        let reserve_mib = config.audit.reserve_mib.unwrap_or(0);
        let models =
            blob::BlobStore::for_models(config.models_folder(), config.raft.log_mib, reserve_mib)?;

        let compaction_holds = rejoin::hold_peer_compaction(&options, &endpoint)?;
        let clock = Arc::new(HybridClock::default());
        let (raft, raft_server) = RaftHandle::start(options.clone(), endpoint.clone(), clock)?;
        // A controller without data can have any keys.
        let key_check = raft.state().read(|state| {
            (state.applied_index() > 0)
                .then(|| rules::check_configured_keys(&keys.configured_keys, state.master_keys()))
        });
        if let Some(Err(refusal)) = key_check {
            raft_server.shutdown().await;
            reports::report_failed_start(&options, &endpoint, keys.fingerprints()).await;
            return Err(refusal);
        }
        drop(compaction_holds);

        raft.configure_disks(models.clone(), reserve_mib);
        Ok(Self {
            options,
            keys,
            endpoint,
            raft,
            raft_server: Arc::new(raft_server),
            models,
        })
    }

    /// Starts the loops that track who belongs to the group: revoked certificates, the pepper, conf changes and
    /// membership gossip.
    pub(crate) fn start_membership_tasks(&self, background: &BackgroundTasks) {
        let raft = &self.raft;
        background.spawn_vital(
            "revoked-certificates",
            refuse_revoked_certificates(raft.config(), self.endpoint.clone()),
        );
        background.spawn_restarting(
            "pepper",
            (raft.clone(), self.keys.pepper.clone()),
            |(raft, pepper)| izar_migration::record_pepper_id(raft, pepper),
        );
        background.spawn_restarting("member-changes", raft.clone(), members::complete_changes);
        background.spawn_restarting(
            "member-news",
            (
                raft.clone(),
                self.options.clone(),
                self.endpoint.clone(),
                self.keys.master_key.clone(),
            ),
            |(raft, options, endpoint, master_key)| {
                members::gossip::run(raft, options, endpoint, master_key)
            },
        );
    }

    /// Starts the loops that find and repair damaged data.
    pub(crate) fn start_repair_tasks(
        &self,
        config: &Config,
        background: &BackgroundTasks,
        problems: &ProblemRegistry,
    ) {
        let repairer = TextRepairer {
            codec: izar_backup::snapshot_codec::SNAPSHOT_CODEC,
            raft: self.raft.clone(),
            endpoint: self.endpoint.clone(),
            master_key: self.keys.master_key.clone(),
        };
        background.spawn_restarting("mender", repairer, TextRepairer::run);

        let raft = self.raft.clone();
        let scrub_settings = config.scrub;
        let run_pass = move || scrub::run_pass(raft.clone(), scrub_settings);
        background.spawn_restarting(
            "scrub",
            (config.data_dir.clone(), self.models.clone(), run_pass),
            move |(folder, models, run_pass)| scrub_settings.run(folder, models, run_pass),
        );

        let damage_monitor = StorageDamageMonitor {
            raft: self.raft.clone(),
            data_dir: config.data_dir.clone(),
            models: self.models.clone(),
            latest_findings: watch::Sender::default(),
        };
        background.spawn_restarting("damage", damage_monitor.clone(), StorageDamageMonitor::run);
        problems.add_alarm_source(ControllerAlarm::DataDamaged, move || {
            damage_monitor.findings()
        });
    }

    /// Starts the maintenance loops, which must not run before the controller serves.
    pub(crate) fn start_maintenance(&self, background: &BackgroundTasks) {
        let raft = &self.raft;
        background.spawn_restarting("orphans", raft.clone(), close_orphaned_turns);
        background.spawn_restarting("expiry", raft.clone(), expiry::run);
        background.spawn_restarting(
            "audit-fetch",
            (raft.clone(), self.endpoint.clone()),
            |(raft, endpoint)| audit::fetch::run(raft, endpoint),
        );
        background.spawn_restarting("status", raft.leadership(), leadership::report_changes);
    }
}

/// Refuses nodes with revoked certificates, from the first connection on.
fn refuse_revoked_certificates(
    mut config: watch::Receiver<Arc<izar_state::ReplicatedConfig>>,
    endpoint: Arc<quic::QuicEndpoint>,
) -> impl Future<Output = ()> {
    endpoint.revoke(config.borrow_and_update().revoked.iter());
    async move {
        while config.changed().await.is_ok() {
            let revoked = config.borrow_and_update().revoked.clone();
            endpoint.revoke(revoked.iter());
        }
    }
}

/// Closes, as abandoned, the turns that earlier runs of this controller left open.
async fn close_orphaned_turns(raft: RaftHandle) {
    let origin = raft.origin().clone();
    let command = Command::CloseOrphans {
        node: origin.node,
        before_incarnation: origin.incarnation,
    };

    while let Err(unavailable) = raft.propose(command.clone()).await {
        log::debug!(reason = unavailable.reason; "cannot close orphaned turns without a leader; retrying");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
