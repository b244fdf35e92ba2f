//! Finds tables of numbers whose cells have few borders or none.
//!
//! Headers vary too much to be recognized, but rows of numbers do not. So the `extent` of the body is found first. The
//! body gives the `columns`, the lines above it give the `header`, and `rows` joins the lines of wrapped cells.

mod columns;
mod extent;
mod frames;
mod header;
mod line;
mod rows;

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

use super::borderless::MAX_BORDERLESS_TABLE_ROW_GAP_EM;
use super::cell_value::PdfCellValueKind;
use super::columns::has_prose_width;
use super::rulings::{PageRulings, RulingLine};
use super::spans::{self, LayoutPiece, PageGlyph};
use crate::document::table::InMemoryTable;
use crate::document::warnings::{WarningCollector, WarningKind};
use columns::NumericTableColumns;
use line::TableCandidateLine;

/// The numeric tables of a part of a page, for a caller that may still prefer another reading of it.
pub(super) struct TentativeNumericTables {
    pub pieces: Vec<LayoutPiece>,
    is_doubtful: bool,
}

struct NumericTableFinder<'a> {
    lines: Vec<TableCandidateLine<'a>>,
    /// The horizontal rulings from the top, including those that are typed as text.
    horizontal_rulings: Vec<RulingLine>,
    vertical_rulings: &'a [RulingLine],
}

/// Replaces the pieces of each table with one piece that holds the table.
pub(super) fn detect_tables(
    pieces: &mut Vec<LayoutPiece>,
    rulings: &PageRulings,
    warnings: &mut WarningCollector,
) {
    super::narrow_columns::join_wrapped_values(pieces);
    let ends_in_digit = |piece: &&LayoutPiece| {
        let mut last = piece.text.chars().rev().take(6);
        last.any(|c| c.is_ascii_digit())
    };
    if pieces.iter().filter(ends_in_digit).count() < 2 {
        return;
    }
    let everywhere = Rect::new(f64::MIN, f64::MIN, f64::MAX, f64::MAX);
    for frame in frames::find(pieces, &rulings.horizontal)
        .into_iter()
        .chain([everywhere])
    {
        let is_inside = |piece: &LayoutPiece| frame.contains_rect(piece.area);
        let inside = pieces.iter().filter(|piece| is_inside(piece));
        let tables = NumericTableFinder::new(inside, rulings).find_tables(warnings);
        pieces.retain(|piece| {
            let is_in_table = |table: &LayoutPiece| table.area.contains(piece.area.center());
            piece.table.is_some() || !is_inside(piece) || !tables.iter().any(is_in_table)
        });
        pieces.extend(tables);
    }
}

/// Counts the lines of a cell that have numbers side by side.
pub(super) fn count_crowded_lines(pieces: &[LayoutPiece]) -> usize {
    if pieces.len() < 2 && pieces.iter().all(|piece| piece.word_gaps.is_empty()) {
        return 0;
    }
    let is_crowded = |line: &&TableCandidateLine<'_>| {
        line.is_data
            && line.chunks[1..]
                .iter()
                .any(|chunk| chunk.kind == PdfCellValueKind::Number)
    };
    line::group_into_lines(pieces.iter())
        .iter()
        .filter(is_crowded)
        .count()
}

impl TentativeNumericTables {
    pub fn run(glyphs: Vec<PageGlyph>, rulings: &PageRulings) -> Self {
        let mut pieces = spans::join_glyphs(glyphs);
        let mut warnings = WarningCollector::default();
        // Warnings about pages need a page.
        warnings.page = Some(1);
        detect_tables(&mut pieces, rulings, &mut warnings);
        Self {
            pieces,
            is_doubtful: warnings.count(WarningKind::UnclearLayout) > 0,
        }
    }

    pub fn accept(self, warnings: &mut WarningCollector) -> Vec<LayoutPiece> {
        if self.is_doubtful {
            warnings.add_page(WarningKind::UnclearLayout);
        }
        self.pieces
    }
}

impl<'a> NumericTableFinder<'a> {
    fn new(
        pieces: impl Iterator<Item = &'a LayoutPiece> + Clone,
        rulings: &'a PageRulings,
    ) -> Self {
        let mut horizontal_rulings = rulings.horizontal.clone();
        horizontal_rulings.extend(pieces.clone().filter_map(line::typed_ruling));
        horizontal_rulings.sort_by(|a, b| a.at.total_cmp(&b.at));
        Self {
            lines: line::group_into_lines(
                pieces.filter(|piece| line::typed_ruling(piece).is_none()),
            ),
            horizontal_rulings,
            vertical_rulings: &rulings.vertical,
        }
    }

