//! Looks up turns: in the replicated state, in this controller's provisional log, and at the agents.

use izar_admin_types::RunningTurnView;
use izar_admin_types::trace::RequestTrace;
use izar_cluster::agents::AgentConnectionPool;
use izar_common::blob;
use izar_common::id::{ApiKeyId, TurnId};
use izar_consensus::raft::RaftHandle;
use izar_state::turns::{IdempotencyHashes, TurnRecord};

use crate::error::Error;
use crate::provisional::NoQuorumTurnLog;
use crate::request_context::RequestContext;
use crate::running_turns;

/// The most retries with one idempotency key, each of which makes the next one longer to find.
const MAX_HOSTED_IDEMPOTENT_RETRIES: usize = 100;

/// Looks turns up. It neither opens nor closes one.
pub struct TurnFinder {
    pub(crate) raft: RaftHandle,
    pub(crate) agents: AgentConnectionPool,
    pub(crate) provisional_log: NoQuorumTurnLog,
    pub(crate) running: running_turns::RunningTurnRegistry,
}

impl TurnFinder {
    /// The record of a turn, as far as this controller has applied the log.
    pub fn find(&self, turn: TurnId) -> Option<TurnRecord> {
        self.raft.state().read(|state| state.turn(&turn).cloned())
    }

    /// The first turn with the same idempotency key.
    pub fn find_by_idempotency_key(&self, idempotency: &IdempotencyHashes) -> Option<TurnRecord> {
        self.raft.state().read(|state| {
            state
                .turn_by_idempotency_key(&idempotency.key_hash)
                .cloned()
        })
    }

    /// A hosted turn that ended without an answer cannot run again. Its retry is a new turn, under an idempotency key
    /// that is the hash of the last one, so that it too runs only once. Returns the key that counts now.
    pub fn skip_failed_hosted_turns(
        &self,
        mut idempotency: IdempotencyHashes,
    ) -> IdempotencyHashes {
        let has_failed = |turn: &TurnRecord| {
            turn.opening.provider().is_some() && turn.closed.is_some() && !turn.is_finished()
        };
        for _ in 0..MAX_HOSTED_IDEMPOTENT_RETRIES {
            match self.find_by_idempotency_key(&idempotency) {
                Some(turn)
                    if turn.opening.idempotency == Some(idempotency) && has_failed(&turn) =>
                {
                    idempotency.key_hash = blob::hash(&idempotency.key_hash.0)
                }
                _ => break,
            }
        }
        idempotency
    }

    /// Whether [`Self::find`] would find a turn.
    pub fn is_recorded(&self, turn: TurnId) -> bool {
        self.raft.state().read(|state| state.turn(&turn).is_some())
    }

    /// Whether a turn is only in this controller's provisional log so far.
    pub fn is_provisional(&self, turn: TurnId) -> bool {
        self.provisional_log.contains(turn)
    }

    /// Asks the agents for the sealed request of a stream.
    pub async fn fetch_sealed_request(&self, turn: TurnId) -> Option<Vec<u8>> {
        self.agents.fetch_sealed_request(turn).await
    }

    /// The turns that run here now, oldest first.
    pub fn list_running(&self) -> Vec<RunningTurnView> {
        self.running.snapshot()
    }

    /// Returns what happened to a request here, if it is running or ended recently.
    pub fn explain(&self, turn: TurnId) -> Option<RequestTrace> {
        self.running.explain(turn)
    }

    /// Keeps the reason why a request was not admitted, for [`Self::explain`].
    pub fn record_refusal(&self, ctx: &RequestContext, key: &ApiKeyId, model: &str, error: &Error) {
        let at_ms = ctx.arrived_at.elapsed().as_millis() as u64;
        self.running.record_refusal(
            ctx.turn_id,
            key,
            model,
            at_ms,
            error.http_spec().code,
            &error.to_string(),
        );
    }
}
