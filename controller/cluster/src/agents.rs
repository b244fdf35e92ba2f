//! Sessions with agents: assignments go down, reports come up, and each job has its own stream.
//!
//! Every controller has a session with every agent of its site and can place jobs there; only the
//! leader plans. Everything known about agents is soft state: a restarted controller learns it
//! again from the first reports.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use izar_common::blob::Store;
use izar_common::chat::Job;
use izar_common::clock::wall_ms;
use izar_common::health::gpu::{Action, RepairOutcome};
use izar_common::id::{DeploymentId, Hash, NodeId, TurnId, WorkerId};
use izar_common::quic::Connection;
use izar_common::tasks;
use izar_consensus::raft::Raft;
use izar_scheduler::fleet::{Fleet, Unsized};
use izar_scheduler::queue::Room;
use izar_sizing::Footprint;
use izar_spread::Seed;
use izar_state::deployments::repairs::OpenRepair;
use izar_state::{Config, Deployment, Model};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::kms::Keyring;

mod assignment;
mod footprints;
mod job;
mod keys;
mod lead;
mod logs;
mod roster;
mod scaling;
mod session;
mod settle;
mod sleep;
#[cfg(test)]
mod tests;
mod tripwire;

pub use izar_scheduler::routing::NoPlace;

pub use job::{AgentLost, JobStream, Seat, Watch};
use roster::Roster;
use tripwire::Tripwires;

