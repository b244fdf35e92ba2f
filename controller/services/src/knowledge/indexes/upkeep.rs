//! Keeps all indexes up to date, merged and free of what was erased, whether or not anybody searches.
//!
//! It compares the stores with their indexes whenever items have changed. Each tenant then gets one task
//! that follows its stores and one that rewrites their files, so no tenant waits for another's backlog.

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
use izar_state::items::{Class, Item};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Entry, Knowledge, Stale, on_disk, unavailable};

/// The shortest time between two surveys. Changes in between share a segment.
const LOOK: Duration = Duration::from_millis(500);

/// With very many stores, a pause is this many times as long as the survey before it.
const PAUSE_FACTOR: u32 = 10;

/// How often it looks without any change to items, and how long failed work rests.
const LOOK_ANYWAY: Duration = Duration::from_secs(10);

/// The stores that are read under the state's lock at once.
const PAGE: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Work {
    Follow,
    Rewrite,
}

#[derive(Default)]
struct Survey {
    due: HashMap<(TenantId, Work), Vec<Item>>,
    holds_removed: bool,
}

impl Knowledge {
    /// Works until it is dropped.
    pub async fn run(self) {
        let raft = &self.raft;
        // While the log is replayed, an index may be ahead of the state.
        while raft.read_index().await.is_err() {
            sleep(LOOK).await;
        }
        let mut running = HashMap::<_, AbortOnDropHandle<()>>::new();
        let mut settled = None;
        let mut looked = Instant::now();
        loop {
            sleep(LOOK).await;
            let (version, erased) = raft.state().read(|state| {
                let erased = (!state.has_pending_erasures()).then(|| state.last_erasure());
                (state.items_version(), erased)
            });
            let now = Some((version, erased, Arc::as_ptr(&self.config()).addr()));
            if settled == now && looked.elapsed() < LOOK_ANYWAY {
                continue;
            }

            looked = Instant::now();
            running.retain(|_, task| !task.is_finished());
            let knowledge = self.clone();
            let survey = tasks::blocking(move || knowledge.survey()).await;
            if let Some(erased) = erased.filter(|_| !survey.holds_removed) {
                self.shared.purged.store(erased, Ordering::Relaxed);
            }
            settled = now.filter(|_| survey.due.is_empty() && !survey.holds_removed);
            for ((tenant, work), stores) in survey.due {
                let start = || {
                    AbortOnDropHandle::new(tokio::spawn(tasks::restarting(
                        "index-upkeep",
                        (self.clone(), stores),
                        move |(knowledge, stores)| knowledge.work(work, stores),
                    )))
                };
                running.entry((tenant, work)).or_insert_with(start);
            }
            sleep(LOOK_ANYWAY.min(looked.elapsed() * PAUSE_FACTOR)).await;
        }
    }

    /// Every index that has a manifest, whether or not it is open.
    pub(super) async fn all_on_disk(&self) -> Result<Vec<Arc<Entry>>, Error> {
        self.raft.read_index().await?;
        let knowledge = self.clone();
        on_disk(move || {
            knowledge.discover();
            knowledge.remove_strays(&knowledge.shared.home)?;
            Ok(knowledge.entries().values().cloned().collect())
        })
        .await
    }

    /// Finds what is due, and deletes the indexes of removed stores. Blocks.
    fn survey(&self) -> Survey {
        self.discover();
        let mut survey = Survey::default();
        let entries: Vec<_> = self.entries().values().cloned().collect();
        for entry in entries {
            match self.check_exists(&entry.store) {
                Ok(()) => self.examine(&entry, &mut survey),
                Err(_) => survey.holds_removed |= !self.close(entry),
            }
        }

        if let Err(error) = self.remove_strays(&self.shared.home) {
            log::error!(error:%; "cannot delete the search index of a removed knowledge base");
            survey.holds_removed = true;
        }
        let config = self.config();
        for storage in config
            .tenants
            .values()
            .filter_map(|tenant| tenant.storage.as_ref())
        {
            // The writer of texts reports an unusable storage.
            let removed = self.remove_strays(&Path::new(storage).join(&self.shared.in_storage));
            survey.holds_removed |= removed.is_err();
        }
        self.shared.cache.trim();
        survey
    }

