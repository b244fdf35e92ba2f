//! Joins the personal numbers and addresses that narrow columns without borders have wrapped. It runs
//! before rows are found, because each line of digits would become a row.

use std::ops::Range;

use izar_filter::PiiKind;

use super::spans::LayoutPiece;
use crate::document::wrapped_pii;

/// The furthest that a cell's next line is below the last, in multiples of the font's size.
const MAX_CELL_BASELINE_SPACING_EM: f64 = 1.8;
/// The most pieces that a search around one piece examines: several lines of a wide table.
const MAX_LAYOUT_PIECES_PER_NEIGHBOUR_SEARCH: usize = 128;

/// The pieces of a page, indexed by their vertical position.
struct TopDownLayoutPieces<'a> {
    pieces: &'a [LayoutPiece],
    top_down: Vec<usize>,
    /// The draw orders of all pieces, sorted.
    draw_orders: Vec<usize>,
}

pub(super) fn join_wrapped_values(pieces: &mut Vec<LayoutPiece>) {
    let piece_index = TopDownLayoutPieces::new(pieces);
    let mut is_removed = vec![false; pieces.len()];
    let mut values = Vec::new();
    for &first in &piece_index.top_down {
        if !is_removed[first]
            && let Some((lines, text)) = piece_index.wrapped_value_at(first)
        {
            lines[1..].iter().for_each(|line| is_removed[*line] = true);
            let height = pieces[first].area.y0..pieces[lines[lines.len() - 1]].area.y1;
            let row: Vec<_> = piece_index.pieces_within(height.clone()).collect();
            values.push((first, text, height, row));
        }
    }

    for (first, text, height, mut row) in values {
        pieces[first].text = text;
        pieces[first].word_gaps.clear();
        // If each cell now has one line, they get the row's height, wherever they were aligned.
        row.retain(|index| !is_removed[*index]);
        row.sort_by(|a, b| pieces[*a].area.x0.total_cmp(&pieces[*b].area.x0));
        if row.is_sorted_by(|a, b| pieces[*a].area.x1 < pieces[*b].area.x0) {
            for index in row {
                let area = &mut pieces[index].area;
                area.y0 = area.y0.min(height.start);
                area.y1 = area.y1.max(height.end);
            }
        }
    }
    let mut is_removed = is_removed.into_iter();
    pieces.retain(|_| is_removed.next() == Some(false));
}

impl<'a> TopDownLayoutPieces<'a> {
    fn new(pieces: &'a [LayoutPiece]) -> Self {
        let mut top_down: Vec<_> = (0..pieces.len()).collect();
        top_down.sort_by(|a, b| centre_y(&pieces[*a]).total_cmp(&centre_y(&pieces[*b])));
        let mut draw_orders: Vec<_> = pieces.iter().map(|piece| piece.draw_order).collect();
        draw_orders.sort_unstable();
        Self {
            pieces,
            top_down,
            draw_orders,
        }
    }

    /// The lines and the text of the longest value that begins with a piece.
    fn wrapped_value_at(&self, first: usize) -> Option<(Vec<usize>, String)> {
        if !wrapped_pii::can_be_value_line(&self.pieces[first].text) {
            return None;
        }
        let column = std::iter::successors(Some(first), |line| {
            self.adjacent(*line, 0.6..MAX_CELL_BASELINE_SPACING_EM)
        });
        let lines: Vec<_> = column.take(wrapped_pii::MAX_WRAPPED_PII_LINES).collect();
        let texts: Vec<_> = lines.iter().map(|line| &*self.pieces[*line].text).collect();
        (2..=lines.len()).rev().find_map(|count| {
            let (kind, text) = wrapped_pii::join(&texts[..count])?;
            // Two ordinary numbers of a column can pass the weaker checks by chance.
            let is_certain = kind == PiiKind::IdNumber && text.len() >= 18 && count == 2
                || texts[0].contains('@');
            let is_unlike_amounts = matches!(kind, PiiKind::Email | PiiKind::IdNumber)
                || texts[0].len() >= texts[count - 1].len() + 5
                || texts[0].starts_with("62") && text.len() >= 16;
            let is_one_cell = is_certain
                || self.is_drawn_as_cell(&lines[..count])
                || is_unlike_amounts
                    && lines[1..count]
                        .iter()
                        .all(|line| self.cells_beside(*line) < self.cells_beside(first));
            is_one_cell.then(|| (lines[..count].to_vec(), text))
        })
    }

    /// Whether lines were drawn one after the other, but not as part of their whole column.
    fn is_drawn_as_cell(&self, lines: &[usize]) -> bool {
        let rank = |line: usize| {
            self.draw_orders
                .partition_point(|order| *order < self.pieces[line].draw_order)
        };
        let follows = |above, below| rank(above) + 1 == rank(below);
        let first = lines[0];
        let last = lines[lines.len() - 1];
        lines.windows(2).all(|pair| follows(pair[0], pair[1]))
            && !self
                .adjacent(first, -MAX_CELL_BASELINE_SPACING_EM..-0.6)
                .is_some_and(|above| follows(above, first))
            && !self
                .adjacent(last, 0.6..MAX_CELL_BASELINE_SPACING_EM)
                .is_some_and(|below| follows(last, below))
    }

    fn cells_beside(&self, line: usize) -> usize {
        let area = self.pieces[line].area;
        self.pieces_within(area.y0..area.y1).count()
    }

    /// The piece of the same column at a distance below, in multiples of the font's size.
    fn adjacent(&self, line: usize, distance: Range<f64>) -> Option<usize> {
        let piece = &self.pieces[line];
        let y = |sizes: f64| centre_y(piece) + sizes * piece.size;
        self.pieces_within(y(distance.start)..y(distance.end))
            .find(|other| {
                let area = self.pieces[*other].area;
                area.x0 < piece.area.x1 && piece.area.x0 < area.x1
            })
    }

    fn pieces_within(&self, height: Range<f64>) -> impl Iterator<Item = usize> {
        let start = self
            .top_down
            .partition_point(|index| centre_y(&self.pieces[*index]) < height.start);
        let below = self.top_down[start..]
            .iter()
            .copied()
            .take(MAX_LAYOUT_PIECES_PER_NEIGHBOUR_SEARCH);
        below.take_while(move |index| centre_y(&self.pieces[*index]) < height.end)
    }
}

fn centre_y(piece: &LayoutPiece) -> f64 {
    piece.area.center().y
}
