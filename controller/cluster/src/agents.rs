//! The controller's sessions with agents. It sends assignments, receives reports, and opens one stream for each job.
//!
//! Every controller has a session with every agent of its site and can place jobs there; only the
//! leader plans. Everything known about agents is soft state: a restarted controller learns it
//! again from the first reports.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use izar_common::blob::BlobStore;
use izar_common::chat::WorkerJob;
use izar_common::clock::wall_ms;
use izar_common::health::gpu::{GpuRepairAction, GpuRepairOutcome};
use izar_common::id::{DeploymentId, Hash, NodeId, TurnId, WorkerId};
use izar_common::quic::PeerConnection;
use izar_common::tasks;
use izar_consensus::raft::RaftHandle;
use izar_scheduler::fleet::{FleetView, UnknownFootprintReason};
use izar_scheduler::queue::DispatchCapacity;
use izar_sizing::ModelFootprint;
use izar_spread::ControllerSeeder;
use izar_state::deployments::repairs::OpenGpuRepair;
use izar_state::{Deployment, RegisteredModel, ReplicatedConfig};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::kms::Keyring;

mod assignment;
mod capacity_watch;
mod footprints;
mod job;
mod keys;
mod leader;
mod logs;
mod pacing;
mod registry;
mod scaling;
mod session;
mod settlement;
mod sleep;
#[cfg(test)]
mod tests;
mod tripwire;

pub use izar_scheduler::routing::RoutingError;

pub use capacity_watch::CapacityWatch;
pub use job::{JobEventStream, JobLocation, JobLostError, RequestCrashAttribution};
use registry::AgentRegistry;
pub use registry::{MAX_JOB_TOKENS, PreparedJob};
pub use session::{AGENT_SILENCE_CHECK_INTERVAL, AgentSilenceDetector};
use tripwire::LivenessTripwireRegistry;

/// A handle that accepts the connections of agents and sends jobs to their workers.
#[derive(Clone)]
pub struct AgentConnectionPool {
    shared: Arc<AgentPoolShared>,
}

