//! An agent: it follows the plan, passes jobs to its replica, and reports. Follows `link.rs` and `worker.rs` in
//! `agent/src`.

mod diagnosis;
mod replica;
mod sketches;
mod streams;
mod worker;

use futures_util::FutureExt;
use izar_agent::worker::crashes::WorkerCrashHistory;
use izar_common::health::WorkerState;
use izar_common::id::{NodeId, WorkerId};
use izar_common::prefix::PrefixCacheSketch;
use izar_common::wire::Extensible;
use izar_common::wire::agent::WorkerSpec;
use izar_common::wire::faults::{WorkerFaultCommand, WorkerFaultReport};
use izar_common::wire::work::AgentWorkReport;
use izar_scheduler::fixture::empty_report;
use rand::RngExt;

use crate::engine::{Engine, FailureMode};
use crate::world::{AgentUpdate, ToAgent, ToController, World};
use replica::Replica;
use streams::JobStreams;

const IDLE_REPORT_INTERVAL_MS: u64 = 1_000;
const BUSY_REPORT_INTERVAL_MS: u64 = 250;
const MIN_REPORT_INTERVAL_MS: u64 = 50;

pub struct Agent {
    pub server: Server,
    replica: Option<Replica>,
    plan_version: u64,
    streams: JobStreams,
    /// How late each controller gets its reports. The events of jobs overtake them.
    lags_ms: Vec<u64>,
    reported_ms: u64,
    report_due_ms: u64,
    reported_status: Option<ReplicaStatus>,
    reported_faults: WorkerFaultReport,
    reported_work: AgentWorkReport,
}

/// What outlasts a worker.
pub struct Server {
    pub name: NodeId,
    /// Every new process gets it.
    pub failure: Option<FailureMode>,
    /// How many times as long it always takes as a usual server.
    slowdown_factor: u64,
    crashes: WorkerCrashHistory,
}

/// A change of this is reported at once.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReplicaStatus {
    state: WorkerState,
    jobs: u32,
    is_broken: bool,
}

impl Agent {
    pub fn new(index: usize, world: &mut World) -> Self {
        let scenario = world.scenario;
        Self {
            server: Server {
                name: world.servers[index].clone(),
                failure: None,
                slowdown_factor: if index < scenario.slow_servers {
                    scenario.slow_server_factor
                } else {
                    1
                },
                crashes: WorkerCrashHistory::default(),
            },
            replica: None,
            plan_version: 0,
            streams: JobStreams::new(world.servers[index].clone(), world),
            lags_ms: (0..scenario.controllers)
                .map(|_| world.rng.random_range(0..=scenario.lag_ms))
                .collect(),
            reported_ms: 0,
            report_due_ms: 0,
            reported_status: None,
            reported_faults: WorkerFaultReport::default(),
            reported_work: AgentWorkReport::default(),
        }
    }

    /// Its engine, if that has loaded the route's first model.
    pub fn engine(&self, world: &World) -> Option<&Engine> {
        let replica = self.replica.as_ref();
        let replica = replica.filter(|one| one.spec.deployment == world.route[0])?;
        Some(&replica.worker()?.engine)
    }

    pub fn engine_mut(&mut self, world: &World) -> Option<&mut Engine> {
        let replica = self.replica.as_mut();
        let replica = replica.filter(|one| one.spec.deployment == world.route[0])?;
        Some(&mut replica.worker_mut()?.engine)
    }

    pub fn kill(&mut self, world: &mut World) {
        if let Some(replica) = &mut self.replica {
            replica.kill(&mut self.server, world);
        }
    }

    /// Begins a session with a controller that has restarted, and so knows nothing.
    pub fn report_anew(&mut self) {
        self.report_due_ms = 0;
        self.reported_faults = WorkerFaultReport::default();
        self.reported_work = AgentWorkReport::default();
    }

    pub fn receive(&mut self, message: ToAgent, world: &mut World) {
        match message {
            ToAgent::Submit(id, worker, job) => {
                let replica = (self.replica.as_ref()).filter(|one| one.spec.worker == worker);
                let jobs = replica.and_then(Replica::jobs);
                self.streams.open(id, worker, jobs, *job, world);
            }
            ToAgent::Resume(id, turn) => self.streams.resume(id, turn, world),
            ToAgent::Leave(id, departure) => self.streams.leave(id, departure, world),
            ToAgent::Remedy(WorkerFaultCommand::Acquit(request)) => {
                self.server.crashes.clear_suspect(&request);
                self.report_due_ms = 0;
            }
            ToAgent::Remedy(WorkerFaultCommand::Supersede(job)) => {
                self.streams.buffer.supersede(job.turn, job.choice)
            }
            ToAgent::Remedy(WorkerFaultCommand::Restart(order)) => {
                if let Some(replica) = &mut self.replica {
                    replica.restart(&order, &mut self.server, world);
                }
            }
        }
    }