    /// Gives every store an entry.
    fn discover(&self) {
        for project in self.config().projects.keys() {
            let mut after = Bound::Unbounded;
            loop {
                let page: Vec<_> = self.raft.state().read(|state| {
                    state
                        .items(project, Class::Store, (after, Bound::Unbounded))
                        .take(PAGE)
                        .collect()
                });
                for store in &page {
                    self.entry(store);
                    after = Bound::Excluded(store.id);
                }
                if page.len() < PAGE {
                    break;
                }
            }
        }
    }

    fn examine(&self, entry: &Entry, survey: &mut Survey) {
        let store = &entry.store;
        let mut order = |work| {
            survey
                .due
                .entry((store.tenant.clone(), work))
                .or_default()
                .push(store.clone())
        };
        let removals = *entry.removals();
        let Some(index) = entry.index.get() else {
            order(Work::Follow);
            survey.holds_removed |= self.has_removals(store, removals);
            return;
        };
        if !self.is_current(store, index) {
            order(Work::Follow);
            survey.holds_removed |= self.has_removals(store, index.position().or(removals));
        }
        // After the position, which moves only once documents are hidden.
        survey.holds_removed |= index.holds_removed();

        if let Ok(tenant) = self.tenant(store) {
            index.set_wrapping_key(self.wrapping_key(tenant.kms_key.as_deref()));
        }
        if !index.is_tidy(self.storage(store).as_deref()) {
            order(Work::Rewrite);
        }
    }

    /// Forgets a removed store, so that its folders become strays. Returns false while it is still in use.
    fn close(&self, entry: Arc<Entry>) -> bool {
        let mut entries = self.entries();
        if Arc::strong_count(&entry) > 2 {
            return false;
        }
        entries.remove(&entry.store.id);
        drop(entries);
        // Its tenant may be gone too, and then nothing else names these folders.
        for storage in entry
            .index
            .get()
            .into_iter()
            .flat_map(|index| index.storages())
        {
            if let Err(error) = folder::remove(&storage) {
                log::warn!(folder:% = storage.display(), error:%; "cannot delete a search index; its keys are erased");
            }
        }
        true
    }

    fn remove_strays(&self, parent: &Path) -> io::Result<()> {
        for path in folder::list(parent)? {
            let store = path
                .file_name()
                .and_then(|name| name.to_str()?.parse::<ItemId>().ok());
            if store.is_some_and(|store| !self.entries().contains_key(&store)) {
                folder::remove(&path)?;
            }
        }
        Ok(())
    }

    async fn work(self, work: Work, stores: Vec<Item>) {
        let mut has_failed = false;
        for store in stores {
            let entry = self.entry(&store);
            let result = match work {
                Work::Rewrite => self.rewrite(&entry).await,
                Work::Follow => match entry.followed.clone().try_lock_owned() {
                    Ok(followed) => self
                        .clone()
                        .follow(entry, followed, Stale::default())
                        .await
                        .map(drop),
                    // A search has begun it.
                    Err(_) => Ok(()),
                },
            };
            if let (Err(error), Ok(())) = (result, self.check_exists(&store)) {
                log::warn!(store:% = store.id, error:%; "cannot update a search index; trying again");
                has_failed = true;
            }
        }
        if has_failed {
            sleep(LOOK_ANYWAY).await;
        }
    }

    /// Rewrites segments until none is due, or it is the next store's turn.
    async fn rewrite(&self, entry: &Entry) -> Result<(), Error> {
        let Some(index) = entry.index.get() else {
            return Ok(());
        };
        let began = Instant::now();
        self.save(entry, index).await?;
        while began.elapsed() < LOOK {
            let storage = self.storage(&entry.store);
            if index.is_tidy(storage.as_deref()) {
                break;
            }
            let rewritten = index.clone();
            let rewrite = move || rewritten.rewrite(storage.as_deref()).map_err(unavailable);
            let mergers = &self.budget.shares.mergers;
            if !mergers
                .run_in_background(&entry.store.tenant, rewrite)
                .await?
            {
                break;
            }
            self.save(entry, index).await?;
        }
        Ok(())
    }
}
