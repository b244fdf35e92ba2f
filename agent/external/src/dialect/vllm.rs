//! vLLM and its forks: `/v1/completions` over a Unix socket.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use izar_common::chat::{Finish, Grammar, Logprobs, Token};
use izar_common::wire::agent::EngineOptions;
use izar_text::Text;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Ask, Dialect, Event, Launch, check, flags};
use crate::http::{Address, Server};

pub struct Vllm;

#[derive(Deserialize)]
struct Chunk {
    #[serde(default)]
    choices: Vec<Choice>,
    #[serde(default)]
    usage: Value,
    error: Option<Value>,
}

#[derive(Deserialize)]
struct Choice {
    token_ids: Option<Vec<Token>>,
    logprobs: Option<Scores>,
    finish_reason: Option<String>,
}

#[derive(Default, Deserialize)]
struct Scores {
    token_logprobs: Vec<f32>,
    top_logprobs: Vec<BTreeMap<String, f32>>,
}

impl Dialect for Vllm {
    fn options(&self) -> &'static str {
        "gpu-memory-utilization dtype quantization kv-cache-dtype kv-cache-memory-bytes block-size
         max-num-batched-tokens cpu-offload-gb attention-backend spec-method spec-tokens enforce-eager
         no-enable-prefix-caching enable-expert-parallel disable-custom-all-reduce language-model-only"
    }

    fn launch(&self, launch: &Launch<'_>, command: &mut Command) -> anyhow::Result<Server> {
        let Launch {
            context, engine, ..
        } = launch;
        let EngineOptions {
            max_batch, split, ..
        } = engine;
        let socket = launch.private.join("engine.sock");
        command.arg(launch.model).arg("--uds").arg(&socket);
        command.env("VLLM_NO_USAGE_STATS", "1");
        command.env("VLLM_HOST_IP", &launch.address);
        command.env("VLLM_RPC_BASE_PATH", launch.private);
        flags(
            command,
            &format!(
                r#"--served-model-name model --max-model-len {context} --max-num-seqs {max_batch}
            --tensor-parallel-size {split} --scheduling-policy priority --generation-config vllm
            --structured-outputs-config {{"backend":"guidance"}}
            --enable-prompt-tokens-details --disable-uvicorn-access-log"#
            ),
        );
        if let Some(group) = engine.group() {
            flags(
                command,
                &format!(
                    "--distributed-executor-backend mp --nnodes {0} --pipeline-parallel-size {0}
                --node-rank {1} --master-addr {2} --master-port {3}",
                    engine.nodes(),
                    group.rank,
                    group.head.ip(),
                    group.head.port() + 1
                ),
            );
            command.args((group.rank > 0).then_some("--headless"));
        }
        Ok(Server {
            address: Address::Unix(socket),
            key: None,
        })
    }

    fn request(&self, ask: &Ask<'_>) -> anyhow::Result<(&'static str, Value)> {
        let sampling = &ask.job.sampling;
        let structure = match &sampling.grammar {
            None => Value::Null,
            Some(Grammar::JsonObject) if !ask.is_ours => json!({ "json_object": true }),
            Some(Grammar::JsonSchema(schema)) if !ask.is_ours => json!({ "json": schema }),
            Some(grammar) => json!({ "grammar": ask.spell(grammar)? }),
        };
        let body = json!({
            "model": ask.model,
            "prompt": ask.prompt(),
            "stream": true,
            "stream_options": { "include_usage": true },
            "return_token_ids": true,
            "return_tokens_as_token_ids": true,
            "max_tokens": ask.rest(sampling.max_tokens),
            "min_tokens": ask.rest(sampling.min_tokens),
            "top_k": sampling.top_k,
            "repetition_penalty": sampling.repetition_penalty,
            "seed": ask.seed(),
            "stop_token_ids": ask.ends,
            "allowed_token_ids": Some(&sampling.allowed_tokens).filter(|tokens| !tokens.is_empty()),
            "logprobs": sampling.logprobs,
            "structured_outputs": structure,
            "priority": ask.priority(),
            "cache_salt": ask.salt(),
        });
        Ok(("/v1/completions", ask.with_sampling(body)))
    }

    fn event(&self, data: &[u8], _: usize, _: &Text) -> anyhow::Result<Event> {
        let mut chunk: Chunk = serde_json::from_slice(data)?;
        check(chunk.error)?;
        let Some(choice) = chunk.choices.pop() else {
            let cached = chunk.usage["prompt_tokens_details"]["cached_tokens"].as_u64();
            return Ok(Event {
                cached: cached.map(|tokens| tokens as u32),
                ..Event::default()
            });
        };
        let scores = choice.logprobs.unwrap_or_default();
        let id = |(name, logprob): (String, f32)| {
            Some((name.strip_prefix("token_id:")?.parse().ok()?, logprob))
        };
        let logprobs =
            std::iter::zip(scores.token_logprobs, scores.top_logprobs).map(|(logprob, top)| {
                Logprobs {
                    logprob,
                    top: top.into_iter().filter_map(id).collect(),
                }
            });
        Ok(Event {
            tokens: choice
                .token_ids
                .context("this vLLM does not know return_token_ids; upgrade it")?,
            logprobs: logprobs.collect(),
            finish: match choice.finish_reason.as_deref() {
                None => None,
                Some("stop") => Some(Finish::Stop),
                Some("length") => Some(Finish::Length),
                Some(other) => bail!("the engine ended the answer with `{other:.20}`"),
            },
            ..Event::default()
        })
    }
}
