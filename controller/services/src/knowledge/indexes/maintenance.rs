//! Keeps all indexes up to date, merged and free of what was erased, whether or not anybody searches.
//!
//! It compares the knowledge bases with their indexes whenever items have changed. Each tenant then gets one task that
//! syncs its indexes and one that compacts their files, so no tenant waits for another's backlog.

use std::collections::HashMap;
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use izar_common::id::{ItemId, TenantId};
use izar_common::tasks;
use izar_inference::error::Error;
use izar_search::folder;
use izar_state::items::{ItemKindDiscriminant, ProjectItem};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{
    KnowledgeBaseIndex, KnowledgeService, OrphanedIndexHits, index_unavailable, offload_io,
};

/// The shortest time between two scans. Changes in between share a segment.
const MIN_INDEX_SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// With very many knowledge bases, the pause after a scan is this many times as long as the scan.
const INDEX_MAINTENANCE_PAUSE_FACTOR: u32 = 10;

/// How often indexes are scanned without any change to items, and the backoff after failed work.
const MAX_INDEX_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// How many knowledge bases are read under the state's lock at once.
const KNOWLEDGE_BASE_PAGE_SIZE: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum IndexMaintenanceTask {
    Sync,
    Compact,
}

#[derive(Default)]
struct IndexMaintenanceScan {
    due_tasks: HashMap<(TenantId, IndexMaintenanceTask), Vec<ProjectItem>>,
    has_unpurged_documents: bool,
}

impl KnowledgeService {
    /// Maintains the indexes until the future is dropped.
    pub async fn run(self) {
        let raft = &self.raft;
        // While the log is replayed, an index may be ahead of the state.
        while raft.read_index().await.is_err() {
            sleep(MIN_INDEX_SCAN_INTERVAL).await;
        }
        let mut running = HashMap::<_, AbortOnDropHandle<()>>::new();
        let mut idle_at = None;
        let mut last_scan = Instant::now();
        loop {
            sleep(MIN_INDEX_SCAN_INTERVAL).await;
            let (version, erased) = raft.state().read(|state| {
                let erased = (!state.has_pending_erasures()).then(|| state.last_erasure_index());
                (state.items_version(), erased)
            });
            let current = Some((version, erased, Arc::as_ptr(&self.config()).addr()));
            if idle_at == current && last_scan.elapsed() < MAX_INDEX_SCAN_INTERVAL {
                continue;
            }

            last_scan = Instant::now();
            running.retain(|_, task| !task.is_finished());
            let knowledge_service = self.clone();
            let scan = tasks::blocking(move || knowledge_service.scan_indexes()).await;
            if let Some(erased) = erased.filter(|_| !scan.has_unpurged_documents) {
                self.shared
                    .purged_erasure_index
                    .store(erased, Ordering::Relaxed);
            }
            idle_at = current.filter(|_| scan.due_tasks.is_empty() && !scan.has_unpurged_documents);
            for ((tenant, task_kind), knowledge_bases) in scan.due_tasks {
                let start = || {
                    AbortOnDropHandle::new(tokio::spawn(tasks::restarting(
                        "index-upkeep",
                        (self.clone(), knowledge_bases),
                        move |(knowledge_service, knowledge_bases)| {
                            knowledge_service.run_maintenance(task_kind, knowledge_bases)
                        },
                    )))
                };
                running.entry((tenant, task_kind)).or_insert_with(start);
            }
            sleep(
                MAX_INDEX_SCAN_INTERVAL.min(last_scan.elapsed() * INDEX_MAINTENANCE_PAUSE_FACTOR),
            )
            .await;
        }
    }

    /// Every index that has a manifest, whether or not it is open.
    pub(super) async fn all_index_states(&self) -> Result<Vec<Arc<KnowledgeBaseIndex>>, Error> {
        self.raft.read_index().await?;
        let knowledge_service = self.clone();
        offload_io(move || {
            knowledge_service.discover_knowledge_bases();
            knowledge_service.remove_orphan_folders(&knowledge_service.shared.index_root)?;
            Ok(knowledge_service.index_states().values().cloned().collect())
        })
        .await
    }

    /// Finds the tasks that are due, and deletes the indexes of removed knowledge bases. Blocks.
    fn scan_indexes(&self) -> IndexMaintenanceScan {
        self.discover_knowledge_bases();
        let mut scan = IndexMaintenanceScan::default();
        let states: Vec<_> = self.index_states().values().cloned().collect();
        for state in states {
            match self.check_exists(&state.knowledge_base) {
                Ok(()) => self.scan_index(&state, &mut scan),
                Err(_) => scan.has_unpurged_documents |= !self.close_index(state),
            }
        }

        if let Err(error) = self.remove_orphan_folders(&self.shared.index_root) {
            log::error!(error:%; "cannot delete the search index of a removed knowledge base");
            scan.has_unpurged_documents = true;
        }
        let config = self.config();
        for storage in config
            .tenants
            .values()
            .filter_map(|tenant| tenant.storage.as_ref())
        {
            // The writer of texts reports an unusable storage.
            let removed = self
                .remove_orphan_folders(&Path::new(storage).join(&self.shared.storage_subfolder));
            scan.has_unpurged_documents |= removed.is_err();
        }
        self.shared.cache.trim();
        scan
    }

