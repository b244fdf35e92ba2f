//! Joins the parts of a table whose borders do not touch, such as a boxed header and the rows below it.

use hayro_interpret::kurbo::Rect;

use super::super::cell_value::{self, PdfCellValueKind};
use super::super::numeric_tables::TentativeNumericTables;
use super::super::rulings::{PageRulings, RULING_TOLERANCE_POINTS};
use super::super::spans::{LayoutPiece, PageGlyph};
use super::{BorderGrid, GridCell, glyphs_in};
use crate::document::warnings::WarningCollector;

/// The widest gap between two parts, in points. It may hold the name of a section.
const MAX_STACKED_GRID_GAP_POINTS: f64 = 30.0;

/// The most rows of a header in a box of its own.
const MAX_BOXED_HEADER_ROWS: usize = 3;

/// Joins each grid that begins with values to the one right above it, if that has the same columns.
pub(super) fn join(mut grids: Vec<BorderGrid>, glyphs: &[PageGlyph]) -> Vec<BorderGrid> {
    grids.sort_by(|a, b| a.row_edges[0].total_cmp(&b.row_edges[0]));
    let mut joined: Vec<BorderGrid> = Vec::new();
    for grid in grids {
        match joined.pop_if(|above| grid.continues(above, glyphs)) {
            Some(BorderGrid {
                mut rulings,
                mut row_edges,
                column_edges,
            }) => {
                rulings.horizontal.extend(grid.rulings.horizontal);
                rulings.vertical.extend(grid.rulings.vertical);
                row_edges.extend(grid.row_edges);
                joined.push(BorderGrid {
                    rulings,
                    column_edges,
                    row_edges,
                });
            }
            None => joined.push(grid),
        }
    }
    joined
}

impl BorderGrid {
    /// If the grid is only the header of a borderless numeric table, returns that table and removes its glyphs.
    pub(super) fn take_with_body(
        &self,
        glyphs: &mut Vec<PageGlyph>,
        rulings: &PageRulings,
        warnings: &mut WarningCollector,
    ) -> Option<LayoutPiece> {
        let area = self.area();
        let below = Rect::new(
            area.x0,
            area.y1,
            area.x1,
            area.y1 + MAX_STACKED_GRID_GAP_POINTS,
        );
        let is_digit_below = |glyph: &&PageGlyph| glyph.c.is_ascii_digit() && glyph.is_in(below);
        if self.row_edges.len() > MAX_BOXED_HEADER_ROWS + 1
            || glyphs.iter().filter(is_digit_below).count() < 2
            || self.has_values(glyphs, MAX_BOXED_HEADER_ROWS)
        {
            return None;
        }
        let column = Rect {
            y1: f64::MAX,
            ..area
        };
        let trial = TentativeNumericTables::run(glyphs_in(column, glyphs), rulings);
        let is_whole_table = |piece: &LayoutPiece| {
            piece.table.is_some() && piece.area.y0 < area.center().y && piece.area.y1 > area.y1
        };
        let index = trial.pieces.iter().position(is_whole_table)?;
        let table = trial.accept(warnings).swap_remove(index);
        let table_area = Rect {
            y0: table.area.y0,
            y1: table.area.y1,
            ..area
        };
        glyphs.retain(|glyph| !glyph.is_in(table_area));
        Some(table)
    }

    fn continues(&self, above: &Self, glyphs: &[PageGlyph]) -> bool {
        let is_shared = |(edge, edge_above): (&f64, &f64)| {
            (edge - edge_above).abs() < 1.5 * RULING_TOLERANCE_POINTS
        };
        (0.0..MAX_STACKED_GRID_GAP_POINTS).contains(&(self.area().y0 - above.area().y1))
            && self.column_edges.len() == above.column_edges.len()
            && self
                .column_edges
                .iter()
                .zip(&above.column_edges)
                .all(is_shared)
            && self.has_values(glyphs, 1)
    }

    /// Whether any of the first rows with several cells is mostly values.
    fn has_values(&self, glyphs: &[PageGlyph], row_count: usize) -> bool {
        let grid_cells = self.find_cells(&glyphs_in(self.area(), glyphs));
        let has_values = |row: &[GridCell]| {
            let lines = row[1..]
                .iter()
                .filter_map(|grid_cell| grid_cell.lines.first());
            cell_value::are_values(
                lines.map(|line| (PdfCellValueKind::of(&line.text), &*line.text)),
            )
        };
        let rows = grid_cells.chunk_by(|a, b| a.rows.start == b.rows.start);
        rows.filter(|row| row.len() > 1)
            .take(row_count)
            .any(has_values)
    }
}
