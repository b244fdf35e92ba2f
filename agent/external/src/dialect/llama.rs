//! llama.cpp's server: `/completion` over a Unix socket.
//!
//! It sends no event for a token that ends inside a character, which is common in Chinese. The next event has
//! the text of all of them, but only the last id, so the others are recovered from that text.

use std::collections::HashMap;
use std::sync::OnceLock;

use anyhow::{Context, ensure};
use izar_common::chat::{Finish, Logprobs, Token};
use izar_common::wire::agent::EngineOptions;
use izar_text::Text;
use izar_text::grammar::export;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Ask, Dialect, Event, Facts, Launch, check, flags, number, unenforced};
use crate::http::{Address, Complaint, Server};

pub struct Llama;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Chunk {
    content: String,
    tokens: Vec<Token>,
    tokens_predicted: usize,
    completion_probabilities: Vec<Score>,
    prompt_progress: Option<Progress>,
    stop_type: Option<String>,
    error: Option<Value>,
}

#[derive(Deserialize)]
struct Score {
    id: Token,
    logprob: f32,
    #[serde(default)]
    top_logprobs: Vec<Score>,
}

#[derive(Deserialize)]
struct Progress {
    total: usize,
    cache: u32,
}

/// The tokens that hold a part of a character, by their bytes.
type Fragments = HashMap<Vec<u8>, Token>;

/// A worker has one model.
static FRAGMENTS: OnceLock<Fragments> = OnceLock::new();

impl Dialect for Llama {
    fn options(&self) -> &'static str {
        "batch-size ubatch-size flash-attn cache-type-k cache-type-v gpu-layers n-cpu-moe split-mode numa mlock no-mmap"
    }

    fn launch(&self, launch: &Launch<'_>, command: &mut Command) -> anyhow::Result<Server> {
        let EngineOptions {
            max_batch,
            threads,
            device,
            ..
        } = launch.engine;
        let socket = launch.private.join("engine.sock");
        let cache = u64::from(launch.context) * u64::from(*max_batch);
        ensure!(
            cache <= i32::MAX as u64,
            "llama.cpp cannot cache {cache} tokens; lower --max-context or --max-batch"
        );
        command
            .arg("--model")
            .arg(launch.model)
            .arg("--host")
            .arg(&socket);
        // `--cache-ram` would move prompts between slots, and so between tenants.
        flags(
            command,
            &format!(
                "--ctx-size {cache} --parallel {max_batch} --threads {threads}
            --cache-ram 0 --offline --no-webui --no-slots --log-verbosity 1"
            ),
        );
        if !device.is_cuda() {
            flags(command, "--device none");
        }
        Ok(Server {
            address: Address::Unix(socket),
            key: None,
        })
    }

    fn oldest(&self) -> Option<&'static str> {
        None
    }

    fn about(&self) -> &'static str {
        "/props"
    }

    fn facts(&self, about: &Value) -> Facts {
        Facts {
            version: about["build_info"].as_str().map(str::to_owned),
            context: number(&about["default_generation_settings"]["n_ctx"]),
            needs_seed: false,
        }
    }

    fn request(&self, ask: &Ask<'_>) -> anyhow::Result<(&'static str, Value)> {
        // It takes images only beside a prompt as text, in which users could write special tokens.
        ensure!(
            ask.job.task.images().is_empty(),
            Complaint::refusal("images need Izar's own engine, vLLM or SGLang".into())
        );
        let sampling = &ask.job.sampling;
        let mut body = ask.with_sampling(json!({
            "model": ask.model,
            "prompt": ask.prompt,
            "stream": true,
            "return_tokens": true,
            "return_progress": true,
            "n_predict": ask.rest(sampling.max_tokens),
            "top_k": sampling.top_k.min(i32::MAX as u32),
            "repeat_penalty": sampling.repetition_penalty,
            "repeat_last_n": -1,
            "samplers": ["penalties", "temperature", "top_k", "min_p", "top_p"],
            "seed": ask.seed(),
            "n_probs": sampling.logprobs.map(|count| count.max(1)),
            // Unless the job gets a slot that its tenant has used last.
            "cache_prompt": false,
        }));
        if let Some(grammar) = &sampling.grammar {
            body["grammar"] = export::gbnf(grammar)
                .map_err(|why| unenforced(grammar, &why))?
                .into();
        }
        Ok(("/completion", body))
    }

    fn event(&self, data: &[u8], seen: usize, text: &Text) -> anyhow::Result<Event> {
        let mut chunk: Chunk = serde_json::from_slice(data)?;
        check(chunk.error)?;
        if let Some(Progress { total, cache }) = chunk.prompt_progress {
            return Ok(Event {
                prompt_tokens: Some(total),
                cached: Some(cache),
                has_advanced: true,
                ..Event::default()
            });
        }
        if let Some(stop) = chunk.stop_type {
            let finish = if stop == "limit" {
                Finish::Length
            } else {
                Finish::Stop
            };
            return Ok(Event {
                finish: Some(finish),
                withheld: chunk.tokens_predicted.saturating_sub(seen) as u32,
                ..Event::default()
            });
        }

        if let [last] = chunk.tokens[..]
            && chunk.tokens_predicted > seen + 1
        {
            let fragments = FRAGMENTS.get_or_init(|| {
                let all =
                    (0..text.vocabulary()).map(|token| (text.token_bytes(token).to_vec(), token));
                all.filter(|(bytes, _)| str::from_utf8(bytes).is_err())
                    .collect()
            });
            let bytes = chunk
                .content
                .as_bytes()
                .strip_suffix(text.token_bytes(last));
            let held = bytes
                .and_then(|bytes| recover(bytes, chunk.tokens_predicted - seen - 1, fragments));
            chunk.tokens.splice(
                ..0,
                held.context("the engine left out the ids of a broken character")?,
            );
        }
        let score = |score: &Score| Logprobs {
            logprob: score.logprob,
            top: score
                .top_logprobs
                .iter()
                .map(|other| (other.id, other.logprob))
                .collect(),
        };
        Ok(Event {
            tokens: chunk.tokens,
            logprobs: chunk.completion_probabilities.iter().map(score).collect(),
            ..Event::default()
        })
    }
}

/// Finds exactly `count` tokens that spell `bytes`.
fn recover(bytes: &[u8], count: usize, fragments: &Fragments) -> Option<Vec<Token>> {
    // One spelling for each length that this many tokens can reach.
    let mut spellings = std::collections::BTreeMap::from([(0, Vec::new())]);
    for _ in 0..count {
        for (start, tokens) in std::mem::take(&mut spellings) {
            for end in start + 1..=bytes.len() {
                if let Some(token) = fragments.get(&bytes[start..end]) {
                    spellings.insert(end, [&tokens[..], &[*token]].concat());
                }
            }
        }
    }
    spellings.remove(&bytes.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn recovered_tokens_have_the_same_number_and_bytes(pieces in prop::collection::vec(prop::collection::vec(128..131u8, 1..4), 1..7)) {
            let fragments = pieces.iter().cloned().zip(0..).collect();
            let tokens = recover(&pieces.concat(), pieces.len(), &fragments).unwrap();
            let spelled: Vec<_> = tokens.iter().map(|token| pieces[*token as usize].clone()).collect();
            prop_assert_eq!((spelled.len(), spelled.concat()), (pieces.len(), pieces.concat()));
            prop_assert_eq!(recover(b"other", 1, &fragments), None);
        }
    }
}
