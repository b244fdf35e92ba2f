//! One attempt of a call: along the route, through the queue, and to a worker. Follows `routes.rs`, and `wait.rs`,
//! `turn.rs` and `jobs.rs` in `answer`, all in `controller/inference/src`.

mod pump;

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use izar_common::chat::WorkerJob;
use izar_common::id::{NodeId, WorkerId};
use izar_common::probe;
use izar_common::wire::Extensible;
use izar_common::wire::faults::{SupersededJob, WorkerFaultCommand};
use izar_inference::error::Error;
use izar_inference::generation::{ChoiceGeneration, OutputProcessingSettings};
use izar_scheduler::queue::latency_model::JobMeasurement;
use izar_scheduler::queue::{
    DeploymentQueue, EnqueueDecision, QueueRefusal, QueueRefusalReason, QueueTicket,
    QueueWaitOutcome,
};
use izar_scheduler::routing::{JobRoutingRequirements, RoutingError};
use izar_text::{ModelTokenizer, TokenizerBundle};
use rand::RngExt;

use super::registry::{JobStream, Registry};
use crate::bugs::Bug;
use crate::clients::Outcome;
use crate::engine::EngineKind;
use crate::scenario::Disturbance;
use crate::world::{StreamId, ToAgent, World};

const REPLICA_CHECK_MS: u64 = 250;
const REPLICA_WAIT_MS: u64 = 60_000;
const WAIT_WITH_FALLBACK_MS: u64 = 10_000;

/// How long a connection lasts on average, if connections break.
const CONNECTION_LIFE_MS: u64 = 180_000;

static TOKENIZER: LazyLock<Arc<ModelTokenizer>> = LazyLock::new(|| {
    Arc::new(ModelTokenizer::new(&TokenizerBundle::echo()).expect("it is built in"))
});

pub struct Turn {
    pub call: usize,
    pub wait_outcome: Option<QueueWaitOutcome>,
    /// Which of the route's models it tries.
    target: usize,
    stage: Stage,
    ticket: Option<QueueTicket>,
    generation: ChoiceGeneration,
    dispatched_at: Instant,
    first_token: Option<Duration>,
    /// When the last event arrived or the job was sent, without and with the reports of progress.
    last_event_ms: u64,
    last_progress_ms: u64,
    /// It has left a worker, for any reason.
    has_moved: bool,
    /// How often it has left a worker at which it had to wait.
    moves_for_room: u32,
    /// The agent of its newest job.
    agent: Option<NodeId>,
    /// The workers that its next job avoids.
    avoid: Vec<WorkerId>,
    /// The workers that have failed since the last token, and the first ones that failed although they were alive.
    failed_workers: Vec<WorkerId>,
    failed_live_workers: Vec<WorkerId>,
}

enum Stage {
    Arrived,
    Queued,
    Resuming(StreamId),
    Placing { from_ms: u64 },
    Running(JobStream),
}

impl Turn {
    pub fn new(call: usize, world: &World) -> Self {
        let size = world.calls[call].size;
        let settings = OutputProcessingSettings {
            stop_strings: Vec::new(),
            shown_special_tokens: Default::default(),
            include_stop: false,
            min_tokens: 0,
            prompt_tokens: size.prompt_tokens,
            max_tokens: size.answer_tokens,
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
            wait_outcome: None,
            target: 0,
            stage: Stage::Arrived,
            ticket: None,
            generation: ChoiceGeneration::new(TOKENIZER.clone(), settings),
            dispatched_at: world.now(),
            first_token: None,
            last_event_ms: world.now_ms,
            last_progress_ms: world.now_ms,
            has_moved: false,
            moves_for_room: 0,
            agent: None,
            avoid: Vec::new(),
            failed_workers: Vec::new(),
            failed_live_workers: Vec::new(),
        }
    }

    pub fn holds(&self, target: usize, ticket: QueueTicket) -> bool {
        self.target == target && self.ticket == Some(ticket)
    }

