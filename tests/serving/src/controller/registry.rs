//! A controller's view of the agents, and its jobs on them. Follows `registry.rs`, `session.rs` and `job.rs` in
//! `controller/cluster/src/agents`.

mod speeds;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use izar_common::chat::{JobEvent, WorkerJob};
use izar_common::id::{NodeId, TurnId, WorkerId};
use izar_common::quic::ReaderDeparture;
use izar_common::wire::Extensible;
use izar_common::wire::faults::{JobRequestIdentity, RequestRetryFingerprint, WorkerLostNotice};
use izar_common::wire::work::{ExpectedCacheHit, PendingPrefill};
use izar_scheduler::capacity;
use izar_scheduler::fleet::FleetView;
use izar_scheduler::outliers::OutlierDetector;
use izar_scheduler::prefix_cache::PrefixCacheIndex;
use izar_scheduler::queue::DispatchCapacity;
use izar_scheduler::routing::{self, ChosenWorker, JobRoutingRequirements, RoutingError};
use izar_scheduler::stragglers::StragglerDetector;
use izar_state::ReplicatedConfig;

use crate::scenario::Scale;
use crate::world::{AgentUpdate, StreamId, SubmittedJob, ToAgent, World};

pub struct Registry {
    pub index: usize,
    pub config: Rc<ReplicatedConfig>,
    pub fleet: FleetView,
    pub outliers: OutlierDetector,
    /// What agents have not been told yet.
    pub cleared_suspects: Vec<(NodeId, RequestRetryFingerprint)>,
    /// Its events are late because it is overloaded, so they say nothing about a worker's speed.
    pub is_held_up: bool,
    prefix_index: PrefixCacheIndex,
    decode_stragglers: StragglerDetector,
    prefill_stragglers: StragglerDetector,
    inboxes: BTreeMap<StreamId, VecDeque<JobEvent>>,
    /// Where the answers that it has looked for are.
    found: BTreeMap<StreamId, (NodeId, WorkerId)>,
}

/// A job on an agent, until [`Registry::close`].
pub struct JobStream {
    id: StreamId,
    pub agent: NodeId,
    pub worker: WorkerId,
    turn: TurnId,
    /// It does not leave a slow worker.
    is_sticky: bool,
    /// The uncached tokens of a request's prompt, until its first output.
    prefill: Option<TokenWindow>,
    /// The tokens that it has decoded since they were last measured.
    decode: Option<TokenWindow>,
    /// Its first window has the past tokens of a resumed answer.
    is_replaying: bool,
}

#[derive(Clone, Copy)]
struct TokenWindow {
    tokens: u32,
    since_ms: u64,
}

impl Registry {
    pub fn new(index: usize, world: &World) -> Self {
        let mut fleet = FleetView::new(world.now_ms);
        for agent in &world.servers {
            fleet.connect(agent, world.now_ms);
            let view = fleet.agents.get_mut(agent).expect("it is connected");
            view.engine_offers = world.scenario.engine.offers();
        }
        Self {
            index,
            config: world.config.clone(),
            fleet,
            outliers: OutlierDetector::default(),
            cleared_suspects: Vec::new(),
            is_held_up: false,
            prefix_index: PrefixCacheIndex::default(),
            decode_stragglers: StragglerDetector::default(),
            prefill_stragglers: StragglerDetector::default(),
            inboxes: BTreeMap::new(),
            found: BTreeMap::new(),
        }
    }

    pub fn handle_update(&mut self, update: AgentUpdate, world: &World) {
        let agent = &update.agent;
        // With prompts of one token, the index would only cost time.
        if world.scenario.scale == Scale::Full {
            self.prefix_index.handle_report(agent, &update.report);
        }
        self.fleet.handle_report(agent, update.report, world.now_ms);
        if let Some((worker, sketch)) = update.sketch {
            self.prefix_index.update_sketch(agent, &worker, sketch);
        }
        if let Some(faults) = update.faults {
            self.fleet.handle_faults(agent, faults);
        }
        if let Some(work) = update.work {
            let view = self.fleet.agents.get_mut(agent).expect("it is connected");
            view.handle_work(work, world.now_ms);
        }
    }

    /// The capacity of one of the route's models.
    pub fn dispatch_capacity(&self, target: usize, world: &World) -> DispatchCapacity {
        let deployment = &self.config.deployments[&world.route[target]];
        let required =
            JobRoutingRequirements::any(&deployment.id, deployment.revision, world.now_ms);
        capacity::dispatch_capacity(&self.fleet, &self.config, &required)
    }

