//! vLLM and its forks: `/v1/completions` over a Unix socket, or [`WITH_IMAGES`].

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use izar_common::chat::{Finish, Grammar, Logprobs, Token};
use izar_common::wire::agent::EngineOptions;
use izar_text::Text;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Ask, Dialect, Event, Facts, IMAGE_FLAG, Launch, check, flags, number, without_nulls};
use crate::http::{Address, Server};

/// The only route that takes images beside token ids. It needs [`IMAGE_FLAG`].
const WITH_IMAGES: &str = "/inference/v1/generate";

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
    prompt_token_ids: Option<Vec<IgnoredAny>>,
    token_ids: Option<Vec<Token>>,
    logprobs: Option<Scores>,
    finish_reason: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Scores {
    /// Both are null for the first token of a prompt.
    token_logprobs: Vec<Option<f32>>,
    top_logprobs: Vec<Option<BTreeMap<String, f32>>>,
    /// What [`WITH_IMAGES`] returns instead.
    content: Vec<Score>,
}

#[derive(Deserialize)]
struct Score {
    token_id: Token,
    logprob: f32,
    #[serde(default)]
    top_logprobs: Vec<Score>,
}

impl Dialect for Vllm {
    fn options(&self) -> &'static str {
        "gpu-memory-utilization dtype quantization kv-cache-dtype kv-cache-memory-bytes block-size
         max-num-batched-tokens cpu-offload-gb kv-offloading-size attention-backend spec-method spec-tokens enforce-eager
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
            --structured-outputs-config {{"backend":"guidance","enable_in_reasoning":true}}
            --enable-prompt-tokens-details --disable-uvicorn-access-log"#
            ),
        );
        command.args(launch.needs_image_flag.then_some(IMAGE_FLAG));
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

    /// The newest package for Ascend cards needs this one.
    fn oldest(&self) -> Option<&'static str> {
        Some("0.23.0")
    }

    fn about(&self) -> &'static str {
        "/version"
    }

    fn facts(&self, about: &Value) -> Facts {
        Facts {
            version: about["version"].as_str().map(str::to_owned),
            ..Facts::default()
        }
    }

    fn request(&self, ask: &Ask<'_>) -> anyhow::Result<(&'static str, Value)> {
        let sampling = &ask.job.sampling;
        let structure = match &sampling.grammar {
            None => Value::Null,
            Some(Grammar::JsonObject) if !ask.is_ours => json!({ "json_object": true }),
            Some(Grammar::JsonSchema(schema)) if !ask.is_ours => json!({ "json": schema }),
            Some(grammar) => json!({ "grammar": ask.spell(grammar)? }),
        };
        let mut parameters = ask.with_sampling(json!({
            "max_tokens": ask.rest(sampling.max_tokens),
            "min_tokens": ask.rest(sampling.min_tokens),
            "top_k": sampling.top_k,
            "repetition_penalty": sampling.repetition_penalty,
            "seed": ask.seed(),
            "stop_token_ids": ask.ends,
            "allowed_token_ids": Some(&sampling.allowed_tokens).filter(|tokens| !tokens.is_empty()),
            "logprobs": sampling.logprobs,
            "echo": ask.scores_prompt.then_some(true),
            "structured_outputs": structure,
        }));
        let path;
        let mut body = match ask.images() {
            None => {
                path = "/v1/completions";
                parameters["prompt"] = json!(ask.prompt);
                parameters["return_token_ids"] = true.into();
                parameters["return_tokens_as_token_ids"] = true.into();
                parameters
            }
            Some(urls) => {
                path = WITH_IMAGES;
                let part = |url| json!({ "type": "image_url", "url": url });
                let parts: Vec<Value> = urls.into_iter().map(part).collect();
                json!({ "token_ids": ask.prompt, "content_parts": parts, "sampling_params": parameters })
            }
        };
        body["model"] = ask.model.into();
        body["stream"] = true.into();
        body["stream_options"] = json!({ "include_usage": true });
        if path == WITH_IMAGES {
            // Otherwise the prompt's length would be known only after the last token.
            body["stream_options"]["continuous_usage_stats"] = true.into();
        }
        body["priority"] = ask.priority().into();
        body["cache_salt"] = ask.salt().into();
        Ok((path, without_nulls(body)))
    }

    fn event(&self, data: &[u8], _: usize, _: &Text) -> anyhow::Result<Event> {
        let mut chunk: Chunk = serde_json::from_slice(data)?;
        check(chunk.error)?;
        let counted = number(&chunk.usage["prompt_tokens"]).map(|tokens| tokens as usize);
        let Some(choice) = chunk.choices.pop() else {
            return Ok(Event {
                prompt_tokens: counted,
                cached: number(&chunk.usage["prompt_tokens_details"]["cached_tokens"]),
                ..Event::default()
            });
        };
        let scores = choice.logprobs.unwrap_or_default();
        let id = |(name, logprob): (String, f32)| {
            Some((name.strip_prefix("token_id:")?.parse().ok()?, logprob))
        };
        let logprobs = std::iter::zip(scores.token_logprobs, scores.top_logprobs).filter_map(
            |(logprob, top)| {
                Some(Logprobs {
                    logprob: logprob?,
                    top: top?.into_iter().filter_map(id).collect(),
                })
            },
        );
        Ok(Event {
            tokens: choice
                .token_ids
                .context("this vLLM does not know return_token_ids; upgrade it")?,
            prompt_tokens: counted.or(choice.prompt_token_ids.map(|ids| ids.len())),
            logprobs: logprobs
                .chain(scores.content.into_iter().map(Logprobs::from))
                .collect(),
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

impl From<Score> for Logprobs {
    fn from(score: Score) -> Self {
        // The sampled token comes first, and again at its rank.
        let top = score.top_logprobs.iter().map(|s| (s.token_id, s.logprob));
        Self {
            logprob: score.logprob,
            top: BTreeMap::from_iter(top).into_iter().collect(),
        }
    }
}
