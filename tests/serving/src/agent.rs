//! An agent: it follows the plan, passes jobs to its replica, and reports. Follows `link.rs`, `link/job.rs` and
//! `worker.rs` in `agent/src`.

mod replica;

use std::collections::BTreeMap;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use izar_agent::worker::RunningJob;
use izar_agent::worker::crashes::WorkerCrashHistory;
use izar_common::chat::{JobEvent, WorkerJob};
use izar_common::health::{WorkerLoad, WorkerState};
use izar_common::id::{NodeId, WorkerId};
use izar_common::wire::Extensible;
use izar_common::wire::agent::WorkerSpec;
use izar_common::wire::faults::{
    JobRequestIdentity, WorkerFaultCommand, WorkerFaultReport, WorkerLostNotice,
};
use izar_scheduler::fixture::empty_report;
use rand::Rng;

use crate::engine::{Ailment, Engine};
use crate::world::{Down, StreamId, Up, World};
use replica::Replica;

const REPORT_EVERY_MS: u64 = 1_000;
const REPORT_BUSY_MS: u64 = 250;

pub struct Agent {
    pub server: Server,
    pub replica: Option<Replica>,
    plan_version: u64,
    streams: BTreeMap<StreamId, Stream>,
    /// How late each controller gets its reports. The events of jobs overtake them.
    lags_ms: Vec<u64>,
    report_due_ms: u64,
    reported: Option<(WorkerState, WorkerLoad, bool)>,
    reported_faults: WorkerFaultReport,
}

/// What outlasts a worker.
pub struct Server {
    pub name: NodeId,
    /// Every new process gets it.
    pub ailment: Option<Ailment>,
    crashes: WorkerCrashHistory,
}

enum Stream {
    Entering(LocalBoxFuture<'static, Result<RunningJob, WorkerLostNotice>>),
    Running(RunningJob),
}

impl Agent {
    pub fn new(index: usize, world: &mut World) -> Self {
        let scenario = world.scenario;
        Self {
            server: Server {
                name: world.servers[index].clone(),
                ailment: None,
                crashes: WorkerCrashHistory::default(),
            },
            replica: None,
            plan_version: 0,
            streams: BTreeMap::new(),
            lags_ms: (0..scenario.controllers)
                .map(|_| world.rng.random_range(0..=scenario.lag_ms))
                .collect(),
            report_due_ms: 0,
            reported: None,
            reported_faults: WorkerFaultReport::default(),
        }
    }

    /// Its engine, if that has loaded the route's first model.
    pub fn engine(&mut self, world: &World) -> Option<&mut Engine> {
        let replica = self.replica.as_mut();
        replica
            .filter(|one| one.spec.deployment == world.route[0])?
            .engine()
    }

    pub fn kill(&mut self, world: &mut World) {
        if let Some(replica) = &mut self.replica {
            replica.kill(&mut self.server, world);
        }
    }

    pub fn receive(&mut self, message: Down, world: &mut World) {
        match message {
            Down::Submit(id, worker, job, origin) => self.submit(id, &worker, *job, origin),
            Down::Cancel(id) => drop(self.streams.remove(&id)),
            Down::Remedy(WorkerFaultCommand::Acquit(request)) => {
                self.server.crashes.clear_suspect(&request);
                self.report_due_ms = 0;
            }
            Down::Remedy(WorkerFaultCommand::Restart(order)) => {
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
        self.forward(world);
        if let Some(replica) = &mut self.replica {
            replica.tick(&mut self.server, world);
        }
        self.forward(world);
        self.report(world);
    }

    fn submit(
        &mut self,
        id: StreamId,
        worker: &WorkerId,
        job: WorkerJob,
        origin: Option<JobRequestIdentity>,
    ) {
        let replica = self
            .replica
            .as_ref()
            .filter(|one| one.spec.worker == *worker);
        let jobs = replica.and_then(Replica::jobs);
        let entering = async move {
            let lost = |reason| WorkerLostNotice {
                reason,
                crash: None,
            };
            let jobs = jobs.ok_or_else(|| lost("the worker is not ready".to_owned()))?;
            match origin {
                Some(origin) => jobs.submit_crash_watched(job, origin).await,
                None => jobs.submit(job).map_err(lost),
            }
        };
        self.streams
            .insert(id, Stream::Entering(entering.boxed_local()));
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

    /// Sends the jobs' events to their controllers.
    fn forward(&mut self, world: &mut World) {
        if self.streams.is_empty() {
            return;
        }
        self.streams.retain(|id, stream| {
            while let Some(event) = stream.next_event() {
                let is_last = event.is_last();
                world
                    .to_controllers
                    .send(id.controller, world.now_ms, Up::Event(*id, event));
                if is_last {
                    return false;
                }
            }
            true
        });
    }

    fn report(&mut self, world: &mut World) {
        let replica = self.replica.as_ref();
        let status = replica.map(|one| (one.state(), one.load(), one.is_broken()));
        if status == self.reported && world.now_ms < self.report_due_ms {
            return;
        }
        self.reported = status;
        self.report_due_ms = world.now_ms
            + if self.streams.is_empty() {
                REPORT_EVERY_MS
            } else {
                REPORT_BUSY_MS
            };

        let mut report = Box::new(empty_report());
        report.gpus = 1;
        report.memory_bytes = 1 << 40;
        report.workers.extend(replica.map(Replica::report));
        let broken = replica
            .filter(|one| one.is_broken())
            .map(|one| one.spec.worker.clone());
        let faults = self
            .server
            .crashes
            .report(Vec::from_iter(broken), world.now());
        let news = (faults != self.reported_faults).then(|| faults.clone());
        self.reported_faults = faults;
        for (controller, lag_ms) in self.lags_ms.iter().enumerate() {
            let message = Up::Report(self.server.name.clone(), report.clone(), news.clone());
            world
                .to_controllers
                .send(controller, world.now_ms + lag_ms, message);
        }
    }
}

impl Stream {
    fn next_event(&mut self) -> Option<JobEvent> {
        match self {
            Self::Running(job) => job.try_next_event(),
            Self::Entering(entering) => match entering.now_or_never()? {
                Ok(job) => {
                    *self = Self::Running(job);
                    None
                }
                Err(loss) => Some(JobEvent::Lost(Box::new(Extensible(loss)))),
            },
        }
    }
}
