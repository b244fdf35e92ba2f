//! Tells columns of text, which are read one after the other, from tables.
//!
//! Typesetters draw text in the order of reading, so a leap up and to the right begins a column, however
//! short. Where the order says nothing, a gap that strips share and their sentences decide.

use std::ops::Range;

use super::aligned::ROW_GAP;
use super::layout::{Strip, occupy};
use super::spans::{self, Piece};
use crate::document::gaps::{Gap, Gaps};

/// The narrowest column of prose, in multiples of the font's size.
const PROSE_WIDTH: f64 = 8.0;

/// The widest gap after a full line of a column, in the same unit.
const WIDEST_GUTTER: f64 = 5.0;

/// If the first strips are columns, returns how many are, and a place between the first two columns.
pub(super) fn find(strips: &[Strip], gaps: &mut Gaps) -> Option<(usize, f64)> {
    let pieces = as_drawn(strips);
    let Some((count, [left, right])) = (1..pieces.len()).find_map(|at| leap(strips, &pieces, at))
    else {
        let (count, gutter) = by_gap(strips)?;
        // They were drawn neither column by column nor line by line.
        let pieces = as_drawn(&strips[..count]);
        if (3..pieces.len()).contains(&turns(&pieces, gutter)) {
            gaps.add_page(Gap::Layout);
        }
        return Some((count, gutter));
    };
    let gutter = right
        .iter()
        .map(|piece| piece.area.x0)
        .fold(f64::MAX, f64::min);
    let is_prose = |line: &&Piece| {
        is_long(line) && (has_stop(line) || gutter - line.area.x1 < WIDEST_GUTTER * line.size)
    };
    let is_paired = |value: &&&Piece| {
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
        left.iter().any(is_prose) && left.iter().chain(right).any(|line| has_stop(line));
    let is_list = [left, right]
        .iter()
        .all(|side| side.iter().any(|line| spans::begins_item(&line.text)));
    if is_form {
        None
    } else if has_sentences || is_list || !has_rows {
        Some((count, gutter))
    } else {
        gaps.add_page(Gap::Layout);
        by_gap(strips)
    }
}

/// If the piece `at` begins a column of the first strips, returns their number, and their pieces on
/// each side of the gutter.
fn leap<'a>(
    strips: &[Strip],
    pieces: &'a [&'a Piece],
    at: usize,
) -> Option<(usize, [&'a [&'a Piece]; 2])> {
    let (before, after) = pieces.split_at(at);
    let top = after[0];
    if top.area.y0 + 0.5 * top.size > before[at - 1].area.y0 {
        return None;
    }
    let is_left = |piece: &&&Piece| piece.area.x1 < top.area.x0;
    let left = &before[at - before.iter().rev().take_while(is_left).count()..];
    let edge = left.iter().map(|piece| piece.area.x1).reduce(f64::max)?;
    let right = &after[..after
        .iter()
        .take_while(|piece| piece.area.x0 > edge)
        .count()];

    let orders = left[0].order..=right.last()?.order;
    let is_within = |strip: &&Strip| {
        strip
            .pieces
            .iter()
            .all(|piece| orders.contains(&piece.order))
    };
    let count = strips.iter().take_while(is_within).count();
    let covered: usize = strips[..count].iter().map(|strip| strip.pieces.len()).sum();
    // A cell of several lines leaps too, but another row follows it.
    let is_row = |next: &Strip| {
        next.area.y0 - strips[count - 1].area.y1 < ROW_GAP * top.size
            && occupy(&[], &next.pieces)
                .windows(2)
                .any(|pair| pair[0].end < top.area.x1 && pair[1].start > edge)
    };
    (covered == left.len() + right.len() && !strips.get(count).is_some_and(is_row))
        .then_some((count, [left, right]))
}

/// Like [`find`], by a gap that the first strips share.
pub(super) fn by_gap(strips: &[Strip]) -> Option<(usize, f64)> {
    let mut columns = Vec::new();
    let mut count = 0;
    for strip in strips {
        let wider = occupy(&columns, &strip.pieces);
        // The columns' first lines need not be level. Running titles and page numbers stand apart.
        let is_margin = count > 0
            && (count + 1 == strips.len() || (count == 1 && strips[0].pieces.len() < 4))
            && strip.area.y0 - strips[count - 1].area.y1 > 1.5 * strip.pieces[0].size;
        if (wider.len() < 2 && count > 0) || is_margin {
            break;
        }
        columns = wider;
        count += 1;
    }
    let pieces = as_drawn(&strips[..count]);
    let pair = columns.windows(2).find(|pair| are_prose(&pieces, pair))?;
    Some((count, pair[1].start))
}

fn are_prose(pieces: &[&Piece], pair: &[Range<f64>]) -> bool {
    let within = |column: &Range<f64>| {
        pieces
            .iter()
            .copied()
            .filter(|piece| column.contains(&piece.area.x0))
            .collect::<Vec<_>>()
    };
    let sides = [within(&pair[0]), within(&pair[1])];
    let is_wide =
        |side: &Vec<&Piece>| 3 * side.iter().filter(|piece| is_long(piece)).count() > side.len();
    if sides[0].len() < 2 {
        return false;
    }
    // Word processors draw a whole column before the next, but a table cell by cell.
    let turns = turns(pieces, pair[1].start);
    let lines = sides[0].len().min(sides[1].len());
    if turns == 2 || 3 * turns <= lines {
        // One column may be taken up by a table. A form's labels are also drawn before its values.
        let is_long_text = |side: &Vec<&Piece>| {
            let mut lines = side.clone();
            lines.retain(|piece| is_long(piece));
            lines.len() > 5 && has_running_sentences(&lines)
        };
        return sides.iter().all(is_wide) || sides.iter().any(is_long_text);
    }
    // Report writers draw both line by line. Then only the sentences tell.
    turns + 1 >= 2 * lines
        && sides
            .iter()
            .all(|side| is_wide(side) && has_running_sentences(side))
}

fn has_running_sentences(lines: &[&Piece]) -> bool {
    let runs_on = |pair: &&[&Piece]| {
        !pair[0].text.ends_with(['.', '。', '；'])
            && pair[1]
                .text
                .starts_with(|c: char| c.is_lowercase() || spans::is_chinese(c))
    };
    lines.iter().any(|line| has_stop(line))
        && 3 * lines.windows(2).filter(runs_on).count() >= lines.len()
}

fn as_drawn(strips: &[Strip]) -> Vec<&Piece> {
    let mut pieces: Vec<_> = strips.iter().flat_map(|strip| &strip.pieces).collect();
    pieces.sort_by_key(|piece| piece.order);
    pieces
}

/// How often the drawing comes to one side of a gutter.
fn turns(pieces: &[&Piece], gutter: f64) -> usize {
    pieces
        .chunk_by(|a, b| (a.area.x0 < gutter) == (b.area.x0 < gutter))
        .count()
}

pub(super) fn is_long(line: &Piece) -> bool {
    line.area.width() > PROSE_WIDTH * line.size
}

fn has_stop(line: &Piece) -> bool {
    line.text.ends_with('.') || line.text.contains(". ") || line.text.contains('。')
}
