//! Watches the whole site: every controller reads the counters of all controllers, and keeps the last minutes.
//!
//! Alerts, the console and `izar top` all use the same [`SiteHealthSnapshot`]. It is soft state. Every controller
//! has its own, so a new leader needs no time to collect one, and it is there without a quorum.

pub mod comparison;
pub mod downtime;
pub mod history;
pub mod latencies;
pub mod quotas;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future;
use izar_admin_types::alerts::ExternalServiceKind;
use izar_admin_types::master_key::MasterKeyReport;
use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::metrics::{ControllerMetrics, MetricKind};
use izar_cluster::objects::ObjectStore;
use izar_cluster::problems::{ProblemRegistry, RaisedAlarms, ServiceOutage};
use izar_cluster::rotation::MasterKeyRotation;
use izar_cluster::upgrade::{FeatureLevelVoter, UpgradeBlockers};
use izar_common::clock::wall_ms;
use izar_common::health::MachineStatus;
use izar_common::id::NodeId;
use izar_common::quic::{self, StreamSender};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::peer::ControllerCountersResponse;
use izar_common::{disk, tls};
use izar_consensus::raft::{RaftHandle, StateDigests};
use izar_inference::health::ControllerReadinessService;
use izar_scheduler::fleet::FleetView;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use downtime::DeploymentDowntimes;
use history::{RecentTrafficHistory, TrafficCounters};

/// The time between two snapshots.
pub const HEALTH_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);
/// A controller that takes longer to respond is missing from that snapshot.
const PEER_HEALTH_FETCH_TIMEOUT: Duration = Duration::from_millis(1500);

/// The counters and the health that one controller reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ControllerHealthReading {
    pub version: String,
    /// Changes when the process restarts, and its counters with it.
    pub incarnation: u64,
    pub draining: bool,
    /// Since the process started.
    pub traffic: TrafficCounters,
    /// Requests that were admitted, including those in a queue.
    pub running: u64,
    /// Requests in a queue, by deployment.
    pub queued: BTreeMap<String, u64>,
    pub machine: Option<MachineStatus>,
    /// How far another controller's clock is ahead.
    pub clock_ahead_ms: u64,
    pub problems: Vec<String>,
    pub alarms: RaisedAlarms,
    pub outages: Vec<ServiceOutage>,
    /// What keeps it from agreeing to a higher feature level.
    pub obstacles: UpgradeBlockers,
    #[serde(rename = "fingerprints")]
    pub state_digests: StateDigests,
    pub master_key: Option<MasterKeyReport>,
    /// The latest erasure that its search indexes have carried out.
    pub indexes_purged: u64,
}

/// The site at one moment.
#[derive(Debug, Clone, Default)]
pub struct SiteHealthSnapshot {
    /// Every member; `None` if it did not respond.
    pub controllers: BTreeMap<NodeId, Option<ControllerHealthReading>>,
    pub fleet: FleetView,
    pub history: RecentTrafficHistory,
    pub downtimes: DeploymentDowntimes,
}

/// What a [`SiteHealthMonitor`] is built from, and reads.
pub struct SiteHealthMonitorDeps {
    pub raft: RaftHandle,
    pub agents: AgentConnectionPool,
    pub health: Arc<ControllerReadinessService>,
    pub objects: Arc<ObjectStore>,
    pub metrics: Arc<ControllerMetrics>,
    /// The log index of the latest erasure of which nothing is left in this controller's search indexes.
    pub indexes_purged: Arc<AtomicU64>,
    pub certificates: Arc<tls::DaemonCertificates>,
    pub disk: Arc<disk::DiskSpaceGauge>,
    pub clock_ahead_ms: Arc<AtomicU64>,
    pub problems: ProblemRegistry,
    pub upgrade: FeatureLevelVoter,
    pub rotation: MasterKeyRotation,
}

/// A handle to the monitor. Cheap to clone.
#[derive(Clone)]
pub struct SiteHealthMonitor {
    deps: Arc<SiteHealthMonitorDeps>,
    snapshots: watch::Sender<Arc<SiteHealthSnapshot>>,
}

impl SiteHealthMonitor {
    pub fn new(deps: SiteHealthMonitorDeps) -> Self {
        Self {
            deps: Arc::new(deps),
            snapshots: watch::Sender::default(),
        }
    }

    /// The newest snapshot, and those that follow.
    pub fn snapshots(&self) -> watch::Receiver<Arc<SiteHealthSnapshot>> {
        self.snapshots.subscribe()
    }

