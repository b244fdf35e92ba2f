//! Finds tables by their borders (ruling lines). Where a border is missing, cells are merged, unless their texts show
//! otherwise (`implied_borders`). A numeric table with only a few borders is left to `numeric_tables`.

mod cells;
mod implied_borders;
mod stacked_grids;

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

use super::numeric_tables::{self, TentativeNumericTables};
use super::rulings::{PageRulings, RULING_TOLERANCE_POINTS, RulingLine};
use super::spans::{self, LayoutPiece, PageGlyph};
use crate::document::warnings::{WarningCollector, WarningKind};

/// A page with more ruling lines in one direction shows a drawing. Comparing the lines would take too long.
const MAX_RULINGS_PER_AXIS: usize = 2000;

/// Ruling lines that touch each other, and the edges of the columns and rows that they form.
struct BorderGrid {
    rulings: PageRulings,
    column_edges: Vec<f64>,
    row_edges: Vec<f64>,
}

/// A cell of a grid, which may span several rows and columns.
struct GridCell {
    rows: Range<usize>,
    columns: Range<usize>,
    /// The lines of the cell's text, from the top.
    lines: Vec<LayoutPiece>,
    /// How many of its lines have numbers side by side.
    crowded_lines: usize,
}

/// Returns the tables, and removes their glyphs.
pub(super) fn take_tables(
    glyphs: &mut Vec<PageGlyph>,
    rulings: &PageRulings,
    warnings: &mut WarningCollector,
) -> Vec<LayoutPiece> {
    if rulings.horizontal.len().max(rulings.vertical.len()) > MAX_RULINGS_PER_AXIS {
        warnings.add_page(WarningKind::UnclearLayout);
        return Vec::new();
    }
    let grids = rulings
        .connected_groups()
        .into_iter()
        .filter_map(BorderGrid::new);
    let mut grids = stacked_grids::join(grids.collect(), glyphs);
    // A table within another one takes its glyphs first.
    grids.sort_by(|a, b| a.area().area().total_cmp(&b.area().area()));
    grids
        .into_iter()
        .flat_map(|grid| grid.extract_tables(glyphs, rulings, warnings))
        .collect()
}

impl BorderGrid {
    fn new(mut rulings: PageRulings) -> Option<Self> {
        let edges = |borders: &[RulingLine], crossing: &[RulingLine]| {
            // Many tables are open at their sides.
            let mut edges: Vec<_> = borders.iter().map(|ruling| ruling.at).collect();
            edges.extend(crossing.iter().map(|ruling| ruling.from).reduce(f64::min));
            edges.extend(crossing.iter().map(|ruling| ruling.to).reduce(f64::max));
            edges.sort_by(f64::total_cmp);
            edges.dedup_by(|next, previous| *next - *previous < 1.5 * RULING_TOLERANCE_POINTS);
            edges
        };
        let column_edges = edges(&rulings.vertical, &rulings.horizontal);
        // An underline may touch a border, but it does not run from one to another.
        let is_edge = |x: f64| {
            column_edges
                .iter()
                .any(|edge| (edge - x).abs() < 1.5 * RULING_TOLERANCE_POINTS)
        };
        rulings
            .horizontal
            .retain(|ruling| is_edge(ruling.from) && is_edge(ruling.to));
        let row_edges = edges(&rulings.horizontal, &rulings.vertical);
        // Boxes of different widths that touch each other are the fields of a form.
        let at_top = rulings
            .horizontal
            .iter()
            .filter(|ruling| ruling.at - row_edges[0] < RULING_TOLERANCE_POINTS);
        let is_ragged = row_edges.len() < 4
            && at_top
                .map(|ruling| ruling.to)
                .reduce(f64::max)
                .is_some_and(|right| {
                    column_edges[column_edges.len() - 1] - right > 2.0 * RULING_TOLERANCE_POINTS
                });
        (!is_ragged
            && column_edges.len() > 2
            && row_edges.len() > 1
            && rulings.horizontal.len() > 1)
            .then_some(Self {
                rulings,
                column_edges,
                row_edges,
            })
    }

    fn area(&self) -> Rect {
        Rect::new(
            self.column_edges[0],
            self.row_edges[0],
            self.column_edges[self.column_edges.len() - 1],
            self.row_edges[self.row_edges.len() - 1],
        )
    }

