//! What a replica does about failed jobs: it probes its worker, suspends it, and records its crashes.

use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use izar_common::chat::JobEvent;
use izar_common::health::WorkerState;
use izar_common::probe;
use izar_common::wire::faults::{CrashSuspectRequest, RestartWorker, WorkerCrash};
use tokio::time::{sleep, timeout};

use super::Replica;
use crate::worker::crashes::{WorkerCrashHistory, WorkerExitCause};
use crate::worker::diagnosis::{
    FailedWorkerProbeCounter, WORKER_HEALTH_PROBE_TIMEOUT, WorkerDiagnosisAction,
    WorkerProbeOutcome,
};
use crate::worker::jobs::WorkerJobTable;

/// Controllers restart broken workers one at a time. A worker that no controller restarts within this time restarts by
/// itself.
const BROKEN_WORKER_SELF_RESTART_DELAY: Duration = Duration::from_secs(600);

/// The first token comes from prefill, and the second from decoding.
const PROBE_OUTPUT_TOKENS: u32 = 2;

impl Replica {
    /// Whether the worker has failed its probes, and waits for a restart.
    pub fn is_broken(&self) -> bool {
        self.lock().is_broken
    }

    /// Ends the worker's process, unless it has been restarted since, or its engine is not Izar's to restart.
    pub fn restart(&self, request: RestartWorker) {
        let mut seen = self.lock();
        if seen.status.restarts == request.restarts
            && !self.spec.engine.is_attached()
            && let Some(restart) = seen.restart_tx.take()
        {
            let _ = restart.send(request.reason);
        }
    }

    pub(super) fn crashes(&self) -> MutexGuard<'_, WorkerCrashHistory> {
        self.crashes
            .lock()
            .expect("no panic while the crashes are held")
    }

    pub(super) fn record_crash(
        &self,
        cause: WorkerExitCause,
        candidates: Vec<CrashSuspectRequest>,
        load_time: Duration,
    ) -> Option<WorkerCrash> {
        self.crashes()
            .record(&self.spec, cause, candidates, load_time, Instant::now())
    }

    /// Probes the worker whenever it fails a job. Returns, with the reason, only if the worker must restart without a
    /// controller's request.
    pub(super) async fn diagnose_failures(
        &self,
        jobs: &Arc<WorkerJobTable>,
        load_time: Duration,
    ) -> String {
        let worker = &self.spec.worker;
        let can_restart = !self.spec.engine.is_attached();
        loop {
            let failed_count = jobs.wait_for_failed_jobs().await;
            let started = Instant::now();
            let mut diagnosis = FailedWorkerProbeCounter::default();
            let mut last_output_count = None;
            let mut saved_detail = None;
            loop {
                let (mut outcome, error) = self.run_probe(jobs).await;
                let output_count = jobs.output_count();
                if last_output_count
                    .replace(output_count)
                    .is_some_and(|before| before != output_count)
                {
                    outcome = WorkerProbeOutcome::Answered;
                }
                let reason = format!("it fails its probes: {error}");
                match diagnosis.next_action(outcome) {
                    WorkerDiagnosisAction::Resume => break,
                    WorkerDiagnosisAction::ProbeAgain
                        if can_restart && started.elapsed() > BROKEN_WORKER_SELF_RESTART_DELAY =>
                    {
                        return reason;
                    }
                    WorkerDiagnosisAction::ProbeAgain => {}
                    WorkerDiagnosisAction::Suspend => {
                        log::warn!(worker:%, reason; "worker taken out");
                        self.log_tail.add_note(&reason);
                        jobs.set_probes_only(Some(&reason));
                        self.update_status(|status| {
                            status.state = WorkerState::Backoff;
                            saved_detail = Some(std::mem::replace(&mut status.detail, reason));
                        });
                    }
                    WorkerDiagnosisAction::MarkBroken => {
                        // Only a restart can show whether a request was the cause.
                        let cause = if can_restart {
                            WorkerExitCause::Crashed
                        } else {
                            WorkerExitCause::Terminated
                        };
                        jobs.fail_all(&reason, |candidates| {
                            self.record_crash(cause, candidates, load_time)
                        });
                        self.lock().is_broken = can_restart;
                        self.changed.send_replace(());
                    }
                }
                sleep(diagnosis.backoff()).await;
            }

            if let Some(detail) = saved_detail {
                log::info!(worker:%; "worker passes its probe again");
                self.crashes().withdraw_crash(worker);
                self.lock().is_broken = false;
                jobs.set_probes_only(None);
                self.update_status(|status| {
                    status.state = WorkerState::Ready;
                    status.detail = detail;
                });
            }
            jobs.release_failed_jobs(failed_count);
        }
    }

    async fn run_probe(&self, jobs: &Arc<WorkerJobTable>) -> (WorkerProbeOutcome, String) {
        let spec = &self.spec;
        let job = probe::job(
            &spec.deployment,
            spec.revision,
            &spec.manifest,
            PROBE_OUTPUT_TOKENS,
        );
        let running = jobs.submit_probe(job);
        let outcome = async {
            loop {
                match running.next_event().await {
                    JobEvent::Failed {
                        reason,
                        retryable: true,
                    } => return (WorkerProbeOutcome::Failed, reason),
                    event if event.is_last() => {
                        return (WorkerProbeOutcome::Answered, String::new());
                    }
                    _ => {}
                }
            }
        };
        let timed_out = |_| (WorkerProbeOutcome::TimedOut, "no answer".to_owned());
        timeout(WORKER_HEALTH_PROBE_TIMEOUT, outcome)
            .await
            .unwrap_or_else(timed_out)
    }
}
