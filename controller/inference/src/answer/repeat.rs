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
use izar_cluster::agents::JobStream;
use izar_common::id::NumericsId;
use izar_state::command::{Command, Origin, Reply};
use izar_state::turns::{Outcome, Turn};
use tokio::time::Instant;

use super::jobs::start;
use super::record::record_end;
use crate::Inference;
use crate::admit::{Admitted, Claim};
use crate::error::Error;

/// How long a request waits until an agent has the answer of a first request that has just started,
/// and how often it checks.
const PATIENCE: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// How long the first request's controller may take to record an end that this one has seen.
const OTHERS_RECORD: Duration = Duration::from_secs(1);

/// What has become of the first request's answer.
pub enum First {
    /// These jobs give it. The first request records the turn.
    Readable(Vec<JobStream>),
    /// No controller works on it any more.
    Abandoned,
}

/// The state of the first request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Runs,
    Finished,
    /// It ended without an answer.
    Broken,
}

fn progress(first: &Turn) -> Progress {
    match &first.closed {
        None => Progress::Runs,
        Some((_, Outcome::Finished { .. })) => Progress::Finished,
        Some(_) => Progress::Broken,
    }
}

/// Whether a request only reads the answer of a turn that another task runs.
pub(super) fn reads_along(request: &Admitted) -> bool {
    matches!(&request.claim, Claim::Repeat(first) if progress(first) != Progress::Broken)
}

/// Such a request commits nothing before it answers, so it must catch up to check its key.
pub(super) async fn confirm_caller(inference: &Inference, request: &Admitted) -> Result<(), Error> {
    inference.raft.read_index().await?;
    inference.keys.recheck_turn(request)
}

/// The error if the only replicas that are ready would give a different answer.
pub(super) fn no_exact_replica() -> Error {
    let reason = "no replica that would repeat the first answer exactly is ready".to_owned();
    Error::NoReplica { reason }
}

/// Looks for the answer of the first request.
pub(super) async fn find(
    inference: &Inference,
    request: &Admitted,
    first: &Turn,
) -> Result<First, Error> {
    match progress(first) {
        Progress::Broken => Ok(First::Abandoned),
        Progress::Finished => {
            let again =
                (0..request.work.choices).map(|choice| compute_again(inference, request, choice));
            let streams: Result<_, Error> = future::join_all(again).await.into_iter().collect();
            Ok(First::Readable(streams?))
        }
        Progress::Runs => read_along(inference, request, first).await,
    }
}

async fn read_along(
    inference: &Inference,
    request: &Admitted,
    first: &Turn,
) -> Result<First, Error> {
    let turn = request.ctx.turn;
    let patience = Instant::now() + PATIENCE;
    loop {
        let attached =
            (0..request.work.choices).map(|choice| inference.agents.attach(turn, choice));
        let attached: Option<Vec<_>> = future::join_all(attached).await.into_iter().collect();
        if let Some(streams) = attached {
            return Ok(First::Readable(streams));
        }
        if inference
            .raft
            .state()
            .read(|state| state.turn(&turn).is_none_or(|turn| turn.closed.is_some()))
        {
            return Err(Error::Repeats { turn });
        }
        let is_running = match super::record::is_foreign(inference, turn) {
            true => inference.sites.is_serving(&first.opening.origin.node),
            false => lives(inference, &first.opening.origin),
        };
        if !is_running {
            return Ok(First::Abandoned);
        }
        if Instant::now() >= patience {
            return Err(Error::InProgress);
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Whether the process that runs a turn may still be alive.
fn lives(inference: &Inference, origin: &Origin) -> bool {
    let here = inference.raft.origin();
    match origin.node == here.node {
        true => origin.incarnation == here.incarnation,
        false => inference
            .raft
            .away()
            .iter()
            .all(|(node, _)| *node != origin.node),
    }
}

/// Reads a choice of a finished answer from an agent, or has it computed again with the same
/// numerics.
async fn compute_again(
    inference: &Inference,
    request: &Admitted,
    choice: u32,
) -> Result<JobStream, Error> {
    if let Some(stream) = inference.agents.attach(request.ctx.turn, choice).await {
        return Ok(stream);
    }
    if request.delivery.cursor.numerics == Some(NumericsId::SEVERAL) {
        let reason = "it was computed by replicas with different or unrepeatable numerics, and no agent has it any more";
        return Err(Error::AnswerLost {
            reason: reason.to_owned(),
        });
    }
    let stream = start(inference, request, choice).await?;
    if stream.numerics != request.delivery.cursor.numerics {
        return Err(no_exact_replica());
    }
    Ok(stream)
}

/// Makes sure that the end of a turn is recorded after this request has only read its answer.
/// Usually the controller of the first request does that.
pub(super) async fn settle(inference: &Inference, request: &Admitted, outcome: Outcome) {
    if !matches!(
        (&request.claim, &outcome),
        (Claim::Repeat(_), Outcome::Finished { .. })
    ) {
        return;
    }
    let turn = request.ctx.turn;
    let finished = |turn: &Turn| progress(turn) == Progress::Finished;
    let limit = Instant::now() + OTHERS_RECORD;
    loop {
        let recorded = inference
            .raft
            .state()
            .read(|state| state.turn(&turn).is_none_or(finished));
        if recorded {
            return;
        }
        if Instant::now() >= limit {
            break;
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    let (key, origin) = (
        request.caller.key.id.clone(),
        inference.raft.origin().clone(),
    );
    match inference
        .raft
        .propose(Command::ResumeTurn { turn, key, origin })
        .await
    {
        Ok(Reply::Done) => record_end(inference, request.ctx.turn, outcome).await,
        Ok(Reply::Rejected(rejection)) => {
            log::debug!(turn:%, rejection:%; "a turn was deleted while its answer was read")
        }
        Err(unavailable) => {
            log::debug!(turn:%, reason = unavailable.reason; "the end of a turn that another controller began is not recorded")
        }
    }
}
