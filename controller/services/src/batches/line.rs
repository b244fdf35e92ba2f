//! Has one request of a batch answered, as a patient client would, and writes its line of output.
//!
//! The id of a turn tells which request it belongs to. So a new leader finds the turns whose results were
//! not saved, and repeats them instead of charging for new ones. But an opening may commit after its attempt has
//! failed, or after its leader has been replaced. So all attempts carry the same nonce, and the replicated
//! state opens only one of them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use izar_common::blob;
use izar_common::clock::wall_ms;
use izar_common::id::{ItemId, TurnId};
use izar_inference::error::{Error, Fault};
use izar_inference::internal;
use izar_inference::memory::{BODY_COPIES, Charge, charged};
use izar_inference::request_context::RequestContext;
use izar_scheduler::queue::BATCH_WAIT;
use izar_state::access::nonces::{Nonce, WINDOW_MS};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Line;
use super::job::Job;
use super::reader::Request;
use super::stored::{Entry, Stop, Tokens};

/// How often an answer may break off. The request itself may be what makes workers fail, and a provider may
/// bill every attempt.
const INTERRUPTIONS: usize = 5;

/// The longest pause between attempts at a provider, unless it asks for a longer one.
const LONGEST_BACKOFF: Duration = Duration::from_secs(300);

/// How often a request may find no memory, a second apart, while no other line of its batch runs. It may
/// need more than its key can ever get.
const SHORTAGES: usize = 120;

/// How often an earlier turn is repeated in vain before a new one begins. The only workers that could
/// repeat it exactly may be gone.
const REPEATS: usize = 30;

/// Longer requests and answers are read on a separate thread.
const INLINE_BYTES: usize = 64 << 10;

/// The most that a line of output adds to an answer.
pub const FRAME_BYTES: usize = 4 << 10;

/// A line of the output file or of the error file.
pub struct Outcome {
    pub entry: Entry,
    /// Its text, whose memory stays charged until it is saved.
    pub pieces: Vec<Bytes>,
}

/// Repeats a request until it has an answer or a lasting error. Only what concerns the whole batch is
/// returned as an error. `frame` has [`FRAME_BYTES`].
pub async fn answer(
    job: &Job,
    mut request: Request,
    mut earlier: Option<TurnId>,
    frame: Charge,
) -> Result<Outcome, Error> {
    let body = Bytes::from(std::mem::take(&mut request.body));
    let (mut interruptions, mut shortages, mut repeats) = (0, 0, 0);
    // Turns that cannot be repeated, and how many nonces such turns have used.
    let mut lost = Vec::new();
    let mut round = 0;
    let mut backoff = Duration::from_secs(1);
    loop {
        let permits = job.wait_for_line().await?;
        let turn = turn_id(job.item.id, request.index, wall_ms());
        let nonce = nonce(job, request.index, round);
        let error = match Box::pin(attempt(job, &body, turn, nonce, earlier)).await {
            Ok((turn, answer)) => return outcome(job, request, frame, turn, Ok(answer)).await,
            Err(error) => error,
        };
        drop(permits);
        job.caller()?;

        match error {
            Error::Replayed => {
                let turns = turns_like(job, turn).await?;
                earlier = turns.into_iter().rfind(|turn| !lost.contains(turn));
                round += usize::from(earlier.is_none());
                continue;
            }
            // It has waited for longer than its nonce lasts.
            Error::Skewed { .. } => {
                internal::pause(&error).await;
                continue;
            }
            _ => {}
        }
        interruptions += usize::from(matches!(
            error,
            Error::Interrupted { .. }
                | Error::Provider {
                    fault: Fault::Failed | Fault::Broken,
                    ..
                }
        ));
        let is_short = matches!(error, Error::MemoryShare | Error::Overloaded);
        shortages += usize::from(is_short && job.attempts.is_empty());
        // Neither an election nor a turn that still runs is a reason to pay for another one.
        let is_pending = matches!(error, Error::Unavailable { .. } | Error::InProgress);
        repeats += usize::from(earlier.is_some() && !is_pending);
        let is_lost = matches!(error, Error::AnswerLost { .. } | Error::UnknownStream);
        if (is_lost || repeats > REPEATS)
            && let Some(turn) = earlier.take()
        {
            lost.push(turn);
            repeats = 0;
            continue;
        }
        let state = job.batches.raft.state();
        let was_hosted = state.read(|state| Some(state.turn(&turn)?.opening.provider().is_some()));
        if was_hosted.is_some() {
            earlier = Some(turn);
        }
        let row = error.row();
        if !row.repeatable || interruptions > INTERRUPTIONS || shortages > SHORTAGES {
            return outcome(job, request, frame, earlier.unwrap_or(turn), Err(error)).await;
        }
        // Each sending is recorded, and counts against the provider's limits.
        if error
            .fault()
            .map_or(was_hosted == Some(true), |fault| fault != Fault::Broken)
        {
            backoff = (2 * backoff).min(LONGEST_BACKOFF).min(window(job) / 16);
            tokio::join!(internal::pause(&error), tokio::time::sleep(backoff));
        } else {
            internal::pause(&error).await;
        }
    }
}