/// A handle that accepts the connections of agents and sends jobs to their workers.
#[derive(Clone)]
pub struct Agents {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    store: Store,
    seed: Arc<Seed>,
    keyring: Keyring,
    roster: Arc<Roster>,
    tripwires: Arc<Tripwires>,
    /// Agents whose sessions were ended because they seemed to have failed.
    given_up: AtomicU64,
    /// GPU repairs that ended while this controller led.
    repairs: Mutex<BTreeMap<(Action, RepairOutcome), u64>>,
    /// Marked when an operator wants the agents' disks pruned.
    prune: tokio::sync::watch::Sender<()>,
    queued: OnceLock<scaling::Queued>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Inner {
    fn count_repair(&self, action: Action, outcome: RepairOutcome) {
        let mut counts = self
            .repairs
            .lock()
            .expect("no panic while the counts are held");
        *counts.entry((action, outcome)).or_default() += 1;
    }
}

impl Agents {
    /// Starts planning, which only has an effect while this controller leads. `store` has the model
    /// files that agents fetch.
    pub fn start(raft: Raft, store: Store, keyring: Keyring) -> Self {
        let roster = Arc::new(Roster::new(raft.config()));
        let tripwires = Arc::new(Tripwires::default());
        let inner = Inner {
            raft,
            seed: Seed::new(store.clone()),
            store,
            keyring,
            roster,
            tripwires,
            given_up: AtomicU64::new(0),
            repairs: Mutex::default(),
            prune: Default::default(),
            queued: OnceLock::new(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let agents = Self {
            inner: Arc::new(inner),
        };
        let inner = agents.inner.clone();
        agents.inner.tasks.spawn(tasks::vital("agents", async move {
            tokio::select! {
                () = tasks::restarting("planner", (), |()| lead::run(&inner)) => {}
                () = tasks::restarting("footprints", (), |()| footprints::run(&inner)) => {}
                () = tasks::restarting("scaling", (), |()| scaling::run(&inner)) => {}
                () = tasks::restarting("sick-workers", (), |()| inner.roster.treat()) => {}
                () = tasks::restarting("settling", (), |()| settle::run(&inner)) => {}
                () = inner.stop.cancelled() => {}
            }
        }));
        agents
    }

    /// Accepts the tripwire connections of agents. The listener should have the port at which
    /// agents reach this controller.
    pub fn serve_tripwires(&self, listener: TcpListener) {
        let inner = &self.inner;
        let serving =
            inner
                .tripwires
                .clone()
                .serve(listener, inner.stop.clone(), inner.tasks.clone());
        inner.tasks.spawn(tasks::vital("tripwires", serving));
    }

    /// Serves an accepted connection of an agent until it ends. A second connection of the same
    /// agent replaces the first.
    pub async fn serve(&self, connection: Connection) {
        session::serve(self, connection).await;
    }

    /// Sends a job to the worker that has the least to do for it, or returns why none can take it.
    ///
    /// Dropping the future or the stream cancels the job.
    pub async fn submit(&self, job: Job, watch: &Watch) -> Result<JobStream, NoPlace> {
        self.inner.roster.submit(job, &[], Some(watch)).await
    }

    /// Like `submit`, for a job that some workers have just failed: they get it only if no other
    /// worker can take it.
    pub async fn submit_avoiding(
        &self,
        job: Job,
        avoid: &[WorkerId],
        watch: Option<&Watch>,
    ) -> Result<JobStream, NoPlace> {
        self.inner.roster.submit(job, avoid, watch).await
    }

    /// Sends a job to the worker that had an earlier one, whatever its load.
    pub async fn submit_to(&self, seat: &Seat, job: Job, watch: Option<&Watch>) -> JobStream {
        self.inner.roster.submit_to(seat, job, watch).await
    }

    /// Fails for a request that is known to crash workers.
    pub fn check(&self, watch: &Watch) -> Result<(), NoPlace> {
        let judge = |fleet: &mut Fleet| fleet.suspects.judge(&watch.request);
        self.inner.roster.with_fleet(judge).map(drop)
    }

    /// Counts a request that `worker` has finished, after the workers `failed` had answered it with an error.
    pub fn finished(&self, watch: &Watch, worker: &WorkerId, failed: &[WorkerId]) {
        self.inner.roster.finished(&watch.request, worker, failed);
    }

    /// Returns how many jobs the workers of a deployment can take.
    pub fn room(&self, deployment: &DeploymentId, revision: Hash) -> Room {
        self.inner.roster.room(deployment, revision)
    }

    /// Resolves when there may be more room than before. Only one task may wait.
    pub async fn freed(&self) {
        self.inner.roster.freed.notified().await;
    }

    /// Reads the answer of a job that another controller started, if an agent still has it.
    pub async fn attach(&self, turn: TurnId, choice: u32) -> Option<JobStream> {
        self.inner.roster.attach(turn, choice).await
    }

    /// Returns the sealed request of a turn that another controller started, if an agent still has
    /// it.
    pub async fn recall(&self, turn: TurnId) -> Option<Vec<u8>> {
        self.inner.roster.recall(turn).await
    }

    /// Number of agents that seemed to have failed. Each one that had not was a false alarm.
    pub fn given_up(&self) -> u64 {
        self.inner.given_up.load(Relaxed)
    }

    /// GPU repairs that ended while this controller led.
    pub fn repairs(&self) -> BTreeMap<(Action, RepairOutcome), u64> {
        self.inner
            .repairs
            .lock()
            .expect("no panic while the counts are held")
            .clone()
    }

    /// Repairs that agents were ordered to do and that have not ended.
    pub fn open_repairs(&self) -> Vec<OpenRepair> {
        self.inner
            .raft
            .config()
            .borrow()
            .repairs
            .values()
            .cloned()
            .collect()
    }

    /// The revision of a deployment that new requests are tokenized for.
    pub fn revision(&self, config: &Config, deployment: &Deployment) -> Hash {
        self.inner.roster.revision(config, deployment)
    }

    /// Returns the memory that a language model needs. The fleet knows it from then on.
    pub async fn footprint(&self, model: &Model) -> Result<Arc<Footprint>, Unsized> {
        footprints::get(&self.inner, model).await
    }

    /// Asks the connected agents to delete the model files that they do not use.
    pub fn prune(&self) {
        self.inner.prune.send_replace(());
    }

    /// Returns a copy of what is known about all agents.
    pub fn fleet(&self) -> Fleet {
        self.inner.roster.fleet()
    }

    /// How many agents are connected, or have reported within this time.
    pub fn heard_within(&self, time: Duration) -> usize {
        let now_ms = wall_ms();
        let is_recent = |at_ms| Duration::from_millis(now_ms.abs_diff(at_ms)) < time;
        self.inner.roster.with_fleet(|fleet| {
            let all = fleet.agents.values();
            all.filter(|view| view.connected || is_recent(view.last_report_ms))
                .count()
        })
    }

    /// Forgets a disconnected agent; returns whether there was one.
    pub fn forget(&self, agent: &NodeId) -> bool {
        self.inner.roster.forget(agent)
    }

    /// Closes every session and waits until all tasks have ended.
    pub async fn stop(&self) {
        self.inner.stop.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }
}
