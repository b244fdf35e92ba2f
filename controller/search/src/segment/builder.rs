//! Makes the content of a segment in memory, from new documents or from other segments.

use std::io;
use std::sync::Arc;

use izar_common::seal::DataKey;

use super::{IndexSegment, SegmentMetadata, SegmentWithDeletions};
use crate::document::{IndexDocument, SegmentDocumentEntry};
use crate::file::append_section;
use crate::filter::AttributeIndex;
use crate::keywords::{self, TantivyFileLayout};
use crate::kmeans::{self, IvfLists};
use crate::params::IndexParams;
use crate::vectors::{VECTOR_RECORD_HEADER_BYTES, VectorRecord, VectorRecordSlice};

/// A segment that is not on disk yet.
pub struct UnwrittenSegment {
    pub meta: SegmentMetadata,
    pub content: Vec<u8>,
}

#[derive(Default)]
struct SegmentBuilder {
    /// The keyword index, then the rows so far.
    content: Vec<u8>,
    keyword_layout: TantivyFileLayout,
    record_bytes: usize,
    row_count: u32,
    documents: Vec<SegmentDocumentEntry>,
    attributes: AttributeIndex,
}

impl UnwrittenSegment {
    /// Takes at least one document, each with passages. It makes no lists, because a search may be waiting.
    pub fn new(documents: &[IndexDocument]) -> io::Result<Self> {
        let dimensions = documents[0].vectors.len() / documents[0].passages.len();
        let mut builder = SegmentBuilder::default();
        builder.record_bytes = VECTOR_RECORD_HEADER_BYTES + dimensions;
        builder.keyword_layout = keywords::write::build(documents, &mut builder.content)?;
        for (number, document) in documents.iter().enumerate() {
            if dimensions == 0 || document.vectors.len() != dimensions * document.passages.len() {
                return Err(dimension_mismatch());
            }
            let first_row = builder.row_count;
            for (passage, vector) in document
                .passages
                .iter()
                .zip(document.vectors.chunks(dimensions))
            {
                VectorRecord::write(
                    builder.row_count,
                    &passage.span,
                    vector,
                    &mut builder.content,
                );
                builder.row_count += 1;
            }
            builder.attributes.add(number, &document.attributes);
            builder.documents.push(SegmentDocumentEntry {
                id: document.id,
                source: document.source,
                rows: first_row..builder.row_count,
                is_verbatim: document.is_verbatim,
            });
        }
        builder.finish(&[])
    }

    /// Joins segments. Nothing of their hidden documents remains, not even a share in a centroid.
    /// Returns `None` if all are hidden.
    pub fn merge(
        inputs: &[SegmentWithDeletions],
        params: &IndexParams,
    ) -> io::Result<Option<Self>> {
        let mut kept_rows = Vec::new();
        for SegmentWithDeletions { segment, hidden } in inputs {
            let documents = segment.documents()?;
            let visible = documents.iter().filter(|entry| !hidden.contains(&entry.id));
            let rows: Vec<u32> = visible.flat_map(|entry| entry.rows.clone()).collect();
            if !rows.is_empty() {
                kept_rows.push((&segment.keyword_index, rows));
            }
        }
        if kept_rows.is_empty() {
            return Ok(None);
        }

        let mut builder = SegmentBuilder::default();
        // Growing would copy the content, and so double the memory. Pages that are never written take none.
        let bytes: usize = inputs
            .iter()
            .map(|input| input.segment.merged_bytes())
            .sum();
        builder.content.reserve(bytes + bytes / 8);
        builder.record_bytes = inputs[0].segment.meta.record_bytes;
        builder.keyword_layout = keywords::write::merge(&kept_rows, &mut builder.content)?;
        for input in inputs {
            builder.append_segment(input)?;
        }
        let lists = match inputs {
            _ if (builder.row_count as usize) < params.min_clustered_passages => IvfLists::new(),
            [only] if only.segment.has_lists() => remaining_lists(&only.segment, &kept_rows[0].1)?,
            _ => kmeans::build_lists(builder.records(), params.mean_list_length)?,
        };
        builder.finish(&lists).map(Some)
    }
}

