//! Checks that the other controllers have disk space for a new model, which each of them will fetch.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use izar_common::blob::BlobStore;
use izar_common::id::{Hash, NodeId};
use izar_consensus::raft::RaftHandle;

/// The free space of the other controllers at one moment. The default lists no controller.
#[derive(Debug, Clone, Default)]
pub struct PeerModelDiskSpace {
    /// How many more bytes of model files each can take.
    pub spare_bytes: Vec<(NodeId, u64)>,
    /// The files of registered models, which need no further space.
    registered_files: BTreeSet<Hash>,
    /// The bytes of those that this controller lacks. An import may be meant to replace them.
    lost_bytes: u64,
}

impl PeerModelDiskSpace {
    /// With an object store, controllers do not copy weights from each other.
    pub async fn query(raft: &RaftHandle, store: &BlobStore) -> Self {
        if store.moves_files_to_remote() {
            return Self::default();
        }
        let config = raft.config().borrow().clone();
        let files = config
            .models
            .values()
            .flat_map(|model| &model.manifest.files);
        let sizes: BTreeMap<Hash, u64> = files.map(|file| (file.hash, file.bytes)).collect();
        let lost = sizes.iter().filter(|(hash, _)| !store.has(hash));
        let lost_bytes = lost.map(|(_, bytes)| bytes).sum();
        Self {
            spare_bytes: raft.peer_space_for_models(lost_bytes).await,
            lost_bytes,
            registered_files: sizes.into_keys().collect(),
        }
    }

    /// Fails if a controller has no space for those of `files`, each with its size, that are new to the site.
    pub fn check_files(&self, files: impl Iterator<Item = (Hash, u64)>) -> anyhow::Result<()> {
        let new = files.filter(|(hash, _)| !self.registered_files.contains(hash));
        self.check_bytes(BTreeMap::from_iter(new).values().sum())
    }

    /// Like [`PeerModelDiskSpace::check_files`], for files that this controller lacks, and whose hashes are not known yet.
    pub(super) fn check_unhashed_bytes(&self, bytes: u64) -> anyhow::Result<()> {
        self.check_bytes(bytes.saturating_sub(self.lost_bytes))
    }

    fn check_bytes(&self, bytes: u64) -> anyhow::Result<()> {
        for (node, spare) in &self.spare_bytes {
            ensure!(
                bytes <= *spare,
                "every controller keeps a copy of a model, which needs {} MiB, but the disk of model files on controller {node} has room for {} MiB; make room there, or set models_dir",
                bytes.div_ceil(1 << 20),
                spare >> 20
            );
        }
        Ok(())
    }
}
