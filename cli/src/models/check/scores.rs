//! What a model predicts at the positions of a text.
//!
//! Prompts are sent as tokens. A word list refuses those that it would change, so a masked text is never
//! scored as if it were the original.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::Refused;
use crate::models::trial::{self, Model, Unavailable};

pub const ENGLISH: &str = include_str!("english.txt");
pub const CHINESE: &str = include_str!("chinese.txt");

/// How much of a text is scored. For this many positions, vLLM needs a gigabyte of logits.
pub const TEXT_TOKENS: usize = 2048;
const TEXT_BYTES: usize = 16 * TEXT_TOKENS;
/// Fewer positions give no useful mean.
pub const FEWEST_POSITIONS: usize = 16;
/// Limits of `--text`.
const TEXTS: usize = 16;
const FILE_MIB: u64 = 64;
/// The likeliest tokens that are compared at each position. vLLM allows 20.
const ALTERNATIVES: u8 = 10;
/// An engine that cannot score a prompt gets about this many requests for each text.
const PREFIXES: usize = 64;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Text {
    pub name: String,
    pub content: String,
    pub tokens: Vec<u32>,
    pub scores: Option<Scores>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Scores {
    pub fingerprint: String,
    /// By the number of tokens before them.
    pub predictions: BTreeMap<usize, Prediction>,
}

/// Natural logarithms of the next token's probability.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Prediction {
    /// For the text's own token, if the engine scores prompts.
    pub actual: Option<f32>,
    /// For the likeliest tokens, best first.
    pub top: Vec<(String, f32)>,
}

impl Text {
    /// The operator's texts, or else the built-in ones.
    pub fn read_all(files: &[PathBuf]) -> anyhow::Result<Vec<Self>> {
        ensure!(files.len() <= TEXTS, "--text takes at most {TEXTS} files");
        if files.is_empty() {
            return Ok(vec![
                Self::new("English", ENGLISH),
                Self::new("Chinese", CHINESE),
            ]);
        }
        let read = |file: &PathBuf| -> anyhow::Result<Self> {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            Ok(Self::new(&name, &trial::read_text(file, FILE_MIB)?))
        };
        files.iter().map(read).collect()
    }

    fn new(name: &str, content: &str) -> Self {
        let content = content[..content.floor_char_boundary(TEXT_BYTES)].to_owned();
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

    pub async fn tokenize(&mut self, model: Model<'_>) -> anyhow::Result<()> {
        ensure!(!self.content.trim().is_empty(), "{} is empty", self.name);
        self.tokens = model.tokenize(&self.content, true).await?;
        ensure!(
            self.tokens.len() > FEWEST_POSITIONS,
            "{} is too short; it needs more than {FEWEST_POSITIONS} tokens",
            self.name
        );
        Ok(())
    }

    /// Scores as much of it as the context allows.
    pub async fn score(&self, model: Model<'_>, context: usize) -> anyhow::Result<Scores> {
        let wanted = self.tokens.len().min(TEXT_TOKENS);
        let tokens = &self.tokens[..wanted.min(context.saturating_sub(1))];
        let body =
            json!({ "prompt": tokens, "echo": true, "logprobs": ALTERNATIVES, "max_tokens": 0 });
        let answer = match model.complete(body).await {
            Err(error) if engine_lacks(&error, "`echo`") => {
                return after_prefixes(model, tokens, (wanted / PREFIXES).max(1)).await;
            }
            answer => answer?,
        };
        let all = (1..tokens.len()).map(|at| Some((at, Prediction::read(&answer.logprobs, at)?)));
        let predictions = all
            .collect::<Option<_>>()
            .context("the answer lacks some log-probabilities")?;
        Ok(Scores {
            fingerprint: answer.fingerprint,
            predictions,
        })
    }
}

/// Asks for one token after every `step` tokens. In this order, the engine's cache has most of each prompt.
async fn after_prefixes(model: Model<'_>, tokens: &[u32], step: usize) -> anyhow::Result<Scores> {
    let mut scores = Scores::default();
    for at in (step..tokens.len()).step_by(step) {
        // llama.cpp fails if an answer begins inside a character.
        let (decoded, _) = model
            .post("/detokenize", json!({ "tokens": &tokens[..at] }))
            .await?;
        let prefix = decoded["prompt"].as_str().unwrap_or_default();
        if prefix.ends_with(char::REPLACEMENT_CHARACTER) {
            continue;
        }

        let body = json!({ "prompt": &tokens[..at], "logprobs": ALTERNATIVES, "max_tokens": 1 });
        let answer = match model.complete(body).await {
            Err(error) if engine_lacks(&error, "logprobs") => continue,
            answer => answer?,
        };
        // There is none for the end token, or in llama.cpp for a part of a character.
        if let Some(Prediction { top, .. }) = Prediction::read(&answer.logprobs, 0) {
            scores
                .predictions
                .insert(at, Prediction { actual: None, top });
        }
    }
    ensure!(
        !scores.predictions.is_empty(),
        Unavailable("the engine returns no log-probabilities".into())
    );
    Ok(scores)
}

/// Whether an external engine has refused a field. A refusal by the word list is final.
fn engine_lacks(error: &anyhow::Error, field: &str) -> bool {
    error.downcast_ref::<Refused>().is_some_and(|refused| {
        let text = refused.to_string();
        refused.status == 400 && text.contains(" runs on ") && text.contains(field)
    })
}

impl Scores {
    /// The mean negative log-probability of the text's tokens, whose exponential is the perplexity.
    pub fn loss(&self) -> Option<f64> {
        let losses = self
            .predictions
            .values()
            .map(|one| Some(f64::from(one.actual?).abs()));
        Some(losses.sum::<Option<f64>>()? / self.predictions.len() as f64)
    }
}

impl Prediction {
    fn read(logprobs: &Value, at: usize) -> Option<Self> {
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
