//! Passes tokens from the workers to the client, until every choice of a turn has ended.
//!
//! The choices are computed in parallel, each by its own job. If a worker fails, or a job makes no progress for too
//! long, the job is sent to another replica as soon as one is ready, and continues after the last token that has
//! arrived. All choices are polled in rotation, so a fast one cannot starve the others.

mod choice;
mod failover;
mod memory;
mod metrics;
mod planned_stop;
mod takeover;
mod waiting;

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use izar_admin_types::TurnStage;
use izar_admin_types::trace::TraceEventKind;
use izar_cluster::agents::{JobEventStream, JobLostError};
use izar_common::chat::{FinishReason, JobEvent, JobTask, TokenUsage};
use izar_common::draft::DraftTokenCounts;
use izar_common::id::NumericsId;
use izar_common::wire::faults::JOB_UNREAD_REASON;
use izar_state::filter::FilterFindings;
use izar_state::turns::TurnAnswerAuditDetails;
use tokio::time::Instant;

use self::choice::{ChoiceEvent, ChoiceEventSource, RunningChoice};
use self::metrics::TokenMetricsRecorder;
use super::client::ClientSink;
use super::jobs::{crash_watch, send_adapter_and_resubmit};
use super::outcome::{PendingTurnOutcome, TurnTotals};
use super::record;
use super::reservation::QuotaReservationLapseDetector;
use super::wait::AnswerTokenSource;
use crate::InferenceService;
use crate::admit::AdmittedRequest;
use crate::audit_content::AuditedAnswer;
use crate::cache::AnswerCacheWriter;
use crate::cacheable::CacheableRequest;
use crate::contexts::StoredAnswerParts;
use crate::error::Error;
use crate::generation::{
    AnswerWordFilter, ChoiceGeneration, JobEnd, MAX_JOB_ATTEMPTS, OutputProcessingSettings,
};
use crate::memory::AnswerMemory;
use crate::output::ChoiceEnding;
use crate::running_turns::RunningTurnHandle;

/// The most agents that the record of a turn names.
const MAX_AGENTS_PER_TURN_RECORD: usize = 16;

