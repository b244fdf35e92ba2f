//! One replica through its starts, crashes and restarts. Follows `replica.rs` and `replica/faults.rs` in
//! `agent/src/worker`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use izar_agent::worker::WorkerJobTable;
use izar_agent::worker::crashes::WorkerExitCause;
use izar_agent::worker::diagnosis::WorkerDiagnosisAction;
use izar_common::backoff::ExponentialBackoff;
use izar_common::health::{WorkerLoad, WorkerReport, WorkerState};
use izar_common::id::NumericsId;
use izar_common::wire::agent::WorkerSpec;
use izar_common::wire::faults::RestartWorker;

use super::Server;
use super::diagnosis::Diagnosis;
use super::worker::Worker;
use crate::bugs::Bug;
use crate::world::World;

const FIRST_RESTART_BACKOFF: Duration = Duration::from_millis(50);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(10);
const BACKOFF_RESET_AFTER_MS: u64 = 60_000;

pub struct Replica {
    pub spec: WorkerSpec,
    phase: Phase,
    restarts: u32,
    backoff: ExponentialBackoff,
}

enum Phase {
    Backoff { until_ms: u64 },
    Loading { until_ms: u64 },
    Serving(Box<Process>),
}

struct Process {
    worker: Worker,
    ready_ms: u64,
    diagnosis: Option<Diagnosis>,
}

impl Replica {
    pub fn new(spec: WorkerSpec) -> Self {
        Self {
            spec,
            phase: Phase::Backoff { until_ms: 0 },
            restarts: 0,
            backoff: ExponentialBackoff::new(FIRST_RESTART_BACKOFF, MAX_RESTART_BACKOFF),
        }
    }

    /// Its worker, once that has loaded the model.
    pub fn worker(&self) -> Option<&Worker> {
        Some(&self.process()?.worker)
    }

    pub fn worker_mut(&mut self) -> Option<&mut Worker> {
        match &mut self.phase {
            Phase::Serving(process) => Some(&mut process.worker),
            _ => None,
        }
    }

    pub fn jobs(&self) -> Option<Arc<WorkerJobTable>> {
        Some(self.worker()?.jobs.clone())
    }

    pub fn is_broken(&self) -> bool {
        self.diagnosis().is_some_and(|one| one.is_broken)
    }

    pub fn state(&self) -> WorkerState {
        match self.phase {
            Phase::Loading { .. } => WorkerState::Loading,
            Phase::Serving(_) if self.diagnosis().is_none_or(|one| !one.is_suspended) => {
                WorkerState::Ready
            }
            _ => WorkerState::Backoff,
        }
    }

    pub fn load(&self) -> WorkerLoad {
        self.worker().map_or_else(WorkerLoad::default, Worker::load)
    }

    pub fn report(&self) -> WorkerReport {
        WorkerReport {
            worker: self.spec.worker.clone(),
            deployment: self.spec.deployment.clone(),
            revision: self.spec.revision,
            state: self.state(),
            pid: None,
            load: self.load(),
            max_batch: self.spec.engine.max_batch,
            restarts: self.restarts,
            numerics: self.process().map(|_| NumericsId(1)),
            detail: String::new(),
            share: 100,
        }
    }

    pub fn kill(&mut self, server: &mut Server, world: &mut World) {
        // An external engine's end says less about its cause than a worker's.
        let cause = [
            WorkerExitCause::Terminated,
            WorkerExitCause::Signalled,
            WorkerExitCause::Vanished,
        ][self.restarts as usize % 3];
        self.end("is killed", cause, server, world);
    }

    pub fn restart(&mut self, order: &RestartWorker, server: &mut Server, world: &mut World) {
        if order.worker == self.spec.worker
            && order.restarts == self.restarts
            && self.process().is_some()
        {
            let facts = &mut world.facts;
            facts.blamed_servers.insert(server.name.clone());
            if self.spec.deployment == world.route[0] {
                facts.restarts.push((server.name.clone(), world.now_ms));
            }
            let reason = "is restarted by a controller";
            self.end(reason, WorkerExitCause::Terminated, server, world);
        }
    }

