//! Measures a prompt that arrives while answers are running: how long it waits for its first token, and how
//! long the answers pause.

use std::time::Instant;

use anyhow::ensure;
use izar_common::chat::{JobEvent, Token};
use izar_engine::pace;
use serde::Serialize;

use super::drive::{Drive, Ends};

/// The most prompt tokens of each running answer.
pub const ANSWER_PROMPT: usize = 128;

/// Tokens that an answer gets from steps that were planned before a prompt arrived, and its first.
const SPARE_TOKENS: usize = 4;

/// A prompt beside a number of running answers.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Beside {
    pub streams: usize,
    pub ttft_ms: f64,
    /// The longest time in which no answer got a token.
    pub pause_ms: f64,
}

/// The length of answers that outlast their own start and a prompt of this length.
pub fn answer_tokens(streams: usize, prompt: usize) -> usize {
    let steps = |tokens: usize| tokens.div_ceil(pace::LEAST);
    (streams - 1) * steps(prompt.min(ANSWER_PROMPT)) + steps(prompt) + SPARE_TOKENS
}

/// Starts an answer for each of `others`, and then submits `prompt`.
pub fn measure(
    drive: &mut Drive,
    others: &[Vec<Token>],
    prompt: &[Token],
    temperature: f32,
) -> anyhow::Result<Beside> {
    let length = answer_tokens(others.len(), prompt.len());
    let start = |own: &Vec<Token>| drive.submit(own, length, temperature, Ends::Ignored);
    let answers: Vec<_> = others.iter().map(start).collect();
    drive.await_first_tokens(&answers)?;

    let begun = Instant::now();
    let job = drive.submit(prompt, 1, temperature, Ends::Ignored);
    let (mut last_token, mut pause_s) = (begun, 0.0_f64);
    loop {
        let events = drive.events()?;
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
    let ttft_s = begun.elapsed().as_secs_f64();

    answers.into_iter().for_each(|job| drive.cancel(job));
    drive.settle()?;
    Ok(Beside {
        streams: others.len(),
        ttft_ms: ttft_s * 1e3,
        pause_ms: pause_s * 1e3,
    })
}
