//! Stores and erases texts, compacts sparse segments, and moves texts to their tenants' storage. Only one thread uses
//! it.

mod damage;
mod discover;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::SystemTime;

use izar_common::descriptors;
use izar_common::id::TenantId;
use izar_state::ReplicatedConfig;
use izar_state::base::text::{SealedText, SealedTextChange, SealedTextId};

use super::folders::TextStoreFolders;
use super::index::{TextLocation, TextLocationIndex, TextSegmentId, TextSegmentSummary};
use super::scan::{TextSegmentRecord, TextSegmentScan, UnreadableTextSegmentSpan, scan_segment};
use super::segment::{self, TextRecordSpan};
use super::{SealedTextStore, TextReplacement};

/// A segment takes no more texts from this size on. Moving one delays the state's flush by some milliseconds.
const TEXT_SEGMENT_TARGET_BYTES: u32 = 4 << 20;
/// Changes to the index that may wait in memory for a commit.
const MAX_UNCOMMITTED_TEXT_INDEX_CHANGES: usize = 50_000;

/// The half of the text store that changes files.
#[derive(Debug)]
pub struct SealedTextStoreWriter {
    text_store: SealedTextStore,
    folders: TextStoreFolders,
    segments: BTreeMap<TextSegmentId, TextStoreSegmentFile>,
    /// The segment that takes each tenant's next texts. Segments from before a restart take none.
    open_segments: BTreeMap<TenantId, TextSegmentId>,
    last_segment_id: TextSegmentId,
    /// What the next flush writes.
    pending: BTreeMap<SealedTextId, SealedText>,
    pending_bytes: usize,
    lost_text_search: Option<damage::LostTextSearch>,
    replacements: Receiver<TextReplacement>,
    /// Notifies the sender of a replacement when the next flush is done.
    replacement_done: Option<SyncSender<()>>,
    /// The folder of each tenant with storage of its own, when `move_candidates` was last filled.
    tenant_folders: BTreeMap<TenantId, PathBuf>,
    // These three sets keep a flush from visiting every segment.
    /// Segments whose summary in the index is out of date.
    dirty_summaries: BTreeSet<TextSegmentId>,
    /// Segments that may have stale or unreadable bytes.
    wipe_candidates: BTreeSet<TextSegmentId>,
    /// Segments that may be sparse, damaged or in the wrong folder.
    move_candidates: BTreeSet<TextSegmentId>,
}

#[derive(Debug)]
struct TextStoreSegmentFile {
    tenant: TenantId,
    path: PathBuf,
    bytes: u32,
    /// The size of the records that are still needed.
    live_bytes: u32,
    /// Records that are waiting to be overwritten.
    stale: Vec<TextRecordSpan>,
    unreadable: Vec<UnreadableTextSegmentSpan>,
    /// Whether its intact records must move to another segment.
    is_damaged: bool,
    /// See [`TextSegmentSummary::settled_at`]; as it was at the start.
    clean_modified_at: Option<SystemTime>,
}

impl SealedTextStoreWriter {
    /// Finds the texts in `texts_dir` and in the storage of tenants. It changes none of them.
    ///
    /// Without an `incarnation`, the stored index is left alone. `referenced_texts` are the texts of the state, and are
    /// only read if the index has to be rebuilt.
    pub fn open(
        texts_dir: PathBuf,
        folder_name: String,
        incarnation: Option<u64>,
        config: &ReplicatedConfig,
        referenced_texts: impl Iterator<Item = (TenantId, SealedTextId)>,
    ) -> anyhow::Result<Self> {
        let mut writer = Self::new(texts_dir.clone(), folder_name, incarnation)?;
        let is_index_complete = writer.text_store.index().is_complete();
        if is_index_complete {
            writer.load_segments()?
        } else {
            writer.load_referenced_texts(referenced_texts)?
        }
        writer.text_store.index_mut().set_incarnation(incarnation);
        writer.commit_index()?;

        writer.discover(&texts_dir)?;
        writer.reconcile_folders(config)?;
        Ok(writer)
    }

