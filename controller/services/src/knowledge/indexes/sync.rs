//! Brings an index up to date with its knowledge base.
//!
//! It reads the change log since the index's position. Only an index that is new, damaged or too far behind is compared
//! with all documents, and even then only the missing ones are read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use izar_common::tasks::{self, spawn_blocking};
use izar_documents::embedded_passages::{self, EmbeddedPassages};
use izar_documents::passage::name_words;
use izar_inference::error::Error;
use izar_search::{IndexSyncPosition, SearchIndex};
use izar_state::items::ProjectItem;
use izar_state::items::knowledge_bases::{
    KnowledgeBaseChange, KnowledgeBaseChangeCursor, SearchableFile,
};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout};

use super::{KnowledgeBaseIndex, KnowledgeService, index_unavailable, offload_io};
use crate::knowledge::base::embedding_space_of;
use crate::knowledge::{
    DocumentMetadata, IngestedPassagesMetadata, KnowledgeBaseSettings, file_of, internal_error,
};

/// The changes or documents that are read under the state's lock at once.
const INDEX_SYNC_READ_PAGE_SIZE: usize = 256;

/// A new segment ends once its stored passages have this size. Indexing takes about four times as much.
const NEW_SEGMENT_TARGET_BYTES: usize = 8 << 20;

/// How long a search waits for an index that is being built.
const SEARCH_INDEX_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// What a search has found in an index but not in the state.
#[derive(Default)]
pub struct OrphanedIndexHits {
    /// A large erasure hides documents before the change log lists them.
    pub documents: BTreeSet<u128>,
    /// One of the documents still exists, with other passages.
    pub needs_reconcile: bool,
}

struct IndexSynchronizer<'a> {
    knowledge_service: &'a KnowledgeService,
    state: &'a KnowledgeBaseIndex,
    knowledge_base: &'a ProjectItem,
    /// The item with the knowledge base's settings.
    settings_item: ProjectItem,
    index: &'a Arc<SearchIndex>,
}

impl KnowledgeService {
    /// Returns the index of a knowledge base, with all that this controller has applied. Cancellation-safe.
    pub(crate) async fn synced_index(
        &self,
        knowledge_base: &ProjectItem,
        stale: OrphanedIndexHits,
    ) -> Result<Arc<SearchIndex>, Error> {
        let began = Instant::now();
        let state = self.index_state(knowledge_base);
        let trusted_index = || {
            state
                .index
                .get()
                .filter(|_| stale.documents.is_empty())
                .cloned()
        };
        if let Some(index) = trusted_index().filter(|index| self.is_synced(knowledge_base, index)) {
            return Ok(index);
        }
        let still_building = |_| index_unavailable("it is being built");
        let synced_at = timeout(
            SEARCH_INDEX_WAIT_TIMEOUT,
            state.synced_at.clone().lock_owned(),
        );
        let synced_at = synced_at.await.map_err(still_building)?;
        if let Some(index) =
            trusted_index().filter(|index| *synced_at > Some(began) && index.position().is_some())
        {
            return Ok(index);
        }
        // The work is finished even if the client gives up.
        let sync_task = tokio::spawn(tasks::reporting_panic(
            "index-update",
            self.clone().sync_index(state, synced_at, stale),
        ));
        let ended = timeout(
            SEARCH_INDEX_WAIT_TIMEOUT.saturating_sub(began.elapsed()),
            sync_task,
        )
        .await;
        ended.map_err(still_building)?.map_err(internal_error)?
    }

    pub(super) async fn sync_index(
        self,
        state: Arc<KnowledgeBaseIndex>,
        mut synced_at: OwnedMutexGuard<Option<Instant>>,
        stale: OrphanedIndexHits,
    ) -> Result<Arc<SearchIndex>, Error> {
        let began = Instant::now();
        let knowledge_base = &state.knowledge_base;
        self.check_exists(knowledge_base)?;
        let index = state
            .index
            .get_or_try_init(|| self.open_index(&state))
            .await?;
        if stale.needs_reconcile {
            index.set_position(None);
        }
        let synchronizer = IndexSynchronizer {
            knowledge_service: &self,
            state: &state,
            knowledge_base,
            settings_item: self.settings_item(knowledge_base),
            index,
        };
        let shared_index = index.clone();
        let space = embedding_space_of(&synchronizer.settings_item).map(|id| id.0.0);
        spawn_blocking(move || shared_index.set_embedding_space(space))
            .await
            .map_err(internal_error)?;
        loop {
            match synchronizer.catch_up(&stale).await {
                Ok(()) => break,
                // Each round drops a segment.
                Err(_) if index.is_damaged() => {}
                Err(error) => return Err(error),
            }
        }
        *synced_at = Some(began);
        Ok(index.clone())
    }