/// Passes on tokens until every choice has ended, and retries failed jobs. Returns how the turn
/// ended.
pub async fn pump_tokens(
    inference: &InferenceService,
    request: &AdmittedRequest,
    running_turn: &RunningTurnHandle,
    job_streams: Vec<JobEventStream>,
    token_source: AnswerTokenSource,
    client: &mut ClientSink,
) -> (PendingTurnOutcome, TurnTotals) {
    if let AnswerTokenSource::Hosted = token_source {
        return Box::pin(super::hosted::relay_answer(
            inference,
            request,
            running_turn,
            client,
        ))
        .await;
    }
    let mut pump = TokenPump::new(inference, request, running_turn, job_streams, token_source);
    client.set_numerics(pump.numerics());
    let silence_timeout = inference.limits.worker_silence_timeout();
    // Polling a token takes its lock, which all streams would share.
    let mut abort = pin!(inference.abort.child_token().cancelled_owned());
    let mut memory = AnswerMemory::beside(&request.resources.memory);
    let mut tick = pin!(tokio::time::sleep_until(
        pump.keep_alive_and_next_tick(client, silence_timeout)
    ));
    let mut quota_watch = QuotaReservationLapseDetector::for_request(request);
    let mut rotation = 0;
    loop {
        // Polls a different choice first each time.
        rotation += 1;
        let (index, choice_event) = tokio::select! {
            biased;
            next = poll_fn(|cx| pump.poll(rotation, cx)) => next,
            () = client.disconnected(), if !pump.is_client_gone => {
                pump.is_client_gone = true;
                if !pump.has_cache_readers() {
                    return (PendingTurnOutcome::Cancelled, pump.totals());
                }
                continue;
            }
            () = &mut abort => return (PendingTurnOutcome::Failed(Error::ShuttingDown), pump.totals()),
            () = &mut tick => {
                let now = Instant::now();
                let find_silent = |(index, choice): (usize, &RunningChoice<'_>)| Some((index, choice.silence_failure(silence_timeout, now)?));
                match pump.choices.iter().enumerate().find_map(find_silent) {
                    Some((index, event)) => (index, ChoiceEvent::Job(Ok(event))),
                    None => {
                        tick.as_mut().reset(pump.keep_alive_and_next_tick(client, silence_timeout));
                        continue;
                    }
                }
            }
        };
        if request.caller.has_quota() && record::is_aborted(inference, request.ctx.turn_id) {
            let reason = "another connection to the same answer has ended it, or it was abandoned"
                .to_owned();
            return (
                PendingTurnOutcome::Failed(Error::Interrupted { reason }),
                pump.totals(),
            );
        }
        match (&mut quota_watch, &choice_event) {
            (Some(quota_watch), ChoiceEvent::Job(Ok(JobEvent::Tokens { .. }))) => {
                quota_watch.record_event()
            }
            (Some(quota_watch), ChoiceEvent::Resubmitted(Ok(_))) => {
                if let Err(error) =
                    Box::pin(quota_watch.confirm(inference, request.ctx.turn_id)).await
                {
                    return (PendingTurnOutcome::Failed(error), pump.totals());
                }
            }
            _ => {}
        }
        let pending_outcome = match choice_event {
            ChoiceEvent::Job(event) => pump.handle_job_event(index, event, client),
            ChoiceEvent::Resubmitted(submitted) => {
                pump.handle_resubmitted(index, submitted, client)
            }
        };
        if pump.is_client_gone && (pending_outcome.is_some() || !pump.has_cache_readers()) {
            return (PendingTurnOutcome::Cancelled, pump.totals());
        }
        if let Some(pending_outcome) = pending_outcome {
            return (pending_outcome, pump.totals());
        }
        if let Err(pending_outcome) = pump.reserve_memory(&mut memory, client).await {
            return (pending_outcome, pump.totals());
        }
        if tick.is_elapsed() || std::mem::take(&mut pump.failover_started) {
            tick.as_mut()
                .reset(pump.keep_alive_and_next_tick(client, silence_timeout));
        }
    }
}

/// Moves the tokens of a turn's choices from their sources to the client.
struct TokenPump<'a> {
    inference: &'a InferenceService,
    request: &'a AdmittedRequest,
    running_turn: &'a RunningTurnHandle,
    choices: Vec<RunningChoice<'a>>,
    token_metrics: TokenMetricsRecorder,
    /// `Length` if at least one choice reached `max_tokens`.
    overall_finish: FinishReason,
    /// A choice continued with different numerics than it had begun with.
    is_inexact: bool,
    /// A choice has just lost its worker, so the client needs keep-alives more often.
    failover_started: bool,
    /// The answer so far, if it is to be stored.
    pieces: StoredAnswerParts,
    /// Set if the answer is to be cached. It then has one choice.
    cache_writer: Option<AnswerCacheWriter>,
    /// Once the client is gone, the answer goes on only while equal requests read it from the cache.
    is_client_gone: bool,
    /// Times, agents and moves so far.
    details: TurnAnswerAuditDetails,
}

impl<'a> TokenPump<'a> {
    fn new(
        inference: &'a InferenceService,
        request: &'a AdmittedRequest,
        running_turn: &'a RunningTurnHandle,
        job_streams: Vec<JobEventStream>,
        token_source: AnswerTokenSource,
    ) -> Self {
        let settings = generation_settings(request);
        let first_job_sent = job_streams.iter().map(|stream| stream.sent_at).min();
        let mut details = TurnAnswerAuditDetails::default();
        job_streams
            .iter()
            .for_each(|stream| record_agent(&mut details, stream));
        let from_worker = |(choice_index, stream): (u32, JobEventStream)| {
            running_turn.record_placement(
                choice_index,
                &stream.agent,
                &stream.worker,
                stream.decision.as_ref(),
            );
            (stream.numerics, ChoiceEventSource::Worker(Box::new(stream)))
        };
        let (sources, cache_writer): (Vec<_>, _) = match token_source {
            AnswerTokenSource::Workers(cache_writer) => (
                (0..).zip(job_streams).map(from_worker).collect(),
                cache_writer,
            ),
            AnswerTokenSource::Hosted => unreachable!("it has no tokens"),
            AnswerTokenSource::Precomputed(cache_reader) => {
                let source = |_| {
                    (
                        cache_reader.numerics(),
                        ChoiceEventSource::Cache(
                            cache_reader.clone().into_events(settings.prompt_tokens),
                        ),
                    )
                };
                (
                    (0..request.job_spec.choice_count).map(source).collect(),
                    None,
                )
            }
        };

        let mut is_inexact = false;
        let running_choice = |(choice_index, (numerics, source))| {
            let initial_numerics = request.delivery.cursor.numerics;
            let agent = match &source {
                ChoiceEventSource::Worker(stream) => Some(stream.agent.clone()),
                _ => None,
            };
            let mut running_choice = RunningChoice {
                index: choice_index,
                source,
                generation: ChoiceGeneration::new(
                    request.model.tokenizer.clone(),
                    settings.clone(),
                ),
                word_filter: AnswerWordFilter::for_delivery(&request.delivery),
                answer_audit: AuditedAnswer::new(&request.caller),
                last_event_at: Instant::now(),
                last_progress_at: Instant::now(),
                moves_for_room: 0,
                token_count: 0,
                vector_count: 0,
                numerics: initial_numerics,
                is_resumed: initial_numerics.is_some()
                    && request.delivery.cursor.received_events[choice_index as usize] > 0,
                agent,
                was_stopped: false,
                failed_workers: Vec::new(),
                is_stopped_by_plan: false,
                failed_live_workers: Vec::new(),
                workers_lacking_adapter: Vec::new(),
            };
            is_inexact |= running_choice.switch_numerics(numerics);
            running_choice
        };
        let choices = (0..).zip(sources).map(running_choice).collect();
        Self {
            inference,
            request,
            running_turn,
            choices,
            token_metrics: TokenMetricsRecorder::new(inference, request, first_job_sent),
            overall_finish: FinishReason::Stop,
            is_inexact,
            failover_started: false,
            pieces: StoredAnswerParts::default(),
            cache_writer,
            is_client_gone: false,
            details,
        }
    }

