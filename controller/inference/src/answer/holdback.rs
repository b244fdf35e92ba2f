//! Holds an answer back until the project's guard has checked all of it.
//!
//! The token pump writes to a buffer instead of the client, so it makes no difference where the answer comes from. Only
//! what the guard allows reaches the real client, the stored conversation and a finished turn's record.

use std::pin::pin;

use izar_cluster::agents::JobEventStream;
use izar_common::chat::{FinishReason, ToolCall};
use izar_state::filter::{self, CategoryHitCount, FilterDirection};
use izar_state::turns::{TurnAnswerAuditDetails, TurnOutcome};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::client::ClientSink;
use super::outcome::{PendingTurnOutcome, TurnTotals};
use super::pump::pump_tokens;
use super::wait::{AnswerTokenSource, WAITING_KEEP_ALIVE_DELAY};
use crate::InferenceService;
use crate::admit::{AdmittedRequest, NewOrExistingTurn};
use crate::audit_content::AuditedAnswer;
use crate::contexts::StoredAnswerParts;
use crate::error::Error;
use crate::generation::AnswerDelta;
use crate::guards::{GUARD_CATEGORY_PREFIX, GuardInputContent, GuardVerdict, RequestGuardChecker};
use crate::output::{AnswerChoice, AnswerToolCall, ChoiceEnding, tool_call_id};
use crate::running_turns::RunningTurnHandle;

/// Like [`pump_tokens`], for a request with an [answer guard](AdmittedRequest::answer_guard).
pub async fn pump_and_check(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    running_turn: &RunningTurnHandle,
    job_streams: Vec<JobEventStream>,
    token_source: AnswerTokenSource,
    client: &mut ClientSink,
) -> (PendingTurnOutcome, TurnTotals) {
    let (sender, receiver) = oneshot::channel();
    let mut buffer = ClientSink::non_streaming(sender, request.job_spec.choice_count);
    let (mut pending_outcome, mut totals) = {
        let mut pumping = pin!(pump_tokens(
            inference,
            request,
            running_turn,
            job_streams,
            token_source,
            &mut buffer
        ));
        tokio::select! {
            result = &mut pumping => result,
            () = keep_alive_until_disconnect(request, client) => {
                // The pump then sees that its client has left.
                drop(receiver);
                return (PendingTurnOutcome::Cancelled, pumping.await.1);
            }
        }
    };
    let (
        PendingTurnOutcome::Finished {
            last_choice,
            ending,
            numerics,
            pieces,
            ..
        },
        ClientSink::NonStreaming { mut choices, .. },
    ) = (&mut pending_outcome, buffer)
    else {
        return (pending_outcome, totals);
    };
    choices[*last_choice as usize].ending = ending.clone();

    if let Err(pending_outcome) =
        wait_for_verdict(inference, request, client, &mut choices, &mut totals).await
    {
        return (pending_outcome, totals);
    }
    *pieces = rewrite_record(inference, request, &choices, &mut totals);
    if let Err(error) = check_verdict_unchanged(inference, request, Some(&totals.details)) {
        return (error.into(), totals);
    }
    *ending = choices[*last_choice as usize].ending.clone();
    client.set_numerics(*numerics);
    for (choice_index, choice) in (0..).zip(choices) {
        let mut delta = AnswerDelta::default();
        for piece in choice.pieces() {
            delta.push_part(piece.kind, piece.text.to_owned(), []);
        }
        if client
            .send_text(choice_index, &delta, Instant::now())
            .is_err()
            || (choice_index != *last_choice
                && client.end_choice(choice_index, choice.ending).is_err())
        {
            return (PendingTurnOutcome::Cancelled, totals);
        }
    }
    (pending_outcome, totals)
}

/// Refuses to repeat or resume a finished answer that a guard has made different, the first time or now. `current` is
/// `None` if no guard checks the answer this time.
pub fn check_verdict_unchanged(
    inference: &InferenceService,
    request: &AdmittedRequest,
    current: Option<&TurnAnswerAuditDetails>,
) -> Result<(), Error> {
    let first_turn = request
        .turn_kind
        .existing_turn()
        .and_then(|turn| inference.turns.find(turn));
    let Some((
        _,
        TurnOutcome::Finished {
            details: recorded, ..
        },
    )) = first_turn.and_then(|turn| turn.closed)
    else {
        return Ok(());
    };
    let alters = |hit: &CategoryHitCount| {
        hit.category.starts_with(GUARD_CATEGORY_PREFIX)
            && hit.verdict != filter::FilterVerdict::Flag
    };
    let is_altered =
        |answer_details: &TurnAnswerAuditDetails| answer_details.hits.iter().any(alters);
    let differs = current.is_none_or(|current| current.answer_digests != recorded.answer_digests);
    if !differs || !(is_altered(&recorded) || current.is_some_and(is_altered)) {
        return Ok(());
    }
    Err(match request.turn_kind {
        NewOrExistingTurn::Resume(_) => Error::UnknownStream,
        _ => Error::AnswerLost {
            reason: "the verdict of the project's guard has changed".to_owned(),
        },
    })
}

