//! Records a turn in the replicated state: its opening, before the first byte of the answer, and
//! its end.
//!
//! Without a quorum nothing can be recorded. Projects that prefer availability may then have their
//! turns noted on the local disk and recorded later (`provisional`).

use std::time::Duration;

use izar_common::id::TurnId;
use izar_consensus::raft::Unavailable;
use izar_consensus::raft::room::SMALL_BYTES;
use izar_state::base::text::TextId;
use izar_state::command::{Command, Rejection, Reply};
use izar_state::conversations::Link;
use izar_state::sites::Replication;
use izar_state::turns::quota::Exceeded;
use izar_state::turns::{Details, Opening, Outcome, Terms, Turn};
use tokio::time::Instant;

use crate::admit::{Admitted, Claim};
use crate::contexts::Stored;
use crate::error::Error;
use crate::reuse::Reuse;
use crate::screening::Screening;
use crate::{Inference, evidence};

/// Pause after the first failed attempt to record the end of a turn. It doubles after each further
/// one, up to `MAX_RECORD_PAUSE`.
const FIRST_RECORD_PAUSE: Duration = Duration::from_millis(100);
const MAX_RECORD_PAUSE: Duration = Duration::from_secs(2);
/// How many times a request asks the other site for more quota. A key and its project have two daily quotas
/// each, and other requests may use up what arrives.
const ASKS: usize = 8;

/// Why the opening of a turn is not on record.
pub struct NotOpened {
    pub error: Error,
    /// It may still be committed, so the end of the turn must be recorded as well.
    pub may_commit: bool,
}

impl Inference {
    /// Refuses a new turn that the replicated state would reject, before it waits for a worker.
    pub async fn check_begin(&self, request: &Admitted) -> Result<(), Error> {
        if !request.is_new() || !needs_quorum(request) {
            return Ok(());
        }
        let (opening, now) = (opening(self, request), self.raft.clock().now());
        let mut asks = 0..ASKS;
        loop {
            match self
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
                    if asks.next().is_some()
                        && Box::pin(self.sites.ask_for_rights(&need)).await => {}
                Err(rejection) => return Err(self.quotas.refusal(&request.caller, rejection)),
            }
        }
    }
}

/// Records that a turn begins, or that this controller continues it. No byte of the answer is sent
/// before that.
pub(super) async fn record_begin(
    inference: &Inference,
    request: &Admitted,
) -> Result<(), NotOpened> {
    let mut opening = opening(inference, request);
    if let Some(guarding) = &request.delivery.guarding {
        guarding.record(&mut opening.details);
    }
    if !inference.raft.wait_for_leader().await {
        return note_begin(inference, request, opening, "no leader is known", false).await;
    }
    if inference.audit.is_full() {
        return note_begin(
            inference,
            request,
            opening,
            "the audit trail's disk is full",
            false,
        )
        .await;
    }
    let command = match &request.claim {
        Claim::Begin { .. } => Command::OpenTurn(opening.clone()),
        _ if is_foreign(inference, opening.turn) => Command::AdoptTurn(opening.clone()),
        _ => Command::ResumeTurn {
            turn: opening.turn,
            key: opening.key.clone(),
            origin: opening.origin.clone(),
        },
    };
    let begun = Instant::now();
    match propose_opening(inference, command).await {
        Ok(Reply::Done) => {
            inference.metrics.commit_seconds.observe(begun.elapsed());
            // The commit has brought this controller up to date.
            inference
                .keys
                .recheck_turn(request)
                .map_err(|error| NotOpened {
                    error,
                    may_commit: true,
                })
        }
        Ok(Reply::Rejected(Rejection::UnknownTurn(_))) => Err(NotOpened {
            error: Error::UnknownStream,
            may_commit: false,
        }),
        Ok(Reply::Rejected(rejection)) => Err(NotOpened {
            error: inference.quotas.refusal(&request.caller, rejection),
            may_commit: false,
        }),
        // It may still be committed after we have stopped waiting.
        Err(unavailable) => {
            note_begin(inference, request, opening, &unavailable.reason, true).await
        }
    }
}

