//! Brings an index up to date with its store.
//!
//! It reads the store's changes since the index's position. Only an index that is new, damaged or too far
//! behind is compared with all documents, and even then only the missing ones are read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use izar_common::tasks::{self, spawn_blocking};
use izar_documents::embedded::{self, Embedded};
use izar_documents::passage::name_words;
use izar_inference::error::Error;
use izar_search::{Index, Position};
use izar_state::items::Item;
use izar_state::items::stores::{Change, Cursor, Searchable};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout};

use super::{Entry, Knowledge, on_disk, unavailable};
use crate::knowledge::base::space_of;
use crate::knowledge::{Document, Outcome, Store, failed, file_of};

/// The changes or documents that are read under the state's lock at once.
const PAGE: usize = 256;

/// A new segment ends once its stored passages have this size. Indexing takes about four times as much.
const BATCH_BYTES: usize = 8 << 20;

/// How long a search waits for an index that is being built.
const BUILD_WAIT: Duration = Duration::from_secs(60);

/// What a search has found in an index but not in the state.
#[derive(Default)]
pub struct Stale {
    /// A large erasure hides readings before the store's changes list them.
    pub readings: BTreeSet<u128>,
    /// One of them still exists, with other passages.
    pub needs_comparing: bool,
}

struct Follower<'a> {
    knowledge: &'a Knowledge,
    entry: &'a Entry,
    store: &'a Item,
    /// The item with the store's label.
    settings: Item,
    index: &'a Arc<Index>,
}

impl Knowledge {
    /// Returns the index of a store, with all that this controller has applied. Cancellation-safe.
    pub(crate) async fn current(&self, store: &Item, stale: Stale) -> Result<Arc<Index>, Error> {
        let began = Instant::now();
        let entry = self.entry(store);
        let trusted = || {
            entry
                .index
                .get()
                .filter(|_| stale.readings.is_empty())
                .cloned()
        };
        if let Some(index) = trusted().filter(|index| self.is_current(store, index)) {
            return Ok(index);
        }
        let building = |_| unavailable("it is being built");
        let followed = timeout(BUILD_WAIT, entry.followed.clone().lock_owned());
        let followed = followed.await.map_err(building)?;
        if let Some(index) =
            trusted().filter(|index| *followed > Some(began) && index.position().is_some())
        {
            return Ok(index);
        }
        // The work is finished even if the client gives up.
        let following = tokio::spawn(tasks::job(
            "index-update",
            self.clone().follow(entry, followed, stale),
        ));
        let ended = timeout(BUILD_WAIT.saturating_sub(began.elapsed()), following).await;
        ended.map_err(building)?.map_err(failed)?
    }

    pub(super) async fn follow(
        self,
        entry: Arc<Entry>,
        mut followed: OwnedMutexGuard<Option<Instant>>,
        stale: Stale,
    ) -> Result<Arc<Index>, Error> {
        let began = Instant::now();
        let store = &entry.store;
        self.check_exists(store)?;
        let index = entry.index.get_or_try_init(|| self.open(&entry)).await?;
        if stale.needs_comparing {
            index.set_position(None);
        }
        let follower = Follower {
            knowledge: &self,
            entry: &entry,
            store,
            settings: self.settings(store),
            index,
        };
        let (emptied, space) = (index.clone(), space_of(&follower.settings).map(|id| id.0.0));
        spawn_blocking(move || emptied.set_space(space))
            .await
            .map_err(failed)?;
        loop {
            match follower.catch_up(&stale).await {
                Ok(()) => break,
                // Each round drops a segment.
                Err(_) if index.is_damaged() => {}
                Err(error) => return Err(error),
            }
        }
        *followed = Some(began);
        Ok(index.clone())
    }

    pub(super) fn is_current(&self, store: &Item, index: &Index) -> bool {
        index.position() == Some(position(self.cursor(store)))
            && index.space() == space_of(&self.settings(store)).map(|id| id.0.0)
    }

    /// Whether the store may have lost a document since a position.
    pub(super) fn has_removals(&self, store: &Item, since: Option<Position>) -> bool {
        let end = self.cursor(store);
        self.changes(store, since).is_none_or(|(changes, next)| {
            next.sequence < end.sequence
                || changes
                    .iter()
                    .any(|change| matches!(change, Change::Removed { .. }))
        })
    }

    fn cursor(&self, store: &Item) -> Cursor {
        self.raft
            .state()
            .read(|state| state.store_totals(store).cursor)
    }

    fn changes(&self, store: &Item, since: Option<Position>) -> Option<(Vec<Change>, Cursor)> {
        let [sequence, sum] = since?;
        let since = Cursor { sequence, sum };
        self.raft
            .state()
            .read(|state| state.store_changes(store, since, PAGE))
    }
}