    fn find_tables(&self, warnings: &mut WarningCollector) -> Vec<LayoutPiece> {
        let mut tables = Vec::new();
        // The lines before `first_free` belong to an earlier table.
        let mut first_free = 0;
        let mut next = 0;
        while let Some(first) = (next..self.lines.len()).find(|at| self.lines[*at].is_data) {
            let start = self.skip_numeric_header(first);
            let body = start..self.end_of_body(start);
            next = body.end;
            if let Some(table) = self.build_table(first_free..first, body, warnings) {
                tables.push(table);
                first_free = next;
            }
        }
        tables
    }

    /// Builds the table with this body. Its header has the lines between `above` and the body, and may take the last
    /// lines of `above`.
    fn build_table(
        &self,
        above: Range<usize>,
        body: Range<usize>,
        warnings: &mut WarningCollector,
    ) -> Option<LayoutPiece> {
        let mut columns = NumericTableColumns::from_body(&self.lines[body.clone()])?;
        let top = self.top_of_header(above.clone(), &body, &columns)?;
        let start = self.end_of_header(top..body.start, &columns);
        let header = &self.lines[top..start];
        let body = &self.lines[start..body.end];

        // Tables of words, and texts side by side, are left to the readers that go by drawing order.
        let data_lines = body.iter().filter(|line| line.is_data).count();
        let text_lines = body
            .iter()
            .filter(|line| !line.is_data && line.chunks.len() > 1);
        let is_framed = !header.is_empty() && self.has_rulings_above(start, &columns.ranges()[1..]);
        let is_large =
            data_lines > 1 && columns.len() > 2 && (data_lines > 2 || !header.is_empty());
        let is_wide_with_header = columns.len() > 3
            && header
                .last()
                .is_some_and(|last_line| last_line.chunks.len() + 1 >= columns.len());
        if !(is_large || is_wide_with_header || (is_framed && data_lines > 1))
            || text_lines.count() > data_lines
            || has_prose(body, &columns)
        {
            return None;
        }

        let column_names = header::find(self, header, &mut columns);
        // The line right above the columns may be the start of their headers.
        let is_header_cut = above.contains(&top.wrapping_sub(1)) && {
            let line = &self.lines[top - 1];
            !columns.is_label(&line.chunks[0])
                && !line.has_labelled_field()
                && !line.has_table()
                && self.lines[top].gap_above(line) < 0.5
                && !self.has_rulings_above(top, &columns.ranges()[1..])
        };
        if column_names.is_doubtful || is_header_cut {
            warnings.add_page(WarningKind::UnclearLayout);
        }
        let mut table = InMemoryTable::default();
        table.rows.extend(column_names.row);
        table.rows.extend(rows::find(self, body, &columns));

        let chunks = || header.iter().chain(body).flat_map(|line| &line.chunks);
        let areas = chunks().map(|chunk| chunk.piece.area);
        Some(LayoutPiece {
            area: areas.reduce(|a, b| Rect::union(&a, b))?,
            size: body[0].size,
            draw_order: chunks().map(|chunk| chunk.piece.draw_order).min()?,
            table: Some(table.into()),
            ..LayoutPiece::default()
        })
    }

    /// Whether the rulings right above a line cover all of these x ranges.
    fn has_rulings_above(&self, at: usize, x_ranges: &[Range<f64>]) -> bool {
        let above = at.checked_sub(1).map(|above| &self.lines[above]);
        let (top, bottom) = match (above, self.lines.get(at)) {
            (Some(above), Some(line)) => (above.middle(), line.middle()),
            (None, Some(line)) => (
                line.top - MAX_BORDERLESS_TABLE_ROW_GAP_EM * line.size,
                line.middle(),
            ),
            (Some(above), None) => (
                above.middle(),
                above.bottom + MAX_BORDERLESS_TABLE_ROW_GAP_EM * above.size,
            ),
            (None, None) => return false,
        };
        let rulings = self.rulings_between(top, bottom);
        x_ranges
            .iter()
            .all(|x_range| rulings.iter().any(|ruling| ruling.overlaps(x_range)))
    }

    fn rulings_between(&self, top: f64, bottom: f64) -> &[RulingLine] {
        let start = self
            .horizontal_rulings
            .partition_point(|ruling| ruling.at < top);
        let count = self.horizontal_rulings[start..].partition_point(|ruling| ruling.at < bottom);
        &self.horizontal_rulings[start..start + count]
    }
}

/// Whether a column is running text that happens to stand beside the table.
fn has_prose(body: &[TableCandidateLine<'_>], columns: &NumericTableColumns) -> bool {
    let mut running = vec![0; columns.len()];
    for line in body {
        for chunk in [&line.chunks[0], &line.chunks[line.chunks.len() - 1]]
            .iter()
            .take(line.chunks.len())
        {
            let is_running = has_prose_width(chunk.piece)
                && ((chunk.words.len() > 4 && chunk.text.starts_with(char::is_lowercase))
                    || chunk.text.contains(['，', '。']));
            running[columns.nearest(chunk)] += usize::from(is_running);
        }
    }
    running.iter().any(|count| 3 * count > body.len())
}