    /// Takes snapshots for ever. Cancellation-safe.
    pub async fn run(self) {
        let mut ticks = tokio::time::interval(HEALTH_SNAPSHOT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_tick = Instant::now();
        loop {
            ticks.tick().await;
            let local_reading = self.local_reading();
            let now = Instant::now();
            let now_ms = wall_ms();
            let others = self.deps.raft.peer_addresses().into_iter();
            let fetches = others.map(|(node, _)| fetch_peer_reading(&self.deps.raft, node));
            let mut controllers: BTreeMap<_, _> =
                future::join_all(fetches).await.into_iter().collect();
            controllers.insert(self.deps.raft.origin().node.clone(), Some(local_reading));

            let keys = controllers.iter().map(|(node, reading)| {
                let report = reading.as_ref().and_then(|it| it.master_key.clone());
                (node.clone(), report)
            });
            self.deps.rotation.update_member_reports(keys.collect());

            let before = self.snapshots.borrow().clone();
            let mut history = before.history.clone();
            history.add(now_ms, now - last_tick, &before.controllers, &controllers);
            let fleet = self.deps.agents.fleet();
            let config = self.deps.raft.config().borrow().clone();
            let downtimes = downtime::advance(&before.downtimes, now - last_tick, &config, &fleet);
            last_tick = now;
            let snapshot = SiteHealthSnapshot {
                controllers,
                fleet,
                history,
                downtimes,
            };
            let old_differences = before.compare_fingerprints().differences;
            for difference in snapshot.compare_fingerprints().differences {
                if !old_differences.contains(&difference) {
                    log::error!(difference; "controllers have different data; see docs/upgrading.md");
                }
            }
            self.snapshots.send_replace(Arc::new(snapshot));
        }
    }

    /// Adds the metric of deployments that are down.
    pub fn register_metrics(&self, metrics: &ControllerMetrics) {
        let snapshots = self.snapshots();
        metrics.register_labeled(
            "izar_deployment_down",
            "1 for a deployment that has had no ready replica for longer than a load.",
            MetricKind::Gauge,
            move |samples| {
                let snapshot = snapshots.borrow().clone();
                for (id, downtime) in &snapshot.downtimes {
                    let labels = [("deployment", id.as_str())];
                    match downtime {
                        None => samples(&labels, 0.0),
                        Some(downtime) if downtime.is_overdue => samples(&labels, 1.0),
                        // A controller that has just started must not contradict those that have counted for longer.
                        Some(_) => {}
                    }
                }
            },
        );
    }

    /// This controller's alarms, at this moment.
    pub fn alarms(&self) -> RaisedAlarms {
        self.deps.problems.raised_alarms()
    }

    /// Sends this controller's reading to another controller.
    pub async fn serve_peer(&self, mut tx: StreamSender) -> anyhow::Result<()> {
        let json = serde_json::to_string(&self.local_reading())?;
        tx.send(&ControllerCountersResponse(json)).await?;
        quic::finish(&mut tx);
        Ok(())
    }

    fn local_reading(&self) -> ControllerHealthReading {
        let deps = &*self.deps;
        let (disk_free_bytes, disk_bytes) = deps.disk.free_and_total_bytes();
        let expiries = deps.certificates.expiries().into_iter();
        let machine = |certificate_expires| MachineStatus {
            certificate_expires,
            disk_free_bytes,
            disk_bytes,
        };
        ControllerHealthReading {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            incarnation: deps.raft.origin().incarnation,
            draining: *deps.health.watch_draining().borrow(),
            traffic: TrafficCounters::from_metrics(&deps.metrics),
            running: deps.metrics.running_requests.get().max(0) as u64,
            queued: deps.health.queue_lengths(),
            machine: expiries.map(|(_, expires)| expires).min().map(machine),
            clock_ahead_ms: deps.clock_ahead_ms.load(Relaxed),
            problems: deps.problems.list(),
            alarms: self.alarms(),
            outages: deps.problems.outages(),
            obstacles: deps.upgrade.blockers(),
            state_digests: deps.raft.state_digests(),
            master_key: Some(deps.rotation.report()),
            indexes_purged: deps.indexes_purged.load(Relaxed),
        }
    }
}

impl ControllerHealthReading {
    /// The external services of one kind that this controller cannot use.
    pub fn outages_of(&self, kind: ExternalServiceKind) -> Vec<ServiceOutage> {
        let all = self.outages.iter();
        all.filter(|one| one.kind == kind.name()).cloned().collect()
    }
}

impl SiteHealthSnapshot {
    /// The controllers that responded.
    pub fn readings(&self) -> impl Iterator<Item = (&NodeId, &ControllerHealthReading)> {
        let all = self.controllers.iter();
        all.filter_map(|(node, reading)| Some((node, reading.as_ref()?)))
    }
}

async fn fetch_peer_reading(
    raft: &RaftHandle,
    node: NodeId,
) -> (NodeId, Option<ControllerHealthReading>) {
    let fetching = async {
        let connection = raft.connection_to(&node).await?;
        let (mut tx, mut rx) = connection.open_bi(StreamKind::Reading).await.ok()?;
        quic::finish(&mut tx);
        let ControllerCountersResponse(json) = rx.expect().await.ok()?;
        serde_json::from_str(&json).ok()
    };
    let reading = tokio::time::timeout(PEER_HEALTH_FETCH_TIMEOUT, fetching).await;
    (node, reading.ok().flatten())
}
