//! Turns the cells of a grid into table rows, and marks the header rows that merged cells reveal.

use hayro_interpret::kurbo::Rect;
use izar_filter::PiiKind;

use super::super::cell_value::{self, PdfCellValueKind};
use super::super::fragment::{TableFragment, VerticallyMergedCell};
use super::super::spans::{self, LayoutPiece};
use super::{BorderGrid, GridCell};
use crate::document::table::{TableCell, TableRow};
use crate::document::warnings::{WarningCollector, WarningKind};
use crate::document::wrapped_pii;

/// The most rows of a table header.
const MAX_GRID_HEADER_ROWS: usize = 5;

impl BorderGrid {
    /// A form has several tables in one frame. A table ends where the columns change altogether.
    pub(super) fn build_tables(
        &self,
        grid_cells: Vec<GridCell>,
        shades: &[Rect],
        warnings: &mut WarningCollector,
    ) -> Vec<LayoutPiece> {
        let area = self.area();
        let is_partial =
            |shade: &&Rect| shade.overlaps(area) && shade.height() < 0.9 * area.height();
        let shades: Vec<_> = shades.iter().filter(is_partial).copied().collect();
        let Some(&LayoutPiece {
            size, draw_order, ..
        }) = grid_cells
            .iter()
            .flat_map(|grid_cell| &grid_cell.lines)
            .next()
        else {
            return Vec::new();
        };

        let mut rows = vec![TableRow::default(); self.row_edges.len() - 1];
        let mut merged_cells = Vec::new();
        let mut full_columns = Vec::new();
        for grid_cell in grid_cells {
            let span = grid_cell.rows.clone();
            if span.len() > 1 {
                merged_cells.push(VerticallyMergedCell {
                    first_column: grid_cell.columns.start,
                    rows: span.clone(),
                });
            }
            let is_open = |line: &LayoutPiece| {
                self.is_line_full(&grid_cell, line) && !line.text.ends_with(['。', '.'])
            };
            if span.end == rows.len() && grid_cell.lines.last().is_some_and(is_open) {
                full_columns.push(grid_cell.columns.start);
            }
            let cell = self.build_cell(grid_cell, &shades, warnings);
            rows[span]
                .iter_mut()
                .for_each(|row| row.cells.push(cell.clone()));
        }
        for row in &mut rows {
            row.cells.sort_by_key(|cell| cell.columns.start);
        }

        let mut tables = Vec::new();
        let mut start = 0;
        for table_rows in rows.chunk_by(|above, below| !have_different_columns(above, below)) {
            let end = start + table_rows.len();
            let relative_to_table =
                |VerticallyMergedCell { first_column, rows }: &VerticallyMergedCell| {
                    (start <= rows.start && rows.end <= end).then(|| VerticallyMergedCell {
                        first_column: *first_column,
                        rows: rows.start - start..rows.end - start,
                    })
                };
            let mut fragment = TableFragment {
                row_spans: merged_cells.iter().filter_map(relative_to_table).collect(),
                full_columns: full_columns.clone(),
                ..TableFragment::default()
            };
            fragment.table.rows = table_rows.to_vec();
            mark_header_rows(&mut fragment.table.rows);
            tables.push(LayoutPiece {
                area: Rect::new(area.x0, self.row_edges[start], area.x1, self.row_edges[end]),
                size,
                draw_order: draw_order + start,
                table: Some(fragment),
                ..LayoutPiece::default()
            });
            start = end;
        }
        tables
    }

