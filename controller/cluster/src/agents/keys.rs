//! Gives an agent the key of an encrypted model, but only while the plan has it run that model.

use std::time::Duration;

use anyhow::Context;
use izar_common::id::{Hash, NodeId};
use izar_common::quic::{Receiver, Sender};
use izar_common::seal::DataKey;
use izar_common::wire::agent::{KeyReply, KeyRequest};
use izar_state::audit::Order;
use izar_state::command::Command;

use super::Inner;

/// How long an agent may take to send its request.
const REQUEST_WITHIN: Duration = Duration::from_secs(5);

/// Answers one request.
pub(super) async fn serve(
    inner: &Inner,
    agent: &NodeId,
    mut tx: Sender,
    mut rx: Receiver,
) -> anyhow::Result<()> {
    let request = tokio::time::timeout(REQUEST_WITHIN, rx.next()).await??;
    let KeyRequest { revision } = request.context("the agent sent no request")?;
    let key = key(inner, agent, revision).await;
    let is_sent = key.is_ok();
    tx.send(&KeyReply(key.map_err(|error| format!("{error:#}"))))
        .await?;

    // Afterwards, so that an agent can start its workers without a quorum.
    if is_sent {
        log::info!(agent:%, revision:%; "sent the key of a model");
        let agent = agent.clone();
        let order = Order::NoteModelKey { agent, revision };
        inner.raft.propose(Command::Audit(order)).await?;
    }
    Ok(())
}

async fn key(inner: &Inner, agent: &NodeId, revision: Hash) -> anyhow::Result<DataKey> {
    let config = inner.raft.config().borrow().clone();
    let mut placed = config.plan.workers.values();
    let is_placed = placed.any(|worker| worker.on(agent).is_some() && worker.uses(revision));
    let model = config.models.get(&revision).filter(|_| is_placed);
    let wrapped = model.and_then(|model| {
        inner
            .raft
            .state()
            .read(|state| state.model_key(revision, &model.manifest))
    });
    let wrapped =
        wrapped.context("the agent is not assigned an encrypted model with this revision")?;
    Ok(inner.keyring.open_model_key(&wrapped).await?)
}
