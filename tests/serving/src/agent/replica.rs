//! One worker from start to stop, with the shipped table of jobs, diagnosis and detection of hangs. Follows
//! `replica.rs` and `replica/faults.rs` in `agent/src/worker`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use izar_agent::backoff::ExponentialBackoff;
use izar_agent::worker::crashes::WorkerExitCause;
use izar_agent::worker::diagnosis::{
    FailedWorkerProbeCounter, WORKER_HEALTH_PROBE_TIMEOUT, WorkerDiagnosisAction,
    WorkerProbeOutcome,
};
use izar_agent::worker::{HangDetector, RunningJob, WorkerJobTable};
use izar_common::chat::JobEvent;
use izar_common::health::{WorkerLoad, WorkerReport, WorkerState};
use izar_common::id::NumericsId;
use izar_common::probe;
use izar_common::wire::agent::{ComputeDevice, WorkerSpec};
use izar_common::wire::faults::RestartWorker;

use super::Server;
use crate::bugs::Bug;
use crate::engine::Engine;
use crate::world::World;

const RESTART_FIRST: Duration = Duration::from_millis(50);
const RESTART_MOST: Duration = Duration::from_secs(10);
const HEALTHY_MS: u64 = 60_000;
const PROBE_TOKENS: u32 = 2;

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
    engine: Engine,
    jobs: Arc<WorkerJobTable>,
    pulse: HangDetector,
    ready_ms: u64,
    examination: Option<Examination>,
}

/// The probes after failed jobs.
#[derive(Default)]
struct Examination {
    failed: usize,
    diagnosis: FailedWorkerProbeCounter,
    outputs: Option<u64>,
    probe: Option<RunningJob>,
    /// When the probe times out, or the next one begins.
    due_ms: u64,
    is_taken_out: bool,
    is_broken: bool,
}

impl Replica {
    pub fn new(spec: WorkerSpec) -> Self {
        Self {
            spec,
            phase: Phase::Backoff { until_ms: 0 },
            restarts: 0,
            backoff: ExponentialBackoff::new(RESTART_FIRST, RESTART_MOST),
        }
    }

    pub fn engine(&mut self) -> Option<&mut Engine> {
        match &mut self.phase {
            Phase::Serving(process) => Some(&mut process.engine),
            _ => None,
        }
    }

    pub fn jobs(&self) -> Option<Arc<WorkerJobTable>> {
        Some(self.process()?.jobs.clone())
    }

    pub fn is_broken(&self) -> bool {
        self.examination().is_some_and(|one| one.is_broken)
    }

    pub fn state(&self) -> WorkerState {
        match self.phase {
            Phase::Loading { .. } => WorkerState::Loading,
            Phase::Serving(_) if self.examination().is_none_or(|one| !one.is_taken_out) => {
                WorkerState::Ready
            }
            _ => WorkerState::Backoff,
        }
    }

