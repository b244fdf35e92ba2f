//! The log-probabilities that a model gives at each position of a text.
//!
//! Prompts are sent as tokens. A word list refuses those that it would change, so a masked text is never
//! scored as if it were the original.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::ApiErrorResponse;
use crate::models::evaluation::{self, EvaluationUnavailableError, ModelEvaluationClient};

pub const ENGLISH_SAMPLE_TEXT: &str = include_str!("english.txt");
pub const CHINESE_SAMPLE_TEXT: &str = include_str!("chinese.txt");

/// How much of a text is scored. For this many positions, vLLM needs a gigabyte of logits.
pub const MAX_SCORED_TOKENS: usize = 2048;
const MAX_SCORED_TEXT_BYTES: usize = 16 * MAX_SCORED_TOKENS;
/// Fewer positions give no useful mean.
pub const MIN_SCORED_POSITIONS: usize = 16;
/// Limits of `--text`.
const MAX_EVALUATION_TEXT_FILES: usize = 16;
const MAX_EVALUATION_TEXT_FILE_MIB: u64 = 64;
/// The likeliest tokens that are compared at each position. vLLM allows 20.
const COMPARED_TOP_LOGPROBS: u8 = 10;
/// An engine that cannot score a prompt gets about this many requests for each text.
const FALLBACK_SCORING_REQUESTS_PER_TEXT: usize = 64;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct EvaluationText {
    pub name: String,
    pub content: String,
    pub tokens: Vec<u32>,
    pub scores: Option<TextLogprobs>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TextLogprobs {
    pub fingerprint: String,
    /// Keyed by position: the number of tokens before the predicted one.
    pub predictions: BTreeMap<usize, NextTokenLogprobs>,
}

/// Natural logarithms of the next token's probability.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NextTokenLogprobs {
    /// For the text's own token, if the engine scores prompts.
    pub actual: Option<f32>,
    /// For the likeliest tokens, best first.
    pub top: Vec<(String, f32)>,
}

impl EvaluationText {
    /// The operator's texts, or else the built-in ones.
    pub fn read_all(files: &[PathBuf]) -> anyhow::Result<Vec<Self>> {
        ensure!(
            files.len() <= MAX_EVALUATION_TEXT_FILES,
            "--text takes at most {MAX_EVALUATION_TEXT_FILES} files"
        );
        if files.is_empty() {
            return Ok(vec![
                Self::new("English", ENGLISH_SAMPLE_TEXT),
                Self::new("Chinese", CHINESE_SAMPLE_TEXT),
            ]);
        }
        let read = |file: &PathBuf| -> anyhow::Result<Self> {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            Ok(Self::new(
                &name,
                &evaluation::read_text(file, MAX_EVALUATION_TEXT_FILE_MIB)?,
            ))
        };
        files.iter().map(read).collect()
    }

    fn new(name: &str, content: &str) -> Self {
        let content = content[..content.floor_char_boundary(MAX_SCORED_TEXT_BYTES)].to_owned();
        Self {
            name: name.to_owned(),
            content,
            ..Self::default()
        }
    }

    /// An editor may have changed the file's spaces and line ends since a report was saved.
    pub fn restore_spacing(&mut self, original: &Self) {
        let words = self.content.split_whitespace();
        if words.eq(original.content.split_whitespace()) {
            self.content.clone_from(&original.content);
        }
    }

    pub async fn tokenize(&mut self, model: ModelEvaluationClient<'_>) -> anyhow::Result<()> {
        ensure!(!self.content.trim().is_empty(), "{} is empty", self.name);
        self.tokens = model.tokenize(&self.content, true).await?;
        ensure!(
            self.tokens.len() > MIN_SCORED_POSITIONS,
            "{} is too short; it needs more than {MIN_SCORED_POSITIONS} tokens",
            self.name
        );
        Ok(())
    }

