//! Joins the lines of a table's body into rows.
//!
//! Each line of numbers is a row. A line of words is part of the row above or below it, or the name of a
//! section.

use super::super::cell_value::{self, PdfCellValueKind};
use super::super::spans;
use super::NumericTableFinder;
use super::columns::NumericTableColumns;
use super::line::{TableCandidateLine, TableCellCandidate};
use crate::document::table::{TableCell, TableRow};

/// Lines that are further apart, in multiples of their size, do not belong to one cell.
const MAX_CELL_LINE_GAP_EM: f64 = 0.8;

struct NumericTableRowBuilder<'a> {
    finder: &'a NumericTableFinder<'a>,
    lines: &'a [TableCandidateLine<'a>],
    columns: &'a NumericTableColumns,
    /// Whether a ruling runs below nearly every row.
    is_ruled: bool,
}

pub(super) fn find(
    finder: &NumericTableFinder<'_>,
    lines: &[TableCandidateLine<'_>],
    columns: &NumericTableColumns,
) -> Vec<TableRow> {
    let mut builder = NumericTableRowBuilder {
        finder,
        lines,
        columns,
        is_ruled: false,
    };
    let ruling_count = (1..lines.len())
        .filter(|at| builder.has_ruling_above(*at))
        .count();
    let data_lines = lines.iter().filter(|line| line.is_data).count();
    builder.is_ruled = ruling_count > 0 && 2 * (ruling_count + 1) >= data_lines;

    let mut rows = Vec::new();
    let mut start = 0;
    for at in 1..=lines.len() {
        if at == lines.len() || !builder.continues_row(start, at) {
            rows.push(builder.build_row(&lines[start..at]));
            start = at;
        }
    }
    rows
}

impl NumericTableRowBuilder<'_> {
    /// Whether a line belongs to the row that begins at `start`.
    fn continues_row(&self, start: usize, at: usize) -> bool {
        let row = &self.lines[start..at];
        let line = &self.lines[at];
        let above = &self.lines[at - 1];
        if self.has_ruling_above(at) || line.gap_above(above) > MAX_CELL_LINE_GAP_EM {
            return false;
        }
        let values = row.iter().find(|line| line.is_data);
        match (values, line.is_data) {
            (Some(values), true) => self.is_ruled && has_wrapped_numbers(values, line),
            // Lines that overlap in height are cells of different heights.
            _ if self.is_ruled || line.gap_above(above) < -0.1 => true,
            (Some(values), false) => self.ends_wrapped_cells(values, at),
            (None, _) => self.continues_label(at),
        }
    }

    /// Whether a line without values ends the cells of a row.
    fn ends_wrapped_cells(&self, values: &TableCandidateLine<'_>, at: usize) -> bool {
        let line = &self.lines[at];
        let next = self.lines.get(at + 1);
        let first = &line.chunks[0];
        let gap = line.gap_above(&self.lines[at - 1]);
        if next.is_some_and(|next| next.gap_above(line) < gap - 0.15) {
            return false;
        }
        let is_nearer = next.is_none_or(|next| gap < next.gap_above(line) - 0.15);
        if !self.columns.is_label(first) {
            return first.kind == PdfCellValueKind::Text
                && !self.columns.has_numbers(self.columns.nearest(first))
                || line.is_drawn_within(values);
        }
        if line.chunks.len() > 1 {
            return line.is_drawn_within(values) && is_nearer;
        }
        // The name of a section is not indented further than the rows on both sides of it.
        let is_indented =
            |other: &TableCandidateLine<'_>| first.x0 > other.chunks[0].x0 + 0.2 * line.size;
        line.is_bold() == values.chunks[0].piece.is_bold
            && (is_continuation(first)
                || line.is_drawn_within(values)
                || !self.columns.is_label(&values.chunks[0])
                || (is_indented(values) && next.is_none_or(is_indented)))
    }

    /// Whether a line continues the label that the line above it has begun.
    fn continues_label(&self, at: usize) -> bool {
        let line = &self.lines[at];
        let above = &self.lines[at - 1];
        let first = &line.chunks[0];
        let label = &above.chunks[0];
        if above.chunks.len() > 1 || label.text.ends_with([':', '：']) {
            return false;
        }
        let is_unfinished = label.text.ends_with([',', '-', '/', '&', '、'])
            || [" and", " or", " of", " the", " for", " in", " to"]
                .iter()
                .any(|word| label.text.ends_with(word));
        if self.columns.is_label(first) {
            label.piece.is_bold == first.piece.is_bold && (is_continuation(first) || is_unfinished)
        } else {
            line.is_data && self.columns.is_label(label)
        }
    }

    fn has_ruling_above(&self, at: usize) -> bool {
        let line = &self.lines[at];
        let rulings = self
            .finder
            .rulings_between(self.lines[at - 1].middle(), line.middle());
        let last = &line.chunks[line.chunks.len() - 1];
        rulings
            .iter()
            .any(|ruling| ruling.overlaps(&last.x_range()))
    }

    fn build_row(&self, lines: &[TableCandidateLine<'_>]) -> TableRow {
        let mut cells: Vec<_> = (0..self.columns.len())
            .map(|index| TableCell {
                is_bold: true,
                ..TableCell::new(index, 1, "")
            })
            .collect();
        let has_values = lines
            .iter()
            .any(|line| line.is_data || line.chunks.len() > 1);
        for chunk in lines.iter().flat_map(|line| &line.chunks) {
            for (column, part) in self.assign_columns(chunk, has_values) {
                let cell = &mut cells[column];
                if self.is_ruled && cell_value::can_be_wrapped_number(&cell.text, &part.text) {
                    cell.text += &part.text;
                } else {
                    spans::append_line(&mut cell.text, &part.text);
                }
                cell.is_bold &= part.piece.is_bold;
            }
        }
        cells
            .iter_mut()
            .for_each(|cell| cell.is_bold &= !cell.text.is_empty());
        TableRow::new(cells)
    }

    /// Gives a chunk its column, or several if it has run into the numbers of the next.
    fn assign_columns<'a>(
        &self,
        chunk: &TableCellCandidate<'a>,
        has_values: bool,
    ) -> Vec<(usize, TableCellCandidate<'a>)> {
        if !has_values && chunk.kind == PdfCellValueKind::Text {
            return vec![(0, chunk.clone())];
        }
        let overlapped = self.columns.overlapping(&chunk.x_range());
        if overlapped.len() < 2 {
            return vec![(self.columns.nearest(chunk), chunk.clone())];
        }
        let parts = self.columns.split(chunk);
        if parts[1..]
            .iter()
            .all(|part| part.kind != PdfCellValueKind::Text)
        {
            parts
                .into_iter()
                .map(|part| (self.columns.nearest(&part), part))
                .collect()
        } else {
            vec![(overlapped.start, chunk.clone())]
        }
    }
}

fn is_continuation(chunk: &TableCellCandidate<'_>) -> bool {
    chunk
        .text
        .starts_with(|c: char| c.is_lowercase() || c == '(')
        && !spans::begins_list_item(&chunk.text)
}

/// Whether a line has the ends of numbers that were too long for their cells.
fn has_wrapped_numbers(values: &TableCandidateLine<'_>, line: &TableCandidateLine<'_>) -> bool {
    let start = |end: &TableCellCandidate<'_>| {
        values
            .chunks
            .iter()
            .find(|start| start.overlaps(&end.x_range()))
    };
    let pairs = || {
        line.chunks
            .iter()
            .filter_map(|end| Some((&start(end)?.text, end)))
    };
    let mut numbers = pairs().filter(|(_, end)| end.kind.has_digits());
    line.is_drawn_within(values)
        && numbers.all(|(start, end)| cell_value::can_be_wrapped_number(start, &end.text))
        && pairs().any(|(start, end)| !cell_value::have_same_format(start, &end.text))
}
