//! llama.cpp's server: `/completion` over a Unix socket.
//!
//! It sends no event for a token that ends inside a character, which is common in Chinese. The next event has
//! the text of all of them, but only the last id, so the others are recovered from that text.

use std::collections::HashMap;
use std::sync::OnceLock;

use anyhow::{Context, ensure};
use izar_common::chat::{FinishReason, TokenId, TokenLogprobs};
use izar_common::wire::agent::EngineOptions;
use izar_text::ModelTokenizer;
use izar_text::grammar::export;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{
    CompletionEvent, CompletionRequest, EngineDialect, EngineLaunchConfig, EngineProperties,
    add_flags, as_u32, check_error, grammar_refusal,
};
use crate::http::{EngineAddress, EngineApiError, EngineClient};

pub struct LlamaCppDialect;

#[derive(Default, Deserialize)]
#[serde(default)]
struct LlamaStreamChunk {
    content: String,
    tokens: Vec<TokenId>,
    tokens_predicted: usize,
    completion_probabilities: Vec<LlamaTokenLogprob>,
    prompt_progress: Option<LlamaPromptProgress>,
    stop_type: Option<String>,
    error: Option<Value>,
}

#[derive(Deserialize)]
struct LlamaTokenLogprob {
    id: TokenId,
    logprob: f32,
    #[serde(default)]
    top_logprobs: Vec<LlamaTokenLogprob>,
}

#[derive(Deserialize)]
struct LlamaPromptProgress {
    total: usize,
    cache: u32,
    /// Includes the cached tokens.
    #[serde(default)]
    processed: usize,
}

/// The tokens that hold a part of a character, by their bytes.
type PartialUtf8TokenTable = HashMap<Vec<u8>, TokenId>;

/// A worker has one model, so one table is enough.
static PARTIAL_UTF8_TOKEN_TABLE: OnceLock<PartialUtf8TokenTable> = OnceLock::new();

