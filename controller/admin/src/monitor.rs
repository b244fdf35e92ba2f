//! Watches the whole site: every controller reads the counters of all controllers, and keeps the last minutes.
//!
//! Alerts, the console and `izar top` all use the same [`Snapshot`]. It is soft state. Every controller
//! has its own, so a new leader needs no time to collect one, and it is there without a quorum.

pub mod comparison;
pub mod history;
pub mod latencies;
pub mod quotas;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future;
use izar_admin_types::alerts::{Alarm, Neighbour};
use izar_admin_types::master_key::KeyReport;
use izar_cluster::agents::Agents;
use izar_cluster::metrics::Metrics;
use izar_cluster::objects::Objects;
use izar_cluster::problems::{Alarms, Outage, Problems};
use izar_cluster::rotation::Rotation;
use izar_cluster::upgrade::{Obstacles, Upgrade};
use izar_common::clock::wall_ms;
use izar_common::health::Machine;
use izar_common::id::NodeId;
use izar_common::quic::{self, Sender};
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::ReadingAnswer;
use izar_common::{disk, tls};
use izar_consensus::raft::{Fingerprints, Raft};
use izar_inference::health::Health;
use izar_scheduler::fleet::Fleet;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use history::{History, Traffic};

/// The time between two snapshots.
pub const TICK: Duration = Duration::from_secs(2);
/// A controller that takes longer to answer is missing from that snapshot.
const PEER_LIMIT: Duration = Duration::from_millis(1500);

/// What one controller says about itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reading {
    pub version: String,
    /// Changes when the process restarts, and its counters with it.
    pub incarnation: u64,
    pub draining: bool,
    /// Since the process started.
    pub traffic: Traffic,
    /// Requests that were admitted, including those in a queue.
    pub running: u64,
    /// Requests in a queue, by deployment.
    pub queued: BTreeMap<String, u64>,
    pub machine: Option<Machine>,
    /// How far another controller's clock is ahead.
    pub clock_ahead_ms: u64,
    pub problems: Vec<String>,
    pub alarms: Alarms,
    pub outages: Vec<Outage>,
    /// Why it cannot use the object store, for versions without `outages`.
    pub object_store: Option<String>,
    /// What keeps it from agreeing to a higher feature level.
    pub obstacles: Obstacles,
    pub fingerprints: Fingerprints,
    pub master_key: Option<KeyReport>,
    /// The latest erasure that its search indexes have carried out. Version 0.1.0 stores none.
    pub indexes_purged: Option<u64>,
}

/// The site at one moment.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// Every member; `None` if it did not answer.
    pub controllers: BTreeMap<NodeId, Option<Reading>>,
    pub fleet: Fleet,
    pub history: History,
}

/// What the monitor reads.
pub struct Parts {
    pub raft: Raft,
    pub agents: Agents,
    pub health: Arc<Health>,
    pub objects: Arc<Objects>,
    pub metrics: Arc<Metrics>,
    /// The log index of the latest erasure of which nothing is left in this controller's search indexes.
    pub indexes_purged: Arc<AtomicU64>,
    pub certificates: Arc<tls::Certificates>,
    pub disk: Arc<disk::Seen>,
    pub clock_ahead_ms: Arc<AtomicU64>,
    pub problems: Problems,
    pub upgrade: Upgrade,
    pub rotation: Rotation,
}

/// A handle to the monitor. Cheap to clone.
#[derive(Clone)]
pub struct Monitor {
    parts: Arc<Parts>,
    snapshots: watch::Sender<Arc<Snapshot>>,
}

impl Monitor {
    pub fn new(parts: Parts) -> Self {
        Self {
            parts: Arc::new(parts),
            snapshots: watch::Sender::default(),
        }
    }

    /// The newest snapshot, and those that follow.
    pub fn snapshots(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshots.subscribe()
    }

