//! Sends an admitted chat to its hosted model, and passes the answer on through the word list.
//!
//! The turn is committed by now. Nothing is retried here: `routes` decides whether another model gets a new turn.

use std::sync::atomic::Ordering;
use std::time::Duration;

use izar_admin_types::TurnStage;
use izar_admin_types::trace::TraceEventKind;
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::wire::Extensible;
use izar_hosted::ProviderCall;
use izar_hosted::events::{self, AnswerUpdate, MAX_ANSWER_BYTES_PER_TOKEN};
use izar_hosted::losses::PromptTruncation;
use izar_state::audit;
use izar_state::command::Command;
use izar_state::turns::TurnAnswerAuditDetails;
use izar_state::turns::usage::UnreportedProviderUsage;
use izar_text::answer_parser::AnswerPartKind;
use tokio::time::{Instant, sleep_until};

use super::client::ClientSink;
use super::outcome::{PendingTurnOutcome, TurnTotals};
use super::pseudonyms::AnswerPseudonymRestorer;
use super::wait::while_connected;
use crate::InferenceService;
use crate::admit::AdmittedRequest;
use crate::admit::hosted::{PreparedProviderRequest, check_access};
use crate::audit_content::AuditedAnswer;
use crate::contexts::StoredAnswerParts;
use crate::error::{Error, ProviderFailureClass};
use crate::generation::{AnswerWordFilter, JobEnd, WorkerEventOutput};
use crate::memory::{self, AnswerMemory};
use crate::output::{AnswerToolCall, ChoiceEnding};
use crate::running_turns::RunningTurnHandle;

/// Relays a hosted model's answer to the client while it arrives.
struct HostedAnswerRelay<'a> {
    inference: &'a InferenceService,
    provider_call: ProviderCall<'a>,
    request: &'a AdmittedRequest,
    hosted_request: &'a PreparedProviderRequest,
    running_turn: &'a RunningTurnHandle,
    restorer: Option<AnswerPseudonymRestorer>,
    word_filter: Option<AnswerWordFilter>,
    answer_audit: AuditedAnswer,
    pieces: StoredAnswerParts,
    memory: AnswerMemory,
    /// What restoring pseudonyms has added to the received bytes.
    restored_bytes: usize,
    has_tool_calls: bool,
    received_bytes: usize,
    time_to_first_token: Option<Duration>,
    /// The text so far, if it has a schema.
    text: String,
}

/// Calls the provider and relays its answer. Returns how the turn ended.
pub async fn relay_answer(
    inference: &InferenceService,
    request: &AdmittedRequest,
    running_turn: &RunningTurnHandle,
    client: &mut ClientSink,
) -> (PendingTurnOutcome, TurnTotals) {
    let hosted_request = request
        .job_spec
        .hosted_request
        .as_deref()
        .expect("its supply is hosted");
    if let Err(error) = check_still_allowed(inference, request, hosted_request).await {
        return (error.into(), TurnTotals::default());
    }
    let word_list_check = request.delivery.word_list_check.as_ref();
    let mut relay = HostedAnswerRelay {
        inference,
        provider_call: ProviderCall::new(&hosted_request.model, hosted_request.body.clone()),
        request,
        hosted_request,
        running_turn,
        restorer: word_list_check
            .and_then(|check| AnswerPseudonymRestorer::new(hosted_request, check.answer_syntax)),
        word_filter: AnswerWordFilter::for_delivery(&request.delivery),
        answer_audit: AuditedAnswer::new(&request.caller),
        pieces: StoredAnswerParts::default(),
        memory: AnswerMemory::beside(&request.resources.memory),
        restored_bytes: 0,
        has_tool_calls: false,
        received_bytes: 0,
        time_to_first_token: None,
        text: String::new(),
    };
    let pending_outcome = loop {
        let next_keep_alive = if request.may_fall_back() {
            None
        } else {
            client.keep_alive_if_due(Instant::now())
        };
        tokio::select! {
            biased;
            () = client.disconnected() => break PendingTurnOutcome::Cancelled,
            () = inference.abort.cancelled() => break Error::ShuttingDown.into(),
            update = relay.provider_call.next_update() => {
                if let Err(pending_outcome) = relay.forward_update(update, client).await {
                    break pending_outcome;
                }
            }
            () = sleep_until(next_keep_alive.unwrap_or_else(Instant::now)), if next_keep_alive.is_some() => {}
        }
    };
    let (usage, estimated_tokens) = relay.charged_usage(&pending_outcome);
    let truncation = relay.prompt_truncation();
    let totals = relay.totals(usage);
    relay.record_metrics(usage);
    // The provider must stop now, however long the record takes.
    drop(relay);
    if usage.is_estimate {
        record_estimate(inference, request, estimated_tokens).await;
    }
    if let Some(truncation) = truncation {
        record_truncation(inference, request, truncation).await;
    }
    (pending_outcome, totals)
}

