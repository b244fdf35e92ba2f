//! Adds the borders that a table does not draw, but that the alignment of its texts implies.

use super::super::cell_value::{self, PdfCellValueKind};
use super::super::layout::occupied_ranges;
use super::super::rulings::{self, RulingLine};
use super::super::spans::{self, LayoutPiece, PageGlyph};
use super::{BorderGrid, GridCell};

/// The names of column groups can only be in this many rows at the top.
const MAX_COLUMN_GROUP_HEADER_ROWS: usize = 3;

impl BorderGrid {
    /// Many tables draw the borders of their columns only in the header. Returns whether it added any.
    pub(super) fn add_missing_columns(
        &mut self,
        grid_cells: &[GridCell],
        glyphs: &[PageGlyph],
    ) -> bool {
        let is_wide = |grid_cell: &&GridCell| {
            grid_cell.columns.len() > 1 && grid_cell.rows.len() == 1 && !grid_cell.lines.is_empty()
        };
        if !grid_cells.iter().any(|grid_cell| is_wide(&grid_cell)) {
            return false;
        }
        let mut pieces = spans::join_glyphs(glyphs.to_vec());
        pieces.sort_by(|a, b| a.area.center().y.total_cmp(&b.area.center().y));

        let drawn_count = self.rulings.vertical.len();
        for grid_cell in grid_cells.iter().filter(is_wide) {
            let from = self.row_edges[grid_cell.rows.start];
            let to = self.row_edges[grid_cell.rows.end];
            let edges = &self.column_edges[grid_cell.columns.start..=grid_cell.columns.end];
            let [start, end] =
                [from, to].map(|y| pieces.partition_point(|piece| piece.area.center().y < y));
            let is_inside = |piece: &&LayoutPiece| {
                (edges[0]..edges[edges.len() - 1]).contains(&piece.area.center().x)
            };
            let inside: Vec<_> = pieces[start..end].iter().filter(is_inside).collect();
            let borders = separating_edges(
                &inside,
                &edges[1..edges.len() - 1],
                grid_cell.rows.start < MAX_COLUMN_GROUP_HEADER_ROWS,
            );
            self.rulings
                .vertical
                .extend(borders.into_iter().map(|at| RulingLine { at, from, to }));
        }
        let has_added = self.rulings.vertical.len() > drawn_count;
        self.rulings.vertical =
            rulings::merge_collinear(std::mem::take(&mut self.rulings.vertical));
        has_added
    }

    /// Invoices have their column names and their items in one tall row. Returns whether it split any row.
    pub(super) fn add_missing_header_borders(&mut self, grid_cells: &[GridCell]) -> bool {
        let mut borders = Vec::new();
        for row in grid_cells.chunk_by(|a, b| a.rows.start == b.rows.start) {
            let Some(first) = row[0].lines.first() else {
                continue;
            };
            let is_named = |grid_cell: &GridCell| {
                grid_cell.lines.first().is_some_and(|name| {
                    PdfCellValueKind::of(&name.text) == PdfCellValueKind::Text
                        && (name.area.y1 - first.area.y1).abs() < 0.3 * name.size
                })
            };
            let has_numbers = |grid_cell: &&GridCell| {
                grid_cell.lines.len() > 1
                    && grid_cell.lines[1..]
                        .iter()
                        .all(|line| PdfCellValueKind::of(&line.text) == PdfCellValueKind::Number)
            };
            let height = self.row_edges[row[0].rows.start + 1] - self.row_edges[row[0].rows.start];
            if height > 6.0 * first.size
                && row.iter().all(is_named)
                && row.iter().filter(has_numbers).count() > 1
            {
                borders.push(first.area.y1);
            }
        }
        self.add_row_borders(borders)
    }