    pub(super) fn is_synced(&self, knowledge_base: &ProjectItem, index: &SearchIndex) -> bool {
        index.position() == Some(to_position(self.cursor(knowledge_base)))
            && index.embedding_space()
                == embedding_space_of(&self.settings_item(knowledge_base)).map(|id| id.0.0)
    }

    /// Whether the knowledge base may have lost a document since a position.
    pub(super) fn has_removals(
        &self,
        knowledge_base: &ProjectItem,
        since: Option<IndexSyncPosition>,
    ) -> bool {
        let end = self.cursor(knowledge_base);
        self.changes_since(knowledge_base, since)
            .is_none_or(|(changes, next)| {
                next.sequence < end.sequence
                    || changes
                        .iter()
                        .any(|change| matches!(change, KnowledgeBaseChange::Removed { .. }))
            })
    }

    fn cursor(&self, knowledge_base: &ProjectItem) -> KnowledgeBaseChangeCursor {
        self.raft
            .state()
            .read(|state| state.knowledge_base_totals(knowledge_base).cursor)
    }

    fn changes_since(
        &self,
        knowledge_base: &ProjectItem,
        since: Option<IndexSyncPosition>,
    ) -> Option<(Vec<KnowledgeBaseChange>, KnowledgeBaseChangeCursor)> {
        let [sequence, sum] = since?;
        let since = KnowledgeBaseChangeCursor { sequence, sum };
        self.raft.state().read(|state| {
            state.knowledge_base_changes(knowledge_base, since, INDEX_SYNC_READ_PAGE_SIZE)
        })
    }
}

