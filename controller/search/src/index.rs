//! The segments of one index, and the changes to their list.
//!
//! Three kinds of callers may work at once: any number of searches, one that adds and hides documents, and one that
//! compacts segments and saves the manifest. None waits for another's long work.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::cache::SegmentCache;
use crate::document::IndexDocument;
use crate::params::IndexParams;
use crate::search::{self, SearchQuery, UnrankedSearchCandidates};
use crate::segment::builder::UnwrittenSegment;
use crate::segment::{IndexSegment, SegmentMetadata, SegmentWithDeletions};
use crate::{folder, keywords};

/// Raise the first number when a segment's bytes or the splitting of words change. Indexes of another
/// format are built again.
const INDEX_FORMAT_VERSION: [u32; 2] = [1, keywords::TANTIVY_FORMAT_VERSION];

pub struct SearchIndex {
    /// The folder of the manifest. Segments are here too, unless they are in a tenant's storage.
    index_dir: PathBuf,
    cache: SegmentCache,
    params: IndexParams,
    /// Never held while the disk is used.
    state: Mutex<IndexManifestState>,
    /// Keeps segments from being replaced while documents are looked up in them to be hidden.
    edit_lock: Mutex<()>,
}

/// How far an index has followed its source. Only the caller knows what it means.
pub type IndexSyncPosition = [u64; 2];

/// The list of segments at one moment. It has their keys, so it must be sealed.
pub struct SerializedManifest {
    pub bytes: Vec<u8>,
    version: u64,
}

#[derive(Default)]
struct IndexManifestState {
    segments: Vec<SegmentWithDeletions>,
    retired: Vec<RetiredSegment>,
    position: Option<IndexSyncPosition>,
    wrapping_key: Option<String>,
    embedding_space: Option<u128>,
    /// Counts changes.
    version: u64,
    saved_version: u64,
}

/// A segment that a saved manifest or a running search may still need.
struct RetiredSegment {
    segment: Arc<IndexSegment>,
    /// The first version without it.
    since_version: u64,
    has_removed_documents: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct IndexManifest {
    format: [u32; 2],
    position: Option<IndexSyncPosition>,
    wrapping_key: Option<String>,
    space: Option<u128>,
    segments: Vec<(SegmentMetadata, Arc<BTreeSet<u128>>)>,
}

impl SearchIndex {
    /// Opens an index without reading its segments, and deletes the files that the manifest does not list.
    /// With a manifest that it cannot read, it is empty.
    pub fn open(
        index_dir: PathBuf,
        storage: Option<&Path>,
        manifest: &[u8],
        cache: SegmentCache,
        params: IndexParams,
    ) -> io::Result<Self> {
        let manifest_content = match serde_json::from_slice::<IndexManifest>(manifest) {
            Ok(manifest_content) if manifest_content.format == INDEX_FORMAT_VERSION => {
                manifest_content
            }
            _ => folder::remove(&index_dir).map(|()| IndexManifest::default())?,
        };
        let live = |(meta, hidden)| SegmentWithDeletions {
            segment: Arc::new(IndexSegment::new(meta, &index_dir, &cache)),
            hidden,
        };
        let segments: Vec<_> = manifest_content.segments.into_iter().map(live).collect();
        let paths: Vec<_> = segments
            .iter()
            .map(|live| &*live.segment.file.path)
            .collect();
        folder::delete_unlisted(&index_dir, &paths)?;
        // Their keys are gone, so a read-only storage need not stop searches.
        if let Some(Err(error)) = storage.map(|storage| folder::delete_unlisted(storage, &paths)) {
            log::warn!(error:%; "cannot delete unused files of a search index in a tenant's storage");
        }

        let state = IndexManifestState {
            segments,
            position: manifest_content.position,
            wrapping_key: manifest_content.wrapping_key,
            embedding_space: manifest_content.space,
            ..IndexManifestState::default()
        };
        Ok(Self {
            index_dir,
            cache,
            params,
            state: Mutex::new(state),
            edit_lock: Mutex::default(),
        })
    }

    /// After an error, [`Self::is_damaged`] says whether the index needs a repair.
    pub fn search(&self, query: &SearchQuery<'_>) -> io::Result<UnrankedSearchCandidates> {
        Ok(self.search_with_others(query, &[])?.0)
    }

