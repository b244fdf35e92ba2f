//! A job that wants the log-probabilities of its prompt.
//!
//! They come from a request of their own, so that the answer can be empty, or continue on another worker.

use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, ensure};
use izar_common::chat::{Finish, Job, JobEvent, Logprobs};

use super::{Answer, keep_best};
use crate::dialect;
use crate::http::Complaint;

/// With 20 alternatives for each token, an event has about 40 kB.
const EVENT_TOKENS: usize = 256;

impl Answer<'_> {
    /// Sends the scores that the client lacks, and then the answer.
    pub(super) async fn after_scores(&mut self, job: &Job) -> anyhow::Result<Finish> {
        let mut position = job.delivered.len();
        if position < job.echoed() {
            let scores = self.score(job).await?;
            for logprobs in scores[position..].chunks(EVENT_TOKENS) {
                let event = JobEvent::Tokens {
                    position: position as u32,
                    tokens: job.prompt[position + 1..][..logprobs.len()].to_vec(),
                    logprobs: logprobs.to_vec(),
                };
                self.outbox.send((self.id, event)).await?;
                position += logprobs.len();
            }
        }

        let mut rest = job.clone();
        rest.delivered = job.answered().to_vec();
        let is_end = |token| !job.sampling.ignore_eos && self.engine.text.eos().contains(token);
        if rest.delivered.last().is_some_and(is_end) {
            return Ok(Finish::Stop);
        }
        self.part(&rest, None).await
    }

    /// Returns an entry for each token of the prompt after the first.
    async fn score(&self, job: &Job) -> anyhow::Result<Vec<Logprobs>> {
        let engine = self.engine;
        let mut scoring = job.clone();
        scoring.delivered.clear();
        scoring.sampling.max_tokens = 1;
        let mut stream = engine.open(&scoring, None, true).await?;

        let mut scores = Vec::new();
        loop {
            let data = stream.reply.event().await?;
            let data = data.context("the engine's answer broke off")?;
            let event = dialect::of(engine.kind).event(&data, 0, &engine.text)?;
            if let Some(counted) = event.prompt_tokens {
                stream.check_prompt(counted)?;
            }
            scores.extend(event.logprobs);
            if event.finish.is_some() || scores.len() > job.prompt.len() {
                break;
            }
        }
        engine.silent_ms.store(0, Relaxed);

        // The last entry belongs to the token that the engine has drawn.
        scores.pop();
        ensure!(
            scores.len() == job.echoed(),
            Complaint::refusal("it has no `logprobs` for the prompt, which `echo` needs".into())
        );
        keep_best(&mut scores, job.sampling.logprobs);
        Ok(scores)
    }
}
