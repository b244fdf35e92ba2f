//! The text store: the sealed texts of conversations and items, in segment files on disk, apart for each tenant.
//!
//! The replicated state says which texts exist; their bytes are only here. They are not in a database,
//! because a database keeps deleted values in its free pages. An erased text is overwritten where it
//! lies.
//!
//! Texts become durable before the state that references them. After a crash, texts that are not in the `index` are
//! erased, and the log replays whatever is missing. Bytes that cannot be read are kept (`writer/damage`) while
//! `text_repair` fetches their texts from another controller.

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
use izar_state::base::text::{SealedText, SealedTextChange, SealedTextId};
use tokio::sync::Notify;

pub use folders::check_storage;
pub(crate) use index::TEXT_INDEX_FILE as INDEX_FILE;
use index::{TextLocation, TextLocationIndex, TextSegmentId};
pub use pin::PinnedTextReader;
pub use writer::SealedTextStoreWriter;

/// Entries of the index that are read under one lock.
const TEXT_INDEX_PAGE_ENTRIES: usize = 4096;

/// A handle that reads texts. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SealedTextStore {
    /// Texts that are applied but not yet on disk. The flusher's queue limits them.
    staged: Arc<Mutex<HashMap<SealedTextId, Bytes>>>,
    index: Arc<RwLock<TextLocationIndex>>,
    /// The segment files that can be read. Those in storage that was unavailable at the start are not among them.
    segment_paths: Arc<Mutex<HashMap<TextSegmentId, PathBuf>>>,
    replacements: SyncSender<TextReplacement>,
    is_storage_impaired: Arc<AtomicBool>,
    texts_dir: Arc<PathBuf>,
    pins: Arc<Mutex<Vec<Weak<Mutex<pin::ErasedTextsKeptForBackup>>>>>,
    damage: Arc<Mutex<TextSegmentDamageState>>,
    /// Wakes `text_repair` when a text may be missing.
    pub(crate) repair_signal: Arc<Notify>,
}

/// What readers and the writer report to each other about damaged segments.
#[derive(Debug, Default)]
struct TextSegmentDamageState {
    /// Segments in which a read has failed, until the writer takes them.
    suspect_segments: BTreeSet<TextSegmentId>,
    /// Files whose unreadable bytes are being kept.
    damaged_files: Vec<PathBuf>,
    /// Whether some of those bytes belong to no known text.
    has_unidentified_bytes: bool,
}

/// New bytes for existing texts, on their way to the writer.
#[derive(Debug)]
struct TextReplacement {
    texts: Vec<SealedText>,
    done: SyncSender<()>,
}

/// Whether a read failed because of what is in its file, so that the text will be fetched again.
///
/// A file that is gone may come back, so it stays in the index until the next start.
pub fn is_corruption(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof
    )
}

impl SealedTextStore {
    fn new(home: PathBuf, index: TextLocationIndex) -> (Self, Receiver<TextReplacement>) {
        let (replacements, receiver) = sync_channel(1);
        let text_store = Self {
            staged: Arc::default(),
            index: Arc::new(RwLock::new(index)),
            segment_paths: Arc::default(),
            replacements,
            is_storage_impaired: Arc::default(),
            texts_dir: home.into(),
            pins: Arc::default(),
            damage: Arc::default(),
            repair_signal: Arc::default(),
        };
        (text_store, receiver)
    }

    /// Reads a text; `None` if this controller does not have it. Blocks on the disk.
    pub fn read(&self, id: SealedTextId) -> anyhow::Result<Option<Bytes>> {
        if let Some(sealed) = self.staged().get(&id) {
            return Ok(Some(sealed.clone()));
        }
        // The lock keeps the text from being moved or erased while it is read.
        let index = self.index();
        let Some((segment_id, path, span)) = self.locate(&index, id)? else {
            self.repair_signal.notify_one();
            return Ok(None);
        };
        let sealed = segment::read(&path, id, span).inspect_err(|error| {
            if is_corruption(error) {
                self.damage().suspect_segments.insert(segment_id);
            }
        });
        sealed
            .map(Some)
            .with_context(|| format!("read {}", path.display()))
    }

    /// Stores other bytes of the same size for texts on this controller, unless they were erased or changed.
    /// Blocks until they are durable, and the earlier ones are overwritten.
    pub fn replace(&self, texts: Vec<SealedText>) -> anyhow::Result<()> {
        let (done, is_done) = sync_channel(1);
        let sent = self.replacements.send(TextReplacement { texts, done });
        anyhow::ensure!(
            sent.is_ok() && is_done.recv().is_ok(),
            "the controller is stopping"
        );
        Ok(())
    }

    /// The number of missing texts of each tenant that has any.
    pub(crate) fn missing_counts(&self) -> BTreeMap<TenantId, u64> {
        self.index().missing_counts().clone()
    }

