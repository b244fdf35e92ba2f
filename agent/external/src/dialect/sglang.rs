//! SGLang: `/generate`. It has no Unix socket, so it listens on loopback, behind a key that is new at each start.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use anyhow::Context;
use izar_common::chat::{FinishReason, OutputGrammar, TokenId, TokenLogprobs};
use izar_common::id::Hash;
use izar_common::wire::agent::EngineOptions;
use izar_text::ModelTokenizer;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{
    CompletionEvent, CompletionRequest, EngineDialect, EngineLaunchConfig, EngineProperties,
    add_flags, as_u32, check_error, without_nulls,
};
use crate::http::{EngineAddress, EngineApiError, EngineClient};

/// The tokens that SGLang keeps free after its longest prompt.
const SGLANG_RESERVED_TOKENS: u32 = 6;

pub struct SglangDialect;

#[derive(Default, Deserialize)]
#[serde(default)]
struct SglangStreamChunk {
    output_ids: Vec<TokenId>,
    meta_info: SglangChunkMetadata,
    error: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SglangChunkMetadata {
    finish_reason: Value,
    prompt_tokens: Option<usize>,
    completion_tokens: usize,
    cached_tokens: Option<u32>,
    output_token_logprobs: Vec<SglangTokenLogprob>,
    output_top_logprobs: Vec<Vec<SglangTokenLogprob>>,
}

/// A log-probability, its token and that token's text.
type SglangTokenLogprob = (f32, TokenId, Value);

impl EngineDialect for SglangDialect {
    fn default_allowed_flags(&self) -> &'static str {
        "mem-fraction-static dtype quantization kv-cache-dtype page-size chunked-prefill-size max-total-tokens
         attention-backend ep-size cpu-offload-gb speculative-algorithm speculative-num-steps
         disable-radix-cache disable-custom-all-reduce enable-torch-compile enable-deterministic-inference
         enable-hierarchical-cache hicache-size hicache-write-policy
         kt-num-gpu-experts kt-method kt-cpuinfer kt-threadpool-count kt-max-deferred-experts-per-token"
    }

    fn configure_launch(
        &self,
        launch: &EngineLaunchConfig<'_>,
        command: &mut Command,
    ) -> anyhow::Result<EngineClient> {
        let EngineLaunchConfig {
            max_context,
            options,
            ..
        } = launch;
        let EngineOptions {
            max_batch, split, ..
        } = options;
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        // In a file, because every user can read a command line.
        let key = Hash(rand::random()).to_string();
        let file = launch.private_folder.join("key.yaml");
        std::fs::write(&file, format!("api-key: \"{key}\"\n"))?;

        command
            .arg("--model-path")
            .arg(launch.model_path)
            .arg("--config")
            .arg(file);
        command.env("SGLANG_HOST_IP", &launch.address);
        command.env("SGLANG_RETURN_ORIGINAL_LOGPROB", "1");
        add_flags(command, &format!(
            "--served-model-name model --host 127.0.0.1 --port {} --tp-size {}
            --context-length {max_context} --max-running-requests {max_batch}
            --enable-priority-scheduling --schedule-low-priority-values-first --grammar-backend llguidance
            --sampling-defaults openai --incremental-streaming-output --enable-metrics --log-level-http warning",
            address.port(), split * options.nodes()
        ));
        let mut external = options.external.iter();
        if external.any(|external| external.options.contains_key("kt-num-gpu-experts")) {
            // Without it, the other flags for experts on the CPU have no effect.
            command.arg("--kt-weight-path").arg(launch.model_path);
        }
        if let Some(group) = options.group() {
            let head = SocketAddr::new(group.head.ip(), group.head.port() + 1);
            add_flags(
                command,
                &format!(
                    "--nnodes {} --node-rank {} --dist-init-addr {head}",
                    options.nodes(),
                    group.rank
                ),
            );
        }
        Ok(EngineClient::new(EngineAddress::Tcp(address), Some(key)))
    }