    /// Statements often have no borders between their rows. Where a cell holds a number on each of
    /// several lines, and the row's first cell has the same lines, each begins a row. Returns whether it
    /// added any.
    pub(super) fn add_missing_rows(&mut self, grid_cells: &[GridCell]) -> bool {
        let mut borders = Vec::new();
        for row in grid_cells.chunk_by(|a, b| a.rows.start == b.rows.start) {
            let begins_row = |line: &LayoutPiece| {
                let number = line
                    .text
                    .trim_start_matches(['-', '−', '+', '¥', '￥', '$']);
                number.starts_with(|c: char| c.is_ascii_digit())
                    && row[0]
                        .lines
                        .iter()
                        .any(|first| (first.area.y1 - line.area.y1).abs() < 0.3 * line.size)
            };
            let numbers = row[1..]
                .iter()
                .filter(|grid_cell| {
                    grid_cell.lines.iter().all(begins_row) && !self.is_wrapped_number(grid_cell)
                })
                .map(|grid_cell| &grid_cell.lines)
                .max_by_key(|lines| lines.len());
            // A row with a single amount is one record, however many lines its other cells have.
            let is_single = |grid_cell: &GridCell| match &grid_cell.lines[..] {
                [only] => {
                    numbers.is_some_and(|lines| lines.len() < 3)
                        || (self.row_edges.len() > 4
                            && PdfCellValueKind::of(&only.text) == PdfCellValueKind::Number)
                }
                _ => false,
            };
            let is_sparse = |lines: &[LayoutPiece]| {
                lines
                    .windows(2)
                    .any(|pair| pair[1].area.y0 - pair[0].area.y1 > 2.0 * pair[0].size)
            };
            if let Some(lines) =
                numbers.filter(|lines| is_sparse(lines) || !row.iter().any(is_single))
            {
                borders.extend(lines.iter().skip(1).map(|line| line.area.y0));
            }
        }
        self.add_row_borders(borders)
    }

    fn add_row_borders(&mut self, borders: Vec<f64>) -> bool {
        let from = self.area().x0;
        let to = self.area().x1;
        self.rulings
            .horizontal
            .extend(borders.iter().map(|&at| RulingLine { at, from, to }));
        self.row_edges.extend(&borders);
        self.row_edges.sort_by(f64::total_cmp);
        !borders.is_empty()
    }

    /// Whether the lines of a cell can be one number that was too long for it.
    pub(super) fn is_wrapped_number(&self, grid_cell: &GridCell) -> bool {
        let Some((last, full_lines)) = grid_cell
            .lines
            .split_last()
            .filter(|(_, full_lines)| (1..4).contains(&full_lines.len()))
        else {
            return false;
        };
        let start: String = full_lines.iter().map(|line| &*line.text).collect();
        full_lines
            .iter()
            .all(|line| self.is_line_full(grid_cell, line))
            && cell_value::can_be_wrapped_number(&start, &last.text)
    }

    /// Whether a line leaves no room for another character between the usual margins of a cell.
    pub(super) fn is_line_full(&self, grid_cell: &GridCell, line: &LayoutPiece) -> bool {
        const CELL_PADDING_POINTS: f64 = 12.0;
        let width =
            self.column_edges[grid_cell.columns.end] - self.column_edges[grid_cell.columns.start];
        let char_width = line.area.width() / line.text.chars().count() as f64;
        width - line.area.width() < CELL_PADDING_POINTS + char_width
    }
}

/// Returns those `edges` within a wide cell that separate its pieces.
fn separating_edges(pieces: &[&LayoutPiece], edges: &[f64], may_have_groups: bool) -> Vec<f64> {
    // Neither a label that is spaced out, such as 合　计, nor one with its value.
    let is_word = |piece: &&&LayoutPiece| {
        piece.text.chars().nth(1).is_some() || !piece.text.starts_with(spans::is_chinese)
    };
    let text_ranges = occupied_ranges(&[], pieces.iter().copied());
    if text_ranges.len() < 2
        || pieces.iter().filter(is_word).count() < 2
        || pieces
            .iter()
            .any(|piece| piece.text.contains('：') || piece.text.ends_with(':'))
    {
        return Vec::new();
    }
    let column = |x: f64| edges.partition_point(|edge| *edge < x);
    let spans: Vec<_> = text_ranges
        .iter()
        .map(|range| (column(range.start + 1.0), column(range.end - 1.0)))
        .collect();

    let width = (edges.len() + 1) / spans.len();
    let are_groups = may_have_groups
        && width * spans.len() == edges.len() + 1
        && spans
            .iter()
            .enumerate()
            .all(|(index, (first, last))| first / width == index && last / width == index);
    let are_cells = spans.iter().all(|(first, last)| first == last)
        && spans[0] != spans[spans.len() - 1]
        && 3 * spans.len() > edges.len();
    if are_groups {
        edges
            .iter()
            .copied()
            .skip(width - 1)
            .step_by(width)
            .collect()
    } else if are_cells {
        edges.to_vec()
    } else {
        Vec::new()
    }
}

/// Whether a cell holds the numbers of many rows, in a grid with this many horizontal edges.
pub(super) fn holds_whole_column(grid_cell: &GridCell, edge_count: usize) -> bool {
    let numbers = grid_cell
        .lines
        .iter()
        .filter(|line| PdfCellValueKind::of(&line.text) == PdfCellValueKind::Number)
        .count();
    numbers > 4 || (numbers > 3 && edge_count < 5)
}