fn window(job: &Job) -> Duration {
    Duration::from_millis(job.batches.limits.batch_window_ms)
}

/// Whether the last quarter of the batch's window has begun.
fn is_late(job: &Job) -> bool {
    let from_ms = job
        .order
        .expires_ms
        .saturating_sub(window(job).as_millis() as u64 / 4);
    job.batches
        .raft
        .state()
        .read(|state| state.has_passed(from_ms, wall_ms()))
}

/// The line of a request that had no answer when its batch stopped.
pub fn unanswered(job: &Job, request: &Request, stop: &Stop) -> Result<Outcome, Error> {
    let status = stop.status();
    let message = format!("the batch ended as `{status}` before this request was answered");
    let line = json!({
        "id": result_id(job, request), "custom_id": request.custom_id, "response": null,
        "error": {"code": format!("batch_{status}"), "message": message},
    });
    let text = format!("{line}\n").into_bytes();
    let memory = job.charge(2 * text.len())?;
    Ok(Outcome {
        entry: Entry {
            index: request.index,
            bytes: text.len(),
            tokens: None,
        },
        pieces: vec![charged(text.into(), memory)],
    })
}

/// The newest turn that the state remembers of each request without a result.
pub fn earlier_turns(job: &Job, is_done: &[bool]) -> BTreeMap<u16, TurnId> {
    let index = |turn: TurnId| (turn.0 >> 64) as u16;
    let is_open = |turn: &TurnId| is_done.get(usize::from(index(*turn))) == Some(&false);
    let candidates: Vec<_> = job.batches.raft.state().read(|state| {
        let of_key = state
            .turns()
            .filter(|turn| turn.opening.key == job.item.key);
        of_key
            .map(|turn| turn.opening.turn)
            .filter(is_open)
            .collect()
    });
    candidates
        .into_iter()
        .filter(|turn| *turn == turn_id(job.item.id, index(*turn), turn.ms()))
        .map(|turn| (index(turn), turn))
        .collect()
}

/// The recorded turns of the same request, whose ids differ only in their 48 bits of time.
async fn turns_like(job: &Job, turn: TurnId) -> Result<Vec<TurnId>, Error> {
    let state = job.batches.raft.state().clone();
    job.compute(move || {
        state.read(|state| {
            let ids = state.turns().map(|other| other.opening.turn);
            ids.filter(|id| id.0 << 48 == turn.0 << 48).collect()
        })
    })
    .await
}

/// It is dated ahead, so that it lasts for the longest wait in a queue.
fn nonce(job: &Job, index: u16, round: usize) -> Nonce {
    let now_ms = job.batches.raft.clock().now().ms();
    Nonce {
        signed_ms: now_ms + BATCH_WAIT.as_millis() as u64 - WINDOW_MS,
        digest: blob::hash(format!("{} {index} {round}", job.item.id).as_bytes()).short(),
    }
}

/// The time as in every id, then the request's index, then 64 bits of a hash in place of random ones.
fn turn_id(batch: ItemId, index: u16, now_ms: u64) -> TurnId {
    let hash = blob::hash(format!("{batch} {index}").as_bytes());
    let seed = u64::from_be_bytes(*hash.0.first_chunk().expect("a hash has 32 bytes"));
    TurnId(u128::from(now_ms) << 80 | u128::from(index) << 64 | u128::from(seed))
}

