//! The sealed texts of conversations and items, on disk and apart for each tenant.
//!
//! The replicated state says which texts exist; their bytes are only here. They are not in a database,
//! because a database keeps deleted values in its free pages. An erased text is overwritten where it
//! lies.
//!
//! Texts become durable before the state that names them. After a crash, texts that the `index` does
//! not name are erased, and the log replays whatever is missing. Bytes that cannot be read are kept
//! (`writer/damage`) while `mend` fetches their texts from another controller.

mod folders;
mod index;
mod pin;
mod scan;
mod segment;
mod writer;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use anyhow::Context;
use bytes::Bytes;
use izar_common::id::TenantId;
use izar_state::base::text::{Text, TextChange, TextId};
use tokio::sync::Notify;

pub use folders::check_storage;
pub(crate) use index::FILE as INDEX_FILE;
use index::{Entry, Index, SegmentId};
pub use pin::Pinned;
pub use writer::Writer;

/// Entries of the index that are read under one lock.
const PAGE: usize = 4096;

/// A handle that reads texts. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Texts {
    /// Texts that are applied but not yet on disk. The keeper's queue limits them.
    unwritten: Arc<Mutex<HashMap<TextId, Bytes>>>,
    index: Arc<RwLock<Index>>,
    /// The files that can be read. Those in storage that was away at the start are not among them.
    paths: Arc<Mutex<HashMap<SegmentId, PathBuf>>>,
    replacements: SyncSender<Replacement>,
    impaired: Arc<AtomicBool>,
    home: Arc<PathBuf>,
    pins: Arc<Mutex<Vec<Weak<Mutex<pin::Erased>>>>>,
    damage: Arc<Mutex<Damage>>,
    /// Wakes `mend` when a text may be missing.
    pub(crate) missed: Arc<Notify>,
}

/// What readers and the writer tell each other about damage.
#[derive(Debug, Default)]
struct Damage {
    /// Files in which a read has failed, until the writer takes them.
    suspects: BTreeSet<SegmentId>,
    /// Files whose unreadable bytes are being kept.
    files: Vec<PathBuf>,
    /// Whether some of those bytes belong to no known text.
    has_unidentified: bool,
}

/// New bytes for existing texts, on their way to the writer.
#[derive(Debug)]
struct Replacement {
    texts: Vec<Text>,
    done: SyncSender<()>,
}

/// Whether a read failed because of what is in its file, so that the text will be fetched again.
///
/// A file that is gone may come back, so it stays in the index until the next start.
pub fn is_damage(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof
    )
}

impl Texts {
    fn new(home: PathBuf, index: Index) -> (Self, Receiver<Replacement>) {
        let (replacements, receiver) = sync_channel(1);
        let texts = Self {
            unwritten: Arc::default(),
            index: Arc::new(RwLock::new(index)),
            paths: Arc::default(),
            replacements,
            impaired: Arc::default(),
            home: home.into(),
            pins: Arc::default(),
            damage: Arc::default(),
            missed: Arc::default(),
        };
        (texts, receiver)
    }

    /// Reads a text; `None` if this controller does not have it. Blocks on the disk.
    pub fn read(&self, id: TextId) -> anyhow::Result<Option<Bytes>> {
        if let Some(sealed) = self.unwritten().get(&id) {
            return Ok(Some(sealed.clone()));
        }
        // The lock keeps the text from being moved or erased while it is read.
        let index = self.index();
        let Some((segment, path, span)) = self.locate(&index, id)? else {
            self.missed.notify_one();
            return Ok(None);
        };
        let sealed = segment::read(&path, id, span).inspect_err(|error| {
            if is_damage(error) {
                self.damage().suspects.insert(segment);
            }
        });
        sealed
            .map(Some)
            .with_context(|| format!("read {}", path.display()))
    }

    /// Stores other bytes of the same size for texts on this controller, unless they were erased or changed.
    /// Blocks until they are durable, and the earlier ones are overwritten.
    pub fn replace(&self, texts: Vec<Text>) -> anyhow::Result<()> {
        let (done, is_done) = sync_channel(1);
        let sent = self.replacements.send(Replacement { texts, done });
        anyhow::ensure!(
            sent.is_ok() && is_done.recv().is_ok(),
            "the controller is stopping"
        );
        Ok(())
    }

    /// The number of missing texts of each tenant that has any.
    pub(crate) fn missing_counts(&self) -> BTreeMap<TenantId, u64> {
        self.index().missing().clone()
    }

