//! This controller's search indexes, one for each store.
//!
//! `follow` gives an index the changes of its store, in the background and before a search. `upkeep` has
//! its files merged, purged and saved. Its manifest is in the data directory, sealed under the tenant's key,
//! and its segments lie beside the tenant's texts.

mod follow;
mod manifest;
mod upkeep;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};

use izar_cluster::kms::Keyring;
use izar_common::id::{Hash, ItemId};
use izar_common::tasks::spawn_blocking;
use izar_consensus::raft::Raft;
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use izar_inference::items::Items;
use izar_inference::keys::Keys;
use izar_inference::models::Models;
use izar_inference::{Handles, Inference};
use izar_search::{Cache, Index, Position};
use izar_state::items::Item;
use izar_state::{Config, Tenant};
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio::time::Instant;

use super::failed;
pub use follow::Stale;

/// The folder of all indexes, in the data directory and in a tenant's storage.
const FOLDER: &str = "search";

/// A handle to the knowledge bases, with this controller's search indexes. Cheap to clone.
#[derive(Clone)]
pub struct Knowledge {
    pub(super) raft: Raft,
    pub(super) inference: Arc<Inference>,
    pub(super) items: Arc<Items>,
    pub(super) keys: Arc<Keys>,
    pub(super) models: Arc<Models>,
    pub(super) budget: Arc<Budget>,
    keyring: Keyring,
    shared: Arc<Shared>,
}

struct Shared {
    home: PathBuf,
    /// The same inside a tenant's storage.
    in_storage: PathBuf,
    cache: Cache,
    purged: Arc<AtomicU64>,
    entries: Mutex<HashMap<ItemId, Arc<Entry>>>,
}

/// A store with its index. Whoever may write its files holds a reference.
struct Entry {
    store: Item,
    home: PathBuf,
    index: OnceCell<Arc<Index>>,
    /// Held while documents are added or hidden. The index has all changes from before this moment.
    followed: Arc<AsyncMutex<Option<Instant>>>,
    /// Held while the manifest is read or written.
    manifest: AsyncMutex<()>,
    /// How far removals have reached the index, even if it cannot be opened or cannot add documents.
    removals: Mutex<Option<Position>>,
    /// The last comparison of a revision with the vectors of a space (`base`).
    verdict: Mutex<Option<(Question, bool)>>,
}

/// A space and a revision.
type Question = (Option<ItemId>, Hash);

impl Entry {
    fn verdict(&self) -> MutexGuard<'_, Option<(Question, bool)>> {
        self.verdict.lock().expect("no panic while it is held")
    }

    fn removals(&self) -> MutexGuard<'_, Option<Position>> {
        self.removals
            .lock()
            .expect("no panic while a position is held")
    }
}

impl Knowledge {
    /// `storage_folder` is the name of this controller's folder in a tenant's storage.
    pub fn new(
        handles: &Handles,
        raft: Raft,
        keyring: Keyring,
        data_dir: &Path,
        storage_folder: &str,
    ) -> Self {
        let shared = Arc::new(Shared {
            home: data_dir.join(FOLDER),
            in_storage: Path::new(storage_folder).join(FOLDER),
            cache: Cache::new(handles.limits.index_bytes),
            entries: Mutex::default(),
            purged: Arc::default(),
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

    /// Follows the log index of the latest erasure of which nothing is left in this controller's indexes.
    pub fn purged(&self) -> Arc<AtomicU64> {
        self.shared.purged.clone()
    }

    /// The item with the current label of a store.
    pub(super) fn settings(&self, store: &Item) -> Item {
        self.raft.state().read(|state| state.store_settings(store))
    }

    pub(super) fn verdict(&self, store: &Item, question: Question) -> Option<bool> {
        let (asked, verdict) = (*self.entry(store).verdict())?;
        (asked == question).then_some(verdict)
    }

    pub(super) fn note_verdict(&self, store: &Item, question: Question, verdict: bool) {
        *self.entry(store).verdict() = Some((question, verdict));
    }

    fn config(&self) -> Arc<Config> {
        self.raft.config().borrow().clone()
    }

    fn entry(&self, store: &Item) -> Arc<Entry> {
        let new = || {
            Arc::new(Entry {
                store: store.clone(),
                home: self.shared.home.join(store.id.to_string()),
                index: OnceCell::new(),
                followed: Arc::default(),
                manifest: AsyncMutex::default(),
                removals: Mutex::default(),
                verdict: Mutex::default(),
            })
        };
        self.entries().entry(store.id).or_insert_with(new).clone()
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<ItemId, Arc<Entry>>> {
        self.shared
            .entries
            .lock()
            .expect("no panic while the indexes are held")
    }

    fn check_exists(&self, store: &Item) -> Result<(), Error> {
        self.items
            .find(&store.project, store.id, |_| true)
            .map(drop)
    }

    fn tenant(&self, store: &Item) -> Result<Tenant, Error> {
        let config = self.config();
        let tenant = config.tenants.get(&store.tenant).ok_or(Error::WrongKey)?;
        Ok(Tenant::clone(tenant))
    }

    /// The folder for the segments of a store, if its tenant has a storage of its own.
    fn storage(&self, store: &Item) -> Option<PathBuf> {
        let storage = PathBuf::from(self.tenant(store).ok()?.storage?);
        Some(
            storage
                .join(&self.shared.in_storage)
                .join(store.id.to_string()),
        )
    }
}

pub fn unavailable(reason: impl ToString) -> Error {
    Error::NoIndex {
        reason: reason.to_string(),
    }
}

/// Runs short work that blocks on the disk.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let done = spawn_blocking(work).await;
    done.map_err(failed)?.map_err(unavailable)
}
