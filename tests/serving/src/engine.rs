//! A worker's process: it computes a batch of jobs step by step, unless it is sick.

use izar_common::chat::{FinishReason, JobEvent, PriorityClass, TokenId, TokenUsage};
use izar_common::health::WorkerLoad;
use izar_common::wire::worker::AgentToWorker;

use crate::clients::Kind;
use crate::scenario::Fault;
use crate::world::{TICK_MS, World};

/// A step takes a tick, and this much longer for each further job.
const JOB_MS: u64 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ailment {
    /// It exits on any request, but passes probes.
    Crashes,
    Hangs,
    Crawls,
    FailsEverything,
    /// It passes probes.
    FailsRequests,
    CannotStart,
}

#[derive(Default)]
pub struct Engine {
    pub ailment: Option<Ailment>,
    pub has_exited: bool,
    /// Urgent ones first.
    sequences: Vec<Sequence>,
    /// The time spent on the current step.
    spent_ms: u64,
}

struct Sequence {
    id: u64,
    /// `None` for a probe.
    kind: Option<Kind>,
    class: PriorityClass,
    position: u32,
    max_tokens: u32,
    /// Its tokens from this process.
    outputs: u32,
}

/// Every answer is the alphabet, so a lost or repeated token shows.
pub fn token(position: u32) -> TokenId {
    TokenId::from(b'a') + position % 26
}

impl Engine {
    pub fn receive(&mut self, frame: AgentToWorker, world: &World) {
        match frame {
            AgentToWorker::Submit { id, job } => {
                let kind = match job.prompt[..] {
                    [call] => Some(world.calls[call as usize].kind),
                    _ => None,
                };
                self.sequences.push(Sequence {
                    id,
                    kind,
                    class: job.class,
                    position: job.delivered.len() as u32,
                    max_tokens: job.sampling.max_tokens,
                    outputs: 0,
                });
                self.sequences.sort_by_key(|one| one.class);
            }
            AgentToWorker::Cancel { id } => self.sequences.retain(|one| one.id != id),
            _ => unreachable!("jobs need no other frames"),
        }
    }

    pub fn load(&self, max_batch: u32) -> WorkerLoad {
        let jobs = self.sequences.len() as u32;
        WorkerLoad {
            running: jobs.min(max_batch),
            waiting: jobs.saturating_sub(max_batch),
            ..WorkerLoad::default()
        }
    }

    /// The tokens that it has given to a request of this kind, if it has one.
    pub fn outputs_for(&self, kind: Kind) -> Option<u32> {
        let sequence = self.sequences.iter().find(|one| one.kind == Some(kind))?;
        Some(sequence.outputs)
    }

    /// Computes for one tick.
    pub fn tick(&mut self, world: &mut World) -> Vec<(u64, JobEvent)> {
        let scenario = world.scenario;
        let running = self.sequences.len().min(scenario.max_batch as usize);
        if running == 0 {
            return Vec::new();
        }
        let batch = &mut self.sequences[..running];
        if let (Fault::Poison(ailment), None) = (scenario.fault, self.ailment)
            && batch
                .iter()
                .any(|one| one.kind == Some(Kind::Poison) && one.outputs >= scenario.fuse)
        {
            self.ailment = Some(ailment);
            world.facts.poisonings += 1;
            world.tell(format_args!("the poison strikes a batch of {running}"));
        }
        self.has_exited =
            self.ailment == Some(Ailment::Crashes) && batch.iter().any(|one| one.kind.is_some());
        if self.has_exited || self.ailment == Some(Ailment::Hangs) {
            return Vec::new();
        }

        let mut step_ms = TICK_MS + JOB_MS * (running as u64 - 1);
        if self.ailment == Some(Ailment::Crawls) {
            step_ms *= scenario.slowness;
        }
        self.spent_ms += TICK_MS;
        if self.spent_ms < step_ms {
            return Vec::new();
        }
        self.spent_ms %= step_ms;

        let step = |one: &mut Sequence| (one.id, one.step(self.ailment, world));
        let events: Vec<_> = batch.iter_mut().map(step).collect();
        for (id, _) in events.iter().filter(|(_, event)| event.is_last()) {
            self.sequences.retain(|one| one.id != *id);
        }
        events
    }
}

impl Sequence {
    fn step(&mut self, ailment: Option<Ailment>, world: &mut World) -> JobEvent {
        let is_bad = self.kind == Some(Kind::Bad);
        let fails = match ailment {
            Some(Ailment::FailsEverything) => true,
            Some(Ailment::FailsRequests) => self.kind.is_some(),
            _ => is_bad,
        };
        if fails {
            world.facts.errors += usize::from(self.kind.is_some() && !is_bad);
            return JobEvent::Failed {
                reason: "the engine answered 500".to_owned(),
                retryable: true,
            };
        }
        let position = self.position;
        if position == self.max_tokens {
            return JobEvent::Done {
                finish: FinishReason::Length,
                usage: TokenUsage::default(),
            };
        }
        self.position += 1;
        self.outputs += 1;
        JobEvent::Tokens {
            position,
            tokens: vec![token(position)],
            logprobs: Vec::new(),
        }
    }
}
