//! Finds tables by their borders. Where a border is missing, cells are merged.

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

use super::spans::{self, Glyph, Piece};
use crate::document::gaps::{Gap, Gaps};
use crate::document::table::{Cell, Row, Table};

/// Lines that are closer than this touch, or are one border.
const SLACK: f64 = 3.0;

/// A page with more lines in one direction shows a drawing. Comparing them would take too long.
const RULES: usize = 2000;

/// A straight line, `at` a height or a distance from the left.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    pub at: f64,
    pub from: f64,
    pub to: f64,
}

#[derive(Default)]
pub(super) struct Rules {
    pub horizontal: Vec<Rule>,
    vertical: Vec<Rule>,
}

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
    glyphs: Vec<Glyph>,
}

/// Returns the tables, and removes their glyphs.
pub(super) fn take_tables(glyphs: &mut Vec<Glyph>, rules: &Rules, gaps: &mut Gaps) -> Vec<Piece> {
    if rules.horizontal.len().max(rules.vertical.len()) > RULES {
        gaps.add_page(Gap::Layout);
        return Vec::new();
    }
    let mut grids: Vec<_> = rules
        .connected()
        .into_iter()
        .filter_map(Grid::new)
        .collect();
    // A table within another one takes its glyphs first.
    grids.sort_by(|a, b| a.area().area().total_cmp(&b.area().area()));
    grids
        .into_iter()
        .filter_map(|grid| grid.take(glyphs))
        .collect()
}

impl Rules {
    pub fn new(lines: impl Iterator<Item = Rect>) -> Self {
        let mut rules = Self::default();
        for line in lines {
            if line.width() > line.height() {
                rules.horizontal.push(Rule {
                    at: line.center().y,
                    from: line.x0,
                    to: line.x1,
                });
            } else {
                rules.vertical.push(Rule {
                    at: line.center().x,
                    from: line.y0,
                    to: line.y1,
                });
            }
        }
        Self {
            horizontal: merged(rules.horizontal),
            vertical: merged(rules.vertical),
        }
    }

    /// Whether a horizontal line touches a vertical one, as in a table.
    pub fn is_border(&self, rule: &Rule) -> bool {
        self.vertical.iter().any(|down| down.meets(rule))
    }

    fn connected(&self) -> Vec<Self> {
        let (mut horizontal, mut vertical) = (self.horizontal.clone(), self.vertical.clone());
        let mut groups = Vec::new();
        while let Some(first) = vertical.pop() {
            let mut group = Self::default();
            let mut reached = vec![first];
            while let Some(down) = reached.pop() {
                group.vertical.push(down);
                for across in horizontal.extract_if(.., |across| across.meets(&down)) {
                    group.horizontal.push(across);
                    reached.extend(vertical.extract_if(.., |down| down.meets(&across)));
                }
            }
            groups.push(group);
        }
        groups
    }
}

/// Joins lines that continue each other.
fn merged(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.sort_by(|a, b| a.at.total_cmp(&b.at));
    for level in rules.chunk_by_mut(|a, b| b.at - a.at < 0.6) {
        level.sort_by(|a, b| a.from.total_cmp(&b.from));
    }
    rules.dedup_by(|next, kept| {
        let continues =
            (next.at - kept.at).abs() < 0.6 && (kept.from..kept.to + 2.0).contains(&next.from);
        if continues {
            kept.to = kept.to.max(next.to);
        }
        continues
    });
    rules.retain(|rule| rule.to - rule.from > 2.0);
    rules
}

impl Rule {
    fn meets(&self, other: &Self) -> bool {
        let reaches = |rule: &Self, at| (rule.from - SLACK..rule.to + SLACK).contains(&at);
        reaches(self, other.at) && reaches(other, self.at)
    }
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

    fn take(mut self, glyphs: &mut Vec<Glyph>) -> Option<Piece> {
        let area = self.area();
        let inside: Vec<_> = glyphs
            .extract_if(.., |glyph| {
                area.contains((glyph.middle(), glyph.y - 0.3 * glyph.size))
            })
            .collect();
        let &Glyph { size, order, .. } = inside.first()?;
        self.add_missing_rows(&inside);

        let mut table = Table {
            rows: vec![Row::default(); self.ys.len() - 1],
            ..Table::default()
        };
        for field in self.fields(&inside) {
            let lines = spans::lines(spans::join(field.glyphs));
            let is_bold = lines.iter().all(|line| line.is_bold);
            let paragraphs = spans::paragraphs(lines, self.xs[field.columns.end]);
            let texts: Vec<_> = paragraphs
                .into_iter()
                .map(|paragraph| paragraph.text)
                .collect();
            let cell = Cell {
                is_bold,
                ..Cell::new(field.columns.start, field.columns.len(), &texts.join(" "))
            };
            table.rows[field.rows]
                .iter_mut()
                .for_each(|row| row.cells.push(cell.clone()));
        }
        for row in &mut table.rows {
            row.cells.sort_by_key(|cell| cell.columns.start);
        }
        Some(Piece {
            area,
            size,
            order,
            table: Some(table),
            ..Piece::default()
        })
    }

    /// Statements often have no borders between their rows. Where a cell holds a number on each of
    /// several lines, and the row's first cell has the same lines, each begins a row.
    fn add_missing_rows(&mut self, glyphs: &[Glyph]) {
        let area = self.area();
        for fields in self
            .fields(glyphs)
            .chunk_by(|a, b| a.rows.start == b.rows.start)
        {
            let columns: Vec<_> = fields
                .iter()
                .map(|field| spans::lines(spans::join(field.glyphs.clone())))
                .collect();
            let begins_row = |line: &Piece| {
                line.text
                    .trim_start_matches(['-', '−', '+', '¥', '$'])
                    .starts_with(|c: char| c.is_ascii_digit())
                    && columns[0]
                        .iter()
                        .any(|first| (first.area.y1 - line.area.y1).abs() < 1.0)
            };
            let numbers = columns[1..]
                .iter()
                .filter(|lines| lines.iter().all(begins_row))
                .max_by_key(|lines| lines.len());
            // Two lines may be one value that was wrapped, unless every cell has two.
            let numbers = numbers
                .filter(|lines| lines.len() > 2 || columns.iter().all(|other| other.len() != 1));
            for line in numbers.into_iter().flatten().skip(1) {
                self.ys.push(line.area.y0);
                self.rules.horizontal.push(Rule {
                    at: line.area.y0,
                    from: area.x0,
                    to: area.x1,
                });
            }
        }
        self.ys.sort_by(f64::total_cmp);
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
                        glyphs: Vec::new(),
                    }),
                }
                owners.resize(row * width + end, owner);
                start = end;
            }
        }
        // A word or number that sticks out of its cell stays whole.
        let touches =
            |a: &Glyph, b: &Glyph| a.c != ' ' && a.y == b.y && (b.x0 - a.x1).abs() < 0.03 * a.size;
        for word in glyphs.chunk_by(touches) {
            let column = self.xs[1..width].partition_point(|x| *x <= word[0].middle());
            let row = self.ys[1..height].partition_point(|y| *y <= word[0].y - 0.3 * word[0].size);
            fields[owners[row * width + column]].glyphs.extend(word);
        }
        fields
    }
}