    /// Polls all choices for the next event, beginning with the one that `rotation` selects.
    fn poll(&mut self, rotation: usize, cx: &mut Context<'_>) -> Poll<(usize, ChoiceEvent)> {
        let count = self.choices.len();
        for index in (0..count).map(|i| (i + rotation) % count) {
            if let Poll::Ready(event) = self.choices[index].poll(cx) {
                return Poll::Ready((index, event));
            }
        }
        Poll::Pending
    }

    /// The numerics id of the answer: `NOT_REPRODUCIBLE` if the choices differ.
    fn numerics(&self) -> Option<NumericsId> {
        let first = self.choices[0].numerics;
        let all_equal = self.choices.iter().all(|choice| choice.numerics == first);
        if all_equal {
            first
        } else {
            Some(NumericsId::NOT_REPRODUCIBLE)
        }
    }

    /// The usage of all choices together. The prompt counts once. Of its tokens, only those count as cached that no
    /// choice had to prefill: the first choice may fill the prefix cache for the others.
    fn usage(&self) -> TokenUsage {
        let cached_tokens = self
            .choices
            .iter()
            .map(|choice| choice.generation.cached_tokens().unwrap_or(0))
            .min()
            .unwrap_or(0);
        let completion_tokens = self
            .choices
            .iter()
            .map(|choice| choice.generation.usage().completion_tokens)
            .sum();
        let reasoning_tokens = self
            .choices
            .iter()
            .map(|choice| choice.generation.usage().reasoning_tokens)
            .sum();
        let mut drafted = DraftTokenCounts::NONE;
        for choice in &self.choices {
            let usage = choice.generation.usage();
            drafted += usage.drafted.capped_at(usage.completion_tokens);
        }
        let prompt_tokens = self.request.job_spec.prompt.len() as u32;
        TokenUsage {
            prompt_tokens,
            cached_tokens: if self.is_answer_cache_hit() {
                prompt_tokens
            } else {
                cached_tokens
            },
            completion_tokens,
            reasoning_tokens,
            drafted,
            is_estimate: false,
        }
    }

    fn is_answer_cache_hit(&self) -> bool {
        let cacheable = self.request.delivery.cacheable.as_ref();
        cacheable.is_some_and(CacheableRequest::is_hit)
    }

    fn has_cache_readers(&self) -> bool {
        self.cache_writer
            .as_ref()
            .is_some_and(AnswerCacheWriter::has_readers)
    }

    fn totals(&self) -> TurnTotals {
        let mut findings = FilterFindings::default();
        for word_filter in self.choices.iter().flat_map(|choice| &choice.word_filter) {
            findings.merge(word_filter.findings());
        }
        let word_list_check = self.request.delivery.word_list_check.as_ref();
        // Embeddings have no text to audit.
        let answer_audits = self
            .choices
            .iter()
            .map(|choice| &choice.answer_audit)
            .filter(|_| self.request.embedding_count() == 0);
        let texts: Vec<_> = answer_audits
            .clone()
            .filter_map(AuditedAnswer::to_json)
            .collect();
        TurnTotals {
            usage: self.usage(),
            details: Box::new(TurnAnswerAuditDetails {
                answer_digests: answer_audits
                    .map(|audit| audit.digest(self.inference, &self.request.caller))
                    .collect(),
                hits: word_list_check.map_or_else(Vec::new, |word_list_check| {
                    findings.hits(&word_list_check.list)
                }),
                ..self.details.clone()
            }),
            audit_text: (!texts.is_empty()).then(|| serde_json::Value::from(texts).to_string()),
        }
    }