    /// Older ones ignore `cache_salt`, and so would share cached prompts between tenants.
    fn min_version(&self) -> Option<&'static str> {
        Some("0.5.18")
    }

    fn description_path(&self) -> &'static str {
        "/server_info"
    }

    fn parse_properties(&self, description: &Value) -> EngineProperties {
        let count = |name: &str| as_u32(&description[name]).unwrap_or(0);
        // Releases that state `max_req_len` have already subtracted the space for draft tokens.
        let draft_tokens = if description["max_req_len"].is_null() {
            count("speculative_eagle_topk")
                .saturating_mul(count("speculative_num_steps"))
                .max(count("speculative_num_draft_tokens"))
        } else {
            0
        };
        let longest_prompt = as_u32(&description["max_req_input_len"]);
        EngineProperties {
            version: description["version"].as_str().map(str::to_owned),
            max_context: longest_prompt.map(|tokens| {
                tokens
                    .saturating_add(SGLANG_RESERVED_TOKENS)
                    .saturating_sub(draft_tokens)
            }),
            needs_seed: description["enable_deterministic_inference"] == true,
        }
    }

    fn build_request(
        &self,
        request: &CompletionRequest<'_>,
    ) -> anyhow::Result<(&'static str, Value)> {
        let sampling = &request.job.sampling;
        let mut parameters = request.with_sampling(json!({
            "max_new_tokens": request.remaining_tokens(sampling.max_tokens),
            "min_new_tokens": request.remaining_tokens(sampling.min_tokens),
            "top_k": if sampling.top_k == 0 { -1 } else { i64::from(sampling.top_k) },
            "repetition_penalty": sampling.repetition_penalty,
            "sampling_seed": request.seed(),
            "stop_token_ids": request.stop_tokens,
        }));
        match &sampling.grammar {
            None => {}
            Some(OutputGrammar::JsonObject) if !request.is_managed => {
                parameters["json_schema"] = r#"{"type":"object"}"#.into()
            }
            Some(OutputGrammar::JsonSchema(schema)) if !request.is_managed => {
                parameters["json_schema"] = json!(schema)
            }
            Some(grammar) => parameters["ebnf"] = request.grammar_text(grammar)?.into(),
        }
        let body = json!({
            "input_ids": request.prompt,
            "image_data": request.image_urls(),
            "sampling_params": parameters,
            "stream": true,
            "return_logprob": sampling.logprobs.is_some(),
            "top_logprobs_num": sampling.logprobs,
            "priority": request.priority(),
            "cache_salt": request.cache_salt(),
        });
        Ok(("/generate", without_nulls(body)))
    }

    fn parse_event(
        &self,
        data: &[u8],
        received_tokens: usize,
        _: &ModelTokenizer,
    ) -> anyhow::Result<CompletionEvent> {
        let SglangStreamChunk {
            output_ids,
            meta_info: meta,
            error,
        } = serde_json::from_slice(data)?;
        check_error(error)?;
        let finish = match meta.finish_reason["type"].as_str() {
            None => None,
            Some("stop") => Some(FinishReason::Stop),
            Some("length") => Some(FinishReason::Length),
            Some(_) => return Err(EngineApiError::new(None, &meta.finish_reason).into()),
        };
        // Without Izar's flags, every event repeats the answer so far.
        let new_tokens = meta.completion_tokens.saturating_sub(received_tokens);
        let mut tops = last_n(&meta.output_top_logprobs, new_tokens)
            .unwrap_or_default()
            .iter();
        let score = |(logprob, ..): &SglangTokenLogprob| TokenLogprobs {
            logprob: *logprob,
            top: tops
                .next()
                .into_iter()
                .flatten()
                .map(|(logprob, token, _)| (*token, *logprob))
                .collect(),
        };
        Ok(CompletionEvent {
            tokens: last_n(&output_ids, new_tokens)
                .context("the engine left out token ids")?
                .to_vec(),
            logprobs: last_n(&meta.output_token_logprobs, new_tokens)
                .unwrap_or_default()
                .iter()
                .map(score)
                .collect(),
            finish,
            prompt_tokens: meta.prompt_tokens,
            cached_tokens: meta.cached_tokens,
            ..CompletionEvent::default()
        })
    }
}

fn last_n<T>(list: &[T], count: usize) -> Option<&[T]> {
    list.get(list.len().checked_sub(count)?..)
}
