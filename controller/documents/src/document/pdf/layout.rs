//! Puts the pieces of a page into the order of reading.
//!
//! The page is cut into horizontal strips. Strips that share a vertical gap are either columns of prose,
//! which are read one after the other, or a table, which is read row by row.

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

use super::rules::Rules;
use super::spans::{self, Piece};
use super::value::Kind;
use super::{aligned, columns, figures};
use crate::document::gaps::{Gap, Gaps};

/// Pieces whose heights overlap.
pub(super) struct Strip {
    pub area: Rect,
    pub pieces: Vec<Piece>,
}

/// Returns paragraphs and tables.
pub(super) fn arrange(mut pieces: Vec<Piece>, rules: &Rules, gaps: &mut Gaps) -> Vec<Piece> {
    figures::gather(&mut pieces, rules, gaps);
    let mut strips = strips(pieces);
    let mut parts = Vec::new();
    let mut prose = Vec::new();
    let mut follows_figures = false;
    while !strips.is_empty() {
        if let Some((count, gutter)) = columns::find(&strips, gaps) {
            end_prose(&mut prose, &mut parts);
            let pieces = strips.drain(..count).flat_map(|strip| strip.pieces);
            let (left, right) = pieces.partition(|piece| piece.area.x0 < gutter);
            parts.extend(arrange(left, rules, gaps));
            parts.extend(arrange(right, rules, gaps));
        } else if prose
            .last()
            .is_some_and(|above| is_justified(&strips[0], above))
        {
            prose.extend(spans::lines(strips.remove(0).pieces));
        } else if !is_running_title(&strips)
            && let Some(table) = aligned::take_table(&mut strips, gaps)
        {
            end_prose(&mut prose, &mut parts);
            parts.push(table);
        } else {
            let has_figures = has_figures(&strips[0]);
            if is_mixed(&strips) || (has_figures && follows_figures) {
                gaps.add_page(Gap::Layout);
            }
            follows_figures = has_figures;
            for piece in strips.remove(0).pieces {
                if piece.table.is_some() {
                    end_prose(&mut prose, &mut parts);
                    parts.push(piece);
                } else {
                    prose.push(piece);
                }
            }
        }
    }
    end_prose(&mut prose, &mut parts);
    parts
}

/// Adds pieces to the horizontal ranges that have text.
pub(super) fn occupy<'a>(
    columns: &[Range<f64>],
    pieces: impl IntoIterator<Item = &'a Piece>,
) -> Vec<Range<f64>> {
    let mut columns = columns.to_vec();
    columns.extend(pieces.into_iter().map(|piece| piece.area.x0..piece.area.x1));
    columns.sort_by(|a, b| a.start.total_cmp(&b.start));
    columns.dedup_by(|next, kept| {
        let overlaps = next.start < kept.end + 1.0;
        if overlaps {
            kept.end = kept.end.max(next.end);
        }
        overlaps
    });
    columns
}

fn strips(mut pieces: Vec<Piece>) -> Vec<Strip> {
    pieces.sort_by(|a, b| a.area.y0.total_cmp(&b.area.y0));
    let mut strips: Vec<Strip> = Vec::new();
    for piece in pieces {
        match strips.last_mut() {
            Some(strip) if piece.area.y0 < strip.area.y1 - 0.05 * piece.size => {
                strip.area = strip.area.union(piece.area);
                strip.pieces.push(piece);
            }
            _ => strips.push(Strip {
                area: piece.area,
                pieces: vec![piece],
            }),
        }
    }
    strips
}

fn end_prose(prose: &mut Vec<Piece>, parts: &mut Vec<Piece>) {
    let lines = spans::lines(std::mem::take(prose));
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
    parts.extend(spans::paragraphs(lines, right));
}

/// In a narrow column, the spaces of a justified line can be as wide as the gaps of a table.
fn is_justified(strip: &Strip, above: &Piece) -> bool {
    let indent = (above.area.x0 - strip.area.x0) / above.size;
    (-0.1..2.1).contains(&indent)
        && (strip.area.x1 - above.area.x1).abs() < 0.1 * above.size
        && strip.area.y1 - above.area.y1 < 2.0 * above.size
        && above.text.ends_with(char::is_lowercase)
        && strip.pieces.iter().all(|piece| piece.table.is_none())
}

/// Whether the first strip has lines of two texts, one of which goes on in the next strip.
fn is_mixed(strips: &[Strip]) -> bool {
    let [first, second, ..] = strips else {
        return false;
    };
    first
        .pieces
        .iter()
        .filter(|piece| columns::is_long(piece))
        .count()
        > 1
        && aligned::is_drawn_within(second, &strips[..1])
}

/// Whether a strip has numbers side by side, like the row of a table.
fn has_figures(strip: &Strip) -> bool {
    let is_number = |piece: &&Piece| Kind::of(&piece.text) == Kind::Number;
    strip.pieces.len() > 2 && strip.pieces.iter().filter(is_number).count() > 1
}

/// A title and a page number above columns of prose look like the head of a table.
fn is_running_title(strips: &[Strip]) -> bool {
    strips[0].pieces.len() > 1 && columns::by_gap(&strips[1..]).is_some()
}
