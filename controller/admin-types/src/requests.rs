//! Requests: running ones, recorded ones, and what happened to one of them.

use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::clock::Hlc;
use izar_common::id::{ApiKeyId, DeploymentId, Hash, NodeId, ProjectId, SiteId, TurnId, WorkerId};
use izar_state::filter::CategoryHitCount;
pub use izar_state::turns::MAX_RETAINED_CLOSED_TURNS;
use izar_state::turns::{TurnOutcome, TurnRecord, TurnRequestAuditDetails};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::trace::RequestTrace;

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RunningTurnList {
    /// Oldest first
    pub requests: Vec<RunningTurnView>,
}

/// A running turn, as `izar requests list` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RunningTurnView {
    pub turn: TurnId,
    pub key: ApiKeyId,
    pub deployment: DeploymentId,
    pub stream: bool,
    pub agent: Option<NodeId>,
    pub worker: Option<WorkerId>,
    pub state: TurnStage,
    pub prompt_tokens: u32,
    /// Tokens of the answer so far.
    pub tokens: u32,
    /// How often one of its choices moved to another worker.
    pub moves: u32,
    /// Unix time in milliseconds.
    pub started_ms: u64,
}

/// The stage that a turn has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum TurnStage {
    /// It is being recorded, and its jobs are being placed.
    Opening,
    /// Its jobs are placed, but no token has arrived.
    Waiting,
    Answering,
    /// It has ended, and the end is being recorded.
    Closing,
    /// It waits in a queue and is not recorded yet.
    Queued,
}

/// `GET /v1/requests/{id}`: the record of a request, and what each controller knows about it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TurnExplanation {
    pub turn: TurnId,
    /// `None` if the request was refused, or if its record has expired.
    pub record: Option<TurnView>,
    /// Oldest first
    pub stories: Vec<ControllerRequestTrace>,
    /// Controllers that did not answer.
    pub unreachable: Vec<NodeId>,
    /// The other site, if none of its controllers answered.
    pub unreachable_site: Option<SiteId>,
}

/// What happened to a request on one controller.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ControllerRequestTrace {
    pub node: NodeId,
    #[serde(flatten)]
    pub trace: RequestTrace,
}

/// The record of a request.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TurnView {
    pub turn: TurnId,
    pub project: ProjectId,
    pub key: ApiKeyId,
    pub deployment: DeploymentId,
    pub revision: Hash,
    pub stream: bool,
    /// The site that wrote the record. A stream that moved has one at each site.
    pub site: SiteId,
    /// The controller that received the request.
    pub node: NodeId,
    /// When the request arrived.
    pub arrived_ms: u64,
    /// When its record was opened, which is when it left the queue and its computation started.
    pub opened_ms: u64,
    pub closed_ms: Option<u64>,
    /// Time from arrival to end, as the client saw it. `None` while the turn is running. Turns that
    /// were answered without a quorum are recorded later, so their times are unknown, and this and
    /// `waited_ms` are `None`.
    pub duration_ms: Option<u64>,
    /// Time from arrival until its computation started.
    pub waited_ms: Option<u64>,
    /// `running`, `finished`, `cancelled`, `failed` or `abandoned`.
    pub outcome: String,
    pub finish: Option<FinishReason>,
    pub reason: Option<String>,
    /// Known from the start, even while the turn is running.
    pub prompt_tokens: u32,
    /// `prompt_tokens` is an upper bound, reserved for a hosted model that has not counted them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reservation: bool,
    pub max_tokens: u32,
    pub completion_tokens: u32,
    /// The answer continued on a worker with another numerics id.
    pub inexact: bool,
    #[serde(flatten)]
    pub details: Box<TurnRequestAuditDetails>,
    /// What the word filter found in the answer.
    pub answer_hits: Vec<CategoryHitCount>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct TurnList {
    /// Newest first
    pub turns: Vec<TurnView>,
    /// Set if a search ran out of time: turns before this moment may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub searched_since_ms: Option<u64>,
    /// Whether the limit has left out older turns.
    #[serde(default)]
    pub truncated: bool,
}

