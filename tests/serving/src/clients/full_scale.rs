//! The calls to a large model: chats, documents and long answers. Most sizes are given as times on an idle engine, so
//! that they suit GPUs and CPUs.

use rand::RngExt;

use super::{CallKind, CallSize, begin_call, has_poison_crashed};
use crate::engine::CONTEXT_TOKENS;
use crate::scenario::{Fault, MINUTE_MS};
use crate::world::World;

const SHORT_PROMPT_TOKENS: u32 = 20;
const MAX_CHAT_PREFILL_MS: u64 = 4_000;
const MAX_DOCUMENT_TOKENS: u32 = 100_000;
const MAX_DOCUMENT_PREFILL_MS: u64 = 30 * MINUTE_MS;
const MAX_ANSWER_MS: u64 = 30 * MINUTE_MS;
const LONG_ANSWER_EVERY_MS: u64 = 6 * MINUTE_MS;

/// The answers around a crash outlast the time that the checks give its suspects.
const ANSWER_AROUND_CRASH_MS: u64 = 10 * MINUTE_MS;
const BURST_PREFILL_MS: u64 = 10_000;
const POISON_EVERY_MS: u64 = 2 * MINUTE_MS;

pub fn tick(world: &mut World) {
    if world.scenario.fault == Fault::None {
        busy_traffic(world);
    } else {
        traffic_around_crashes(world);
    }
}

fn busy_traffic(world: &mut World) {
    let scenario = world.scenario;
    let workload = scenario.workload;
    if world.reaches(scenario.opens_ms()) {
        (0..workload.first_long_answers).for_each(|_| ask_for_long_answer(world));
    }
    if world.happens(LONG_ANSWER_EVERY_MS) {
        ask_for_long_answer(world);
    }
    if world.happens(workload.call_every_ms) {
        chat(world);
    }

    // Every history has a document of the largest size.
    if world.reaches(scenario.opens_ms() + MINUTE_MS) {
        let size = CallSize::unique(max_document_tokens(world), short_answer_tokens(world));
        call_patiently(CallKind::Document, size, world);
    }
    if world.happens(workload.document_every_ms) {
        let size = CallSize::unique(document_tokens(world), short_answer_tokens(world));
        call_patiently(CallKind::Document, size, world);
    }
    if world.happens(workload.impatient_every_ms) {
        let size = CallSize::unique(document_tokens(world), short_answer_tokens(world));
        let timeout_ms: u64 = world.rng.random_range(5_000..=MINUTE_MS);
        begin_call(CallKind::Impatient, size, world.now_ms + timeout_ms, world);
    }
}

/// Chats begin only with the fault. So without a burst, all answers are well under way by then.
fn traffic_around_crashes(world: &mut World) {
    let scenario = world.scenario;
    let workload = scenario.workload;
    let begins_ms = scenario.fault_begins_ms();
    let answer_tokens = scenario.engine.tokens_written_in(ANSWER_AROUND_CRASH_MS);
    if world.reaches(scenario.opens_ms()) {
        let size = CallSize::unique(SHORT_PROMPT_TOKENS, answer_tokens);
        (0..workload.first_long_answers).for_each(|_| call_patiently(CallKind::Long, size, world));
    }
    if world.reaches(begins_ms - 1_000) {
        let prompt_tokens = scenario.engine.tokens_read_in(BURST_PREFILL_MS);
        let size = CallSize::unique(prompt_tokens, answer_tokens);
        (0..workload.burst_calls).for_each(|_| call_patiently(CallKind::Long, size, world));
    }
    if world.now_ms >= begins_ms && world.happens(workload.call_every_ms) {
        chat(world);
    }

    if let Fault::Poison(_) = scenario.fault {
        let is_first_or_last = world.reaches(begins_ms) || world.reaches(scenario.fault_ends_ms());
        if is_first_or_last || (world.happens(POISON_EVERY_MS) && has_poison_crashed(world)) {
            let size = CallSize::unique(SHORT_PROMPT_TOKENS, 100);
            call_patiently(CallKind::Poison, size, world);
        }
    }
}

fn chat(world: &mut World) {
    let scenario = world.scenario;
    let shared_tokens = if world.rng.random_bool(0.5) {
        scenario.workload.shared_prefix_tokens
    } else {
        0
    };
    let max_tokens = scenario.engine.tokens_read_in(MAX_CHAT_PREFILL_MS);
    let own_tokens: u32 = world.rng.random_range(SHORT_PROMPT_TOKENS..=max_tokens);
    let size = CallSize {
        prompt_tokens: shared_tokens + own_tokens,
        shared_tokens,
        answer_tokens: short_answer_tokens(world),
    };
    call_patiently(CallKind::Ordinary, size, world);
}

/// A third of them are about a document, and fill much of a cache for a long time.
fn ask_for_long_answer(world: &mut World) {
    let prompt_tokens = if world.rng.random_ratio(1, 3) {
        document_tokens(world)
    } else {
        SHORT_PROMPT_TOKENS
    };
    let answer_ms = world.rng.random_range(2 * MINUTE_MS..=MAX_ANSWER_MS);
    let wanted_tokens = world.scenario.engine.tokens_written_in(answer_ms);
    let answer_tokens = wanted_tokens.min(CONTEXT_TOKENS - prompt_tokens - 1);
    let size = CallSize::unique(prompt_tokens, answer_tokens);
    call_patiently(CallKind::Long, size, world);
}

fn call_patiently(kind: CallKind, size: CallSize, world: &mut World) {
    let leaves_ms = world.scenario.last_deadline_ms();
    begin_call(kind, size, leaves_ms, world);
}

fn document_tokens(world: &mut World) -> u32 {
    let max_tokens = max_document_tokens(world);
    world.rng.random_range(max_tokens / 10..=max_tokens)
}

fn max_document_tokens(world: &World) -> u32 {
    let readable_tokens = (world.scenario.engine).tokens_read_in(MAX_DOCUMENT_PREFILL_MS);
    readable_tokens.min(MAX_DOCUMENT_TOKENS)
}

fn short_answer_tokens(world: &mut World) -> u32 {
    world.rng.random_range(10..=200)
}
