//! The disks that hold model files: their free space, and `izar models prune`.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use izar_admin_types::{AgentFilePruneResult, ModelPruneResult};
use izar_cluster::import::PeerModelDiskSpace;
use izar_common::id::{Hash, NodeId, NodeRole};
use izar_common::manifest::ManifestFileEntry;
use izar_common::tasks;
use izar_scheduler::disks::{self, ModelDiskSpace};
use izar_scheduler::fleet::AgentView;
use izar_state::ReplicatedConfig;
use tokio::time::{Instant, sleep};

use super::error::Error;
use super::{ControlApi, ControlApiState};

/// How long the agents get to delete their files, and how often their reports are polled.
const AGENT_FILE_PRUNE_TIMEOUT: Duration = Duration::from_secs(20);
const AGENT_FILE_PRUNE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl ControlApi {
    pub(super) async fn peer_disk_space(&self) -> PeerModelDiskSpace {
        PeerModelDiskSpace::query(&self.deps.raft, &self.deps.blob_store).await
    }

    /// The disks whose free space is known, each with what it lacks of a registered model's `files`.
    pub(super) async fn model_disks(&self, files: &[ManifestFileEntry]) -> Vec<ModelDiskSpace> {
        let store = self.deps.blob_store.clone();
        let local_spare = tasks::blocking(move || store.spare_bytes()).await;
        let local_spare = local_spare.map(|spare| (self.deps.raft.origin().node.clone(), spare));
        let controllers = local_spare
            .into_iter()
            .chain(self.peer_disk_space().await.spare_bytes);
        // The controllers' free space was checked when the model was registered.
        let controllers = controllers.map(|(node, spare_bytes)| ModelDiskSpace {
            node,
            role: NodeRole::Controller,
            spare_bytes,
            needed_bytes: 0,
        });
        let agents = self.deps.agents.fleet().agents.into_iter();
        let agents = agents.filter_map(|(node, view)| {
            let model_disk = view.model_disk.filter(|_| view.connected)?;
            Some(ModelDiskSpace {
                node,
                role: NodeRole::Agent,
                spare_bytes: model_disk.spare_bytes?,
                needed_bytes: model_disk.missing_bytes(files),
            })
        });
        controllers.chain(agents).collect()
    }
}

/// `POST /v1/prune`. Deletes only what can be fetched again from the controllers, and unfinished copies.
pub(super) async fn prune(
    State(control): ControlApiState,
) -> Result<Json<ModelPruneResult>, Error> {
    let config = control.linearizable_config().await?;
    let mut controller_bytes = 0;
    let mut importing = true;
    // The copies of a running import stay.
    if let Ok(_permit) = control.import_slot.try_acquire() {
        let store = control.deps.blob_store.clone();
        let removed = tasks::blocking(move || store.remove_staged(|_| false)).await;
        let failed = |error| Error::Internal(format!("delete unfinished copies: {error}"));
        controller_bytes = removed.map_err(failed)?;
        importing = false;
    }
    let agents = prune_agents(&control, &config).await;

    let is_used = |revision: &Hash| {
        let mut deployments = config
            .deployments
            .values()
            .chain(config.unserved_deployments.values());
        deployments.any(|deployment| {
            deployment.uses_revision(*revision)
                || config.saved_deployment(deployment).uses_revision(*revision)
        })
    };
    let revisions = config.models.keys().copied();
    let freed: u64 = agents.iter().map(|agent| agent.freed_bytes).sum();
    let act = format!("pruned {} bytes of model files", controller_bytes + freed);
    control.try_record_local_act("", &act).await;
    Ok(Json(ModelPruneResult {
        controller_bytes,
        importing,
        agents,
        undeployed: revisions.filter(|revision| !is_used(revision)).collect(),
    }))
}

/// Tells the agents to prune, and waits until their reports show the effect.
async fn prune_agents(
    control: &ControlApi,
    config: &ReplicatedConfig,
) -> Vec<AgentFilePruneResult> {
    let unused = || -> BTreeMap<NodeId, Option<u64>> {
        let agents = control.deps.agents.fleet().agents.into_iter();
        let measure = |(agent, view)| {
            let bytes = unused_bytes(config, &agent, &view);
            (agent, bytes)
        };
        agents.map(measure).collect()
    };
    let before = unused();
    control.deps.agents.prune_disks();
    let deadline = Instant::now() + AGENT_FILE_PRUNE_TIMEOUT;
    let mut after = unused();
    while after.values().any(|bytes| *bytes > Some(0)) && Instant::now() < deadline {
        sleep(AGENT_FILE_PRUNE_POLL_INTERVAL).await;
        after = unused();
    }

    let result = |(agent, before): (NodeId, Option<u64>)| {
        let (freed_bytes, problem) = match before.zip(after.get(&agent).copied().flatten()) {
            Some((before, 0)) => (before, None),
            Some((before, left)) => (
                before.saturating_sub(left),
                Some("it deletes nothing while it fetches a model; try again later"),
            ),
            None => (0, Some("it is not connected, or did not answer")),
        };
        AgentFilePruneResult {
            agent,
            freed_bytes,
            problem: problem.map(str::to_owned),
        }
    };
    before.into_iter().map(result).collect()
}

/// `None` if the agent cannot prune.
fn unused_bytes(config: &ReplicatedConfig, agent: &NodeId, view: &AgentView) -> Option<u64> {
    let model_disk = view.model_disk.as_ref().filter(|_| view.connected)?;
    let keep = disks::prune_request(config, agent).keep;
    let unused = model_disk
        .files
        .iter()
        .filter(|(file, _)| !keep.contains(file));
    Some(unused.map(|(_, bytes)| bytes).sum())
}
