//! Makes the content of a segment in memory, from new documents or from other segments.

use std::io;
use std::sync::Arc;

use izar_common::seal::DataKey;

use super::{Live, Meta, Segment};
use crate::cluster::{self, Lists};
use crate::document::{Document, Entry};
use crate::file::append;
use crate::filter::Attributes;
use crate::sizes::Sizes;
use crate::vectors::{HEADER_BYTES, Record, Records};
use crate::words::{self, Layout};

/// A segment that is not on disk yet.
pub struct Draft {
    pub meta: Meta,
    pub content: Vec<u8>,
}

#[derive(Default)]
struct Builder {
    /// The words, then the rows so far.
    content: Vec<u8>,
    words: Layout,
    record_bytes: usize,
    rows: u32,
    documents: Vec<Entry>,
    attributes: Attributes,
}

impl Draft {
    /// Takes at least one document, each with passages. It makes no lists, because a search may be waiting.
    pub fn new(documents: &[Document]) -> io::Result<Self> {
        let dimensions = documents[0].vectors.len() / documents[0].passages.len();
        let mut builder = Builder::default();
        builder.record_bytes = HEADER_BYTES + dimensions;
        builder.words = words::write::build(documents, &mut builder.content)?;
        for (number, document) in documents.iter().enumerate() {
            if dimensions == 0 || document.vectors.len() != dimensions * document.passages.len() {
                return Err(uneven());
            }
            let first = builder.rows;
            for (passage, vector) in document
                .passages
                .iter()
                .zip(document.vectors.chunks(dimensions))
            {
                Record::write(builder.rows, &passage.span, vector, &mut builder.content);
                builder.rows += 1;
            }
            builder.attributes.add(number, &document.attributes);
            builder.documents.push(Entry {
                id: document.id,
                source: document.source,
                rows: first..builder.rows,
                is_verbatim: document.is_verbatim,
            });
        }
        builder.finish(&[])
    }

    /// Joins segments. Nothing of their hidden documents remains, not even a share in a centroid.
    /// Returns `None` if all are hidden.
    pub fn merge(inputs: &[Live], sizes: &Sizes) -> io::Result<Option<Self>> {
        let mut kept = Vec::new();
        for Live { segment, hidden } in inputs {
            let documents = segment.documents()?;
            let shown = documents.iter().filter(|entry| !hidden.contains(&entry.id));
            let rows: Vec<u32> = shown.flat_map(|entry| entry.rows.clone()).collect();
            if !rows.is_empty() {
                kept.push((&segment.words, rows));
            }
        }
        if kept.is_empty() {
            return Ok(None);
        }

        let mut builder = Builder::default();
        // Growing would copy it, and so double the memory. Pages that are never written take none.
        let bytes: usize = inputs.iter().map(|input| input.segment.bytes()).sum();
        builder.content.reserve(bytes + bytes / 8);
        builder.record_bytes = inputs[0].segment.meta.record_bytes;
        builder.words = words::write::merge(&kept, &mut builder.content)?;
        for input in inputs {
            builder.copy(input)?;
        }
        let lists = match inputs {
            _ if (builder.rows as usize) < sizes.clustered => Lists::new(),
            [only] if only.segment.has_lists() => remaining_lists(&only.segment, &kept[0].1)?,
            _ => cluster::lists(builder.records(), sizes.list)?,
        };
        builder.finish(&lists).map(Some)
    }
}

impl Builder {
    fn copy(&mut self, Live { segment, hidden }: &Live) -> io::Result<()> {
        if segment.meta.record_bytes != self.record_bytes {
            return Err(uneven());
        }
        let bytes = segment.file.read(segment.meta.rows.clone())?;
        let mut numbers = Vec::new();
        for entry in segment.documents()?.iter() {
            if hidden.contains(&entry.id) {
                numbers.push(None);
                continue;
            }
            numbers.push(Some(self.documents.len()));
            let first = self.rows;
            for row in entry.rows.clone() {
                segment
                    .records(&bytes)
                    .get(row)
                    .write_as(self.rows, &mut self.content);
                self.rows += 1;
            }
            self.documents.push(Entry {
                rows: first..self.rows,
                ..*entry
            });
        }
        self.attributes.merge(&*segment.attributes()?, &numbers);
        Ok(())
    }

    fn records(&self) -> Records<'_> {
        let start = self.content.len() - self.rows as usize * self.record_bytes;
        Records {
            bytes: &self.content[start..],
            size: self.record_bytes,
        }
    }

    fn finish(mut self, lists: &[Vec<u32>]) -> io::Result<Draft> {
        let rows = self.content.len() - self.records().bytes.len()..self.content.len();
        let centroids = match lists {
            [] => Vec::new(),
            _ => cluster::centroids(self.records(), lists)?.to_bytes(),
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
        let meta = Meta {
            id: rand::random(),
            key: DataKey::generate(),
            storage: None,
            ids: ids().min().unwrap_or(0)..=ids().max().unwrap_or(0),
            has_verbatim: self.documents.iter().any(|entry| entry.is_verbatim),
            has_folded: self.documents.iter().any(|entry| !entry.is_verbatim),
            record_bytes: self.record_bytes,
            words: Arc::new(self.words),
            lists: rows.end..content.len(),
            rows,
            centroids: append(&mut content, &centroids),
            documents: append(&mut content, &documents),
            attributes: append(&mut content, &serde_json::to_vec(&self.attributes)?),
        };
        Ok(Draft { meta, content })
    }
}

/// A segment's lists with only the `kept` rows, under their new numbers. It spares a removal the clustering.
fn remaining_lists(segment: &Segment, kept: &[u32]) -> io::Result<Lists> {
    let bytes = segment.file.read(segment.meta.lists.clone())?;
    let renumber = |index| {
        let row = segment.records(&bytes).get(index).number();
        Some(kept.binary_search(&row).ok()? as u32)
    };
    let centroids = segment.centroids()?;
    let spans = centroids.records().iter().map(Record::span);
    let mut lists: Lists = spans
        .map(|span| span.filter_map(renumber).collect())
        .collect();
    lists.retain(|list| !list.is_empty());
    Ok(lists)
}

fn uneven() -> io::Error {
    io::Error::other("the stored vectors differ in length")
}