    /// Writes a keep-alive if one is due. Returns when the next one is due, or the next worker will have been silent
    /// for too long.
    fn keep_alive_and_next_tick(
        &self,
        client: &mut ClientSink,
        silence_timeout: Duration,
    ) -> Instant {
        let now = Instant::now();
        let on_workers = self
            .choices
            .iter()
            .filter(|choice| matches!(choice.source, ChoiceEventSource::Worker(_)));
        let worker_deadline = on_workers
            .map(|choice| choice.last_progress_at)
            .min()
            .unwrap_or(now)
            + silence_timeout;
        client
            .keep_alive_if_due(now)
            .map_or(worker_deadline, |keep_alive_at| {
                keep_alive_at.min(worker_deadline)
            })
    }

    /// Handles an event of a choice's job. Returns how the turn ended, if it did.
    fn handle_job_event(
        &mut self,
        index: usize,
        event: Result<JobEvent, JobLostError>,
        client: &mut ClientSink,
    ) -> Option<PendingTurnOutcome> {
        let now = Instant::now();
        // A worker answers a generation job with `Tuned` only if it lacks the job's adapter.
        if let (Ok(JobEvent::Tuned(_)), ChoiceEventSource::Worker(stream)) =
            (&event, &self.choices[index].source)
        {
            let location = stream.location();
            let job = self.continuation_job(index, 0);
            let choice = &mut self.choices[index];
            choice.workers_lacking_adapter.push(location.worker.clone());
            let tried_workers = choice.workers_lacking_adapter.clone();
            let submission = send_adapter_and_resubmit(
                self.inference,
                self.request,
                location,
                job,
                tried_workers,
            );
            choice.source = ChoiceEventSource::Resubmitting(Box::pin(submission));
            return None;
        }
        if let Err(JobLostError(reason)) = &event {
            if let Err(error) = self.check_repeatable(index, client) {
                return Some(PendingTurnOutcome::Failed(error));
            }
            if reason == JOB_UNREAD_REASON {
                self.continue_stopped_job(index, client);
                return None;
            }
        }
        if let Ok(JobEvent::Progress(stage)) = event {
            self.handle_progress(index, stage, now);
            return None;
        }
        if let Ok(JobEvent::Drafted(drafted)) = event {
            self.record_draft_counts(index, drafted);
            return None;
        }
        let choice = &mut self.choices[index];
        if let (Ok(JobEvent::Failed { .. }), ChoiceEventSource::Worker(stream)) =
            (&event, &choice.source)
            && stream.is_crash_watched
            && choice.failed_live_workers.len() < MAX_JOB_ATTEMPTS as usize
        {
            choice.failed_live_workers.push(stream.worker.clone());
        }
        let generated = match (event, &mut choice.word_filter) {
            (Ok(event), Some(word_filter)) => {
                word_filter.handle_event(&mut choice.generation, event)
            }
            (Ok(event), None) => choice.generation.handle_event(event),
            (Err(JobLostError(reason)), _) => choice.generation.handle_job_lost(reason),
        };
        if let Some(cache_writer) = &self.cache_writer {
            cache_writer.publish(choice.generation.tokens_from_workers(), choice.numerics);
        }
        let tokens = choice.generation.usage().completion_tokens;
        self.token_metrics
            .record_event(self.inference, self.request, choice, tokens, now);
        generated
            .delta
            .pieces()
            .for_each(|piece| choice.answer_audit.push(piece));
        let choice_index = choice.index;
        self.running_turn
            .set_answer_tokens(self.usage().completion_tokens);
        if std::mem::take(&mut self.token_metrics.needs_first_token_trace) {
            self.details.first_token_ms =
                Some((now - self.request.ctx.arrived_at).as_millis() as u32);
            self.running_turn.record_event(TraceEventKind::FirstToken);
        }
        if !generated.delta.is_empty() {
            self.running_turn.set_stage(TurnStage::Answering);
            if let Some(pending_exchange) = &self.request.record.pending_exchange {
                generated
                    .delta
                    .pieces()
                    .for_each(|piece| pending_exchange.collect_piece(&mut self.pieces, piece));
            }
            self.is_client_gone = self.is_client_gone
                || client
                    .send_text(choice_index, &generated.delta, now)
                    .is_err();
        }
        match generated.end? {
            JobEnd::Finished(finish) => self.finish_choice(index, finish, client),
            JobEnd::Refused { reason } => Some(PendingTurnOutcome::Failed(Error::Invalid {
                field: None,
                message: reason,
            })),
            JobEnd::Failed {
                reason,
                retryable: true,
            } => Some(PendingTurnOutcome::Failed(Error::Interrupted { reason })),
            JobEnd::Failed { reason, .. } => {
                Some(PendingTurnOutcome::Failed(Error::Failed { reason }))
            }
            JobEnd::Retry { reason, attempt } => {
                if let Err(error) = self.check_planned_stop(index, &reason) {
                    return Some(PendingTurnOutcome::Failed(error));
                }
                if let Err(error) = self.restart_if_needed(index, attempt, client) {
                    let error = self.choices[index].explain_failure(error);
                    return Some(PendingTurnOutcome::Failed(error));
                }
                client.mark_failover();
                self.failover_started = true;
                self.fail_over(index, attempt, &reason);
                None
            }
        }
    }