    fn extract_tables(
        mut self,
        glyphs: &mut Vec<PageGlyph>,
        rulings: &PageRulings,
        warnings: &mut WarningCollector,
    ) -> Vec<LayoutPiece> {
        if let Some(table) = self.take_with_body(glyphs, rulings, warnings) {
            return vec![table];
        }
        let area = self.area();
        let mut inside: Vec<_> = glyphs.extract_if(.., |glyph| glyph.is_in(area)).collect();
        let mut grid_cells = self.find_cells(&inside);
        let mut pieces = self.take_boxed_tables(&grid_cells, &mut inside, rulings, warnings);
        if !pieces.is_empty() || self.add_missing_columns(&grid_cells, &inside) {
            grid_cells = self.find_cells(&inside);
        }
        if self.add_missing_header_borders(&grid_cells) {
            grid_cells = self.find_cells(&inside);
        }

        let crowded_lines: usize = grid_cells
            .iter()
            .map(|grid_cell| grid_cell.crowded_lines)
            .sum();
        let has_columns = grid_cells
            .iter()
            .any(|grid_cell| implied_borders::holds_whole_column(grid_cell, self.row_edges.len()));
        if has_columns || (crowded_lines > 1 && 2 * crowded_lines >= self.row_edges.len()) {
            let trial = TentativeNumericTables::run(inside.clone(), rulings);
            let text_count = trial
                .pieces
                .iter()
                .filter(|piece| piece.table.is_none())
                .count();
            if text_count < trial.pieces.len() && text_count <= self.column_edges.len() {
                pieces.extend(trial.accept(warnings));
                return pieces;
            }
        }
        if crowded_lines > 2 {
            warnings.add_page(WarningKind::UnclearLayout);
        }
        if self.add_missing_rows(&grid_cells) {
            grid_cells = self.find_cells(&inside);
        }
        pieces.extend(self.build_tables(grid_cells, &rulings.shaded_areas, warnings));
        pieces
    }

    /// A form may have a whole table, with a header but without borders, in one of its rows.
    fn take_boxed_tables(
        &self,
        grid_cells: &[GridCell],
        glyphs: &mut Vec<PageGlyph>,
        rulings: &PageRulings,
        warnings: &mut WarningCollector,
    ) -> Vec<LayoutPiece> {
        let is_box = |grid_cell: &&GridCell| {
            grid_cell.columns.len() + 1 == self.column_edges.len() && grid_cell.crowded_lines > 1
        };
        let mut pieces = Vec::new();
        for grid_cell in grid_cells.iter().filter(is_box) {
            let area = Rect {
                y0: self.row_edges[grid_cell.rows.start],
                y1: self.row_edges[grid_cell.rows.end],
                ..self.area()
            };
            let trial = TentativeNumericTables::run(glyphs_in(area, glyphs), rulings);
            let mut tables = trial.pieces.iter().filter_map(|piece| piece.table.as_ref());
            if tables.any(|fragment| fragment.table.rows[0].is_header) {
                glyphs.retain(|glyph| !glyph.is_in(area));
                pieces.extend(trial.accept(warnings));
            }
        }
        pieces
    }

    fn find_cells(&self, glyphs: &[PageGlyph]) -> Vec<GridCell> {
        let width = self.column_edges.len() - 1;
        let height = self.row_edges.len() - 1;
        let is_drawn = |rules: &[RulingLine], at: f64, side: &[f64]| {
            rules.iter().any(|ruling| {
                (ruling.at - at).abs() < 1.5 * RULING_TOLERANCE_POINTS
                    && (ruling.from..ruling.to).contains(&side[0].midpoint(side[1]))
            })
        };
        let mut grid_cells: Vec<GridCell> = Vec::new();
        // The index of the cell that covers each square of the grid, row by row.
        let mut owners: Vec<usize> = Vec::new();
        for row in 0..height {
            let mut start = 0;
            for end in (1..=width).filter(|end| {
                *end == width
                    || is_drawn(
                        &self.rulings.vertical,
                        self.column_edges[*end],
                        &self.row_edges[row..],
                    )
            }) {
                let above = row
                    .checked_sub(1)
                    .map(|above| owners[above * width + start]);
                let is_open = !is_drawn(
                    &self.rulings.horizontal,
                    self.row_edges[row],
                    &self.column_edges[start..],
                );
                let owner = above
                    .filter(|above| is_open && grid_cells[*above].columns == (start..end))
                    .unwrap_or(grid_cells.len());
                match grid_cells.get_mut(owner) {
                    Some(grid_cell) => grid_cell.rows.end = row + 1,
                    None => grid_cells.push(GridCell {
                        rows: row..row + 1,
                        columns: start..end,
                        lines: Vec::new(),
                        crowded_lines: 0,
                    }),
                }
                owners.resize(row * width + end, owner);
                start = end;
            }
        }
        // A word or number that sticks out of its cell stays whole.
        let touches = |a: &PageGlyph, b: &PageGlyph| {
            a.c != ' ' && a.y == b.y && (b.x0 - a.x1).abs() < 0.03 * a.size
        };
        let mut contents = vec![Vec::new(); grid_cells.len()];
        for word in glyphs.chunk_by(touches) {
            let column = self.column_edges[1..width].partition_point(|x| *x <= word[0].centre_x());
            let row =
                self.row_edges[1..height].partition_point(|y| *y <= word[0].y - 0.3 * word[0].size);
            contents[owners[row * width + column]].extend(word);
        }
        for (grid_cell, glyphs) in grid_cells.iter_mut().zip(contents) {
            let pieces = spans::join_glyphs(glyphs);
            grid_cell.crowded_lines = numeric_tables::count_crowded_lines(&pieces);
            grid_cell.lines = spans::join_into_lines(pieces);
        }
        grid_cells
    }
}

fn glyphs_in(area: Rect, glyphs: &[PageGlyph]) -> Vec<PageGlyph> {
    glyphs
        .iter()
        .filter(|glyph| glyph.is_in(area))
        .copied()
        .collect()
}
