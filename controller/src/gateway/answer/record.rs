//! Records a turn in the replicated state: its opening, before the first byte of the answer, and
//! its end.
//!
//! Without a quorum nothing can be recorded. Projects that prefer availability may then have their
//! turns noted on the local disk and recorded later (`provisional`).

use std::time::Duration;

use izar_common::id::TurnId;
use tokio::time::Instant;

use super::Stopped;
use crate::gateway::admit::{Admitted, Claim};
use crate::gateway::contexts::{self, Stored};
use crate::gateway::error::Error;
use crate::gateway::reuse::Reuse;
use crate::gateway::screening::Screening;
use crate::gateway::{Gateway, evidence, quota};
use crate::state::command::{Command, Rejection, Reply};
use crate::state::quota::Exceeded;
use crate::state::sites::Replication;
use crate::state::text::TextId;
use crate::state::turns::{Details, Opening, Outcome, Terms};

/// Pause after the first failed attempt to record the end of a turn. It doubles after each further
/// one, up to `MAX_RECORD_PAUSE`.
const FIRST_RECORD_PAUSE: Duration = Duration::from_millis(100);
const MAX_RECORD_PAUSE: Duration = Duration::from_secs(2);
/// How many times a request asks the other site for more quota. A key and its project have two daily quotas
/// each, and other requests may use up what arrives.
const ASKS: usize = 8;

/// Refuses a new turn that the replicated state would reject, before it waits for a worker.
pub async fn check_begin(gateway: &Gateway, request: &Admitted) -> Result<(), Error> {
    if !request.is_new() || !needs_quorum(request) {
        return Ok(());
    }
    let (opening, now) = (opening(gateway, request), gateway.raft.clock().now());
    let mut asks = 0..ASKS;
    loop {
        match gateway
            .raft
            .state()
            .read(|state| state.check_opening(&opening, now))
        {
            // The end of the client's last request may still be on its way to this controller.
            Ok(())
            | Err(Rejection::Quota(Exceeded::Concurrent { .. } | Exceeded::Reserved { .. })) => {
                return Ok(());
            }
            Err(Rejection::Quota(Exceeded::Share(need)))
                if asks.next().is_some() && Box::pin(gateway.sites.ask_for_rights(&need)).await => {
            }
            Err(rejection) => return Err(quota::refusal(gateway, &request.caller, rejection)),
        }
    }
}

/// Records that a turn begins, or that this controller continues it. No byte of the answer is sent
/// before that.
pub(super) async fn record_begin(gateway: &Gateway, request: &Admitted) -> Result<(), Stopped> {
    let opening = opening(gateway, request);
    if !gateway.raft.wait_for_leader().await {
        return note_begin(gateway, request, opening, "no leader is known", false).await;
    }
    if gateway.audit.is_full() {
        return note_begin(
            gateway,
            request,
            opening,
            "the audit trail's disk is full",
            false,
        )
        .await;
    }
    let command = match &request.claim {
        Claim::Begin { .. } => Command::OpenTurn(opening.clone()),
        _ if is_foreign(gateway, opening.turn) => Command::AdoptTurn(opening.clone()),
        _ => Command::ResumeTurn {
            turn: opening.turn,
            key: opening.key.clone(),
            origin: opening.origin.clone(),
        },
    };
    let begun = Instant::now();
    let mut asks = 0..ASKS;
    let reply = loop {
        match gateway.raft.propose(command.clone()).await {
            Ok(Reply::Rejected(Rejection::Quota(Exceeded::Share(need))))
                if asks.next().is_some() && Box::pin(gateway.sites.ask_for_rights(&need)).await => {
            }
            reply => break reply,
        }
    };
    match reply {
        Ok(Reply::Done) => {
            gateway.metrics.commit_seconds.observe(begun.elapsed());
            Ok(())
        }
        Ok(Reply::Rejected(Rejection::UnknownTurn(_))) => {
            Err(Stopped::failed(Error::UnknownStream, false))
        }
        Ok(Reply::Rejected(rejection)) => Err(Stopped::failed(
            quota::refusal(gateway, &request.caller, rejection),
            false,
        )),
        // It may still be committed after we have stopped waiting.
        Err(unavailable) => note_begin(gateway, request, opening, &unavailable.reason, true).await,
    }
}