    /// If a job that waits at `worker` could start elsewhere at once, returns the workers that it must avoid to get
    /// there.
    pub fn workers_without_room(
        &self,
        worker: &WorkerId,
        known_tokens: u32,
        fingerprint: &RequestRetryFingerprint,
        now_ms: u64,
    ) -> Option<Vec<WorkerId>> {
        let placement = self.config.plan.workers.get(worker)?;
        let required = JobRoutingRequirements {
            known_tokens,
            fingerprint: Some(fingerprint),
            ..JobRoutingRequirements::any(&placement.deployment, placement.revision, now_ms)
        };
        capacity::workers_without_room(&self.fleet, &self.config, &required, worker)
    }

    pub fn route(
        &mut self,
        required: &JobRoutingRequirements<'_>,
    ) -> Result<ChosenWorker, RoutingError> {
        let chosen =
            routing::choose_worker(&self.fleet, &self.prefix_index, &self.config, required)?;
        chosen.record_in(&mut self.prefix_index, required.blocks, required.now_ms);
        Ok(chosen)
    }

    /// Sends a request's job to the worker that [`Registry::route`] has chosen.
    pub fn submit(
        &mut self,
        chosen: ChosenWorker,
        job: WorkerJob,
        mut origin: JobRequestIdentity,
        world: &mut World,
    ) -> JobStream {
        origin.suspicion = chosen.suspicion;
        world.trace(format_args!(
            "c{} sends call {} to {}, suspicion: {:?}",
            self.index, job.prompt[0], chosen.worker, chosen.suspicion
        ));
        let is_ejected = self.fleet.agents[&chosen.agent].is_ejected(&chosen.worker);
        let is_sticky = job.attempt > 0 || is_ejected;
        let prefill = TokenWindow {
            tokens: chosen.decision.uncached_tokens(),
            since_ms: world.now_ms,
        };
        let pending = PendingPrefill {
            turn: job.turn,
            tokens: prefill.tokens,
        };
        (self.fleet).begin_prefill(&chosen.agent, &chosen.worker, pending);
        let submitted = SubmittedJob {
            job,
            origin: Some(origin),
            cache_hit: ExpectedCacheHit {
                tokens: chosen.decision.chosen.cached_tokens,
            },
        };
        JobStream {
            is_sticky,
            prefill: Some(prefill),
            ..self.submit_to(chosen.worker, submitted, world)
        }
    }

    pub fn submit_to(
        &mut self,
        worker: WorkerId,
        submitted: SubmittedJob,
        world: &mut World,
    ) -> JobStream {
        let id = self.open_stream(world);
        let agent = self.config.plan.workers[&worker].agent.clone();
        self.fleet.begin_job(&agent, &worker);
        let turn = submitted.job.turn;
        let message = ToAgent::Submit(id, worker.clone(), Box::new(submitted));
        world.send_to_agent(&agent, message);
        JobStream {
            id,
            agent,
            worker,
            turn,
            is_sticky: true,
            prefill: None,
            decode: None,
            is_replaying: false,
        }
    }

    /// Asks every agent for an answer. [`Registry::resume`] has the result in the next tick.
    pub fn look_up(&mut self, turn: TurnId, world: &mut World) -> StreamId {
        let id = self.open_stream(world);
        for agent in 0..world.servers.len() {
            (world.to_agents).send(agent, world.now_ms, ToAgent::Resume(id, turn));
        }
        id
    }

    pub fn record_found(&mut self, id: StreamId, agent: NodeId, worker: WorkerId) {
        let other = self.found.insert(id, (agent, worker));
        assert_eq!(other, None, "two agents offer the same answer");
    }

    pub fn resume(&mut self, id: StreamId, turn: TurnId) -> Option<JobStream> {
        let Some((agent, worker)) = self.found.remove(&id) else {
            self.inboxes.remove(&id);
            return None;
        };
        self.fleet.begin_job(&agent, &worker);
        Some(JobStream {
            id,
            is_sticky: self.fleet.agents[&agent].is_ejected(&worker),
            agent,
            worker,
            turn,
            prefill: None,
            decode: None,
            is_replaying: true,
        })
    }