    /// About `limit` of the texts that these tenants lack. Blocks while it reads the index.
    pub(crate) fn list_missing(
        &self,
        tenants: &BTreeSet<TenantId>,
        limit: usize,
    ) -> anyhow::Result<BTreeMap<SealedTextId, TenantId>> {
        let mut missing = BTreeMap::new();
        let mut pages = self.index_pages();
        while missing.len() < limit
            && let Some(page) = pages.next()
        {
            missing.extend(page?.into_iter().filter_map(|(id, entry)| match entry {
                TextLocation::Missing(tenant)
                    if tenants.contains(&tenant) && !self.contains(id) =>
                {
                    Some((id, tenant))
                }
                _ => None,
            }));
        }
        Ok(missing)
    }

    /// Up to `limit` ids of durable texts that follow `after`. Blocks on the disk.
    pub fn list_ids(
        &self,
        after: Option<SealedTextId>,
        limit: usize,
    ) -> anyhow::Result<Vec<SealedTextId>> {
        let page = self.index().page(after, limit)?;
        Ok(page.into_iter().map(|(id, _)| id).collect())
    }

    /// Like `list_ids`, with their tenants. Fails if a text is in storage that has been unavailable since the start.
    pub fn list_with_tenants(
        &self,
        after: Option<SealedTextId>,
        limit: usize,
    ) -> anyhow::Result<Vec<(SealedTextId, TenantId)>> {
        let index = self.index();
        let owners = index.page(after, limit)?.into_iter().map(|(id, entry)| {
            let tenant = match entry {
                TextLocation::Missing(tenant) => Some(tenant),
                TextLocation::Stored(segment_id, _) => self
                    .segment_paths()
                    .get(&segment_id)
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
    pub fn dir(&self) -> &Path {
        &self.texts_dir
    }

    /// Whether a tenant's storage cannot be used, so that erased texts may remain in it.
    pub fn is_impaired(&self) -> bool {
        self.is_storage_impaired.load(Ordering::Relaxed)
    }

    /// Whether erased texts may remain, in unusable storage or among damaged bytes.
    pub fn may_hold_erased(&self) -> bool {
        self.is_impaired() || self.damage().has_unidentified_bytes
    }

    /// The files that are kept for their unreadable bytes.
    pub(crate) fn damaged_files(&self) -> Vec<PathBuf> {
        self.damage().damaged_files.clone()
    }

    /// Makes new texts readable until the [`SealedTextStoreWriter`] has stored them.
    pub fn stage(&self, changes: &[SealedTextChange]) {
        for change in changes {
            if let SealedTextChange::Put(text) = change {
                self.staged().insert(text.id, text.sealed.clone());
            }
        }
    }

    /// Blocks on the disk.
    pub fn contains(&self, id: SealedTextId) -> bool {
        // In this order, because the writer indexes a text before it drops the staged copy.
        let is_staged = self.staged().contains_key(&id);
        is_staged || matches!(self.locate(&self.index(), id), Ok(Some(_)))
    }

    fn locate(
        &self,
        index: &TextLocationIndex,
        id: SealedTextId,
    ) -> anyhow::Result<Option<(TextSegmentId, PathBuf, segment::TextRecordSpan)>> {
        let Some(TextLocation::Stored(segment_id, span)) = index.get(id)? else {
            return Ok(None);
        };
        let path = self.segment_paths().get(&segment_id).cloned();
        Ok(path.map(|path| (segment_id, path, span)))
    }

    /// All durable entries. The index is not locked between two pages.
    fn index_pages(
        &self,
    ) -> impl Iterator<Item = anyhow::Result<Vec<(SealedTextId, TextLocation)>>> {
        let mut after = None;
        std::iter::from_fn(move || {
            let page = self.index().page(after, TEXT_INDEX_PAGE_ENTRIES);
            if let Ok(page) = &page {
                after = Some(page.last()?.0);
            }
            Some(page)
        })
    }

    fn segment_paths(&self) -> MutexGuard<'_, HashMap<TextSegmentId, PathBuf>> {
        self.segment_paths
            .lock()
            .expect("no panic while the paths are held")
    }

    fn damage(&self) -> MutexGuard<'_, TextSegmentDamageState> {
        self.damage
            .lock()
            .expect("no panic while the damage is held")
    }

    fn staged(&self) -> MutexGuard<'_, HashMap<SealedTextId, Bytes>> {
        self.staged
            .lock()
            .expect("no panic while the texts are held")
    }

    fn index(&self) -> RwLockReadGuard<'_, TextLocationIndex> {
        self.index.read().expect("no panic while the index is held")
    }

    fn index_mut(&self) -> RwLockWriteGuard<'_, TextLocationIndex> {
        self.index
            .write()
            .expect("no panic while the index is held")
    }
}

#[cfg(test)]
mod tests;