    pub fn load(&self) -> WorkerLoad {
        let max_batch = self.spec.engine.max_batch;
        self.process()
            .map_or_else(WorkerLoad::default, |one| one.engine.load(max_batch))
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
            world.facts.blamed.insert(server.name.clone());
            if self.spec.deployment == world.route[0] {
                world
                    .facts
                    .restarts
                    .push((server.name.clone(), world.now_ms));
            }
            self.end(
                "is restarted by a controller",
                WorkerExitCause::Terminated,
                server,
                world,
            );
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
            Phase::Loading { .. }
                if server
                    .ailment
                    .is_some_and(|one| world.scenario.prevents_start(one)) =>
            {
                server.crashes.record_failed_start(&self.spec.worker);
                self.end("cannot start", WorkerExitCause::Terminated, server, world);
            }
            Phase::Loading { .. } => {
                world.tell(format_args!(
                    "{}: {} is ready",
                    server.name, self.spec.worker
                ));
                server.crashes.record_restart(&self.spec.worker);
                self.phase = Phase::Serving(Box::new(Process::new(server, world)));
            }
            Phase::Serving(process) => match process.compute(server, world) {
                Ok(()) => process.examine(&self.spec, server, world),
                Err(reason) => self.end(reason, WorkerExitCause::Crashed, server, world),
            },
        }
    }

    fn end(
        &mut self,
        reason: &str,
        cause: WorkerExitCause,
        server: &mut Server,
        world: &mut World,
    ) {
        world.tell(format_args!(
            "{}: {} {reason}",
            server.name, self.spec.worker
        ));
        if let Phase::Serving(process) = &self.phase {
            process.jobs.set_probes_only(Some(reason));
            process.evict(cause, &self.spec, server, world);
            process.jobs.close(reason);
            if world.now_ms >= process.ready_ms + HEALTHY_MS {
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

    fn examination(&self) -> Option<&Examination> {
        self.process()?.examination.as_ref()
    }
}

impl Process {
    fn new(server: &Server, world: &World) -> Self {
        let timeout = Duration::from_millis(world.scenario.hang_timeout_ms);
        let mut engine = Engine::default();
        engine.ailment = server.ailment;
        Self {
            engine,
            jobs: Arc::new(WorkerJobTable::new(world.scenario.max_batch)),
            pulse: HangDetector::new(world.now(), ComputeDevice::AnyCuda, timeout),
            ready_ms: world.now_ms,
            examination: None,
        }
    }

    /// Carries frames to the engine and events back, or returns why the process ends.
    fn compute(&mut self, server: &Server, world: &mut World) -> Result<(), &'static str> {
        for frame in self.jobs.take_outgoing().now_or_never().unwrap_or_default() {
            self.engine.receive(frame, world);
        }
        let events = self.engine.tick(world);
        if self.engine.ailment.is_some() {
            world.facts.afflicted.insert(server.name.clone());
        }
        let silence = self
            .pulse
            .check(world.now(), self.jobs.is_busy(), !events.is_empty());
        self.jobs.deliver(events);
        match silence {
            _ if self.engine.has_exited => Err("crashes"),
            Some(_) => Err("hangs, and is ended"),
            None => Ok(()),
        }
    }

    fn examine(&mut self, spec: &WorkerSpec, server: &mut Server, world: &mut World) {
        let Some(examination) = &mut self.examination else {
            match self.jobs.wait_for_failed_jobs().now_or_never() {
                Some(failed) if world.bug == Some(Bug::DeadEngineStaysReady) => {
                    self.jobs.release_failed_jobs(failed)
                }
                Some(failed) => {
                    self.examination = Some(Examination {
                        failed,
                        ..Examination::default()
                    })
                }
                None => {}
            }
            return;
        };
        match examination.advance(&self.jobs, spec, world.now_ms) {
            None | Some(WorkerDiagnosisAction::ProbeAgain) => {}
            Some(WorkerDiagnosisAction::Suspend) => {
                world.tell(format_args!(
                    "{}: {} fails its probes",
                    server.name, spec.worker
                ));
                world.facts.blamed.insert(server.name.clone());
                examination.is_taken_out = true;
                self.jobs.set_probes_only(Some("it fails its probes"));
            }
            Some(WorkerDiagnosisAction::MarkBroken) => {
                examination.is_broken = true;
                self.evict(WorkerExitCause::Crashed, spec, server, world);
            }
            Some(WorkerDiagnosisAction::Resume) => {
                if examination.is_taken_out {
                    server.crashes.withdraw_crash(&spec.worker);
                    self.jobs.set_probes_only(None);
                }
                self.jobs.release_failed_jobs(examination.failed);
                self.examination = None;
            }
        }
    }

    fn evict(&self, cause: WorkerExitCause, spec: &WorkerSpec, server: &mut Server, world: &World) {
        let load_time = Duration::from_millis(world.scenario.load_ms);
        self.jobs.fail_all("the worker is gone", |mut present| {
            // They come in the order of a hash table.
            present.sort_by_key(|one| one.origin.request.work);
            server
                .crashes
                .record(spec, cause, present, load_time, world.now())
        });
    }
}

impl Examination {
    /// Returns the conclusion from a probe that has just ended.
    fn advance(
        &mut self,
        jobs: &Arc<WorkerJobTable>,
        spec: &WorkerSpec,
        now_ms: u64,
    ) -> Option<WorkerDiagnosisAction> {
        let Some(running) = &self.probe else {
            if now_ms >= self.due_ms {
                let job = probe::job(
                    &spec.deployment,
                    spec.revision,
                    &spec.manifest,
                    PROBE_TOKENS,
                );
                self.probe = Some(jobs.submit_probe(job));
                self.due_ms = now_ms + WORKER_HEALTH_PROBE_TIMEOUT.as_millis() as u64;
            }
            return None;
        };
        let mut result =
            match std::iter::from_fn(|| running.try_next_event()).find(JobEvent::is_last) {
                Some(JobEvent::Failed { .. }) => WorkerProbeOutcome::Failed,
                Some(_) => WorkerProbeOutcome::Answered,
                None if now_ms >= self.due_ms => WorkerProbeOutcome::TimedOut,
                None => return None,
            };
        let outputs = jobs.output_count();
        if self
            .outputs
            .replace(outputs)
            .is_some_and(|before| before != outputs)
        {
            result = WorkerProbeOutcome::Answered;
        }
        let step = self.diagnosis.next_action(result);
        self.probe = None;
        self.due_ms = now_ms + self.diagnosis.backoff().as_millis() as u64;
        Some(step)
    }
}