    /// About `limit` of the texts that these tenants miss. Blocks while it reads the index.
    pub(crate) fn missing(
        &self,
        tenants: &BTreeSet<TenantId>,
        limit: usize,
    ) -> anyhow::Result<BTreeMap<TextId, TenantId>> {
        let mut missing = BTreeMap::new();
        let mut pages = self.pages();
        while missing.len() < limit
            && let Some(page) = pages.next()
        {
            missing.extend(page?.into_iter().filter_map(|(id, entry)| match entry {
                Entry::Missing(tenant) if tenants.contains(&tenant) && !self.has(id) => {
                    Some((id, tenant))
                }
                _ => None,
            }));
        }
        Ok(missing)
    }

    /// Up to `limit` ids of durable texts that follow `after`. Blocks on the disk.
    pub(crate) fn ids(&self, after: Option<TextId>, limit: usize) -> anyhow::Result<Vec<TextId>> {
        let page = self.index().page(after, limit)?;
        Ok(page.into_iter().map(|(id, _)| id).collect())
    }

    /// Like `ids`, with their tenants. Fails if one is in storage that has been away since the start.
    pub fn page(
        &self,
        after: Option<TextId>,
        limit: usize,
    ) -> anyhow::Result<Vec<(TextId, TenantId)>> {
        let index = self.index();
        let owners = index.page(after, limit)?.into_iter().map(|(id, entry)| {
            let tenant = match entry {
                Entry::Missing(tenant) => Some(tenant),
                Entry::At(file, _) => self
                    .paths()
                    .get(&file)
                    .and_then(|path| segment::tenant_of(path)),
            };
            Ok((id, tenant.context("a tenant's storage cannot be used")?))
        });
        owners.collect()
    }

    /// The number of durable texts.
    pub fn count(&self) -> u64 {
        self.index().count()
    }

    /// The folder for texts in the data directory.
    pub fn home(&self) -> &Path {
        &self.home
    }

    /// Whether a tenant's storage cannot be used, so that erased texts may remain in it.
    pub fn is_impaired(&self) -> bool {
        self.impaired.load(Ordering::Relaxed)
    }

    /// Whether erased texts may remain, in unusable storage or among damaged bytes.
    pub fn may_hold_erased(&self) -> bool {
        self.is_impaired() || self.damage().has_unidentified
    }

    /// The files that are kept for their unreadable bytes.
    pub(crate) fn damaged_files(&self) -> Vec<PathBuf> {
        self.damage().files.clone()
    }

    /// Makes new texts readable until the [`Writer`] has stored them.
    pub fn stage(&self, changes: &[TextChange]) {
        for change in changes {
            if let TextChange::Put(text) = change {
                self.unwritten().insert(text.id, text.sealed.clone());
            }
        }
    }

    /// Blocks on the disk.
    pub fn has(&self, id: TextId) -> bool {
        // In this order, because the writer indexes a text before it drops the unwritten copy.
        let is_unwritten = self.unwritten().contains_key(&id);
        is_unwritten || matches!(self.locate(&self.index(), id), Ok(Some(_)))
    }

    fn locate(
        &self,
        index: &Index,
        id: TextId,
    ) -> anyhow::Result<Option<(SegmentId, PathBuf, segment::Span)>> {
        let Some(Entry::At(segment, span)) = index.get(id)? else {
            return Ok(None);
        };
        let path = self.paths().get(&segment).cloned();
        Ok(path.map(|path| (segment, path, span)))
    }

    /// All durable entries. The index is not locked between two pages.
    fn pages(&self) -> impl Iterator<Item = anyhow::Result<Vec<(TextId, Entry)>>> {
        let mut after = None;
        std::iter::from_fn(move || {
            let page = self.index().page(after, PAGE);
            if let Ok(page) = &page {
                after = Some(page.last()?.0);
            }
            Some(page)
        })
    }

    fn paths(&self) -> MutexGuard<'_, HashMap<SegmentId, PathBuf>> {
        self.paths
            .lock()
            .expect("no panic while the paths are held")
    }

    fn damage(&self) -> MutexGuard<'_, Damage> {
        self.damage
            .lock()
            .expect("no panic while the damage is held")
    }

    fn unwritten(&self) -> MutexGuard<'_, HashMap<TextId, Bytes>> {
        self.unwritten
            .lock()
            .expect("no panic while the texts are held")
    }

    fn index(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().expect("no panic while the index is held")
    }

    fn index_mut(&self) -> RwLockWriteGuard<'_, Index> {
        self.index
            .write()
            .expect("no panic while the index is held")
    }
}

#[cfg(test)]
mod tests;
