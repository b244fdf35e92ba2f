//! A controller without its HTTP side: a member of its Raft group, with the loops that repair, expire and replicate its
//! data.
//!
//! The daemon adds the APIs, and `tests/simulation` adds clients, so both run the same wiring. This crate
//! decides only who leads. It uses `izar-cluster` and the crates below that, and knows no requests.
#![forbid(unsafe_code)]

mod background;
mod cluster;
mod damage;
mod expiry;
mod keys;
mod leadership;
mod leadership_transfer;
mod member;
mod peers;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::Context;
use izar_admin_types::alerts::ControllerAlarm;
use izar_cluster::dates::SiteClockTracker;
use izar_cluster::objects::S3Bucket;
use izar_cluster::problems::ProblemRegistry;
use izar_cluster::rotation::{self, MasterKeyRotation, ResealSearchIndexesFn};
use izar_common::quic::QuicEndpoint;
use izar_common::tls::NodeTls;
use izar_config::Config;
use izar_consensus::{members, raft, rejoin};

pub use background::BackgroundTasks;
pub use cluster::ClusterServices;
pub use keys::ClusterSecrets;
pub use leadership_transfer::LeadershipTransferLoop;
pub use member::LocalRaftMember;
pub use peers::DiagnosticStreamHandler;

/// How long the last API calls may take to reach the audit trail at shutdown.
const SHUTDOWN_AUDIT_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// A running node.
pub struct ControllerNode {
    pub member: LocalRaftMember,
    pub cluster: ClusterServices,
    pub dates: SiteClockTracker,
    pub leadership_transfer: LeadershipTransferLoop,
    /// How far the fastest other clock is ahead of this one.
    pub clock_ahead_ms: Arc<AtomicU64>,
    /// The snapshot that is on its way to another controller.
    pub snapshot_progress: rejoin::SnapshotSendProgress,
    /// Its loops. The caller may add its own.
    pub background: BackgroundTasks,
    pub problems: ProblemRegistry,
}

/// What a node is started with, besides its configuration.
pub struct ControllerNodeDeps<'a> {
    pub keys: ClusterSecrets,
    pub tls: &'a NodeTls,
    pub endpoint: QuicEndpoint,
    pub bucket: Option<S3Bucket>,
    pub problems: ProblemRegistry,
}

/// Why a controller stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownReason {
    Requested,
    /// The others have compacted entries that it needs, so it must restart and install a snapshot.
    NeedsSnapshot,
    /// Its data directory was rolled back to an old copy, and it must restart.
    RolledBack,
    /// It was removed from its site, and stops for good.
    Removed,
}

impl ControllerNode {
    /// Opens or fills the data directory, and joins the group. The caller then calls [`ControllerNode::serve_peers`].
    pub async fn start(config: &Config, deps: ControllerNodeDeps<'_>) -> anyhow::Result<Self> {
        let ControllerNodeDeps {
            keys,
            tls,
            endpoint,
            bucket,
            problems,
        } = deps;
        let background = BackgroundTasks::default();
        let member = LocalRaftMember::start(config, keys, Arc::new(endpoint)).await?;
        member.start_membership_tasks(&background);
        let cluster =
            ClusterServices::start(config, &member, tls, bucket, &background, &problems).await?;
        member.start_repair_tasks(config, &background, &problems);

        let clock_ahead_ms = Arc::new(AtomicU64::new(0));
        let dates = SiteClockTracker::new(
            member.raft.clone(),
            member.options.audit_retention_ms,
            clock_ahead_ms.clone(),
        );
        background.spawn_restarting("clocks", dates.clone(), SiteClockTracker::run);
        let watched_dates = dates.clone();
        problems.add_alarm_source(ControllerAlarm::DateUnconfirmed, move || {
            watched_dates.site_clock_problem()
        });
        let watched_dates = dates.clone();
        problems.add_alarm_source(ControllerAlarm::DataOverdue, move || {
            watched_dates.overdue_data_problem()
        });
        let watched_dates = dates.clone();
        problems.add_alarm_source(ControllerAlarm::WrongClock, move || {
            watched_dates.own_clock_problem()
        });

        let leadership_transfer = LeadershipTransferLoop::new(member.raft.clone(), &cluster);
        background.spawn_restarting(
            "succession",
            leadership_transfer.clone(),
            LeadershipTransferLoop::run,
        );

        Ok(Self {
            member,
            cluster,
            dates,
            leadership_transfer,
            clock_ahead_ms,
            snapshot_progress: rejoin::SnapshotSendProgress::default(),
            background,
            problems,
        })
    }

    /// Starts this controller's part in replacing the master key.
    pub fn start_rotation(&self, reseal_indexes: ResealSearchIndexesFn) -> MasterKeyRotation {
        let member = &self.member;
        let rotation = MasterKeyRotation::new(rotation::KeyRotationDeps {
            raft: member.raft.clone(),
            partner_link: self.cluster.partner_link.clone(),
            master_key: member.keys.master_key.clone(),
            fingerprints: member.keys.configured_keys.clone(),
            keyring: self.cluster.keyring.clone(),
            problems: self.problems.clone(),
            data_dir: member.options.data_dir.clone(),
            reseal_indexes,
        });
        self.background
            .spawn_restarting("rotation", rotation.clone(), MasterKeyRotation::run);
        rotation
    }

    /// Starts the maintenance loops, which must not run before the controller serves.
    pub fn start_maintenance(&self) {
        self.member.start_maintenance(&self.background);
        let leaving = self.cluster.leaving.clone();
        self.background
            .spawn_restarting("leaving", leaving, |leaving| async move {
                leaving.avoid_leadership().await
            });
    }

    /// Waits until this site has caught up with the other one. Returns early if this member must restart first.
    pub async fn catch_up_with_partner(&self) {
        tokio::select! {
            () = self.cluster.partner_link.catch_up() => {}
            _ = self.wait_for_forced_shutdown() => {}
        }
    }

    /// Resolves when this controller must stop without a request to. Cancellation-safe.
    pub async fn wait_for_forced_shutdown(&self) -> ShutdownReason {
        let raft = &self.member.raft;
        tokio::select! {
            () = raft.wait_until_snapshot_needed() => ShutdownReason::NeedsSnapshot,
            () = raft.rollback_recovery().wait_until_restart_needed() => ShutdownReason::RolledBack,
            () = members::wait_until_removed(raft) => ShutdownReason::Removed,
        }
    }

    /// Transfers leadership, waits for `drain` to end the requests, then closes connections and storage.
    pub async fn stop(
        self,
        reason: ShutdownReason,
        drain: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let Self {
            member, cluster, ..
        } = &self;
        let removal_recorded = match reason {
            ShutdownReason::Removed => members::record_removal(&member.options).await,
            _ => Ok(()),
        };
        cluster.leaving.mark_stopping();
        if let Some(leader) = cluster.leaving.transfer_leadership().await {
            log::debug!(leader:%; "handed over leadership");
        }
        drain.await;

        let _ =
            tokio::time::timeout(SHUTDOWN_AUDIT_FLUSH_TIMEOUT, cluster.audit.flush_pending()).await;
        cluster.agents.stop().await;
        member.raft_server.shutdown().await;
        self.background.shutdown_token.cancel();
        tokio::join!(member.endpoint.close(), cluster.partner_link.close());
        self.background.join().await;
        self.problems.close();

        if reason == ShutdownReason::NeedsSnapshot {
            raft::rebuild::mark_needs_snapshot(&member.options)?;
        }
        removal_recorded.context("record the removal in the data directory")
    }
}
