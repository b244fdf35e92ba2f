//! One attempt of a call: along the route, through the queue, and from worker to worker. Follows `routes.rs`, and
//! `wait.rs`, `turn.rs`, `jobs.rs` and `pump.rs` in `answer`, all in `controller/inference/src`.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use izar_common::chat::{JobEvent, WorkerJob};
use izar_common::id::WorkerId;
use izar_common::probe;
use izar_inference::error::Error;
use izar_inference::generation::{
    ChoiceGeneration, JobEnd, MAX_JOB_ATTEMPTS, OutputProcessingSettings,
};
use izar_scheduler::queue::latency_model::JobMeasurement;
use izar_scheduler::queue::{
    DeploymentQueue, EnqueueDecision, QueueRefusal, QueueRefusalReason, QueueTicket,
    QueueWaitOutcome,
};
use izar_scheduler::routing::RoutingError;
use izar_text::{ModelTokenizer, TokenizerBundle};

use super::roster::{Roster, Stream};
use crate::clients::Outcome;
use crate::engine;
use crate::world::World;

const RETRY_PAUSE_MS: [u64; 2] = [20, 250];
const REPLICA_CHECK_MS: u64 = 250;
const REPLICA_WAIT_MS: u64 = 60_000;
const WAIT_WITH_FALLBACK_MS: u64 = 10_000;

static TEXT: LazyLock<Arc<ModelTokenizer>> = LazyLock::new(|| {
    Arc::new(ModelTokenizer::new(&TokenizerBundle::echo()).expect("it is built in"))
});

pub struct Turn {
    pub call: usize,
    pub verdict: Option<QueueWaitOutcome>,
    /// Which of the route's models it tries.
    target: usize,
    stage: Stage,
    ticket: Option<QueueTicket>,
    generation: ChoiceGeneration,
    attempt: u32,
    dispatched: Instant,
    first_token: Option<Duration>,
    /// The workers that have failed since the last token, and the first ones that answered with an error.
    failed: Vec<WorkerId>,
    erred: Vec<WorkerId>,
}

enum Stage {
    Arrived,
    Queued,
    Placing { from_ms: u64 },
    Running(Stream),
}

impl Turn {
    pub fn new(call: usize, world: &World) -> Self {
        let settings = OutputProcessingSettings {
            stop_strings: Vec::new(),
            shown_special_tokens: Default::default(),
            include_stop: false,
            min_tokens: 0,
            prompt_tokens: 1,
            max_tokens: world.calls[call].tokens,
            has_logprobs: false,
            continues_prompt: false,
            echo: None,
            answer_parser: None,
            vector_count: 0,
            hides_reasoning: false,
            single_tool_call: false,
        };
        Self {
            call,
            verdict: None,
            target: 0,
            stage: Stage::Arrived,
            ticket: None,
            generation: ChoiceGeneration::new(TEXT.clone(), settings),
            attempt: 0,
            dispatched: world.now(),
            first_token: None,
            failed: Vec::new(),
            erred: Vec::new(),
        }
    }

    pub fn holds(&self, target: usize, ticket: QueueTicket) -> bool {
        self.target == target && self.ticket == Some(ticket)
    }

    /// Returns how it has ended, if it has.
    pub fn tick(
        &mut self,
        roster: &mut Roster,
        queues: &mut [DeploymentQueue],
        world: &mut World,
    ) -> Option<Result<Outcome, Error>> {
        let queue = &mut queues[self.target];
        let result = self.advance(roster, queue, world).transpose()?;
        if let Stage::Running(stream) = &self.stage {
            roster.close(stream, world);
        }
        if let Some(ticket) = self.ticket.take() {
            let is_undisturbed =
                self.attempt == 0 && matches!(result, Ok(Outcome::Answered { .. }));
            let measurement = self
                .first_token
                .filter(|_| is_undisturbed)
                .map(|first_token_time| JobMeasurement {
                    answer_tokens: self.generation.usage().completion_tokens,
                    first_token_time,
                    total_time: world.now() - self.dispatched,
                });
            queue.cancel(ticket);
            queue.finish(ticket, measurement, world.now());
        }

        let is_busy = matches!(
            result,
            Err(Error::NoReplica { .. }
                | Error::QueueFull { .. }
                | Error::ReplicasFull { .. }
                | Error::DeadlineUnreachable { .. })
        );
        // A turn is recorded with its first job, and keeps its model from then on.
        if is_busy && self.attempt == 0 && self.has_fallback(world) {
            self.target += 1;
            self.stage = Stage::Arrived;
            return None;
        }
        Some(result)
    }

