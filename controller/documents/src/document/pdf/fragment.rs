//! The part of a table that one page or one column holds, and the cells that continue in the next part.

use std::ops::Range;

use super::cell_value::PdfCellValueKind;
use super::spans;
use crate::document::table::{InMemoryTable, TableCell, TableRow};
use crate::document::wrapped_pii;

#[derive(Debug, Default)]
pub(super) struct TableFragment {
    pub table: InMemoryTable,
    pub row_spans: Vec<VerticallyMergedCell>,
    /// The columns in which the last row ends with a full line.
    pub full_columns: Vec<usize>,
}

/// A cell that is merged downwards.
#[derive(Debug)]
pub(super) struct VerticallyMergedCell {
    pub first_column: usize,
    pub rows: Range<usize>,
}

impl From<InMemoryTable> for TableFragment {
    fn from(table: InMemoryTable) -> Self {
        Self {
            table,
            ..Self::default()
        }
    }
}

impl TableFragment {
    pub fn column_count(&self) -> usize {
        let cells = self.table.rows.iter().flat_map(|row| &row.cells);
        cells.map(|cell| cell.columns.end).max().unwrap_or(0)
    }

    /// Completes the cells that the page or column break between this fragment and the next has cut.
    pub fn repair_split_cells(&mut self, next: &mut Self) {
        let pairs = self.table.rows.iter().zip(&next.table.rows);
        let is_same = |(one, other): &(&TableRow, &TableRow)| {
            one.cells
                .iter()
                .map(|cell| &cell.text)
                .eq(other.cells.iter().map(|cell| &cell.text))
        };
        let header_rows = pairs.take_while(is_same).count();
        let Some(bottom) = self
            .table
            .rows
            .len()
            .checked_sub(1)
            .filter(|bottom| *bottom >= header_rows)
        else {
            return;
        };
        if header_rows == next.table.rows.len() {
            return;
        }
        self.join_split_row(next, header_rows);

        for column in 0..self.column_count() {
            let above = self.row_span_at(column, bottom);
            let below = next.row_span_at(column, header_rows);
            // In a column with gaps, an empty cell may be just that.
            let has_gaps = self.has_empty_cell(column, header_rows..above.start)
                || next.has_empty_cell(column, below.end..next.table.rows.len());
            if above.len().max(below.len()) < 2 || has_gaps {
                continue;
            }
            match (
                self.cell_text(bottom, column),
                next.cell_text(header_rows, column),
            ) {
                (Some(text), Some("")) => next.fill(column, below, text),
                (Some(""), Some(text)) => self.fill(column, above, text),
                _ => {}
            }
        }
    }

    /// Joins the rest of a split row to its start. The rest has no label, and words only below full lines.
    fn join_split_row(&mut self, next: &mut Self, header_rows: usize) {
        let (Some(start), Some(rest)) = (
            self.table.rows.last_mut(),
            next.table.rows.get_mut(header_rows),
        ) else {
            return;
        };
        let filled = || rest.cells.iter().filter(|cell| !cell.text.is_empty());
        let is_empty_in_rest = |column| {
            rest.cell_at(column)
                .is_some_and(|cell| cell.text.is_empty())
        };
        let ends_number = |end: &TableCell| {
            let above = start.cell_at(end.columns.start);
            above.is_some_and(|above| wrapped_pii::join(&[&above.text, &end.text]).is_some())
        };
        let is_rest = (is_empty_in_rest(0)
            || start.cells.iter().any(|cell| {
                PdfCellValueKind::of(&cell.text).has_digits()
                    && is_empty_in_rest(cell.columns.start)
            }))
            && 2 * filled().count() <= rest.cells.len() + 1
            && filled().all(|cell| {
                self.full_columns.contains(&cell.columns.start)
                    && (PdfCellValueKind::of(&cell.text) != PdfCellValueKind::Number
                        || ends_number(cell))
            });
        if !is_rest || filled().next().is_none() {
            return;
        }
        // Both pages get the whole row, so that either can be cited.
        for cell in &mut start.cells {
            if let Some(end) = rest
                .cell_at(cell.columns.start)
                .filter(|end| !end.text.is_empty())
            {
                spans::append_line(&mut cell.text, &end.text);
            }
        }
        rest.clone_from(start);
    }

    fn row_span_at(&self, column: usize, row: usize) -> Range<usize> {
        let mut merged = self.row_spans.iter();
        let found = merged.find(|span| span.first_column == column && span.rows.contains(&row));
        found.map_or(row..row + 1, |span| span.rows.clone())
    }

    fn has_empty_cell(&self, column: usize, mut rows: Range<usize>) -> bool {
        rows.any(|row| self.cell_text(row, column) == Some(""))
    }

    fn cell_text(&self, row: usize, column: usize) -> Option<&str> {
        let cell = self.table.rows[row].cell_at(column)?;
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
