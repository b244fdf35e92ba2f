//! Gives an agent the key of an encrypted model, but only while the plan has it run that model.

use std::time::Duration;

use anyhow::Context;
use izar_common::id::{Hash, NodeId};
use izar_common::quic::{StreamReceiver, StreamSender};
use izar_common::seal::DataKey;
use izar_common::wire::agent::{ModelKeyRequest, ModelKeyResponse};
use izar_state::audit::AuditCommand;
use izar_state::command::Command;

use super::AgentPoolShared;

/// How long an agent may take to send its request.
const MODEL_KEY_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers one request.
pub(super) async fn serve(
    shared: &AgentPoolShared,
    agent: &NodeId,
    mut tx: StreamSender,
    mut rx: StreamReceiver,
) -> anyhow::Result<()> {
    let request = tokio::time::timeout(MODEL_KEY_REQUEST_TIMEOUT, rx.next()).await??;
    let ModelKeyRequest { revision } = request.context("the agent sent no request")?;
    let key = open_assigned_key(shared, agent, revision).await;
    let is_sent = key.is_ok();
    tx.send(&ModelKeyResponse(key.map_err(|error| format!("{error:#}"))))
        .await?;

    // The audit record follows the response, so that an agent can start its workers without a quorum.
    if is_sent {
        log::info!(agent:%, revision:%; "sent the key of a model");
        let agent = agent.clone();
        let command = AuditCommand::NoteModelKey { agent, revision };
        shared.raft.propose(Command::Audit(command)).await?;
    }
    Ok(())
}

async fn open_assigned_key(
    shared: &AgentPoolShared,
    agent: &NodeId,
    revision: Hash,
) -> anyhow::Result<DataKey> {
    let config = shared.raft.config().borrow().clone();
    let mut placements = config.plan.workers.values();
    let is_placed = placements
        .any(|worker| worker.for_agent(agent).is_some() && worker.uses_revision(revision));
    let model = config.models.get(&revision).filter(|_| is_placed);
    let wrapped_key = model.and_then(|model| {
        shared
            .raft
            .state()
            .read(|state| state.model_key(revision, &model.manifest))
    });
    let wrapped_key =
        wrapped_key.context("the agent is not assigned an encrypted model with this revision")?;
    Ok(shared.keyring.open_model_key(&wrapped_key).await?)
}
