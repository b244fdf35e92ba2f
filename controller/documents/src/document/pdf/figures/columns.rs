//! Finds the columns of a table from its rows of numbers.

use std::collections::BTreeSet;
use std::ops::Range;

use super::super::value::Kind;
use super::line::{Chunk, Line, Word};

/// From left to right. There are at least two.
pub(super) struct Columns(Vec<Column>);

struct Column {
    place: Range<f64>,
    /// The lines that fill it.
    lines: BTreeSet<usize>,
    has_numbers: bool,
}

impl Columns {
    pub fn of(body: &[Line<'_>]) -> Option<Self> {
        let mut chunks = Vec::new();
        for (index, line) in body.iter().enumerate().filter(|(_, line)| line.is_data) {
            chunks.extend(line.chunks.iter().map(|chunk| (index, chunk)));
        }
        // Narrow chunks come first, so that a wide one cannot hide the gap between two columns.
        chunks.sort_by(|(_, a), (_, b)| (a.x1 - a.x0).total_cmp(&(b.x1 - b.x0)));
        let mut columns = Self(Vec::new());
        for (line, chunk) in chunks {
            columns.add(line, chunk);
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
        self.0.iter().map(|column| column.place.clone()).collect()
    }

    pub fn has_numbers(&self, index: usize) -> bool {
        self.0[index].has_numbers
    }

    /// Whether a chunk begins in the first column, or near it.
    pub fn is_label(&self, chunk: &Chunk<'_>) -> bool {
        let (first, second) = (&self.0[0].place, &self.0[1].place);
        chunk.x0 < first.end || chunk.middle() < first.end.midpoint(second.start)
    }

    /// The columns that a place overlaps. If there are none, the range is empty, and lies between its
    /// neighbours.
    pub fn under(&self, place: &Range<f64>) -> Range<usize> {
        let start = self
            .0
            .partition_point(|column| column.place.end <= place.start);
        let count = self.0[start..].partition_point(|column| column.place.start < place.end);
        start..start + count
    }

    /// The column that a chunk overlaps most, or misses least.
    pub fn nearest(&self, chunk: &Chunk<'_>) -> usize {
        self.nearest_to(&chunk.range())
    }

    /// Cuts a chunk wherever its words lie in different columns.
    pub fn split<'a>(&self, chunk: &Chunk<'a>) -> Vec<Chunk<'a>> {
        let column = |word: &Word<'_>| self.nearest_to(&(word.x0..word.x1));
        chunk.split(|left, right| column(left) != column(right))
    }

    /// Fits the columns to the names right above them. A name at the left of a wide column may miss the
    /// values at its right, and a column may have a name but no values.
    pub fn fit(&mut self, names: &[&Chunk<'_>]) {
        let is_named = |column: &Column| names.iter().any(|name| name.overlaps(&column.place));
        for name in names {
            let mut under = self.under(&name.range());
            if under.is_empty() {
                let neighbours = under.start.saturating_sub(1)..self.len().min(under.start + 1);
                // The name of an empty column must not reach across another name.
                let is_free = |index: &usize| {
                    let place = &self.0[*index].place;
                    let reach = place.start.min(name.x1)..place.end.max(name.x0);
                    !names.iter().any(|other| other.overlaps(&reach))
                };
                let mut unnamed = neighbours.filter(is_free);
                let index = match (unnamed.next(), unnamed.next()) {
                    (Some(0), Some(right)) => right,
                    (Some(_), Some(_)) => self.nearest(name),
                    (Some(only), None) => only,
                    (None, _) => {
                        self.0.insert(under.start, Column::new(name));
                        under.start
                    }
                };
                under = index..index + 1;
            }
            if let [column] = &mut self.0[under] {
                column.widen(&name.range());
            }
        }
        // A dash in the middle of a column may miss the numbers at its right.
        for index in (1..self.len()).rev() {
            let (left, right) = (&self.0[index - 1], &self.0[index]);
            if self.len() > 2
                && is_named(left) != is_named(right)
                && index > 1
                && left.lines.is_disjoint(&right.lines)
            {
                self.merge(index - 1..index + 1);
            }
        }
    }

    fn nearest_to(&self, place: &Range<f64>) -> usize {
        let under = self.under(place);
        let overlap = |index: &usize| {
            let column = &self.0[*index].place;
            column.end.min(place.end) - column.start.max(place.start)
        };
        let candidates = under.start.saturating_sub(1)..self.len().min(under.end + 1);
        candidates
            .max_by(|a, b| overlap(a).total_cmp(&overlap(b)))
            .unwrap_or(0)
    }

    fn add(&mut self, line: usize, chunk: &Chunk<'_>) {
        let under = self.under(&chunk.range());
        let is_shared = |pair: &[Column]| !pair[0].lines.is_disjoint(&pair[1].lines);
        if under.is_empty() {
            self.0.insert(under.start, Column::new(chunk));
        } else if self.0[under.clone()].windows(2).any(is_shared) {
            return;
        } else {
            self.merge(under.clone());
        }
        let column = &mut self.0[under.start];
        column.widen(&chunk.range());
        column.lines.insert(line);
        column.has_numbers |= chunk.kind == Kind::Number;
    }

    fn merge(&mut self, indices: Range<usize>) {
        let others: Vec<_> = self.0.drain(indices.start + 1..indices.end).collect();
        let column = &mut self.0[indices.start];
        for other in others {
            column.widen(&other.place);
            column.lines.extend(other.lines);
            column.has_numbers |= other.has_numbers;
        }
    }
}

impl Column {
    fn new(chunk: &Chunk<'_>) -> Self {
        Self {
            place: chunk.range(),
            lines: BTreeSet::new(),
            has_numbers: false,
        }
    }

    fn widen(&mut self, place: &Range<f64>) {
        self.place = self.place.start.min(place.start)..self.place.end.max(place.end);
    }
}
