//! The applications: they call any controller, retry as the `openai` package does, and note what they are told.

mod full_scale;
mod small_scale;

use std::hash::{Hash, Hasher};
use std::rc::Rc;
use std::time::Duration;

use izar_common::chat::PriorityClass;
use izar_common::id::{NodeId, TurnId};
use izar_common::prefix::PromptBlocks;
use izar_common::wire::faults::{CrashSuspicionLevel, JobRequestIdentity, RequestRetryFingerprint};
use izar_inference::error::Error;
use izar_scheduler::queue::latency_model::JobSize;
use izar_scheduler::queue::{QueueRequest, RequestOriginator};
use izar_state::fixture::name;
use rand::RngExt;

use crate::scenario::Scale;
use crate::world::{ToController, World};

pub const POISON_KEY: &str = "poison";

/// A client whose connection has broken comes back after at least this time, and at most the other.
pub const RECONNECT_MS: u64 = 200;
const MAX_RECONNECT_MS: u64 = 15_000;

const MAX_RETRIES: u32 = 2;
const MAX_RETRY_AFTER_S: u32 = 60;
const URGENT_DEADLINE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CallKind {
    Ordinary,
    /// Its answer is long.
    Long,
    /// Its prompt is long.
    Document,
    /// Its prompt is short, in a load with documents.
    Question,
    /// It has a deadline.
    Urgent,
    /// Its client soon disconnects.
    Impatient,
    /// Another tenant's part of an overload.
    Flood,
    /// Every engine answers it with an error.
    Bad,
    Poison,
}

/// A request with all its retries.
#[derive(Debug)]
pub struct Call {
    pub number: usize,
    pub kind: CallKind,
    pub size: CallSize,
    /// The part of its prompt that other calls may have too.
    pub blocks: Rc<PromptBlocks>,
    pub began_ms: u64,
    pub took_ms: u64,
    /// When its client gives up.
    pub leaves_ms: u64,
    pub retries: u32,
    /// The tokens of the answer that its client can resume after.
    pub received_tokens: u32,
    /// When its connection broke, until it is back.
    pub disconnected_ms: Option<u64>,
    /// How often it was sent as a new request, because its connection broke before the first token.
    repetitions: u32,
    /// How often its job has lost its worker.
    pub failovers: u32,
    /// Its controller has cancelled a job of it, to send another.
    pub has_moved: bool,
    pub interruption: Option<Interruption>,
    /// The code of the first error that it got after it had passed the queue.
    pub error_after_admission: Option<&'static str>,
    pub outcome: Outcome,
    pub first_token_ms: Option<u64>,
    /// The server that has finished its answer, and the tokens that it found in its cache.
    pub finished_on: Option<NodeId>,
    pub cached_tokens: u32,
    /// Stands for its text.
    digest: u64,
}

#[derive(Debug, Clone, Copy, Hash)]
pub struct CallSize {
    pub prompt_tokens: u32,
    /// The part of the prompt that is the shared prefix.
    pub shared_tokens: u32,
    pub answer_tokens: u32,
}