impl EngineDialect for LlamaCppDialect {
    fn default_allowed_flags(&self) -> &'static str {
        "batch-size ubatch-size flash-attn cache-type-k cache-type-v gpu-layers n-cpu-moe split-mode numa mlock no-mmap"
    }

    fn configure_launch(
        &self,
        launch: &EngineLaunchConfig<'_>,
        command: &mut Command,
    ) -> anyhow::Result<EngineClient> {
        let EngineOptions {
            max_batch,
            threads,
            device,
            ..
        } = launch.options;
        let socket = launch.private_folder.join("engine.sock");
        let cache_tokens = u64::from(launch.max_context) * u64::from(*max_batch);
        ensure!(
            cache_tokens <= i32::MAX as u64,
            "llama.cpp cannot cache {cache_tokens} tokens; lower --max-context or --max-batch"
        );
        command
            .arg("--model")
            .arg(launch.model_path)
            .arg("--host")
            .arg(&socket);
        // `--cache-ram` would move prompts between slots, and so between tenants.
        add_flags(
            command,
            &format!(
                "--ctx-size {cache_tokens} --parallel {max_batch} --threads {threads}
            --cache-ram 0 --offline --no-webui --no-slots --log-verbosity 1"
            ),
        );
        if !device.is_cuda() {
            add_flags(command, "--device none");
        }
        Ok(EngineClient::new(EngineAddress::Unix(socket), None))
    }

    fn min_version(&self) -> Option<&'static str> {
        None
    }

    fn description_path(&self) -> &'static str {
        "/props"
    }

    fn parse_properties(&self, description: &Value) -> EngineProperties {
        EngineProperties {
            version: description["build_info"].as_str().map(str::to_owned),
            max_context: as_u32(&description["default_generation_settings"]["n_ctx"]),
            needs_seed: false,
        }
    }

    fn build_request(
        &self,
        request: &CompletionRequest<'_>,
    ) -> anyhow::Result<(&'static str, Value)> {
        // It takes images only beside a prompt as text, in which users could write special tokens.
        ensure!(
            request.job.task.images().is_empty(),
            EngineApiError::refusal("images need Izar's own engine, vLLM or SGLang".into())
        );
        let sampling = &request.job.sampling;
        let mut body = request.with_sampling(json!({
            "model": request.model_name,
            "prompt": request.prompt,
            "stream": true,
            "return_tokens": true,
            "return_progress": true,
            "n_predict": request.remaining_tokens(sampling.max_tokens),
            "top_k": sampling.top_k.min(i32::MAX as u32),
            "repeat_penalty": sampling.repetition_penalty,
            "repeat_last_n": -1,
            "samplers": ["penalties", "temperature", "top_k", "min_p", "top_p"],
            "seed": request.seed(),
            "n_probs": sampling.logprobs.map(|count| count.max(1)),
            // Overridden if the job gets a slot that its tenant has used last.
            "cache_prompt": false,
        }));
        if let Some(grammar) = &sampling.grammar {
            body["grammar"] = export::gbnf(grammar)
                .map_err(|why| grammar_refusal(grammar, &why))?
                .into();
        }
        Ok(("/completion", body))
    }

    fn parse_event(
        &self,
        data: &[u8],
        received_tokens: usize,
        tokenizer: &ModelTokenizer,
    ) -> anyhow::Result<CompletionEvent> {
        let mut chunk: LlamaStreamChunk = serde_json::from_slice(data)?;
        check_error(chunk.error)?;
        if let Some(LlamaPromptProgress {
            total,
            cache,
            processed,
        }) = chunk.prompt_progress
        {
            return Ok(CompletionEvent {
                prompt_tokens: Some(total),
                cached_tokens: Some(cache),
                unread_tokens: Some(total.saturating_sub(processed) as u32),
                ..CompletionEvent::default()
            });
        }
        if let Some(stop) = chunk.stop_type {
            let finish = if stop == "limit" {
                FinishReason::Length
            } else {
                FinishReason::Stop
            };
            return Ok(CompletionEvent {
                finish: Some(finish),
                withheld_tokens: chunk.tokens_predicted.saturating_sub(received_tokens) as u32,
                ..CompletionEvent::default()
            });
        }

        if let [last] = chunk.tokens[..]
            && chunk.tokens_predicted > received_tokens + 1
        {
            let fragments = PARTIAL_UTF8_TOKEN_TABLE.get_or_init(|| {
                let all = (0..tokenizer.vocab_size())
                    .map(|token| (tokenizer.token_bytes(token).to_vec(), token));
                all.filter(|(bytes, _)| str::from_utf8(bytes).is_err())
                    .collect()
            });
            let bytes = chunk
                .content
                .as_bytes()
                .strip_suffix(tokenizer.token_bytes(last));
            let omitted_tokens = bytes.and_then(|bytes| {
                recover_tokens(
                    bytes,
                    chunk.tokens_predicted - received_tokens - 1,
                    fragments,
                )
            });
            chunk.tokens.splice(
                ..0,
                omitted_tokens.context("the engine left out the ids of a broken character")?,
            );
        }
        let score = |score: &LlamaTokenLogprob| TokenLogprobs {
            logprob: score.logprob,
            top: score
                .top_logprobs
                .iter()
                .map(|other| (other.id, other.logprob))
                .collect(),
        };
        Ok(CompletionEvent {
            tokens: chunk.tokens,
            logprobs: chunk.completion_probabilities.iter().map(score).collect(),
            ..CompletionEvent::default()
        })
    }
}

/// Finds exactly `count` tokens that spell `bytes`.
fn recover_tokens(
    bytes: &[u8],
    count: usize,
    fragments: &PartialUtf8TokenTable,
) -> Option<Vec<TokenId>> {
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
            let tokens = recover_tokens(&pieces.concat(), pieces.len(), &fragments).unwrap();
            let spelled: Vec<_> = tokens.iter().map(|token| pieces[*token as usize].clone()).collect();
            prop_assert_eq!((spelled.len(), spelled.concat()), (pieces.len(), pieces.concat()));
            prop_assert_eq!(recover_tokens(b"other", 1, &fragments), None);
        }
    }
}
