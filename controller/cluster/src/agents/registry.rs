//! The registry of connected agents, and the dispatch of jobs to their workers. Knows nothing about Raft.

mod faults;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use izar_common::chat::WorkerJob;
use izar_common::clock::wall_ms;
use izar_common::health::gpu::ServerGpuHealth;
use izar_common::health::{AgentReport, WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, Hash, NodeId, NumericsId, TurnId, WorkerId};
use izar_common::manifest::ModelFormat;
use izar_common::prefix::{PrefixBlockHasher, PrefixCacheSketch, PromptBlocks};
use izar_common::quic::{self, PeerConnection};
use izar_common::wire::agent::{
    FetchSealedRequestResponse, KernelFallbacks, ResumeJobRequest, ResumeJobResponse,
    SealedRequestLookup, SubmitJob,
};
use izar_common::wire::faults::{CrashSuspicionLevel, JobRequestIdentity, RequestRetryFingerprint};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::work::PendingPrefill;
use izar_scheduler::capacity;
use izar_scheduler::duplicates::DuplicateBatchLineAffinity;
use izar_scheduler::fleet::{AgentView, FleetView};
use izar_scheduler::outliers::OutlierDetector;
use izar_scheduler::prefix_cache::PrefixCacheIndex;
use izar_scheduler::queue::DispatchCapacity;
use izar_scheduler::routing::{self, ChosenWorker, JobRoutingRequirements, RoutingError};
use izar_scheduler::stragglers::StragglerDetector;
use izar_state::{Deployment, ReplicatedConfig};
use tokio::sync::{Notify, watch};

use super::capacity_watch::CapacitySignals;
use super::job::{InFlightJobGuard, JobEventStream, JobLocation, RequestCrashAttribution};
use super::pacing::TokenPacer;

/// How long an agent may take to say whether it still has a job's answer or request. An overloaded one is slow, and the
/// answer may exist nowhere else. The connection to a dead one ends sooner.
const AGENT_JOB_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// For this long after a controller's start, a lookup waits for the agents that have not dialled it again yet.
const AGENT_REDIAL_PERIOD: Duration = Duration::from_secs(10);

/// Tokens of prompt and delivered answer that one job may carry, and so the longest context that Izar serves. At five
/// bytes each, they leave 3 MiB of a [`SubmitJob`] frame for the rest.
pub const MAX_JOB_TOKENS: usize = 1 << 20;

/// A job with the hashes by which it is routed.
pub struct PreparedJob {
    job: WorkerJob,
    blocks: PromptBlocks,
}

/// The agents' sessions and the fleet view, under one lock that is never held over an await.
pub struct AgentRegistry {
    config: watch::Receiver<Arc<ReplicatedConfig>>,
    state: Mutex<AgentRegistryState>,
    /// Counts routing decisions, and seeds the choice among equally good workers.
    routing_seed: AtomicU64,
    /// Notified when there may be capacity for a job, because one has ended or an agent has reported.
    pub capacity_freed: Notify,
    /// The same for jobs that have left the queue.
    pub(super) capacity_signals: CapacitySignals,
    /// Notified when an agent connects or disconnects, or one of its workers changes.
    pub fleet_changed: Notify,
    /// Notifies all who wait for an agent to connect.
    session_added: Notify,
    started_at: Instant,
    pub(super) pacer: TokenPacer,
}

struct AgentRegistryState {
    fleet: FleetView,
    prefix_index: PrefixCacheIndex,
    decode_stragglers: StragglerDetector,
    /// Measures the prefill, which lasts until a job's first output.
    prefill_stragglers: StragglerDetector,
    outliers: OutlierDetector,
    duplicates: DuplicateBatchLineAffinity,
    /// Suspect requests that have finished without a crash, and the agents that must still be notified. There is at
    /// most one entry for each suspect.
    cleared_suspects: Vec<(NodeId, RequestRetryFingerprint)>,
    sessions: HashMap<NodeId, PeerConnection>,
    /// The wall clock at its last reading.
    last_clock_ms: u64,
}