    /// A writer that ignores existing files, for a member that is being restored.
    pub fn empty(texts_dir: PathBuf, folder_name: String) -> anyhow::Result<Self> {
        Self::new(texts_dir, folder_name, None)
    }

    fn new(
        texts_dir: PathBuf,
        folder_name: String,
        incarnation: Option<u64>,
    ) -> anyhow::Result<Self> {
        let folders = TextStoreFolders::open(texts_dir.clone(), folder_name)?;
        let index = match incarnation {
            Some(incarnation) => TextLocationIndex::open(&texts_dir, incarnation)?,
            None => TextLocationIndex::temporary(&texts_dir)?,
        };
        let (text_store, replacements) = SealedTextStore::new(texts_dir, index);
        Ok(Self {
            text_store,
            folders,
            segments: BTreeMap::new(),
            open_segments: BTreeMap::new(),
            last_segment_id: 0,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            lost_text_search: None,
            replacements,
            replacement_done: None,
            tenant_folders: BTreeMap::new(),
            dirty_summaries: BTreeSet::new(),
            wipe_candidates: BTreeSet::new(),
            move_candidates: BTreeSet::new(),
        })
    }

    pub fn reader(&self) -> SealedTextStore {
        self.text_store.clone()
    }

    /// Buffers a change; it is durable after the next `flush`. Repeating one does no harm.
    pub fn apply(&mut self, change: SealedTextChange) -> anyhow::Result<()> {
        match change {
            SealedTextChange::Put(text) => {
                self.pending_bytes += text.sealed.len();
                self.pending.insert(text.id, text);
            }
            SealedTextChange::Erase(id) => {
                self.text_store.copy_to_pins(id);
                self.pending.remove(&id);
                self.text_store.staged().remove(&id);
                self.set_location(id, None)?;
            }
            SealedTextChange::Expect(tenant, id) => {
                if self.location_of(id)?.is_none() {
                    self.set_location(id, Some(TextLocation::Missing(tenant)))?;
                }
            }
        }
        Ok(())
    }

    /// Whether enough has been collected for a `flush`.
    pub fn needs_flush(&self) -> bool {
        self.pending_bytes >= TEXT_SEGMENT_TARGET_BYTES as usize
            || self.text_store.index().uncommitted_len() >= MAX_UNCOMMITTED_TEXT_INDEX_CHANGES
    }

    /// Writes new texts and overwrites erased ones. Fails only if the data directory does.
    pub fn flush(&mut self, config: &ReplicatedConfig) -> anyhow::Result<()> {
        let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
        for text in std::mem::take(&mut self.pending).into_values() {
            by_tenant.entry(text.tenant.clone()).or_default().push(text);
        }
        self.pending_bytes = 0;

        for (tenant, texts) in by_tenant {
            // The second attempt, if any, goes to the data directory.
            let (id, spans) = loop {
                let folder = self.usable_folder(config, &tenant);
                match self.append(&folder, &tenant, &texts) {
                    Ok(appended) => break appended,
                    Err(error) => self.folders.report_failure(&folder, error)?,
                }
            };
            for (text, span) in texts.iter().zip(spans) {
                self.segment_mut(id).bytes = span.offset + span.bytes;
                self.set_location(text.id, Some(TextLocation::Stored(id, span)))?;
                self.text_store.staged().remove(&text.id);
            }
        }
        self.release_unreadable()?;
        self.wipe_stale_records()?;
        // If a crash comes before this commit, the next start finds the segments changed, and reads them.
        if !self.dirty_summaries.is_empty() || self.text_store.index().uncommitted_len() > 0 {
            self.commit_index()?;
        }
        if let Some(replaced) = self.replacement_done.take() {
            let _ = replaced.send(());
        }

        let is_impaired = self
            .folders
            .external_folders()
            .iter()
            .any(|folder| !self.folders.is_claimed(folder));
        self.text_store
            .is_storage_impaired
            .store(is_impaired, Relaxed);
        Ok(())
    }

