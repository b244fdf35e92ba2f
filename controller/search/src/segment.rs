//! A part of an index: some documents in one sealed file, which is read piece by piece.
//!
//! ```text
//! words | rows | lists | centroids | documents | attributes
//! ```
//! The rows are the vectors in the order of their documents, for exact and for filtered searches. A large segment has
//! them a second time, sorted into IVF lists.

pub mod builder;

use std::collections::BTreeSet;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use izar_common::seal::DataKey;
use serde::{Deserialize, Serialize};

use crate::cache::SegmentCache;
use crate::centroids::CentroidGraph;
use crate::document::SegmentDocumentEntry;
use crate::file::SegmentFile;
use crate::filter::AttributeIndex;
use crate::folder;
use crate::keywords::{KeywordIndex, TantivyFileLayout};
use crate::vectors::{VectorRecord, VectorRecordSlice};

/// Rows that are read and cached together.
const PASSAGE_ROWS_PER_CACHE_PAGE: u32 = 64;

/// A passage counts at least this much towards a segment's size, which limits the time for clustering.
const MIN_COUNTED_PASSAGE_BYTES: usize = 1024;

/// Parsed attributes take up to this many times the memory of their JSON.
const ATTRIBUTE_MEMORY_FACTOR: usize = 3;

pub struct IndexSegment {
    pub meta: SegmentMetadata,
    pub file: Arc<SegmentFile>,
    pub keyword_index: KeywordIndex,
}

/// What the manifest says about a segment.
#[derive(Clone, Serialize, Deserialize)]
pub struct SegmentMetadata {
    pub id: u128,
    pub key: DataKey,
    /// Its folder, unless that is the manifest's.
    pub storage: Option<PathBuf>,
    /// The lowest and the highest id of its documents.
    pub ids: RangeInclusive<u128>,
    pub has_verbatim: bool,
    pub has_folded: bool,
    pub record_bytes: usize,
    pub words: Arc<TantivyFileLayout>,
    pub rows: Range<usize>,
    pub lists: Range<usize>,
    pub centroids: Range<usize>,
    pub documents: Range<usize>,
    pub attributes: Range<usize>,
}

/// A segment without its removed documents. Cheap to clone.
#[derive(Clone)]
pub struct SegmentWithDeletions {
    pub segment: Arc<IndexSegment>,
    pub hidden: Arc<BTreeSet<u128>>,
}

impl IndexSegment {
    /// Does not touch the disk.
    pub fn new(meta: SegmentMetadata, index_dir: &Path, cache: &SegmentCache) -> Self {
        let path = folder::segment_path(meta.storage.as_deref().unwrap_or(index_dir), meta.id);
        let file = Arc::new(SegmentFile::new(
            meta.id,
            path,
            meta.key.clone(),
            cache.clone(),
        ));
        let keyword_index = KeywordIndex::new(file.clone(), meta.words.clone());
        Self {
            meta,
            file,
            keyword_index,
        }
    }

    pub fn passage_count(&self) -> usize {
        self.meta.rows.len() / self.meta.record_bytes
    }

    pub fn has_lists(&self) -> bool {
        !self.meta.lists.is_empty()
    }

    /// The bytes that this segment adds to a merged segment, which has lists.
    pub fn merged_bytes(&self) -> usize {
        let bytes = self.meta.attributes.end - self.meta.lists.len() + self.meta.rows.len();
        bytes.max(self.passage_count() * MIN_COUNTED_PASSAGE_BYTES)
    }

    /// Its documents, in the order of their rows.
    pub fn documents(&self) -> io::Result<Arc<Box<[SegmentDocumentEntry]>>> {
        self.file.get_or_load(&self.meta.documents, || {
            let bytes = self.file.read_uncached(self.meta.documents.clone())?;
            let mut rest = &bytes[..];
            let entries: Box<[_]> =
                std::iter::from_fn(|| SegmentDocumentEntry::read(&mut rest)).collect();
            let memory = size_of_val(&*entries);
            Ok((entries, memory))
        })
    }