    /// Scores as much of the text as the model's context window allows.
    pub async fn score(
        &self,
        model: ModelEvaluationClient<'_>,
        max_context: usize,
    ) -> anyhow::Result<TextLogprobs> {
        let token_count = self.tokens.len().min(MAX_SCORED_TOKENS);
        let tokens = &self.tokens[..token_count.min(max_context.saturating_sub(1))];
        let body = json!({ "prompt": tokens, "echo": true, "logprobs": COMPARED_TOP_LOGPROBS, "max_tokens": 0 });
        let answer = match model.complete(body).await {
            Err(error) if is_unsupported_by_engine(&error, "`echo`") => {
                return score_by_prefixes(
                    model,
                    tokens,
                    (token_count / FALLBACK_SCORING_REQUESTS_PER_TEXT).max(1),
                )
                .await;
            }
            answer => answer?,
        };
        let predictions_or_gaps = (1..tokens.len())
            .map(|at| Some((at, NextTokenLogprobs::from_logprobs(&answer.logprobs, at)?)));
        let predictions = predictions_or_gaps
            .collect::<Option<_>>()
            .context("the answer lacks some log-probabilities")?;
        Ok(TextLogprobs {
            fingerprint: answer.fingerprint,
            predictions,
        })
    }
}

/// Requests one token after every `step` tokens. In this order, the engine's prefix cache has most of each prompt.
async fn score_by_prefixes(
    model: ModelEvaluationClient<'_>,
    tokens: &[u32],
    step: usize,
) -> anyhow::Result<TextLogprobs> {
    let mut scores = TextLogprobs::default();
    for at in (step..tokens.len()).step_by(step) {
        // llama.cpp fails if an answer begins inside a character.
        let (decoded, _) = model
            .post("/detokenize", json!({ "tokens": &tokens[..at] }))
            .await?;
        let prefix = decoded["prompt"].as_str().unwrap_or_default();
        if prefix.ends_with(char::REPLACEMENT_CHARACTER) {
            continue;
        }

        let body =
            json!({ "prompt": &tokens[..at], "logprobs": COMPARED_TOP_LOGPROBS, "max_tokens": 1 });
        let answer = match model.complete(body).await {
            Err(error) if is_unsupported_by_engine(&error, "logprobs") => continue,
            answer => answer?,
        };
        // There are no log-probabilities for the end token, or in llama.cpp for a part of a character.
        if let Some(NextTokenLogprobs { top, .. }) =
            NextTokenLogprobs::from_logprobs(&answer.logprobs, 0)
        {
            scores
                .predictions
                .insert(at, NextTokenLogprobs { actual: None, top });
        }
    }
    ensure!(
        !scores.predictions.is_empty(),
        EvaluationUnavailableError("the engine returns no log-probabilities".into())
    );
    Ok(scores)
}

/// Whether an external engine has refused a field. A refusal by the word list is final.
fn is_unsupported_by_engine(error: &anyhow::Error, field: &str) -> bool {
    error
        .downcast_ref::<ApiErrorResponse>()
        .is_some_and(|refused| {
            let text = refused.to_string();
            refused.status == 400 && text.contains(" runs on ") && text.contains(field)
        })
}

impl TextLogprobs {
    /// The mean negative log-probability of the text's tokens, whose exponential is the perplexity.
    pub fn loss(&self) -> Option<f64> {
        let losses = self
            .predictions
            .values()
            .map(|prediction| Some(f64::from(prediction.actual?).abs()));
        Some(losses.sum::<Option<f64>>()? / self.predictions.len() as f64)
    }
}

impl NextTokenLogprobs {
    fn from_logprobs(logprobs: &Value, at: usize) -> Option<Self> {
        let actual = logprobs["token_logprobs"][at].as_f64()? as f32;
        let mut top = Vec::new();
        for (token, logprob) in logprobs["top_logprobs"][at].as_object()? {
            top.push((token.clone(), logprob.as_f64()? as f32));
        }
        // The API appends the text's own token, however unlikely it is.
        if top.len() > 1 && top.last()?.1 == actual {
            top.pop();
        }
        Some(Self {
            actual: Some(actual),
            top,
        })
    }
}