    /// Takes one step towards having every text in its tenant's folder, in segments that are mostly live. The next
    /// `flush` completes the step. Returns whether there was one.
    pub fn maintenance_step(&mut self, config: &ReplicatedConfig) -> anyhow::Result<bool> {
        self.reconcile_folders(config)?;
        self.mark_suspects_damaged();
        self.take_replacement()?;
        if self.continue_lost_text_search()? {
            return Ok(true);
        }
        while let Some(id) = self.move_candidates.pop_first() {
            if self.should_move(config, id) {
                return self.move_texts(id);
            }
        }
        Ok(false)
    }

    fn take_replacement(&mut self) -> anyhow::Result<()> {
        let Ok(TextReplacement { texts, done }) = self.replacements.try_recv() else {
            return Ok(());
        };
        self.replacement_done = Some(done);
        for text in texts {
            // If the index has the text, any erasure is still to come. Another size means that the log has put other
            // content there since it was read.
            let is_same = match self.location_of(text.id)? {
                None => false,
                Some(TextLocation::Missing(_)) => true,
                Some(TextLocation::Stored(_, span)) => span.bytes == segment::record_bytes(&text),
            };
            if is_same && !self.pending.contains_key(&text.id) {
                self.apply(SealedTextChange::Put(text))?;
            }
        }
        Ok(())
    }

    fn should_move(&self, config: &ReplicatedConfig, id: TextSegmentId) -> bool {
        let segment = &self.segments[&id];
        let target_folder = self.folders.folder_for(config.tenants.get(&segment.tenant));
        let is_sparse = segment.live_bytes < segment.bytes / 4
            && self.open_segments.get(&segment.tenant) != Some(&id);
        (is_sparse || segment.is_damaged || segment.folder() != target_folder)
            && segment.live_bytes > 0
            && self.folders.is_claimed(&target_folder)
            && self.folders.is_claimed(segment.folder())
    }

    /// Queues the live texts of a segment, so that the next flush writes them again. Returns whether the file could be
    /// read.
    fn move_texts(&mut self, id: TextSegmentId) -> anyhow::Result<bool> {
        let segment = &self.segments[&id];
        let file = match descriptors::retry_open(|| std::fs::read(&segment.path)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound && segment.folder().exists() => {
                Vec::new()
            }
            Err(error) => {
                return self
                    .folders
                    .report_failure(segment.folder(), error)
                    .map(|()| false);
            }
        };
        let tenant = segment.tenant.clone();
        let scan = self.scan_file(file);
        let (live, _) = self.partition_live(id, scan.records)?;
        if segment.has_lost_records(&live) {
            self.keep_unreadable(id, scan.unreadable);
            let intact = live.iter().map(|record| record.id).collect();
            self.lost_text_search = Some(damage::LostTextSearch {
                intact: [(id, intact)].into(),
                resume_after: None,
            });
            log::warn!(path:% = self.segments[&id].path.display(); "stored texts are damaged");
            izar_common::incidents::record_damage(&self.segments[&id].path);
        }
        for TextSegmentRecord { id, sealed, .. } in live {
            // A copy that is waiting already is newer.
            if !self.pending.contains_key(&id) {
                let tenant = tenant.clone();
                self.apply(SealedTextChange::Put(SealedText { tenant, id, sealed }))?;
            }
        }
        Ok(true)
    }

    fn scan_file(&self, file: Vec<u8>) -> TextSegmentScan {
        scan_segment(&file.into(), |text| {
            matches!(self.location_of(text), Ok(Some(_)))
        })
    }

