//! Adds the borders that a table does not draw, but that its texts keep to.

use super::super::layout::occupy;
use super::super::rules::{self, Rule};
use super::super::spans::{self, Glyph, Piece};
use super::super::value::{self, Kind};
use super::{Field, Grid};

/// The first rows, in which the names of groups can be.
const GROUP_ROWS: usize = 3;

impl Grid {
    /// Many tables draw the borders of their columns only in the head. Returns whether it added any.
    pub(super) fn add_missing_columns(&mut self, fields: &[Field], glyphs: &[Glyph]) -> bool {
        let is_wide = |field: &&Field| {
            field.columns.len() > 1 && field.rows.len() == 1 && !field.lines.is_empty()
        };
        if !fields.iter().any(|field| is_wide(&field)) {
            return false;
        }
        let mut pieces = spans::join(glyphs.to_vec());
        pieces.sort_by(|a, b| a.area.center().y.total_cmp(&b.area.center().y));

        let drawn = self.rules.vertical.len();
        for field in fields.iter().filter(is_wide) {
            let (from, to) = (self.ys[field.rows.start], self.ys[field.rows.end]);
            let edges = &self.xs[field.columns.start..=field.columns.end];
            let [start, end] =
                [from, to].map(|y| pieces.partition_point(|piece| piece.area.center().y < y));
            let is_inside = |piece: &&Piece| {
                (edges[0]..edges[edges.len() - 1]).contains(&piece.area.center().x)
            };
            let inside: Vec<_> = pieces[start..end].iter().filter(is_inside).collect();
            let borders = implied_borders(
                &inside,
                &edges[1..edges.len() - 1],
                field.rows.start < GROUP_ROWS,
            );
            self.rules
                .vertical
                .extend(borders.into_iter().map(|at| Rule { at, from, to }));
        }
        let has_added = self.rules.vertical.len() > drawn;
        self.rules.vertical = rules::merged(std::mem::take(&mut self.rules.vertical));
        has_added
    }

    /// Invoices have their names and their items in one tall row. Returns whether it parted any.
    pub(super) fn add_missing_heads(&mut self, fields: &[Field]) -> bool {
        let mut borders = Vec::new();
        for row in fields.chunk_by(|a, b| a.rows.start == b.rows.start) {
            let Some(first) = row[0].lines.first() else {
                continue;
            };
            let is_named = |field: &Field| {
                field.lines.first().is_some_and(|name| {
                    Kind::of(&name.text) == Kind::Text
                        && (name.area.y1 - first.area.y1).abs() < 0.3 * name.size
                })
            };
            let has_numbers = |field: &&Field| {
                field.lines.len() > 1
                    && field.lines[1..]
                        .iter()
                        .all(|line| Kind::of(&line.text) == Kind::Number)
            };
            let height = self.ys[row[0].rows.start + 1] - self.ys[row[0].rows.start];
            if height > 6.0 * first.size
                && row.iter().all(is_named)
                && row.iter().filter(has_numbers).count() > 1
            {
                borders.push(first.area.y1);
            }
        }
        self.add_rows(borders)
    }

    /// Statements often have no borders between their rows. Where a cell holds a number on each of
    /// several lines, and the row's first cell has the same lines, each begins a row. Returns whether it
    /// added any.
    pub(super) fn add_missing_rows(&mut self, fields: &[Field]) -> bool {
        let mut borders = Vec::new();
        for row in fields.chunk_by(|a, b| a.rows.start == b.rows.start) {
            let begins_row = |line: &Piece| {
                let number = line
                    .text
                    .trim_start_matches(['-', '−', '+', '¥', '￥', '$']);
                number.starts_with(|c: char| c.is_ascii_digit())
                    && row[0]
                        .lines
                        .iter()
                        .any(|first| (first.area.y1 - line.area.y1).abs() < 0.3 * line.size)
            };
            let numbers = row[1..]
                .iter()
                .filter(|field| field.lines.iter().all(begins_row) && !self.is_wrapped(field))
                .map(|field| &field.lines)
                .max_by_key(|lines| lines.len());
            // A row with a single amount is one record, however many lines its other cells have.
            let is_single = |field: &Field| match &field.lines[..] {
                [only] => {
                    numbers.is_some_and(|lines| lines.len() < 3)
                        || (self.ys.len() > 4 && Kind::of(&only.text) == Kind::Number)
                }
                _ => false,
            };
            let is_sparse = |lines: &[Piece]| {
                lines
                    .windows(2)
                    .any(|pair| pair[1].area.y0 - pair[0].area.y1 > 2.0 * pair[0].size)
            };
            if let Some(lines) =
                numbers.filter(|lines| is_sparse(lines) || !row.iter().any(is_single))
            {
                borders.extend(lines.iter().skip(1).map(|line| line.area.y0));
            }
        }
        self.add_rows(borders)
    }