    /// Returns how it has ended, if it has.
    pub fn tick(
        &mut self,
        registry: &mut Registry,
        queues: &mut [DeploymentQueue],
        world: &mut World,
    ) -> Option<Result<Outcome, Error>> {
        let queue = &mut queues[self.target];
        let result = self.advance(registry, queue, world).transpose()?;
        if let Stage::Running(stream) = &self.stage {
            registry.close(stream, world);
        }
        if let Some(ticket) = self.ticket.take() {
            let is_undisturbed = !self.has_moved && matches!(result, Ok(Outcome::Answered { .. }));
            let measurement = self
                .first_token
                .filter(|_| is_undisturbed)
                .map(|first_token_time| JobMeasurement {
                    answer_tokens: self.generation.usage().completion_tokens,
                    first_token_time,
                    total_time: world.now() - self.dispatched_at,
                });
            queue.cancel(ticket);
            queue.finish(ticket, measurement, world.now());
        }
        let is_admitted = !matches!(self.stage, Stage::Arrived | Stage::Queued);
        if is_admitted && let Err(error) = &result {
            let first_error = &mut world.calls[self.call].error_after_admission;
            first_error.get_or_insert(error.http_spec().code);
        }

        let is_busy = matches!(
            result,
            Err(Error::NoReplica { .. }
                | Error::QueueFull { .. }
                | Error::ReplicasFull { .. }
                | Error::DeadlineUnreachable { .. })
        );
        // A turn is recorded with its first job, and keeps its model from then on.
        if is_busy && !self.has_moved && self.has_fallback(world) {
            self.target += 1;
            self.stage = Stage::Arrived;
            return None;
        }
        Some(result)
    }

    fn advance(
        &mut self,
        registry: &mut Registry,
        queue: &mut DeploymentQueue,
        world: &mut World,
    ) -> Result<Option<Outcome>, Error> {
        if let Stage::Resuming(id) = self.stage {
            self.resume(id, registry, world)?;
        }
        if world.now_ms >= world.calls[self.call].leaves_ms {
            return Ok(Some(Outcome::Left));
        }
        let may_break = world.scenario.disturbance == Some(Disturbance::BrokenConnections)
            && self.delivered_tokens() > 0;
        if may_break && world.happens(CONNECTION_LIFE_MS) {
            return Ok(Some(Outcome::Pending));
        }
        let call = &world.calls[self.call];
        if let (Stage::Arrived, 1..) = (&self.stage, call.received_tokens) {
            self.stage = Stage::Resuming(registry.look_up(call.turn(), world));
        }
        if let Stage::Arrived = self.stage {
            self.enter(registry, queue, world)?;
        }
        if let Stage::Queued = self.stage {
            self.wait(registry, world)?;
        }
        if let Stage::Placing { from_ms } = self.stage
            && let Some(waited_ms) = world.now_ms.checked_sub(from_ms)
        {
            self.place(waited_ms, registry, queue, world)?;
        }
        self.pump(registry, world)
    }

    /// Reads the answer from the agent that has it. If none has, only Izar's engine can compute it again.
    fn resume(
        &mut self,
        id: StreamId,
        registry: &mut Registry,
        world: &World,
    ) -> Result<(), Error> {
        self.stage = match registry.resume(id, world.calls[self.call].turn()) {
            Some(stream) => {
                self.agent = Some(stream.agent.clone());
                Stage::Running(stream)
            }
            None if world.scenario.engine.kind != EngineKind::Izar => {
                return Err(Error::UnknownStream);
            }
            None => Stage::Placing {
                from_ms: world.now_ms,
            },
        };
        Ok(())
    }

    fn enter(
        &mut self,
        registry: &Registry,
        queue: &mut DeploymentQueue,
        world: &World,
    ) -> Result<(), Error> {
        let call = &world.calls[self.call];
        registry
            .fleet
            .suspects
            .evaluate(&call.origin(self.target, world).request)?;
        let capacity = registry.dispatch_capacity(self.target, world);
        if capacity.ready_replicas == 0 {
            return Err(no_replica());
        }
        (self.ticket, self.wait_outcome) =
            match queue.try_enqueue(call.queue_request(world), capacity, world.now()) {
                EnqueueDecision::Dispatched(ticket) => {
                    (Some(ticket), Some(QueueWaitOutcome::Dispatched))
                }
                EnqueueDecision::Queued { ticket, .. } => (Some(ticket), None),
                EnqueueDecision::Refused(refusal) => return Err(refused(refusal)),
            };
        self.stage = Stage::Queued;
        Ok(())
    }

    fn wait(&mut self, registry: &Registry, world: &World) -> Result<(), Error> {
        match self.wait_outcome.take() {
            Some(QueueWaitOutcome::Dispatched) => {
                self.dispatched_at = world.now();
                self.stage = Stage::Placing {
                    from_ms: world.now_ms,
                };
                Ok(())
            }
            Some(QueueWaitOutcome::Refused(refusal)) => Err(refused(refusal)),
            None if self.has_fallback(world)
                && world.now_ms.is_multiple_of(REPLICA_CHECK_MS)
                && registry
                    .dispatch_capacity(self.target, world)
                    .ready_replicas
                    == 0 =>
            {
                Err(no_replica())
            }
            None => Ok(()),
        }
    }

