//! Handles the events of a turn's job, and moves the job when its worker fails, makes no progress, or lets it wait.
//! Follows `pump.rs`, `pump/takeover.rs` and `pump/waiting.rs` in `controller/inference/src/answer`.

use std::time::Duration;

use izar_common::chat::JobEvent;
use izar_common::id::WorkerId;
use izar_common::wire::faults::JOB_UNREAD_REASON;
use izar_common::wire::work::JobStage;
use izar_inference::error::Error;
use izar_inference::generation::{JobEnd, MAX_JOB_ATTEMPTS};
use izar_scheduler::capacity;

use super::{Stage, Turn};
use crate::bugs::Bug;
use crate::clients::Outcome;
use crate::controller::registry::Registry;
use crate::engine;
use crate::world::World;

const RETRY_BACKOFF_MS: [u64; 2] = [20, 250];

/// The default of `worker_silence_ms`.
const WORKER_SILENCE_MS: u64 = 300_000;

impl Turn {
    pub(super) fn pump(
        &mut self,
        registry: &mut Registry,
        world: &mut World,
    ) -> Result<Option<Outcome>, Error> {
        while let Stage::Running(stream) = &mut self.stage {
            let event = match registry.next_event(stream, world) {
                Some(event) => event,
                None if world.now_ms < self.last_progress_ms + WORKER_SILENCE_MS => break,
                None => silence_failure(self.call, &stream.worker, world),
            };
            let worker = stream.worker.clone();
            if let JobEvent::Progress(stage) = event {
                self.handle_progress(stage, &worker, registry, world);
                continue;
            }
            if matches!(&event, JobEvent::Lost(loss) if loss.reason == JOB_UNREAD_REASON) {
                world.facts.continued_answers += u32::from(!world.calls[self.call].has_moved);
                self.resubmit(Vec::new(), 0, registry, world);
                continue;
            }
            self.record_event(&event, &worker, world);
            if let Some(end) = self.generation.handle_event(event).end {
                return self.handle_job_end(end, worker, registry, world);
            }
        }
        Ok(None)
    }

    fn handle_progress(
        &mut self,
        stage: JobStage,
        worker: &WorkerId,
        registry: &mut Registry,
        world: &mut World,
    ) {
        let ignoring_bug = match stage {
            JobStage::Reading => Bug::TakesReadingForSilence,
            JobStage::Waiting => Bug::TakesWaitingForFailure,
        };
        if world.has_bug(ignoring_bug) {
            return;
        }
        let now_ms = world.now_ms;
        self.last_progress_ms = now_ms;
        let waited = Duration::from_millis(now_ms - self.last_event_ms);
        if stage != JobStage::Waiting || waited < capacity::wait_before_move(self.moves_for_room) {
            return;
        }

        let request = world.calls[self.call].origin(self.target, world).request;
        let known_tokens = self.known_tokens(world);
        if let Some(avoid) = registry.workers_without_room(worker, known_tokens, &request, now_ms) {
            world.trace(format_args!(
                "call {} has to wait at {worker}, and moves",
                self.call
            ));
            self.moves_for_room += 1;
            self.resubmit(avoid, 0, registry, world);
        }
    }

    fn record_event(&mut self, event: &JobEvent, worker: &WorkerId, world: &mut World) {
        let now_ms = world.now_ms;
        self.last_event_ms = now_ms;
        self.last_progress_ms = now_ms;
        match event {
            JobEvent::Tokens {
                position, tokens, ..
            } => {
                self.failed_workers.clear();
                (self.first_token).get_or_insert(world.now() - self.dispatched_at);
                let call = &mut world.calls[self.call];
                call.first_token_ms.get_or_insert(now_ms);
                call.received_tokens = call.received_tokens.max(position + tokens.len() as u32);
                call.record_output(now_ms);
            }
            JobEvent::Done { usage, .. } => {
                let call = &mut world.calls[self.call];
                let placement = world.config.plan.workers.get(worker);
                call.finished_on = placement.map(|place| place.agent.clone());
                call.cached_tokens = usage.cached_tokens;
            }
            JobEvent::Failed { .. }
                if self.failed_live_workers.len() < MAX_JOB_ATTEMPTS as usize =>
            {
                self.failed_live_workers.push(worker.clone())
            }
            JobEvent::Lost(loss) if loss.crash.is_some() => {
                world.calls[self.call].record_crash(self.delivered_tokens(), now_ms)
            }
            _ => {}
        }
    }

    fn handle_job_end(
        &mut self,
        end: JobEnd,
        worker: WorkerId,
        registry: &mut Registry,
        world: &mut World,
    ) -> Result<Option<Outcome>, Error> {
        match end {
            JobEnd::Retry { .. } => {
                world.calls[self.call].failovers += 1;
                self.failed_workers.push(worker);
                let is_repeated = self.generation.retries_without_progress() > 1;
                let backoff_ms = RETRY_BACKOFF_MS[usize::from(is_repeated)];
                self.resubmit(self.failed_workers.clone(), backoff_ms, registry, world);
                Ok(None)
            }
            JobEnd::Finished(_) => {
                let call = &world.calls[self.call];
                let expected: Vec<_> = (0..call.size.answer_tokens).map(engine::token).collect();
                assert_eq!(self.generation.tokens_from_workers(), expected);
                let request = call.origin(self.target, world).request;
                registry.record_finished(&request, &worker, &self.failed_live_workers, world);
                Ok(Some(Outcome::Answered {
                    by_fallback: self.target > 0,
                }))
            }
            JobEnd::Failed {
                reason,
                retryable: true,
            } => Err(Error::Interrupted { reason }),
            JobEnd::Failed { reason, .. } | JobEnd::Refused { reason } => {
                Err(Error::Failed { reason })
            }
        }
    }

    /// Leaves the current worker, and looks for another after the backoff.
    fn resubmit(
        &mut self,
        avoid: Vec<WorkerId>,
        backoff_ms: u64,
        registry: &mut Registry,
        world: &mut World,
    ) {
        if let Stage::Running(stream) = &self.stage {
            registry.close(stream, world);
        }
        self.has_moved = true;
        world.calls[self.call].has_moved = true;
        self.avoid = avoid;
        self.stage = Stage::Placing {
            from_ms: world.now_ms + backoff_ms,
        };
    }
}

fn silence_failure(call: usize, worker: &WorkerId, world: &mut World) -> JobEvent {
    let reason = format!("worker {worker} sent nothing for {WORKER_SILENCE_MS} ms");
    world.log(format_args!("call {call}: {reason}"));
    world.facts.silence_timeouts += 1;
    JobEvent::Failed {
        reason,
        retryable: true,
    }
}
