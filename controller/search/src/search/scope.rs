//! The passages of a segment that a search may return, and the best ones that it has seen.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::document::SegmentDocumentEntry;
use crate::filter::{Filter, uniform_bitset};
use crate::segment::{IndexSegment, SegmentWithDeletions};

/// A segment without hidden documents, and without those that the filter excludes.
pub struct FilteredSegment<'a> {
    pub segment: &'a IndexSegment,
    /// The allowed rows, in ascending order, and their number.
    pub row_ranges: Vec<Range<u32>>,
    pub passage_count: usize,
    segment_number: usize,
    documents: Arc<Box<[SegmentDocumentEntry]>>,
}

/// Identifies a passage. The ids sort the same however documents are spread over segments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentPassageId {
    pub document: u128,
    pub row: u32,
    pub segment: usize,
}

/// The passages with the highest scores so far, each with a value.
pub struct TopKPassages<T> {
    /// A lower score is not among them.
    pub min_score: f32,
    top_k: usize,
    scored: Vec<ScoredPassage<T>>,
}

pub struct ScoredPassage<T> {
    pub score: f32,
    pub id: SegmentPassageId,
    pub value: T,
}

impl<'a> FilteredSegment<'a> {
    pub fn new(
        segment_number: usize,
        live: &'a SegmentWithDeletions,
        filter: Option<&Filter>,
    ) -> io::Result<Self> {
        let SegmentWithDeletions { segment, hidden } = live;
        let documents = segment.documents()?;
        let mut row_ranges: Vec<Range<u32>> = Vec::new();
        if filter.is_none() && hidden.is_empty() {
            row_ranges.push(0..segment.passage_count() as u32);
        } else {
            let allowed = match filter {
                Some(filter) => segment
                    .attributes()?
                    .matching_documents(filter, documents.len()),
                None => uniform_bitset(documents.len(), true),
            };
            for entry in allowed.ones().map(|number| &documents[number]) {
                if hidden.contains(&entry.id) {
                    continue;
                }
                match row_ranges.last_mut() {
                    Some(last) if last.end == entry.rows.start => last.end = entry.rows.end,
                    _ => row_ranges.push(entry.rows.clone()),
                }
            }
        }
        Ok(Self {
            segment,
            passage_count: row_ranges.iter().map(|run| run.len()).sum(),
            row_ranges,
            segment_number,
            documents,
        })
    }

    pub fn allows(&self, row: u32) -> bool {
        let next = self.row_ranges.partition_point(|run| run.end <= row);
        self.row_ranges
            .get(next)
            .is_some_and(|run| run.start <= row)
    }

    pub fn document_of_row(&self, row: u32) -> &SegmentDocumentEntry {
        &self.documents[self
            .documents
            .partition_point(|entry| entry.rows.end <= row)]
    }
}

impl<T> TopKPassages<T> {
    pub fn new(top_k: usize) -> Self {
        Self {
            min_score: f32::MIN,
            top_k,
            scored: Vec::new(),
        }
    }

    pub fn offer(&mut self, score: f32, scope: &FilteredSegment<'_>, row: u32, value: T) {
        if score < self.min_score {
            return;
        }
        let id = SegmentPassageId {
            document: scope.document_of_row(row).id,
            row,
            segment: scope.segment_number,
        };
        self.scored.push(ScoredPassage { score, id, value });
        if self.scored.len() > self.top_k + self.top_k / 4 {
            self.trim();
            self.min_score = self.scored[self.top_k - 1].score;
        }
    }

    pub fn finish(mut self) -> Vec<ScoredPassage<T>> {
        self.trim();
        self.scored
    }

    fn trim(&mut self) {
        self.scored
            .sort_by(|a, b| b.score.total_cmp(&a.score).then(a.id.cmp(&b.id)));
        self.scored.truncate(self.top_k);
    }
}
