//! vLLM and its forks: `/v1/completions` over a Unix socket, or [`VLLM_IMAGE_INPUT_ROUTE`].

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use izar_common::chat::{FinishReason, OutputGrammar, TokenId, TokenLogprobs};
use izar_common::wire::agent::EngineOptions;
use izar_text::ModelTokenizer;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{
    CompletionEvent, CompletionRequest, EngineDialect, EngineLaunchConfig, EngineProperties,
    VLLM_IMAGE_INPUT_FLAG, add_flags, as_u32, check_error, without_nulls,
};
use crate::http::{EngineAddress, EngineClient};

/// The only route that takes images beside token ids. It needs [`VLLM_IMAGE_INPUT_FLAG`].
const VLLM_IMAGE_INPUT_ROUTE: &str = "/inference/v1/generate";

pub struct VllmDialect;

#[derive(Deserialize)]
struct VllmStreamChunk {
    #[serde(default)]
    choices: Vec<VllmStreamChoice>,
    #[serde(default)]
    usage: Value,
    error: Option<Value>,
}

#[derive(Deserialize)]
struct VllmStreamChoice {
    prompt_token_ids: Option<Vec<IgnoredAny>>,
    token_ids: Option<Vec<TokenId>>,
    logprobs: Option<VllmLogprobs>,
    finish_reason: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct VllmLogprobs {
    /// Both are null for the first token of a prompt.
    token_logprobs: Vec<Option<f32>>,
    top_logprobs: Vec<Option<BTreeMap<String, f32>>>,
    /// What [`VLLM_IMAGE_INPUT_ROUTE`] returns instead.
    content: Vec<VllmTokenLogprob>,
}

#[derive(Deserialize)]
struct VllmTokenLogprob {
    token_id: TokenId,
    logprob: f32,
    #[serde(default)]
    top_logprobs: Vec<VllmTokenLogprob>,
}

impl EngineDialect for VllmDialect {
    fn default_allowed_flags(&self) -> &'static str {
        "gpu-memory-utilization dtype quantization kv-cache-dtype kv-cache-memory-bytes block-size
         max-num-batched-tokens cpu-offload-gb kv-offloading-size attention-backend spec-method spec-tokens enforce-eager
         no-enable-prefix-caching enable-expert-parallel disable-custom-all-reduce language-model-only"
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
        let socket = launch.private_folder.join("engine.sock");
        command.arg(launch.model_path).arg("--uds").arg(&socket);
        command.env("VLLM_NO_USAGE_STATS", "1");
        command.env("VLLM_HOST_IP", &launch.address);
        command.env("VLLM_RPC_BASE_PATH", launch.private_folder);
        add_flags(
            command,
            &format!(
                r#"--served-model-name model --max-model-len {max_context} --max-num-seqs {max_batch}
            --tensor-parallel-size {split} --scheduling-policy priority --generation-config vllm
            --structured-outputs-config {{"backend":"guidance","enable_in_reasoning":true}}
            --enable-prompt-tokens-details --disable-uvicorn-access-log"#
            ),
        );
        command.args(launch.needs_image_flag.then_some(VLLM_IMAGE_INPUT_FLAG));
        if let Some(group) = options.group() {
            add_flags(
                command,
                &format!(
                    "--distributed-executor-backend mp --nnodes {0} --pipeline-parallel-size {0}
                --node-rank {1} --master-addr {2} --master-port {3}",
                    options.nodes(),
                    group.rank,
                    group.head.ip(),
                    group.head.port() + 1
                ),
            );
            command.args((group.rank > 0).then_some("--headless"));
        }
        Ok(EngineClient::new(EngineAddress::Unix(socket), None))
    }