    pub fn tick(&mut self, world: &mut World) {
        if self.plan_version != world.config.plan.version {
            self.follow_plan(world);
        }
        self.streams.forward_events(world);
        if let Some(replica) = &mut self.replica {
            replica.tick(&mut self.server, world);
        }
        self.streams.forward_events(world);
        self.report_if_due(world);
    }

    fn follow_plan(&mut self, world: &mut World) {
        let config = world.config.clone();
        self.plan_version = config.plan.version;
        let mut planned = config.plan.workers.iter();
        let wanted = planned.find(|(_, place)| place.agent == self.server.name);
        if wanted.map(|(id, _)| id) == self.replica.as_ref().map(|one| &one.spec.worker) {
            return;
        }
        if let Some(jobs) = self.replica.take().and_then(|old| old.jobs()) {
            world.facts.exits_ms.push(world.now_ms);
            jobs.close("the worker was stopped");
        }
        // Nothing has to wait for the restart of a worker that is removed.
        world.facts.restarts.pop_if(|(server, at_ms)| {
            *server == self.server.name && world.now_ms < *at_ms + world.scenario.load_ms
        });
        self.replica = wanted.map(|(id, place)| {
            Replica::new(WorkerSpec {
                worker: id.clone(),
                deployment: place.deployment.clone(),
                revision: place.revision,
                manifest: config.models[&place.revision].manifest.clone(),
                engine: place.engine.clone(),
            })
        });
    }

    fn report_if_due(&mut self, world: &mut World) {
        if world.now_ms < self.reported_ms + MIN_REPORT_INTERVAL_MS {
            return;
        }
        let sketch = self.changed_sketch(world);
        let jobs = self.replica.as_ref().and_then(Replica::jobs);
        let new_prefills = jobs.and_then(|jobs| jobs.prefills_changed().now_or_never());
        let status = self.replica.as_ref().map(|replica| ReplicaStatus {
            state: replica.state(),
            jobs: replica.load().jobs(),
            is_broken: replica.is_broken(),
        });
        let has_news = status != self.reported_status || sketch.is_some() || new_prefills.is_some();
        if !has_news && world.now_ms < self.report_due_ms {
            return;
        }
        self.reported_ms = world.now_ms;
        self.reported_status = status;
        let interval_ms = if self.streams.is_empty() {
            IDLE_REPORT_INTERVAL_MS
        } else {
            BUSY_REPORT_INTERVAL_MS
        };
        self.report_due_ms = world.now_ms + interval_ms;

        let mut report = empty_report();
        report.gpus = 1;
        report.memory_bytes = 1 << 40;
        report
            .workers
            .extend(self.replica.as_ref().map(Replica::report));
        let update = Box::new(AgentUpdate {
            agent: self.server.name.clone(),
            report,
            faults: self.changed_faults(world),
            work: self.changed_work(),
            sketch,
        });
        for (controller, lag_ms) in self.lags_ms.iter().enumerate() {
            let message = ToController::Report(update.clone());
            (world.to_controllers).send(controller, world.now_ms + lag_ms, message);
        }
    }

    fn changed_faults(&mut self, world: &World) -> Option<WorkerFaultReport> {
        let replica = self.replica.as_ref();
        let broken = replica.filter(|one| one.is_broken());
        let broken = Vec::from_iter(broken.map(|one| one.spec.worker.clone()));
        let starting = replica.filter(|one| one.worker().is_none());
        let starting = starting.map(|one| &one.spec.worker);
        let faults = (self.server.crashes).report(broken, starting.as_slice(), world.now());
        replace_if_changed(&mut self.reported_faults, faults)
    }

    fn changed_work(&mut self) -> Option<AgentWorkReport> {
        let mut work = AgentWorkReport::default();
        if let Some(replica) = &self.replica
            && let Some(worker) = replica.worker()
        {
            let id = replica.spec.worker.clone();
            work.workers.insert(id, Extensible(worker.work()));
        }
        replace_if_changed(&mut self.reported_work, work)
    }

    fn changed_sketch(&mut self, world: &World) -> Option<(WorkerId, PrefixCacheSketch)> {
        let replica = self.replica.as_mut()?;
        let sketch = replica.worker_mut()?.take_sketch(world)?;
        Some((replica.spec.worker.clone(), sketch))
    }
}

/// Returns the current value if it differs from the reported one.
fn replace_if_changed<T: Clone + PartialEq>(reported: &mut T, current: T) -> Option<T> {
    if *reported == current {
        return None;
    }
    reported.clone_from(&current);
    Some(current)
}