/// Sends keep-alives until the client has left. The first comes late, so that most failures still get their
/// status. Cancellation-safe.
async fn keep_alive_until_disconnect(request: &AdmittedRequest, client: &mut ClientSink) {
    let mut next_keep_alive = request.ctx.arrived_at + WAITING_KEEP_ALIVE_DELAY;
    loop {
        tokio::select! {
            () = client.disconnected() => return,
            () = sleep_until(next_keep_alive) => {
                let now = Instant::now();
                let next = if request.may_fall_back() { None } else { client.keep_alive_if_due(now) };
                next_keep_alive = next.unwrap_or(now + WAITING_KEEP_ALIVE_DELAY);
            }
        }
    }
}

/// Waits for the guard. Meanwhile the request holds no permit that another project could use.
async fn wait_for_verdict(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    client: &mut ClientSink,
    choices: &mut [AnswerChoice],
    totals: &mut TurnTotals,
) -> Result<(), PendingTurnOutcome> {
    if let Some(queue_permit) = request.resources.queue_permit.take() {
        queue_permit.finish(Some(totals.usage));
    }
    request.resources.controller_permit = None;
    let guard_check = request
        .answer_guard()
        .expect("only guarded answers are held");
    let verdict = tokio::select! {
        verdict = apply_guard(guard_check, request, choices) => verdict.map_err(PendingTurnOutcome::Failed),
        () = keep_alive_until_disconnect(request, client) => Err(PendingTurnOutcome::Cancelled),
        () = inference.abort.cancelled() => Err(Error::ShuttingDown.into()),
    };
    let hit = verdict.map(|verdict| guard_check.to_hit(&verdict));
    // A complete answer is delivered even if no permit is free.
    request.resources.controller_permit = inference
        .controller_permits
        .clone()
        .try_acquire_owned()
        .ok();
    totals.details.hits.extend(hit?);
    Ok(())
}

/// Has the guard check and change all choices at once. A block leaves them empty, and so does a change to what
/// a program reads: a tool call, or a structured answer.
async fn apply_guard(
    guard_check: &RequestGuardChecker,
    request: &AdmittedRequest,
    choices: &mut [AnswerChoice],
) -> Result<GuardVerdict, Error> {
    let turn = request.ctx.turn_id;
    let read_by_program = |choice: &AnswerChoice| {
        let text = request.delivery.is_structured.then(|| choice.text.clone());
        (text, choice.tool_calls.clone())
    };
    let originals = Vec::from_iter(choices.iter().map(read_by_program));

    let mut calls: Vec<Vec<ToolCall>> = Vec::new();
    for (choice_index, choice) in (0..).zip(&mut *choices) {
        let with_id = |(index, AnswerToolCall { name, arguments })| ToolCall {
            id: tool_call_id(turn, choice_index, index),
            name,
            arguments,
        };
        calls.push(
            (0..)
                .zip(choice.tool_calls.drain(..))
                .map(with_id)
                .collect(),
        );
    }
    let mut content = GuardInputContent::default();
    for (choice, calls) in choices.iter_mut().zip(&mut calls) {
        content.add([&mut choice.reasoning, &mut choice.text], calls);
    }
    let verdict = guard_check
        .evaluate(FilterDirection::Output, None, &mut content)
        .await?;

    let is_blocked = matches!(verdict, GuardVerdict::Blocked { .. });
    for ((choice, calls), original) in choices.iter_mut().zip(calls).zip(originals) {
        let without_id = |ToolCall {
                              name, arguments, ..
                          }| AnswerToolCall { name, arguments };
        choice.tool_calls = calls.into_iter().map(without_id).collect();
        if is_blocked || read_by_program(choice) != original {
            let ending = ChoiceEnding {
                filtered: true,
                ..FinishReason::Stop.into()
            };
            *choice = AnswerChoice {
                ending,
                ..AnswerChoice::default()
            };
        }
    }
    Ok(verdict)
}

/// Gives the record the digests and texts of what the client gets. Returns what a conversation stores.
fn rewrite_record(
    inference: &InferenceService,
    request: &AdmittedRequest,
    choices: &[AnswerChoice],
    totals: &mut TurnTotals,
) -> StoredAnswerParts {
    let mut pieces = StoredAnswerParts::default();
    let mut texts = Vec::new();
    totals.details.answer_digests.clear();
    for choice in choices {
        let mut answer_audit = AuditedAnswer::new(&request.caller);
        for piece in choice.pieces() {
            answer_audit.push(piece);
            if let Some(pending_exchange) = &request.record.pending_exchange {
                pending_exchange.collect_piece(&mut pieces, piece);
            }
        }
        totals
            .details
            .answer_digests
            .push(answer_audit.digest(inference, &request.caller));
        texts.extend(answer_audit.to_json());
    }
    totals.audit_text = (!texts.is_empty()).then(|| serde_json::Value::from(texts).to_string());
    pieces
}