/// Proposes to open a turn, and asks the other site for more quota if this one has too little.
pub(crate) async fn propose_opening(
    inference: &Inference,
    command: Command,
) -> Result<Reply, Unavailable> {
    let mut asks = 0..ASKS;
    loop {
        match inference.raft.propose(command.clone()).await {
            Ok(Reply::Rejected(Rejection::Quota(Exceeded::Share(need))))
                if asks.next().is_some()
                    && Box::pin(inference.sites.ask_for_rights(&need)).await => {}
            reply => return reply,
        }
    }
}

/// Whether a turn that a client resumes or repeats belongs to the other site.
pub(super) fn is_foreign(inference: &Inference, turn: TurnId) -> bool {
    inference
        .raft
        .state()
        .read(|state| state.partner().is_some() && !state.is_own_turn(&turn))
}

/// Waits until the other site has what is recorded of a turn, if its project or tenant asks for that.
pub(super) async fn replicate(
    inference: &Inference,
    turn: TurnId,
    replication: Replication,
) -> Result<(), Error> {
    if replication == Replication::Async || inference.provisional.holds(turn) {
        return Ok(());
    }
    Ok(Box::pin(inference.sites.confirm_turn(turn, replication)).await?)
}

/// Like [`replicate`], for the end of a finished turn. A strict turn fails unless its end is recorded.
pub(super) async fn replicate_end(
    inference: &Inference,
    turn: TurnId,
    replication: Replication,
) -> Result<(), Error> {
    let is_recorded = inference
        .raft
        .state()
        .read(|state| state.turn(&turn).is_none_or(|turn| turn.is_finished()));
    if replication == Replication::Strict && !is_recorded {
        return Err(Error::Unavailable {
            reason: "the end of its answer was not committed".to_owned(),
        });
    }
    replicate(inference, turn, replication).await
}

fn opening(inference: &Inference, request: &Admitted) -> Opening {
    let (today, _) = inference.quotas.today(&request.caller);
    let answers = u64::from(request.work.sampling.max_tokens) * u64::from(request.work.choices);
    let screening = request.delivery.screening.as_ref();
    Opening {
        turn: request.ctx.turn,
        tenant: request.caller.tenant.clone(),
        project: request.caller.key.project.clone(),
        key: request.caller.key.id.clone(),
        deployment: request.served.deployment.clone(),
        revision: request.served.revision,
        prompt_tokens: request.prompt_tokens(),
        max_tokens: request.work.sampling.max_tokens,
        stream: request.delivery.stream,
        origin: inference.raft.origin().clone(),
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
            rate_ms: inference.raft.clock().moving_ms(),
            tokens: u64::from(request.prompt_tokens()) + answers,
            nonce: request.caller.nonce,
            link: request.record.pending.as_ref().map(|pending| pending.link),
        },
        details: Box::new(Details {
            address: request.ctx.address.map(|address| address.to_canonical()),
            route: request.ctx.label.route.to_owned(),
            parameters: parameters(inference, request),
            adapter: request.served.adapter_id(),
            sources: request.record.sources.iter().copied().collect(),
            request_digest: Some(request.record.asked.digest),
            filter: screening.map(|screening| screening.version),
            hits: screening.map(Screening::hits).unwrap_or_default(),
            cached: request.delivery.reuse.as_ref().is_some_and(Reuse::is_hit),
            cache_seed: request.record.cache_seed,
        }),
    }
}

fn parameters(inference: &Inference, request: &Admitted) -> String {
    let mut parameters = match request.inputs() {
        0 => evidence::parameters(
            &request.work.sampling,
            request.ctx.turn,
            request.work.choices,
            request.delivery.stops.len(),
            &request.record.image_digests,
        ),
        inputs => format!("inputs={inputs}"),
    };
    if let Some(routed) = &request.served.routed {
        parameters += &format!(" via={}", routed.route);
    }
    if let Some(outgoing) = request
        .work
        .outgoing
        .as_ref()
        .filter(|_| !request.is_stopped())
    {
        parameters += &format!(" sent_to={}", outgoing.model.host());
    }
    // A turn that moves to this site keeps its user, even if it is resumed without the header.
    let recorded = request.claim.turn().and_then(|id| {
        let state = inference.raft.state();
        state.read(|state| state.turn(&id)?.opening.facts().user)
    });
    if let Some(user) =
        recorded.or_else(|| inference.user_digest(&request.caller, request.ctx.user))
    {
        user.add_to(&mut parameters);
    }
    parameters
}

