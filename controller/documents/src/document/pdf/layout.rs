//! Puts the pieces of a page into reading order.
//!
//! The page is cut into horizontal strips. Strips that share a vertical gap are either columns of prose,
//! which are read one after the other, or a table, which is read row by row.

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

use super::cell_value::PdfCellValueKind;
use super::rulings::PageRulings;
use super::spans::{self, LayoutPiece};
use super::{borderless, columns, numeric_tables};
use crate::document::warnings::{WarningCollector, WarningKind};

/// Pieces whose vertical extents overlap.
pub(super) struct HorizontalStrip {
    pub area: Rect,
    pub pieces: Vec<LayoutPiece>,
}

/// Returns paragraphs and tables in reading order.
pub(super) fn arrange(
    mut pieces: Vec<LayoutPiece>,
    rulings: &PageRulings,
    warnings: &mut WarningCollector,
) -> Vec<LayoutPiece> {
    numeric_tables::detect_tables(&mut pieces, rulings, warnings);
    let mut strips = group_into_strips(pieces);
    let mut arranged = Vec::new();
    let mut prose = Vec::new();
    let mut follows_numeric_row = false;
    while !strips.is_empty() {
        if let Some(region) = columns::find(&strips, warnings) {
            flush_prose(&mut prose, &mut arranged);
            let pieces = strips
                .drain(..region.strip_count)
                .flat_map(|strip| strip.pieces);
            let (left, right) = pieces.partition(|piece| piece.area.x0 < region.gutter);
            arranged.extend(arrange(left, rulings, warnings));
            arranged.extend(arrange(right, rulings, warnings));
        } else if prose
            .last()
            .is_some_and(|above| is_justified(&strips[0], above))
        {
            prose.extend(spans::join_into_lines(strips.remove(0).pieces));
        } else if !is_running_header(&strips)
            && let Some(table) = borderless::take_table(&mut strips, warnings)
        {
            flush_prose(&mut prose, &mut arranged);
            arranged.push(table);
        } else {
            let is_numeric_row = has_adjacent_numbers(&strips[0]);
            if mixes_two_texts(&strips) || (is_numeric_row && follows_numeric_row) {
                warnings.add_page(WarningKind::UnclearLayout);
            }
            follows_numeric_row = is_numeric_row;
            for piece in strips.remove(0).pieces {
                if piece.table.is_some() {
                    flush_prose(&mut prose, &mut arranged);
                    arranged.push(piece);
                } else {
                    prose.push(piece);
                }
            }
        }
    }
    flush_prose(&mut prose, &mut arranged);
    arranged
}

/// Adds pieces to the horizontal ranges that have text.
pub(super) fn occupied_ranges<'a>(
    columns: &[Range<f64>],
    pieces: impl IntoIterator<Item = &'a LayoutPiece>,
) -> Vec<Range<f64>> {
    let mut columns = columns.to_vec();
    columns.extend(pieces.into_iter().map(|piece| piece.area.x0..piece.area.x1));
    columns.sort_by(|a, b| a.start.total_cmp(&b.start));
    columns.dedup_by(|next, previous| {
        let overlaps = next.start < previous.end + 1.0;
        if overlaps {
            previous.end = previous.end.max(next.end);
        }
        overlaps
    });
    columns
}

fn group_into_strips(mut pieces: Vec<LayoutPiece>) -> Vec<HorizontalStrip> {
    pieces.sort_by(|a, b| a.area.y0.total_cmp(&b.area.y0));
    let mut strips: Vec<HorizontalStrip> = Vec::new();
    for piece in pieces {
        match strips.last_mut() {
            Some(strip) if piece.area.y0 < strip.area.y1 - 0.05 * piece.size => {
                strip.area = strip.area.union(piece.area);
                strip.pieces.push(piece);
            }
            _ => strips.push(HorizontalStrip {
                area: piece.area,
                pieces: vec![piece],
            }),
        }
    }
    strips
}

fn flush_prose(prose: &mut Vec<LayoutPiece>, arranged: &mut Vec<LayoutPiece>) {
    let lines = spans::join_into_lines(std::mem::take(prose));
    // The longest line shows where the margin is, unless all are as short as the items of a list.
    let left = lines
        .iter()
        .map(|line| line.area.x0)
        .fold(f64::MAX, f64::min);
    let size = lines.iter().map(|line| line.size).fold(f64::MAX, f64::min);
    let right = lines
        .iter()
        .map(|line| line.area.x1)
        .fold(left + 12.0 * size, f64::max);
    arranged.extend(spans::join_into_paragraphs(lines, right));
}

/// In a narrow column, the spaces of a justified line can be as wide as the gaps of a table.
fn is_justified(strip: &HorizontalStrip, above: &LayoutPiece) -> bool {
    let indent = (above.area.x0 - strip.area.x0) / above.size;
    (-0.1..2.1).contains(&indent)
        && (strip.area.x1 - above.area.x1).abs() < 0.1 * above.size
        && strip.area.y1 - above.area.y1 < 2.0 * above.size
        && above.text.ends_with(char::is_lowercase)
        && strip.pieces.iter().all(|piece| piece.table.is_none())
}

/// Whether the first strip has lines of two texts, one of which goes on in the next strip.
fn mixes_two_texts(strips: &[HorizontalStrip]) -> bool {
    let [first, second, ..] = strips else {
        return false;
    };
    first
        .pieces
        .iter()
        .filter(|piece| columns::has_prose_width(piece))
        .count()
        > 1
        && borderless::is_drawn_within(second, &strips[..1])
}

/// Whether a strip has numbers side by side, like the row of a table.
fn has_adjacent_numbers(strip: &HorizontalStrip) -> bool {
    let is_number =
        |piece: &&LayoutPiece| PdfCellValueKind::of(&piece.text) == PdfCellValueKind::Number;
    strip.pieces.len() > 2 && strip.pieces.iter().filter(is_number).count() > 1
}

/// A running header and a page number above columns of prose look like the header of a table.
fn is_running_header(strips: &[HorizontalStrip]) -> bool {
    strips[0].pieces.len() > 1 && columns::find_by_gap(&strips[1..]).is_some()
}
