//! Records a turn in the replicated state: its opening, before the first byte of the answer, and
//! its end.
//!
//! Without a quorum nothing can be recorded. Projects that prefer availability may then have their turns written to the
//! local disk and recorded later (`provisional`).

use std::time::Duration;

use izar_common::backoff::ExponentialBackoff;
use izar_common::id::TurnId;
use izar_consensus::raft::RaftUnavailableError;
use izar_consensus::raft::disk_space::DISK_RESERVATION_THRESHOLD_BYTES;
use izar_state::base::text::SealedTextId;
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::conversations::TurnConversationLink;
use izar_state::sites::PartnerReplicationMode;
use izar_state::turns::quota::QuotaExceeded;
use izar_state::turns::{
    TurnOpening, TurnOutcome, TurnQuotaCheckInputs, TurnRecord, TurnRequestAuditDetails,
};
use tokio::time::Instant;

use crate::admit::{AdmittedRequest, NewOrExistingTurn};
use crate::cacheable::CacheableRequest;
use crate::contexts::StoredExchange;
use crate::error::Error;
use crate::word_lists::WordListWithPromptFindings;
use crate::{InferenceService, audit_content};

/// Backoff after the first failed attempt to record the end of a turn. It doubles after each further one, up to
/// `MAX_TURN_END_COMMIT_BACKOFF`.
const INITIAL_TURN_END_COMMIT_BACKOFF: Duration = Duration::from_millis(100);
const MAX_TURN_END_COMMIT_BACKOFF: Duration = Duration::from_secs(2);
/// How many times a request asks the other site for more quota. It can count against six quotas, and other
/// requests may use up what arrives.
pub(super) const MAX_QUOTA_GRANT_ATTEMPTS: usize = 12;

/// Why the opening of a turn was not recorded.
pub struct TurnOpeningError {
    pub error: Error,
    /// The opening may still be committed, so the end of the turn must be recorded as well.
    pub may_commit: bool,
}

/// Records that a turn begins, or that this controller continues it. No byte of the answer is sent
/// before that.
pub(super) async fn record_opening(
    inference: &InferenceService,
    request: &AdmittedRequest,
) -> Result<(), TurnOpeningError> {
    let mut opening = build_opening(inference, request);
    if let Some(guard_check) = &request.delivery.guard_check {
        guard_check.add_to_record(&mut opening.details);
    }
    if !inference.raft.wait_for_leader().await {
        return open_provisionally(inference, request, opening, "no leader is known", false).await;
    }
    if inference.audit.is_full() {
        return open_provisionally(
            inference,
            request,
            opening,
            "the audit trail's disk is full",
            false,
        )
        .await;
    }
    let command = match &request.turn_kind {
        NewOrExistingTurn::New { .. } => Command::OpenTurn(opening.clone()),
        _ if belongs_to_partner(inference, opening.turn) => Command::AdoptTurn(opening.clone()),
        _ => Command::ResumeTurn {
            turn: opening.turn,
            key: opening.key.clone(),
            origin: opening.origin.clone(),
        },
    };
    let proposed_at = Instant::now();
    match propose_opening(inference, command).await {
        Ok(CommandReply::Done) => {
            inference
                .metrics
                .commit_seconds
                .observe(proposed_at.elapsed());
            // The commit has brought this controller up to date.
            inference
                .keys
                .recheck_turn(request)
                .map_err(|error| TurnOpeningError {
                    error,
                    may_commit: true,
                })
        }
        Ok(CommandReply::Rejected(CommandRejection::UnknownTurn(_))) => Err(TurnOpeningError {
            error: Error::UnknownStream,
            may_commit: false,
        }),
        Ok(CommandReply::Rejected(rejection)) => {
            request.resources.quota_wait.note_rejection(&rejection);
            Err(TurnOpeningError {
                error: inference.quotas.rejection_error(&request.caller, rejection),
                may_commit: false,
            })
        }
        // It may still be committed after we have stopped waiting.
        Err(unavailable) => {
            open_provisionally(inference, request, opening, &unavailable.reason, true).await
        }
    }
}

