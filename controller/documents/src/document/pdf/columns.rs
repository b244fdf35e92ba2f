//! Distinguishes columns of text, which are read one after the other, from tables.
//!
//! Typesetters draw text in reading order, so a jump up and to the right begins a column, however short. Where the
//! drawing order says nothing, a gap that strips share and their sentences decide.

use std::ops::Range;

use super::borderless::MAX_BORDERLESS_TABLE_ROW_GAP_EM;
use super::layout::{HorizontalStrip, occupied_ranges};
use super::spans::{self, LayoutPiece};
use crate::document::warnings::{WarningCollector, WarningKind};

/// The narrowest column of prose, in multiples of the font's size.
const MIN_PROSE_COLUMN_WIDTH_EM: f64 = 8.0;

/// The widest gap after a full line of a column, in the same unit.
const MAX_COLUMN_GUTTER_EM: f64 = 5.0;

/// Strips that hold columns of text.
pub(super) struct MultiColumnTextRegion {
    pub strip_count: usize,
    /// An x position between the first two columns.
    pub gutter: f64,
}

/// Finds the columns with which `strips` begin, if there are any.
pub(super) fn find(
    strips: &[HorizontalStrip],
    warnings: &mut WarningCollector,
) -> Option<MultiColumnTextRegion> {
    let pieces = in_drawing_order(strips);
    let Some((strip_count, [left, right])) =
        (1..pieces.len()).find_map(|at| detect_column_jump(strips, &pieces, at))
    else {
        let region = find_by_gap(strips)?;
        // They were drawn neither column by column nor line by line.
        let pieces = in_drawing_order(&strips[..region.strip_count]);
        if (3..pieces.len()).contains(&count_side_runs(&pieces, region.gutter)) {
            warnings.add_page(WarningKind::UnclearLayout);
        }
        return Some(region);
    };
    let gutter = right
        .iter()
        .map(|piece| piece.area.x0)
        .fold(f64::MAX, f64::min);
    let is_prose = |line: &&LayoutPiece| {
        has_prose_width(line)
            && (has_full_stop(line) || gutter - line.area.x1 < MAX_COLUMN_GUTTER_EM * line.size)
    };
    let is_paired = |value: &&&LayoutPiece| {
        left.iter()
            .any(|label| (label.area.y1 - value.area.y1).abs() < 0.3 * label.size)
    };
    // Forms also draw their labels before their values, and some reports a table column by column.
    let has_rows = 2 * right.iter().filter(is_paired).count() > right.len();
    let is_form = 2 * left
        .iter()
        .filter(|label| label.text.ends_with([':', '：']))
        .count()
        > left.len();
    let has_sentences =
        left.iter().any(is_prose) && left.iter().chain(right).any(|line| has_full_stop(line));
    let is_list = [left, right]
        .iter()
        .all(|side| side.iter().any(|line| spans::begins_list_item(&line.text)));
    if is_form {
        None
    } else if has_sentences || is_list || !has_rows {
        Some(MultiColumnTextRegion {
            strip_count,
            gutter,
        })
    } else {
        warnings.add_page(WarningKind::UnclearLayout);
        find_by_gap(strips)
    }
}

/// If the piece `at` begins a column of the first strips, returns their number, and their pieces on
/// each side of the gutter.
fn detect_column_jump<'a>(
    strips: &[HorizontalStrip],
    pieces: &'a [&'a LayoutPiece],
    at: usize,
) -> Option<(usize, [&'a [&'a LayoutPiece]; 2])> {
    let (before, after) = pieces.split_at(at);
    let top = after[0];
    if top.area.y0 + 0.5 * top.size > before[at - 1].area.y0 {
        return None;
    }
    let is_left = |piece: &&&LayoutPiece| piece.area.x1 < top.area.x0;
    let left = &before[at - before.iter().rev().take_while(is_left).count()..];
    let edge = left.iter().map(|piece| piece.area.x1).reduce(f64::max)?;
    let right = &after[..after
        .iter()
        .take_while(|piece| piece.area.x0 > edge)
        .count()];

    let orders = left[0].draw_order..=right.last()?.draw_order;
    let is_within = |strip: &&HorizontalStrip| {
        strip
            .pieces
            .iter()
            .all(|piece| orders.contains(&piece.draw_order))
    };
    let count = strips.iter().take_while(is_within).count();
    let covered: usize = strips[..count].iter().map(|strip| strip.pieces.len()).sum();
    // A cell of several lines causes a jump too, but another row follows it.
    let is_row = |next: &HorizontalStrip| {
        next.area.y0 - strips[count - 1].area.y1 < MAX_BORDERLESS_TABLE_ROW_GAP_EM * top.size
            && occupied_ranges(&[], &next.pieces)
                .windows(2)
                .any(|pair| pair[0].end < top.area.x1 && pair[1].start > edge)
    };
    (covered == left.len() + right.len() && !strips.get(count).is_some_and(is_row))
        .then_some((count, [left, right]))
}