impl IndexSynchronizer<'_> {
    async fn catch_up(&self, stale: &OrphanedIndexHits) -> Result<(), Error> {
        self.drop_damaged().await?;
        self.hide(stale.documents.clone()).await?;
        let target = self.knowledge_service.cursor(self.knowledge_base);
        loop {
            let reached = match self
                .knowledge_service
                .changes_since(self.knowledge_base, self.index.position())
            {
                Some((changes, next)) => self.apply_changes(changes).await.map(|()| next)?,
                None => self.reconcile().await?,
            };
            self.knowledge_service.check_exists(self.knowledge_base)?;
            self.index.set_position(Some(to_position(reached)));
            if reached.sequence >= target.sequence {
                return Ok(());
            }
        }
    }

    async fn apply_changes(&self, changes: Vec<KnowledgeBaseChange>) -> Result<(), Error> {
        let mut added = BTreeMap::new();
        let mut removed = BTreeSet::new();
        for change in changes {
            match change {
                KnowledgeBaseChange::Added(file) => {
                    removed.remove(&file.id().0.0);
                    added.insert(file.id(), *file);
                }
                KnowledgeBaseChange::Removed { id, .. } => {
                    added.remove(&id);
                    removed.insert(id.0.0);
                }
            }
        }
        // Add before hiding, so that no search misses a file whose document is replaced.
        let result = self.add_files(added.into_values().collect()).await;
        if result.is_err()
            && self
                .knowledge_service
                .has_removals(self.knowledge_base, self.index.position())
        {
            // Reconciling also reaches the removals behind the document that has failed.
            self.index.set_position(None);
        }
        self.hide(removed).await.and(result)
    }

    /// Compares the index with all documents, and corrects it. Returns the cursor from which to read changes.
    async fn reconcile(&self) -> Result<KnowledgeBaseChangeCursor, Error> {
        let cursor = self.knowledge_service.cursor(self.knowledge_base);
        self.index.set_position(None);
        let index = self.index.clone();
        let mut unmatched_ids = offload_io(move || index.document_ids()).await?;
        let mut after = None;
        let mut result = Ok(());
        loop {
            let state = self.knowledge_service.raft.state();
            let mut page: Vec<_> = state.read(|state| {
                state
                    .searchable_files(self.knowledge_base, after)
                    .take(INDEX_SYNC_READ_PAGE_SIZE)
                    .collect()
            });
            let Some(last) = page.last() else { break };
            after = Some(file_of(&last.document));
            page.retain(|file| !unmatched_ids.remove(&file.id().0.0));
            // Passages that cannot be read must not keep removed ones in the files.
            if result.is_ok() {
                result = self.add_files(page).await;
            }
            tokio::task::yield_now().await;
        }
        self.hide(unmatched_ids).await?;
        *self.state.removals_position() = Some(to_position(cursor));
        result.map(|()| cursor)
    }

    async fn add_files(&self, files: Vec<SearchableFile>) -> Result<(), Error> {
        let knowledge_service = &self.knowledge_service;
        let mut rest = files.into_iter().peekable();
        while rest.peek().is_some() {
            // The indexer's permit also limits how many batches are in memory.
            let _permit = knowledge_service
                .budget
                .pools
                .indexers
                .acquire(&self.knowledge_base.tenant)
                .await?;
            let mut batch = Vec::new();
            let mut bytes = 0;
            while let Some(file) = rest.next_if(|_| bytes < NEW_SEGMENT_TARGET_BYTES) {
                let read = tokio::try_join!(
                    DocumentMetadata::load(
                        knowledge_service,
                        &file.document,
                        file.attributes.as_ref()
                    ),
                    IngestedPassagesMetadata::load(knowledge_service, &file.passages),
                    knowledge_service.items.read_content(&file.passages)
                );
                match read {
                    Ok((metadata, outcome, content)) => {
                        bytes += content.len();
                        batch.push(FileReadyToIndex {
                            file,
                            metadata,
                            is_in_space: outcome.space == embedding_space_of(&self.settings_item),
                            content,
                        });
                    }
                    Err(Error::UnknownItem { .. }) => {}
                    Err(error) => return Err(error),
                }
            }

            let index = self.index.clone();
            let storage = self.knowledge_service.segment_folder(self.knowledge_base);
            let settings: KnowledgeBaseSettings = knowledge_service
                .items
                .read_label(&self.settings_item)
                .await?;
            let dimensions = settings.dimensions.map(|count| count as usize);
            offload_io(move || {
                let documents = batch
                    .into_iter()
                    .map(|file| to_index_document(file, dimensions));
                let documents: Result<_, _> = documents.collect();
                index.add(
                    documents.map_err(std::io::Error::other)?,
                    storage.as_deref(),
                )
            })
            .await?;
        }
        Ok(())
    }

    async fn hide(&self, documents: BTreeSet<u128>) -> Result<(), Error> {
        let index = self.index.clone();
        offload_io(move || index.hide(&documents)).await
    }

    async fn drop_damaged(&self) -> Result<(), Error> {
        let index = self.index.clone();
        spawn_blocking(move || index.drop_damaged())
            .await
            .map_err(internal_error)
    }
}

/// A file, with all that the index needs of it.
struct FileReadyToIndex {
    file: SearchableFile,
    metadata: DocumentMetadata,
    /// Whether its vectors are in the current embedding space.
    is_in_space: bool,
    /// Its stored passages.
    content: Vec<u8>,
}

/// Builds the document for the index. One of another embedding space gets vectors of zeros, so that only its keywords
/// count.
fn to_index_document(
    FileReadyToIndex {
        file,
        metadata,
        is_in_space,
        content,
    }: FileReadyToIndex,
    dimensions: Option<usize>,
) -> Result<izar_search::IndexDocument, embedded_passages::DamagedPassagesError> {
    let spans = embedded_passages::passage_spans(&content)?;
    let stored = EmbeddedPassages::from_bytes(&content)?;
    drop(content);
    let name = name_words(&metadata.filename);
    let passages = stored.passages().iter().zip(spans);
    let passages = passages.map(|(passage, span)| izar_search::IndexPassage {
        text: passage.keyword_search_text(&name),
        span,
    });
    let mut passages: Vec<_> = passages.collect();
    let vectors = match (is_in_space, dimensions) {
        (true, _) => stored.into_vectors(),
        (false, Some(dimensions)) => vec![0; passages.len() * dimensions],
        // The document has come from the other site before the settings that it was ingested under.
        (false, None) => {
            passages.clear();
            Vec::new()
        }
    };
    Ok(izar_search::IndexDocument {
        id: file.id().0.0,
        source: file.passages.id.0.0,
        attributes: metadata.attributes,
        is_verbatim: metadata.edition.is_none(),
        passages,
        vectors,
    })
}

fn to_position(cursor: KnowledgeBaseChangeCursor) -> IndexSyncPosition {
    [cursor.sequence, cursor.sum]
}
