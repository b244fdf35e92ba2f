//! A controller's view of the agents, and its jobs on them. Follows `registry.rs`, `registry/faults.rs` and `job.rs` in
//! `controller/cluster/src/agents`.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use izar_common::chat::{JobEvent, WorkerJob};
use izar_common::id::{NodeId, WorkerId};
use izar_common::wire::faults::{JobRequestIdentity, RequestRetryFingerprint};
use izar_scheduler::capacity;
use izar_scheduler::fleet::FleetView;
use izar_scheduler::outliers::OutlierDetector;
use izar_scheduler::prefix_cache::PrefixCacheIndex;
use izar_scheduler::queue::DispatchCapacity;
use izar_scheduler::routing::{self, JobRoutingRequirements, RoutingError};
use izar_scheduler::stragglers::StragglerDetector;
use izar_state::ReplicatedConfig;
use rand::Rng;

use crate::world::{Down, StreamId, World};

/// The shortest time between two measurements of a job's pace.
const MEASURE_MS: u64 = 250;

pub struct Roster {
    pub index: usize,
    pub config: Rc<ReplicatedConfig>,
    pub fleet: FleetView,
    pub triage: OutlierDetector,
    /// What agents have not been told yet.
    pub acquittals: Vec<(NodeId, RequestRetryFingerprint)>,
    paces: StragglerDetector,
    prompt_paces: StragglerDetector,
    inboxes: BTreeMap<StreamId, VecDeque<JobEvent>>,
    opened: u64,
}

/// A job on an agent, until [`Roster::close`].
pub struct Stream {
    id: StreamId,
    pub agent: NodeId,
    pub worker: WorkerId,
    /// It does not leave a slow worker.
    stays: bool,
    /// When a request's job was sent, until its first event.
    sent_ms: Option<u64>,
    /// The tokens since the last measurement, and its time.
    pace: Option<(u32, u64)>,
}

impl Roster {
    pub fn new(index: usize, world: &World) -> Self {
        let mut fleet = FleetView::new(0);
        for agent in &world.servers {
            fleet.connect(agent, 0);
        }
        Self {
            index,
            config: world.config.clone(),
            fleet,
            triage: OutlierDetector::default(),
            acquittals: Vec::new(),
            paces: StragglerDetector::default(),
            prompt_paces: StragglerDetector::default(),
            inboxes: BTreeMap::new(),
            opened: 0,
        }
    }

    /// The room of one of the route's models.
    pub fn room(&self, target: usize, world: &World) -> DispatchCapacity {
        let deployment = &self.config.deployments[&world.route[target]];
        let required =
            JobRoutingRequirements::any(&deployment.id, deployment.revision, world.now_ms);
        capacity::dispatch_capacity(&self.fleet, &self.config, &required)
    }

    pub fn submit(
        &mut self,
        job: &WorkerJob,
        avoid: &[WorkerId],
        mut origin: JobRequestIdentity,
        world: &mut World,
    ) -> Result<Stream, RoutingError> {
        let required = JobRoutingRequirements {
            avoid,
            fingerprint: Some(&origin.request),
            class: job.class,
            seed: world.rng.random(),
            ..JobRoutingRequirements::any(&job.deployment, job.revision, world.now_ms)
        };
        let place = routing::choose_worker(
            &self.fleet,
            &PrefixCacheIndex::default(),
            &self.config,
            &required,
        )?;
        origin.suspicion = place.suspicion;
        world.trace(format_args!(
            "c{} sends call {} to {}, suspicion: {:?}",
            self.index, job.prompt[0], place.worker, place.suspicion
        ));
        let stays = job.attempt > 0 || self.fleet.agents[&place.agent].is_ejected(&place.worker);
        Ok(Stream {
            stays,
            sent_ms: Some(world.now_ms),
            ..self.submit_to(place.worker, job.clone(), Some(origin), world)
        })
    }

    pub fn submit_to(
        &mut self,
        worker: WorkerId,
        job: WorkerJob,
        origin: Option<JobRequestIdentity>,
        world: &mut World,
    ) -> Stream {
        self.opened += 1;
        let id = StreamId {
            controller: self.index,
            number: self.opened,
        };
        let agent = self.config.plan.workers[&worker].agent.clone();
        self.fleet.begin_job(&agent, &worker);
        self.inboxes.insert(id, VecDeque::new());
        world.send_down(
            &agent,
            Down::Submit(id, worker.clone(), Box::new(job), origin),
        );
        Stream {
            id,
            agent,
            worker,
            stays: true,
            sent_ms: None,
            pace: None,
        }
    }

    pub fn close(&mut self, stream: &Stream, world: &mut World) {
        if self.inboxes.remove(&stream.id).is_some() {
            self.prompt_pace(stream, 0, world.now_ms);
            self.fleet.end_job(&stream.agent, &stream.worker);
            world.send_down(&stream.agent, Down::Cancel(stream.id));
        }
    }

