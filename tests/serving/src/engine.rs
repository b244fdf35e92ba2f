//! An inference engine: it computes its batch step by step, in simulated time, unless it fails.

mod batch;
mod overlapped;
mod prefix_cache;
mod profile;

use std::time::Duration;

use izar_common::chat::{FinishReason, JobEvent, TokenId, TokenUsage, WorkerJob};

use crate::clients::{Call, CallKind};
use crate::scenario::{Fault, Scenario};
use crate::world::World;
use batch::{Batch, Chunk, Sequence, Step};
pub use profile::{CONTEXT_TOKENS, EngineKind, EngineProfile, UNLIMITED_CACHE_TOKENS};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureMode {
    /// It exits on any request, but passes probes.
    Crashes,
    Hangs,
    Crawls,
    FailsEverything,
    /// It passes probes.
    FailsRequests,
    CannotStart,
}

pub struct Engine {
    pub failure: Option<FailureMode>,
    pub has_exited: bool,
    pub batch: Batch,
    /// When it last had a job.
    pub last_busy_ms: u64,
    /// How many times as long its server takes as the profile says.
    server_factor: u64,
    current_step: Option<Step>,
}

/// Every answer is the alphabet, so a lost or repeated token shows.
pub fn token(position: u32) -> TokenId {
    TokenId::from(b'a') + position % 26
}

impl Engine {
    pub fn new(failure: Option<FailureMode>, server_factor: u64, world: &World) -> Self {
        Self {
            failure,
            has_exited: false,
            batch: Batch::new(world.scenario.engine, world.scenario.max_batch),
            last_busy_ms: world.now_ms,
            server_factor,
            current_step: None,
        }
    }

    /// Adds the job of a call, or a probe.
    pub fn submit(&mut self, id: u64, job: &WorkerJob, call: Option<&Call>, now_ms: u64) {
        self.batch.add(Sequence {
            id,
            call_kind: call.map(|call| call.kind),
            call_number: call.map(|call| call.number),
            class: job.class,
            prompt_tokens: job.prompt.len() as u32,
            shared_tokens: call.map_or(0, |call| call.size.shared_tokens),
            blocks: call.map(|call| call.blocks.clone()).unwrap_or_default(),
            cached_tokens: None,
            position: job.delivered.len() as u32,
            max_tokens: job.sampling.max_tokens,
            computed_tokens: 0,
            outputs: 0,
            decoding_us: 0,
            waiting_since_ms: now_ms,
        });
    }

    pub fn is_hung(&self) -> bool {
        self.failure == Some(FailureMode::Hangs)
    }

    /// How long it takes for a probe when it is empty, or `None` if it would not finish it.
    pub fn probe_time(&self, probe: &WorkerJob, scenario: &Scenario) -> Option<Duration> {
        if self.is_hung() || self.failure == Some(FailureMode::FailsEverything) {
            return None;
        }
        // The end of an answer takes a step of its own.
        let steps = u64::from(probe.sampling.max_tokens) + 1;
        let step_us = scenario.engine.step_us * self.slowdown(scenario);
        Some(Duration::from_micros(steps * step_us))
    }

    /// The tokens that it has given to a call of this kind, if it has one.
    pub fn outputs_for(&self, kind: CallKind) -> Option<u32> {
        let mut sequences = self.batch.sequences();
        let sequence = sequences.find(|one| one.call_kind == Some(kind))?;
        Some(sequence.outputs)
    }

    /// Since when the call that has waited longest for a slot or for cache has waited.
    pub fn oldest_wait_began_ms(&self) -> Option<u64> {
        let calls = (self.batch.waiting.iter()).filter(|one| one.call_kind.is_some());
        calls.map(|one| one.waiting_since_ms).min()
    }