struct AgentPoolShared {
    raft: RaftHandle,
    blob_store: BlobStore,
    /// Sends model files to agents.
    seeder: Arc<ControllerSeeder>,
    keyring: Keyring,
    registry: Arc<AgentRegistry>,
    /// Accepts the TCP connections (tripwires) that break the moment an agent's process dies.
    liveness_server: Arc<LivenessTripwireRegistry>,
    /// The number of sessions that were closed because their agent seemed to have failed.
    presumed_dead_count: AtomicU64,
    /// GPU repairs that ended while this controller led.
    repair_counts: Mutex<BTreeMap<(GpuRepairAction, GpuRepairOutcome), u64>>,
    /// Marked as changed when an operator asks to prune the agents' disks.
    prune_signal: tokio::sync::watch::Sender<()>,
    queued_deployments: OnceLock<scaling::QueuedDeploymentsFn>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl AgentPoolShared {
    fn count_repair(&self, action: GpuRepairAction, outcome: GpuRepairOutcome) {
        let mut counts = self
            .repair_counts
            .lock()
            .expect("no panic while the counts are held");
        *counts.entry((action, outcome)).or_default() += 1;
    }
}

impl AgentConnectionPool {
    /// Starts the background loops. Planning only has an effect while this controller leads. `blob_store` has the model
    /// files that agents fetch.
    pub fn start(raft: RaftHandle, blob_store: BlobStore, keyring: Keyring) -> Self {
        let registry = Arc::new(AgentRegistry::new(raft.config()));
        let liveness_server = Arc::new(LivenessTripwireRegistry::default());
        let shared = AgentPoolShared {
            raft,
            seeder: ControllerSeeder::new(blob_store.clone()),
            blob_store,
            keyring,
            registry,
            liveness_server,
            presumed_dead_count: AtomicU64::new(0),
            repair_counts: Mutex::default(),
            prune_signal: Default::default(),
            queued_deployments: OnceLock::new(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let agents = Self {
            shared: Arc::new(shared),
        };
        let shared = agents.shared.clone();
        agents.shared.tasks.spawn(tasks::process_critical("agents", async move {
            tokio::select! {
                () = tasks::restarting("planner", (), |()| leader::run(&shared)) => {}
                () = tasks::restarting("footprints", (), |()| footprints::run(&shared)) => {}
                () = tasks::restarting("scaling", (), |()| scaling::run(&shared)) => {}
                () = tasks::restarting("sick-workers", (), |()| shared.registry.run_remedies()) => {}
                () = tasks::restarting("settling", (), |()| settlement::run(&shared)) => {}
                () = shared.stop.cancelled() => {}
            }
        }));
        agents
    }

    /// Accepts the tripwire connections of agents. The listener should have the port at which
    /// agents reach this controller.
    pub fn serve_tripwires(&self, listener: TcpListener) {
        let shared = &self.shared;
        let serving = shared.liveness_server.clone().serve(
            listener,
            shared.stop.clone(),
            shared.tasks.clone(),
        );
        shared
            .tasks
            .spawn(tasks::process_critical("tripwires", serving));
    }

    /// Serves an accepted connection of an agent until it ends. A second connection of the same
    /// agent replaces the first.
    pub async fn serve(&self, connection: PeerConnection) {
        session::serve(self, connection).await;
    }

    /// Sends a job to the worker with the lowest estimated cost for it, or returns why none can take it.
    ///
    /// Dropping the future or the stream cancels the job.
    pub async fn submit(
        &self,
        job: WorkerJob,
        crash_watch: &RequestCrashAttribution,
    ) -> Result<JobEventStream, RoutingError> {
        self.shared
            .registry
            .submit(job, &[], Some(crash_watch))
            .await
    }

    /// Like `submit`, for a job that some workers have just failed: they get it only if no other
    /// worker can take it.
    pub async fn submit_avoiding(
        &self,
        job: WorkerJob,
        avoid: &[WorkerId],
        crash_watch: Option<&RequestCrashAttribution>,
    ) -> Result<JobEventStream, RoutingError> {
        self.shared.registry.submit(job, avoid, crash_watch).await
    }

    /// Hashes a job's tokens once, for all its attempts and choices.
    pub fn prepare(&self, job: WorkerJob) -> PreparedJob {
        self.shared.registry.prepare(job)
    }

    /// Like `submit_avoiding`, for one choice of a prepared job. Its tokens are copied only if a worker takes it.
    pub async fn submit_prepared(
        &self,
        prepared: &PreparedJob,
        choice: u32,
        avoid: &[WorkerId],
        crash_watch: &RequestCrashAttribution,
    ) -> Result<JobEventStream, RoutingError> {
        (self.shared.registry)
            .submit_prepared(prepared, choice, avoid, Some(crash_watch))
            .await
    }

    /// For a job that no worker of `deployment` could take.
    pub fn watch_capacity(&self, deployment: &DeploymentId) -> CapacityWatch {
        self.shared.registry.capacity_signals.watch(deployment)
    }

    /// Sends a job to the worker that ran an earlier job, whatever its load.
    pub async fn submit_to(
        &self,
        location: &JobLocation,
        job: WorkerJob,
        crash_watch: Option<&RequestCrashAttribution>,
    ) -> JobEventStream {
        self.shared
            .registry
            .submit_to(location, job, crash_watch)
            .await
    }

    /// If a job that waits at `worker` could start elsewhere at once, returns the workers that it must avoid to get
    /// there.
    pub fn workers_without_room(
        &self,
        worker: &WorkerId,
        known_tokens: u32,
        numerics: Option<izar_common::id::NumericsId>,
        crash_watch: &RequestCrashAttribution,
    ) -> Option<Vec<WorkerId>> {
        (self.shared.registry).workers_without_room(worker, known_tokens, numerics, crash_watch)
    }

    /// Fails for a request that is known to crash workers.
    pub fn check_not_crashing(
        &self,
        crash_watch: &RequestCrashAttribution,
    ) -> Result<(), RoutingError> {
        let evaluate = |fleet: &mut FleetView| fleet.suspects.evaluate(&crash_watch.fingerprint);
        self.shared.registry.with_fleet(evaluate).map(drop)
    }

    /// Records that `worker` has finished a request on which `failed_live_workers` had failed.
    pub fn record_finished(
        &self,
        crash_watch: &RequestCrashAttribution,
        worker: &WorkerId,
        failed_live_workers: &[WorkerId],
    ) {
        self.shared
            .registry
            .record_finished(&crash_watch.fingerprint, worker, failed_live_workers);
    }

    /// Returns how many jobs the workers of a deployment can take.
    pub fn dispatch_capacity(&self, deployment: &DeploymentId, revision: Hash) -> DispatchCapacity {
        self.shared.registry.dispatch_capacity(deployment, revision)
    }

    /// Resolves when workers may have more capacity than before. Only one task may wait.
    pub async fn capacity_freed(&self) {
        self.shared.registry.capacity_freed.notified().await;
    }

    /// Reads the answer of a job that another controller started, if an agent still has it.
    pub async fn resume_job(&self, turn: TurnId, choice: u32) -> Option<JobEventStream> {
        self.shared.registry.resume_job(turn, choice).await
    }

    /// Tells an agent to stop and forget its attempt at a job, because a newer one runs elsewhere.
    pub fn supersede_job(&self, agent: NodeId, turn: TurnId, choice: u32) {
        let shared = self.shared.clone();
        self.shared
            .tasks
            .spawn(tasks::reporting_panic("superseded-job", async move {
                let telling = shared.registry.supersede_job(agent, turn, choice);
                shared.stop.run_until_cancelled(telling).await;
            }));
    }

    /// Returns the sealed request of a turn that another controller started, if an agent still has
    /// it.
    pub async fn fetch_sealed_request(&self, turn: TurnId) -> Option<Vec<u8>> {
        self.shared.registry.fetch_sealed_request(turn).await
    }

    /// How often an agent was presumed dead. The count includes false alarms.
    pub fn presumed_dead_count(&self) -> u64 {
        self.shared.presumed_dead_count.load(Relaxed)
    }

    /// GPU repairs that ended while this controller led.
    pub fn repair_counts(&self) -> BTreeMap<(GpuRepairAction, GpuRepairOutcome), u64> {
        self.shared
            .repair_counts
            .lock()
            .expect("no panic while the counts are held")
            .clone()
    }

    /// Repairs that agents were ordered to do and that have not ended.
    pub fn open_repairs(&self) -> Vec<OpenGpuRepair> {
        self.shared
            .raft
            .config()
            .borrow()
            .repairs
            .values()
            .cloned()
            .collect()
    }

    /// The revision of a deployment that new requests are tokenized for.
    pub fn serving_revision(&self, config: &ReplicatedConfig, deployment: &Deployment) -> Hash {
        self.shared.registry.serving_revision(config, deployment)
    }

    /// Returns the memory that a language model needs, and caches it in the fleet view.
    pub async fn footprint(
        &self,
        model: &RegisteredModel,
    ) -> Result<Arc<ModelFootprint>, UnknownFootprintReason> {
        footprints::get_or_read(&self.shared, model).await
    }

    /// Asks the connected agents to delete the model files that they do not use.
    pub fn prune_disks(&self) {
        self.shared.prune_signal.send_replace(());
    }

    /// Returns a copy of what is known about all agents.
    pub fn fleet(&self) -> FleetView {
        self.shared.registry.fleet()
    }

    /// Counts the agents that are connected, or have reported within `window`.
    pub fn count_recently_seen(&self, window: Duration) -> usize {
        let now_ms = wall_ms();
        let is_recent = |at_ms| Duration::from_millis(now_ms.abs_diff(at_ms)) < window;
        self.shared.registry.with_fleet(|fleet| {
            let views = fleet.agents.values();
            views
                .filter(|view| view.connected || is_recent(view.last_report_ms))
                .count()
        })
    }

    /// Forgets a disconnected agent; returns whether there was one.
    pub fn forget_agent(&self, agent: &NodeId) -> bool {
        self.shared.registry.forget_agent(agent)
    }

    /// Closes every session and waits until all tasks have ended.
    pub async fn stop(&self) {
        self.shared.stop.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}
