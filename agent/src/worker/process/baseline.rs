//! Times a probe on a worker that has just loaded its model. Controllers compare later probes with that, to tell a
//! worker that has become slow from one that always was.

use std::time::{Duration, Instant};

use izar_common::chat::JobEvent;
use izar_common::id::NumericsId;
use izar_common::probe;
use izar_common::wire::agent::WorkerSpec;
use izar_common::wire::worker::{AgentToWorker, WorkerToAgent};

use super::{WorkerProcess, WorkerStartupReport};

/// The fastest of these counts, because the first may include a compilation.
const BASELINE_PROBES: usize = 2;

/// The ids of other jobs begin at 1.
const BASELINE_JOB_ID: u64 = 0;

impl WorkerProcess {
    /// Returns the time, or `None` if it is unknown or of no use. Fails with the reason if the worker ends. Adds what
    /// the worker reports meanwhile to `startup`.
    pub async fn measure_baseline(
        &mut self,
        spec: &WorkerSpec,
        startup: &mut WorkerStartupReport,
    ) -> Result<Option<Duration>, String> {
        let engine = &spec.engine;
        let is_echo = !self.computes_in_steps && engine.external.is_none();
        let is_follower = engine.group().is_some_and(|group| group.rank > 0);
        if is_echo || is_follower || engine.is_attached() {
            return Ok(None);
        }
        let mut times = Vec::new();
        for _ in 0..BASELINE_PROBES {
            let id = BASELINE_JOB_ID;
            let job = probe::timed_job(&spec.deployment, spec.revision, &spec.manifest);
            let started_at = Instant::now();
            self.send_while_starting(AgentToWorker::Submit { id, job })
                .await?;
            let ending = self.wait_for_probe(startup);
            match tokio::time::timeout(probe::TIMED_PROBE_TIMEOUT, ending).await {
                Ok(Ok(JobEvent::Done { .. })) => times.push(started_at.elapsed()),
                Ok(Ok(_)) => {}
                Ok(Err(reason)) => return Err(reason),
                // Its first requests will show whether it is slow or hangs.
                Err(_) => {
                    self.send_while_starting(AgentToWorker::Cancel { id })
                        .await?;
                    break;
                }
            }
        }
        Ok(times.into_iter().min())
    }

    async fn send_while_starting(&mut self, frame: AgentToWorker) -> Result<(), String> {
        let sent = self.tx.send(&frame).await;
        sent.map_err(|error| format!("the worker died in its first probe: {error}"))
    }

    /// Returns the probe's last event. Cancellation-safe.
    async fn wait_for_probe(
        &mut self,
        startup: &mut WorkerStartupReport,
    ) -> Result<JobEvent, String> {
        loop {
            match self.rx.next().await {
                Ok(Some(WorkerToAgent::Step { events, .. })) => {
                    if let Some((_, last)) = events.into_iter().find(|(_, event)| event.is_last()) {
                        return Ok(last);
                    }
                }
                Ok(Some(WorkerToAgent::FellBack { reason })) => {
                    startup.kernel_fallbacks.push(reason);
                    startup.numerics = NumericsId::NOT_REPRODUCIBLE;
                }
                Ok(Some(WorkerToAgent::Unloadable { reason })) => return Err(reason),
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return Err("the worker died in its first probe".to_owned()),
            }
        }
    }
}
