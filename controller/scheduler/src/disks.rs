//! Which model files belong on which disk, and whether they fit there.

use std::collections::BTreeSet;

use izar_common::id::{Hash, NodeId, Role};
use izar_common::manifest::{File, Kind};
use izar_common::wire::agent::{EngineOptions, Prune};
use izar_state::{Config, Deployment};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The disk on which one controller or agent keeps model files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "scheduler.disks.Disk")]
pub struct Disk {
    pub node: NodeId,
    pub role: Role,
    /// How many more bytes models may take.
    pub spare_bytes: u64,
    /// What it still lacks of the model that was asked about.
    pub needed_bytes: u64,
}

/// What a model needs of the site's disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "scheduler.disks.Need")]
pub struct Need {
    /// Every controller, and every agent that runs the model, keeps a copy of its files.
    pub file_bytes: u64,
    /// The disks that cannot take them.
    pub too_small: Vec<Disk>,
}

impl Need {
    pub fn new(file_bytes: u64, mut disks: Vec<Disk>) -> Self {
        disks.retain(|disk| disk.needed_bytes > disk.spare_bytes);
        Self {
            file_bytes,
            too_small: disks,
        }
    }
}

/// The files that a worker fetches.
pub fn files<'a>(
    config: &'a Config,
    revision: Hash,
    engine: &EngineOptions,
) -> impl Iterator<Item = &'a File> + use<'a> {
    // An attached engine has its own weights, so only the first file, the tokenizer's, is needed.
    let count = if engine.is_attached() { 1 } else { usize::MAX };
    let models = engine
        .revisions(revision)
        .filter_map(|revision| config.models.get(&revision))
        // The echo model is built in.
        .filter(|model| !matches!(model.manifest.kind, Kind::Echo { .. }));
    models.flat_map(move |model| model.manifest.all_files().take(count))
}

/// What an agent keeps when it prunes: the files of its workers, and of deployments that have none now, so that a
/// sleeping model wakes as fast as before.
pub fn prune(config: &Config, agent: &NodeId) -> Prune {
    let workers = || config.plan.workers.values();
    let running: BTreeSet<_> = workers().map(|place| &place.deployment).collect();
    let waits = |deployment: &&Deployment| !running.contains(&deployment.id);
    let waiting = config.deployments.values().filter(waits);
    let own = workers().filter(|place| place.on(agent).is_some());
    let files = waiting
        .flat_map(|deployment| files(config, deployment.revision, &deployment.engine))
        .chain(own.flat_map(|place| files(config, place.revision, &place.engine)));
    Prune {
        keep: files.map(|file| file.hash.short()).collect(),
    }
}
