//! The calls to a small model: one or two each second, with prompts of one token, and those that the fault needs.

use rand::RngExt;

use super::{CallKind, CallSize, begin_call, has_poison_crashed};
use crate::engine::FailureMode;
use crate::scenario::Fault;
use crate::world::World;

/// About how long an ordinary call keeps its batch slot.
const ORDINARY_CALL_MS: u64 = 650;

/// The poison is sent this often, even while its earlier copies run.
const POISON_EVERY_MS: u64 = 4_000;

pub fn tick(world: &mut World) {
    let scenario = world.scenario;
    let call_every_ms = scenario.workload.call_every_ms;
    if world.happens(call_every_ms) {
        let kind = match world.rng.random_range(0..40) {
            // A bad request is retried on a crawling worker, which then may never be empty for its restart.
            0 if scenario.fault != Fault::Sick(FailureMode::Crawls) => CallKind::Bad,
            1 | 2 => CallKind::Impatient,
            10.. if scenario.fault == Fault::Stall => CallKind::Urgent,
            _ => CallKind::Ordinary,
        };
        call(kind, world);
    }
    let begins_ms = scenario.fault_begins_ms();
    if world.reaches(begins_ms - 1_000) && matches!(scenario.fault, Fault::Poison(_) | Fault::Kills)
    {
        call(CallKind::Long, world);
    }
    if !(begins_ms..scenario.fault_ends_ms()).contains(&world.now_ms) {
        return;
    }

    let slots = u64::from(scenario.replicas * scenario.max_batch);
    match scenario.fault {
        Fault::Poison(_) if world.reaches(begins_ms) => call(CallKind::Poison, world),
        Fault::Poison(_) if world.happens(POISON_EVERY_MS) && has_poison_crashed(world) => {
            call(CallKind::Poison, world)
        }
        Fault::BadRequests if world.happens(call_every_ms * 2) => call(CallKind::Bad, world),
        Fault::Overload(_) if world.happens(ORDINARY_CALL_MS / slots) => {
            (0..2).for_each(|_| call(CallKind::Flood, world))
        }
        _ => {}
    }
}

fn call(kind: CallKind, world: &mut World) {
    let answer_tokens = match kind {
        CallKind::Long => 200,
        CallKind::Poison => 100,
        CallKind::Urgent => 3,
        _ => world.rng.random_range(4..=20),
    };
    let timeout_ms = match kind {
        CallKind::Impatient => world.rng.random_range(100..1_000),
        CallKind::Flood => 5_000,
        _ => 600_000,
    };
    let leaves_ms = world.now_ms + timeout_ms;
    begin_call(kind, CallSize::unique(1, answer_tokens), leaves_ms, world);
}
