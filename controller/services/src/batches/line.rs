//! Runs one request of a batch with retries, and writes its line of output.
//!
//! The id of a turn tells which request it belongs to. So a new leader finds the turns whose results were
//! not saved, and repeats them instead of charging for new ones. But an opening may commit after its attempt has
//! failed, or after its leader has been replaced. So all attempts carry the same nonce, and the replicated
//! state opens only one of them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use izar_common::backoff::ExponentialBackoff;
use izar_common::blob;
use izar_common::clock::wall_ms;
use izar_common::id::{ItemId, TurnId};
use izar_inference::error::{Error, ProviderFailureClass};
use izar_inference::internal;
use izar_inference::memory::{BODY_COPIES_IN_MEMORY, MemoryReservation, attach_reservation};
use izar_inference::request_context::RequestContext;
use izar_scheduler::queue::MAX_BATCH_CLASS_WAIT;
use izar_state::access::nonces::{MAX_SIGNATURE_SKEW_MS, RequestNonce};
use serde::Deserialize;
use serde_json::{Value, json};

use super::job::RunningBatch;
use super::labels::{BatchResultEntry, BatchStopReason, BatchTokenUsage};
use super::parser::BatchInputRequest;
use super::{BatchLineAnswer, BatchLineAttempt};

/// How often an answer may be interrupted. The request itself may be what makes workers fail, and a provider may bill
/// every attempt.
const MAX_BATCH_LINE_INTERRUPTIONS: usize = 5;

/// The first and the longest backoff between attempts at a provider, unless the provider asks for a longer one.
const INITIAL_PROVIDER_BACKOFF: Duration = Duration::from_secs(2);
const MAX_PROVIDER_BACKOFF: Duration = Duration::from_secs(300);

/// How often a request may find no memory, a second apart, while no other line of its batch runs. It may
/// need more than its key can ever get.
const MAX_MEMORY_SHORTAGE_RETRIES: usize = 120;

/// How often an earlier turn is repeated in vain before a new one begins. The only workers that could
/// repeat it exactly may be gone.
const MAX_BATCH_TURN_REPLAYS: usize = 30;

/// Longer requests and answers are read on a separate thread.
const MAX_INLINE_BATCH_PARSE_BYTES: usize = 64 << 10;

/// The most bytes that the JSON envelope of an output line adds to an answer.
pub const MAX_BATCH_OUTPUT_ENVELOPE_BYTES: usize = 6 << 10;

/// A line of the output file or of the error file.
pub struct BatchOutputLine {
    pub entry: BatchResultEntry,
    /// The text of the line. Its memory stays reserved until it is saved.
    pub pieces: Vec<Bytes>,
}