    fn build_cell(
        &self,
        grid_cell: GridCell,
        shades: &[Rect],
        warnings: &mut WarningCollector,
    ) -> TableCell {
        let lines = &grid_cell.lines;
        let is_bold = !lines.is_empty() && lines.iter().all(|line| line.is_bold);
        let is_shaded = lines.first().is_some_and(|line| {
            shades
                .iter()
                .any(|shade| shade.contains(line.area.center()))
        });
        let texts: Vec<_> = lines.iter().map(|line| &*line.text).collect();
        let text = if let Some((PiiKind::Email, address)) = wrapped_pii::join(&texts) {
            address
        } else if self.is_wrapped_number(&grid_cell) {
            // The lines may also be two numbers that each fill the cell.
            let is_digits =
                |line: &LayoutPiece| line.text.bytes().all(|byte| byte.is_ascii_digit());
            let is_doubtful = lines
                .iter()
                .all(|line| is_digits(line) && line.text.len() == lines[0].text.len());
            if is_doubtful {
                warnings.add_page(WarningKind::UnclearLayout);
            }
            texts.join(if is_doubtful { " " } else { "" })
        } else {
            let paragraphs = spans::join_into_paragraphs(
                grid_cell.lines,
                self.column_edges[grid_cell.columns.end],
            );
            let texts: Vec<_> = paragraphs
                .iter()
                .map(|paragraph| &*paragraph.text)
                .collect();
            texts.join(" ")
        };
        TableCell {
            is_bold,
            is_shaded,
            ..TableCell::new(grid_cell.columns.start, grid_cell.columns.len(), &text)
        }
    }
}

/// Whether each row has a border that the other lacks, and they are not just out of line.
fn have_different_columns(one: &TableRow, other: &TableRow) -> bool {
    let has_own_border = |one: &TableRow, other: &TableRow| {
        one.cells.iter().any(|cell| {
            let start = cell.columns.start;
            other
                .cell_at(start)
                .is_some_and(|other_cell| other_cell.columns.start != start)
        })
    };
    let ends = |row: &TableRow| {
        row.cells
            .iter()
            .map(|cell| cell.columns.end)
            .collect::<Vec<_>>()
    };
    let first_ends = ends(one);
    let second_ends = ends(other);
    let shared = first_ends
        .iter()
        .filter(|end| second_ends.binary_search(end).is_ok())
        .count();
    first_ends.len() != second_ends.len()
        && has_own_border(one, other)
        && has_own_border(other, one)
        && 2 * shared <= first_ends.len().max(second_ends.len())
        && shared
            < first_ends.len().min(second_ends.len())
                - usize::from(first_ends.len() > 3 && second_ends.len() > 3)
}

/// Marks the rows above the first numbers as the header, if they share one corner cell or the corner is empty, and the
/// last of these rows names each column.
fn mark_header_rows(rows: &mut [TableRow]) {
    let is_data = |row: &TableRow| {
        let cells = row.cells[1..].iter().filter(|cell| !cell.text.is_empty());
        cell_value::are_values(cells.map(|cell| (PdfCellValueKind::of(&cell.text), &*cell.text)))
    };
    let has_only_label = |row: &TableRow| row.cells.iter().skip(1).all(|cell| cell.text.is_empty());
    let start = rows.iter().take_while(|row| has_only_label(row)).count();
    let Some(first) = rows.get(start) else { return };

    let mut end = start + 1;
    while let [above, row, _, ..] = &rows[end - 1..]
        && end - start < MAX_GRID_HEADER_ROWS
        && !has_only_label(row)
    {
        let corner = &above.cells[0].text;
        let first_text = &row.cells[0].text;
        let is_divided = |cell: &TableCell| {
            !cell.text.is_empty()
                && row
                    .cell_at(cell.columns.start)
                    .is_some_and(|below| below.columns.end < cell.columns.end)
        };
        let has_corner =
            corner == first_text || first_text.is_empty() || (corner.is_empty() && !is_data(row));
        if !has_corner || !above.cells[1..].iter().any(is_divided) {
            break;
        }
        end += 1;
    }
    let has_numbers = rows[end..]
        .iter()
        .find(|row| !has_only_label(row))
        .is_some_and(is_data);
    let has_corner = end - start > 1 || first.cells[0].text.is_empty();
    let is_complete = rows[end - 1].cells[1..]
        .iter()
        .all(|cell| !cell.text.is_empty());
    if has_numbers && has_corner && !is_data(first) && (is_complete || end - start > 1) {
        rows[start..end]
            .iter_mut()
            .for_each(|row| row.is_header = true);
    }
}
