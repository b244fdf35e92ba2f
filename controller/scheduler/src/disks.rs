//! Which model files belong on which disk, and whether they fit there.

use std::collections::BTreeSet;

use izar_common::id::{Hash, NodeId, NodeRole};
use izar_common::manifest::{ManifestFileEntry, ModelFormat};
use izar_common::wire::agent::{EngineOptions, PruneModelFiles};
use izar_state::{Deployment, ReplicatedConfig};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The disk on which one controller or agent keeps model files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ModelDiskSpace {
    pub node: NodeId,
    pub role: NodeRole,
    /// How many more bytes models may take.
    pub spare_bytes: u64,
    /// What it still lacks of the model that was asked about.
    pub needed_bytes: u64,
}

/// What a model needs of the site's disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskRequirement {
    /// Every controller, and every agent that runs the model, keeps a copy of its files.
    pub file_bytes: u64,
    /// The disks that cannot take them.
    pub too_small: Vec<ModelDiskSpace>,
}

impl DiskRequirement {
    pub fn new(file_bytes: u64, mut disks: Vec<ModelDiskSpace>) -> Self {
        disks.retain(|disk| disk.needed_bytes > disk.spare_bytes);
        Self {
            file_bytes,
            too_small: disks,
        }
    }
}

/// The files that a worker fetches.
pub fn worker_files<'a>(
    config: &'a ReplicatedConfig,
    revision: Hash,
    engine: &EngineOptions,
) -> impl Iterator<Item = &'a ManifestFileEntry> + use<'a> {
    // An attached engine has its own weights, so only the first file, the tokenizer's, is needed.
    let count = if engine.is_attached() { 1 } else { usize::MAX };
    let models = engine
        .revisions(revision)
        .filter_map(|revision| config.models.get(&revision))
        // The echo model is built in.
        .filter(|model| !matches!(model.manifest.kind, ModelFormat::Echo { .. }));
    models.flat_map(move |model| model.manifest.all_files().take(count))
}

/// What an agent keeps when it prunes: the files of its workers, and of deployments that have none now, so that a
/// sleeping model wakes as fast as before.
pub fn prune_request(config: &ReplicatedConfig, agent: &NodeId) -> PruneModelFiles {
    let workers = || config.plan.workers.values();
    let with_workers: BTreeSet<_> = workers().map(|placement| &placement.deployment).collect();
    let has_no_worker = |deployment: &&Deployment| !with_workers.contains(&deployment.id);
    let without_workers = config.deployments.values().filter(has_no_worker);
    let on_agent = workers().filter(|placement| placement.for_agent(agent).is_some());
    let files = without_workers
        .flat_map(|deployment| worker_files(config, deployment.revision, &deployment.engine))
        .chain(
            on_agent
                .flat_map(|placement| worker_files(config, placement.revision, &placement.engine)),
        );
    PruneModelFiles {
        keep: files.map(|file| file.hash.short()).collect(),
    }
}