/// Notes that the provider has read only a part of the prompt: in the audit trail, or else in the log.
async fn record_truncation(
    inference: &InferenceService,
    request: &AdmittedRequest,
    truncation: PromptTruncation,
) {
    let Some(opening) = inference
        .turns
        .find(request.ctx.turn_id)
        .map(|turn| turn.opening)
    else {
        log::warn!(turn:% = request.ctx.turn_id; "a provider has truncated a prompt");
        return;
    };
    let command = audit::AuditCommand::NoteTruncation(Extensible(audit::TruncatedProviderPrompt {
        turn: opening.turn,
        project: opening.project,
        key: opening.key,
        model: opening.deployment,
        estimated_tokens: truncation.estimated_tokens,
        reported_tokens: truncation.reported_tokens,
    }));
    if inference
        .raft
        .propose(Command::Audit(command))
        .await
        .is_err()
    {
        log::warn!(turn:% = request.ctx.turn_id; "cannot record a truncated prompt without a quorum");
    }
}

/// Notes in the audit trail that a part of a turn's charge is an estimate.
async fn record_estimate(inference: &InferenceService, request: &AdmittedRequest, tokens: u32) {
    let Some(opening) = inference
        .turns
        .find(request.ctx.turn_id)
        .map(|turn| turn.opening)
    else {
        return;
    };
    let command = audit::AuditCommand::NoteEstimate(Extensible(UnreportedProviderUsage {
        turn: opening.turn,
        project: opening.project,
        key: opening.key,
        model: opening.deployment,
        day: opening.admission_terms.day,
        tokens,
    }));
    if inference
        .raft
        .propose(Command::Audit(command))
        .await
        .is_err()
    {
        log::warn!(turn:% = request.ctx.turn_id, tokens; "cannot mark an estimated charge without a quorum");
    }
}

/// Checks that the key, the route, the word list and the guard are still those for which the body was written.
async fn check_still_allowed(
    inference: &InferenceService,
    request: &AdmittedRequest,
    hosted_request: &PreparedProviderRequest,
) -> Result<(), Error> {
    let caller = inference.keys.confirm_caller(&request.caller).await?;
    let config = inference.models.config();
    let project = &caller.project.id;
    let route_choice = request
        .model
        .route_choice
        .as_ref()
        .expect("only routes lead to hosted models");
    inference
        .models
        .resolve_hosted(&caller, &route_choice.route, &route_choice.model)?;
    check_access(
        &config,
        &caller,
        &hosted_request.model,
        hosted_request.document_kind,
    )?;

    let current_version = config.filters.get(project).map(|list| list.version);
    let applied_version = request
        .delivery
        .word_list_check
        .as_ref()
        .and_then(|check| check.version);
    let route = config.routes.get(&route_choice.route);
    if !route.is_some_and(|route| route.is_hosted(&route_choice.model))
        || current_version != applied_version
        || config.guard_of(project) != hosted_request.guard.as_ref()
    {
        let reason =
            "the route, or the project's word list or guard, has just changed; retry".into();
        return Err(Error::Interrupted { reason });
    }
    Ok(())
}

