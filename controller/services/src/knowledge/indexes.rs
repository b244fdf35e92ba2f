//! This controller's search indexes, one for each knowledge base.
//!
//! `sync` applies the changes of a knowledge base to its index, in the background and before a search. `maintenance`
//! merges, purges and saves the files. An index's manifest is in the data directory, sealed under the tenant's key, and
//! its segments lie beside the tenant's texts.

mod maintenance;
mod manifest;
mod sync;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};

use izar_cluster::kms::Keyring;
use izar_common::id::{Hash, ItemId};
use izar_common::tasks::spawn_blocking;
use izar_consensus::raft::RaftHandle;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::error::Error;
use izar_inference::items::ProjectItemStore;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_inference::models::ModelResolver;
use izar_inference::{InferenceHandles, InferenceService};
use izar_search::{IndexSyncPosition, SearchIndex, SegmentCache};
use izar_state::items::ProjectItem;
use izar_state::{ReplicatedConfig, Tenant};
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio::time::Instant;

use super::internal_error;
pub use sync::OrphanedIndexHits;

/// The folder of all indexes, in the data directory and in a tenant's storage.
const SEARCH_INDEX_FOLDER: &str = "search";

/// A handle to the knowledge bases, with this controller's search indexes. Cheap to clone.
#[derive(Clone)]
pub struct KnowledgeService {
    pub(super) raft: RaftHandle,
    pub(super) inference: Arc<InferenceService>,
    pub(super) items: Arc<ProjectItemStore>,
    pub(super) keys: Arc<ApiKeyAuthenticator>,
    pub(super) models: Arc<ModelResolver>,
    pub(super) budget: Arc<MemoryAndThreadBudget>,
    keyring: Keyring,
    shared: Arc<KnowledgeServiceShared>,
}

struct KnowledgeServiceShared {
    /// The folder of all indexes in the data directory.
    index_root: PathBuf,
    /// The same folder, relative to a tenant's storage.
    storage_subfolder: PathBuf,
    cache: SegmentCache,
    purged_erasure_index: Arc<AtomicU64>,
    index_states: Mutex<HashMap<ItemId, Arc<KnowledgeBaseIndex>>>,
}

/// A knowledge base with its index. Every task that may write the index's files holds a reference.
struct KnowledgeBaseIndex {
    knowledge_base: ProjectItem,
    index_dir: PathBuf,
    index: OnceCell<Arc<SearchIndex>>,
    /// Held while documents are added or hidden. The index has all changes from before this moment.
    synced_at: Arc<AsyncMutex<Option<Instant>>>,
    /// Held while the manifest is read or written.
    manifest_lock: AsyncMutex<()>,
    /// How far removals have reached the index, even if it cannot be opened or cannot add documents.
    removals_position: Mutex<Option<IndexSyncPosition>>,
    /// The last comparison of a revision with the vectors of an embedding space (`base`).
    compatibility: Mutex<Option<EmbeddingModelCompatibility>>,
}

/// Whether a model revision reproduces the vectors of an embedding space.
#[derive(Clone, Copy)]
struct EmbeddingModelCompatibility {
    key: EmbeddingCompatibilityKey,
    is_compatible: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct EmbeddingCompatibilityKey {
    pub embedding_space: Option<ItemId>,
    pub revision: Hash,
}

impl KnowledgeBaseIndex {
    fn compatibility(&self) -> MutexGuard<'_, Option<EmbeddingModelCompatibility>> {
        self.compatibility
            .lock()
            .expect("no panic while it is held")
    }

    fn removals_position(&self) -> MutexGuard<'_, Option<IndexSyncPosition>> {
        self.removals_position
            .lock()
            .expect("no panic while a position is held")
    }
}