impl TurnView {
    pub fn new(site: &SiteId, turn: &TurnRecord) -> Self {
        let opening = &turn.opening;
        let (outcome, finish, reason, usage) =
            match turn.closed.as_ref().map(|(_, outcome)| outcome) {
                None => ("running", None, None, TokenUsage::default()),
                Some(TurnOutcome::Finished { finish, usage, .. }) => {
                    ("finished", Some(*finish), None, *usage)
                }
                Some(TurnOutcome::Cancelled { usage, .. }) => ("cancelled", None, None, *usage),
                Some(TurnOutcome::Failed { reason, usage, .. }) => {
                    ("failed", None, Some(reason.clone()), *usage)
                }
                Some(TurnOutcome::Abandoned) => ("abandoned", None, None, TokenUsage::default()),
            };
        let inexact = matches!(
            turn.closed,
            Some((_, TurnOutcome::Finished { inexact: true, .. }))
        );
        let arrived_ms = opening.turn.ms();
        let since_arrival =
            |at: Hlc| (!opening.provisional).then(|| at.ms().saturating_sub(arrived_ms));
        Self {
            turn: opening.turn,
            project: opening.project.clone(),
            key: opening.key.clone(),
            deployment: opening.deployment.clone(),
            revision: opening.revision,
            stream: opening.stream,
            site: site.clone(),
            node: opening.origin.node.clone(),
            arrived_ms,
            opened_ms: turn.opened.ms(),
            closed_ms: turn.closed.as_ref().map(|(at, _)| at.ms()),
            duration_ms: turn.closed.as_ref().and_then(|(at, _)| since_arrival(*at)),
            waited_ms: since_arrival(turn.opened),
            outcome: outcome.to_owned(),
            finish,
            reason,
            // The opening of a hosted turn has only what it reserved.
            prompt_tokens: match usage.prompt_tokens {
                0 => opening.prompt_tokens,
                charged => charged,
            },
            is_reservation: usage.prompt_tokens == 0 && opening.provider().is_some(),
            max_tokens: opening.max_tokens,
            completion_tokens: usage.completion_tokens,
            inexact,
            details: opening.details.clone(),
            answer_hits: turn
                .closed
                .as_ref()
                .and_then(|(_, outcome)| outcome.answer_details())
                .map_or_else(Vec::new, |answer_details| answer_details.hits.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_state::command::ControllerIncarnation;
    use izar_state::turns::TurnOpening;

    use super::*;

    #[test]
    fn a_turn_lasts_from_its_arrival_to_its_end() {
        let node = NodeId::new("c1").unwrap();
        let mut turn = TurnRecord {
            opening: TurnOpening {
                // The first 48 bits are the time of arrival.
                turn: TurnId(10_000 << 80 | 7),
                tenant: "default".parse().unwrap(),
                project: "default".parse().unwrap(),
                key: "k".parse().unwrap(),
                deployment: "m".parse().unwrap(),
                revision: Hash([1; 32]),
                prompt_tokens: 1,
                max_tokens: 1,
                stream: true,
                origin: ControllerIncarnation {
                    node,
                    incarnation: 1,
                },
                idempotency: None,
                provisional: false,
                admission_terms: Default::default(),
                details: Default::default(),
            },
            opened: Hlc::from_ms(11_535),
            closed: None,
        };
        let seen = |turn: &TurnRecord| {
            let view = TurnView::new(&"east".parse().unwrap(), turn);
            (view.arrived_ms, view.waited_ms, view.duration_ms)
        };
        assert_eq!(seen(&turn), (10_000, Some(1_535), None));
        turn.closed = Some((Hlc::from_ms(12_939), TurnOutcome::Abandoned));
        assert_eq!(seen(&turn), (10_000, Some(1_535), Some(2_939)));
        turn.opening.provisional = true;
        assert_eq!(
            seen(&turn),
            (10_000, None, None),
            "it was recorded after its end"
        );
    }
}
