//! Joins the parts of a table whose borders do not touch, such as a boxed head and the rows below it.

use hayro_interpret::kurbo::Rect;

use super::super::figures::Trial;
use super::super::rules::{Rules, SLACK};
use super::super::spans::{Glyph, Piece};
use super::super::value::{self, Kind};
use super::{Field, Grid, glyphs_in};
use crate::document::gaps::Gaps;

/// The widest gap between two parts, in points. It may hold the name of a section.
const GAP: f64 = 30.0;

/// The most rows of a head in a box of its own.
const HEAD_ROWS: usize = 3;

/// Joins each grid that begins with values to the one right above it, if that has the same columns.
pub(super) fn join(mut grids: Vec<Grid>, glyphs: &[Glyph]) -> Vec<Grid> {
    grids.sort_by(|a, b| a.ys[0].total_cmp(&b.ys[0]));
    let mut joined: Vec<Grid> = Vec::new();
    for grid in grids {
        match joined.pop_if(|above| grid.continues(above, glyphs)) {
            Some(Grid {
                mut rules,
                mut ys,
                xs,
            }) => {
                rules.horizontal.extend(grid.rules.horizontal);
                rules.vertical.extend(grid.rules.vertical);
                ys.extend(grid.ys);
                joined.push(Grid { rules, xs, ys });
            }
            None => joined.push(grid),
        }
    }
    joined
}

impl Grid {
    /// If the grid is only the head of a table of figures, takes that table.
    pub(super) fn take_with_body(
        &self,
        glyphs: &mut Vec<Glyph>,
        rules: &Rules,
        gaps: &mut Gaps,
    ) -> Option<Piece> {
        let area = self.area();
        let below = Rect::new(area.x0, area.y1, area.x1, area.y1 + GAP);
        let is_digit_below = |glyph: &&Glyph| glyph.c.is_ascii_digit() && glyph.is_in(below);
        if self.ys.len() > HEAD_ROWS + 1
            || glyphs.iter().filter(is_digit_below).count() < 2
            || self.has_values(glyphs, HEAD_ROWS)
        {
            return None;
        }
        let column = Rect {
            y1: f64::MAX,
            ..area
        };
        let trial = Trial::of(glyphs_in(column, glyphs), rules);
        let is_whole = |piece: &Piece| {
            piece.table.is_some() && piece.area.y0 < area.center().y && piece.area.y1 > area.y1
        };
        let index = trial.pieces.iter().position(is_whole)?;
        let table = trial.accept(gaps).swap_remove(index);
        let taken = Rect {
            y0: table.area.y0,
            y1: table.area.y1,
            ..area
        };
        glyphs.retain(|glyph| !glyph.is_in(taken));
        Some(table)
    }

    fn continues(&self, above: &Self, glyphs: &[Glyph]) -> bool {
        let is_shared = |(own, theirs): (&f64, &f64)| (own - theirs).abs() < 1.5 * SLACK;
        (0.0..GAP).contains(&(self.area().y0 - above.area().y1))
            && self.xs.len() == above.xs.len()
            && self.xs.iter().zip(&above.xs).all(is_shared)
            && self.has_values(glyphs, 1)
    }

    /// Whether any of the first rows with several cells is mostly values.
    fn has_values(&self, glyphs: &[Glyph], count: usize) -> bool {
        let fields = self.fields(&glyphs_in(self.area(), glyphs));
        let has_values = |row: &[Field]| {
            let lines = row[1..].iter().filter_map(|field| field.lines.first());
            value::are_values(lines.map(|line| (Kind::of(&line.text), &*line.text)))
        };
        let rows = fields.chunk_by(|a, b| a.rows.start == b.rows.start);
        rows.filter(|row| row.len() > 1).take(count).any(has_values)
    }
}