impl Follower<'_> {
    async fn catch_up(&self, stale: &Stale) -> Result<(), Error> {
        self.drop_damaged().await?;
        self.hide(stale.readings.clone()).await?;
        let target = self.knowledge.cursor(self.store);
        loop {
            let reached = match self.knowledge.changes(self.store, self.index.position()) {
                Some((changes, next)) => self.apply(changes).await.map(|()| next)?,
                None => self.compare().await?,
            };
            self.knowledge.check_exists(self.store)?;
            self.index.set_position(Some(position(reached)));
            if reached.sequence >= target.sequence {
                return Ok(());
            }
        }
    }

    async fn apply(&self, changes: Vec<Change>) -> Result<(), Error> {
        let mut added = BTreeMap::new();
        let mut removed = BTreeSet::new();
        for change in changes {
            match change {
                Change::Added(one) => {
                    removed.remove(&one.id().0.0);
                    added.insert(one.id(), *one);
                }
                Change::Removed { id, .. } => {
                    added.remove(&id);
                    removed.insert(id.0.0);
                }
            }
        }
        // In this order, no search misses a file whose reading is replaced.
        let result = self.add(added.into_values().collect()).await;
        if result.is_err()
            && self
                .knowledge
                .has_removals(self.store, self.index.position())
        {
            // A comparison also reaches the removals behind the document that has failed.
            self.index.set_position(None);
        }
        self.hide(removed).await.and(result)
    }

    /// Returns the cursor from which to follow.
    async fn compare(&self) -> Result<Cursor, Error> {
        let cursor = self.knowledge.cursor(self.store);
        self.index.set_position(None);
        let index = self.index.clone();
        let mut unseen = on_disk(move || index.ids()).await?;
        let mut after = None;
        let mut result = Ok(());
        loop {
            let state = self.knowledge.raft.state();
            let mut page: Vec<_> =
                state.read(|state| state.searchable(self.store, after).take(PAGE).collect());
            let Some(last) = page.last() else { break };
            after = Some(file_of(&last.reading));
            page.retain(|one| !unseen.remove(&one.id().0.0));
            // Passages that cannot be read must not keep removed ones in the files.
            if result.is_ok() {
                result = self.add(page).await;
            }
            tokio::task::yield_now().await;
        }
        self.hide(unseen).await?;
        *self.entry.removals() = Some(position(cursor));
        result.map(|()| cursor)
    }

    async fn add(&self, all: Vec<Searchable>) -> Result<(), Error> {
        let knowledge = &self.knowledge;
        let mut rest = all.into_iter().peekable();
        while rest.peek().is_some() {
            // The place also limits how many batches are in memory.
            let _place = knowledge
                .budget
                .shares
                .indexers
                .enter(&self.store.tenant)
                .await?;
            let mut batch = Vec::new();
            let mut bytes = 0;
            while let Some(one) = rest.next_if(|_| bytes < BATCH_BYTES) {
                let read = tokio::try_join!(
                    Document::of(knowledge, &one.reading, one.attributes.as_ref()),
                    Outcome::of(knowledge, &one.passages),
                    knowledge.items.content(&one.passages)
                );
                match read {
                    Ok((label, outcome, content)) => {
                        bytes += content.len();
                        batch.push((
                            one,
                            label,
                            outcome.space == space_of(&self.settings),
                            content,
                        ));
                    }
                    Err(Error::UnknownItem { .. }) => {}
                    Err(error) => return Err(error),
                }
            }

            let index = self.index.clone();
            let storage = self.knowledge.storage(self.store);
            let label: Store = knowledge.items.label(&self.settings).await?;
            let dimensions = label.dimensions.map(|count| count as usize);
            on_disk(move || {
                let documents = batch.into_iter().map(|one| document(one, dimensions));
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

    async fn hide(&self, readings: BTreeSet<u128>) -> Result<(), Error> {
        let index = self.index.clone();
        on_disk(move || index.hide(&readings)).await
    }

    async fn drop_damaged(&self) -> Result<(), Error> {
        let index = self.index.clone();
        spawn_blocking(move || index.drop_damaged())
            .await
            .map_err(failed)
    }
}

/// A document of another space gets vectors of zeros, so that only its words count.
fn document(
    (one, label, is_in_space, content): (Searchable, Document, bool, Vec<u8>),
    dimensions: Option<usize>,
) -> Result<izar_search::Document, embedded::Damaged> {
    let spans = embedded::spans(&content)?;
    let stored = Embedded::from_bytes(&content)?;
    drop(content);
    let name = name_words(&label.filename);
    let passages = stored.passages().iter().zip(spans);
    let passages = passages.map(|(passage, span)| izar_search::Passage {
        text: passage.searched(&name),
        span,
    });
    let mut passages: Vec<_> = passages.collect();
    let vectors = match (is_in_space, dimensions) {
        (true, _) => stored.into_vectors(),
        (false, Some(dimensions)) => vec![0; passages.len() * dimensions],
        // It has come from the other site before the settings that it was read under.
        (false, None) => {
            passages.clear();
            Vec::new()
        }
    };
    Ok(izar_search::Document {
        id: one.id().0.0,
        source: one.passages.id.0.0,
        attributes: label.attributes,
        is_verbatim: label.edition.is_none(),
        passages,
        vectors,
    })
}

fn position(cursor: Cursor) -> Position {
    [cursor.sequence, cursor.sum]
}