    fn advance(
        &mut self,
        roster: &mut Roster,
        queue: &mut DeploymentQueue,
        world: &mut World,
    ) -> Result<Option<Outcome>, Error> {
        if world.now_ms >= world.calls[self.call].leaves_ms {
            return Ok(Some(Outcome::Left));
        }
        if let Stage::Arrived = self.stage {
            self.enter(roster, queue, world)?;
        }
        if let Stage::Queued = self.stage {
            self.wait(roster, world)?;
        }
        if let Stage::Placing { from_ms } = self.stage
            && let Some(waited_ms) = world.now_ms.checked_sub(from_ms)
        {
            self.place(waited_ms, roster, queue, world)?;
        }
        self.pump(roster, world)
    }

    fn enter(
        &mut self,
        roster: &Roster,
        queue: &mut DeploymentQueue,
        world: &World,
    ) -> Result<(), Error> {
        let call = &world.calls[self.call];
        roster
            .fleet
            .suspects
            .evaluate(&call.origin(self.target, world).request)?;
        let room = roster.room(self.target, world);
        if room.ready_replicas == 0 {
            return Err(no_replica());
        }
        (self.ticket, self.verdict) = match queue.try_enqueue(call.entry(world), room, world.now())
        {
            EnqueueDecision::Dispatched(ticket) => {
                (Some(ticket), Some(QueueWaitOutcome::Dispatched))
            }
            EnqueueDecision::Queued { ticket, .. } => (Some(ticket), None),
            EnqueueDecision::Refused(refusal) => return Err(refused(refusal)),
        };
        self.stage = Stage::Queued;
        Ok(())
    }

    fn wait(&mut self, roster: &Roster, world: &World) -> Result<(), Error> {
        match self.verdict.take() {
            Some(QueueWaitOutcome::Dispatched) => {
                self.dispatched = world.now();
                self.stage = Stage::Placing {
                    from_ms: world.now_ms,
                };
                Ok(())
            }
            Some(QueueWaitOutcome::Refused(refusal)) => Err(refused(refusal)),
            None if self.has_fallback(world)
                && world.now_ms.is_multiple_of(REPLICA_CHECK_MS)
                && roster.room(self.target, world).ready_replicas == 0 =>
            {
                Err(no_replica())
            }
            None => Ok(()),
        }
    }

    fn place(
        &mut self,
        waited_ms: u64,
        roster: &mut Roster,
        queue: &mut DeploymentQueue,
        world: &mut World,
    ) -> Result<(), Error> {
        let origin = world.calls[self.call].origin(self.target, world);
        match roster.submit(&self.job(world), &self.failed, origin, world) {
            Ok(stream) => {
                queue.mark_counted_as_load(self.ticket.expect("it has passed the queue"));
                self.stage = Stage::Running(stream);
                Ok(())
            }
            Err(no_place) if self.may_wait(&no_place, waited_ms, world) => Ok(()),
            Err(no_place) => Err(no_place.into()),
        }
    }