/// Like [`find`], by a gap that the first strips share.
pub(super) fn find_by_gap(strips: &[HorizontalStrip]) -> Option<MultiColumnTextRegion> {
    let mut columns = Vec::new();
    let mut count = 0;
    for strip in strips {
        let wider = occupied_ranges(&columns, &strip.pieces);
        // The columns' first lines need not be level. Running titles and page numbers stand apart.
        let is_page_margin = count > 0
            && (count + 1 == strips.len() || (count == 1 && strips[0].pieces.len() < 4))
            && strip.area.y0 - strips[count - 1].area.y1 > 1.5 * strip.pieces[0].size;
        if (wider.len() < 2 && count > 0) || is_page_margin {
            break;
        }
        columns = wider;
        count += 1;
    }
    let pieces = in_drawing_order(&strips[..count]);
    let pair = columns.windows(2).find(|pair| are_prose(&pieces, pair))?;
    Some(MultiColumnTextRegion {
        strip_count: count,
        gutter: pair[1].start,
    })
}

fn are_prose(pieces: &[&LayoutPiece], pair: &[Range<f64>]) -> bool {
    let within = |column: &Range<f64>| {
        pieces
            .iter()
            .copied()
            .filter(|piece| column.contains(&piece.area.x0))
            .collect::<Vec<_>>()
    };
    let sides = [within(&pair[0]), within(&pair[1])];
    let is_wide = |side: &Vec<&LayoutPiece>| {
        3 * side.iter().filter(|piece| has_prose_width(piece)).count() > side.len()
    };
    if sides[0].len() < 2 {
        return false;
    }
    // Word processors draw a whole column before the next, but a table cell by cell.
    let side_count = count_side_runs(pieces, pair[1].start);
    let lines = sides[0].len().min(sides[1].len());
    if side_count == 2 || 3 * side_count <= lines {
        // One column may be taken up by a table. A form's labels are also drawn before its values.
        let is_long_text = |side: &Vec<&LayoutPiece>| {
            let mut lines = side.clone();
            lines.retain(|piece| has_prose_width(piece));
            lines.len() > 5 && has_running_sentences(&lines)
        };
        return sides.iter().all(is_wide) || sides.iter().any(is_long_text);
    }
    // Report writers draw both columns line by line. Then only the sentences decide.
    side_count + 1 >= 2 * lines
        && sides
            .iter()
            .all(|side| is_wide(side) && has_running_sentences(side))
}

fn has_running_sentences(lines: &[&LayoutPiece]) -> bool {
    let runs_on = |pair: &&[&LayoutPiece]| {
        !pair[0].text.ends_with(['.', '。', '；'])
            && pair[1]
                .text
                .starts_with(|c: char| c.is_lowercase() || spans::is_chinese(c))
    };
    lines.iter().any(|line| has_full_stop(line))
        && 3 * lines.windows(2).filter(runs_on).count() >= lines.len()
}

fn in_drawing_order(strips: &[HorizontalStrip]) -> Vec<&LayoutPiece> {
    let mut pieces: Vec<_> = strips.iter().flat_map(|strip| &strip.pieces).collect();
    pieces.sort_by_key(|piece| piece.draw_order);
    pieces
}

/// The number of runs of consecutively drawn pieces that stay on one side of a gutter.
fn count_side_runs(pieces: &[&LayoutPiece], gutter: f64) -> usize {
    pieces
        .chunk_by(|a, b| (a.area.x0 < gutter) == (b.area.x0 < gutter))
        .count()
}

pub(super) fn has_prose_width(line: &LayoutPiece) -> bool {
    line.area.width() > MIN_PROSE_COLUMN_WIDTH_EM * line.size
}

fn has_full_stop(line: &LayoutPiece) -> bool {
    line.text.ends_with('.') || line.text.contains(". ") || line.text.contains('。')
}
