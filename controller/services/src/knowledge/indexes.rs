//! The indexes that this controller has in memory. One is built at the first search of its store, and
//! follows the state from then on.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use izar_common::id::{ItemId, TurnId};
use izar_documents::index::{self, Embedded, Index, Query};
use izar_inference::error::Error;
use izar_inference::input::Retrieval;
use izar_inference::models::Served;
use izar_inference::output::Source;
use izar_inference::{Inference, items};
use izar_state::State;
use izar_state::items::Item;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tokio::time::Instant;

use super::filter::Filter;
use super::index_budget::{self, Resident};
use super::{Document, failed, file_of, ranking, readings};

/// The indexes by their stores.
#[derive(Default)]
struct Indexes(Mutex<HashMap<ItemId, Entry>>);

struct Entry {
    store: Item,
    loaded: Arc<RwLock<Loaded>>,
    used: Instant,
    bytes: u64,
}

/// The index of a store.
#[derive(Default)]
pub struct Loaded {
    /// [`State::items_version`] at the last update.
    version: Option<u64>,
    index: Option<Index>,
    /// By their readings.
    documents: BTreeMap<ItemId, Indexed>,
}

struct Indexed {
    file: ItemId,
    original: ItemId,
    label: Document,
}

impl Indexes {
    fn entries(&self) -> MutexGuard<'_, HashMap<ItemId, Entry>> {
        self.0.lock().expect("no panic while the indexes are held")
    }

    /// Charges a store's index to the budget, before it is built. If it does not fit, it counts as empty.
    fn charge(&self, store: &Item, bytes: u64, limit: u64) -> Result<(), Error> {
        let mut entries = self.entries();
        let mut others: Vec<_> = entries
            .values()
            .filter(|entry| entry.store.id != store.id)
            .collect();
        others.sort_by_key(|entry| entry.used);
        let others = others.iter().map(|entry| Resident {
            store: entry.store.id,
            tenant: &entry.store.tenant,
            bytes: entry.bytes,
            is_idle: Arc::strong_count(&entry.loaded) == 1,
        });
        let losers = index_budget::make_room(others.collect(), &store.tenant, bytes, limit);
        if let Some(entry) = entries.get_mut(&store.id) {
            entry.bytes = if losers.is_ok() { bytes } else { 0 };
        }
        for entry in losers?.iter().filter_map(|id| entries.remove(id)) {
            tokio::task::spawn_blocking(move || drop(entry));
        }
        Ok(())
    }
}

/// A handle to this controller's search indexes. Cheap to clone.
#[derive(Clone)]
pub struct Knowledge {
    pub(super) inference: Inference,
    indexes: Arc<Indexes>,
}

impl Knowledge {
    pub fn new(inference: Inference) -> Self {
        Self {
            inference,
            indexes: Arc::default(),
        }
    }
}

/// Returns the index of a store, with all that this controller has applied.
pub async fn current(
    knowledge: &Knowledge,
    store: &Item,
) -> Result<OwnedRwLockReadGuard<Loaded>, Error> {
    let inference = &knowledge.inference;
    let loaded = {
        let (mut entries, used) = (knowledge.indexes.entries(), Instant::now());
        let new = || Entry {
            store: store.clone(),
            loaded: Arc::default(),
            used,
            bytes: 0,
        };
        let entry = entries.entry(store.id).or_insert_with(new);
        entry.used = used;
        entry.loaded.clone()
    };
    let index = loaded.clone().read_owned().await;
    if index.version == Some(inference.raft.state().read(State::items_version)) {
        return Ok(index);
    }
    drop(index);
    // A large index is finished even if the client that began it gives up.
    let updating = tokio::spawn(update(knowledge.clone(), store.clone(), loaded));
    updating.await.map_err(failed)?
}

/// Clears the memory of what was removed, without waiting for the next search.
pub fn forget_removed(knowledge: &Knowledge) {
    let inference = &knowledge.inference;
    knowledge
        .indexes
        .entries()
        .retain(|_, Entry { store, loaded, .. }| {
            let exists = |state: &State, id: &ItemId| state.item(&store.project, *id).is_some();
            let is_stale = loaded.try_read().is_ok_and(|index| {
                inference
                    .raft
                    .state()
                    .read(|state| !index.documents.keys().all(|id| exists(state, id)))
            });
            let is_kept = inference
                .raft
                .state()
                .read(|state| exists(state, &store.id));
            if is_kept && is_stale {
                tokio::spawn(update(knowledge.clone(), store.clone(), loaded.clone()));
            }
            is_kept
        });
}

