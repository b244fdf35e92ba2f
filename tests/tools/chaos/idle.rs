//! Measures how long an idle worker needs to read a stream's own tokens. A moved stream's pause is
//! reported as a multiple of that time.
//!
//! The prompts are random tokens, so the prefix cache cannot shorten them. Each kind of request is
//! timed without its answer and with all of it. Its contexts are short, so the time in between is
//! nearly linear.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use izar_tests::client::Client;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::kinds::Kind;

/// Each length is timed this often and the median counts, so that one outlier changes nothing.
const ATTEMPTS: usize = 3;

/// How long an idle worker reads the tokens of one kind of request.
pub struct IdleRead {
    pub prompt: Duration,
    pub prompt_and_answer: Duration,
}

impl IdleRead {
    /// The time for the prompt and a share of the answer, from 0 to 1.
    pub fn at(&self, share: f64) -> Duration {
        self.prompt.mul_f64(1.0 - share) + self.prompt_and_answer.mul_f64(share)
    }
}

/// Returns the times of each kind, by its name. The cluster must be idle.
pub fn measure(
    client: &Client,
    model: &str,
    kinds: &[Kind],
    seed: u64,
) -> Result<HashMap<&'static str, IdleRead>> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut median = |tokens: u64| -> Result<Duration> {
        let mut times = Vec::new();
        for _ in 0..ATTEMPTS {
            let prompt: Vec<u32> = (0..tokens).map(|_| random.random_range(20..256)).collect();
            let time = time_first_token(client, model, &prompt);
            times.push(time.context("time a prompt on an idle worker")?);
        }
        times.sort();
        Ok(times[ATTEMPTS / 2])
    };

    let mut reads = HashMap::new();
    for kind in kinds {
        let prompt_tokens = token_count(kind, "prompt_tokens")?;
        let answer_tokens = token_count(kind, "completion_tokens")?;
        let read = IdleRead {
            prompt: median(prompt_tokens)?,
            prompt_and_answer: median(prompt_tokens + answer_tokens)?,
        };
        reads.insert(kind.name, read);
    }
    Ok(reads)
}

/// A field of the undisturbed answer's usage, which its last event carries.
fn token_count(kind: &Kind, field: &str) -> Result<u64> {
    let missing = || format!("{}: the undisturbed answer has no {field}", kind.name);
    let last = kind.expected.last().with_context(missing)?;
    let event: Value = serde_json::from_str(&last.said)?;
    event["usage"][field].as_u64().with_context(missing)
}

fn time_first_token(client: &Client, model: &str, prompt: &[u32]) -> Result<Duration> {
    let body = json!({
        "model": model, "prompt": prompt, "max_tokens": 1, "temperature": 0,
        "stream": true, "stream_options": { "include_usage": true },
    });
    let sent = Instant::now();
    let mut answer = client.stream("/v1/completions", &body)?;
    let status = answer.status;
    if status != 200 {
        bail!("status {status}: {}", answer.finish()?.text());
    }
    // Unlike a chat, a completion has no event before its first token.
    let first = answer.event()?.unwrap_or_default();
    let time = sent.elapsed();

    let usage = answer.transcript()?.usage;
    let usage = usage.with_context(|| format!("no usage follows the event {first}"))?;
    let cached = &usage["prompt_tokens_details"]["cached_tokens"];
    // Different prompts may share their first token or two.
    ensure!(
        cached.as_u64().is_some_and(|tokens| tokens <= 2),
        "{cached} tokens came from the prefix cache"
    );
    Ok(time)
}