impl HostedAnswerRelay<'_> {
    /// Sends a provider's update to the client. `Err` means that the turn has ended, and says how.
    async fn forward_update(
        &mut self,
        update: Result<AnswerUpdate, izar_hosted::Error>,
        client: &mut ClientSink,
    ) -> Result<(), PendingTurnOutcome> {
        let mut update = match update {
            // As with the word list, an answer that has begun ends as filtered.
            Err(izar_hosted::Error::Filtered) if self.received_bytes > 0 => AnswerUpdate {
                finish_reason: Some(events::ProviderFinishReason::Filtered),
                ..AnswerUpdate::default()
            },
            update => update.map_err(|error| self.report_provider_error(error))?,
        };
        // If Izar has shortened the conversation on request, the client knows that the model has read only a part.
        let is_shortened = || self.request.delivery.omissions.contains_kind("truncated");
        if update.finish_reason.is_some() && !is_shortened() {
            self.check_prompt_was_read()?;
        }
        self.hosted_request
            .loss_detector
            .check_arguments(&update)
            .map_err(|error| self.report_provider_error(error.into()))?;
        self.received_bytes += update.bytes;
        if self.received_bytes
            > MAX_ANSWER_BYTES_PER_TOKEN * self.request.job_spec.sampling.max_tokens as usize
        {
            return Err(self
                .report_provider_error(events::Error::TooLarge.into())
                .into());
        }
        if self.time_to_first_token.is_none() {
            self.time_to_first_token = Some(self.request.ctx.arrived_at.elapsed());
            self.hosted_request
                .has_first_token
                .store(true, Ordering::Relaxed);
            self.running_turn.record_event(TraceEventKind::FirstToken);
            self.running_turn.set_stage(TurnStage::Answering);
        }

        if let Some(restorer) = &mut self.restorer {
            let size = |pieces: &[(AnswerPartKind, String)]| {
                pieces.iter().map(|(_, text)| text.len()).sum::<usize>()
            };
            let before = size(&update.pieces);
            let restored = restorer.restore_pieces(update.pieces, update.finish_reason);
            update.pieces = restored.map_err(|error| self.report_provider_error(error.into()))?;
            self.restored_bytes += size(&update.pieces).saturating_sub(before);
        }
        let bytes = memory::BODY_COPIES_IN_MEMORY * (self.received_bytes + self.restored_bytes);
        if !self.memory.try_cover(bytes).map_err(Error::from)? {
            let covered = self.memory.wait_to_cover(bytes);
            let covered = while_connected(self.inference, self.request, client, covered);
            Box::pin(covered).await?.map_err(Error::from)?;
        }
        self.check_constraints(&update).await?;
        let is_filtered = update.finish_reason == Some(events::ProviderFinishReason::Filtered);
        let generated = self.filter_update(update);
        for piece in generated.delta.pieces() {
            self.has_tool_calls |= matches!(piece.kind, AnswerPartKind::Call(_));
            self.answer_audit.push(piece);
            if let Some(pending_exchange) = &self.request.record.pending_exchange {
                pending_exchange.collect_piece(&mut self.pieces, piece);
            }
        }
        if !generated.delta.is_empty() {
            client
                .send_text(0, &generated.delta, Instant::now())
                .map_err(|_| PendingTurnOutcome::Cancelled)?;
        }
        let Some(JobEnd::Finished(finish)) = generated.end else {
            return Ok(());
        };
        let filtered = is_filtered
            || self
                .word_filter
                .as_ref()
                .is_some_and(AnswerWordFilter::has_ended);
        Err(PendingTurnOutcome::Finished {
            last_choice: 0,
            ending: ChoiceEnding {
                has_tool_calls: self.has_tool_calls && finish == FinishReason::Stop && !filtered,
                filtered,
                ..finish.into()
            },
            overall_finish: finish,
            is_inexact: false,
            numerics: None,
            pieces: std::mem::take(&mut self.pieces),
        })
    }

    /// Set if the provider's count shows that it has read only a part of the prompt.
    fn prompt_truncation(&self) -> Option<PromptTruncation> {
        let reported = self.provider_call.reported_usage();
        let truncation = self
            .hosted_request
            .loss_detector
            .prompt_truncation(reported, self.request.job_spec.sampling.max_tokens);
        truncation.filter(|_| self.hosted_request.model.settings.detect_truncation)
    }

    fn check_prompt_was_read(&self) -> Result<(), Error> {
        let Some(PromptTruncation {
            estimated_tokens,
            reported_tokens,
        }) = self.prompt_truncation()
        else {
            return Ok(());
        };
        let reason = format!(
            "has read only {reported_tokens} of the prompt's about {estimated_tokens} tokens; shorten it, or ask an \
             operator to raise the server's context length (or, if its counts are wrong, to set detect_truncation = false)"
        );
        let model = &self.hosted_request.model.name;
        Err(Error::provider(
            model,
            ProviderFailureClass::CutPrompt,
            &reason,
        ))
    }

    /// Checks the answer against its constraints, before the client gets its end or any tool call.
    async fn check_constraints(&mut self, update: &AnswerUpdate) -> Result<(), Error> {
        let constraints = self.hosted_request.constraints.clone();
        let mut calls: Vec<AnswerToolCall> = Vec::new();
        for (kind, text) in &update.pieces {
            match kind {
                AnswerPartKind::Text if constraints.has_schema() => self.text += text,
                AnswerPartKind::Call(_) => calls.push(AnswerToolCall {
                    name: text.clone(),
                    arguments: String::new(),
                }),
                AnswerPartKind::Arguments(index) => calls[*index as usize].arguments += text,
                AnswerPartKind::Text | AnswerPartKind::Reasoning => {}
            }
        }
        let is_complete = update.finish_reason == Some(events::ProviderFinishReason::Stop);
        constraints
            .check_tool_calls(&calls, is_complete)
            .map_err(|error| self.report_provider_error(error.into()))?;
        if !is_complete || !constraints.needs_validation(&calls) {
            return Ok(());
        }
        let inference = self.inference;
        let request = self.request;
        let text = std::mem::take(&mut self.text);
        let conforms = move || constraints.conforms(&text, &calls);
        match inference
            .budget
            .run_blocking(&request.caller.key.id, None, conforms)
            .await?
        {
            Some(true) => Ok(()),
            _ => Err(self.report_provider_error(events::Error::SchemaViolation.into())),
        }
    }

    /// What the client may see of an update.
    fn filter_update(&mut self, update: AnswerUpdate) -> WorkerEventOutput {
        let delivery = &self.request.delivery;
        let mut generated = WorkerEventOutput::default();
        for (kind, text) in update.pieces {
            match kind {
                AnswerPartKind::Reasoning if delivery.hides_reasoning => {}
                AnswerPartKind::Call(1..) | AnswerPartKind::Arguments(1..)
                    if delivery.single_tool_call => {}
                _ => generated.delta.push_part(kind, text, []),
            }
        }
        generated.end = update.finish_reason.map(|end| match end {
            events::ProviderFinishReason::Length => JobEnd::Finished(FinishReason::Length),
            events::ProviderFinishReason::Stop | events::ProviderFinishReason::Filtered => {
                JobEnd::Finished(FinishReason::Stop)
            }
        });
        match &mut self.word_filter {
            Some(word_filter) => word_filter.filter_step(generated),
            None => generated,
        }
    }

    /// Converts a provider's error for the client. It is also logged, because a fall-back may hide it from the client.
    fn report_provider_error(&self, error: izar_hosted::Error) -> Error {
        use izar_hosted::Error as HostedError;

        let model = &self.hosted_request.model;
        let fault = match &error {
            HostedError::Stream(error) if self.received_bytes > 0 && error.is_model_mistake() => {
                ProviderFailureClass::InvalidAnswer
            }
            _ if self.received_bytes > 0 => ProviderFailureClass::FailedMidStream,
            HostedError::Filtered => ProviderFailureClass::Filtered,
            HostedError::ContextTooLong => ProviderFailureClass::PromptTooLong {
                max_context: model.settings.context,
                prompt_tokens: self.hosted_request.estimate.tokens(),
            },
            HostedError::Invalid(field) => ProviderFailureClass::Rejected(*field),
            HostedError::RateLimited(wait_s) => ProviderFailureClass::RateLimited {
                retry_after_s: *wait_s,
            },
            HostedError::Unreachable(_)
            | HostedError::Proxy(_)
            | HostedError::Certificate(_)
            | HostedError::WrongKey
            | HostedError::UnknownModel
            | HostedError::Unpaid
            | HostedError::Status(300..400 | 502 | 503 | 529)
            | HostedError::Stream(events::Error::Overloaded) => ProviderFailureClass::Down,
            HostedError::ConnectionClosed(_)
            | HostedError::Status(_)
            | HostedError::IdleTimeout(_)
            | HostedError::Stream(_) => ProviderFailureClass::FailedBeforeOutput,
        };
        let cause = self.provider_call.describe_error(&error);
        log::warn!(turn:% = self.request.ctx.turn_id, model:% = model.name, cause:%; "a hosted model gave no whole answer");
        Error::provider(&model.name, fault, &cause)
    }

    fn totals(&self, usage: TokenUsage) -> TurnTotals {
        let inference = self.inference;
        let request = self.request;
        let filter_and_check = self
            .word_filter
            .as_ref()
            .zip(request.delivery.word_list_check.as_ref());
        let hits = filter_and_check.map(|(word_filter, word_list_check)| {
            word_filter.findings().hits(&word_list_check.list)
        });
        TurnTotals {
            usage,
            details: Box::new(TurnAnswerAuditDetails {
                answer_digests: vec![self.answer_audit.digest(inference, &request.caller)],
                hits: hits.unwrap_or_default(),
                first_token_ms: self.time_to_first_token.map(|time| time.as_millis() as u32),
                ..TurnAnswerAuditDetails::default()
            }),
            audit_text: self
                .answer_audit
                .to_json()
                .map(|text| serde_json::json!([text]).to_string()),
        }
    }

    /// The usage that is charged, which is never more than was reserved, and how many of these tokens are estimates.
    fn charged_usage(&self, pending_outcome: &PendingTurnOutcome) -> (TokenUsage, u32) {
        let (usage, estimated_tokens) = self.provider_call.usage(self.hosted_request.estimate);
        if matches!(pending_outcome, PendingTurnOutcome::Failed(_))
            && self.received_bytes == 0
            && estimated_tokens > 0
        {
            return (TokenUsage::default(), 0);
        }
        let reserved_prompt = self.hosted_request.reserved_prompt_tokens;
        let max_tokens = self.request.job_spec.sampling.max_tokens;
        let completion_cap = if estimated_tokens > 0 {
            max_tokens
        } else {
            u32::MAX
        };
        let excess = usage.completion_tokens.saturating_sub(completion_cap);
        let prompt_tokens = usage
            .prompt_tokens
            .min(reserved_prompt + max_tokens - usage.completion_tokens.min(max_tokens));
        let completion_tokens = usage
            .completion_tokens
            .min(completion_cap)
            .min(reserved_prompt + max_tokens - prompt_tokens);
        let usage = TokenUsage {
            prompt_tokens,
            completion_tokens,
            cached_tokens: usage.cached_tokens.min(prompt_tokens),
            reasoning_tokens: usage.reasoning_tokens.min(completion_tokens),
            is_estimate: estimated_tokens > 0,
            ..usage
        };
        (
            usage,
            estimated_tokens
                .saturating_sub(excess)
                .min(prompt_tokens + completion_tokens),
        )
    }

    fn record_metrics(&self, usage: TokenUsage) {
        let metrics = &self.inference.metrics;
        let name = self.hosted_request.model.name.as_str();
        for (kind, tokens) in [
            ("prompt", usage.prompt_tokens),
            ("completion", usage.completion_tokens),
        ] {
            metrics.tokens.with_labels(&[kind, name]).add(tokens.into());
        }
        if let Some(time) = self.time_to_first_token {
            metrics.record_first_token(name, time, usage.prompt_tokens);
        }
    }
}
