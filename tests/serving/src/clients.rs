//! The applications: they call any controller, retry as the `openai` package does, and note what they are told.

use std::time::Duration;

use izar_common::chat::PriorityClass;
use izar_common::wire::faults::{CrashSuspicionLevel, JobRequestIdentity, RequestRetryFingerprint};
use izar_inference::error::Error;
use izar_scheduler::queue::latency_model::JobSize;
use izar_scheduler::queue::{QueueRequest, RequestOriginator};
use izar_state::fixture::name;
use rand::Rng;

use crate::scenario::Fault;
use crate::world::{Up, World};

pub const POISON_KEY: &str = "poison";

const RETRIES: u32 = 2;
const LONGEST_RETRY_S: u32 = 60;
const DEADLINE: Duration = Duration::from_secs(2);

/// About how long an ordinary call keeps its place in a batch.
const CALL_MS: u64 = 650;

/// The poison is sent this often, even while its earlier copies run. The second copy waits for the first crash,
/// because nothing can be known before it.
const POISON_EVERY_MS: u64 = 4_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    Ordinary,
    /// A stream that outlasts several workers.
    Long,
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
#[derive(Debug, Hash)]
pub struct Call {
    pub number: usize,

    pub kind: Kind,
    pub tokens: u32,
    pub began_ms: u64,
    pub took_ms: u64,
    pub leaves_ms: u64,
    pub retries: u32,
    /// How often its job has lost its worker.
    pub moves: u32,
    pub outcome: Outcome,
    /// Stands for its text.
    digest: u64,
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
    if world.happens(scenario.call_every_ms) {
        let kind = match world.rng.random_range(0..40) {
            0 => Kind::Bad,
            1 | 2 => Kind::Impatient,
            10.. if scenario.fault == Fault::Stall => Kind::Urgent,
            _ => Kind::Ordinary,
        };
        call(kind, world);
    }
    if world.now_ms + 1_000 == scenario.strikes_ms()
        && matches!(scenario.fault, Fault::Poison(_) | Fault::Kills)
    {
        call(Kind::Long, world);
    }
    if !(scenario.strikes_ms()..scenario.heals_ms()).contains(&world.now_ms) {
        return;
    }

    let places = u64::from(scenario.replicas * scenario.max_batch);
    let is_known = |call: &Call| call.kind == Kind::Poison && call.moves > 0;
    match scenario.fault {
        Fault::Poison(_) if world.now_ms == scenario.strikes_ms() => call(Kind::Poison, world),
        Fault::Poison(_) if world.happens(POISON_EVERY_MS) && world.calls.iter().any(is_known) => {
            call(Kind::Poison, world)
        }
        Fault::BadRequests if world.happens(scenario.call_every_ms * 2) => call(Kind::Bad, world),
        Fault::Overload(_) if world.happens(CALL_MS / places) => {
            (0..2).for_each(|_| call(Kind::Flood, world))
        }
        _ => {}
    }
}

/// Takes the result of an attempt.
pub fn hear(number: usize, result: Result<Outcome, Error>, world: &mut World) {
    world.trace(format_args!("call {number}: {result:?}"));
    let call = &mut world.calls[number];
    call.took_ms = world.now_ms - call.began_ms;
    match result.map_err(|error| error.http_spec()) {
        Ok(outcome) => call.outcome = outcome,
        Err(row) if row.is_retryable && row.status >= 429 && call.retries < RETRIES => {
            call.retries += 1;
            let wait_s = row
                .retry_after_s
                .filter(|wait_s| *wait_s <= LONGEST_RETRY_S);
            send(number, 1_000 * u64::from(wait_s.unwrap_or(1)), world);
        }
        Err(row) => call.outcome = Outcome::Failed(row.code),
    }
}

fn call(kind: Kind, world: &mut World) {
    let number = world.calls.len();
    let tokens = match kind {
        Kind::Long => 200,
        Kind::Poison => 100,
        Kind::Urgent => 3,
        _ => world.rng.random_range(4..=20),
    };
    let timeout_ms = match kind {
        Kind::Impatient => world.rng.random_range(100..1_000),
        Kind::Flood => 5_000,
        _ => 600_000,
    };
    let original = match kind {
        Kind::Poison => world.calls.iter().find(|call| call.kind == kind),
        _ => None,
    };
    // A copy is like a retry: it follows a second after what its client has seen.
    let (digest, delay_ms) =
        original.map_or_else(|| (world.rng.random(), 0), |call| (call.digest, 1_000));
    world.calls.push(Call {
        number,
        kind,
        tokens,
        began_ms: world.now_ms,
        took_ms: 0,
        leaves_ms: world.now_ms + timeout_ms,
        retries: 0,
        moves: 0,
        outcome: Outcome::Pending,
        digest,
    });
    send(number, delay_ms, world);
}

fn send(number: usize, delay_ms: u64, world: &mut World) {
    let controller = world.rng.random_range(0..world.scenario.controllers);
    world
        .to_controllers
        .send(controller, world.now_ms + delay_ms, Up::Call(number));
}

impl Call {
    pub fn class(&self) -> PriorityClass {
        match self.kind {
            Kind::Urgent => PriorityClass::Urgent,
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
            key: name(if self.kind == Kind::Poison {
                POISON_KEY
            } else {
                "other"
            }),
            suspicion: CrashSuspicionLevel::None,
        }
    }

    /// The call as a queue sees it.
    pub fn entry(&self, world: &World) -> QueueRequest {
        QueueRequest {
            class: self.class(),
            tenant: name(if self.kind == Kind::Flood {
                "flood"
            } else {
                "default"
            }),
            sender: RequestOriginator::default(),
            weight: 1,
            deadline: (self.kind == Kind::Urgent).then(|| world.now() + DEADLINE),
            size: JobSize {
                prompt_tokens: 1,
                max_tokens: self.tokens,
                choices: 1,
            },
        }
    }
}
