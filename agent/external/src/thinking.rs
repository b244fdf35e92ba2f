//! An answer in several requests: its thinking without a grammar, and then the rest with one.
//!
//! That enforces a thinking budget on any engine. It also suits a vLLM with `--reasoning-parser`, which begins to apply
//! a grammar only once the thinking has ended.

use anyhow::ensure;
use izar_common::chat::{FinishReason, SamplingOptions, TokenId, WorkerJob};
use izar_text::grammar::ThinkingGrammarParts;

use crate::http::EngineApiError;
use crate::job::{AnswerRelay, GrammarEnforcementScope, RunningEngine};

/// The logit bias that makes a token certain, or with a minus bans it.
const FORCE_TOKEN_LOGIT_BIAS: f32 = 100.0;
/// A template that turns thinking off closes it within this many tokens of the prompt's end.
const THINKING_CLOSE_LOOKBACK_TOKENS: usize = 3;

/// How to divide one answer into requests for its thinking and for the rest.
pub struct SeparateThinkingRequestPlan {
    parts: ThinkingGrammarParts,
    open_tokens: Vec<TokenId>,
    close_token: TokenId,
}

impl SeparateThinkingRequestPlan {
    /// `None` if the engine can take the job as a whole.
    pub fn for_job(job: &WorkerJob, engine: &RunningEngine) -> Option<Self> {
        let parts = ThinkingGrammarParts::from_grammar(job.sampling.grammar.as_ref()?)?;
        if parts.budget.is_none()
            && engine.grammar_support != GrammarEnforcementScope::AfterThinking
        {
            return None;
        }
        let (open_tokens, close_token) = engine.tokenizer.thinking_tokens()?;
        Some(Self {
            parts,
            open_tokens,
            close_token,
        })
    }

    pub async fn run(
        self,
        job: &WorkerJob,
        answer: &mut AnswerRelay<'_>,
    ) -> anyhow::Result<FinishReason> {
        let mut sampling = job.sampling.clone();
        if self.open_thinking(job, answer).await? {
            let finish = self.run_thinking(job, answer).await?;
            if answer.tokens.last() != Some(&self.close_token) {
                if finish == FinishReason::Stop && !sampling.stop_tokens.is_empty() {
                    return Ok(finish);
                }
                force_token(self.close_token, job, answer).await?;
            }
        } else if let [open_token] = self.open_tokens[..] {
            // The model must not start to think now, because no budget would apply.
            ban_tokens(&[open_token], &mut sampling);
        }
        sampling.grammar = self.parts.answer;
        answer
            .run_request(&continuation_job(job, answer, sampling), None)
            .await
    }

    /// Opens the thinking if the model would, and returns whether it is open.
    async fn open_thinking(
        &self,
        job: &WorkerJob,
        answer: &mut AnswerRelay<'_>,
    ) -> anyhow::Result<bool> {
        if self.parts.is_open {
            return Ok(true);
        }
        let mut prompt_tail = job.prompt.iter().rev().take(THINKING_CLOSE_LOOKBACK_TOKENS);
        if prompt_tail.any(|token| *token == self.close_token) {
            return Ok(false);
        }
        // An engine that waits for the end of the thinking would otherwise never apply the grammar.
        let must_think = answer.engine.grammar_support == GrammarEnforcementScope::AfterThinking
            && self.parts.answer.is_some();
        if !must_think && !self.would_think(job, answer).await? {
            return Ok(false);
        }
        for token in &self.open_tokens {
            force_token(*token, job, answer).await?;
        }
        Ok(true)
    }

    /// Asks for a first token that the client never sees. Some models begin their thinking with a line break.
    async fn would_think(&self, job: &WorkerJob, answer: &AnswerRelay<'_>) -> anyhow::Result<bool> {
        let (event_sender, _token) = tokio::sync::mpsc::channel(1);
        let mut trial_answer = answer.engine.start_answer(0, job, &event_sender);
        let first_token_job = continuation_job(job, answer, limited_sampling(job, answer, 1));
        trial_answer.run_request(&first_token_job, None).await?;
        Ok(trial_answer.tokens.first().is_some_and(|token| {
            self.open_tokens.first() == Some(token)
                || answer.engine.tokenizer.token_bytes(*token) == b"\n"
        }))
    }

    async fn run_thinking(
        &self,
        job: &WorkerJob,
        answer: &mut AnswerRelay<'_>,
    ) -> anyhow::Result<FinishReason> {
        let mut sampling = limited_sampling(job, answer, self.parts.budget.unwrap_or(u32::MAX));
        // The grammar does not let an answer end inside its thinking.
        ban_tokens(answer.engine.tokenizer.eos(), &mut sampling);
        let thinking_job = continuation_job(job, answer, sampling);
        answer
            .run_request(&thinking_job, Some(self.close_token))
            .await
    }
}

/// Has the engine write a token, so that its probability is the model's own. Does nothing at the answer's limit.
async fn force_token(
    token: TokenId,
    job: &WorkerJob,
    answer: &mut AnswerRelay<'_>,
) -> anyhow::Result<()> {
    let sampling = SamplingOptions {
        temperature: 0.0,
        logit_bias: vec![(token, FORCE_TOKEN_LOGIT_BIAS)],
        ..limited_sampling(job, answer, 1)
    };
    let len_before = answer.tokens.len();
    answer
        .run_request(&continuation_job(job, answer, sampling), None)
        .await?;
    ensure!(
        answer.tokens[len_before..]
            .iter()
            .all(|generated| *generated == token),
        EngineApiError::refusal("it ignores `logit_bias`, which ends the thinking".into())
    );
    Ok(())
}

fn ban_tokens(tokens: &[TokenId], sampling: &mut SamplingOptions) {
    let biases = &mut sampling.logit_bias;
    biases.retain(|(token, _)| !tokens.contains(token));
    biases.extend(tokens.iter().map(|token| (*token, -FORCE_TOKEN_LOGIT_BIAS)));
}

/// The job's sampling options for at most `tokens` more, without a grammar.
fn limited_sampling(job: &WorkerJob, answer: &AnswerRelay<'_>, tokens: u32) -> SamplingOptions {
    let limit = tokens.saturating_add(answer.tokens.len() as u32);
    SamplingOptions {
        grammar: None,
        min_tokens: 0,
        max_tokens: job.sampling.max_tokens.min(limit),
        ..job.sampling.clone()
    }
}

/// The job that continues what the answer has so far.
fn continuation_job(
    job: &WorkerJob,
    answer: &AnswerRelay<'_>,
    sampling: SamplingOptions,
) -> WorkerJob {
    WorkerJob {
        delivered: answer.tokens.clone(),
        sampling,
        ..job.clone()
    }
}