    /// Gives every knowledge base a [`KnowledgeBaseIndex`].
    fn discover_knowledge_bases(&self) {
        for project in self.config().projects.keys() {
            let mut after = Bound::Unbounded;
            loop {
                let page: Vec<_> = self.raft.state().read(|state| {
                    state
                        .items(
                            project,
                            ItemKindDiscriminant::Store,
                            (after, Bound::Unbounded),
                        )
                        .take(KNOWLEDGE_BASE_PAGE_SIZE)
                        .collect()
                });
                for knowledge_base in &page {
                    self.index_state(knowledge_base);
                    after = Bound::Excluded(knowledge_base.id);
                }
                if page.len() < KNOWLEDGE_BASE_PAGE_SIZE {
                    break;
                }
            }
        }
    }

    fn scan_index(&self, state: &KnowledgeBaseIndex, scan: &mut IndexMaintenanceScan) {
        let knowledge_base = &state.knowledge_base;
        let mut schedule = |task_kind| {
            scan.due_tasks
                .entry((knowledge_base.tenant.clone(), task_kind))
                .or_default()
                .push(knowledge_base.clone())
        };
        let removals = *state.removals_position();
        let Some(index) = state.index.get() else {
            schedule(IndexMaintenanceTask::Sync);
            scan.has_unpurged_documents |= self.has_removals(knowledge_base, removals);
            return;
        };
        if !self.is_synced(knowledge_base, index) {
            schedule(IndexMaintenanceTask::Sync);
            scan.has_unpurged_documents |=
                self.has_removals(knowledge_base, index.position().or(removals));
        }
        // Read this after the position, which moves only once documents are hidden.
        scan.has_unpurged_documents |= index.has_unpurged_documents();

        if let Ok(tenant) = self.tenant(knowledge_base) {
            index.set_wrapping_key(Some(super::manifest::wrapping_key_name(
                tenant.kms_key.as_deref(),
            )));
        }
        if !index.is_fully_maintained(self.segment_folder(knowledge_base).as_deref()) {
            schedule(IndexMaintenanceTask::Compact);
        }
    }

    /// Forgets a removed knowledge base, so that its folders become orphans. Returns false while it is still in use.
    fn close_index(&self, state: Arc<KnowledgeBaseIndex>) -> bool {
        let mut states = self.index_states();
        if Arc::strong_count(&state) > 2 {
            return false;
        }
        states.remove(&state.knowledge_base.id);
        drop(states);
        // Its tenant may be gone too, and then nothing else names these folders.
        for storage in state
            .index
            .get()
            .into_iter()
            .flat_map(|index| index.storage_folders())
        {
            if let Err(error) = folder::remove(&storage) {
                log::warn!(folder:% = storage.display(), error:%; "cannot delete a search index; its keys are erased");
            }
        }
        true
    }

    fn remove_orphan_folders(&self, parent: &Path) -> io::Result<()> {
        for path in folder::list(parent)? {
            let knowledge_base = path
                .file_name()
                .and_then(|name| name.to_str()?.parse::<ItemId>().ok());
            if knowledge_base
                .is_some_and(|knowledge_base| !self.index_states().contains_key(&knowledge_base))
            {
                folder::remove(&path)?;
            }
        }
        Ok(())
    }

    async fn run_maintenance(
        self,
        task_kind: IndexMaintenanceTask,
        knowledge_bases: Vec<ProjectItem>,
    ) {
        let mut has_failed = false;
        for knowledge_base in knowledge_bases {
            let state = self.index_state(&knowledge_base);
            let result = match task_kind {
                IndexMaintenanceTask::Compact => self.compact_index(&state).await,
                IndexMaintenanceTask::Sync => match state.synced_at.clone().try_lock_owned() {
                    Ok(synced_at) => self
                        .clone()
                        .sync_index(state, synced_at, OrphanedIndexHits::default())
                        .await
                        .map(drop),
                    // A search is already syncing the index.
                    Err(_) => Ok(()),
                },
            };
            if let (Err(error), Ok(())) = (result, self.check_exists(&knowledge_base)) {
                log::warn!(store:% = knowledge_base.id, error:%; "cannot update a search index; trying again");
                has_failed = true;
            }
        }
        if has_failed {
            sleep(MAX_INDEX_SCAN_INTERVAL).await;
        }
    }

    /// Compacts segments until none is due, or the time slice of this index is over.
    async fn compact_index(&self, state: &KnowledgeBaseIndex) -> Result<(), Error> {
        let Some(index) = state.index.get() else {
            return Ok(());
        };
        let began = Instant::now();
        self.save_index(state, index).await?;
        while began.elapsed() < MIN_INDEX_SCAN_INTERVAL {
            let storage = self.segment_folder(&state.knowledge_base);
            if index.is_fully_maintained(storage.as_deref()) {
                break;
            }
            let shared_index = index.clone();
            let compact = move || {
                shared_index
                    .compact(storage.as_deref())
                    .map_err(index_unavailable)
            };
            let mergers = &self.budget.pools.index_mergers;
            if !mergers
                .run_at_low_priority(&state.knowledge_base.tenant, compact)
                .await?
            {
                break;
            }
            self.save_index(state, index).await?;
        }
        Ok(())
    }
}
