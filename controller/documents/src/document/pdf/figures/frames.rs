//! Finds the rules of tables that have other text beside them, such as a column of prose.

use hayro_interpret::kurbo::Rect;

use super::super::columns::is_long;
use super::super::rules::{Rule, SLACK};
use super::super::spans::Piece;

/// The narrowest table, and how far it may reach above its first rule and below its last, in points.
const WIDTH: f64 = 100.0;
const REACH: f64 = 40.0;

/// A page with more long rules shows a drawing.
const RULES: usize = 300;

/// Returns the areas between rules of one length that no text and no longer rule runs out of.
pub(super) fn find(pieces: &[Piece], rules: &[Rule]) -> Vec<Rect> {
    let mut long: Vec<_> = rules
        .iter()
        .filter(|rule| rule.to - rule.from > WIDTH)
        .collect();
    if long.len() > RULES {
        return Vec::new();
    }
    let ends = |rule: &Rule| [rule.from, rule.to].map(|x| (x / SLACK).round() as i64);
    long.sort_by(|a, b| ends(a).cmp(&ends(b)).then(a.at.total_cmp(&b.at)));

    let between =
        |top: &Rule, bottom: &Rule| Rect::new(top.from - SLACK, top.at, top.to + SLACK, bottom.at);
    let is_closed = |top: &&Rule, bottom: &&Rule| {
        let area = between(top, bottom);
        let runs_out = |other: Rect| {
            other.overlaps(area) && (other.x0 < area.x0 - SLACK || other.x1 > area.x1 + SLACK)
        };
        ends(top) == ends(bottom)
            && !pieces.iter().any(|piece| runs_out(piece.area))
            && !rules
                .iter()
                .any(|rule| runs_out(Rect::new(rule.from, rule.at, rule.to, rule.at)))
    };
    let mut frames = Vec::new();
    for stack in long.chunk_by(is_closed).filter(|stack| stack.len() > 1) {
        let area = between(stack[0], stack[stack.len() - 1]);
        let level = || {
            pieces
                .iter()
                .filter(|piece| (area.y0..area.y1).contains(&piece.area.center().y))
        };
        let has_neighbour = level().any(|piece| is_long(piece) && !piece.area.overlaps(area));
        // Accounts draw their rules only along the amounts, and have their labels outside.
        let is_label = |piece: &&Piece| {
            (area.x0..area.x0 + 2.0 * piece.size).contains(&piece.area.x0)
                && piece.text.starts_with(char::is_alphabetic)
        };
        if has_neighbour && level().filter(is_label).count() > 2 {
            frames.push(area.inflate(SLACK, REACH));
        }
    }
    frames
}
