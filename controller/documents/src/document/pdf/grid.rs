//! Finds tables by their borders. Where a border is missing, cells are merged, unless their texts show
//! otherwise (`implied`). A table of figures with only a few borders is left to `figures`.

mod cells;
mod implied;
mod stacked;

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

use super::figures::{self, Trial};
use super::rules::{Rule, Rules, SLACK};
use super::spans::{self, Glyph, Piece};
use crate::document::gaps::{Gap, Gaps};

/// A page with more lines in one direction shows a drawing. Comparing them would take too long.
const RULES: usize = 2000;

/// Lines that touch each other, and the edges of the columns and rows that they form.
struct Grid {
    rules: Rules,
    xs: Vec<f64>,
    ys: Vec<f64>,
}

/// A cell with its borders.
struct Field {
    rows: Range<usize>,
    columns: Range<usize>,
    /// Its text, from the top.
    lines: Vec<Piece>,
    /// How many of its lines have numbers side by side.
    crowded: usize,
}

/// Returns the tables, and removes their glyphs.
pub(super) fn take_tables(glyphs: &mut Vec<Glyph>, rules: &Rules, gaps: &mut Gaps) -> Vec<Piece> {
    if rules.horizontal.len().max(rules.vertical.len()) > RULES {
        gaps.add_page(Gap::Layout);
        return Vec::new();
    }
    let grids = rules.connected().into_iter().filter_map(Grid::new);
    let mut grids = stacked::join(grids.collect(), glyphs);
    // A table within another one takes its glyphs first.
    grids.sort_by(|a, b| a.area().area().total_cmp(&b.area().area()));
    grids
        .into_iter()
        .flat_map(|grid| grid.take(glyphs, rules, gaps))
        .collect()
}

impl Grid {
    fn new(mut rules: Rules) -> Option<Self> {
        let edges = |borders: &[Rule], crossing: &[Rule]| {
            // Many tables are open at their sides.
            let mut edges: Vec<_> = borders.iter().map(|rule| rule.at).collect();
            edges.extend(crossing.iter().map(|rule| rule.from).reduce(f64::min));
            edges.extend(crossing.iter().map(|rule| rule.to).reduce(f64::max));
            edges.sort_by(f64::total_cmp);
            edges.dedup_by(|next, kept| *next - *kept < 1.5 * SLACK);
            edges
        };
        let xs = edges(&rules.vertical, &rules.horizontal);
        // An underline may touch a border, but it does not run from one to another.
        let is_edge = |x: f64| xs.iter().any(|edge| (edge - x).abs() < 1.5 * SLACK);
        rules
            .horizontal
            .retain(|rule| is_edge(rule.from) && is_edge(rule.to));
        let ys = edges(&rules.horizontal, &rules.vertical);
        // Boxes of different widths that touch each other are the fields of a form.
        let at_top = rules
            .horizontal
            .iter()
            .filter(|rule| rule.at - ys[0] < SLACK);
        let is_ragged = ys.len() < 4
            && at_top
                .map(|rule| rule.to)
                .reduce(f64::max)
                .is_some_and(|right| xs[xs.len() - 1] - right > 2.0 * SLACK);
        (!is_ragged && xs.len() > 2 && ys.len() > 1 && rules.horizontal.len() > 1).then_some(Self {
            rules,
            xs,
            ys,
        })
    }

    fn area(&self) -> Rect {
        Rect::new(
            self.xs[0],
            self.ys[0],
            self.xs[self.xs.len() - 1],
            self.ys[self.ys.len() - 1],
        )
    }

