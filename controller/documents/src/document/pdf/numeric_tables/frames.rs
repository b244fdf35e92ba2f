//! Finds the rulings of tables that have other text beside them, such as a column of prose.

use hayro_interpret::kurbo::Rect;

use super::super::columns::has_prose_width;
use super::super::rulings::{RULING_TOLERANCE_POINTS, RulingLine};
use super::super::spans::LayoutPiece;

/// The narrowest table, and how far it may reach above its first rule and below its last, in points.
const MIN_TABLE_WIDTH_POINTS: f64 = 100.0;
const MAX_TABLE_OVERHANG_POINTS: f64 = 40.0;

/// A page with more long rulings shows a drawing.
const MAX_LONG_RULING_LINES: usize = 300;

/// Returns the areas between rulings of equal length that no text and no longer ruling extends beyond.
pub(super) fn find(pieces: &[LayoutPiece], rulings: &[RulingLine]) -> Vec<Rect> {
    let mut long_rulings: Vec<_> = rulings
        .iter()
        .filter(|ruling| ruling.to - ruling.from > MIN_TABLE_WIDTH_POINTS)
        .collect();
    if long_rulings.len() > MAX_LONG_RULING_LINES {
        return Vec::new();
    }
    let ends = |ruling: &RulingLine| {
        [ruling.from, ruling.to].map(|x| (x / RULING_TOLERANCE_POINTS).round() as i64)
    };
    long_rulings.sort_by(|a, b| ends(a).cmp(&ends(b)).then(a.at.total_cmp(&b.at)));

    let between = |top: &RulingLine, bottom: &RulingLine| {
        Rect::new(
            top.from - RULING_TOLERANCE_POINTS,
            top.at,
            top.to + RULING_TOLERANCE_POINTS,
            bottom.at,
        )
    };
    let is_closed = |top: &&RulingLine, bottom: &&RulingLine| {
        let area = between(top, bottom);
        let extends_beyond = |other: Rect| {
            other.overlaps(area)
                && (other.x0 < area.x0 - RULING_TOLERANCE_POINTS
                    || other.x1 > area.x1 + RULING_TOLERANCE_POINTS)
        };
        ends(top) == ends(bottom)
            && !pieces.iter().any(|piece| extends_beyond(piece.area))
            && !rulings.iter().any(|ruling| {
                extends_beyond(Rect::new(ruling.from, ruling.at, ruling.to, ruling.at))
            })
    };
    let mut frames = Vec::new();
    for stack in long_rulings
        .chunk_by(is_closed)
        .filter(|stack| stack.len() > 1)
    {
        let area = between(stack[0], stack[stack.len() - 1]);
        let at_same_height = || {
            pieces
                .iter()
                .filter(|piece| (area.y0..area.y1).contains(&piece.area.center().y))
        };
        let has_neighbour =
            at_same_height().any(|piece| has_prose_width(piece) && !piece.area.overlaps(area));
        // Financial statements draw their rulings only along the amounts, and have their labels outside.
        let is_label = |piece: &&LayoutPiece| {
            (area.x0..area.x0 + 2.0 * piece.size).contains(&piece.area.x0)
                && piece.text.starts_with(char::is_alphabetic)
        };
        if has_neighbour && at_same_height().filter(is_label).count() > 2 {
            frames.push(area.inflate(RULING_TOLERANCE_POINTS, MAX_TABLE_OVERHANG_POINTS));
        }
    }
    frames
}
