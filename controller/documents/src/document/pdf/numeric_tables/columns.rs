//! Finds the columns of a table from its rows of numbers.

use std::collections::BTreeSet;
use std::ops::Range;

use super::super::cell_value::PdfCellValueKind;
use super::line::{PositionedWord, TableCandidateLine, TableCellCandidate};

/// The columns of a table, from left to right. There are at least two.
pub(super) struct NumericTableColumns(Vec<NumericTableColumn>);

struct NumericTableColumn {
    x_range: Range<f64>,
    /// The lines that fill it.
    lines: BTreeSet<usize>,
    has_numbers: bool,
}

impl NumericTableColumns {
    pub fn from_body(body: &[TableCandidateLine<'_>]) -> Option<Self> {
        let mut chunks = Vec::new();
        for (index, line) in body.iter().enumerate().filter(|(_, line)| line.is_data) {
            chunks.extend(line.chunks.iter().map(|chunk| (index, chunk)));
        }
        // Narrow chunks come first, so that a wide one cannot hide the gap between two columns.
        chunks.sort_by(|(_, a), (_, b)| (a.x1 - a.x0).total_cmp(&(b.x1 - b.x0)));
        let mut columns = Self(Vec::new());
        for (line, chunk) in chunks {
            columns.add_chunk(line, chunk);
        }
        // Indented labels need not overlap each other.
        while let [first, second, ..] = &columns.0[..]
            && !first.has_numbers
            && !second.has_numbers
            && first.lines.is_disjoint(&second.lines)
        {
            columns.merge(0..2);
        }
        (columns.len() > 1).then_some(columns)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn ranges(&self) -> Vec<Range<f64>> {
        self.0.iter().map(|column| column.x_range.clone()).collect()
    }

    pub fn has_numbers(&self, index: usize) -> bool {
        self.0[index].has_numbers
    }

    /// Whether a chunk begins in the first column, or near it.
    pub fn is_label(&self, chunk: &TableCellCandidate<'_>) -> bool {
        let first = &self.0[0].x_range;
        let second = &self.0[1].x_range;
        chunk.x0 < first.end || chunk.middle() < first.end.midpoint(second.start)
    }

    /// The columns that an x range overlaps. If there are none, the result is empty, and lies between its neighbours.
    pub fn overlapping(&self, x_range: &Range<f64>) -> Range<usize> {
        let start = self
            .0
            .partition_point(|column| column.x_range.end <= x_range.start);
        let count = self.0[start..].partition_point(|column| column.x_range.start < x_range.end);
        start..start + count
    }

    /// The column that a chunk overlaps most, or misses least.
    pub fn nearest(&self, chunk: &TableCellCandidate<'_>) -> usize {
        self.nearest_to(&chunk.x_range())
    }

    /// Cuts a chunk wherever its words lie in different columns.
    pub fn split<'a>(&self, chunk: &TableCellCandidate<'a>) -> Vec<TableCellCandidate<'a>> {
        let column = |word: &PositionedWord<'_>| self.nearest_to(&(word.x0..word.x1));
        chunk.split(|left, right| column(left) != column(right))
    }

    /// Fits the columns to the headers right above them. A header at the left of a wide column may miss the values at
    /// its right, and a column may have a header but no values.
    pub fn fit_to_headers(&mut self, headers: &[&TableCellCandidate<'_>]) {
        let has_header = |column: &NumericTableColumn| {
            headers
                .iter()
                .any(|header| header.overlaps(&column.x_range))
        };
        for header in headers {
            let mut overlapped = self.overlapping(&header.x_range());
            if overlapped.is_empty() {
                let neighbours =
                    overlapped.start.saturating_sub(1)..self.len().min(overlapped.start + 1);
                // The header of an empty column must not reach across another header.
                let is_free = |index: &usize| {
                    let x_range = &self.0[*index].x_range;
                    let reach = x_range.start.min(header.x1)..x_range.end.max(header.x0);
                    !headers.iter().any(|other| other.overlaps(&reach))
                };
                let mut unnamed = neighbours.filter(is_free);
                let index = match (unnamed.next(), unnamed.next()) {
                    (Some(0), Some(right)) => right,
                    (Some(_), Some(_)) => self.nearest(header),
                    (Some(only), None) => only,
                    (None, _) => {
                        self.0
                            .insert(overlapped.start, NumericTableColumn::new(header));
                        overlapped.start
                    }
                };
                overlapped = index..index + 1;
            }
            if let [column] = &mut self.0[overlapped] {
                column.widen(&header.x_range());
            }
        }
        // A dash in the middle of a column may miss the numbers at its right.
        for index in (1..self.len()).rev() {
            let left = &self.0[index - 1];
            let right = &self.0[index];
            if self.len() > 2
                && has_header(left) != has_header(right)
                && index > 1
                && left.lines.is_disjoint(&right.lines)
            {
                self.merge(index - 1..index + 1);
            }
        }
    }

    fn nearest_to(&self, x_range: &Range<f64>) -> usize {
        let overlapped = self.overlapping(x_range);
        let overlap = |index: &usize| {
            let column = &self.0[*index].x_range;
            column.end.min(x_range.end) - column.start.max(x_range.start)
        };
        let candidates = overlapped.start.saturating_sub(1)..self.len().min(overlapped.end + 1);
        candidates
            .max_by(|a, b| overlap(a).total_cmp(&overlap(b)))
            .unwrap_or(0)
    }

    fn add_chunk(&mut self, line: usize, chunk: &TableCellCandidate<'_>) {
        let overlapped = self.overlapping(&chunk.x_range());
        let is_shared = |pair: &[NumericTableColumn]| !pair[0].lines.is_disjoint(&pair[1].lines);
        if overlapped.is_empty() {
            self.0
                .insert(overlapped.start, NumericTableColumn::new(chunk));
        } else if self.0[overlapped.clone()].windows(2).any(is_shared) {
            return;
        } else {
            self.merge(overlapped.clone());
        }
        let column = &mut self.0[overlapped.start];
        column.widen(&chunk.x_range());
        column.lines.insert(line);
        column.has_numbers |= chunk.kind == PdfCellValueKind::Number;
    }

    fn merge(&mut self, indices: Range<usize>) {
        let others: Vec<_> = self.0.drain(indices.start + 1..indices.end).collect();
        let column = &mut self.0[indices.start];
        for other in others {
            column.widen(&other.x_range);
            column.lines.extend(other.lines);
            column.has_numbers |= other.has_numbers;
        }
    }
}

impl NumericTableColumn {
    fn new(chunk: &TableCellCandidate<'_>) -> Self {
        Self {
            x_range: chunk.x_range(),
            lines: BTreeSet::new(),
            has_numbers: false,
        }
    }

    fn widen(&mut self, x_range: &Range<f64>) {
        self.x_range = self.x_range.start.min(x_range.start)..self.x_range.end.max(x_range.end);
    }
}
