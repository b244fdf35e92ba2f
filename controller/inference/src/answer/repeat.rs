//! Answers a repeated request (`Idempotency-Key`) with the answer of the first one, which may have
//! been sent to another controller.
//!
//! Agents keep the tokens of recent answers. While the first request still runs, this one reads the
//! tokens from there, and the first one records the turn. A finished answer is read from there,
//! too, or computed again by a worker with the same numerics, so it is never different. If the
//! first turn failed, was cancelled, or lost its controller, it runs again under the same id. The
//! replicated state decides which request is the first.

use std::time::Duration;

use futures_util::future;
use izar_cluster::agents::JobEventStream;
use izar_common::id::NumericsId;
use izar_state::command::{Command, CommandReply, ControllerIncarnation};
use izar_state::turns::{TurnOutcome, TurnRecord};
use tokio::time::Instant;

use super::jobs::submit_choice;
use super::record::record_end;
use crate::InferenceService;
use crate::admit::{AdmittedRequest, NewOrExistingTurn};
use crate::error::Error;

/// How long a request waits until an agent has the answer of a first request that has just started, and how often it
/// polls.
const IDEMPOTENT_REPLAY_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const IDEMPOTENT_REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long the first request's controller may take to record an end that this controller has seen.
const TURN_END_COMMIT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// What has become of the first request's answer.
pub enum OriginalAnswerAvailability {
    /// These job streams deliver it. The first request records the turn.
    Readable(Vec<JobEventStream>),
    /// No controller works on it any more.
    Abandoned,
}

/// The state of the first request's turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OriginalRequestTurnStatus {
    Running,
    Finished,
    /// It ended without an answer.
    Aborted,
}

fn turn_status(first_turn: &TurnRecord) -> OriginalRequestTurnStatus {
    match &first_turn.closed {
        None => OriginalRequestTurnStatus::Running,
        Some((_, TurnOutcome::Finished { .. })) => OriginalRequestTurnStatus::Finished,
        Some(_) => OriginalRequestTurnStatus::Aborted,
    }
}

/// Whether a request only reads the answer of a turn that another task runs.
pub(super) fn reads_first_answer(request: &AdmittedRequest) -> bool {
    matches!(&request.turn_kind, NewOrExistingTurn::Repeat(first_turn) if turn_status(first_turn) != OriginalRequestTurnStatus::Aborted)
}

/// A request that only reads the first request's answer commits nothing before it answers. So it must catch up with the
/// Raft log to check its API key.
pub(super) async fn catch_up_and_recheck_key(
    inference: &InferenceService,
    request: &AdmittedRequest,
) -> Result<(), Error> {
    inference.raft.read_index().await?;
    inference.keys.recheck_turn(request)
}

/// The error if the only replicas that are ready would give a different answer.
pub(super) fn no_exact_replica() -> Error {
    let reason = "no replica that would repeat the first answer exactly is ready".to_owned();
    Error::NoReplica { reason }
}

/// The error if no replica can repeat an answer, and its tokens are gone.
pub(super) fn answer_not_kept() -> Error {
    let reason = "it was computed by replicas with different or unrepeatable numerics, and no agent has it any more";
    Error::AnswerLost {
        reason: reason.to_owned(),
    }
}

/// Looks for the answer of the first request.
pub(super) async fn find_first_answer(
    inference: &InferenceService,
    request: &AdmittedRequest,
    first_turn: &TurnRecord,
) -> Result<OriginalAnswerAvailability, Error> {
    match turn_status(first_turn) {
        OriginalRequestTurnStatus::Aborted => Ok(OriginalAnswerAvailability::Abandoned),
        OriginalRequestTurnStatus::Finished => {
            let replays = (0..request.job_spec.choice_count)
                .map(|choice| attach_or_recompute(inference, request, choice));
            let streams: Result<_, Error> = future::join_all(replays).await.into_iter().collect();
            Ok(OriginalAnswerAvailability::Readable(streams?))
        }
        OriginalRequestTurnStatus::Running => {
            attach_to_running(inference, request, first_turn).await
        }
    }
}

