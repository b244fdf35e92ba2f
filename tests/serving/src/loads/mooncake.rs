//! Reads a trace in Mooncake's format: one JSON object for each request, on a line of its own. Follows `mooncake.py`
//! and `loads.py` in `tests/bench/routing`.
//!
//! ```text
//! {"timestamp": 3000, "input_length": 700, "output_length": 52, "hash_ids": [0, 46]}
//! ```
//! `timestamp` is in milliseconds from the start. Each of `hash_ids` stands for 512 tokens, and equal ids for equal
//! tokens.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Map, Value};

use super::{LoadOptions, Prompt, Request};
use crate::clients::CallKind;
use crate::engine::CONTEXT_TOKENS;

const TOKENS_PER_ID: u32 = 512;

/// Mooncake's times are rounded to this, so the requests of one time are spread over it.
const RESOLUTION_MS: u64 = 3_000;

/// One simulated token of an answer stands for ten of the trace.
const TOKENS_PER_STEP: u32 = 10;
const MAX_STEPS: u32 = 100;

/// A day. Times since 1970 would never be reached.
const MAX_TIMESTAMP_MS: u32 = 86_400_000;

pub fn requests(options: &LoadOptions, rng: &mut StdRng) -> Result<Vec<Request>> {
    let path = options
        .trace
        .as_ref()
        .context("--load trace needs --trace FILE")?;
    let name = path.display();
    let bytes = std::fs::read(path).with_context(|| format!("cannot read the trace {name}"))?;
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);

    let mut requests = Vec::new();
    for (line, number) in bytes.split(|byte| *byte == b'\n').zip(1..) {
        if line.trim_ascii().is_empty() {
            continue;
        }
        let mut request = parse_line(line).with_context(|| format!("{name}, line {number}"))?;
        if (options.seconds).is_none_or(|seconds| request.delay_ms < 1_000 * seconds) {
            request.delay_ms += rng.random_range(0..RESOLUTION_MS);
            requests.push(request);
        }
    }
    ensure!(
        !requests.is_empty(),
        "the trace {name} has no requests to send"
    );
    Ok(requests)
}

fn parse_line(line: &[u8]) -> Result<Request> {
    let fields: Map<String, Value> =
        serde_json::from_slice(line).context("expected one JSON object in UTF-8")?;
    let timestamp_ms = number(&fields, "timestamp", 0..=MAX_TIMESTAMP_MS)?;
    let input_tokens = number(&fields, "input_length", 1..=CONTEXT_TOKENS)?;
    let output_tokens = number(&fields, "output_length", 0..=u32::MAX)?;
    let ids = hash_ids(&fields).context("`hash_ids` must be a list of integers")?;
    // Surplus ids mean that the trace has shorter blocks.
    ensure!(
        ids.len() == input_tokens.div_ceil(TOKENS_PER_ID) as usize,
        "`hash_ids` needs an id for every {TOKENS_PER_ID} of the {input_tokens} tokens, but has {}",
        ids.len()
    );

    let mut prompt = Prompt::default();
    let starts = (0..input_tokens).step_by(TOKENS_PER_ID as usize);
    for (id, start) in ids.into_iter().zip(starts) {
        prompt = prompt.followed_by(id, TOKENS_PER_ID.min(input_tokens - start));
    }
    Ok(Request {
        delay_ms: timestamp_ms.into(),
        kind: CallKind::Ordinary,
        prompt,
        shared_tokens: 0,
        answer_tokens: (1 + output_tokens / TOKENS_PER_STEP).min(MAX_STEPS),
        next: None,
    })
}

fn number(fields: &Map<String, Value>, name: &str, range: RangeInclusive<u32>) -> Result<u32> {
    let value = fields
        .get(name)
        .with_context(|| format!("`{name}` is missing"))?;
    let (least, most) = range.into_inner();
    let number = (value.as_f64())
        .filter(|number| (f64::from(least)..=f64::from(most)).contains(number))
        .with_context(|| format!("`{name}` must be a number from {least} to {most}"))?;
    Ok(number as u32)
}

fn hash_ids(fields: &Map<String, Value>) -> Option<Vec<u64>> {
    let to_id = |value: &Value| value.as_u64().or(value.as_i64().map(|id| id as u64));
    fields
        .get("hash_ids")?
        .as_array()?
        .iter()
        .map(to_id)
        .collect()
}
