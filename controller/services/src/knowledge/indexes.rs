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
use std::sync::{Arc, Mutex, MutexGuard};

use izar_common::id::ItemId;
use izar_common::tasks::spawn_blocking;
use izar_inference::error::Error;
use izar_inference::{Inference, items};
use izar_search::{Cache, Index, Position};
use izar_state::Tenant;
use izar_state::items::Item;
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio::time::Instant;

use super::failed;
pub use follow::Stale;

/// The folder of all indexes, in the data directory and in a tenant's storage.
const FOLDER: &str = "search";

/// A handle to this controller's search indexes. Cheap to clone.
#[derive(Clone)]
pub struct Knowledge {
    pub(super) inference: Inference,
    shared: Arc<Shared>,
}

struct Shared {
    home: PathBuf,
    /// The same inside a tenant's storage.
    in_storage: PathBuf,
    cache: Cache,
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
}

impl Entry {
    fn removals(&self) -> MutexGuard<'_, Option<Position>> {
        self.removals
            .lock()
            .expect("no panic while a position is held")
    }
}

impl Knowledge {
    /// `storage_folder` is the name of this controller's folder in a tenant's storage.
    pub fn new(inference: Inference, data_dir: &Path, storage_folder: &str) -> Self {
        let shared = Arc::new(Shared {
            home: data_dir.join(FOLDER),
            in_storage: Path::new(storage_folder).join(FOLDER),
            cache: Cache::new(inference.limits.index_bytes),
            entries: Mutex::default(),
        });
        Self { inference, shared }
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
        items::find(&self.inference, &store.project, store.id, |_| true).map(drop)
    }

    fn tenant(&self, store: &Item) -> Result<Tenant, Error> {
        let config = self.inference.config();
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