/// Proposes to open a turn, and asks the other site for more quota if this one has too little.
pub(crate) async fn propose_opening(
    inference: &InferenceService,
    command: Command,
) -> Result<CommandReply, RaftUnavailableError> {
    let mut attempts = 0..MAX_QUOTA_GRANT_ATTEMPTS;
    loop {
        match inference.raft.propose(command.clone()).await {
            Ok(CommandReply::Rejected(CommandRejection::Quota(QuotaExceeded::Share(
                transfer_request,
            )))) if attempts.next().is_some()
                && Box::pin(
                    inference
                        .partner_link
                        .request_quota_transfer(&transfer_request),
                )
                .await => {}
            reply => return reply,
        }
    }
}

/// Whether a turn that a client resumes or repeats belongs to the other site.
pub(super) fn belongs_to_partner(inference: &InferenceService, turn: TurnId) -> bool {
    inference
        .raft
        .state()
        .read(|state| state.partner().is_some() && !state.is_own_turn(&turn))
}

/// Waits until the other site has what is recorded of a turn, if its project or tenant asks for that.
pub(super) async fn wait_for_replication(
    inference: &InferenceService,
    turn: TurnId,
    replication: PartnerReplicationMode,
) -> Result<(), Error> {
    if replication == PartnerReplicationMode::Async || inference.provisional_log.contains(turn) {
        return Ok(());
    }
    Ok(Box::pin(inference.partner_link.confirm_turn(turn, replication)).await?)
}

/// Like [`wait_for_replication`], for the end of a finished turn. A strict turn fails unless its end is recorded.
pub(super) async fn wait_for_end_replication(
    inference: &InferenceService,
    turn: TurnId,
    replication: PartnerReplicationMode,
) -> Result<(), Error> {
    let is_recorded = inference
        .raft
        .state()
        .read(|state| state.turn(&turn).is_none_or(|turn| turn.is_finished()));
    if replication == PartnerReplicationMode::Strict && !is_recorded {
        return Err(Error::Unavailable {
            reason: "the end of its answer was not committed".to_owned(),
        });
    }
    wait_for_replication(inference, turn, replication).await
}

pub(super) fn build_opening(
    inference: &InferenceService,
    request: &AdmittedRequest,
) -> TurnOpening {
    let today = inference.quotas.today(&request.caller);
    let word_list_check = request.delivery.word_list_check.as_ref();
    TurnOpening {
        turn: request.ctx.turn_id,
        tenant: request.caller.tenant.clone(),
        project: request.caller.key.project.clone(),
        key: request.caller.key.id.clone(),
        deployment: request.model.deployment.clone(),
        revision: request.model.revision,
        prompt_tokens: request.prompt_tokens(),
        max_tokens: request.job_spec.sampling.max_tokens,
        stream: request.delivery.stream,
        origin: inference.raft.origin().clone(),
        idempotency: if let NewOrExistingTurn::New { idempotency } = request.turn_kind {
            idempotency
        } else {
            None
        },
        provisional: false,
        admission_terms: TurnQuotaCheckInputs {
            day: today.day,
            day_began_ms: today.span_ms.start,
            replicated: request.replication(),
            rate_ms: inference.raft.clock().rate_time_ms(),
            tokens: request.reserved_tokens(),
            nonce: request.caller.nonce,
            link: request
                .record
                .pending_exchange
                .as_ref()
                .map(|pending_exchange| pending_exchange.link),
        },
        details: Box::new(TurnRequestAuditDetails {
            address: request.ctx.address.map(|address| address.to_canonical()),
            route: request.ctx.metric_labels.route.to_owned(),
            parameters: format_parameters(inference, request),
            adapter: request.model.adapter_id(),
            sources: request.record.source_items.iter().copied().collect(),
            request_digest: Some(request.record.audited_body.digest),
            filter: word_list_check.and_then(|word_list_check| word_list_check.version),
            hits: word_list_check
                .map(WordListWithPromptFindings::hits)
                .unwrap_or_default(),
            cached: request
                .delivery
                .cacheable
                .as_ref()
                .is_some_and(CacheableRequest::is_hit),
            cache_seed: request.record.cache_seed,
        }),
    }
}