impl SegmentBuilder {
    fn append_segment(
        &mut self,
        SegmentWithDeletions { segment, hidden }: &SegmentWithDeletions,
    ) -> io::Result<()> {
        if segment.meta.record_bytes != self.record_bytes {
            return Err(dimension_mismatch());
        }
        let bytes = segment.file.read_uncached(segment.meta.rows.clone())?;
        let mut new_numbers = Vec::new();
        for entry in segment.documents()?.iter() {
            if hidden.contains(&entry.id) {
                new_numbers.push(None);
                continue;
            }
            new_numbers.push(Some(self.documents.len()));
            let first_row = self.row_count;
            for row in entry.rows.clone() {
                segment
                    .records(&bytes)
                    .get(row)
                    .write_renumbered(self.row_count, &mut self.content);
                self.row_count += 1;
            }
            self.documents.push(SegmentDocumentEntry {
                rows: first_row..self.row_count,
                ..*entry
            });
        }
        self.attributes.merge(&*segment.attributes()?, &new_numbers);
        Ok(())
    }

    fn records(&self) -> VectorRecordSlice<'_> {
        let start = self.content.len() - self.row_count as usize * self.record_bytes;
        VectorRecordSlice {
            bytes: &self.content[start..],
            record_bytes: self.record_bytes,
        }
    }

    fn finish(mut self, lists: &[Vec<u32>]) -> io::Result<UnwrittenSegment> {
        let rows = self.content.len() - self.records().bytes.len()..self.content.len();
        let centroids = match lists {
            [] => Vec::new(),
            _ => kmeans::compute_centroids(self.records(), lists)?.to_bytes(),
        };
        let mut content = self.content;
        for row in lists.iter().flatten() {
            let start = rows.start + *row as usize * self.record_bytes;
            content.extend_from_within(start..start + self.record_bytes);
        }
        let mut documents = Vec::new();
        for entry in &self.documents {
            entry.write(&mut documents);
        }
        self.attributes.sort();

        let ids = || self.documents.iter().map(|entry| entry.id);
        let meta = SegmentMetadata {
            id: rand::random(),
            key: DataKey::generate(),
            storage: None,
            ids: ids().min().unwrap_or(0)..=ids().max().unwrap_or(0),
            has_verbatim: self.documents.iter().any(|entry| entry.is_verbatim),
            has_folded: self.documents.iter().any(|entry| !entry.is_verbatim),
            record_bytes: self.record_bytes,
            words: Arc::new(self.keyword_layout),
            lists: rows.end..content.len(),
            rows,
            centroids: append_section(&mut content, &centroids),
            documents: append_section(&mut content, &documents),
            attributes: append_section(&mut content, &serde_json::to_vec(&self.attributes)?),
        };
        Ok(UnwrittenSegment { meta, content })
    }
}

/// A segment's lists with only the `kept_rows`, under their new numbers. So a removal needs no clustering.
fn remaining_lists(segment: &IndexSegment, kept_rows: &[u32]) -> io::Result<IvfLists> {
    let bytes = segment.file.read_uncached(segment.meta.lists.clone())?;
    let renumber = |index| {
        let row = segment.records(&bytes).get(index).number();
        Some(kept_rows.binary_search(&row).ok()? as u32)
    };
    let centroids = segment.centroids()?;
    let spans = centroids.records().iter().map(VectorRecord::span);
    let mut lists: IvfLists = spans
        .map(|span| span.filter_map(renumber).collect())
        .collect();
    lists.retain(|list| !list.is_empty());
    Ok(lists)
}

fn dimension_mismatch() -> io::Error {
    io::Error::other("the stored vectors differ in length")
}
