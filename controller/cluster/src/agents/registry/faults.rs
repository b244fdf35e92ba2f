//! Feeds the results of jobs to the scheduler's detection of stragglers, outliers and crashing requests
//! (`izar_scheduler::{stragglers, outliers, suspects}`), and carries out the probes and restarts that it asks for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use izar_common::chat::JobEvent;
use izar_common::id::{NodeId, TurnId, WorkerId};
use izar_common::quic::{self, PeerConnection};
use izar_common::wire::Extensible;
use izar_common::wire::agent::JOB_TAKEOVER_GRACE_PERIOD;
use izar_common::wire::faults::{
    RequestRetryFingerprint, SupersededJob, WorkerCrash, WorkerFaultCommand, WorkerFaultReport,
};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::level::FEATURE_LEVEL_6;
use izar_common::{clock, probe};
use izar_scheduler::capacity;
use izar_scheduler::fleet::AgentView;
use izar_scheduler::outliers::{self, OutlierAction};
use izar_scheduler::routing::JobRoutingRequirements;
use izar_state::{ReplicatedConfig, WorkerPlacement};

use super::AgentRegistry;
use crate::agents::job::{InFlightJobGuard, JobLocation};

impl AgentRegistry {
    /// Stores an agent's crashes and broken workers, unless a newer session has replaced this one.
    pub fn handle_faults(
        &self,
        agent: &NodeId,
        connection: &PeerConnection,
        faults: WorkerFaultReport,
    ) {
        let mut state = self.lock();
        if state.sessions.get(agent).map(PeerConnection::stable_id) == Some(connection.stable_id())
        {
            state.fleet.handle_faults(agent, faults);
            self.capacity_signals.wake(|_| true);
        }
    }

    pub fn record_crash(&self, agent: &NodeId, crash: WorkerCrash) {
        self.lock().fleet.record_crash(agent, crash);
    }

    /// Records that `worker` has finished a request on which `failed_workers` had failed.
    pub fn record_finished(
        &self,
        fingerprint: &RequestRetryFingerprint,
        worker: &WorkerId,
        failed_workers: &[WorkerId],
    ) {
        let config = self.config.borrow().clone();
        let state = &mut *self.lock();
        let now_ms = state.now_ms();
        for worker in state
            .outliers
            .record_finished(&config, worker, failed_workers, now_ms)
        {
            log::warn!(worker:%; "a worker fails requests that its peers finish, and is taken out");
            state.outliers.mark_ejected(&mut state.fleet);
        }
        state.duplicates.record_finished(fingerprint);
        if state.fleet.suspects.is_suspected(fingerprint) {
            for agent in Arc::make_mut(&mut state.fleet.suspects).clear_request(fingerprint) {
                state.cleared_suspects.push((agent, *fingerprint));
            }
        }
    }

    /// Records how fast a worker produces the tokens of one job. Returns a reason to move the job
    /// if the worker is far slower than its peers and another one could continue the job at once.
    pub(in crate::agents) fn record_decode_rate(
        &self,
        job: &InFlightJobGuard,
        tokens: u32,
        elapsed: Duration,
    ) -> Option<String> {
        let InFlightJobGuard {
            agent,
            worker,
            numerics,
            ..
        } = job;
        let config = self.config.borrow().clone();
        let placement = config.plan.workers.get(worker)?;
        let peers = comparable_workers(&config, worker, placement);
        let state = &mut *self.lock();
        let now_ms = state.now_ms();
        let view = state.fleet.agents.get(agent)?;
        if !view.is_ejected(worker) {
            if view.has_prefilled_since(worker, now_ms.saturating_sub(elapsed.as_millis() as u64)) {
                return None;
            }
            let jobs = jobs_on(view, worker);
            state
                .decode_stragglers
                .record_tokens(worker, tokens, elapsed, jobs, now_ms);
            let reason = state
                .decode_stragglers
                .check_worker(worker, peers, now_ms)?;
            log::warn!(agent:%, worker:%, reason; "a worker is far slower than its peers, and is taken out");
            state.outliers.eject_slow(&config, worker, &reason, now_ms);
            state.outliers.mark_ejected(&mut state.fleet);
        }
        let reason = state.fleet.agents[agent].slow_workers.get(worker)?;
        let requirements = JobRoutingRequirements {
            numerics: *numerics,
            ..JobRoutingRequirements::any(&placement.deployment, placement.revision, now_ms)
        };
        (!job.is_sticky && capacity::can_continue_elsewhere(&state.fleet, &config, &requirements))
            .then(|| reason.clone())
    }

    /// Records that a worker has prefilled this many tokens since the job was sent.
    pub(in crate::agents) fn record_prefill_rate(
        &self,
        job: &InFlightJobGuard,
        tokens: u32,
    ) -> Option<()> {
        let config = self.config.borrow().clone();
        let worker = &job.worker;
        let peers = comparable_workers(&config, worker, config.plan.workers.get(worker)?);
        let state = &mut *self.lock();
        let now_ms = state.now_ms();
        let jobs = jobs_on(state.fleet.agents.get(&job.agent)?, worker);
        state
            .prefill_stragglers
            .record_tokens(worker, tokens, job.sent_at.elapsed(), jobs, now_ms);
        state
            .prefill_stragglers
            .check_worker(worker, peers, now_ms)?;
        state.outliers.record_late(&config, worker, now_ms);
        Some(())
    }

