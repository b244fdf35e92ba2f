//! The passages of a segment that a search may return, and the best ones that it has seen.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::document::Entry;
use crate::filter::{Filter, filled};
use crate::segment::{Live, Segment};

/// A segment without hidden documents, and without those that the filter excludes.
pub struct Scope<'a> {
    pub segment: &'a Segment,
    /// The allowed rows, in ascending order, and their number.
    pub runs: Vec<Range<u32>>,
    pub passages: usize,
    number: usize,
    documents: Arc<Box<[Entry]>>,
}

/// Identifies a passage. Places sort the same however documents are spread over segments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub document: u128,
    pub row: u32,
    pub segment: usize,
}

/// The passages with the highest scores so far, each with a value.
pub struct Best<T> {
    /// A lower score is not among them.
    pub least: f32,
    wanted: usize,
    scored: Vec<(f32, Place, T)>,
}

impl<'a> Scope<'a> {
    pub fn new(number: usize, live: &'a Live, filter: Option<&Filter>) -> io::Result<Self> {
        let Live { segment, hidden } = live;
        let documents = segment.documents()?;
        let mut runs: Vec<Range<u32>> = Vec::new();
        if filter.is_none() && hidden.is_empty() {
            runs.push(0..segment.passages() as u32);
        } else {
            let allowed = match filter {
                Some(filter) => segment.attributes()?.allowed(filter, documents.len()),
                None => filled(documents.len(), true),
            };
            for entry in allowed.ones().map(|number| &documents[number]) {
                if hidden.contains(&entry.id) {
                    continue;
                }
                match runs.last_mut() {
                    Some(last) if last.end == entry.rows.start => last.end = entry.rows.end,
                    _ => runs.push(entry.rows.clone()),
                }
            }
        }
        Ok(Self {
            segment,
            passages: runs.iter().map(|run| run.len()).sum(),
            runs,
            number,
            documents,
        })
    }

    pub fn allows(&self, row: u32) -> bool {
        let next = self.runs.partition_point(|run| run.end <= row);
        self.runs.get(next).is_some_and(|run| run.start <= row)
    }

    pub fn document(&self, row: u32) -> &Entry {
        &self.documents[self
            .documents
            .partition_point(|entry| entry.rows.end <= row)]
    }
}

impl<T> Best<T> {
    pub fn new(wanted: usize) -> Self {
        Self {
            least: f32::MIN,
            wanted,
            scored: Vec::new(),
        }
    }

    pub fn offer(&mut self, score: f32, scope: &Scope<'_>, row: u32, value: T) {
        if score < self.least {
            return;
        }
        let place = Place {
            document: scope.document(row).id,
            row,
            segment: scope.number,
        };
        self.scored.push((score, place, value));
        if self.scored.len() > self.wanted + self.wanted / 4 {
            self.trim();
            self.least = self.scored[self.wanted - 1].0;
        }
    }

    pub fn finish(mut self) -> Vec<(f32, Place, T)> {
        self.trim();
        self.scored
    }

    fn trim(&mut self) {
        self.scored
            .sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
        self.scored.truncate(self.wanted);
    }
}