    fn add_rows(&mut self, borders: Vec<f64>) -> bool {
        let (from, to) = (self.area().x0, self.area().x1);
        self.rules
            .horizontal
            .extend(borders.iter().map(|&at| Rule { at, from, to }));
        self.ys.extend(&borders);
        self.ys.sort_by(f64::total_cmp);
        !borders.is_empty()
    }

    /// Whether the lines of a cell can be one number that was too long for it.
    pub(super) fn is_wrapped(&self, field: &Field) -> bool {
        let Some((last, full)) = field
            .lines
            .split_last()
            .filter(|(_, full)| (1..4).contains(&full.len()))
        else {
            return false;
        };
        let start: String = full.iter().map(|line| &*line.text).collect();
        full.iter().all(|line| self.is_full(field, line)) && value::can_be_cut(&start, &last.text)
    }

    /// Whether a line leaves no room for another character between the usual margins of a cell.
    pub(super) fn is_full(&self, field: &Field, line: &Piece) -> bool {
        const MARGINS: f64 = 12.0;
        let width = self.xs[field.columns.end] - self.xs[field.columns.start];
        let character = line.area.width() / line.text.chars().count() as f64;
        width - line.area.width() < MARGINS + character
    }
}

/// Those of the edges within a wide cell that part its pieces.
fn implied_borders(pieces: &[&Piece], edges: &[f64], may_have_groups: bool) -> Vec<f64> {
    // Neither a label that is spaced out, such as 合　计, nor one with its value.
    let is_word = |piece: &&&Piece| {
        piece.text.chars().nth(1).is_some() || !piece.text.starts_with(spans::is_chinese)
    };
    let places = occupy(&[], pieces.iter().copied());
    if places.len() < 2
        || pieces.iter().filter(is_word).count() < 2
        || pieces
            .iter()
            .any(|piece| piece.text.contains('：') || piece.text.ends_with(':'))
    {
        return Vec::new();
    }
    let column = |x: f64| edges.partition_point(|edge| *edge < x);
    let spans: Vec<_> = places
        .iter()
        .map(|place| (column(place.start + 1.0), column(place.end - 1.0)))
        .collect();

    let width = (edges.len() + 1) / spans.len();
    let are_groups = may_have_groups
        && width * spans.len() == edges.len() + 1
        && spans
            .iter()
            .enumerate()
            .all(|(index, (first, last))| first / width == index && last / width == index);
    let are_cells = spans.iter().all(|(first, last)| first == last)
        && spans[0] != spans[spans.len() - 1]
        && 3 * spans.len() > edges.len();
    if are_groups {
        edges
            .iter()
            .copied()
            .skip(width - 1)
            .step_by(width)
            .collect()
    } else if are_cells {
        edges.to_vec()
    } else {
        Vec::new()
    }
}

/// Whether a cell holds the numbers of many rows, in a grid with this many horizontal edges.
pub(super) fn is_column(field: &Field, edges: usize) -> bool {
    let numbers = field
        .lines
        .iter()
        .filter(|line| Kind::of(&line.text) == Kind::Number)
        .count();
    numbers > 4 || (numbers > 3 && edges < 5)
}