/// Retries a request until it has an answer or a permanent error. Only errors that concern the whole batch are returned
/// as errors. `envelope_memory` covers [`MAX_BATCH_OUTPUT_ENVELOPE_BYTES`].
pub async fn run_with_retries(
    batch: &RunningBatch,
    mut request: BatchInputRequest,
    mut earlier_turn: Option<TurnId>,
    envelope_memory: MemoryReservation,
) -> Result<BatchOutputLine, Error> {
    let body = Bytes::from(std::mem::take(&mut request.body));
    let mut interruptions = 0;
    let mut shortages = 0;
    let mut earlier_turn_retries = 0;
    // Turns that cannot be repeated, and how many nonces such turns have used.
    let mut lost_turns = Vec::new();
    let mut nonce_round = 0;
    let longest_delay = MAX_PROVIDER_BACKOFF.min(completion_window(batch) / 16);
    let mut backoff = ExponentialBackoff::new(INITIAL_PROVIDER_BACKOFF, longest_delay);
    loop {
        let permits = batch.acquire_line_permits().await?;
        let turn = turn_id(batch.item.id, request.index, wall_ms());
        let nonce = line_nonce(batch, request.index, nonce_round);
        let error = match Box::pin(attempt(batch, &body, turn, nonce, earlier_turn)).await {
            Ok(answer) => {
                return build_output_line(batch, request, envelope_memory, answer.turn, Ok(answer))
                    .await;
            }
            Err(error) => error,
        };
        drop(permits);
        batch.caller()?;

        match error {
            Error::NonceReused => {
                let turns = turns_of_same_request(batch, turn).await?;
                earlier_turn = turns.into_iter().rfind(|turn| !lost_turns.contains(turn));
                nonce_round += usize::from(earlier_turn.is_none());
                continue;
            }
            // The attempt has waited for longer than its nonce lasts.
            Error::ClockSkew { .. } => {
                internal::wait_retry_after(&error).await;
                continue;
            }
            _ => {}
        }
        interruptions += usize::from(matches!(
            error,
            Error::Interrupted { .. }
                | Error::Provider {
                    fault: ProviderFailureClass::FailedBeforeOutput
                        | ProviderFailureClass::FailedMidStream,
                    ..
                }
        ));
        let is_memory_shortage = matches!(error, Error::MemoryShareExhausted | Error::Overloaded);
        shortages += usize::from(is_memory_shortage && batch.attempts.is_empty());
        // Neither an election nor a turn that still runs is a reason to pay for another one.
        let is_pending = matches!(
            error,
            Error::Unavailable { .. } | Error::IdempotencyInProgress
        );
        earlier_turn_retries += usize::from(earlier_turn.is_some() && !is_pending);
        let is_lost = matches!(error, Error::AnswerLost { .. } | Error::UnknownStream);
        if (is_lost || earlier_turn_retries > MAX_BATCH_TURN_REPLAYS)
            && let Some(turn) = earlier_turn.take()
        {
            lost_turns.push(turn);
            earlier_turn_retries = 0;
            continue;
        }
        let state = batch.service.raft.state();
        let was_hosted = state.read(|state| Some(state.turn(&turn)?.opening.provider().is_some()));
        if was_hosted.is_some() {
            earlier_turn = Some(turn);
        }
        let row = error.http_spec();
        // The provider has billed this answer, and the model would probably repeat its mistake.
        let is_invalid_answer = error.provider_fault() == Some(ProviderFailureClass::InvalidAnswer);
        if !row.is_retryable
            || is_invalid_answer
            || interruptions > MAX_BATCH_LINE_INTERRUPTIONS
            || shortages > MAX_MEMORY_SHORTAGE_RETRIES
        {
            return build_output_line(
                batch,
                request,
                envelope_memory,
                earlier_turn.unwrap_or(turn),
                Err(error),
            )
            .await;
        }
        // Each request to a provider is recorded, and counts against the provider's limits.
        if error
            .provider_fault()
            .map_or(was_hosted == Some(true), |fault| {
                fault != ProviderFailureClass::FailedMidStream
            })
        {
            tokio::join!(
                internal::wait_retry_after(&error),
                tokio::time::sleep(backoff.next_delay())
            );
        } else {
            internal::wait_retry_after(&error).await;
        }
    }
}

fn completion_window(batch: &RunningBatch) -> Duration {
    Duration::from_millis(batch.service.limits.batch_window_ms)
}

/// Whether the last quarter of the batch's window has begun.
fn is_in_last_quarter(batch: &RunningBatch) -> bool {
    let from_ms = batch
        .spec
        .expires_ms
        .saturating_sub(completion_window(batch).as_millis() as u64 / 4);
    batch
        .service
        .raft
        .state()
        .read(|state| state.has_deadline_passed(from_ms, wall_ms()))
}