/// Returns the answer, and which of the two turns gave it.
async fn attempt(
    job: &Job,
    body: &Bytes,
    turn: TurnId,
    nonce: Nonce,
    earlier: Option<TurnId>,
) -> Result<(TurnId, Bytes), Error> {
    let Job { batches, order, .. } = job;
    // A leader may have been cut off for longer than its successor's nonces are remembered.
    batches.raft.read_index().await?;
    if !batches.raft.leadership().borrow().here {
        let reason = "another controller has taken over the batch".to_owned();
        return Err(Error::Unavailable { reason });
    }
    let _attempt = job.attempts.token();
    let _copies = job.charge((BODY_COPIES - 1) * body.len())?;
    let earlier =
        earlier.and_then(|id| batches.raft.state().read(|state| state.turn(&id).cloned()));
    let route = batches.route(&order.endpoint)?;
    let ctx = RequestContext {
        turn,
        address: Some(order.address),
        user: order.user,
        ..RequestContext::internal(route.path())
    };
    let mut caller = job.caller()?;
    caller.nonce = earlier.is_none().then_some(nonce);
    let answering = route.answer(Line {
        ctx,
        caller,
        body: body.clone(),
        earlier,
        can_wait: !is_late(job),
    });
    if body.len() <= INLINE_BYTES {
        return answering.await;
    }
    let threads = &batches.budget.shares.handlers;
    threads.drive(&job.item.tenant, answering).await
}

async fn outcome(
    job: &Job,
    request: Request,
    frame: Charge,
    turn: TurnId,
    answered: Result<Bytes, Error>,
) -> Result<Outcome, Error> {
    let (status, mut answer) = match answered {
        Ok(answer) => (200, answer),
        Err(error) => (
            error.row().status,
            (job.batches.endpoints.write_error)(&error).into(),
        ),
    };
    let is_long = answer.len() > INLINE_BYTES;
    // Vectors come with their charge. Lines that held one while they waited for another would block each other.
    if status != 200 || !job.batches.route(&job.order.endpoint)?.charges_answers() {
        match job.wait_for_memory(answer.len()).await {
            Ok(memory) => answer = charged(answer, memory),
            // It may never fit, however often it is computed.
            Err(error) if is_long => {
                drop(answer);
                return Box::pin(outcome(job, request, frame, turn, Err(error))).await;
            }
            Err(error) => return Err(error),
        }
    }
    let head = format!(
        r#"{{"id":"{}","custom_id":{},"response":{{"status_code":{status},"request_id":"{turn}","body":"#,
        result_id(job, &request),
        json!(request.custom_id),
    );
    let write = move || {
        let tokens = (status == 200).then(|| tokens(&answer));
        let tail = Bytes::from_static(b"},\"error\":null}\n");
        let pieces = vec![charged(head.into(), frame), answer, tail];
        let entry = Entry {
            index: request.index,
            bytes: pieces.iter().map(Bytes::len).sum(),
            tokens,
        };
        Outcome { entry, pieces }
    };
    match is_long {
        true => job.compute(write).await,
        false => Ok(write()),
    }
}

fn result_id(job: &Job, request: &Request) -> String {
    format!("batch_req_{}{:04x}", job.item.id, request.index)
}

/// Reads the usage of an answer, under the names of any endpoint.
fn tokens(answer: &[u8]) -> Tokens {
    #[derive(Deserialize)]
    struct Answer {
        usage: Value,
    }
    let usage = serde_json::from_slice::<Answer>(answer).map_or(Value::Null, |answer| answer.usage);
    let field = |names: &[&str]| {
        names
            .iter()
            .find_map(|name| usage.get(*name))
            .unwrap_or(&Value::Null)
    };
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    let input = field(&["prompt_tokens_details", "input_tokens_details"]);
    let output = field(&["completion_tokens_details", "output_tokens_details"]);
    Tokens {
        input: count(field(&["prompt_tokens", "input_tokens", "total_tokens"])),
        cached: count(&input["cached_tokens"]),
        output: count(field(&["completion_tokens", "output_tokens"])),
        reasoning: count(&output["reasoning_tokens"]),
    }
}