    /// The newest package for Ascend GPUs needs this one.
    fn min_version(&self) -> Option<&'static str> {
        Some("0.23.0")
    }

    fn description_path(&self) -> &'static str {
        "/version"
    }

    fn parse_properties(&self, description: &Value) -> EngineProperties {
        EngineProperties {
            version: description["version"].as_str().map(str::to_owned),
            ..EngineProperties::default()
        }
    }

    fn build_request(
        &self,
        request: &CompletionRequest<'_>,
    ) -> anyhow::Result<(&'static str, Value)> {
        let sampling = &request.job.sampling;
        let structured_outputs = match &sampling.grammar {
            None => Value::Null,
            Some(OutputGrammar::JsonObject) if !request.is_managed => {
                json!({ "json_object": true })
            }
            Some(OutputGrammar::JsonSchema(schema)) if !request.is_managed => {
                json!({ "json": schema })
            }
            Some(grammar) => json!({ "grammar": request.grammar_text(grammar)? }),
        };
        let mut parameters = request.with_sampling(json!({
            "max_tokens": request.remaining_tokens(sampling.max_tokens),
            "min_tokens": request.remaining_tokens(sampling.min_tokens),
            "top_k": sampling.top_k,
            "repetition_penalty": sampling.repetition_penalty,
            "seed": request.seed(),
            "stop_token_ids": request.stop_tokens,
            "allowed_token_ids": Some(&sampling.allowed_tokens).filter(|tokens| !tokens.is_empty()),
            "logprobs": sampling.logprobs,
            "echo": request.wants_prompt_logprobs.then_some(true),
            "structured_outputs": structured_outputs,
        }));
        let path;
        let mut body = match request.image_urls() {
            None => {
                path = "/v1/completions";
                parameters["prompt"] = json!(request.prompt);
                parameters["return_token_ids"] = true.into();
                parameters["return_tokens_as_token_ids"] = true.into();
                parameters
            }
            Some(urls) => {
                path = VLLM_IMAGE_INPUT_ROUTE;
                let part = |url| json!({ "type": "image_url", "url": url });
                let parts: Vec<Value> = urls.into_iter().map(part).collect();
                json!({ "token_ids": request.prompt, "content_parts": parts, "sampling_params": parameters })
            }
        };
        body["model"] = request.model_name.into();
        body["stream"] = true.into();
        body["stream_options"] = json!({ "include_usage": true });
        if path == VLLM_IMAGE_INPUT_ROUTE {
            // Otherwise the prompt's length would be known only after the last token.
            body["stream_options"]["continuous_usage_stats"] = true.into();
        }
        body["priority"] = request.priority().into();
        body["cache_salt"] = request.cache_salt().into();
        Ok((path, without_nulls(body)))
    }

    fn parse_event(
        &self,
        data: &[u8],
        _: usize,
        _: &ModelTokenizer,
    ) -> anyhow::Result<CompletionEvent> {
        let mut chunk: VllmStreamChunk = serde_json::from_slice(data)?;
        check_error(chunk.error)?;
        let prompt_tokens = as_u32(&chunk.usage["prompt_tokens"]).map(|tokens| tokens as usize);
        let Some(choice) = chunk.choices.pop() else {
            return Ok(CompletionEvent {
                prompt_tokens,
                cached_tokens: as_u32(&chunk.usage["prompt_tokens_details"]["cached_tokens"]),
                ..CompletionEvent::default()
            });
        };
        let scores = choice.logprobs.unwrap_or_default();
        let parse_alternative = |(name, logprob): (String, f32)| {
            Some((name.strip_prefix("token_id:")?.parse().ok()?, logprob))
        };
        let logprobs = std::iter::zip(scores.token_logprobs, scores.top_logprobs).filter_map(
            |(logprob, top)| {
                Some(TokenLogprobs {
                    logprob: logprob?,
                    top: top?.into_iter().filter_map(parse_alternative).collect(),
                })
            },
        );
        Ok(CompletionEvent {
            tokens: choice
                .token_ids
                .context("this vLLM does not know return_token_ids; upgrade it")?,
            prompt_tokens: prompt_tokens.or(choice.prompt_token_ids.map(|ids| ids.len())),
            logprobs: logprobs
                .chain(scores.content.into_iter().map(TokenLogprobs::from))
                .collect(),
            finish: match choice.finish_reason.as_deref() {
                None => None,
                Some("stop") => Some(FinishReason::Stop),
                Some("length") => Some(FinishReason::Length),
                Some(other) => bail!("the engine ended the answer with `{other:.20}`"),
            },
            ..CompletionEvent::default()
        })
    }
}

impl From<VllmTokenLogprob> for TokenLogprobs {
    fn from(score: VllmTokenLogprob) -> Self {
        // The sampled token comes first, and again at its rank.
        let top = score.top_logprobs.iter().map(|s| (s.token_id, s.logprob));
        Self {
            logprob: score.logprob,
            top: BTreeMap::from_iter(top).into_iter().collect(),
        }
    }
}