    fn may_wait(&self, no_place: &RoutingError, waited_ms: u64, world: &World) -> bool {
        let is_open = self.attempt > 0;
        let may_fall_back =
            self.has_fallback(world) && self.generation.tokens_from_workers().is_empty();
        let has_time = waited_ms
            < if is_open && may_fall_back {
                WAIT_WITH_FALLBACK_MS
            } else {
                REPLICA_WAIT_MS
            };
        match no_place {
            RoutingError::NoSpareReplica {
                is_replica_expected: true,
                ..
            } => is_open || has_time,
            RoutingError::NoSpareReplica { .. } | RoutingError::NoReplicaReady { .. } => {
                is_open && has_time
            }
            RoutingError::AllFull { .. } => has_time,
            RoutingError::NoDeployment(_)
            | RoutingError::CrashesWorkers
            | RoutingError::PinnedReplicaUnavailable(_) => false,
        }
    }

    fn pump(&mut self, roster: &mut Roster, world: &mut World) -> Result<Option<Outcome>, Error> {
        while let Stage::Running(stream) = &mut self.stage
            && let Some(event) = roster.next_event(stream, world)
        {
            match event {
                JobEvent::Tokens { .. } => {
                    self.failed.clear();
                    self.first_token
                        .get_or_insert(world.now() - self.dispatched);
                }
                JobEvent::Failed { .. } if self.erred.len() < MAX_JOB_ATTEMPTS as usize => {
                    self.erred.push(stream.worker.clone())
                }
                _ => {}
            }
            match self.generation.handle_event(event).end {
                None => {}
                Some(JobEnd::Retry { attempt, .. }) => {
                    roster.close(stream, world);
                    world.calls[self.call].moves += 1;
                    self.attempt = attempt;
                    self.failed.push(stream.worker.clone());
                    let pause_ms =
                        RETRY_PAUSE_MS[usize::from(self.generation.retries_without_progress() > 1)];
                    self.stage = Stage::Placing {
                        from_ms: world.now_ms + pause_ms,
                    };
                }
                Some(JobEnd::Finished(_)) => {
                    let call = &world.calls[self.call];
                    let expected: Vec<_> = (0..call.tokens).map(engine::token).collect();
                    assert_eq!(self.generation.tokens_from_workers(), expected);
                    let request = call.origin(self.target, world).request;
                    roster.finished(&request, &stream.worker, &self.erred, world);
                    return Ok(Some(Outcome::Answered {
                        by_fallback: self.target > 0,
                    }));
                }
                Some(JobEnd::Failed {
                    reason,
                    retryable: true,
                }) => return Err(Error::Interrupted { reason }),
                Some(JobEnd::Failed { reason, .. } | JobEnd::Refused { reason }) => {
                    return Err(Error::Failed { reason });
                }
            }
        }
        Ok(None)
    }

    /// The job for the rest of the answer. Its prompt is the number of the call.
    fn job(&self, world: &World) -> WorkerJob {
        let call = &world.calls[self.call];
        let deployment = &world.config.deployments[&world.route[self.target]];
        let manifest = &world.config.models[&deployment.revision].manifest;
        WorkerJob {
            attempt: self.attempt,
            prompt: [self.call as u32].into(),
            delivered: self.generation.tokens_from_workers().to_vec(),
            class: call.class(),
            ..probe::job(&deployment.id, deployment.revision, manifest, call.tokens)
        }
    }

    fn has_fallback(&self, world: &World) -> bool {
        self.target + 1 < world.route.len()
    }
}

fn no_replica() -> Error {
    Error::NoReplica {
        reason: "no replica is ready".to_owned(),
    }
}

fn refused(refusal: QueueRefusal) -> Error {
    let retry_after_s = refusal.retry_after.as_secs() as u32;
    match refusal.reason {
        QueueRefusalReason::Deadline => Error::DeadlineUnreachable {
            expected_ms: refusal.expected_duration.as_millis() as u64,
            retry_after_s,
        },
        why => Error::QueueFull {
            reason: why.as_str().to_owned(),
            retry_after_s,
        },
    }
}