    /// Probes and restarts ejected workers until the controller stops. A worker has at most one probe at a time.
    pub async fn run_remedies(self: &Arc<Self>) {
        let mut remedies = FuturesUnordered::new();
        let mut tick = tokio::time::interval(outliers::OUTLIER_CHECK_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(()) = remedies.next() => continue,
                _ = tick.tick() => {}
            }
            let config = self.config.borrow().clone();
            let state = &mut *self.lock();
            let now_ms = state.now_ms();
            state.fleet.forget_lost_crashes(now_ms);
            for (agent, request) in state.cleared_suspects.drain(..) {
                remedies.push(
                    self.send_remedy(agent, WorkerFaultCommand::Acquit(request))
                        .boxed(),
                );
            }
            for action in state.outliers.due_actions(&state.fleet, &config, now_ms) {
                remedies.push(match action {
                    OutlierAction::Probe { worker, peer } => self.probe(worker, peer).boxed(),
                    OutlierAction::Restart(agent, restart) => {
                        log::info!(agent:%, worker:% = restart.worker, reason = restart.reason; "restarting a sick worker");
                        self.send_remedy(agent, WorkerFaultCommand::Restart(Extensible(restart))).boxed()
                    }
                });
            }
            state.outliers.mark_ejected(&mut state.fleet);
        }
    }

    /// Tells an agent that a newer attempt at its job runs elsewhere. An agent that was given up learns it when it is
    /// back, if it may still have the job by then.
    pub async fn supersede_job(&self, agent: NodeId, turn: TurnId, choice: u32) {
        let connected = async {
            loop {
                let session_added = self.session_added.notified();
                match self.connection(&agent) {
                    Some(connection) if connection.close_reason().is_none() => return connection,
                    _ => session_added.await,
                }
            }
        };
        let connected = tokio::time::timeout(2 * JOB_TAKEOVER_GRACE_PERIOD, connected).await;
        if connected.is_ok_and(|connection| connection.level() >= FEATURE_LEVEL_6) {
            let job = Extensible(SupersededJob { turn, choice });
            (self.send_remedy(agent, WorkerFaultCommand::Supersede(job))).await;
        }
    }

    /// A remedy that is lost is ordered again while its cause lasts.
    async fn send_remedy(&self, agent: NodeId, remedy: WorkerFaultCommand) {
        if let Some(connection) = self.connection(&agent)
            && let Ok((mut tx, _)) = connection.open_bi(StreamKind::Remedy).await
            && tx.send(&remedy).await.is_ok()
        {
            quic::finish(&mut tx);
        }
    }

    async fn probe(self: &Arc<Self>, worker: WorkerId, peer: Option<WorkerId>) {
        let on_peer = async { self.time_probe(peer.as_ref()?).await };
        let (worker_time, peer) = tokio::join!(self.time_probe(&worker), on_peer);
        let state = &mut *self.lock();
        let now_ms = state.now_ms();
        if state
            .outliers
            .record_probe(&worker, worker_time, peer, now_ms)
        {
            log::info!(worker:%; "a worker has passed its probe, and gets requests again");
            state.outliers.mark_ejected(&mut state.fleet);
        }
    }

    /// How long a worker takes for a probe. If its batch is full, the time starts with the first token, because an
    /// external engine lets the probe wait.
    async fn time_probe(self: &Arc<Self>, worker: &WorkerId) -> Option<Duration> {
        let config = self.config.borrow().clone();
        let placement = config.plan.workers.get(worker)?;
        let manifest = &config.models.get(&placement.revision)?.manifest;
        let mut job = probe::timed_job(&placement.deployment, placement.revision, manifest);
        job.turn = TurnId::random(clock::wall_ms());
        let location = JobLocation {
            agent: placement.agent.clone(),
            worker: worker.clone(),
            numerics: None,
        };
        let jobs = jobs_on(self.lock().fleet.agents.get(&placement.agent)?, worker);
        let may_wait = job.task.is_answer() && jobs >= placement.engine.max_batch;
        let timing = async {
            let mut started_at = Instant::now();
            let mut stream = self.submit_to(&location, job, None).await;
            loop {
                match stream.next().await.ok()? {
                    JobEvent::Tokens { position: 0, .. } if may_wait => started_at = Instant::now(),
                    JobEvent::Failed {
                        retryable: true, ..
                    } => return None,
                    event if event.is_last() => return Some(started_at.elapsed()),
                    _ => {}
                }
            }
        };
        tokio::time::timeout(probe::TIMED_PROBE_TIMEOUT, timing)
            .await
            .ok()?
    }
}

/// The workers that should be as fast as this one.
fn comparable_workers<'a>(
    config: &'a ReplicatedConfig,
    worker: &'a WorkerId,
    placement: &'a WorkerPlacement,
) -> impl Iterator<Item = &'a WorkerId> {
    let is_peer = move |(id, other): &(&WorkerId, &WorkerPlacement)| {
        *id != worker
            && (&other.deployment, other.revision) == (&placement.deployment, placement.revision)
            && other.engine.equals_ignoring_placement(&placement.engine)
    };
    config.plan.workers.iter().filter(is_peer).map(|(id, _)| id)
}

fn jobs_on(view: &AgentView, worker: &WorkerId) -> u32 {
    view.in_flight.get(worker).copied().unwrap_or(0) + view.foreign_jobs_on(worker)
}