impl AgentRegistryState {
    /// Reads the wall clock. If it has been set back, corrects or discards the timestamps that it gave earlier.
    fn now_ms(&mut self) -> u64 {
        let now_ms = wall_ms();
        if now_ms < self.last_clock_ms {
            self.fleet.clamp_timestamps(now_ms);
            self.decode_stragglers = StragglerDetector::default();
            self.prefill_stragglers = StragglerDetector::default();
            self.outliers = OutlierDetector::default();
        }
        self.last_clock_ms = now_ms;
        now_ms
    }
}

impl AgentRegistry {
    pub fn new(config: watch::Receiver<Arc<ReplicatedConfig>>) -> Self {
        let fleet = FleetView::new(wall_ms());
        let prefix_index = PrefixCacheIndex::default();
        let state = AgentRegistryState {
            last_clock_ms: fleet.since_ms,
            fleet,
            prefix_index,
            decode_stragglers: StragglerDetector::default(),
            prefill_stragglers: StragglerDetector::default(),
            outliers: OutlierDetector::default(),
            duplicates: DuplicateBatchLineAffinity::default(),
            cleared_suspects: Vec::new(),
            sessions: HashMap::new(),
        };
        Self {
            config,
            state: Mutex::new(state),
            routing_seed: AtomicU64::new(0),
            capacity_freed: Notify::new(),
            capacity_signals: CapacitySignals::default(),
            fleet_changed: Notify::new(),
            session_added: Notify::new(),
            started_at: Instant::now(),
            pacer: TokenPacer::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, AgentRegistryState> {
        self.state.lock().expect("no panic while the fleet is held")
    }

    /// Gives `visit` the fleet view without copying it. The lock blocks the dispatch of every job meanwhile.
    pub fn with_fleet<T>(&self, visit: impl FnOnce(&mut FleetView) -> T) -> T {
        visit(&mut self.lock().fleet)
    }

    /// Returns a copy of what is known now.
    pub fn fleet(&self) -> FleetView {
        let mut state = self.lock();
        state.now_ms();
        state.fleet.clone()
    }

    /// Counts a new connection. Returns whether it must be refused, because it comes from a clone of an agent
    /// that has a session.
    pub fn detect_clone(&self, agent: &NodeId, connection: &PeerConnection) -> bool {
        let state = &mut *self.lock();
        let (Some(session), Some(view)) =
            (state.sessions.get(agent), state.fleet.agents.get_mut(agent))
        else {
            return false;
        };
        let was_cloned = view.is_cloned();
        view.takeovers.record(wall_ms());
        if view.is_cloned() && !was_cloned {
            log::error!(agent:%, kept:% = session.remote_addr(), refused:% = connection.remote_addr(); "two agents have the same name; give one its own certificate");
        }
        view.is_cloned()
    }

    /// Registers an agent's session and closes its older one, if any. Returns false if the fleet is
    /// full.
    pub fn add_session(&self, agent: &NodeId, connection: &PeerConnection) -> bool {
        let mut state = self.lock();
        if !state.fleet.connect(agent, wall_ms()) {
            return false;
        }
        if let Some(view) = state.fleet.agents.get_mut(agent) {
            view.level = connection.level();
        }
        state.prefix_index.forget_agent(agent);
        if let Some(old) = state.sessions.insert(agent.clone(), connection.clone()) {
            old.close("replaced by a newer session of the same agent");
        }
        drop(state);
        self.session_added.notify_waiters();
        self.fleet_changed.notify_one();
        true
    }

    /// Removes an agent's session, unless a newer one has replaced it.
    pub fn remove_session(&self, agent: &NodeId, connection: &PeerConnection) -> bool {
        let mut state = self.lock();
        let current = state.sessions.get(agent).map(PeerConnection::stable_id);
        if current != Some(connection.stable_id()) {
            return false;
        }
        state.sessions.remove(agent);
        state.fleet.disconnect(agent);
        state.prefix_index.forget_agent(agent);
        drop(state);
        self.fleet_changed.notify_one();
        true
    }

    /// Forgets a disconnected agent; returns whether there was one.
    pub fn forget_agent(&self, agent: &NodeId) -> bool {
        self.lock().fleet.forget(agent)
    }

    /// Stores a report, unless a newer session has replaced this one.
    pub fn handle_report(&self, agent: &NodeId, connection: &PeerConnection, report: AgentReport) {
        let mut state = self.lock();
        if state.sessions.get(agent).map(PeerConnection::stable_id) != Some(connection.stable_id())
        {
            return;
        }
        let worker_states = |workers: &[WorkerReport]| {
            workers
                .iter()
                .map(|w| (w.worker.clone(), w.state))
                .collect::<Vec<_>>()
        };
        let gpu_states = |health: &ServerGpuHealth| {
            health
                .gpus
                .iter()
                .map(|gpu| (gpu.id.clone(), gpu.state))
                .collect::<Vec<_>>()
        };
        let summarize = |report: &AgentReport| {
            let health = &report.health;
            (
                worker_states(&report.workers),
                gpu_states(health),
                health.fault.clone(),
                health.last_repair.clone(),
            )
        };
        let before = state
            .fleet
            .agents
            .get(agent)
            .and_then(|view| view.report.as_deref().map(summarize));
        let has_changed = before.is_none_or(|before| before != summarize(&report));
        state.prefix_index.handle_report(agent, &report);
        let now_ms = state.now_ms();
        // A job that is woken takes this lock, so it sees the report.
        self.capacity_signals.wake(|deployment| {
            let mut workers = report.workers.iter();
            has_changed
                || workers.any(|reported| {
                    reported.state == WorkerState::Ready
                        && self.serves(&reported.worker, deployment)
                })
        });
        state.fleet.handle_report(agent, report, now_ms);
        drop(state);
        self.capacity_freed.notify_one();
        if has_changed {
            self.fleet_changed.notify_one();
        }
    }

    /// The revision of a deployment that new requests are tokenized for.
    pub fn serving_revision(&self, config: &ReplicatedConfig, deployment: &Deployment) -> Hash {
        routing::serving_revision(&self.lock().fleet, config, deployment)
    }

    /// Stores which prompt prefixes a worker has cached, unless a newer session has replaced this
    /// one.
    pub fn update_prefix_sketch(
        &self,
        agent: &NodeId,
        connection: &PeerConnection,
        worker: &WorkerId,
        sketch: PrefixCacheSketch,
    ) {
        let mut state = self.lock();
        if state.sessions.get(agent).map(PeerConnection::stable_id) == Some(connection.stable_id())
        {
            state.prefix_index.update_sketch(agent, worker, sketch);
        }
    }

    /// Applies a message other than a report to an agent's view, unless a newer session has replaced this one.
    pub fn update_view(
        &self,
        agent: &NodeId,
        connection: &PeerConnection,
        change: impl FnOnce(&mut AgentView),
    ) {
        let mut state = self.lock();
        if state.sessions.get(agent).map(PeerConnection::stable_id) == Some(connection.stable_id())
            && let Some(view) = state.fleet.agents.get_mut(agent)
        {
            change(view);
        }
    }

    /// Stores why a worker uses slower kernels.
    pub fn record_kernel_fallbacks(
        &self,
        agent: &NodeId,
        connection: &PeerConnection,
        message: KernelFallbacks,
    ) {
        let mut state = self.lock();
        if state.sessions.get(agent).map(PeerConnection::stable_id) == Some(connection.stable_id())
            && let Some(view) = state.fleet.agents.get_mut(agent)
            && view
                .workers()
                .iter()
                .any(|reported| reported.worker == message.worker)
        {
            view.kernel_fallbacks
                .insert(message.worker, message.reasons);
        }
    }

    pub fn connection(&self, agent: &NodeId) -> Option<PeerConnection> {
        self.lock().sessions.get(agent).cloned()
    }

    /// Number of this controller's jobs on an agent.
    pub fn jobs_in_flight(&self, agent: &NodeId) -> u32 {
        self.lock()
            .fleet
            .agents
            .get(agent)
            .map_or(0, |view| view.jobs_in_flight())
    }

    pub(super) fn end_prefill(&self, agent: &NodeId, worker: &WorkerId, turn: TurnId) {
        self.lock().fleet.end_prefill(agent, worker, turn);
    }

    pub(super) fn end_job(&self, agent: &NodeId, worker: &WorkerId) {
        self.lock().fleet.end_job(agent, worker);
        self.capacity_freed.notify_one();
        (self.capacity_signals).wake(|deployment| self.serves(worker, deployment));
    }

    fn serves(&self, worker: &WorkerId, deployment: &DeploymentId) -> bool {
        let config = self.config.borrow();
        let placement = config.plan.workers.get(worker);
        placement.is_some_and(|placement| placement.deployment == *deployment)
    }

    /// Returns how many jobs the workers of a deployment can take.
    pub fn dispatch_capacity(&self, deployment: &DeploymentId, revision: Hash) -> DispatchCapacity {
        let config = self.config.borrow().clone();
        let requirements = JobRoutingRequirements::any(deployment, revision, wall_ms());
        capacity::dispatch_capacity(&self.lock().fleet, &config, &requirements)
    }

    /// See [`capacity::workers_without_room`]. `numerics` is what the job needs to continue exactly.
    pub fn workers_without_room(
        &self,
        worker: &WorkerId,
        known_tokens: u32,
        numerics: Option<NumericsId>,
        crash_watch: &RequestCrashAttribution,
    ) -> Option<Vec<WorkerId>> {
        let config = self.config.borrow().clone();
        let placement = config.plan.workers.get(worker)?;
        let state = self.lock();
        let fingerprint = &crash_watch.fingerprint;
        if crash_watch.pinned_worker.is_some()
            || state.duplicates.preferred_worker(fingerprint).is_some()
        {
            return None;
        }
        let requirements = JobRoutingRequirements {
            numerics,
            known_tokens,
            fingerprint: Some(fingerprint),
            ..JobRoutingRequirements::any(&placement.deployment, placement.revision, wall_ms())
        };
        capacity::workers_without_room(&state.fleet, &config, &requirements, worker)
    }

    /// Chooses a worker, and counts the job as in flight on it.
    fn route_job(
        self: &Arc<Self>,
        PreparedJob { job, blocks }: &PreparedJob,
        avoid: &[WorkerId],
        crash_watch: Option<&RequestCrashAttribution>,
    ) -> Result<(InFlightJobGuard, PeerConnection, CrashSuspicionLevel), RoutingError> {
        let config = self.config.borrow().clone();
        let now_ms = wall_ms();
        let mut state = self.lock();
        let pinned_worker = crash_watch.and_then(|crash_watch| crash_watch.pinned_worker.as_ref());
        let duplicate_worker = crash_watch
            .and_then(|crash_watch| state.duplicates.preferred_worker(&crash_watch.fingerprint));
        let requirements = JobRoutingRequirements {
            deployment: &job.deployment,
            revision: job.revision,
            numerics: job.numerics,
            avoid,
            fingerprint: crash_watch.map(|crash_watch| &crash_watch.fingerprint),
            affinity: crash_watch
                .and_then(|crash_watch| crash_watch.first_worker.get())
                .or(duplicate_worker.as_ref())
                .filter(|_| job.attempt == 0 && avoid.is_empty()),
            pinned_worker,
            class: job.class,
            known_tokens: u32::try_from(job.prompt.len() + job.delivered.len()).unwrap_or(u32::MAX),
            has_output: !job.delivered.is_empty(),
            blocks,
            now_ms,
            seed: self.routing_seed.fetch_add(1, Ordering::Relaxed),
        };
        let target =
            routing::choose_worker(&state.fleet, &state.prefix_index, &config, &requirements)?;
        let connection = state
            .sessions
            .get(&target.agent)
            .expect("a connected agent has a session")
            .clone();
        state.fleet.begin_job(&target.agent, &target.worker);
        let prefill = PendingPrefill {
            turn: job.turn,
            tokens: target.decision.uncached_tokens(),
        };
        (state.fleet).begin_prefill(&target.agent, &target.worker, prefill);
        target.record_in(&mut state.prefix_index, blocks, now_ms);
        let ChosenWorker {
            agent,
            worker,
            numerics,
            decision,
            suspicion,
            ..
        } = target;
        if let Some(crash_watch) = crash_watch {
            crash_watch.first_worker.get_or_init(|| worker.clone());
            state
                .duplicates
                .record_routed(&crash_watch.fingerprint, job.class, &worker);
        }
        // An external engine cannot continue a grammar.
        let cannot_move = job.sampling.grammar.is_some()
            && config
                .plan
                .workers
                .get(&worker)
                .is_some_and(|placement| placement.engine.external.is_some());
        // A job that was moved once, or that had to take a straggler, is not moved again. It would otherwise move in
        // circles.
        let is_sticky = job.attempt > 0
            || cannot_move
            || pinned_worker.is_some()
            || state.fleet.agents[&agent].is_ejected(&worker);
        let registry = self.clone();
        let decision = Some(decision);
        let sent_at = Instant::now();
        Ok((
            InFlightJobGuard {
                registry,
                agent,
                worker,
                numerics,
                decision,
                sent_at,
                is_sticky,
                prefill: Some(prefill),
            },
            connection,
            suspicion,
        ))
    }

    /// Finds the agent that still has the answer of a job which another controller started, and
    /// reads it from its beginning.
    pub async fn resume_job(self: &Arc<Self>, turn: TurnId, choice: u32) -> Option<JobEventStream> {
        self.query_all_agents(|agent, connection| self.try_attach(agent, connection, turn, choice))
            .await
    }

    /// Finds the sealed request of a turn which another controller started.
    pub async fn fetch_sealed_request(&self, turn: TurnId) -> Option<Vec<u8>> {
        let fetch = |_, connection: PeerConnection| async move {
            let round_trip = async {
                let (mut tx, mut rx) = connection.open_bi(StreamKind::Recall).await.ok()?;
                tx.send(&SealedRequestLookup { turn }).await.ok()?;
                quic::finish(&mut tx);
                rx.expect::<FetchSealedRequestResponse>()
                    .await
                    .ok()?
                    .sealed_request
            };
            tokio::time::timeout(AGENT_JOB_LOOKUP_TIMEOUT, round_trip)
                .await
                .ok()?
        };
        self.query_all_agents(fetch).await
    }

    /// Sends a request to all agents at once, and returns the first response that is `Some`.
    async fn query_all_agents<T, F: Future<Output = Option<T>>>(
        &self,
        query: impl Fn(NodeId, PeerConnection) -> F,
    ) -> Option<T> {
        loop {
            let session_added = self.session_added.notified();
            let config = self.config.borrow().clone();
            let sessions = self.lock().sessions.clone();
            let is_complete = (config.plan.workers.values())
                .all(|placement| sessions.contains_key(&placement.agent));
            let mut responses: FuturesUnordered<_> = sessions
                .into_iter()
                .map(|(agent, connection)| query(agent, connection))
                .collect();
            while let Some(found) = responses.next().await {
                if found.is_some() {
                    return found;
                }
            }
            if is_complete {
                return None;
            }
            let deadline = self.started_at + AGENT_REDIAL_PERIOD;
            (tokio::time::timeout_at(deadline.into(), session_added).await).ok()?;
        }
    }

    async fn try_attach(
        self: &Arc<Self>,
        agent: NodeId,
        connection: PeerConnection,
        turn: TurnId,
        choice: u32,
    ) -> Option<JobEventStream> {
        let round_trip = async {
            let (mut tx, mut rx) = connection.open_bi(StreamKind::Resume).await.ok()?;
            tx.send(&ResumeJobRequest { turn, choice }).await.ok()?;
            quic::finish(&mut tx);
            match rx.expect::<ResumeJobResponse>().await.ok()? {
                ResumeJobResponse::Found { worker, numerics } => Some((worker, numerics, tx, rx)),
                ResumeJobResponse::Missing => None,
            }
        };
        let (worker, numerics, tx, rx) = tokio::time::timeout(AGENT_JOB_LOOKUP_TIMEOUT, round_trip)
            .await
            .ok()??;
        self.lock().fleet.begin_job(&agent, &worker);
        // Another controller placed it there, perhaps because no other worker could take it.
        let is_sticky = self
            .lock()
            .fleet
            .agents
            .get(&agent)
            .is_some_and(|view| view.is_ejected(&worker));
        let registry = self.clone();
        let decision = None;
        let sent_at = Instant::now();
        Some(JobEventStream::resumed(
            InFlightJobGuard {
                registry,
                agent,
                worker,
                numerics,
                decision,
                sent_at,
                is_sticky,
                prefill: None,
            },
            tx,
            rx,
        ))
    }

    /// Sends a job to the best worker; `avoid` names workers that have just failed it.
    ///
    /// Dropping the future cancels the job.
    pub async fn submit(
        self: &Arc<Self>,
        job: WorkerJob,
        avoid: &[WorkerId],
        crash_watch: Option<&RequestCrashAttribution>,
    ) -> Result<JobEventStream, RoutingError> {
        let choice = job.choice;
        self.submit_prepared(&self.prepare(job), choice, avoid, crash_watch)
            .await
    }

    pub fn prepare(&self, job: WorkerJob) -> PreparedJob {
        let config = self.config.borrow().clone();
        let blocks = prompt_blocks(&job, &config);
        PreparedJob { job, blocks }
    }

    /// Like [`Self::submit`], for one choice of a prepared job.
    pub async fn submit_prepared(
        self: &Arc<Self>,
        prepared: &PreparedJob,
        choice: u32,
        avoid: &[WorkerId],
        crash_watch: Option<&RequestCrashAttribution>,
    ) -> Result<JobEventStream, RoutingError> {
        let (in_flight, connection, suspicion) = self.route_job(prepared, avoid, crash_watch)?;
        let origin = crash_watch.map(|crash_watch| crash_watch.origin(suspicion));
        let job = WorkerJob {
            choice,
            ..prepared.job.clone()
        };
        Ok(send_job(in_flight, &connection, job, origin).await)
    }

    /// Sends a job to a particular worker.
    pub async fn submit_to(
        self: &Arc<Self>,
        location: &JobLocation,
        job: WorkerJob,
        crash_watch: Option<&RequestCrashAttribution>,
    ) -> JobEventStream {
        let origin = crash_watch.map(|crash_watch| {
            let suspicion = self
                .lock()
                .fleet
                .suspects
                .evaluate(&crash_watch.fingerprint);
            crash_watch.origin(suspicion.unwrap_or(CrashSuspicionLevel::LastChance))
        });
        let JobLocation {
            agent,
            worker,
            numerics,
        } = location.clone();
        let connection = self.connection(&agent);
        self.lock().fleet.begin_job(&agent, &worker);
        let registry = self.clone();
        let sent_at = Instant::now();
        let in_flight = InFlightJobGuard {
            registry,
            agent,
            worker,
            numerics,
            decision: None,
            sent_at,
            is_sticky: true,
            prefill: None,
        };
        match connection {
            Some(connection) => send_job(in_flight, &connection, job, origin).await,
            None => JobEventStream::undelivered(
                in_flight,
                format!("agent {} is not connected", location.agent),
            ),
        }
    }
}

async fn send_job(
    in_flight: InFlightJobGuard,
    connection: &PeerConnection,
    job: WorkerJob,
    origin: Option<JobRequestIdentity>,
) -> JobEventStream {
    let tokens = job.prompt.len() + job.delivered.len();
    if tokens > MAX_JOB_TOKENS {
        let reason = format!("the job has {tokens} tokens, the limit is {MAX_JOB_TOKENS}");
        return JobEventStream::refused(in_flight, reason);
    }
    let stream_kind = if origin.is_some() {
        StreamKind::WatchedJob
    } else {
        StreamKind::Job
    };
    let (tx, rx) = match connection.open_bi(stream_kind).await {
        Ok(streams) => streams,
        Err(error) => {
            let reason = format!("cannot reach agent {}: {error}", in_flight.agent);
            return JobEventStream::undelivered(in_flight, reason);
        }
    };
    let submit = SubmitJob {
        worker: in_flight.worker.clone(),
        job,
    };
    let mut stream = JobEventStream::running(in_flight, tx, rx);
    stream.submit(&submit, origin).await;
    stream
}

/// Hashes the part of a job that a worker can have in its prefix cache: the known tokens, in full blocks. Embeddings
/// and the echo model use no KV cache.
fn prompt_blocks(job: &WorkerJob, config: &ReplicatedConfig) -> PromptBlocks {
    let format = config
        .models
        .get(&job.revision)
        .map(|model| &model.manifest.kind);
    if !job.task.is_answer() || matches!(format, None | Some(ModelFormat::Echo { .. })) {
        return PromptBlocks::default();
    }
    let known_tokens = [&job.prompt[..], &job.delivered].concat();
    PromptBlocks::new(&PrefixBlockHasher::new(job.cache_salt), &known_tokens)
}