async fn update(
    knowledge: Knowledge,
    store: Item,
    loaded: Arc<RwLock<Loaded>>,
) -> Result<OwnedRwLockReadGuard<Loaded>, Error> {
    let inference = &knowledge.inference;
    let mut loaded = loaded.write_owned().await;
    let (version, wanted) = inference
        .raft
        .state()
        .read(|state| (state.items_version(), indexed(state, &store)));
    let stored: u64 = wanted.values().map(|(_, passages)| passages.bytes).sum();
    let limit = inference
        .limits
        .index_budget(&inference.raft.config().borrow());
    if let Err(error) = knowledge
        .indexes
        .charge(&store, stored * index_budget::EXPANSION, limit)
    {
        tokio::task::spawn_blocking(move || *loaded = Loaded::default());
        return Err(error);
    }

    let _thread = match wanted.keys().eq(loaded.documents.keys()) {
        true => None,
        false => Some(inference.shares.indexers.enter(&store.tenant).await?),
    };
    let mut added = Vec::new();
    for (id, (document, passages)) in &wanted {
        if loaded.documents.contains_key(id) {
            continue;
        }
        match tokio::try_join!(
            items::label(inference, document),
            items::content(inference, passages)
        ) {
            Ok((label, content)) => {
                let indexed = Indexed {
                    file: file_of(document),
                    original: readings::original_of(document),
                    label,
                };
                added.push((*id, indexed, content));
            }
            Err(Error::UnknownItem { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let apply = move || {
        // After an error, it stays empty.
        let mut next = std::mem::take(&mut *loaded);
        let removed = next
            .documents
            .extract_if(.., |id, _| !wanted.contains_key(id));
        let removed: Vec<u128> = removed.map(|(id, _)| id.0.0).collect();
        let mut index = next.index.take().map_or_else(Index::new, Ok)?;
        let mut embedded = Vec::new();
        for (id, document, content) in added {
            let mut passages = Embedded::from_bytes(&content)?;
            if document.label.edition.is_none() {
                passages.keep_verbatim();
            }
            embedded.push((id.0.0, passages));
            next.documents.insert(id, document);
        }
        if !removed.is_empty() || !embedded.is_empty() {
            index.update(&removed, embedded)?;
        }
        *loaded = Loaded {
            version: Some(version),
            index: Some(index),
            ..next
        };
        Ok::<_, index::Error>(loaded.downgrade())
    };
    tokio::task::spawn_blocking(apply)
        .await
        .map_err(failed)?
        .map_err(failed)
}

/// The current readings of a store with their passages. Of those with the same file, the first one counts.
fn indexed(state: &State, store: &Item) -> BTreeMap<ItemId, (Item, Item)> {
    state
        .searchable(store, None)
        .map(|one| (one.reading.id, (one.reading, one.passages)))
        .collect()
}

impl Loaded {
    pub fn search(
        &self,
        model: &Served,
        wanted: &Retrieval,
        text: &str,
        vector: &[f32],
        filter: Option<&Filter>,
    ) -> Result<Vec<Source>, index::Error> {
        let only: Option<Vec<u128>> = filter.map(|filter| {
            let allowed = self
                .documents
                .iter()
                .filter(|(_, document)| filter.allows(&document.label.attributes));
            allowed.map(|(id, _)| id.0.0).collect()
        });
        let mut query = Query {
            text,
            vector,
            word_weight: wanted.word_weight.unwrap_or(ranking::WORD_WEIGHT),
            limit: wanted.limit,
            only: only.as_deref(),
        };
        let has_edition = |document: &Indexed| document.label.edition.is_some();
        if wanted.word_weight.is_none() && self.documents.values().any(has_edition) {
            let by_words = Query {
                word_weight: 1.0,
                limit: ranking::SAMPLES,
                ..query
            };
            if !ranking::can_read(model, text, &self.sources(&by_words)?) {
                query.word_weight = ranking::WORDS_FIRST;
            }
        }
        self.sources(&query)
    }

    fn sources(&self, query: &Query<'_>) -> Result<Vec<Source>, index::Error> {
        let hits = self.index.as_ref().expect("it was updated").search(query)?;
        let source = |hit: index::Hit<'_>| {
            let Indexed {
                file,
                original,
                label,
            } = &self.documents[&ItemId(TurnId(hit.document))];
            Source {
                file: *file,
                document: *original,
                filename: label.filename.clone(),
                attributes: label.attributes.clone(),
                score: hit.score,
                passage: hit.passage.clone(),
                is_titled: label.edition.is_some(),
                reranked: None,
            }
        };
        Ok(hits.into_iter().map(source).collect())
    }
}
