//! The segments of one index, and the changes to their list.
//!
//! Three kinds of callers may work at once: any number of searches, one that adds and hides documents, and
//! one that rewrites segments and saves the manifest. None waits for another's long work.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::cache::Cache;
use crate::document::Document;
use crate::search::{self, Found, Query};
use crate::segment::draft::Draft;
use crate::segment::{Live, Meta, Segment};
use crate::sizes::Sizes;
use crate::{folder, words};

/// Raise the first number when a segment's bytes or the splitting of words change. Indexes of another
/// format are built again.
const FORMAT: [u32; 2] = [1, words::FORMAT];

pub struct Index {
    /// The folder of the manifest. Segments are here too, unless they are in a tenant's storage.
    home: PathBuf,
    cache: Cache,
    sizes: Sizes,
    /// Never held while the disk is used.
    view: Mutex<View>,
    /// Keeps segments from being replaced while documents are looked up in them to be hidden.
    editing: Mutex<()>,
}

/// How far an index has followed its source. Only the caller knows what it means.
pub type Position = [u64; 2];

/// The list of segments at one moment. It has their keys, so it must be sealed.
pub struct Manifest {
    pub bytes: Vec<u8>,
    version: u64,
}

#[derive(Default)]
struct View {
    segments: Vec<Live>,
    retired: Vec<Retired>,
    position: Option<Position>,
    wrapping_key: Option<String>,
    space: Option<u128>,
    /// Counts changes.
    version: u64,
    saved_version: u64,
}

/// A segment that a saved manifest or a running search may still need.
struct Retired {
    segment: Arc<Segment>,
    /// The first version without it.
    since: u64,
    has_removed: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    format: [u32; 2],
    position: Option<Position>,
    wrapping_key: Option<String>,
    space: Option<u128>,
    segments: Vec<(Meta, Arc<BTreeSet<u128>>)>,
}

impl Index {
    /// Opens an index without reading its segments, and deletes the files that the manifest does not list.
    /// With a manifest that it cannot read, it is empty.
    pub fn open(
        home: PathBuf,
        storage: Option<&Path>,
        manifest: &[u8],
        cache: Cache,
        sizes: Sizes,
    ) -> io::Result<Self> {
        let stored = match serde_json::from_slice::<Stored>(manifest) {
            Ok(stored) if stored.format == FORMAT => stored,
            _ => folder::remove(&home).map(|()| Stored::default())?,
        };
        let live = |(meta, hidden)| Live {
            segment: Arc::new(Segment::new(meta, &home, &cache)),
            hidden,
        };
        let segments: Vec<_> = stored.segments.into_iter().map(live).collect();
        let paths: Vec<_> = segments
            .iter()
            .map(|live| &*live.segment.file.path)
            .collect();
        folder::keep_only(&home, &paths)?;
        // Their keys are gone, so a read-only storage need not stop searches.
        if let Some(Err(error)) = storage.map(|storage| folder::keep_only(storage, &paths)) {
            log::warn!(error:%; "cannot delete unused files of a search index in a tenant's storage");
        }

        let view = View {
            segments,
            position: stored.position,
            wrapping_key: stored.wrapping_key,
            space: stored.space,
            ..View::default()
        };
        Ok(Self {
            home,
            cache,
            sizes,
            view: Mutex::new(view),
            editing: Mutex::default(),
        })
    }

    /// After an error, [`Self::is_damaged`] says whether it needs a repair.
    pub fn search(&self, query: &Query<'_>) -> io::Result<Found> {
        Ok(self.search_beside(query, &[])?.0)
    }