    /// Leaves all its streams, which the agents notice after `delay_ms`.
    pub fn leave_all(&self, departure: ReaderDeparture, delay_ms: u64, world: &mut World) {
        for id in self.inboxes.keys() {
            for agent in 0..world.servers.len() {
                let message = ToAgent::Leave(*id, departure);
                (world.to_agents).send(agent, world.now_ms + delay_ms, message);
            }
        }
    }

    fn open_stream(&mut self, world: &mut World) -> StreamId {
        world.opened_streams += 1;
        let id = StreamId {
            controller: self.index,
            number: world.opened_streams,
        };
        self.inboxes.insert(id, VecDeque::new());
        id
    }

    pub fn close(&mut self, stream: &JobStream, world: &mut World) {
        if self.inboxes.remove(&stream.id).is_none() {
            return;
        }
        // A prompt that was given up counts as stalled.
        if let Some(prefill) = stream.prefill {
            (self.fleet).end_prefill(&stream.agent, &stream.worker, stream.turn);
            let stalled = TokenWindow {
                tokens: 0,
                ..prefill
            };
            self.record_prefill_rate(stream, stalled, world.now_ms);
        }
        self.fleet.end_job(&stream.agent, &stream.worker);
        world.send_to_agent(
            &stream.agent,
            ToAgent::Leave(stream.id, ReaderDeparture::Released),
        );
    }

    pub fn deliver(&mut self, id: StreamId, event: JobEvent) {
        if let Some(inbox) = self.inboxes.get_mut(&id) {
            inbox.push_back(event);
        }
    }

    pub fn next_event(&mut self, stream: &mut JobStream, world: &mut World) -> Option<JobEvent> {
        let event = self.inboxes.get_mut(&stream.id)?.pop_front()?;
        if event.is_last() {
            self.end_prefill(stream);
        }
        match &event {
            // The pause is explained, so it says nothing about the worker's speed.
            JobEvent::Progress(_) => stream.decode = None,
            JobEvent::Tokens { tokens, .. } => {
                // Leaving a slow worker is a loss. A failure would count against that worker again.
                if let Some(reason) = self.record_tokens(stream, tokens.len() as u32, world) {
                    let crash = None;
                    let loss =
                        JobEvent::Lost(Box::new(Extensible(WorkerLostNotice { reason, crash })));
                    self.inboxes.insert(stream.id, VecDeque::from([loss]));
                }
            }
            JobEvent::Done { .. } if !stream.is_replaying => {
                if let Some(window) = stream.decode.filter(|window| window.tokens > 0) {
                    self.record_decode_rate(stream, window, world);
                }
            }
            JobEvent::Lost(loss) => {
                if let Some(crash) = &loss.crash {
                    self.fleet.record_crash(&stream.agent, crash.0.clone());
                }
            }
            _ => {}
        }
        Some(event)
    }

    /// Records that `worker` has finished a request that `failed_workers` had failed.
    pub fn record_finished(
        &mut self,
        request: &RequestRetryFingerprint,
        worker: &WorkerId,
        failed_workers: &[WorkerId],
        world: &mut World,
    ) {
        let now_ms = world.now_ms;
        let ejected = (self.outliers).record_finished(&self.config, worker, failed_workers, now_ms);
        for failing in ejected {
            self.record_ejection(failing, "it fails requests", world);
        }
        if self.fleet.suspects.is_suspected(request) {
            for agent in Arc::make_mut(&mut self.fleet.suspects).clear_request(request) {
                self.cleared_suspects.push((agent, *request));
            }
        }
    }

    pub fn jobs_on(&self, agent: &NodeId, worker: &WorkerId) -> u32 {
        let view = &self.fleet.agents[agent];
        view.in_flight.get(worker).copied().unwrap_or(0) + view.foreign_jobs_on(worker)
    }

    fn end_prefill(&mut self, stream: &mut JobStream) -> Option<TokenWindow> {
        let prefill = stream.prefill.take()?;
        (self.fleet).end_prefill(&stream.agent, &stream.worker, stream.turn);
        Some(prefill)
    }

    fn record_ejection(&mut self, worker: &WorkerId, reason: &str, world: &mut World) {
        world.log(format_args!("c{} takes out {worker}: {reason}", self.index));
        let agent = self.config.plan.workers[worker].agent.clone();
        world.facts.blamed_servers.insert(agent);
        self.outliers.mark_ejected(&mut self.fleet);
    }
}
