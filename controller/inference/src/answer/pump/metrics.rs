//! Counts the tokens of an answer, and times them.

use izar_cluster::metrics::{Counter, Histogram};
use izar_common::chat::JobEvent;
use izar_common::draft::DraftTokenCounts;
use izar_common::wire::Extensible;
use tokio::time::Instant;

use super::{RunningChoice, TokenPump};
use crate::InferenceService;
use crate::admit::AdmittedRequest;
use crate::answer::repeat::reads_first_answer;

/// Records the token metrics of a turn: counts, time to first token, and inter-token latency.
pub(super) struct TokenMetricsRecorder {
    inter_token_latency: Histogram,
    completion_tokens: Counter,
    /// Whether the first token of any choice has arrived.
    pub has_first_token: bool,
    /// The first token has arrived, but `TokenPump::handle_job_event` has not traced it for `izar explain` yet.
    pub needs_first_token_trace: bool,
    /// When the first job was sent. `None` once a token has arrived.
    first_job_sent: Option<std::time::Instant>,
}

impl TokenMetricsRecorder {
    pub(super) fn new(
        inference: &InferenceService,
        request: &AdmittedRequest,
        first_job_sent: Option<std::time::Instant>,
    ) -> Self {
        let deployment = request.model.deployment.as_str();
        let tokens = &inference.metrics.tokens;
        tokens
            .with_labels(&["prompt", deployment])
            .add(request.job_spec.prompt.len() as u64);
        Self {
            inter_token_latency: inference
                .metrics
                .between_tokens_seconds
                .with_labels(&[deployment]),
            completion_tokens: tokens.with_labels(&["completion", deployment]),
            has_first_token: false,
            needs_first_token_trace: false,
            first_job_sent,
        }
    }

    /// Counts the new tokens of an event. `total_tokens` is the total of its choice so far.
    pub(super) fn record_event(
        &mut self,
        inference: &InferenceService,
        request: &AdmittedRequest,
        choice: &mut RunningChoice<'_>,
        total_tokens: u32,
        now: Instant,
    ) {
        let vectors = choice.generation.vectors.len();
        if total_tokens > choice.token_count || vectors > choice.vector_count {
            choice.failed_workers.clear();
            choice.is_stopped_by_plan = false;
            if !self.has_first_token {
                inference.metrics.record_first_token(
                    request.model.deployment.as_str(),
                    now - request.ctx.arrived_at,
                    request.prompt_tokens(),
                );
                if let Some(sent) = self.first_job_sent.take() {
                    inference
                        .metrics
                        .worker_first_token_seconds
                        .observe(now.into_std() - sent);
                }
                self.has_first_token = true;
                self.needs_first_token_trace = true;
                if let Some(queue_permit) = &request.resources.queue_permit {
                    queue_permit.record_first_token(now.into_std());
                }
            }
            if choice.token_count > 0 {
                self.inter_token_latency.observe(now - choice.last_event_at);
            }
            self.completion_tokens
                .add(u64::from(total_tokens - choice.token_count));
        }
        choice.token_count = total_tokens;
        choice.vector_count = vectors;
        choice.last_event_at = now;
        choice.last_progress_at = now;
    }
}

impl TokenPump<'_> {
    /// Counts the tokens that a draft has proposed. The event brings no token, so the time since the last one keeps
    /// running.
    pub(super) fn record_draft_counts(
        &mut self,
        index: usize,
        drafted: Extensible<DraftTokenCounts>,
    ) {
        let deployment = self.request.model.deployment.as_str();
        for (outcome, count) in [
            ("accepted", drafted.accepted),
            ("rejected", drafted.rejected),
        ] {
            let tokens = &self.inference.metrics.draft_tokens;
            tokens.with_labels(&[outcome, deployment]).add(count.into());
        }
        self.running_turn.add_draft_tokens(*drafted);
        self.choices[index]
            .generation
            .handle_event(JobEvent::Drafted(drafted));
    }

    /// Counts the prompt of a finished answer as hits and misses of the prefix cache, if workers computed it for this
    /// request. An external engine may report nothing about an answer that the controller has cut.
    pub(super) fn record_prefix_cache_tokens(&self) {
        let is_computed = self.request.job_spec.task.is_answer()
            && !self.details.agents.is_empty()
            && !self.is_answer_cache_hit()
            && !reads_first_answer(self.request);
        let has_count = |choice: &RunningChoice<'_>| choice.generation.cached_tokens().is_some();
        let is_reported =
            self.request.model.engine.external.is_none() || self.choices.iter().any(has_count);
        if !is_computed || !is_reported {
            return;
        }

        let deployment = self.request.model.deployment.as_str();
        let usage = self.usage();
        let missed_tokens = usage.prompt_tokens.saturating_sub(usage.cached_tokens);
        for (result, count) in [("hit", usage.cached_tokens), ("miss", missed_tokens)] {
            let tokens = &self.inference.metrics.prefix_cache_tokens;
            tokens.with_labels(&[result, deployment]).add(count.into());
        }
    }
}