    /// Like [`Self::search`], but also runs other queries. The first result has a score for every passage that they
    /// have found.
    pub fn search_with_others(
        &self,
        query: &SearchQuery<'_>,
        others: &[SearchQuery<'_>],
    ) -> io::Result<(UnrankedSearchCandidates, Vec<UnrankedSearchCandidates>)> {
        let segments = {
            let state = self.lock_state();
            state.position.map(|_| state.segments.clone())
        };
        let segments = segments.ok_or_else(|| io::Error::other("it is being rebuilt"))?;
        let run = |query, others: &[UnrankedSearchCandidates]| {
            search::run(&segments, query, others, &self.params)
        };
        let others = others.iter().map(|other| run(other, &[]));
        let others = others.collect::<io::Result<Vec<_>>>()?;
        Ok((run(query, &others)?, others))
    }

    /// Identifies the embedding space of the vectors. Only the caller knows what it means.
    pub fn embedding_space(&self) -> Option<u128> {
        self.lock_state().embedding_space
    }

    /// Vectors of another embedding space cannot be compared with the stored ones, so a change empties the index.
    pub fn set_embedding_space(&self, space: Option<u128>) {
        let _edit_lock = self.lock_edits();
        let mut state = self.lock_state();
        if state.embedding_space != space {
            state.embedding_space = space;
            state.position = None;
            state.version += 1;
            for live in std::mem::take(&mut state.segments) {
                state.retire(live.segment, true);
            }
        }
    }

    /// `None` means that the documents must be compared with the source. The index refuses searches until then.
    pub fn position(&self) -> Option<IndexSyncPosition> {
        let state = self.lock_state();
        state
            .position
            .filter(|_| !state.segments.iter().any(is_damaged))
    }

    pub fn set_position(&self, position: Option<IndexSyncPosition>) {
        let mut state = self.lock_state();
        state.version += u64::from(state.position != position);
        state.position = position;
    }

    /// Records the name of the key that seals the manifest. Another name makes the manifest unsaved.
    pub fn set_wrapping_key(&self, name: Option<String>) {
        let mut state = self.lock_state();
        state.version += u64::from(state.wrapping_key != name);
        state.wrapping_key = name;
    }

    /// All documents that are not hidden.
    pub fn document_ids(&self) -> io::Result<BTreeSet<u128>> {
        let mut ids = BTreeSet::new();
        for live in self.segments() {
            ids.extend(live.visible_ids()?);
        }
        Ok(ids)
    }

    /// Adds the documents that the index lacks.
    pub fn add(&self, mut documents: Vec<IndexDocument>, storage: Option<&Path>) -> io::Result<()> {
        let mut new_ids: BTreeSet<_> = documents.iter().map(|document| document.id).collect();
        for live in self.segments() {
            for id in live.visible_among(&new_ids)? {
                new_ids.remove(&id);
            }
        }
        documents.retain(|document| new_ids.remove(&document.id) && !document.passages.is_empty());
        if documents.is_empty() {
            return Ok(());
        }
        let segment = self.write_with_fallback(&UnwrittenSegment::new(&documents)?, storage)?;
        let hidden = Arc::default();
        let mut state = self.lock_state();
        state
            .segments
            .push(SegmentWithDeletions { segment, hidden });
        state.version += 1;
        Ok(())
    }

    /// Hides documents from searches. [`Self::compact`] removes them from the files.
    pub fn hide(&self, ids: &BTreeSet<u128>) -> io::Result<()> {
        let _edit_lock = self.lock_edits();
        for (at, mut live) in self.segments().into_iter().enumerate() {
            let found = live.visible_among(ids)?;
            if !found.is_empty() {
                Arc::make_mut(&mut live.hidden).extend(found);
                let mut state = self.lock_state();
                state.segments[at] = live;
                state.version += 1;
            }
        }
        Ok(())
    }

    pub fn is_damaged(&self) -> bool {
        self.lock_state().segments.iter().any(is_damaged)
    }

    /// Drops the segments in which a read has failed, and with them the position.
    pub fn drop_damaged(&self) {
        // Damage seldom comes alone, and each repair compares all documents.
        if self.is_damaged() {
            for live in self.segments() {
                live.segment.file.verify(live.segment.meta.attributes.end);
            }
        }
        let _edit_lock = self.lock_edits();
        let mut state = self.lock_state();
        while let Some(at) = state.segments.iter().position(is_damaged) {
            let damaged = state.segments.remove(at);
            state.retire(damaged.segment, true);
            state.position = None;
        }
    }

    /// Whether a file may still have a hidden document.
    pub fn has_unpurged_documents(&self) -> bool {
        let state = self.lock_state();
        state.segments.iter().any(|live| !live.hidden.is_empty())
            || state
                .retired
                .iter()
                .any(|retired| retired.has_removed_documents)
    }

    /// Whether nothing is left to compact, save or delete.
    pub fn is_fully_maintained(&self, storage: Option<&Path>) -> bool {
        let is_saved = {
            let state = self.lock_state();
            state.version == state.saved_version && state.retired.is_empty()
        };
        is_saved && self.next_compaction_inputs(storage).is_empty()
    }

    /// Writes at most one segment in place of others, which may take many seconds. Returns whether it did.
    pub fn compact(&self, storage: Option<&Path>) -> io::Result<bool> {
        let inputs = self.next_compaction_inputs(storage);
        let Some(first) = inputs.first() else {
            return Ok(false);
        };
        let is_move = inputs.len() == 1 && first.hidden.is_empty() && !self.needs_clustering(first);
        let output = match UnwrittenSegment::merge(&inputs, &self.params)? {
            Some(unwritten) if is_move => Some(self.write_segment(&unwritten, storage)?),
            Some(unwritten) => Some(self.write_with_fallback(&unwritten, storage)?),
            None => None,
        };
        let _edit_lock = self.lock_edits();
        self.lock_state().replace_segments(inputs, output);
        Ok(true)
    }

    /// The manifest, if it has changed since the last [`Self::mark_saved`].
    pub fn unsaved_manifest(&self) -> Option<SerializedManifest> {
        let state = self.lock_state();
        let version = state.version;
        if version == state.saved_version {
            return None;
        }
        let entry = |live: &SegmentWithDeletions| (live.segment.meta.clone(), live.hidden.clone());
        let manifest_content = IndexManifest {
            format: INDEX_FORMAT_VERSION,
            position: state.position,
            wrapping_key: state.wrapping_key.clone(),
            space: state.embedding_space,
            segments: state.segments.iter().map(entry).collect(),
        };
        drop(state);
        let bytes = serde_json::to_vec(&manifest_content).expect("storages have UTF-8 names");
        Some(SerializedManifest { bytes, version })
    }

    /// Notes that no older manifest will be opened again.
    pub fn mark_saved(&self, manifest: &SerializedManifest) {
        self.lock_state().saved_version = manifest.version;
    }

    /// Deletes the segments that neither the saved manifest nor a search needs.
    pub fn delete_unused(&self) -> io::Result<()> {
        let unused: Vec<_> = {
            let state = self.lock_state();
            let unlisted = state
                .retired
                .iter()
                .filter(|retired| retired.since_version <= state.saved_version);
            let segments = unlisted.map(|retired| &retired.segment);
            segments
                .filter(|retired| Arc::strong_count(retired) == 1)
                .cloned()
                .collect()
        };
        let mut result = Ok(());
        for segment in unused {
            match folder::delete(&segment.file.path) {
                Ok(()) => self
                    .lock_state()
                    .retired
                    .retain(|retired| !Arc::ptr_eq(&retired.segment, &segment)),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// The folders in tenants' storage that have its segments.
    pub fn storage_folders(&self) -> BTreeSet<PathBuf> {
        let state = self.lock_state();
        let live = state.segments.iter().map(|live| &live.segment);
        let all = live.chain(state.retired.iter().map(|retired| &retired.segment));
        all.filter_map(|segment| segment.meta.storage.clone())
            .collect()
    }

    /// The segments to compact next. Removals and merges alternate, so neither can starve the other.
    fn next_compaction_inputs(&self, storage: Option<&Path>) -> Vec<SegmentWithDeletions> {
        let mut segments = self.segments();
        segments.retain(|live| !is_damaged(live));
        let mut small = segments.clone();
        small.sort_by_key(|live| live.segment.merged_bytes());
        let bytes: Vec<_> = small
            .iter()
            .map(|live| live.segment.merged_bytes())
            .collect();
        small.truncate(self.params.merge_count(&bytes));

        // A rewritten segment goes to the end of the list, so the first one has waited longest.
        for live in &segments {
            if small.iter().any(|other| is_same_segment(live, other)) {
                return small;
            }
            if !live.hidden.is_empty() || self.needs_clustering(live) {
                return vec![live.clone()];
            }
        }
        let is_misplaced =
            |live: &SegmentWithDeletions| live.segment.meta.storage.as_deref() != storage;
        segments.into_iter().filter(is_misplaced).take(1).collect()
    }

    fn needs_clustering(&self, live: &SegmentWithDeletions) -> bool {
        !live.segment.has_lists()
            && live.segment.passage_count() >= self.params.min_clustered_passages
    }

    /// Like a tenant's texts, a segment waits in `index_dir` while its storage is unusable. Moving it later reports
    /// why.
    fn write_with_fallback(
        &self,
        unwritten: &UnwrittenSegment,
        storage: Option<&Path>,
    ) -> io::Result<Arc<IndexSegment>> {
        match self.write_segment(unwritten, storage) {
            Err(_) if storage.is_some() => self.write_segment(unwritten, None),
            written => written,
        }
    }

    fn write_segment(
        &self,
        unwritten: &UnwrittenSegment,
        storage: Option<&Path>,
    ) -> io::Result<Arc<IndexSegment>> {
        let meta = SegmentMetadata {
            storage: storage.map(Path::to_owned),
            ..unwritten.meta.clone()
        };
        let segment = IndexSegment::new(meta, &self.index_dir, &self.cache);
        folder::write_segment(&segment.file.path, &segment.meta.key, &unwritten.content)?;
        Ok(Arc::new(segment))
    }

    pub(crate) fn segments(&self) -> Vec<SegmentWithDeletions> {
        self.lock_state().segments.clone()
    }

    fn lock_state(&self) -> MutexGuard<'_, IndexManifestState> {
        self.state.lock().expect("no panic while the view is held")
    }

    fn lock_edits(&self) -> MutexGuard<'_, ()> {
        self.edit_lock.lock().expect("no panic during an edit")
    }
}

impl IndexManifestState {
    fn replace_segments(
        &mut self,
        inputs: Vec<SegmentWithDeletions>,
        output: Option<Arc<IndexSegment>>,
    ) {
        let is_listed = |input| {
            self.segments
                .iter()
                .any(|live| is_same_segment(live, input))
        };
        if !inputs.iter().all(is_listed) {
            // An input was dropped as damaged, and its documents are being added again.
            if let Some(segment) = output {
                self.retire(segment, true);
            }
            return;
        }
        let mut hidden_since = BTreeSet::<u128>::new();
        for input in inputs {
            for current in self
                .segments
                .extract_if(.., |live| is_same_segment(live, &input))
            {
                hidden_since.extend(current.hidden.difference(&input.hidden));
            }
            self.retire(input.segment, !input.hidden.is_empty());
        }
        let hidden = Arc::new(hidden_since);
        self.segments
            .extend(output.map(|segment| SegmentWithDeletions { segment, hidden }));
    }

    fn retire(&mut self, segment: Arc<IndexSegment>, has_removed_documents: bool) {
        self.version += 1;
        self.retired.push(RetiredSegment {
            segment,
            since_version: self.version,
            has_removed_documents,
        });
        // The segment's documents may have come from segments that were retired earlier.
        for earlier in &mut self.retired {
            earlier.has_removed_documents |= has_removed_documents;
        }
    }
}

fn is_damaged(live: &SegmentWithDeletions) -> bool {
    live.segment.file.is_damaged()
}

fn is_same_segment(a: &SegmentWithDeletions, b: &SegmentWithDeletions) -> bool {
    Arc::ptr_eq(&a.segment, &b.segment)
}