    /// Takes snapshots for ever. Cancellation-safe.
    pub async fn run(self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last = Instant::now();
        loop {
            ticks.tick().await;
            let (own, now, now_ms) = (self.reading(), Instant::now(), wall_ms());
            let others = self.parts.raft.others().into_iter();
            let asked = others.map(|(node, _)| ask(&self.parts.raft, node));
            let mut controllers: BTreeMap<_, _> =
                future::join_all(asked).await.into_iter().collect();
            controllers.insert(self.parts.raft.origin().node.clone(), Some(own));

            let keys = controllers.iter().map(|(node, reading)| {
                let report = reading.as_ref().and_then(|it| it.master_key.clone());
                (node.clone(), report)
            });
            self.parts.rotation.observe(keys.collect());

            let before = self.snapshots.borrow().clone();
            let mut history = before.history.clone();
            history.add(now_ms, now - last, &before.controllers, &controllers);
            last = now;
            let snapshot = Snapshot {
                controllers,
                fleet: self.parts.agents.fleet(),
                history,
            };
            let known = before.compare().differences;
            for difference in snapshot.compare().differences {
                if !known.contains(&difference) {
                    log::error!(difference; "controllers have different data; see docs/upgrading.md");
                }
            }
            self.snapshots.send_replace(Arc::new(snapshot));
        }
    }

    /// This controller's alarms, at this moment.
    pub fn alarms(&self) -> Alarms {
        self.parts.problems.alarms()
    }

    /// Answers another controller.
    pub async fn serve(&self, mut tx: Sender) -> anyhow::Result<()> {
        let json = serde_json::to_string(&self.reading())?;
        tx.send(&ReadingAnswer(json)).await?;
        quic::finish(&mut tx);
        Ok(())
    }

    fn reading(&self) -> Reading {
        let parts = &*self.parts;
        let (disk_free_bytes, disk_bytes) = parts.disk.bytes();
        let expiries = parts.certificates.expiries().into_iter();
        let machine = |certificate_expires| Machine {
            certificate_expires,
            disk_free_bytes,
            disk_bytes,
        };
        Reading {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            incarnation: parts.raft.origin().incarnation,
            draining: *parts.health.draining().borrow(),
            traffic: Traffic::of(&parts.metrics),
            running: parts.metrics.running_requests.get().max(0) as u64,
            queued: parts.health.queued(),
            machine: expiries.map(|(_, expires)| expires).min().map(machine),
            clock_ahead_ms: parts.clock_ahead_ms.load(Relaxed),
            problems: parts.problems.list(),
            alarms: self.alarms(),
            outages: parts.problems.outages(),
            object_store: parts.objects.problem(),
            obstacles: parts.upgrade.obstacles(),
            fingerprints: parts.raft.fingerprints(),
            master_key: Some(parts.rotation.report()),
            indexes_purged: Some(parts.indexes_purged.load(Relaxed)),
        }
    }
}

impl Reading {
    /// The neighbours of one kind that this controller cannot use.
    pub fn outages_of(&self, kind: Neighbour) -> Vec<Outage> {
        if !self.outages.is_empty() {
            let all = self.outages.iter();
            return all.filter(|one| one.kind == kind.name()).cloned().collect();
        }
        // Versions before 0.4.0 report only these two.
        let cause = match kind {
            Neighbour::ObjectStore => self.object_store.clone(),
            Neighbour::Kms => self.alarms.get(Alarm::Kms.name()).cloned(),
            _ => None,
        };
        Vec::from_iter(cause.map(|cause| Outage::new(kind, String::new(), cause)))
    }
}

impl Snapshot {
    /// The controllers that answered.
    pub fn readings(&self) -> impl Iterator<Item = (&NodeId, &Reading)> {
        let all = self.controllers.iter();
        all.filter_map(|(node, reading)| Some((node, reading.as_ref()?)))
    }
}

async fn ask(raft: &Raft, node: NodeId) -> (NodeId, Option<Reading>) {
    let asking = async {
        let connection = raft.connection_to(&node).await?;
        let (mut tx, mut rx) = connection.open_bi(Open::Reading).await.ok()?;
        quic::finish(&mut tx);
        let ReadingAnswer(json) = rx.expect().await.ok()?;
        let mut reading: Reading = serde_json::from_str(&json).ok()?;
        reading.traffic.estimate_missing();
        Some(reading)
    };
    let reading = tokio::time::timeout(PEER_LIMIT, asking).await;
    (node, reading.ok().flatten())
}