/// The line of a request that had no answer when its batch stopped.
pub fn unanswered_line(
    batch: &RunningBatch,
    request: &BatchInputRequest,
    stop: &BatchStopReason,
) -> Result<BatchOutputLine, Error> {
    let status = stop.status();
    let message = format!("the batch ended as `{status}` before this request was answered");
    let line = json!({
        "id": result_id(batch, request), "custom_id": request.custom_id, "response": null,
        "error": {"code": format!("batch_{status}"), "message": message},
    });
    let text = format!("{line}\n").into_bytes();
    let memory = batch.reserve_memory(2 * text.len())?;
    Ok(BatchOutputLine {
        entry: BatchResultEntry {
            index: request.index,
            bytes: text.len(),
            tokens: None,
        },
        pieces: vec![attach_reservation(text.into(), memory)],
    })
}

/// The newest turn that the state remembers of each request without a result.
pub fn earlier_turns(batch: &RunningBatch, is_done: &[bool]) -> BTreeMap<u16, TurnId> {
    let index = |turn: TurnId| (turn.0 >> 64) as u16;
    let lacks_result = |turn: &TurnId| is_done.get(usize::from(index(*turn))) == Some(&false);
    let candidates: Vec<_> = batch.service.raft.state().read(|state| {
        let of_key = state
            .turns()
            .filter(|turn| turn.opening.key == batch.item.key);
        of_key
            .map(|turn| turn.opening.turn)
            .filter(lacks_result)
            .collect()
    });
    candidates
        .into_iter()
        .filter(|turn| *turn == turn_id(batch.item.id, index(*turn), turn.ms()))
        .map(|turn| (index(turn), turn))
        .collect()
}

/// The recorded turns of the same request, whose ids differ only in their 48 bits of time.
async fn turns_of_same_request(batch: &RunningBatch, turn: TurnId) -> Result<Vec<TurnId>, Error> {
    let state = batch.service.raft.state().clone();
    batch
        .offload(move || {
            state.read(|state| {
                let ids = state.turns().map(|other| other.opening.turn);
                ids.filter(|id| id.0 << 48 == turn.0 << 48).collect()
            })
        })
        .await
}

/// The nonce of a line. It is dated ahead, so that it lasts for the longest wait in a queue.
fn line_nonce(batch: &RunningBatch, index: u16, round: usize) -> RequestNonce {
    let now_ms = batch.service.raft.clock().now().ms();
    RequestNonce {
        signed_ms: now_ms + MAX_BATCH_CLASS_WAIT.as_millis() as u64 - MAX_SIGNATURE_SKEW_MS,
        digest: blob::hash(format!("{} {index} {round}", batch.item.id).as_bytes()).short(),
    }
}

/// The id of a line's turn: the time as in every id, then the request's index, then 64 bits of a hash in place of
/// random ones.
fn turn_id(batch: ItemId, index: u16, now_ms: u64) -> TurnId {
    let hash = blob::hash(format!("{batch} {index}").as_bytes());
    let seed = u64::from_be_bytes(*hash.0.first_chunk().expect("a hash has 32 bytes"));
    TurnId(u128::from(now_ms) << 80 | u128::from(index) << 64 | u128::from(seed))
}

/// Makes one attempt. The answer is that of `turn_id` or `earlier_turn`.
async fn attempt(
    batch: &RunningBatch,
    body: &Bytes,
    turn_id: TurnId,
    nonce: RequestNonce,
    earlier_turn: Option<TurnId>,
) -> Result<BatchLineAnswer, Error> {
    let RunningBatch { service, spec, .. } = batch;
    // A leader may have been cut off for longer than its successor's nonces are remembered.
    service.raft.read_index().await?;
    if !service.raft.leadership().borrow().is_leader {
        let reason = "another controller has taken over the batch".to_owned();
        return Err(Error::Unavailable { reason });
    }
    let _attempt = batch.attempts.token();
    let _copies = batch.reserve_memory((BODY_COPIES_IN_MEMORY - 1) * body.len())?;
    let earlier_turn =
        earlier_turn.and_then(|id| service.raft.state().read(|state| state.turn(&id).cloned()));
    let route = service.find_route(&spec.endpoint)?;
    let ctx = RequestContext {
        turn_id,
        address: Some(spec.address),
        user: spec.user,
        ..RequestContext::internal(route.path())
    };
    let mut caller = batch.caller()?;
    caller.nonce = earlier_turn.is_none().then_some(nonce);
    let answering = route.answer(BatchLineAttempt {
        ctx,
        caller,
        body: body.clone(),
        earlier_turn,
        can_wait: !is_in_last_quarter(batch),
    });
    if body.len() <= MAX_INLINE_BATCH_PARSE_BYTES {
        return answering.await;
    }
    let threads = &service.budget.pools.large_body_handlers;
    threads
        .run_blocking_future(&batch.item.tenant, answering)
        .await
}