fn format_parameters(inference: &InferenceService, request: &AdmittedRequest) -> String {
    let mut parameters = match request.embedding_count() {
        0 => audit_content::format_parameters(
            &request.job_spec.sampling,
            request.ctx.turn_id,
            request.job_spec.choice_count,
            request.delivery.stop_strings.len(),
            &request.record.image_digests,
        ),
        input_count => format!("inputs={input_count}"),
    };
    if let Some(route_choice) = &request.model.route_choice {
        parameters += &format!(" via={}", route_choice.route);
    }
    if let Some(hosted_request) = request
        .job_spec
        .hosted_request
        .as_ref()
        .filter(|_| !request.is_prompt_rejected())
    {
        parameters += &format!(" sent_to={}", hosted_request.model.host());
    }
    // A turn that moves to this site keeps its user, even if it is resumed without the header.
    let recorded_user = request.turn_kind.existing_turn().and_then(|id| {
        let state = inference.raft.state();
        state.read(|state| state.turn(&id)?.opening.facts().user)
    });
    if let Some(user) =
        recorded_user.or_else(|| inference.user_digest(&request.caller, request.ctx.user))
    {
        user.add_to(&mut parameters);
    }
    parameters
}

/// Whether only the replicated state can allow the turn.
pub(super) fn needs_quorum(request: &AdmittedRequest) -> bool {
    request.caller.has_quota()
        || request.caller.nonce.is_some()
        || request.job_spec.hosted_request.is_some()
        || request.record.pending_exchange.is_some()
        || request.caller.project.audit_texts
        || request.replication() == PartnerReplicationMode::Strict
}

/// Writes the opening of a turn that cannot be recorded now to the local disk, if its project allows that.
/// `may_commit`: the replicated state may still record it.
async fn open_provisionally(
    inference: &InferenceService,
    request: &AdmittedRequest,
    opening: TurnOpening,
    reason: &str,
    may_commit: bool,
) -> Result<(), TurnOpeningError> {
    let refuse = |reason: String| {
        Err(TurnOpeningError {
            error: Error::Unavailable { reason },
            may_commit,
        })
    };
    inference
        .keys
        .recheck_turn(request)
        .map_err(|error| TurnOpeningError { error, may_commit })?;
    if !request.caller.project.available {
        return refuse(reason.to_owned());
    }
    if inference.raft.rollback_recovery().is_recovering() {
        return refuse(format!("{reason}; this controller's data is an old copy"));
    }
    if needs_quorum(request) {
        return refuse(format!(
            "{reason}; quotas, signed requests, strict replication, audited texts, hosted models and stored turns need a quorum"
        ));
    }
    if !matches!(
        request.turn_kind,
        NewOrExistingTurn::New { idempotency: None }
    ) {
        return refuse(format!(
            "{reason}; without a quorum, streams cannot be resumed and Idempotency-Keys cannot be used"
        ));
    }
    match inference
        .provisional_log
        .open_turn(TurnOpening {
            provisional: true,
            ..opening
        })
        .await
    {
        Ok(()) => Ok(()),
        Err(error) => refuse(format!("{reason}; {error}")),
    }
}

