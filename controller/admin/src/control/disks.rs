//! The disks that hold model files: their room, and `izar models prune`.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::{Pruned, PrunedAgent};
use izar_cluster::import::Peers;
use izar_common::id::{Hash, NodeId, Role};
use izar_common::manifest::File;
use izar_common::tasks;
use izar_scheduler::disks::{self, Disk};
use izar_scheduler::fleet::AgentView;
use izar_state::Config;
use tokio::time::{Instant, sleep};

use super::error::Error;
use super::{Control, Shared};

/// How long the agents get to delete their files, and how often their reports are looked at.
const PRUNE_WITHIN: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(100);

impl Control {
    pub(super) async fn peers(&self) -> Peers {
        Peers::now(&self.parts.raft, &self.parts.store).await
    }

    /// The disks whose room is known, each with what it lacks of a registered model's `files`.
    pub(super) async fn disks(&self, files: &[File]) -> Vec<Disk> {
        let store = self.parts.store.clone();
        let own = tasks::blocking(move || store.spare_bytes()).await;
        let own = own.map(|spare| (self.parts.raft.origin().node.clone(), spare));
        let controllers = own.into_iter().chain(self.peers().await.spare_bytes);
        // Their room was checked when the model was registered.
        let controllers = controllers.map(|(node, spare_bytes)| Disk {
            node,
            role: Role::Controller,
            spare_bytes,
            needed_bytes: 0,
        });
        let agents = self.parts.agents.fleet().agents.into_iter();
        let agents = agents.filter_map(|(node, view)| {
            let disk = view.model_disk.filter(|_| view.connected)?;
            Some(Disk {
                node,
                role: Role::Agent,
                spare_bytes: disk.spare_bytes?,
                needed_bytes: disk.missing_bytes(files),
            })
        });
        controllers.chain(agents).collect()
    }
}

/// `POST /v1/prune`. Deletes only what can be fetched again from the controllers, and unfinished copies.
pub(super) async fn prune(Extract(control): Shared) -> Result<Json<Pruned>, Error> {
    let config = control.current().await?;
    let (mut controller_bytes, mut importing) = (0, true);
    // The copies of a running import stay.
    if let Ok(_place) = control.importing.try_acquire() {
        let store = control.parts.store.clone();
        let removed = tasks::blocking(move || store.remove_staged(|_| false)).await;
        let failed = |error| Error::Internal(format!("delete unfinished copies: {error}"));
        controller_bytes = removed.map_err(failed)?;
        importing = false;
    }
    let agents = prune_agents(&control, &config).await;

    let is_used = |revision: &Hash| {
        let mut deployments = config.deployments.values().chain(config.elsewhere.values());
        deployments.any(|deployment| {
            deployment.uses(*revision) || config.saved(deployment).uses(*revision)
        })
    };
    let revisions = config.models.keys().copied();
    let freed: u64 = agents.iter().map(|agent| agent.freed_bytes).sum();
    let act = format!("pruned {} bytes of model files", controller_bytes + freed);
    control.note_local("", &act).await;
    Ok(Json(Pruned {
        controller_bytes,
        importing,
        agents,
        undeployed: revisions.filter(|revision| !is_used(revision)).collect(),
    }))
}

/// Gives the order, and waits until the agents' reports show its effect.
async fn prune_agents(control: &Control, config: &Config) -> Vec<PrunedAgent> {
    let unused = || -> BTreeMap<NodeId, Option<u64>> {
        let agents = control.parts.agents.fleet().agents.into_iter();
        let measure = |(agent, view)| {
            let bytes = unused_bytes(config, &agent, &view);
            (agent, bytes)
        };
        agents.map(measure).collect()
    };
    let before = unused();
    control.parts.agents.prune();
    let deadline = Instant::now() + PRUNE_WITHIN;
    let mut after = unused();
    while after.values().any(|bytes| *bytes > Some(0)) && Instant::now() < deadline {
        sleep(LOOK_EVERY).await;
        after = unused();
    }

    let result = |(agent, before): (NodeId, Option<u64>)| {
        let (freed_bytes, problem) = match before.zip(after.get(&agent).copied().flatten()) {
            Some((before, 0)) => (before, None),
            Some((before, left)) => (
                before.saturating_sub(left),
                Some("it deletes nothing while it fetches a model; try again later"),
            ),
            None => (
                0,
                Some("it is not connected, or older than this controller"),
            ),
        };
        PrunedAgent {
            agent,
            freed_bytes,
            problem: problem.map(str::to_owned),
        }
    };
    before.into_iter().map(result).collect()
}

/// `None` if the agent cannot prune.
fn unused_bytes(config: &Config, agent: &NodeId, view: &AgentView) -> Option<u64> {
    let disk = view.model_disk.as_ref().filter(|_| view.connected)?;
    let keep = disks::prune(config, agent).keep;
    let unused = disk.files.iter().filter(|(file, _)| !keep.contains(file));
    Some(unused.map(|(_, bytes)| bytes).sum())
}
