//! A job that wants the log-probabilities of its prompt.
//!
//! They come from a request of their own, so that the answer can be empty, or continue on another worker.

use anyhow::{Context, ensure};
use izar_common::chat::{FinishReason, JobEvent, TokenLogprobs, WorkerJob};

use super::{AnswerRelay, keep_top_logprobs};
use crate::dialect;
use crate::http::EngineApiError;

/// With 20 alternatives for each token, an event has about 40 kB.
const MAX_PROMPT_LOGPROBS_PER_EVENT: usize = 256;

impl AnswerRelay<'_> {
    /// Sends the prompt log-probabilities that the client lacks, and then the answer.
    pub(super) async fn run_with_prompt_logprobs(
        &mut self,
        job: &WorkerJob,
    ) -> anyhow::Result<FinishReason> {
        let mut position = job.delivered.len();
        if position < job.echoed_len() {
            let prompt_logprobs = self.fetch_prompt_logprobs(job).await?;
            for logprobs in prompt_logprobs[position..].chunks(MAX_PROMPT_LOGPROBS_PER_EVENT) {
                let event = JobEvent::Tokens {
                    position: position as u32,
                    tokens: job.prompt[position + 1..][..logprobs.len()].to_vec(),
                    logprobs: logprobs.to_vec(),
                };
                self.event_sender.send((self.job_id, event)).await?;
                position += logprobs.len();
            }
        }

        let mut continuation = job.clone();
        continuation.delivered = job.answer_tokens().to_vec();
        let is_end =
            |token| !job.sampling.ignore_eos && self.engine.tokenizer.eos().contains(token);
        if continuation.delivered.last().is_some_and(is_end) {
            return Ok(FinishReason::Stop);
        }
        self.run_request(&continuation, None).await
    }

    /// Returns an entry for each token of the prompt after the first.
    async fn fetch_prompt_logprobs(&self, job: &WorkerJob) -> anyhow::Result<Vec<TokenLogprobs>> {
        let engine = self.engine;
        let mut scoring_job = job.clone();
        scoring_job.delivered.clear();
        scoring_job.sampling.max_tokens = 1;
        let mut stream = engine.open_stream(&scoring_job, None, true).await?;

        let mut prompt_logprobs = Vec::new();
        loop {
            let data = stream.response.next_event().await?;
            let data = data.context("the engine's answer broke off")?;
            let event = dialect::for_kind(engine.kind).parse_event(&data, 0, &engine.tokenizer)?;
            if let Some(engine_count) = event.prompt_tokens {
                stream.check_prompt_len(engine_count)?;
            }
            prompt_logprobs.extend(event.logprobs);
            if event.finish.is_some() || prompt_logprobs.len() > job.prompt.len() {
                break;
            }
        }
        engine.progress().record_output(self.job_id);

        // The last entry belongs to the token that the engine has sampled.
        prompt_logprobs.pop();
        ensure!(
            prompt_logprobs.len() == job.echoed_len(),
            EngineApiError::refusal(
                "it has no `logprobs` for the prompt, which `echo` needs".into()
            )
        );
        keep_top_logprobs(&mut prompt_logprobs, job.sampling.logprobs);
        Ok(prompt_logprobs)
    }
}
