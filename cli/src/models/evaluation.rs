//! What `check` and `compare` share: a client whose requests have the batch class and bypass the answer cache, and the
//! reading and writing of the files that operators name.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use izar_client::admin::percent_encode;
use izar_common::backoff::ExponentialBackoff;
use izar_common::durable::{self, NewFileReadAccess};
use izar_documents::encoding;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{ApiErrorResponse, InferenceApiClient};

/// A long prompt can take hours on a CPU.
const EVALUATION_REQUEST_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// How often a request is sent to a busy server. The backoff doubles, and all backoffs together outlast a rate limit's
/// minute.
const MAX_REQUEST_ATTEMPTS: u32 = 7;
const INITIAL_RETRY_BACKOFF: Duration = Duration::from_secs(1);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(32);

/// Sends requests to one language model through the API.
#[derive(Clone, Copy)]
pub struct ModelEvaluationClient<'a> {
    pub api: &'a InferenceApiClient,
    pub name: &'a str,
    /// The only replica that may answer.
    pub replica: Option<&'a str>,
}

/// A model's entry in `/v1/models`.
#[derive(Deserialize)]
pub struct ModelListingEntry {
    pub created: u64,
    pub max_model_len: usize,
    /// The deployment that serves an adapter.
    pub parent: Option<String>,
    pub owned_by: String,
    ready: Option<bool>,
}

/// An answer to a chat or to a prompt.
#[derive(Debug, Default)]
pub struct ModelAnswer {
    pub model: String,
    pub text: String,
    pub has_reasoning: bool,
    /// A token limit has ended the answer.
    pub is_truncated: bool,
    pub logprobs: Value,
    pub fingerprint: String,
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub completion_tokens: u64,
    pub latency: Duration,
}

/// The server cannot give what was asked for, through no fault of the model.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct EvaluationUnavailableError(pub String);

impl<'a> ModelEvaluationClient<'a> {
    pub fn new(api: &'a InferenceApiClient, name: &'a str) -> Self {
        Self {
            api,
            name,
            replica: None,
        }
    }

    /// Returns the model's entry in `/v1/models`. Fails unless it is a language model.
    pub async fn fetch_listing(self) -> anyhow::Result<ModelListingEntry> {
        let path = format!("/v1/models/{}", percent_encode(self.name));
        let listing: ModelListingEntry = serde_json::from_value(self.api.get(&path).await?)?;
        ensure!(
            listing.ready.is_some() || listing.parent.is_some(),
            "{} is a model for embeddings, rankings or speech; this command needs a language model",
            self.name
        );
        Ok(listing)
    }

    pub async fn chat(self, body: Value) -> anyhow::Result<ModelAnswer> {
        self.generate("/v1/chat/completions", body).await
    }

    /// Continues a prompt with the likeliest tokens, whatever the deployment's defaults are.
    pub async fn complete(self, mut body: Value) -> anyhow::Result<ModelAnswer> {
        body["repetition_penalty"] = 1.into();
        self.generate("/v1/completions", body).await
    }

    /// `add_special_tokens` adds the tokens with which the model expects a text to begin.
    pub async fn tokenize(self, text: &str, add_special_tokens: bool) -> anyhow::Result<Vec<u32>> {
        let body = json!({ "prompt": text, "add_special_tokens": add_special_tokens });
        let (mut response, _) = self.post("/tokenize", body).await?;
        Ok(serde_json::from_value(response["tokens"].take())?)
    }

    /// Posts a request, and retries while the server is busy. Also returns the latency of the attempt that succeeded.
    pub async fn post(self, path: &str, mut body: Value) -> anyhow::Result<(Value, Duration)> {
        body["model"] = self.name.into();
        let mut headers = vec![("x-izar-class", "batch"), ("cache-control", "no-store")];
        headers.extend(self.replica.map(|replica| ("x-izar-replica", replica)));
        let is_busy = |refused: &ApiErrorResponse| match refused.status {
            429 => refused.code != "insufficient_quota",
            _ => refused.code == "overloaded",
        };

        let mut backoff = ExponentialBackoff::new(INITIAL_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
        let mut attempt = 1;
        loop {
            let began = Instant::now();
            let sent = self.api.post_with_headers(&headers, path, &body);
            let response = tokio::time::timeout(EVALUATION_REQUEST_TIMEOUT, sent).await;
            match response.context("no answer within six hours")? {
                Err(error)
                    if attempt < MAX_REQUEST_ATTEMPTS
                        && error
                            .downcast_ref::<ApiErrorResponse>()
                            .is_some_and(is_busy) => {}
                response => return Ok((response?, began.elapsed())),
            }
            tokio::time::sleep(backoff.next_delay()).await;
            attempt += 1;
        }
    }

    async fn generate(self, path: &str, mut body: Value) -> anyhow::Result<ModelAnswer> {
        body["temperature"] = 0.into();
        let (response, latency) = self.post(path, body).await?;
        let choice = &response["choices"][0];
        let finish_reason = choice["finish_reason"]
            .as_str()
            .context("the answer is incomplete")?;
        ensure!(
            finish_reason != "content_filter",
            EvaluationUnavailableError(
                "the project's word list or guard has stopped the answer".into()
            )
        );
        ensure!(
            matches!(finish_reason, "stop" | "length"),
            "the answer ended with `{finish_reason}`"
        );

        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let count = |value: &Value| value.as_u64().unwrap_or(0);
        let usage = &response["usage"];
        Ok(ModelAnswer {
            model: text(&response["model"]),
            text: text(choice.get("text").unwrap_or(&choice["message"]["content"])),
            has_reasoning: !text(&choice["message"]["reasoning_content"]).is_empty(),
            is_truncated: finish_reason == "length",
            logprobs: choice["logprobs"].clone(),
            fingerprint: text(&response["system_fingerprint"]),
            prompt_tokens: count(&usage["prompt_tokens"]),
            cached_tokens: count(&usage["prompt_tokens_details"]["cached_tokens"]),
            completion_tokens: count(&usage["completion_tokens"]),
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
        Ok(encoding::decode(&bytes)?)
    };
    read().with_context(|| format!("read {}", path.display()))
}

/// Fails before a long run if its result could not be saved, or would replace one of its inputs.
pub fn check_output_path(path: &Path, inputs: &[&Path]) -> anyhow::Result<()> {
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
    durable::write(&path, content.as_bytes(), NewFileReadAccess::Owner)
        .with_context(|| format!("write {}", path.display()))
}