    pub fn deliver(&mut self, id: StreamId, event: JobEvent) {
        if let Some(inbox) = self.inboxes.get_mut(&id) {
            inbox.push_back(event);
        }
    }

    pub fn next_event(&mut self, stream: &mut Stream, world: &mut World) -> Option<JobEvent> {
        let event = self.inboxes.get_mut(&stream.id)?.pop_front()?;
        if !event.is_last() {
            self.prompt_pace(stream, 1, world.now_ms);
        }
        stream.sent_ms = None;
        match (&event, &mut stream.pace) {
            (JobEvent::Tokens { .. }, None) => stream.pace = Some((0, world.now_ms)),
            (JobEvent::Tokens { tokens, .. }, Some((count, since_ms))) => {
                *count += tokens.len() as u32;
                if world.now_ms >= *since_ms + MEASURE_MS
                    && let Some(reason) = self.pace(stream, world)
                {
                    let moved = JobEvent::Failed {
                        reason,
                        retryable: true,
                    };
                    self.inboxes.insert(stream.id, [moved].into());
                }
            }
            (JobEvent::Done { .. }, Some((1.., _))) => drop(self.pace(stream, world)),
            (JobEvent::Lost(loss), _) => {
                if let Some(crash) = &loss.crash {
                    self.fleet.record_crash(&stream.agent, crash.0.clone());
                }
            }
            _ => {}
        }
        Some(event)
    }

    pub fn finished(
        &mut self,
        request: &RequestRetryFingerprint,
        worker: &WorkerId,
        erred: &[WorkerId],
        world: &mut World,
    ) {
        for failing in self
            .triage
            .record_finished(&self.config, worker, erred, world.now_ms)
        {
            self.take_out(failing, "it fails requests", world);
        }
        if self.fleet.suspects.is_suspected(request) {
            for agent in Arc::make_mut(&mut self.fleet.suspects).clear_request(request) {
                self.acquittals.push((agent, *request));
            }
        }
    }

    pub fn jobs_on(&self, agent: &NodeId, worker: &WorkerId) -> u32 {
        let view = &self.fleet.agents[agent];
        view.in_flight.get(worker).copied().unwrap_or(0) + view.foreign_jobs_on(worker)
    }

    fn prompt_pace(&mut self, stream: &Stream, tokens: u32, now_ms: u64) -> Option<()> {
        let took = Duration::from_millis(now_ms - stream.sent_ms?);
        let worker = &stream.worker;
        let jobs = self.jobs_on(&stream.agent, worker);
        self.prompt_paces
            .record_tokens(worker, tokens, took, jobs, now_ms);
        self.prompt_paces
            .check_worker(worker, peers(&self.config, worker), now_ms)?;
        self.triage.record_late(&self.config, worker, now_ms);
        Some(())
    }

    /// Measures a job, and returns the reason if it should move.
    fn pace(&mut self, stream: &mut Stream, world: &mut World) -> Option<String> {
        let now_ms = world.now_ms;
        let (tokens, since_ms) = stream.pace.replace((0, now_ms))?;
        let Stream { agent, worker, .. } = &*stream;
        let config = self.config.clone();
        let place = config.plan.workers.get(worker)?;
        let view = &self.fleet.agents[agent];
        if !view.is_ejected(worker) {
            let jobs = self.jobs_on(agent, worker);
            let took = Duration::from_millis(now_ms - since_ms);
            self.paces.record_tokens(worker, tokens, took, jobs, now_ms);
            let reason = self
                .paces
                .check_worker(worker, peers(&config, worker), now_ms)?;
            self.triage.eject_slow(&config, worker, &reason, now_ms);
            self.take_out(worker, &reason, world);
        }
        let reason = self.fleet.agents[agent].slow_workers.get(worker)?;
        let required = JobRoutingRequirements::any(&place.deployment, place.revision, now_ms);
        (!stream.stays && capacity::can_continue_elsewhere(&self.fleet, &config, &required))
            .then(|| reason.clone())
    }

    fn take_out(&mut self, worker: &WorkerId, reason: &str, world: &mut World) {
        world.tell(format_args!("c{} takes out {worker}: {reason}", self.index));
        world
            .facts
            .blamed
            .insert(self.config.plan.workers[worker].agent.clone());
        self.triage.mark_ejected(&mut self.fleet);
    }
}

fn peers<'a>(
    config: &'a ReplicatedConfig,
    worker: &'a WorkerId,
) -> impl Iterator<Item = &'a WorkerId> {
    let planned = &config.plan.workers;
    let deployment = planned.get(worker).map(|place| &place.deployment);
    planned
        .keys()
        .filter(move |id| *id != worker && Some(&planned[*id].deployment) == deployment)
}
