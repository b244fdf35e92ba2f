//! SGLang: `/generate`. It has no Unix socket, so it listens on loopback, behind a key that is new at each start.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use anyhow::Context;
use izar_common::chat::{Finish, Grammar, Logprobs, Token};
use izar_common::id::Hash;
use izar_common::wire::agent::EngineOptions;
use izar_text::Text;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Ask, Dialect, Event, Facts, Launch, check, flags, number, without_nulls};
use crate::http::{Address, Complaint, Server};

/// The tokens that SGLang keeps free after its longest prompt.
const MARGIN: u32 = 6;

pub struct Sglang;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Chunk {
    output_ids: Vec<Token>,
    meta_info: Meta,
    error: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Meta {
    finish_reason: Value,
    prompt_tokens: Option<usize>,
    completion_tokens: usize,
    cached_tokens: Option<u32>,
    output_token_logprobs: Vec<Score>,
    output_top_logprobs: Vec<Vec<Score>>,
}

/// A log-probability, its token and that token's text.
type Score = (f32, Token, Value);

impl Dialect for Sglang {
    fn options(&self) -> &'static str {
        "mem-fraction-static dtype quantization kv-cache-dtype page-size chunked-prefill-size max-total-tokens
         attention-backend ep-size cpu-offload-gb speculative-algorithm speculative-num-steps
         disable-radix-cache disable-custom-all-reduce enable-torch-compile enable-deterministic-inference
         enable-hierarchical-cache hicache-size hicache-write-policy
         kt-num-gpu-experts kt-method kt-cpuinfer kt-threadpool-count kt-max-deferred-experts-per-token"
    }

    fn launch(&self, launch: &Launch<'_>, command: &mut Command) -> anyhow::Result<Server> {
        let Launch {
            context, engine, ..
        } = launch;
        let EngineOptions {
            max_batch, split, ..
        } = engine;
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        // In a file, because every user can read a command line.
        let key = Hash(rand::random()).to_string();
        let file = launch.private.join("key.yaml");
        std::fs::write(&file, format!("api-key: \"{key}\"\n"))?;

        command
            .arg("--model-path")
            .arg(launch.model)
            .arg("--config")
            .arg(file);
        command.env("SGLANG_HOST_IP", &launch.address);
        command.env("SGLANG_RETURN_ORIGINAL_LOGPROB", "1");
        flags(command, &format!(
            "--served-model-name model --host 127.0.0.1 --port {} --tp-size {}
            --context-length {context} --max-running-requests {max_batch}
            --enable-priority-scheduling --schedule-low-priority-values-first --grammar-backend llguidance
            --sampling-defaults openai --incremental-streaming-output --log-level-http warning",
            address.port(), split * engine.nodes()
        ));
        let mut external = engine.external.iter();
        if external.any(|external| external.options.contains_key("kt-num-gpu-experts")) {
            // Without it, the other flags for experts on the CPU have no effect.
            command.arg("--kt-weight-path").arg(launch.model);
        }
        if let Some(group) = engine.group() {
            let head = SocketAddr::new(group.head.ip(), group.head.port() + 1);
            flags(
                command,
                &format!(
                    "--nnodes {} --node-rank {} --dist-init-addr {head}",
                    engine.nodes(),
                    group.rank
                ),
            );
        }
        Ok(Server {
            address: Address::Tcp(address),
            key: Some(key),
        })
    }

    /// Older ones ignore `cache_salt`, and so would share cached prompts between tenants.
    fn oldest(&self) -> Option<&'static str> {
        Some("0.5.18")
    }

    fn about(&self) -> &'static str {
        "/server_info"
    }

    fn facts(&self, about: &Value) -> Facts {
        let count = |name: &str| number(&about[name]).unwrap_or(0);
        // Releases that state `max_req_len` have already subtracted the room for drafts.
        let drafts = match about["max_req_len"].is_null() {
            true => count("speculative_eagle_topk")
                .saturating_mul(count("speculative_num_steps"))
                .max(count("speculative_num_draft_tokens")),
            false => 0,
        };
        let longest_prompt = number(&about["max_req_input_len"]);
        Facts {
            version: about["version"].as_str().map(str::to_owned),
            context: longest_prompt
                .map(|tokens| tokens.saturating_add(MARGIN).saturating_sub(drafts)),
            needs_seed: about["enable_deterministic_inference"] == true,
        }
    }

    fn request(&self, ask: &Ask<'_>) -> anyhow::Result<(&'static str, Value)> {
        let sampling = &ask.job.sampling;
        let mut parameters = ask.with_sampling(json!({
            "max_new_tokens": ask.rest(sampling.max_tokens),
            "min_new_tokens": ask.rest(sampling.min_tokens),
            "top_k": if sampling.top_k == 0 { -1 } else { i64::from(sampling.top_k) },
            "repetition_penalty": sampling.repetition_penalty,
            "sampling_seed": ask.seed(),
            "stop_token_ids": ask.ends,
        }));
        match &sampling.grammar {
            None => {}
            Some(Grammar::JsonObject) if !ask.is_ours => {
                parameters["json_schema"] = r#"{"type":"object"}"#.into()
            }
            Some(Grammar::JsonSchema(schema)) if !ask.is_ours => {
                parameters["json_schema"] = json!(schema)
            }
            Some(grammar) => parameters["ebnf"] = ask.spell(grammar)?.into(),
        }
        let body = json!({
            "input_ids": ask.prompt,
            "image_data": ask.images(),
            "sampling_params": parameters,
            "stream": true,
            "return_logprob": sampling.logprobs.is_some(),
            "top_logprobs_num": sampling.logprobs,
            "priority": ask.priority(),
            "cache_salt": ask.salt(),
        });
        Ok(("/generate", without_nulls(body)))
    }

    fn event(&self, data: &[u8], seen: usize, _: &Text) -> anyhow::Result<Event> {
        let Chunk {
            output_ids,
            meta_info: meta,
            error,
        } = serde_json::from_slice(data)?;
        check(error)?;
        let finish = match meta.finish_reason["type"].as_str() {
            None => None,
            Some("stop") => Some(Finish::Stop),
            Some("length") => Some(Finish::Length),
            Some(_) => return Err(Complaint::new(None, &meta.finish_reason).into()),
        };
        // Without Izar's flags, every event repeats the answer so far.
        let new = meta.completion_tokens.saturating_sub(seen);
        let mut tops = last(&meta.output_top_logprobs, new)
            .unwrap_or_default()
            .iter();
        let score = |(logprob, ..): &Score| Logprobs {
            logprob: *logprob,
            top: tops
                .next()
                .into_iter()
                .flatten()
                .map(|(logprob, token, _)| (*token, *logprob))
                .collect(),
        };
        Ok(Event {
            tokens: last(&output_ids, new)
                .context("the engine left out token ids")?
                .to_vec(),
            logprobs: last(&meta.output_token_logprobs, new)
                .unwrap_or_default()
                .iter()
                .map(score)
                .collect(),
            finish,
            prompt_tokens: meta.prompt_tokens,
            cached: meta.cached_tokens,
            ..Event::default()
        })
    }
}

fn last<T>(list: &[T], count: usize) -> Option<&[T]> {
    list.get(list.len().checked_sub(count)?..)
}