/// Whether a turn that a client resumes or repeats belongs to the other site.
pub(super) fn is_foreign(gateway: &Gateway, turn: TurnId) -> bool {
    gateway
        .raft
        .state()
        .read(|state| state.partner().is_some() && !state.is_own_turn(&turn))
}

/// Waits until the other site has what is recorded of a turn, if its project or tenant asks for that.
pub(super) async fn replicate(
    gateway: &Gateway,
    turn: TurnId,
    replication: Replication,
) -> Result<(), Error> {
    if replication == Replication::Async || gateway.provisional.holds(turn) {
        return Ok(());
    }
    Ok(Box::pin(gateway.sites.confirm_turn(turn, replication)).await?)
}

/// Like [`replicate`], for the end of a finished turn. A strict turn fails unless its end is recorded.
pub(super) async fn replicate_end(
    gateway: &Gateway,
    turn: TurnId,
    replication: Replication,
) -> Result<(), Error> {
    let is_recorded = gateway
        .raft
        .state()
        .read(|state| state.turn(&turn).is_none_or(|turn| turn.is_finished()));
    if replication == Replication::Strict && !is_recorded {
        return Err(Error::Unavailable {
            reason: "the end of its answer was not committed".to_owned(),
        });
    }
    replicate(gateway, turn, replication).await
}

fn opening(gateway: &Gateway, request: &Admitted) -> Opening {
    let (today, _) = quota::today(gateway, &request.caller);
    let answers = u64::from(request.sampling.max_tokens) * u64::from(request.choices);
    let screening = request.screening.as_ref();
    Opening {
        turn: request.arrival.turn,
        tenant: request.caller.tenant.clone(),
        project: request.caller.key.project.clone(),
        key: request.caller.key.id.clone(),
        deployment: request.served.deployment.clone(),
        revision: request.served.revision,
        prompt_tokens: request.prompt.len() as u32,
        max_tokens: request.sampling.max_tokens,
        stream: request.stream,
        origin: gateway.raft.origin().clone(),
        once: if let Claim::Begin { once } = request.claim {
            once
        } else {
            None
        },
        provisional: false,
        terms: Terms {
            day: today.day,
            day_began_ms: today.span_ms.start,
            replicated: request.replication(),
            rate_ms: gateway.raft.clock().moving_ms(),
            tokens: request.prompt.len() as u64 + answers,
            nonce: request.caller.nonce,
            link: request.pending.as_ref().map(|pending| pending.link),
        },
        details: Box::new(Details {
            address: Some(request.arrival.address.to_canonical()),
            route: request.arrival.label.route.to_owned(),
            parameters: match request.inputs() {
                0 => evidence::parameters(
                    &request.sampling,
                    request.arrival.turn,
                    request.choices,
                    request.stops.len(),
                ),
                inputs => format!("inputs={inputs}"),
            },
            adapter: request.served.adapter_id(),
            sources: request.sources.iter().copied().collect(),
            request_digest: Some(request.asked.digest),
            filter: screening.map(|screening| screening.version),
            hits: screening.map(Screening::hits).unwrap_or_default(),
            cached: request.reuse.as_ref().is_some_and(Reuse::is_hit),
            cache_seed: request.cache_seed,
        }),
    }
}

/// Whether only the replicated state can allow the turn.
fn needs_quorum(request: &Admitted) -> bool {
    request.caller.has_quota()
        || request.caller.nonce.is_some()
        || request.pending.is_some()
        || request.caller.project.audit_texts
        || request.replication() == Replication::Strict
}