    /// Ends a choice. Returns how the turn ended, if this was the last one.
    fn finish_choice(
        &mut self,
        index: usize,
        finish: FinishReason,
        client: &mut ClientSink,
    ) -> Option<PendingTurnOutcome> {
        let choice = &mut self.choices[index];
        if let ChoiceEventSource::Worker(stream) = &choice.source {
            let watch = crash_watch(self.inference, self.request);
            self.inference.agents.record_finished(
                watch,
                &stream.worker,
                &choice.failed_live_workers,
            );
        }
        choice.source = ChoiceEventSource::Ended;
        let choice_index = choice.index;
        if client.is_beyond_end(choice_index) {
            return Some(PendingTurnOutcome::Failed(Error::UnknownStream));
        }
        client.set_vectors(choice_index, choice.generation.vectors.take());
        if let JobTask::Transcribe(_) = self.request.job_spec.task {
            client.set_transcript_tokens(choice_index, choice.generation.tokens_from_workers());
        }
        let ending = if choice
            .word_filter
            .as_ref()
            .is_some_and(AnswerWordFilter::has_ended)
        {
            ChoiceEnding {
                filtered: true,
                ..finish.into()
            }
        } else {
            ChoiceEnding {
                has_tool_calls: finish == FinishReason::Stop && choice.generation.has_tool_calls(),
                stop_string: choice.generation.stop_string().map(str::to_owned),
                ..finish.into()
            }
        };
        if let Some(cache_writer) = self.cache_writer.take() {
            cache_writer.finish(finish, choice.generation.usage().completion_tokens);
        }
        if finish == FinishReason::Length {
            self.overall_finish = finish;
        }
        if !self.choices.iter().any(RunningChoice::is_running) {
            let deployment = self.request.model.deployment.as_str();
            let cached = u64::from(self.usage().cached_tokens);
            self.inference
                .metrics
                .cached_prompt_tokens
                .with_labels(&[deployment])
                .add(cached);
            self.record_prefix_cache_tokens();
            let overall_finish = self.overall_finish;
            let is_inexact = self.is_inexact;
            let numerics = self.numerics();
            return Some(PendingTurnOutcome::Finished {
                last_choice: choice_index,
                ending,
                overall_finish,
                is_inexact,
                numerics,
                pieces: std::mem::take(&mut self.pieces),
            });
        }
        client
            .end_choice(choice_index, ending)
            .err()
            .map(|_| PendingTurnOutcome::Cancelled)
    }
}

fn generation_settings(request: &AdmittedRequest) -> OutputProcessingSettings {
    OutputProcessingSettings {
        stop_strings: request.delivery.stop_strings.clone(),
        shown_special_tokens: request.delivery.shown_special_tokens.clone(),
        include_stop: request.job_spec.sampling.include_stop,
        min_tokens: request.job_spec.sampling.min_tokens,
        prompt_tokens: request.job_spec.prompt.len() as u32,
        max_tokens: request.job_spec.sampling.max_tokens,
        has_logprobs: request.job_spec.sampling.logprobs.is_some(),
        continues_prompt: request.delivery.continues_prompt,
        echo: request.delivery.echo.clone(),
        answer_parser: request.delivery.answer_parser.clone(),
        vector_count: request.embedding_count(),
        hides_reasoning: request.delivery.hides_reasoning,
        single_tool_call: request.delivery.single_tool_call,
    }
}

fn record_agent(details: &mut TurnAnswerAuditDetails, stream: &JobEventStream) {
    if details.agents.len() < MAX_AGENTS_PER_TURN_RECORD && !details.agents.contains(&stream.agent)
    {
        details.agents.push(stream.agent.clone());
    }
}
