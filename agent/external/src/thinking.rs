//! An answer in several requests: its thinking without a grammar, and then the rest with one.
//!
//! That enforces a thinking budget on any engine. It also suits a vLLM with `--reasoning-parser`, which begins to apply
//! a grammar only once the thinking has ended.

use anyhow::ensure;
use izar_common::chat::{Finish, Job, Sampling, Token};
use izar_text::grammar::Parts;

use crate::http::Complaint;
use crate::job::{Answer, Engine, Grammars};

/// The bias that makes a token certain, or with a minus excludes it.
const BIAS: f32 = 100.0;
/// A template that turns thinking off closes it within this many tokens of the prompt's end.
const CLOSED_WITHIN: usize = 3;

/// How to divide one answer.
pub struct Thinking {
    parts: Parts,
    open: Vec<Token>,
    close: Token,
}

impl Thinking {
    /// `None` if the engine can take the job as a whole.
    pub fn of(job: &Job, engine: &Engine) -> Option<Self> {
        let parts = Parts::of(job.sampling.grammar.as_ref()?)?;
        if parts.budget.is_none() && engine.grammars != Grammars::AfterThinking {
            return None;
        }
        let (open, close) = engine.text.thinking_tokens()?;
        Some(Self { parts, open, close })
    }

    pub async fn write(self, job: &Job, answer: &mut Answer<'_>) -> anyhow::Result<Finish> {
        let mut sampling = job.sampling.clone();
        if self.begin(job, answer).await? {
            let finish = self.think(job, answer).await?;
            if answer.tokens.last() != Some(&self.close) {
                if finish == Finish::Stop && !sampling.stop_tokens.is_empty() {
                    return Ok(finish);
                }
                force(self.close, job, answer).await?;
            }
        } else if let [open] = self.open[..] {
            // It must not think after all, without a budget.
            exclude(&[open], &mut sampling);
        }
        sampling.grammar = self.parts.answer;
        answer.part(&rest(job, answer, sampling), None).await
    }

    /// Opens the thinking if the model would, and returns whether it is open.
    async fn begin(&self, job: &Job, answer: &mut Answer<'_>) -> anyhow::Result<bool> {
        if self.parts.is_begun {
            return Ok(true);
        }
        let mut end = job.prompt.iter().rev().take(CLOSED_WITHIN);
        if end.any(|token| *token == self.close) {
            return Ok(false);
        }
        // An engine that waits for the end of the thinking would otherwise never apply the grammar.
        let must_think =
            answer.engine.grammars == Grammars::AfterThinking && self.parts.answer.is_some();
        if !must_think && !self.would_think(job, answer).await? {
            return Ok(false);
        }
        for token in &self.open {
            force(*token, job, answer).await?;
        }
        Ok(true)
    }

    /// Asks for a first token that the client never sees. Some models begin their thinking with a line break.
    async fn would_think(&self, job: &Job, answer: &Answer<'_>) -> anyhow::Result<bool> {
        let (outbox, _token) = tokio::sync::mpsc::channel(1);
        let mut aside = answer.engine.begin(0, job, &outbox);
        let first = rest(job, answer, limited(job, answer, 1));
        aside.part(&first, None).await?;
        Ok(aside.tokens.first().is_some_and(|token| {
            self.open.first() == Some(token) || answer.engine.text.token_bytes(*token) == b"\n"
        }))
    }

    async fn think(&self, job: &Job, answer: &mut Answer<'_>) -> anyhow::Result<Finish> {
        let mut sampling = limited(job, answer, self.parts.budget.unwrap_or(u32::MAX));
        // The grammar does not let an answer end inside its thinking.
        exclude(answer.engine.text.eos(), &mut sampling);
        let part = rest(job, answer, sampling);
        answer.part(&part, Some(self.close)).await
    }
}

/// Has the engine write a token, so that its probability is the model's own. Does nothing at the answer's limit.
async fn force(token: Token, job: &Job, answer: &mut Answer<'_>) -> anyhow::Result<()> {
    let sampling = Sampling {
        temperature: 0.0,
        logit_bias: vec![(token, BIAS)],
        ..limited(job, answer, 1)
    };
    let before = answer.tokens.len();
    answer.part(&rest(job, answer, sampling), None).await?;
    ensure!(
        answer.tokens[before..].iter().all(|one| *one == token),
        Complaint::refusal("it ignores `logit_bias`, which ends the thinking".into())
    );
    Ok(())
}

fn exclude(tokens: &[Token], sampling: &mut Sampling) {
    let biases = &mut sampling.logit_bias;
    biases.retain(|(token, _)| !tokens.contains(token));
    biases.extend(tokens.iter().map(|token| (*token, -BIAS)));
}

/// The job's sampling for at most `tokens` more, without a grammar.
fn limited(job: &Job, answer: &Answer<'_>, tokens: u32) -> Sampling {
    let limit = tokens.saturating_add(answer.tokens.len() as u32);
    Sampling {
        grammar: None,
        min_tokens: 0,
        max_tokens: job.sampling.max_tokens.min(limit),
        ..job.sampling.clone()
    }
}

/// The job that continues what the answer has so far.
fn rest(job: &Job, answer: &Answer<'_>, sampling: Sampling) -> Job {
    Job {
        delivered: answer.tokens.clone(),
        sampling,
        ..job.clone()
    }
}