    /// Computes for one tick.
    pub fn tick(&mut self, world: &mut World) -> Vec<(u64, JobEvent)> {
        if self.batch.jobs() > 0 {
            self.last_busy_ms = world.now_ms;
        }
        if world.scenario.engine.overlaps_prefill {
            return self.tick_overlapped(world);
        }
        // Izar's engine takes jobs on another thread than the one that computes.
        if world.scenario.engine.kind == EngineKind::Izar {
            self.batch.admit();
        }

        let mut events = Vec::new();
        let mut available_us = 1_000 * world.tick_ms / self.slowdown(&world.scenario);
        while available_us > 0 && !self.is_hung() {
            let begun_step = self.current_step.take();
            let step = begun_step.or_else(|| self.batch.schedule(available_us, world.now_ms));
            let Some(mut step) = step else {
                break;
            };
            self.react_to_requests(world);
            if self.has_exited || self.is_hung() {
                break;
            }

            let spent_us = step.remaining_us.min(available_us);
            step.remaining_us -= spent_us;
            available_us -= spent_us;
            if step.remaining_us == 0 {
                for chunk in step.chunks {
                    self.finish_chunk(chunk, &mut events, world);
                }
            } else {
                self.current_step = Some(step);
            }
        }
        events
    }

    fn slowdown(&self, scenario: &Scenario) -> u64 {
        if self.failure == Some(FailureMode::Crawls) {
            self.server_factor * scenario.crawl_factor
        } else {
            self.server_factor
        }
    }

    /// Lets a poison in the batch take effect, and exits if requests crash this engine.
    fn react_to_requests(&mut self, world: &mut World) {
        let running = &self.batch.running;
        let after_tokens = world.scenario.poison_after_tokens;
        let is_poisonous =
            |one: &Sequence| one.call_kind == Some(CallKind::Poison) && one.outputs >= after_tokens;
        if let (Fault::Poison(failure), None) = (world.scenario.fault, self.failure)
            && running.iter().any(is_poisonous)
        {
            self.failure = Some(failure);
            world.facts.poisonings += 1;
            world.log(format_args!("the poison hits a batch of {}", running.len()));
        }
        self.has_exited = self.failure == Some(FailureMode::Crashes)
            && running.iter().any(|one| one.call_kind.is_some());
    }

    fn finish_chunk(&mut self, chunk: Chunk, events: &mut Vec<(u64, JobEvent)>, world: &mut World) {
        let sequence = self.batch.finish_chunk(chunk);
        let Some(event) = sequence.and_then(|one| sample(one, self.failure, world)) else {
            return;
        };
        if event.is_last() {
            self.batch.remove(chunk.id);
        }
        events.push((chunk.id, event));
    }
}

/// What a sequence gets from the step that has just ended. It gets nothing until its prompt is read.
fn sample(
    sequence: &mut Sequence,
    failure: Option<FailureMode>,
    world: &mut World,
) -> Option<JobEvent> {
    let sampled_tokens = 1 + (sequence.computed_tokens).checked_sub(sequence.known_tokens())?;
    let is_call = sequence.call_kind.is_some();
    let is_bad = sequence.call_kind == Some(CallKind::Bad);
    let fails = match failure {
        Some(FailureMode::FailsEverything) => true,
        Some(FailureMode::FailsRequests) => is_call,
        _ => is_bad,
    };
    if fails {
        world.facts.errors += usize::from(is_call && !is_bad);
        return Some(JobEvent::Failed {
            reason: "the engine answered 500".to_owned(),
            retryable: true,
        });
    }
    let position = sequence.position;
    if position == sequence.max_tokens {
        return Some(JobEvent::Done {
            finish: FinishReason::Length,
            usage: TokenUsage {
                cached_tokens: sequence.cached_tokens.unwrap_or(0),
                ..TokenUsage::default()
            },
        });
    }

    let count = sampled_tokens.min(sequence.max_tokens - position);
    sequence.position += count;
    sequence.outputs += count;
    sequence.computed_tokens = sequence.known_tokens() - 1;
    Some(JobEvent::Tokens {
        position,
        tokens: (position..sequence.position).map(token).collect(),
        logprobs: Vec::new(),
    })
}
