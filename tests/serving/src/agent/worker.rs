//! A worker's process: it carries jobs to its engine and events back, reports progress, and ends if there is none.
//! Follows `agent/src/worker/process.rs` and `process/baseline.rs`, `agent/engine/src/serve.rs` and
//! `agent/external/src/worker.rs`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use izar_agent::worker::{HangDetector, WorkerJobTable};
use izar_common::chat::{JobEvent, PriorityClass, WorkerJob};
use izar_common::health::WorkerLoad;
use izar_common::prefix::PrefixCacheSketch;
use izar_common::probe;
use izar_common::wire::agent::WorkerSpec;
use izar_common::wire::work::{JobProgress, PROGRESS_REPORT_INTERVAL, WorkerProgress, WorkerWork};
use izar_common::wire::worker::AgentToWorker;
use izar_external::progress::ProgressTracker;

use super::Server;
use super::sketches::CacheSketcher;
use crate::bugs::Bug;
use crate::engine::{Engine, EngineKind};
use crate::world::World;

const METRICS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The probe that an external worker sends when a client gives up in a silence.
const TRIAL_JOB_ID: u64 = u64::MAX;

pub struct Worker {
    pub engine: Engine,
    pub jobs: Arc<WorkerJobTable>,
    monitor: ProgressMonitor,
    sketcher: CacheSketcher,
    /// It is calculated, so it adds no time to a start.
    baseline_probe: Option<Duration>,
}

/// Tells a busy engine from one that hangs.
enum ProgressMonitor {
    Izar(HangDetector),
    External(ProgressTracker),
}

impl Worker {
    pub fn new(spec: &WorkerSpec, server: &Server, world: &World) -> Self {
        let scenario = &world.scenario;
        let engine = Engine::new(server.failure, server.slowdown_factor, world);
        let timeout = Duration::from_millis(scenario.hang_timeout_ms);
        let monitor = if scenario.engine.kind == EngineKind::Izar {
            let detector = HangDetector::new(world.now(), scenario.engine.device, timeout);
            ProgressMonitor::Izar(detector)
        } else {
            let mut tracker = ProgressTracker::new(timeout, scenario.max_batch);
            poll_metrics(&mut tracker, &engine, world);
            ProgressMonitor::External(tracker)
        };
        let job = probe::timed_job(&spec.deployment, spec.revision, &spec.manifest);
        let probe_time = engine.probe_time(&job, scenario);
        Self {
            engine,
            jobs: Arc::new(WorkerJobTable::with_clock(
                scenario.max_batch,
                world.clock(),
            )),
            monitor,
            sketcher: CacheSketcher::new(&scenario.engine, world.now()),
            baseline_probe: probe_time.filter(|time| *time < probe::TIMED_PROBE_TIMEOUT),
        }
    }

    pub fn load(&self) -> WorkerLoad {
        match &self.monitor {
            ProgressMonitor::Izar(_) => self.engine.batch.load(),
            ProgressMonitor::External(tracker) => tracker.load(),
        }
    }

    pub fn work(&self) -> WorkerWork {
        WorkerWork {
            baseline_probe_us: self.baseline_probe.map(|time| time.as_micros() as u64),
            ..self.jobs.work()
        }
    }

    pub fn take_sketch(&mut self, world: &World) -> Option<PrefixCacheSketch> {
        self.sketcher.take_sketch(&self.engine, world.now())
    }

    /// Runs for one tick, or returns why the process ends.
    pub fn tick(&mut self, spec: &WorkerSpec, world: &mut World) -> Result<(), &'static str> {
        let frames = self.jobs.take_outgoing().now_or_never();
        for frame in frames.unwrap_or_default() {
            match frame {
                AgentToWorker::Submit { id, job } => self.submit(id, &job, world),
                AgentToWorker::Cancel { id } => self.cancel(id, spec, world),
                _ => unreachable!("jobs need no other frames"),
            }
        }
        let events = self.engine.tick(world);
        for (id, event) in events.iter().filter(|(_, event)| event.is_last()) {
            self.sketcher.end_job(*id, Some(event));
        }
        let progress = self.check_progress(&events, world);
        self.jobs.deliver(events);
        if self.engine.has_exited {
            return Err("crashes");
        }
        let jobs = progress.ok_or("hangs, and is ended")?;
        self.jobs.deliver_progress(WorkerProgress { jobs });
        Ok(())
    }

    fn submit(&mut self, id: u64, job: &WorkerJob, world: &mut World) {
        if let ProgressMonitor::External(tracker) = &mut self.monitor {
            let prompt_tokens = if world.has_bug(Bug::TakesReadingForSilence) {
                1
            } else {
                job.prompt.len() + job.delivered.len()
            };
            tracker.add_job(id, job.class, prompt_tokens as u32);
        }
        let call = (!probe::is_probe(job)).then(|| &world.calls[job.prompt[0] as usize]);
        if let Some(call) = call {
            self.sketcher.add_job(id, job, call.blocks.clone());
            world.facts.repeated_jobs +=
                u32::from(job.delivered.len() < call.received_tokens as usize);
        }
        self.engine.submit(id, job, call, world.now_ms);
    }

    fn cancel(&mut self, id: u64, spec: &WorkerSpec, world: &World) {
        self.engine.batch.remove(id);
        self.sketcher.end_job(id, None);
        let ProgressMonitor::External(tracker) = &mut self.monitor else {
            return;
        };
        tracker.remove_job(id);
        let is_probing = (self.engine.batch.sequences()).any(|one| one.id == TRIAL_JOB_ID);
        if tracker.needs_probe() && !is_probing {
            let job = WorkerJob {
                class: PriorityClass::default(),
                ..probe::job(&spec.deployment, spec.revision, &spec.manifest, 1)
            };
            tracker.add_job(TRIAL_JOB_ID, job.class, 1);
            self.engine.submit(TRIAL_JOB_ID, &job, None, world.now_ms);
        }
    }

    /// Returns the jobs whose silence is explained, if a report is due, or `None` if the engine counts as hung.
    fn check_progress(
        &mut self,
        events: &[(u64, JobEvent)],
        world: &World,
    ) -> Option<Vec<JobProgress>> {
        let engine = &self.engine;
        let is_report_due = world.is_due(PROGRESS_REPORT_INTERVAL, 0);
        match &mut self.monitor {
            ProgressMonitor::Izar(detector) => {
                // It counts its layers, so a long step shows progress too.
                let is_computing = engine.batch.jobs() > 0 && !engine.is_hung();
                let has_progressed = is_computing || !events.is_empty();
                match detector.check(world.now(), self.jobs.is_busy(), has_progressed) {
                    Some(_) => None,
                    None if has_progressed && is_report_due => Some(engine.batch.job_progress()),
                    None => Some(Vec::new()),
                }
            }
            ProgressMonitor::External(tracker) => {
                for (id, event) in events {
                    if event.is_last() {
                        tracker.remove_job(*id);
                    } else {
                        tracker.record_output(*id);
                    }
                }
                if !tracker.has_jobs() || !is_report_due {
                    return Some(Vec::new());
                }
                if world.is_due(METRICS_POLL_INTERVAL, 0) {
                    poll_metrics(tracker, engine, world);
                }
                tracker.tick().ok()
            }
        }
    }
}

/// The metrics of an engine that hangs stand still.
fn poll_metrics(tracker: &mut ProgressTracker, engine: &Engine, world: &World) {
    if world.scenario.engine.kind == EngineKind::ExternalWithMetrics
        && !engine.is_hung()
        && !world.has_bug(Bug::TakesReadingForSilence)
    {
        tracker.record_metrics(engine.batch.metrics());
    }
}
