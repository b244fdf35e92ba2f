//! What is known of turns: in the replicated state, in this controller's notes, and at the agents.

use izar_admin_types::Running;
use izar_admin_types::trace::Trace;
use izar_cluster::agents::Agents;
use izar_common::blob;
use izar_common::id::{KeyId, TurnId};
use izar_consensus::raft::Raft;
use izar_state::turns::{Once, Turn};

use crate::error::Error;
use crate::provisional::Provisional;
use crate::request_context::RequestContext;
use crate::running;

/// The most retries with one idempotency key, each of which makes the next one longer to find.
const HOSTED_RETRIES: usize = 100;

/// Looks turns up. It neither opens nor closes one.
pub struct Turns {
    pub(crate) raft: Raft,
    pub(crate) agents: Agents,
    pub(crate) provisional: Provisional,
    pub(crate) running: running::List,
}

impl Turns {
    /// The record of a turn, as far as this controller has applied the log.
    pub fn find(&self, turn: TurnId) -> Option<Turn> {
        self.raft.state().read(|state| state.turn(&turn).cloned())
    }

    /// The first turn with the same idempotency key.
    pub fn named(&self, once: &Once) -> Option<Turn> {
        self.raft
            .state()
            .read(|state| state.named_turn(&once.name).cloned())
    }

    /// A hosted turn that ended without an answer cannot run again. Its retry is a new turn, under a name that
    /// follows from the last one, so that it too runs only once. Returns the name that counts now.
    pub fn after_hosted_failures(&self, mut once: Once) -> Once {
        let has_failed = |turn: &Turn| {
            turn.opening.provider().is_some() && turn.closed.is_some() && !turn.is_finished()
        };
        for _ in 0..HOSTED_RETRIES {
            match self.named(&once) {
                Some(turn) if turn.opening.once == Some(once) && has_failed(&turn) => {
                    once.name = blob::hash(&once.name.0)
                }
                _ => break,
            }
        }
        once
    }

    /// Whether [`Self::find`] would find a turn.
    pub fn is_recorded(&self, turn: TurnId) -> bool {
        self.raft.state().read(|state| state.turn(&turn).is_some())
    }

    /// Whether a turn is only noted on this controller's disk so far.
    pub fn is_provisional(&self, turn: TurnId) -> bool {
        self.provisional.holds(turn)
    }

    /// Asks the agents for the sealed request of a stream.
    pub async fn recall(&self, turn: TurnId) -> Option<Vec<u8>> {
        self.agents.recall(turn).await
    }

    /// The turns that run here now, oldest first.
    pub fn running(&self) -> Vec<Running> {
        self.running.snapshot()
    }

    /// Returns what happened to a request here, if it is running or ended recently.
    pub fn explain(&self, turn: TurnId) -> Option<Trace> {
        self.running.explain(turn)
    }

    /// Keeps the reason why a request was not admitted, for [`Self::explain`].
    pub fn note_refusal(&self, ctx: &RequestContext, key: &KeyId, model: &str, error: &Error) {
        let at_ms = ctx.at.elapsed().as_millis() as u64;
        self.running.refused(
            ctx.turn,
            key,
            model,
            at_ms,
            error.row().code,
            &error.to_string(),
        );
    }
}