/// Notes a turn that cannot be recorded now on the local disk, if its project allows that.
/// `proposed`: the replicated state may still record it.
async fn note_begin(
    gateway: &Gateway,
    request: &Admitted,
    opening: Opening,
    reason: &str,
    proposed: bool,
) -> Result<(), Stopped> {
    let refused = |reason: String| Err(Stopped::failed(Error::Unavailable { reason }, proposed));
    if !request.caller.project.available {
        return refused(reason.to_owned());
    }
    if needs_quorum(request) {
        return refused(format!(
            "{reason}; quotas, signed requests, strict replication, audited texts and stored turns need a quorum"
        ));
    }
    if !matches!(request.claim, Claim::Begin { once: None }) {
        return refused(format!(
            "{reason}; without a quorum, streams cannot be resumed and Idempotency-Keys cannot be used"
        ));
    }
    match gateway
        .provisional
        .begin(Opening {
            provisional: true,
            ..opening
        })
        .await
    {
        Ok(()) => Ok(()),
        Err(error) => refused(format!("{reason}; {error}")),
    }
}

/// Whether a turn is recorded as cancelled or failed. Several connections can read one turn, and the
/// end of one of them returns the turn's share of the quotas; the others must not go on without it.
pub(super) fn is_given_up(gateway: &Gateway, turn: TurnId) -> bool {
    gateway.raft.state().read(|state| {
        let closed = state.turn(&turn).and_then(|turn| turn.closed.as_ref());
        matches!(
            closed,
            Some((_, Outcome::Cancelled { .. } | Outcome::Failed { .. }))
        )
    })
}

/// Records that a turn has finished, and adds it to its context.
pub(super) async fn append(
    gateway: &Gateway,
    request: &Admitted,
    stored: &Stored,
    outcome: Outcome,
) -> Result<(), Error> {
    let turn = request.arrival.turn;
    let sealed = contexts::seal(
        gateway,
        &request.caller.tenant,
        TextId::exchange(turn),
        stored,
    )
    .await?;
    let command = Command::AppendTurn {
        turn,
        outcome,
        sealed,
    };
    match gateway.raft.propose(command).await? {
        Reply::Done => Ok(()),
        Reply::Rejected(rejection) => Err(quota::refusal(gateway, &request.caller, rejection)),
    }
}

/// Records how a turn ended, however long that takes. Without a quorum the end is noted on the
/// local disk and recorded later, by the next process if need be.
pub(super) async fn record_end(gateway: &Gateway, request: &Admitted, outcome: Outcome) {
    if gateway.provisional.holds(request.arrival.turn) {
        return gateway.provisional.end(request.arrival.turn, outcome).await;
    }
    let mut pause = FIRST_RECORD_PAUSE;
    while !try_record_end(gateway, request, &outcome).await {
        if gateway
            .provisional
            .take_end(request.arrival.turn, outcome.clone())
            .await
        {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(pause) => pause = (2 * pause).min(MAX_RECORD_PAUSE),
            () = gateway.kill.cancelled() => {
                return log::warn!(turn:% = request.arrival.turn; "stopped before the end of a turn was recorded");
            }
        }
    }
}

/// Tries once to record the end of a turn. Returns false if there was no quorum.
pub(super) async fn try_record_end(
    gateway: &Gateway,
    request: &Admitted,
    outcome: &Outcome,
) -> bool {
    let turn = request.arrival.turn;
    match gateway
        .raft
        .propose(Command::CloseTurn {
            turn,
            outcome: outcome.clone(),
        })
        .await
    {
        Ok(Reply::Done) => {}
        // The turn was never opened, an earlier attempt closed it but its reply was lost, or
        // another controller has taken it over.
        Ok(Reply::Rejected(Rejection::UnknownTurn(_))) => {
            log::debug!(turn:%; "no such turn was open")
        }
        Ok(Reply::Rejected(rejection)) => {
            log::error!(turn:%, rejection:%; "the end of a turn was rejected")
        }
        Err(unavailable) => {
            log::debug!(turn:%, reason = unavailable.reason; "cannot record the end of a turn without a quorum");
            return false;
        }
    }
    true
}
