//! What a replica does about failed jobs: it probes its worker, takes it out, and records its crashes.

use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use izar_common::chat::JobEvent;
use izar_common::health::WorkerState;
use izar_common::probe;
use izar_common::wire::faults::{Crash, Restart, Suspect};
use tokio::time::{sleep, timeout};

use super::Replica;
use crate::worker::crashes::{Cause, Crashes};
use crate::worker::diagnosis::{Diagnosis, PROBE_TIMEOUT, Probe, Step};
use crate::worker::jobs::Jobs;

/// Controllers restart broken workers one at a time. One whose turn does not come restarts after this time.
const LONGEST_WAIT: Duration = Duration::from_secs(600);

/// The first token comes from the prompt's step, and the second from decoding.
const PROBE_TOKENS: u32 = 2;

impl Replica {
    /// Whether the worker has failed its probes, and waits for a restart.
    pub fn is_broken(&self) -> bool {
        self.seen().is_broken
    }

    /// Ends the worker's process, unless it has been restarted since, or its engine is not Izar's to restart.
    pub fn restart(&self, order: Restart) {
        let mut seen = self.seen();
        if seen.status.restarts == order.restarts
            && !self.spec.engine.is_attached()
            && let Some(restart) = seen.restart.take()
        {
            let _ = restart.send(order.reason);
        }
    }

    pub(super) fn crashes(&self) -> MutexGuard<'_, Crashes> {
        self.crashes
            .lock()
            .expect("no panic while the crashes are held")
    }

    pub(super) fn record(
        &self,
        cause: Cause,
        present: Vec<Suspect>,
        load_time: Duration,
    ) -> Option<Crash> {
        self.crashes()
            .record(&self.spec, cause, present, load_time, Instant::now())
    }

    /// Probes the worker whenever it fails a job. Returns why it must end without a controller's order.
    pub(super) async fn examine(&self, jobs: &Arc<Jobs>, load_time: Duration) -> String {
        let worker = &self.spec.worker;
        let is_ours = !self.spec.engine.is_attached();
        loop {
            let failed = jobs.until_failed().await;
            let began = Instant::now();
            let mut diagnosis = Diagnosis::default();
            let mut outputs = None;
            let mut usual_detail = None;
            loop {
                let (mut probe, error) = self.probe(jobs).await;
                let now = jobs.outputs();
                if outputs.replace(now).is_some_and(|before| before != now) {
                    probe = Probe::Answered;
                }
                let reason = format!("it fails its probes: {error}");
                match diagnosis.after(probe) {
                    Step::Resume => break,
                    Step::Repeat if is_ours && began.elapsed() > LONGEST_WAIT => return reason,
                    Step::Repeat => {}
                    Step::TakeOut => {
                        log::warn!(worker:%, reason; "worker taken out");
                        self.tail.note(&reason);
                        jobs.suspend(Some(&reason));
                        self.note(|status| {
                            status.state = WorkerState::Backoff;
                            usual_detail = Some(std::mem::replace(&mut status.detail, reason));
                        });
                    }
                    Step::GiveUp => {
                        // Only a restart can show whether a request was the cause.
                        let cause = if is_ours {
                            Cause::Crashed
                        } else {
                            Cause::Ended
                        };
                        jobs.evict(&reason, |present| self.record(cause, present, load_time));
                        self.seen().is_broken = is_ours;
                        self.changed.send_replace(());
                    }
                }
                sleep(diagnosis.pause()).await;
            }

            if let Some(detail) = usual_detail {
                log::info!(worker:%; "worker passes its probe again");
                self.crashes().withdraw(worker);
                self.seen().is_broken = false;
                jobs.suspend(None);
                self.note(|status| (status.state, status.detail) = (WorkerState::Ready, detail));
            }
            jobs.release(failed);
        }
    }

    async fn probe(&self, jobs: &Arc<Jobs>) -> (Probe, String) {
        let spec = &self.spec;
        let job = probe::job(
            &spec.deployment,
            spec.revision,
            &spec.manifest,
            PROBE_TOKENS,
        );
        let running = jobs.probe(job);
        let last = async {
            loop {
                match running.next().await {
                    JobEvent::Failed {
                        reason,
                        retryable: true,
                    } => return (Probe::Failed, reason),
                    event if event.is_last() => return (Probe::Answered, String::new()),
                    _ => {}
                }
            }
        };
        let late = |_| (Probe::TimedOut, "no answer".to_owned());
        timeout(PROBE_TIMEOUT, last).await.unwrap_or_else(late)
    }
}
