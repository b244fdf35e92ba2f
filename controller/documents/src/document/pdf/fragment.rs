//! The part of a table that one page or one column holds, and the cells that go on in the next part.

use std::ops::Range;

use super::spans;
use super::value::Kind;
use crate::document::table::{Cell, Row, Table};
use crate::document::wrapped;

#[derive(Debug, Default)]
pub(super) struct Fragment {
    pub table: Table,
    /// The first column and the rows of each cell that is merged downwards.
    pub merged: Vec<(usize, Range<usize>)>,
    /// The columns in which the last row ends with a full line.
    pub full: Vec<usize>,
}

impl From<Table> for Fragment {
    fn from(table: Table) -> Self {
        Self {
            table,
            ..Self::default()
        }
    }
}

impl Fragment {
    pub fn width(&self) -> usize {
        let cells = self.table.rows.iter().flat_map(|row| &row.cells);
        cells.map(|cell| cell.columns.end).max().unwrap_or(0)
    }

    /// Completes the cells that the break between this part and the next has cut.
    pub fn mend(&mut self, next: &mut Self) {
        let pairs = self.table.rows.iter().zip(&next.table.rows);
        let is_same = |(one, other): &(&Row, &Row)| {
            one.cells
                .iter()
                .map(|cell| &cell.text)
                .eq(other.cells.iter().map(|cell| &cell.text))
        };
        let top = pairs.take_while(is_same).count();
        let Some(bottom) = self
            .table
            .rows
            .len()
            .checked_sub(1)
            .filter(|bottom| *bottom >= top)
        else {
            return;
        };
        if top == next.table.rows.len() {
            return;
        }
        self.join_row(next, top);

        for column in 0..self.width() {
            let (above, below) = (self.rows_of(column, bottom), next.rows_of(column, top));
            // In a column with gaps, an empty cell may be just that.
            let has_gaps = self.has_gap(column, top..above.start)
                || next.has_gap(column, below.end..next.table.rows.len());
            if above.len().max(below.len()) < 2 || has_gaps {
                continue;
            }
            match (self.text(bottom, column), next.text(top, column)) {
                (Some(text), Some("")) => next.fill(column, below, text),
                (Some(""), Some(text)) => self.fill(column, above, text),
                _ => {}
            }
        }
    }

    /// Moves the rest of a cut row back to its start. It has no label, and words only below full lines.
    fn join_row(&mut self, next: &mut Self, top: usize) {
        let (Some(start), Some(rest)) = (self.table.rows.last_mut(), next.table.rows.get_mut(top))
        else {
            return;
        };
        let filled = || rest.cells.iter().filter(|cell| !cell.text.is_empty());
        let is_lost = |column| rest.at(column).is_some_and(|cell| cell.text.is_empty());
        let ends_number = |end: &Cell| {
            let above = start.at(end.columns.start);
            above.is_some_and(|above| wrapped::join(&[&above.text, &end.text]).is_some())
        };
        let is_rest = (is_lost(0)
            || start
                .cells
                .iter()
                .any(|cell| Kind::of(&cell.text).has_digits() && is_lost(cell.columns.start)))
            && 2 * filled().count() <= rest.cells.len() + 1
            && filled().all(|cell| {
                self.full.contains(&cell.columns.start)
                    && (Kind::of(&cell.text) != Kind::Number || ends_number(cell))
            });
        if !is_rest || filled().next().is_none() {
            return;
        }
        // Both pages get the whole row, so that either can be cited.
        for cell in &mut start.cells {
            if let Some(end) = rest
                .at(cell.columns.start)
                .filter(|end| !end.text.is_empty())
            {
                spans::append(&mut cell.text, &end.text);
            }
        }
        rest.clone_from(start);
    }

    fn rows_of(&self, column: usize, row: usize) -> Range<usize> {
        let mut merged = self.merged.iter();
        let found = merged.find(|(first, rows)| *first == column && rows.contains(&row));
        found.map_or(row..row + 1, |(_, rows)| rows.clone())
    }

    fn has_gap(&self, column: usize, mut rows: Range<usize>) -> bool {
        rows.any(|row| self.text(row, column) == Some(""))
    }

    fn text(&self, row: usize, column: usize) -> Option<&str> {
        let cell = self.table.rows[row].at(column)?;
        (cell.columns.start == column).then_some(&cell.text)
    }

    fn fill(&mut self, column: usize, rows: Range<usize>, text: &str) {
        let cells = self.table.rows[rows]
            .iter_mut()
            .flat_map(|row| &mut row.cells);
        for cell in cells.filter(|cell| cell.columns.start == column) {
            text.clone_into(&mut cell.text);
        }
    }
}