    pub fn tick(&mut self, server: &mut Server, world: &mut World) {
        match &mut self.phase {
            Phase::Backoff { until_ms } | Phase::Loading { until_ms }
                if world.now_ms < *until_ms => {}
            Phase::Backoff { .. } => {
                let until_ms = world.now_ms + world.scenario.load_ms;
                self.phase = Phase::Loading { until_ms };
            }
            Phase::Loading { .. } => self.finish_loading(server, world),
            Phase::Serving(process) => {
                let result = process.worker.tick(&self.spec, world);
                if process.worker.engine.failure.is_some() {
                    world.facts.faulty_servers.insert(server.name.clone());
                }
                match result {
                    Ok(()) => process.diagnose(&self.spec, server, world),
                    Err(reason) => self.end(reason, WorkerExitCause::Crashed, server, world),
                }
            }
        }
    }

    fn finish_loading(&mut self, server: &mut Server, world: &mut World) {
        if (server.failure).is_some_and(|failure| world.scenario.prevents_start(failure)) {
            server.crashes.record_failed_start(&self.spec.worker);
            self.end("cannot start", WorkerExitCause::Terminated, server, world);
            return;
        }
        world.log(format_args!(
            "{}: {} is ready",
            server.name, self.spec.worker
        ));
        world.facts.last_ready_ms = world.now_ms;
        server.crashes.record_restart(&self.spec.worker);
        self.phase = Phase::Serving(Box::new(Process {
            worker: Worker::new(&self.spec, server, world),
            ready_ms: world.now_ms,
            diagnosis: None,
        }));
    }

    fn end(
        &mut self,
        reason: &str,
        cause: WorkerExitCause,
        server: &mut Server,
        world: &mut World,
    ) {
        world.log(format_args!(
            "{}: {} {reason}",
            server.name, self.spec.worker
        ));
        if let Phase::Serving(process) = &self.phase {
            world.facts.exits_ms.push(world.now_ms);
            process.worker.jobs.set_probes_only(Some(reason));
            process.fail_jobs(cause, &self.spec, server, world);
            process.worker.jobs.close(reason);
            if world.now_ms >= process.ready_ms + BACKOFF_RESET_AFTER_MS {
                self.backoff.reset();
            }
        }
        self.restarts += 1;
        let until_ms = world.now_ms + self.backoff.next_delay().as_millis() as u64;
        self.phase = Phase::Backoff { until_ms };
    }

    fn process(&self) -> Option<&Process> {
        match &self.phase {
            Phase::Serving(process) => Some(process),
            _ => None,
        }
    }

    fn diagnosis(&self) -> Option<&Diagnosis> {
        self.process()?.diagnosis.as_ref()
    }
}

impl Process {
    fn diagnose(&mut self, spec: &WorkerSpec, server: &mut Server, world: &mut World) {
        let jobs = &self.worker.jobs;
        let Some(diagnosis) = &mut self.diagnosis else {
            match jobs.wait_for_failed_jobs().now_or_never() {
                Some(failed) if world.has_bug(Bug::DeadEngineStaysReady) => {
                    jobs.release_failed_jobs(failed)
                }
                Some(failed) => self.diagnosis = Some(Diagnosis::new(failed)),
                None => {}
            }
            return;
        };
        match diagnosis.advance(jobs, spec, world.now_ms) {
            None | Some(WorkerDiagnosisAction::ProbeAgain) => {}
            Some(WorkerDiagnosisAction::Suspend) => {
                world.log(format_args!(
                    "{}: {} fails its probes",
                    server.name, spec.worker
                ));
                world.facts.blamed_servers.insert(server.name.clone());
                diagnosis.is_suspended = true;
                jobs.set_probes_only(Some("it fails its probes"));
            }
            Some(WorkerDiagnosisAction::MarkBroken) => {
                diagnosis.is_broken = true;
                self.fail_jobs(WorkerExitCause::Crashed, spec, server, world);
            }
            Some(WorkerDiagnosisAction::Resume) => {
                if diagnosis.is_suspended {
                    server.crashes.withdraw_crash(&spec.worker);
                    jobs.set_probes_only(None);
                }
                jobs.release_failed_jobs(diagnosis.failed_jobs);
                self.diagnosis = None;
            }
        }
    }

    fn fail_jobs(
        &self,
        cause: WorkerExitCause,
        spec: &WorkerSpec,
        server: &mut Server,
        world: &World,
    ) {
        let load_time = Duration::from_millis(world.scenario.load_ms);
        let jobs = &self.worker.jobs;
        jobs.fail_all("the worker is gone", |mut present| {
            // They come in the order of a hash table.
            present.sort_by_key(|one| one.origin.request.work);
            (server.crashes).record(spec, cause, present, load_time, world.now())
        });
    }
}