async fn build_output_line(
    batch: &RunningBatch,
    request: BatchInputRequest,
    envelope_memory: MemoryReservation,
    turn: TurnId,
    result: Result<BatchLineAnswer, Error>,
) -> Result<BatchOutputLine, Error> {
    let (status, mut answer, omitted) = match result {
        Ok(answer) => (200, answer.body, answer.omitted),
        Err(error) => (
            error.http_spec().status,
            (batch.service.endpoints.write_error)(&error).into(),
            None,
        ),
    };
    let is_long = answer.len() > MAX_INLINE_BATCH_PARSE_BYTES;
    // Embedding vectors come with their memory reservation. Lines that held one while they waited for another would
    // block each other.
    if status != 200
        || !batch
            .service
            .find_route(&batch.spec.endpoint)?
            .reserves_answer_memory()
    {
        match batch.wait_for_memory(answer.len()).await {
            Ok(memory) => answer = attach_reservation(answer, memory),
            // The answer may never fit, however often it is computed.
            Err(error) if is_long => {
                drop(answer);
                return Box::pin(build_output_line(
                    batch,
                    request,
                    envelope_memory,
                    turn,
                    Err(error),
                ))
                .await;
            }
            Err(error) => return Err(error),
        }
    }
    let omitted = omitted.map_or_else(String::new, |text| format!(r#""omitted":{},"#, json!(text)));
    let head = format!(
        r#"{{"id":"{}","custom_id":{},"response":{{"status_code":{status},"request_id":"{turn}",{omitted}"body":"#,
        result_id(batch, &request),
        json!(request.custom_id),
    );
    let write = move || {
        let tokens = (status == 200).then(|| parse_usage(&answer));
        let tail = Bytes::from_static(b"},\"error\":null}\n");
        let pieces = vec![
            attach_reservation(head.into(), envelope_memory),
            answer,
            tail,
        ];
        let entry = BatchResultEntry {
            index: request.index,
            bytes: pieces.iter().map(Bytes::len).sum(),
            tokens,
        };
        BatchOutputLine { entry, pieces }
    };
    if is_long {
        batch.offload(write).await
    } else {
        Ok(write())
    }
}

fn result_id(batch: &RunningBatch, request: &BatchInputRequest) -> String {
    format!("batch_req_{}{:04x}", batch.item.id, request.index)
}

/// Reads the usage of an answer, under the names of any endpoint.
fn parse_usage(answer: &[u8]) -> BatchTokenUsage {
    #[derive(Deserialize)]
    struct AnswerWithUsage {
        usage: Value,
    }
    let usage = serde_json::from_slice::<AnswerWithUsage>(answer)
        .map_or(Value::Null, |answer| answer.usage);
    let field = |names: &[&str]| {
        names
            .iter()
            .find_map(|name| usage.get(*name))
            .unwrap_or(&Value::Null)
    };
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    let input = field(&["prompt_tokens_details", "input_tokens_details"]);
    let output = field(&["completion_tokens_details", "output_tokens_details"]);
    BatchTokenUsage {
        input: count(field(&["prompt_tokens", "input_tokens", "total_tokens"])),
        cached: count(&input["cached_tokens"]),
        output: count(field(&["completion_tokens", "output_tokens"])),
        reasoning: count(&output["reasoning_tokens"]),
    }
}