impl KnowledgeService {
    /// `storage_folder` is the name of this controller's folder in a tenant's storage.
    pub fn new(
        handles: &InferenceHandles,
        raft: RaftHandle,
        keyring: Keyring,
        data_dir: &Path,
        storage_folder: &str,
    ) -> Self {
        let shared = Arc::new(KnowledgeServiceShared {
            index_root: data_dir.join(SEARCH_INDEX_FOLDER),
            storage_subfolder: Path::new(storage_folder).join(SEARCH_INDEX_FOLDER),
            cache: SegmentCache::new(handles.limits.index_bytes),
            index_states: Mutex::default(),
            purged_erasure_index: Arc::default(),
        });
        Self {
            raft,
            inference: handles.inference.clone(),
            items: handles.items.clone(),
            keys: handles.keys.clone(),
            models: handles.models.clone(),
            budget: handles.budget.clone(),
            keyring,
            shared,
        }
    }

    /// The log index of the latest erasure of which nothing is left in this controller's indexes. The value keeps being
    /// updated.
    pub fn purged_erasure_index(&self) -> Arc<AtomicU64> {
        self.shared.purged_erasure_index.clone()
    }

    /// The item with the current settings of a knowledge base.
    pub(super) fn settings_item(&self, knowledge_base: &ProjectItem) -> ProjectItem {
        self.raft
            .state()
            .read(|state| state.knowledge_base_settings(knowledge_base))
    }

    pub(super) fn cached_compatibility(
        &self,
        knowledge_base: &ProjectItem,
        key: EmbeddingCompatibilityKey,
    ) -> Option<bool> {
        let cached = (*self.index_state(knowledge_base).compatibility())?;
        (cached.key == key).then_some(cached.is_compatible)
    }

    pub(super) fn cache_compatibility(
        &self,
        knowledge_base: &ProjectItem,
        key: EmbeddingCompatibilityKey,
        is_compatible: bool,
    ) {
        *self.index_state(knowledge_base).compatibility() =
            Some(EmbeddingModelCompatibility { key, is_compatible });
    }

    fn config(&self) -> Arc<ReplicatedConfig> {
        self.raft.config().borrow().clone()
    }

    fn index_state(&self, knowledge_base: &ProjectItem) -> Arc<KnowledgeBaseIndex> {
        let new = || {
            Arc::new(KnowledgeBaseIndex {
                knowledge_base: knowledge_base.clone(),
                index_dir: self.shared.index_root.join(knowledge_base.id.to_string()),
                index: OnceCell::new(),
                synced_at: Arc::default(),
                manifest_lock: AsyncMutex::default(),
                removals_position: Mutex::default(),
                compatibility: Mutex::default(),
            })
        };
        self.index_states()
            .entry(knowledge_base.id)
            .or_insert_with(new)
            .clone()
    }

    fn index_states(&self) -> MutexGuard<'_, HashMap<ItemId, Arc<KnowledgeBaseIndex>>> {
        self.shared
            .index_states
            .lock()
            .expect("no panic while the indexes are held")
    }

    fn check_exists(&self, knowledge_base: &ProjectItem) -> Result<(), Error> {
        self.items
            .find(&knowledge_base.project, knowledge_base.id, |_| true)
            .map(drop)
    }

    fn tenant(&self, knowledge_base: &ProjectItem) -> Result<Tenant, Error> {
        let config = self.config();
        let tenant = config
            .tenants
            .get(&knowledge_base.tenant)
            .ok_or(Error::InvalidApiKey)?;
        Ok(Tenant::clone(tenant))
    }

    /// The folder for the segments of a knowledge base, if its tenant has a storage of its own.
    fn segment_folder(&self, knowledge_base: &ProjectItem) -> Option<PathBuf> {
        let storage = PathBuf::from(self.tenant(knowledge_base).ok()?.storage?);
        Some(
            storage
                .join(&self.shared.storage_subfolder)
                .join(knowledge_base.id.to_string()),
        )
    }
}

pub fn index_unavailable(reason: impl ToString) -> Error {
    Error::IndexUnavailable {
        reason: reason.to_string(),
    }
}

/// Runs short work that blocks on the disk.
async fn offload_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let done = spawn_blocking(work).await;
    done.map_err(internal_error)?.map_err(index_unavailable)
}
