//! The generated loads. Follows `tests/bench/routing/loads.py`.

use rand::RngExt;
use rand::rngs::StdRng;

use super::{LoadOptions, Prompt, Request};
use crate::clients::CallKind;

const CHAT_USERS_PER_REPLICA: u32 = 12;
const CHAT_TURNS: u32 = 5;
const CHAT_SHARED_TOKENS: u32 = 512;
const CHAT_OWN_TOKENS: u32 = 3_000;
const CHAT_TURN_TOKENS: u32 = 300;
const CHAT_OUTPUT_TOKENS: u32 = 4;
const CHAT_PAUSE_MS: u64 = 15_000;

const ARRIVALS_PER_REPLICA_PER_S: f64 = 1.0;

const INSTRUCTIONS_S: u64 = 60;
const INSTRUCTION_TOKENS: u32 = 8_192;
const CASE_TOKENS: u32 = 200;
const CASE_OUTPUT_TOKENS: u32 = 30;

const DOCUMENTS_S: u64 = 120;
const DOCUMENT_TOKENS: u32 = 60_000;
const QUESTION_TOKENS: u32 = 500;
const DOCUMENT_OUTPUT_TOKENS: u32 = 20;

/// Users who read each answer before they ask again.
pub fn chats(options: &LoadOptions, rng: &mut StdRng) -> Vec<Request> {
    let system = Prompt::default().followed_by(rng.random(), CHAT_SHARED_TOKENS);
    let last_start_ms = options
        .seconds
        .map_or(CHAT_PAUSE_MS, |seconds| 1_000 * seconds);
    let conversation = |_| {
        let opening = system.clone().followed_by(rng.random(), CHAT_OWN_TOKENS);
        Request {
            delay_ms: rng.random_range(0..last_start_ms),
            ..chat_turns(opening, CHAT_TURNS, rng)
        }
    };
    (0..CHAT_USERS_PER_REPLICA * options.replicas)
        .map(conversation)
        .collect()
}

/// One application that begins every prompt with the same long instructions.
pub fn instructions(options: &LoadOptions, rng: &mut StdRng) -> Vec<Request> {
    let shared = Prompt::default().followed_by(rng.random(), INSTRUCTION_TOKENS);
    let arrivals_ms = poisson_arrivals_ms(options, INSTRUCTIONS_S, rng);
    let request = |delay_ms| Request {
        delay_ms,
        kind: CallKind::Ordinary,
        prompt: shared.clone().followed_by(rng.random(), CASE_TOKENS),
        shared_tokens: INSTRUCTION_TOKENS,
        answer_tokens: CASE_OUTPUT_TOKENS,
        next: None,
    };
    arrivals_ms.into_iter().map(request).collect()
}

/// Prompts share nothing. One in ten is a long document, and the others are short questions.
pub fn documents(options: &LoadOptions, rng: &mut StdRng) -> Vec<Request> {
    let arrivals_ms = poisson_arrivals_ms(options, DOCUMENTS_S, rng);
    let request = |(number, delay_ms)| {
        let (kind, tokens) = match number % 10 {
            3 => (CallKind::Document, DOCUMENT_TOKENS),
            _ => (CallKind::Question, QUESTION_TOKENS),
        };
        Request {
            delay_ms,
            kind,
            prompt: Prompt::default().followed_by(rng.random(), tokens),
            shared_tokens: 0,
            answer_tokens: DOCUMENT_OUTPUT_TOKENS,
            next: None,
        }
    };
    arrivals_ms.into_iter().enumerate().map(request).collect()
}

fn chat_turns(earlier: Prompt, turns: u32, rng: &mut StdRng) -> Request {
    let prompt = earlier.followed_by(rng.random(), CHAT_TURN_TOKENS);
    let next = (turns > 1).then(|| Box::new(chat_turns(prompt.clone(), turns - 1, rng)));
    Request {
        delay_ms: rng.random_range(CHAT_PAUSE_MS..CHAT_PAUSE_MS * 13 / 10),
        kind: CallKind::Ordinary,
        prompt,
        shared_tokens: CHAT_SHARED_TOKENS,
        answer_tokens: CHAT_OUTPUT_TOKENS,
        next,
    }
}

fn poisson_arrivals_ms(options: &LoadOptions, usual_s: u64, rng: &mut StdRng) -> Vec<u64> {
    let per_s = ARRIVALS_PER_REPLICA_PER_S * f64::from(options.replicas);
    let end_s = options.seconds.unwrap_or(usual_s) as f64;
    let mut arrivals_ms = Vec::new();
    let mut at_s = 0.0;
    loop {
        at_s -= (1.0 - rng.random::<f64>()).ln() / per_s;
        if at_s >= end_s {
            return arrivals_ms;
        }
        arrivals_ms.push((1_000.0 * at_s) as u64);
    }
}