async fn attach_to_running(
    inference: &InferenceService,
    request: &AdmittedRequest,
    first_turn: &TurnRecord,
) -> Result<OriginalAnswerAvailability, Error> {
    let turn = request.ctx.turn_id;
    let deadline = Instant::now() + IDEMPOTENT_REPLAY_WAIT_TIMEOUT;
    loop {
        let resumed_jobs = (0..request.job_spec.choice_count)
            .map(|choice| inference.agents.resume_job(turn, choice));
        let resumed_jobs: Option<Vec<_>> =
            future::join_all(resumed_jobs).await.into_iter().collect();
        if let Some(streams) = resumed_jobs {
            return Ok(OriginalAnswerAvailability::Readable(streams));
        }
        if inference
            .raft
            .state()
            .read(|state| state.turn(&turn).is_none_or(|turn| turn.closed.is_some()))
        {
            return Err(Error::IdempotencyKeyRecorded { turn });
        }
        let is_running = if super::record::belongs_to_partner(inference, turn) {
            inference
                .partner_link
                .is_serving(&first_turn.opening.origin.node)
        } else {
            may_be_alive(inference, &first_turn.opening.origin)
        };
        if !is_running {
            return Ok(OriginalAnswerAvailability::Abandoned);
        }
        if Instant::now() >= deadline {
            return Err(Error::IdempotencyInProgress);
        }
        tokio::time::sleep(IDEMPOTENT_REPLAY_POLL_INTERVAL).await;
    }
}

/// Whether the process that runs a turn may still be alive.
fn may_be_alive(inference: &InferenceService, origin: &ControllerIncarnation) -> bool {
    let this_controller = inference.raft.origin();
    if origin.node == this_controller.node {
        origin.incarnation == this_controller.incarnation
    } else {
        inference
            .raft
            .unreachable_peers()
            .iter()
            .all(|(node, _)| *node != origin.node)
    }
}

/// Reads a choice of a finished answer from an agent, or has it computed again with the same
/// numerics.
async fn attach_or_recompute(
    inference: &InferenceService,
    request: &AdmittedRequest,
    choice: u32,
) -> Result<JobEventStream, Error> {
    if let Some(stream) = inference
        .agents
        .resume_job(request.ctx.turn_id, choice)
        .await
    {
        return Ok(stream);
    }
    if request.delivery.cursor.numerics == Some(NumericsId::NOT_REPRODUCIBLE) {
        return Err(answer_not_kept());
    }
    let stream = submit_choice(inference, request, choice).await?;
    if stream.numerics != request.delivery.cursor.numerics {
        return Err(no_exact_replica());
    }
    Ok(stream)
}

/// Makes sure that the end of a turn is recorded after this request has only read its answer.
/// Usually the controller of the first request does that.
pub(super) async fn ensure_end_recorded(
    inference: &InferenceService,
    request: &AdmittedRequest,
    outcome: TurnOutcome,
) {
    if !matches!(
        (&request.turn_kind, &outcome),
        (NewOrExistingTurn::Repeat(_), TurnOutcome::Finished { .. })
    ) {
        return;
    }
    let turn = request.ctx.turn_id;
    let is_finished = |turn: &TurnRecord| turn_status(turn) == OriginalRequestTurnStatus::Finished;
    let deadline = Instant::now() + TURN_END_COMMIT_WAIT_TIMEOUT;
    loop {
        let is_recorded = inference
            .raft
            .state()
            .read(|state| state.turn(&turn).is_none_or(is_finished));
        if is_recorded {
            return;
        }
        if Instant::now() >= deadline {
            break;
        }
        tokio::time::sleep(IDEMPOTENT_REPLAY_POLL_INTERVAL).await;
    }
    let key = request.caller.key.id.clone();
    let origin = inference.raft.origin().clone();
    match inference
        .raft
        .propose(Command::ResumeTurn { turn, key, origin })
        .await
    {
        Ok(CommandReply::Done) => record_end(inference, request.ctx.turn_id, outcome).await,
        Ok(CommandReply::Rejected(rejection)) => {
            log::debug!(turn:%, rejection:%; "a turn was deleted while its answer was read")
        }
        Err(unavailable) => {
            log::debug!(turn:%, reason = unavailable.reason; "the end of a turn that another controller began is not recorded")
        }
    }
}
