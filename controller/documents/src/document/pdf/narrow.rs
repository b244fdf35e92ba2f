//! Joins the personal numbers and addresses that narrow columns without borders have wrapped. It runs
//! before rows are found, because each line of digits would become a row.

use std::ops::Range;

use izar_filter::NumberKind;

use super::spans::Piece;
use crate::document::wrapped;

/// The furthest that a cell's next line is below the last, in multiples of the font's size.
const LEADING: f64 = 1.8;
/// The pieces that are looked at around one: several lines of a wide table.
const NEIGHBOURS: usize = 128;

/// The pieces of a page, with their indices from the top.
struct Page<'a> {
    pieces: &'a [Piece],
    downwards: Vec<usize>,
    /// When each was drawn, in order.
    orders: Vec<usize>,
}

pub(super) fn join(pieces: &mut Vec<Piece>) {
    let page = Page::new(pieces);
    let mut is_gone = vec![false; pieces.len()];
    let mut values = Vec::new();
    for &first in &page.downwards {
        if !is_gone[first]
            && let Some((lines, text)) = page.value_at(first)
        {
            lines[1..].iter().for_each(|line| is_gone[*line] = true);
            let height = pieces[first].area.y0..pieces[lines[lines.len() - 1]].area.y1;
            let row: Vec<_> = page.within(height.clone()).collect();
            values.push((first, text, height, row));
        }
    }

    for (first, text, height, mut row) in values {
        pieces[first].text = text;
        pieces[first].gaps.clear();
        // If each cell now has one line, they get the row's height, wherever they were aligned.
        row.retain(|index| !is_gone[*index]);
        row.sort_by(|a, b| pieces[*a].area.x0.total_cmp(&pieces[*b].area.x0));
        if row.is_sorted_by(|a, b| pieces[*a].area.x1 < pieces[*b].area.x0) {
            for index in row {
                let area = &mut pieces[index].area;
                area.y0 = area.y0.min(height.start);
                area.y1 = area.y1.max(height.end);
            }
        }
    }
    let mut is_gone = is_gone.into_iter();
    pieces.retain(|_| is_gone.next() == Some(false));
}

impl<'a> Page<'a> {
    fn new(pieces: &'a [Piece]) -> Self {
        let mut downwards: Vec<_> = (0..pieces.len()).collect();
        downwards.sort_by(|a, b| middle(&pieces[*a]).total_cmp(&middle(&pieces[*b])));
        let mut orders: Vec<_> = pieces.iter().map(|piece| piece.order).collect();
        orders.sort_unstable();
        Self {
            pieces,
            downwards,
            orders,
        }
    }

    /// The lines and the text of the longest value that begins with a piece.
    fn value_at(&self, first: usize) -> Option<(Vec<usize>, String)> {
        if !wrapped::is_part(&self.pieces[first].text) {
            return None;
        }
        let column = std::iter::successors(Some(first), |line| self.adjacent(*line, 0.6..LEADING));
        let lines: Vec<_> = column.take(wrapped::LINES).collect();
        let texts: Vec<_> = lines.iter().map(|line| &*self.pieces[*line].text).collect();
        (2..=lines.len()).rev().find_map(|count| {
            let (kind, text) = wrapped::join(&texts[..count])?;
            // Two figures of a column pass the weaker checks by chance.
            let is_certain = kind == NumberKind::Identity && text.len() >= 18 && count == 2
                || texts[0].contains('@');
            let is_unlike_figures = matches!(kind, NumberKind::Email | NumberKind::Identity)
                || texts[0].len() >= texts[count - 1].len() + 5
                || texts[0].starts_with("62") && text.len() >= 16;
            let is_one_cell = is_certain
                || self.is_drawn_as_cell(&lines[..count])
                || is_unlike_figures
                    && lines[1..count]
                        .iter()
                        .all(|line| self.cells_beside(*line) < self.cells_beside(first));
            is_one_cell.then(|| (lines[..count].to_vec(), text))
        })
    }

    /// Whether lines were drawn one after the other, but not as part of their whole column.
    fn is_drawn_as_cell(&self, lines: &[usize]) -> bool {
        let rank = |line: usize| {
            self.orders
                .partition_point(|order| *order < self.pieces[line].order)
        };
        let follows = |above, below| rank(above) + 1 == rank(below);
        let (first, last) = (lines[0], lines[lines.len() - 1]);
        lines.windows(2).all(|pair| follows(pair[0], pair[1]))
            && !self
                .adjacent(first, -LEADING..-0.6)
                .is_some_and(|above| follows(above, first))
            && !self
                .adjacent(last, 0.6..LEADING)
                .is_some_and(|below| follows(last, below))
    }

    fn cells_beside(&self, line: usize) -> usize {
        let area = self.pieces[line].area;
        self.within(area.y0..area.y1).count()
    }

    /// The piece of the same column at a distance below, in multiples of the font's size.
    fn adjacent(&self, line: usize, distance: Range<f64>) -> Option<usize> {
        let own = &self.pieces[line];
        let y = |sizes: f64| middle(own) + sizes * own.size;
        self.within(y(distance.start)..y(distance.end))
            .find(|other| {
                let area = self.pieces[*other].area;
                area.x0 < own.area.x1 && own.area.x0 < area.x1
            })
    }

    fn within(&self, height: Range<f64>) -> impl Iterator<Item = usize> {
        let start = self
            .downwards
            .partition_point(|index| middle(&self.pieces[*index]) < height.start);
        let below = self.downwards[start..].iter().copied().take(NEIGHBOURS);
        below.take_while(move |index| middle(&self.pieces[*index]) < height.end)
    }
}

fn middle(piece: &Piece) -> f64 {
    piece.area.center().y
}
