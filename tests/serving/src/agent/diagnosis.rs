//! The probes that find out whether a worker that has failed jobs still works. Follows
//! `agent/src/worker/replica/faults.rs`.

use std::sync::Arc;

use izar_agent::worker::diagnosis::{
    FailedWorkerProbeCounter, WORKER_HEALTH_PROBE_TIMEOUT, WorkerDiagnosisAction,
    WorkerProbeOutcome,
};
use izar_agent::worker::{RunningJob, WorkerJobTable};
use izar_common::chat::JobEvent;
use izar_common::probe;
use izar_common::wire::agent::WorkerSpec;

const PROBE_TOKENS: u32 = 2;

#[derive(Default)]
pub struct Diagnosis {
    /// The jobs whose errors wait for its result.
    pub failed_jobs: usize,
    pub is_suspended: bool,
    pub is_broken: bool,
    failed_probes: FailedWorkerProbeCounter,
    /// The worker's outputs after the last probe.
    output_count: Option<u64>,
    probe: Option<RunningJob>,
    /// When the probe times out, or the next one begins.
    due_ms: u64,
}

impl Diagnosis {
    pub fn new(failed_jobs: usize) -> Self {
        Self {
            failed_jobs,
            ..Self::default()
        }
    }

    /// Returns the conclusion from a probe that has just ended.
    pub fn advance(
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
        let last_event = std::iter::from_fn(|| running.try_next_event()).find(JobEvent::is_last);
        let mut outcome = match last_event {
            Some(JobEvent::Failed { .. }) => WorkerProbeOutcome::Failed,
            Some(_) => WorkerProbeOutcome::Answered,
            None if now_ms >= self.due_ms => WorkerProbeOutcome::TimedOut,
            None => return None,
        };
        let output_count = jobs.output_count();
        let earlier_count = self.output_count.replace(output_count);
        if earlier_count.is_some_and(|earlier| earlier != output_count) {
            outcome = WorkerProbeOutcome::Answered;
        }
        let action = self.failed_probes.next_action(outcome);
        self.probe = None;
        self.due_ms = now_ms + self.failed_probes.backoff().as_millis() as u64;
        Some(action)
    }
}