    /// Also runs other queries. The first result has a score for all that they have found.
    pub fn search_beside(
        &self,
        query: &Query<'_>,
        others: &[Query<'_>],
    ) -> io::Result<(Found, Vec<Found>)> {
        let segments = {
            let view = self.view();
            view.position.map(|_| view.segments.clone())
        };
        let segments = segments.ok_or_else(|| io::Error::other("it is being rebuilt"))?;
        let run = |query, others: &[Found]| search::run(&segments, query, others, &self.sizes);
        let others = others.iter().map(|other| run(other, &[]));
        let others = others.collect::<io::Result<Vec<_>>>()?;
        Ok((run(query, &others)?, others))
    }

    /// Identifies the kind of its vectors. Only the caller knows what it means.
    pub fn space(&self) -> Option<u128> {
        self.view().space
    }

    /// Vectors of another kind cannot be compared with the ones that it has, so a change empties it.
    pub fn set_space(&self, space: Option<u128>) {
        let _editing = self.editing();
        let mut view = self.view();
        if view.space != space {
            view.space = space;
            view.position = None;
            view.version += 1;
            for live in std::mem::take(&mut view.segments) {
                view.retire(live.segment, true);
            }
        }
    }

    /// `None` means that its documents must be compared with the source. It refuses searches until then.
    pub fn position(&self) -> Option<Position> {
        let view = self.view();
        view.position
            .filter(|_| !view.segments.iter().any(is_damaged))
    }

    pub fn set_position(&self, position: Option<Position>) {
        let mut view = self.view();
        view.version += u64::from(view.position != position);
        view.position = position;
    }

    /// Notes the name of the key that seals the manifest. Another name makes it unsaved.
    pub fn set_wrapping_key(&self, name: Option<String>) {
        let mut view = self.view();
        view.version += u64::from(view.wrapping_key != name);
        view.wrapping_key = name;
    }

    /// All documents that are not hidden.
    pub fn ids(&self) -> io::Result<BTreeSet<u128>> {
        let mut ids = BTreeSet::new();
        for live in self.segments() {
            ids.extend(live.ids()?);
        }
        Ok(ids)
    }

    /// Adds those of the documents that it lacks.
    pub fn add(&self, mut documents: Vec<Document>, storage: Option<&Path>) -> io::Result<()> {
        let mut new: BTreeSet<_> = documents.iter().map(|document| document.id).collect();
        for live in self.segments() {
            for id in live.among(&new)? {
                new.remove(&id);
            }
        }
        documents.retain(|document| new.remove(&document.id) && !document.passages.is_empty());
        if documents.is_empty() {
            return Ok(());
        }
        let segment = self.write(&Draft::new(&documents)?, storage)?;
        let hidden = Arc::default();
        let mut view = self.view();
        view.segments.push(Live { segment, hidden });
        view.version += 1;
        Ok(())
    }

    /// Hides documents from searches. [`Self::rewrite`] removes them from the files.
    pub fn hide(&self, ids: &BTreeSet<u128>) -> io::Result<()> {
        let _editing = self.editing();
        for (place, mut live) in self.segments().into_iter().enumerate() {
            let found = live.among(ids)?;
            if !found.is_empty() {
                Arc::make_mut(&mut live.hidden).extend(found);
                let mut view = self.view();
                view.segments[place] = live;
                view.version += 1;
            }
        }
        Ok(())
    }

    pub fn is_damaged(&self) -> bool {
        self.view().segments.iter().any(is_damaged)
    }

    /// Drops the segments in which a read has failed, and with them the position.
    pub fn drop_damaged(&self) {
        // Damage seldom comes alone, and each repair compares all documents.
        if self.is_damaged() {
            for live in self.segments() {
                live.segment.file.check(live.segment.meta.attributes.end);
            }
        }
        let _editing = self.editing();
        let mut view = self.view();
        while let Some(place) = view.segments.iter().position(is_damaged) {
            let damaged = view.segments.remove(place);
            view.retire(damaged.segment, true);
            view.position = None;
        }
    }

    /// Whether a file may still have a hidden document.
    pub fn holds_removed(&self) -> bool {
        let view = self.view();
        view.segments.iter().any(|live| !live.hidden.is_empty())
            || view.retired.iter().any(|retired| retired.has_removed)
    }

    /// Whether nothing is left to rewrite, save or delete.
    pub fn is_tidy(&self, storage: Option<&Path>) -> bool {
        let is_saved = {
            let view = self.view();
            view.version == view.saved_version && view.retired.is_empty()
        };
        is_saved && self.due(storage).is_empty()
    }

    /// Writes at most one segment in place of others, which may take many seconds. Returns whether it did.
    pub fn rewrite(&self, storage: Option<&Path>) -> io::Result<bool> {
        let inputs = self.due(storage);
        let Some(first) = inputs.first() else {
            return Ok(false);
        };
        let is_move = inputs.len() == 1 && first.hidden.is_empty() && !self.lacks_lists(first);
        let output = match Draft::merge(&inputs, &self.sizes)? {
            Some(draft) if is_move => Some(self.write_to(&draft, storage)?),
            Some(draft) => Some(self.write(&draft, storage)?),
            None => None,
        };
        let _editing = self.editing();
        self.view().replace(inputs, output);
        Ok(true)
    }

    /// The manifest, if it has changed since the last [`Self::mark_saved`].
    pub fn unsaved(&self) -> Option<Manifest> {
        let view = self.view();
        let version = view.version;
        if version == view.saved_version {
            return None;
        }
        let entry = |live: &Live| (live.segment.meta.clone(), live.hidden.clone());
        let stored = Stored {
            format: FORMAT,
            position: view.position,
            wrapping_key: view.wrapping_key.clone(),
            space: view.space,
            segments: view.segments.iter().map(entry).collect(),
        };
        drop(view);
        let bytes = serde_json::to_vec(&stored).expect("storages have UTF-8 names");
        Some(Manifest { bytes, version })
    }

    /// Notes that no older manifest will be opened again.
    pub fn mark_saved(&self, manifest: &Manifest) {
        self.view().saved_version = manifest.version;
    }

    /// Deletes the segments that neither the saved manifest nor a search needs.
    pub fn delete_unused(&self) -> io::Result<()> {
        let unused: Vec<_> = {
            let view = self.view();
            let unlisted = view
                .retired
                .iter()
                .filter(|one| one.since <= view.saved_version);
            let segments = unlisted.map(|one| &one.segment);
            segments
                .filter(|one| Arc::strong_count(one) == 1)
                .cloned()
                .collect()
        };
        let mut result = Ok(());
        for segment in unused {
            match folder::delete(&segment.file.path) {
                Ok(()) => self
                    .view()
                    .retired
                    .retain(|one| !Arc::ptr_eq(&one.segment, &segment)),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// The folders in tenants' storage that have its segments.
    pub fn storages(&self) -> BTreeSet<PathBuf> {
        let view = self.view();
        let live = view.segments.iter().map(|live| &live.segment);
        let all = live.chain(view.retired.iter().map(|retired| &retired.segment));
        all.filter_map(|segment| segment.meta.storage.clone())
            .collect()
    }

    /// The segments to rewrite next. Removals and merges take turns, so neither can starve the other.
    fn due(&self, storage: Option<&Path>) -> Vec<Live> {
        let mut segments = self.segments();
        segments.retain(|live| !is_damaged(live));
        let mut small = segments.clone();
        small.sort_by_key(|live| live.segment.bytes());
        let bytes: Vec<_> = small.iter().map(|live| live.segment.bytes()).collect();
        small.truncate(self.sizes.merged(&bytes));

        // A rewritten segment goes to the end of the list, so the first one has waited longest.
        for live in &segments {
            if small.iter().any(|other| is_same(live, other)) {
                return small;
            }
            if !live.hidden.is_empty() || self.lacks_lists(live) {
                return vec![live.clone()];
            }
        }
        let is_misplaced = |live: &Live| live.segment.meta.storage.as_deref() != storage;
        segments.into_iter().filter(is_misplaced).take(1).collect()
    }

    fn lacks_lists(&self, live: &Live) -> bool {
        !live.segment.has_lists() && live.segment.passages() >= self.sizes.clustered
    }

    /// Like a tenant's texts, a segment waits at home while its storage is unusable. Moving it reports why.
    fn write(&self, draft: &Draft, storage: Option<&Path>) -> io::Result<Arc<Segment>> {
        match self.write_to(draft, storage) {
            Err(_) if storage.is_some() => self.write_to(draft, None),
            written => written,
        }
    }

    fn write_to(&self, draft: &Draft, storage: Option<&Path>) -> io::Result<Arc<Segment>> {
        let meta = Meta {
            storage: storage.map(Path::to_owned),
            ..draft.meta.clone()
        };
        let segment = Segment::new(meta, &self.home, &self.cache);
        folder::write_segment(&segment.file.path, &segment.meta.key, &draft.content)?;
        Ok(Arc::new(segment))
    }

    pub(crate) fn segments(&self) -> Vec<Live> {
        self.view().segments.clone()
    }

    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().expect("no panic while the view is held")
    }

    fn editing(&self) -> MutexGuard<'_, ()> {
        self.editing.lock().expect("no panic during an edit")
    }
}

impl View {
    fn replace(&mut self, inputs: Vec<Live>, output: Option<Arc<Segment>>) {
        let is_listed = |input| self.segments.iter().any(|live| is_same(live, input));
        if !inputs.iter().all(is_listed) {
            // One was dropped as damaged, and its documents are being added again.
            if let Some(segment) = output {
                self.retire(segment, true);
            }
            return;
        }
        let mut hidden_since = BTreeSet::<u128>::new();
        for input in inputs {
            for now in self.segments.extract_if(.., |live| is_same(live, &input)) {
                hidden_since.extend(now.hidden.difference(&input.hidden));
            }
            self.retire(input.segment, !input.hidden.is_empty());
        }
        let hidden = Arc::new(hidden_since);
        self.segments
            .extend(output.map(|segment| Live { segment, hidden }));
    }

    fn retire(&mut self, segment: Arc<Segment>, has_removed: bool) {
        self.version += 1;
        self.retired.push(Retired {
            segment,
            since: self.version,
            has_removed,
        });
        // Its documents may have come from the earlier ones.
        for earlier in &mut self.retired {
            earlier.has_removed |= has_removed;
        }
    }
}

fn is_damaged(live: &Live) -> bool {
    live.segment.file.is_damaged()
}

fn is_same(a: &Live, b: &Live) -> bool {
    Arc::ptr_eq(&a.segment, &b.segment)
}