    fn place(
        &mut self,
        waited_ms: u64,
        registry: &mut Registry,
        queue: &mut DeploymentQueue,
        world: &mut World,
    ) -> Result<(), Error> {
        match self.submit(registry, world) {
            Ok(stream) => {
                self.count_as_load(queue);
                if let Some(older) = self.agent.replace(stream.agent.clone())
                    && older != stream.agent
                {
                    let turn = world.calls[self.call].turn();
                    let job = Extensible(SupersededJob { turn, choice: 0 });
                    world
                        .send_to_agent(&older, ToAgent::Remedy(WorkerFaultCommand::Supersede(job)));
                }
                world.calls[self.call].record_placement(world.now_ms);
                self.last_event_ms = world.now_ms;
                self.last_progress_ms = world.now_ms;
                self.stage = Stage::Running(stream);
                Ok(())
            }
            Err(error) if self.may_wait(&error, waited_ms, world) => {
                if let RoutingError::NoSpareReplica { .. } = error {
                    self.count_as_load(queue);
                }
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// A resumed turn has no ticket.
    fn count_as_load(&self, queue: &mut DeploymentQueue) {
        if let Some(ticket) = self.ticket {
            queue.mark_counted_as_load(ticket);
        }
    }

    /// Builds the job only once it has a worker, because a turn may try for many minutes.
    fn submit(
        &self,
        registry: &mut Registry,
        world: &mut World,
    ) -> Result<JobStream, RoutingError> {
        let seed = world.rng.random();
        let call = &world.calls[self.call];
        let origin = call.origin(self.target, world);
        let deployment = &world.config.deployments[&world.route[self.target]];
        let required = JobRoutingRequirements {
            avoid: &self.avoid,
            fingerprint: Some(&origin.request),
            class: call.class(),
            known_tokens: self.known_tokens(world),
            has_output: self.delivered_tokens() > 0 && !world.has_bug(Bug::AnswersWaitForLoad),
            blocks: &call.blocks,
            seed,
            ..JobRoutingRequirements::any(&deployment.id, deployment.revision, world.now_ms)
        };
        let chosen = registry.route(&required)?;
        let job = self.job(world);
        Ok(registry.submit(chosen, job, origin, world))
    }

    fn may_wait(&self, error: &RoutingError, waited_ms: u64, world: &World) -> bool {
        let may_fall_back =
            self.has_fallback(world) && self.generation.tokens_from_workers().is_empty();
        let has_time = waited_ms
            < if self.has_moved && may_fall_back {
                WAIT_WITH_FALLBACK_MS
            } else {
                REPLICA_WAIT_MS
            };
        match error {
            RoutingError::NoSpareReplica {
                is_replica_expected: true,
                ..
            } => self.has_moved || has_time,
            RoutingError::NoSpareReplica { .. } | RoutingError::NoReplicaReady { .. } => {
                self.has_moved && has_time
            }
            RoutingError::AllFull { .. } => has_time,
            RoutingError::NoDeployment(_)
            | RoutingError::CrashesWorkers
            | RoutingError::PinnedReplicaUnavailable(_) => false,
        }
    }

    /// The job for the rest of the answer. Its prompt begins with the number of the call.
    fn job(&self, world: &World) -> WorkerJob {
        let call = &world.calls[self.call];
        let deployment = &world.config.deployments[&world.route[self.target]];
        let manifest = &world.config.models[&deployment.revision].manifest;
        let mut prompt = vec![0; call.size.prompt_tokens as usize];
        prompt[0] = self.call as u32;
        let max_tokens = call.size.answer_tokens;
        WorkerJob {
            turn: call.turn(),
            attempt: self.generation.attempt(),
            prompt,
            delivered: self.generation.tokens_from_workers().to_vec(),
            class: call.class(),
            ..probe::job(&deployment.id, deployment.revision, manifest, max_tokens)
        }
    }

    fn known_tokens(&self, world: &World) -> u32 {
        world.calls[self.call].size.prompt_tokens + self.delivered_tokens()
    }

    fn delivered_tokens(&self) -> u32 {
        self.generation.tokens_from_workers().len() as u32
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