    /// Divides the records of a segment into the live ones, which the index points to, and the stale ones.
    fn partition_live(
        &self,
        id: TextSegmentId,
        records: Vec<TextSegmentRecord>,
    ) -> anyhow::Result<(Vec<TextSegmentRecord>, Vec<TextSegmentRecord>)> {
        let mut live = Vec::new();
        let mut stale = Vec::new();
        for record in records {
            if self.location_of(record.id)? == Some(TextLocation::Stored(id, record.span)) {
                live.push(record)
            } else {
                stale.push(record)
            }
        }
        Ok((live, stale))
    }

    fn usable_folder(&self, config: &ReplicatedConfig, tenant: &TenantId) -> PathBuf {
        let target_folder = self.folders.folder_for(config.tenants.get(tenant));
        if self.folders.is_claimed(&target_folder) {
            target_folder
        } else {
            self.folders.local_dir.clone()
        }
    }

    fn append(
        &mut self,
        folder: &Path,
        tenant: &TenantId,
        texts: &[SealedText],
    ) -> io::Result<(TextSegmentId, Vec<TextRecordSpan>)> {
        let has_capacity = |segment: &TextStoreSegmentFile| {
            segment.bytes < TEXT_SEGMENT_TARGET_BYTES
                && !segment.is_damaged
                && segment.folder() == folder
        };
        let open_segment = self.open_segments.remove(tenant);
        let open_segment = open_segment.filter(|id| self.segments.contains_key(id));
        self.move_candidates.extend(open_segment);
        let id = match open_segment.filter(|id| has_capacity(&self.segments[id])) {
            Some(id) => id,
            None => self.add_segment(tenant.clone(), folder.join(segment::new_file_name(tenant))),
        };
        self.publish(id);

        let TextStoreSegmentFile { path, bytes, .. } = self.segment_mut(id);
        let spans = segment::append(path, *bytes, texts)?;
        self.open_segments.insert(tenant.clone(), id);
        Ok((id, spans))
    }

    /// Overwrites stale records, and removes segments that have no others.
    fn wipe_stale_records(&mut self) -> anyhow::Result<()> {
        for id in std::mem::take(&mut self.wipe_candidates) {
            let segment = self.segments.get_mut(&id).expect("it exists while listed");
            let is_due = !segment.stale.is_empty() || segment.is_empty();
            if is_due && self.folders.is_claimed(segment.folder()) {
                self.dirty_summaries.insert(id);
                match segment.wipe() {
                    Ok(()) if segment.is_empty() => {
                        self.remove_segment(id);
                        continue;
                    }
                    Ok(()) => {}
                    Err(error) => self.folders.report_failure(segment.folder(), error)?,
                }
            }
            if !segment.is_clean() {
                self.wipe_candidates.insert(id);
            }
        }
        Ok(())
    }

    /// Makes the index durable.
    fn commit_index(&mut self) -> anyhow::Result<()> {
        let changed = std::mem::take(&mut self.dirty_summaries).into_iter();
        let summaries: Vec<_> = changed.map(|id| (id, self.summary(id))).collect();
        self.text_store.index().commit(&summaries)?;
        self.text_store.index_mut().finish_commit()
    }

    fn commit_index_if_large(&mut self) -> anyhow::Result<()> {
        if self.text_store.index().uncommitted_len() >= MAX_UNCOMMITTED_TEXT_INDEX_CHANGES {
            self.commit_index()?;
        }
        Ok(())
    }

    fn summary(&self, id: TextSegmentId) -> Option<TextSegmentSummary> {
        let segment = self.segments.get(&id)?;
        let relative_path = segment.path.strip_prefix(&self.folders.local_dir);
        let is_clean = self.is_published(id) && segment.is_clean();
        Some(TextSegmentSummary {
            path: relative_path.unwrap_or(&segment.path).to_owned(),
            bytes: segment.bytes,
            live_bytes: segment.live_bytes,
            settled_at: is_clean.then(|| segment.modified_at()).flatten(),
        })
    }

