//! What `check` and `compare` share: requests that give way to users and are never answered from the
//! cache, and the files that operators name.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use izar_client::admin::escape;
use izar_common::durable::{self, Readers};
use izar_documents::encoding::{self, Decoded};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{Api, Refused};

/// A long prompt can take hours on a CPU.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// How often a request is sent to a busy server. The pause doubles, and all pauses together outlast a
/// rate limit's minute.
const ATTEMPTS: u32 = 7;
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// A language model behind the API.
#[derive(Clone, Copy)]
pub struct Model<'a> {
    pub api: &'a Api,
    pub name: &'a str,
    /// The only replica that may answer.
    pub replica: Option<&'a str>,
}

/// A model's entry in `/v1/models`.
#[derive(Deserialize)]
pub struct Listing {
    pub created: u64,
    pub max_model_len: usize,
    /// The deployment that serves an adapter.
    pub parent: Option<String>,
    pub owned_by: String,
    ready: Option<bool>,
}

/// An answer to a chat or to a prompt.
#[derive(Debug, Default)]
pub struct Answer {
    pub model: String,
    pub text: String,
    pub has_thought: bool,
    /// A limit has ended it.
    pub is_cut: bool,
    pub logprobs: Value,
    pub fingerprint: String,
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub tokens: u64,
    pub latency: Duration,
}

/// The server cannot give what was asked for, through no fault of the model.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

impl<'a> Model<'a> {
    pub fn new(api: &'a Api, name: &'a str) -> Self {
        Self {
            api,
            name,
            replica: None,
        }
    }

    /// Fails unless it is a language model.
    pub async fn look_up(self) -> anyhow::Result<Listing> {
        let path = format!("/v1/models/{}", escape(self.name));
        let listing: Listing = serde_json::from_value(self.api.get(&path).await?)?;
        ensure!(
            listing.ready.is_some() || listing.parent.is_some(),
            "{} is a model for embeddings, rankings or speech; this command needs a language model",
            self.name
        );
        Ok(listing)
    }

    pub async fn chat(self, body: Value) -> anyhow::Result<Answer> {
        self.answer("/v1/chat/completions", body).await
    }

    /// Continues a prompt with the likeliest tokens, whatever the deployment's defaults are.
    pub async fn complete(self, mut body: Value) -> anyhow::Result<Answer> {
        body["repetition_penalty"] = 1.into();
        self.answer("/v1/completions", body).await
    }

    /// `is_start` adds the tokens with which the model expects a text to begin.
    pub async fn tokenize(self, text: &str, is_start: bool) -> anyhow::Result<Vec<u32>> {
        let body = json!({ "prompt": text, "add_special_tokens": is_start });
        let (mut reply, _) = self.post("/tokenize", body).await?;
        Ok(serde_json::from_value(reply["tokens"].take())?)
    }

    /// Also returns the time of the attempt that succeeded.
    pub async fn post(self, path: &str, mut body: Value) -> anyhow::Result<(Value, Duration)> {
        body["model"] = self.name.into();
        let mut headers = vec![("x-izar-class", "batch"), ("cache-control", "no-store")];
        headers.extend(self.replica.map(|replica| ("x-izar-replica", replica)));
        let is_busy = |refused: &Refused| match refused.status {
            429 => refused.code != "insufficient_quota",
            _ => refused.code == "overloaded",
        };

        let mut attempt = 1;
        loop {
            let began = Instant::now();
            let sent = self.api.post_with(&headers, path, &body);
            let reply = tokio::time::timeout(REQUEST_TIMEOUT, sent).await;
            match reply.context("no answer within six hours")? {
                Err(error)
                    if attempt < ATTEMPTS
                        && error.downcast_ref::<Refused>().is_some_and(is_busy) => {}
                reply => return Ok((reply?, began.elapsed())),
            }
            tokio::time::sleep(FIRST_PAUSE * 2_u32.pow(attempt - 1)).await;
            attempt += 1;
        }
    }

    async fn answer(self, path: &str, mut body: Value) -> anyhow::Result<Answer> {
        body["temperature"] = 0.into();
        let (reply, latency) = self.post(path, body).await?;
        let choice = &reply["choices"][0];
        let finish = choice["finish_reason"]
            .as_str()
            .context("the answer is incomplete")?;
        ensure!(
            finish != "content_filter",
            Unavailable("the project's word list or guard has stopped the answer".into())
        );
        ensure!(
            matches!(finish, "stop" | "length"),
            "the answer ended with `{finish}`"
        );

        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let count = |value: &Value| value.as_u64().unwrap_or(0);
        let usage = &reply["usage"];
        Ok(Answer {
            model: text(&reply["model"]),
            text: text(choice.get("text").unwrap_or(&choice["message"]["content"])),
            has_thought: !text(&choice["message"]["reasoning_content"]).is_empty(),
            is_cut: finish == "length",
            logprobs: choice["logprobs"].clone(),
            fingerprint: text(&reply["system_fingerprint"]),
            prompt_tokens: count(&usage["prompt_tokens"]),
            cached_tokens: count(&usage["prompt_tokens_details"]["cached_tokens"]),
            tokens: count(&usage["completion_tokens"]),
            latency,
        })
    }
}

/// Reads a text file in any usual encoding.
pub fn read_text(path: &Path, limit_mib: u64) -> anyhow::Result<String> {
    let read = || -> anyhow::Result<String> {
        let limit = limit_mib << 20;
        let mut bytes = Vec::new();
        File::open(path)?.take(limit + 1).read_to_end(&mut bytes)?;
        ensure!(
            bytes.len() as u64 <= limit,
            "it is larger than {limit_mib} MiB"
        );
        ensure!(
            !bytes.starts_with(b"PK\x03\x04"),
            "it is a workbook, a document or an archive; save it as CSV or as text"
        );
        Ok(encoding::decode(&bytes).and_then(Decoded::complete)?)
    };
    read().with_context(|| format!("read {}", path.display()))
}

/// Fails before a long run if its result could not be saved, or would replace one of its inputs.
pub fn check_output(path: &Path, inputs: &[&Path]) -> anyhow::Result<()> {
    let name = path.display();
    if let Ok(existing) = path.canonicalize() {
        ensure!(existing.is_file(), "{name} is not a regular file");
        let is_same = |input: &&Path| input.canonicalize().is_ok_and(|input| input == existing);
        ensure!(
            !inputs.iter().any(is_same),
            "{name} is also an input; save under another name"
        );
    }
    let mut folder = std::path::absolute(path)?;
    folder.pop();
    tempfile::tempfile_in(folder).with_context(|| format!("write {name}"))?;
    Ok(())
}

/// Only the owner can read the file, because it quotes the operator's texts.
pub fn save(path: &Path, content: &str) -> anyhow::Result<()> {
    let path = std::path::absolute(path)?;
    durable::write(&path, content.as_bytes(), Readers::Owner)
        .with_context(|| format!("write {}", path.display()))
}