/// The first crash that a call was in.
#[derive(Debug, Clone, Copy, Hash)]
pub struct Interruption {
    pub at_ms: u64,
    pub delivered_tokens: u32,
    /// When it was next given to a worker, or ended.
    pub placed_ms: Option<u64>,
    /// When it next got a token, or ended.
    pub resumed_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outcome {
    Pending,
    Answered {
        by_fallback: bool,
    },
    /// With the error's code.
    Failed(&'static str),
    Left,
}

/// Makes the calls of one tick.
pub fn tick(world: &mut World) {
    let scenario = world.scenario;
    if !(scenario.opens_ms()..scenario.closes_ms()).contains(&world.now_ms) {
        return;
    }
    match scenario.scale {
        Scale::Small => small_scale::tick(world),
        Scale::Full => full_scale::tick(world),
    }
}

/// Takes the result of an attempt, and retries if that is worthwhile. An attempt that is still pending has lost its
/// connection.
pub fn handle_result(number: usize, result: Result<Outcome, Error>, world: &mut World) {
    world.trace(format_args!("call {number}: {result:?}"));
    let call = &mut world.calls[number];
    call.took_ms = world.now_ms - call.began_ms;
    call.record_placement(world.now_ms);
    call.record_output(world.now_ms);
    match result.map_err(|error| error.http_spec()) {
        Ok(Outcome::Pending) => {
            call.disconnected_ms = Some(world.now_ms);
            call.repetitions += u32::from(call.received_tokens == 0);
            let delay_ms = world.rng.random_range(RECONNECT_MS..=MAX_RECONNECT_MS);
            send(number, delay_ms, world);
        }
        Ok(outcome) => call.outcome = outcome,
        Err(spec) if spec.is_retryable && spec.status >= 429 && call.retries < MAX_RETRIES => {
            call.retries += 1;
            call.received_tokens = 0;
            let wait_s = (spec.retry_after_s).filter(|wait_s| *wait_s <= MAX_RETRY_AFTER_S);
            send(number, 1_000 * u64::from(wait_s.unwrap_or(1)), world);
        }
        Err(spec) => call.outcome = Outcome::Failed(spec.code),
    }
}

/// Begins a call of a history, which shares at most the system prompt.
fn begin_call(kind: CallKind, size: CallSize, leaves_ms: u64, world: &mut World) {
    let blocks = match size.shared_tokens {
        0 => Rc::default(),
        _ => world.shared_blocks.clone(),
    };
    begin_call_with_blocks(kind, size, blocks, leaves_ms, world);
}

pub fn begin_call_with_blocks(
    kind: CallKind,
    size: CallSize,
    blocks: Rc<PromptBlocks>,
    leaves_ms: u64,
    world: &mut World,
) {
    let number = world.calls.len();
    world.trace(format_args!("call {number} begins: {kind:?}, {size:?}"));
    let original = match kind {
        CallKind::Poison => world.calls.iter().find(|call| call.kind == kind),
        _ => None,
    };
    // A copy is like a retry: it follows a second after what its client has seen.
    let (digest, delay_ms) =
        original.map_or_else(|| (world.rng.random(), 0), |call| (call.digest, 1_000));
    world.calls.push(Call {
        number,
        kind,
        size,
        blocks,
        began_ms: world.now_ms,
        took_ms: 0,
        leaves_ms,
        retries: 0,
        received_tokens: 0,
        disconnected_ms: None,
        repetitions: 0,
        failovers: 0,
        has_moved: false,
        interruption: None,
        error_after_admission: None,
        outcome: Outcome::Pending,
        first_token_ms: None,
        finished_on: None,
        cached_tokens: 0,
        digest,
    });
    send(number, delay_ms, world);
}

/// Copies of a poison wait for its first crash, because nothing can be known before that.
fn has_poison_crashed(world: &World) -> bool {
    let mut calls = world.calls.iter();
    calls.any(|call| call.kind == CallKind::Poison && call.failovers > 0)
}

pub fn send(number: usize, delay_ms: u64, world: &mut World) {
    let controller = world.rng.random_range(0..world.scenario.controllers);
    let message = ToController::Call(number);
    (world.to_controllers).send(controller, world.now_ms + delay_ms, message);
}

impl Call {
    /// Probes have the turn 0.
    pub fn turn(&self) -> TurnId {
        TurnId((u128::from(self.repetitions) << 64) + self.number as u128 + 1)
    }

    pub fn class(&self) -> PriorityClass {
        match self.kind {
            CallKind::Urgent => PriorityClass::Urgent,
            _ => PriorityClass::Interactive,
        }
    }

    /// What identifies it to the workers of one of the route's models.
    pub fn origin(&self, target: usize, world: &World) -> JobRequestIdentity {
        JobRequestIdentity {
            request: RequestRetryFingerprint {
                work: self.digest ^ target as u64,
                body: world.scenario.has_fallback.then_some(!self.digest),
            },
            key: name(if self.kind == CallKind::Poison {
                POISON_KEY
            } else {
                "other"
            }),
            suspicion: CrashSuspicionLevel::None,
        }
    }

    pub fn queue_request(&self, world: &World) -> QueueRequest {
        QueueRequest {
            class: self.class(),
            tenant: name(if self.kind == CallKind::Flood {
                "flood"
            } else {
                "default"
            }),
            sender: RequestOriginator::default(),
            weight: 1,
            deadline: (self.kind == CallKind::Urgent).then(|| world.now() + URGENT_DEADLINE),
            size: JobSize {
                prompt_tokens: self.size.prompt_tokens,
                max_tokens: self.size.answer_tokens,
                choices: 1,
            },
        }
    }

    pub fn record_crash(&mut self, delivered_tokens: u32, now_ms: u64) {
        self.interruption.get_or_insert(Interruption {
            at_ms: now_ms,
            delivered_tokens,
            placed_ms: None,
            resumed_ms: None,
        });
    }

    pub fn record_placement(&mut self, now_ms: u64) {
        if let Some(interruption) = &mut self.interruption {
            interruption.placed_ms.get_or_insert(now_ms);
        }
    }

    pub fn record_output(&mut self, now_ms: u64) {
        if let Some(interruption) = &mut self.interruption {
            interruption.resumed_ms.get_or_insert(now_ms);
        }
    }
}

impl Hash for Call {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.kind, self.size, self.digest, self.began_ms).hash(hasher);
        (self.took_ms, self.retries, self.failovers).hash(hasher);
        (self.first_token_ms, &self.finished_on, self.cached_tokens).hash(hasher);
        (self.interruption, self.error_after_admission, self.outcome).hash(hasher);
    }
}

impl CallSize {
    /// A call that shares no prefix.
    fn unique(prompt_tokens: u32, answer_tokens: u32) -> Self {
        Self {
            prompt_tokens,
            shared_tokens: 0,
            answer_tokens,
        }
    }
}