    pub fn attributes(&self) -> io::Result<Arc<AttributeIndex>> {
        self.file.get_or_load(&self.meta.attributes, || {
            let json = self.file.read_uncached(self.meta.attributes.clone())?;
            Ok((
                serde_json::from_slice(&json)?,
                ATTRIBUTE_MEMORY_FACTOR * json.len(),
            ))
        })
    }

    pub fn centroids(&self) -> io::Result<Arc<CentroidGraph>> {
        self.file.get_or_load(&self.meta.centroids, || {
            let bytes = self.file.read_uncached(self.meta.centroids.clone())?;
            let memory = bytes.len();
            Ok((
                CentroidGraph::from_bytes(bytes, self.meta.record_bytes)?,
                memory,
            ))
        })
    }

    /// The records of the list with this span.
    pub fn read_list(&self, span: Range<u32>) -> io::Result<Arc<[u8]>> {
        self.file
            .read_cached(self.byte_range(&self.meta.lists, span))
    }

    pub fn visit_rows(
        &self,
        rows: Range<u32>,
        mut visit: impl FnMut(VectorRecord<'_>),
    ) -> io::Result<()> {
        for page in
            rows.start / PASSAGE_ROWS_PER_CACHE_PAGE..rows.end.div_ceil(PASSAGE_ROWS_PER_CACHE_PAGE)
        {
            let first = page * PASSAGE_ROWS_PER_CACHE_PAGE;
            let bytes = self.file.read_cached(
                self.byte_range(&self.meta.rows, first..first + PASSAGE_ROWS_PER_CACHE_PAGE),
            )?;
            for row in rows.start.max(first)..rows.end.min(first + PASSAGE_ROWS_PER_CACHE_PAGE) {
                visit(self.records(&bytes).get(row - first));
            }
        }
        Ok(())
    }

    /// One record, without the rest of its page.
    pub fn read_row(&self, row: u32) -> io::Result<Arc<[u8]>> {
        self.file
            .read_cached(self.byte_range(&self.meta.rows, row..row + 1))
    }

    pub fn records<'a>(&self, bytes: &'a [u8]) -> VectorRecordSlice<'a> {
        let record_bytes = self.meta.record_bytes;
        VectorRecordSlice {
            bytes,
            record_bytes,
        }
    }

    fn byte_range(&self, section: &Range<usize>, records: Range<u32>) -> Range<usize> {
        let offset = |record: u32| section.start + record as usize * self.meta.record_bytes;
        offset(records.start)..offset(records.end).min(section.end)
    }
}

impl Drop for IndexSegment {
    fn drop(&mut self) {
        self.file.evict_from_cache();
    }
}

impl SegmentWithDeletions {
    /// The documents that are not hidden.
    pub fn visible_ids(&self) -> io::Result<Vec<u128>> {
        let documents = self.segment.documents()?;
        let ids = documents.iter().map(|entry| entry.id);
        Ok(ids.filter(|id| !self.hidden.contains(id)).collect())
    }

    /// The rows of the hidden documents, in ascending order.
    pub fn hidden_rows(&self) -> io::Result<Vec<Range<u32>>> {
        if self.hidden.is_empty() {
            return Ok(Vec::new());
        }
        let documents = self.segment.documents()?;
        let hidden = documents
            .iter()
            .filter(|entry| self.hidden.contains(&entry.id));
        Ok(hidden.map(|entry| entry.rows.clone()).collect())
    }

    /// The documents of `requested` that this segment has and does not hide.
    pub fn visible_among(&self, requested: &BTreeSet<u128>) -> io::Result<Vec<u128>> {
        // Ids grow with time, so most segments need not be read.
        if requested
            .range(self.segment.meta.ids.clone())
            .next()
            .is_none()
        {
            return Ok(Vec::new());
        }
        let mut ids = self.visible_ids()?;
        ids.retain(|id| requested.contains(id));
        Ok(ids)
    }
}