    fn take(mut self, glyphs: &mut Vec<Glyph>, rules: &Rules, gaps: &mut Gaps) -> Vec<Piece> {
        if let Some(table) = self.take_with_body(glyphs, rules, gaps) {
            return vec![table];
        }
        let area = self.area();
        let mut inside: Vec<_> = glyphs.extract_if(.., |glyph| glyph.is_in(area)).collect();
        let mut fields = self.fields(&inside);
        let mut pieces = self.take_boxed(&fields, &mut inside, rules, gaps);
        if !pieces.is_empty() || self.add_missing_columns(&fields, &inside) {
            fields = self.fields(&inside);
        }
        if self.add_missing_heads(&fields) {
            fields = self.fields(&inside);
        }

        let crowded: usize = fields.iter().map(|field| field.crowded).sum();
        let has_columns = fields
            .iter()
            .any(|field| implied::is_column(field, self.ys.len()));
        if has_columns || (crowded > 1 && 2 * crowded >= self.ys.len()) {
            let trial = Trial::of(inside.clone(), rules);
            let texts = trial
                .pieces
                .iter()
                .filter(|piece| piece.table.is_none())
                .count();
            if texts < trial.pieces.len() && texts <= self.xs.len() {
                pieces.extend(trial.accept(gaps));
                return pieces;
            }
        }
        if crowded > 2 {
            gaps.add_page(Gap::Layout);
        }
        if self.add_missing_rows(&fields) {
            fields = self.fields(&inside);
        }
        pieces.extend(self.tables(fields, &rules.shades, gaps));
        pieces
    }

    /// A form may have a whole table, with its head but without borders, in one of its rows.
    fn take_boxed(
        &self,
        fields: &[Field],
        glyphs: &mut Vec<Glyph>,
        rules: &Rules,
        gaps: &mut Gaps,
    ) -> Vec<Piece> {
        let is_box = |field: &&Field| field.columns.len() + 1 == self.xs.len() && field.crowded > 1;
        let mut pieces = Vec::new();
        for field in fields.iter().filter(is_box) {
            let area = Rect {
                y0: self.ys[field.rows.start],
                y1: self.ys[field.rows.end],
                ..self.area()
            };
            let trial = Trial::of(glyphs_in(area, glyphs), rules);
            let mut tables = trial.pieces.iter().filter_map(|piece| piece.table.as_ref());
            if tables.any(|fragment| fragment.table.rows[0].is_head) {
                glyphs.retain(|glyph| !glyph.is_in(area));
                pieces.extend(trial.accept(gaps));
            }
        }
        pieces
    }

    fn fields(&self, glyphs: &[Glyph]) -> Vec<Field> {
        let (width, height) = (self.xs.len() - 1, self.ys.len() - 1);
        let is_drawn = |rules: &[Rule], at: f64, side: &[f64]| {
            rules.iter().any(|rule| {
                (rule.at - at).abs() < 1.5 * SLACK
                    && (rule.from..rule.to).contains(&side[0].midpoint(side[1]))
            })
        };
        let mut fields: Vec<Field> = Vec::new();
        // The field of each square, row by row.
        let mut owners: Vec<usize> = Vec::new();
        for row in 0..height {
            let mut start = 0;
            for end in (1..=width).filter(|end| {
                *end == width || is_drawn(&self.rules.vertical, self.xs[*end], &self.ys[row..])
            }) {
                let above = row
                    .checked_sub(1)
                    .map(|above| owners[above * width + start]);
                let is_open = !is_drawn(&self.rules.horizontal, self.ys[row], &self.xs[start..]);
                let owner = above
                    .filter(|above| is_open && fields[*above].columns == (start..end))
                    .unwrap_or(fields.len());
                match fields.get_mut(owner) {
                    Some(field) => field.rows.end = row + 1,
                    None => fields.push(Field {
                        rows: row..row + 1,
                        columns: start..end,
                        lines: Vec::new(),
                        crowded: 0,
                    }),
                }
                owners.resize(row * width + end, owner);
                start = end;
            }
        }
        // A word or number that sticks out of its cell stays whole.
        let touches =
            |a: &Glyph, b: &Glyph| a.c != ' ' && a.y == b.y && (b.x0 - a.x1).abs() < 0.03 * a.size;
        let mut contents = vec![Vec::new(); fields.len()];
        for word in glyphs.chunk_by(touches) {
            let column = self.xs[1..width].partition_point(|x| *x <= word[0].middle());
            let row = self.ys[1..height].partition_point(|y| *y <= word[0].y - 0.3 * word[0].size);
            contents[owners[row * width + column]].extend(word);
        }
        for (field, glyphs) in fields.iter_mut().zip(contents) {
            let pieces = spans::join(glyphs);
            field.crowded = figures::crowded_lines(&pieces);
            field.lines = spans::lines(pieces);
        }
        fields
    }
}

fn glyphs_in(area: Rect, glyphs: &[Glyph]) -> Vec<Glyph> {
    glyphs
        .iter()
        .filter(|glyph| glyph.is_in(area))
        .copied()
        .collect()
}
