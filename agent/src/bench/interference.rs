//! Measures a prefill that runs while other sequences decode: the new prompt's time to first token, and how long the
//! running answers stall.

use std::time::Instant;

use anyhow::ensure;
use izar_common::chat::{JobEvent, TokenId};
use izar_engine::token_budget;
use serde::Serialize;

use super::driver::{BenchmarkEngineDriver, EosPolicy};

/// The longest prompt of a running answer.
pub const MAX_BENCH_BACKGROUND_PROMPT_TOKENS: usize = 128;

/// Tokens that an answer gets from steps that were planned before the new prompt arrived, plus its first token.
const INTERFERENCE_BENCH_EXTRA_TOKENS: usize = 4;

/// The latency of a new prompt, and the stall that it causes in `streams` running answers.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct PrefillInterference {
    pub streams: usize,
    pub ttft_ms: f64,
    /// The longest time in which no answer got a token.
    pub pause_ms: f64,
}

/// Returns how long the running answers must be to outlast their own prefill and that of a prompt of `prompt_tokens`.
pub fn answer_tokens(streams: usize, prompt_tokens: usize) -> usize {
    let steps = |tokens: usize| tokens.div_ceil(token_budget::MIN_PREFILL_TOKENS);
    (streams - 1) * steps(prompt_tokens.min(MAX_BENCH_BACKGROUND_PROMPT_TOKENS))
        + steps(prompt_tokens)
        + INTERFERENCE_BENCH_EXTRA_TOKENS
}

/// Starts an answer for each of `background_prompts`, and then submits `prompt`.
pub fn measure(
    driver: &mut BenchmarkEngineDriver,
    background_prompts: &[Vec<TokenId>],
    prompt: &[TokenId],
    temperature: f32,
) -> anyhow::Result<PrefillInterference> {
    let max_tokens = answer_tokens(background_prompts.len(), prompt.len());
    let start = |background_prompt: &Vec<TokenId>| {
        driver.submit(
            background_prompt,
            max_tokens,
            temperature,
            EosPolicy::Ignore,
        )
    };
    let answers: Vec<_> = background_prompts.iter().map(start).collect();
    driver.await_first_tokens(&answers)?;

    let started = Instant::now();
    let job = driver.submit(prompt, 1, temperature, EosPolicy::Ignore);
    let mut last_token = started;
    let mut pause_s = 0.0_f64;
    loop {
        let events = driver.next_events()?;
        pause_s = pause_s.max(last_token.elapsed().as_secs_f64());
        last_token = Instant::now();
        if events.iter().any(|(number, _)| *number == job) {
            break;
        }
        let is_token = |(_, event): &(u64, JobEvent)| matches!(event, JobEvent::Tokens { .. });
        ensure!(
            events.iter().all(is_token),
            "a stream ended while it was measured"
        );
    }
    let ttft_s = started.elapsed().as_secs_f64();

    answers.into_iter().for_each(|job| driver.cancel(job));
    driver.wait_until_idle()?;
    Ok(PrefillInterference {
        streams: background_prompts.len(),
        ttft_ms: ttft_s * 1e3,
        pause_ms: pause_s * 1e3,
    })
}