    fn add_segment(&mut self, tenant: TenantId, path: PathBuf) -> TextSegmentId {
        self.last_segment_id += 1;
        self.segments.insert(
            self.last_segment_id,
            TextStoreSegmentFile::new(tenant, path),
        );
        self.last_segment_id
    }

    fn remove_segment(&mut self, id: TextSegmentId) {
        self.segments.remove(&id);
        self.text_store.segment_paths().remove(&id);
        self.wipe_candidates.remove(&id);
        self.move_candidates.remove(&id);
        self.dirty_summaries.insert(id);
    }

    /// Lets readers use a segment.
    fn publish(&self, id: TextSegmentId) {
        self.text_store
            .segment_paths()
            .insert(id, self.segments[&id].path.clone());
    }

    fn is_published(&self, id: TextSegmentId) -> bool {
        self.text_store.segment_paths().contains_key(&id)
    }

    fn location_of(&self, text: SealedTextId) -> anyhow::Result<Option<TextLocation>> {
        self.text_store.index().get(text)
    }

    /// Records where a text is, or that it is erased. An earlier copy becomes stale.
    fn set_location(
        &mut self,
        text: SealedTextId,
        location: Option<TextLocation>,
    ) -> anyhow::Result<()> {
        if let Some(TextLocation::Stored(id, span)) = location {
            self.segment_mut(id).live_bytes += span.bytes;
        }
        let previous = self.text_store.index_mut().set(text, location)?;
        if let Some(TextLocation::Stored(id, span)) = previous {
            let segment = self.segment_mut(id);
            segment.live_bytes -= span.bytes;
            segment.stale.push(span);
        }
        Ok(())
    }

    /// Returns a segment that is about to change, and marks it for the next flush.
    fn segment_mut(&mut self, id: TextSegmentId) -> &mut TextStoreSegmentFile {
        self.dirty_summaries.insert(id);
        self.wipe_candidates.insert(id);
        self.move_candidates.insert(id);
        self.segments
            .get_mut(&id)
            .expect("a file stays while it has texts")
    }
}

impl TextStoreSegmentFile {
    fn new(tenant: TenantId, path: PathBuf) -> Self {
        Self {
            tenant,
            path,
            bytes: 0,
            live_bytes: 0,
            stale: Vec::new(),
            unreadable: Vec::new(),
            is_damaged: false,
            clean_modified_at: None,
        }
    }

    /// Whether it holds live records and zeros only.
    fn is_clean(&self) -> bool {
        self.live_bytes > 0 && self.stale.is_empty() && !self.is_damaged
    }

    /// Whether it is as the index last saw it.
    fn is_unchanged(&self) -> bool {
        self.clean_modified_at.is_some() && self.clean_modified_at == self.modified_at()
    }

    /// Its time of modification, if it has the expected size.
    fn modified_at(&self) -> Option<SystemTime> {
        let file = self.path.metadata().ok()?;
        file.modified()
            .ok()
            .filter(|_| file.len() == u64::from(self.bytes))
    }

    /// Whether the index expects more live bytes in it than these records have.
    fn has_lost_records(&self, intact: &[TextSegmentRecord]) -> bool {
        self.live_bytes > intact.iter().map(|record| record.span.bytes).sum()
    }

    fn is_empty(&self) -> bool {
        self.live_bytes == 0 && self.unreadable.is_empty()
    }

    fn folder(&self) -> &Path {
        self.path.parent().expect("a file is in a folder")
    }

    fn wipe(&mut self) -> io::Result<()> {
        // If only the file is missing, nothing is left to erase. A missing folder may come back.
        self.folder().metadata()?;
        if self.path.try_exists()? {
            segment::wipe(&self.path, &self.stale)?;
            if self.is_empty() {
                std::fs::remove_file(&self.path)?;
            }
        }
        self.stale = Vec::new();
        Ok(())
    }
}