/// Whether only the replicated state can allow the turn.
fn needs_quorum(request: &Admitted) -> bool {
    request.caller.has_quota()
        || request.caller.nonce.is_some()
        || request.work.outgoing.is_some()
        || request.record.pending.is_some()
        || request.caller.project.audit_texts
        || request.replication() == Replication::Strict
}

/// Notes a turn that cannot be recorded now on the local disk, if its project allows that.
/// `proposed`: the replicated state may still record it.
async fn note_begin(
    inference: &Inference,
    request: &Admitted,
    opening: Opening,
    reason: &str,
    proposed: bool,
) -> Result<(), NotOpened> {
    let refused = |reason: String| {
        Err(NotOpened {
            error: Error::Unavailable { reason },
            may_commit: proposed,
        })
    };
    inference
        .keys
        .recheck_turn(request)
        .map_err(|error| NotOpened {
            error,
            may_commit: proposed,
        })?;
    if !request.caller.project.available {
        return refused(reason.to_owned());
    }
    if inference.raft.old_copy().is_recovering() {
        return refused(format!("{reason}; this controller's data is an old copy"));
    }
    if needs_quorum(request) {
        return refused(format!(
            "{reason}; quotas, signed requests, strict replication, audited texts, hosted models and stored turns need a quorum"
        ));
    }
    if !matches!(request.claim, Claim::Begin { once: None }) {
        return refused(format!(
            "{reason}; without a quorum, streams cannot be resumed and Idempotency-Keys cannot be used"
        ));
    }
    match inference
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
/// The same holds once the leader has released the reservation of an abandoned turn.
pub(super) fn is_given_up(inference: &Inference, turn: TurnId) -> bool {
    inference.raft.state().read(|state| {
        let closed = state.turn(&turn).and_then(|turn| turn.closed.as_ref());
        match closed {
            Some((_, Outcome::Cancelled { .. } | Outcome::Failed { .. })) => true,
            Some((_, Outcome::Abandoned)) => state.is_released(&turn),
            Some((_, Outcome::Finished { .. })) | None => false,
        }
    })
}

/// Records that a turn has finished, and adds it to its context.
pub(super) async fn append(
    inference: &Inference,
    request: &Admitted,
    link: Link,
    mut stored: Stored,
    outcome: Outcome,
) -> Result<(), Error> {
    let turn = request.ctx.turn;
    let state = inference.raft.state();
    // The first report counts, so a repeated request need not store its images again.
    if !state.read(|state| state.turn(&turn).is_some_and(Turn::is_finished)) {
        Box::pin(stored.keep_images(inference, &request.caller, turn, link)).await?;
    }
    let sealed = inference
        .texts
        .seal(&request.caller.tenant, TextId::exchange(turn), &stored)
        .await?;
    // Many large turns can have been admitted at once. The reserve is enough for the small ones.
    let _room = match sealed.len() > SMALL_BYTES {
        true => Some(
            Box::pin(
                inference
                    .raft
                    .reserve(Some(&request.caller.tenant), sealed.len()),
            )
            .await?,
        ),
        false => None,
    };
    let command = Command::AppendTurn {
        turn,
        outcome,
        sealed,
    };
    match inference.raft.propose(command).await? {
        Reply::Done => Ok(()),
        Reply::Rejected(rejection) => Err(inference.quotas.refusal(&request.caller, rejection)),
    }
}

/// Records how a turn ended, however long that takes. Without a quorum the end is noted on the
/// local disk and recorded later, by the next process if need be.
pub(crate) async fn record_end(inference: &Inference, turn: TurnId, outcome: Outcome) {
    if inference.provisional.holds(turn) {
        return inference.provisional.end(turn, outcome).await;
    }
    let mut pause = FIRST_RECORD_PAUSE;
    while !try_record_end(inference, turn, &outcome).await {
        if inference.provisional.take_end(turn, outcome.clone()).await {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(pause) => pause = (2 * pause).min(MAX_RECORD_PAUSE),
            () = inference.kill.cancelled() => {
                return log::warn!(turn:%; "stopped before the end of a turn was recorded");
            }
        }
    }
}

/// Tries once to record the end of a turn. Returns false if there was no quorum.
pub(super) async fn try_record_end(inference: &Inference, turn: TurnId, outcome: &Outcome) -> bool {
    match inference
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