/// Whether a turn is recorded as cancelled or failed. Several connections can read one turn, and the
/// end of one of them returns the turn's share of the quotas; the others must not go on without it.
/// The same holds once the leader has released the reservation of an abandoned turn.
pub(super) fn is_aborted(inference: &InferenceService, turn: TurnId) -> bool {
    inference.raft.state().read(|state| {
        let closed = state.turn(&turn).and_then(|turn| turn.closed.as_ref());
        match closed {
            Some((_, TurnOutcome::Cancelled { .. } | TurnOutcome::Failed { .. })) => true,
            Some((_, TurnOutcome::Abandoned)) => state.is_released(&turn),
            Some((_, TurnOutcome::Finished { .. })) | None => false,
        }
    })
}

/// Records that a turn has finished, and adds it to its context.
pub(super) async fn append_exchange(
    inference: &InferenceService,
    request: &AdmittedRequest,
    link: TurnConversationLink,
    mut exchange: StoredExchange,
    outcome: TurnOutcome,
) -> Result<(), Error> {
    let turn = request.ctx.turn_id;
    let state = inference.raft.state();
    // The first recorded end counts, so a repeated request need not store its images again.
    if !state.read(|state| state.turn(&turn).is_some_and(TurnRecord::is_finished)) {
        Box::pin(exchange.store_images(inference, &request.caller, turn, link)).await?;
    }
    let sealed = inference
        .sealed_texts
        .seal(
            &request.caller.tenant,
            SealedTextId::exchange(turn),
            &exchange,
        )
        .await?;
    // Many large turns can have been admitted at once. The disk's reserve is enough for the small ones.
    let _disk_reservation = if sealed.len() > DISK_RESERVATION_THRESHOLD_BYTES {
        Some(
            Box::pin(
                inference
                    .raft
                    .reserve_disk_space(Some(&request.caller.tenant), sealed.len()),
            )
            .await?,
        )
    } else {
        None
    };
    let command = Command::AppendTurn {
        turn,
        outcome,
        sealed,
    };
    match inference.raft.propose(command).await? {
        CommandReply::Done => Ok(()),
        CommandReply::Rejected(rejection) => {
            Err(inference.quotas.rejection_error(&request.caller, rejection))
        }
    }
}

/// Records how a turn ended, however long that takes. Without a quorum the end is written to the local disk and
/// recorded later, by the next process if need be.
pub(crate) async fn record_end(inference: &InferenceService, turn: TurnId, outcome: TurnOutcome) {
    if inference.provisional_log.contains(turn) {
        return inference.provisional_log.close_turn(turn, outcome).await;
    }
    let mut backoff =
        ExponentialBackoff::new(INITIAL_TURN_END_COMMIT_BACKOFF, MAX_TURN_END_COMMIT_BACKOFF);
    while !try_record_end(inference, turn, &outcome).await {
        if inference
            .provisional_log
            .try_defer_end(turn, outcome.clone())
            .await
        {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(backoff.next_delay()) => {}
            () = inference.abort.cancelled() => {
                return log::warn!(turn:%; "stopped before the end of a turn was recorded");
            }
        }
    }
}

/// Tries once to record the end of a turn. Returns false if there was no quorum.
pub(super) async fn try_record_end(
    inference: &InferenceService,
    turn: TurnId,
    outcome: &TurnOutcome,
) -> bool {
    match inference
        .raft
        .propose(Command::CloseTurn {
            turn,
            outcome: outcome.clone(),
        })
        .await
    {
        Ok(CommandReply::Done) => {}
        // The turn was never opened, an earlier attempt closed it but its reply was lost, or
        // another controller has taken it over.
        Ok(CommandReply::Rejected(CommandRejection::UnknownTurn(_))) => {
            log::debug!(turn:%; "no such turn was open")
        }
        Ok(CommandReply::Rejected(rejection)) => {
            log::error!(turn:%, rejection:%; "the end of a turn was rejected")
        }
        Err(unavailable) => {
            log::debug!(turn:%, reason = unavailable.reason; "cannot record the end of a turn without a quorum");
            return false;
        }
    }
    true
}
