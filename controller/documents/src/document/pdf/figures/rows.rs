//! Joins the lines of a table's body into rows.
//!
//! Each line of numbers is a row. A line of words is part of the row above or below it, or the name of a
//! section.

use super::super::spans;
use super::super::value::{self, Kind};
use super::Page;
use super::columns::Columns;
use super::line::{Chunk, Line};
use crate::document::table::{Cell, Row};

/// Lines that are further apart, in multiples of their size, are not of one cell.
const LEADING: f64 = 0.8;

struct Body<'a> {
    page: &'a Page<'a>,
    lines: &'a [Line<'a>],
    columns: &'a Columns,
    /// Whether a rule runs below nearly every row.
    is_ruled: bool,
}

pub(super) fn find(page: &Page<'_>, lines: &[Line<'_>], columns: &Columns) -> Vec<Row> {
    let mut body = Body {
        page,
        lines,
        columns,
        is_ruled: false,
    };
    let rules = (1..lines.len())
        .filter(|at| body.has_rule_above(*at))
        .count();
    let data = lines.iter().filter(|line| line.is_data).count();
    body.is_ruled = rules > 0 && 2 * (rules + 1) >= data;

    let mut rows = Vec::new();
    let mut start = 0;
    for at in 1..=lines.len() {
        if at == lines.len() || !body.continues(start, at) {
            rows.push(body.row(&lines[start..at]));
            start = at;
        }
    }
    rows
}

impl Body<'_> {
    /// Whether a line belongs to the row that begins at `start`.
    fn continues(&self, start: usize, at: usize) -> bool {
        let (row, line, above) = (&self.lines[start..at], &self.lines[at], &self.lines[at - 1]);
        if self.has_rule_above(at) || line.gap(above) > LEADING {
            return false;
        }
        let values = row.iter().find(|line| line.is_data);
        match (values, line.is_data) {
            (Some(values), true) => self.is_ruled && is_cut(values, line),
            // Lines that overlap in height are cells of different heights.
            _ if self.is_ruled || line.gap(above) < -0.1 => true,
            (Some(values), false) => self.ends(values, at),
            (None, _) => self.begins(at),
        }
    }

    /// Whether a line without values ends the cells of a row.
    fn ends(&self, values: &Line<'_>, at: usize) -> bool {
        let (line, next) = (&self.lines[at], self.lines.get(at + 1));
        let first = &line.chunks[0];
        let gap = line.gap(&self.lines[at - 1]);
        if next.is_some_and(|next| next.gap(line) < gap - 0.15) {
            return false;
        }
        let is_nearer = next.is_none_or(|next| gap < next.gap(line) - 0.15);
        if !self.columns.is_label(first) {
            return first.kind == Kind::Text
                && !self.columns.has_numbers(self.columns.nearest(first))
                || line.is_drawn_within(values);
        }
        if line.chunks.len() > 1 {
            return line.is_drawn_within(values) && is_nearer;
        }
        // The name of a section is not indented further than the rows on both sides of it.
        let is_indented = |other: &Line<'_>| first.x0 > other.chunks[0].x0 + 0.2 * line.size;
        line.is_bold() == values.chunks[0].piece.is_bold
            && (goes_on(first)
                || line.is_drawn_within(values)
                || !self.columns.is_label(&values.chunks[0])
                || (is_indented(values) && next.is_none_or(is_indented)))
    }

    /// Whether a line goes on with the label that the line above it has begun.
    fn begins(&self, at: usize) -> bool {
        let (line, above) = (&self.lines[at], &self.lines[at - 1]);
        let (first, label) = (&line.chunks[0], &above.chunks[0]);
        if above.chunks.len() > 1 || label.text.ends_with([':', '：']) {
            return false;
        }
        let is_unfinished = label.text.ends_with([',', '-', '/', '&', '、'])
            || [" and", " or", " of", " the", " for", " in", " to"]
                .iter()
                .any(|word| label.text.ends_with(word));
        match self.columns.is_label(first) {
            true => label.piece.is_bold == first.piece.is_bold && (goes_on(first) || is_unfinished),
            false => line.is_data && self.columns.is_label(label),
        }
    }

    fn has_rule_above(&self, at: usize) -> bool {
        let line = &self.lines[at];
        let rules = self
            .page
            .rules_between(self.lines[at - 1].middle(), line.middle());
        let last = &line.chunks[line.chunks.len() - 1];
        rules.iter().any(|rule| rule.covers(&last.range()))
    }

    fn row(&self, lines: &[Line<'_>]) -> Row {
        let mut cells: Vec<_> = (0..self.columns.len())
            .map(|index| Cell {
                is_bold: true,
                ..Cell::new(index, 1, "")
            })
            .collect();
        let has_values = lines
            .iter()
            .any(|line| line.is_data || line.chunks.len() > 1);
        for chunk in lines.iter().flat_map(|line| &line.chunks) {
            for (column, part) in self.place(chunk, has_values) {
                let cell = &mut cells[column];
                if self.is_ruled && value::can_be_cut(&cell.text, &part.text) {
                    cell.text += &part.text;
                } else {
                    spans::append(&mut cell.text, &part.text);
                }
                cell.is_bold &= part.piece.is_bold;
            }
        }
        cells
            .iter_mut()
            .for_each(|cell| cell.is_bold &= !cell.text.is_empty());
        Row::new(cells)
    }

    /// Gives a chunk its column, or several if it has run into the numbers of the next.
    fn place<'a>(&self, chunk: &Chunk<'a>, has_values: bool) -> Vec<(usize, Chunk<'a>)> {
        if !has_values && chunk.kind == Kind::Text {
            return vec![(0, chunk.clone())];
        }
        let under = self.columns.under(&chunk.range());
        if under.len() < 2 {
            return vec![(self.columns.nearest(chunk), chunk.clone())];
        }
        let parts = self.columns.split(chunk);
        if parts[1..].iter().all(|part| part.kind != Kind::Text) {
            parts
                .into_iter()
                .map(|part| (self.columns.nearest(&part), part))
                .collect()
        } else {
            vec![(under.start, chunk.clone())]
        }
    }
}

fn goes_on(chunk: &Chunk<'_>) -> bool {
    chunk
        .text
        .starts_with(|c: char| c.is_lowercase() || c == '(')
        && !spans::begins_item(&chunk.text)
}

/// Whether a line has the ends of numbers that were too long for their cells.
fn is_cut(values: &Line<'_>, line: &Line<'_>) -> bool {
    let start = |end: &Chunk<'_>| {
        values
            .chunks
            .iter()
            .find(|start| start.overlaps(&end.range()))
    };
    let pairs = || {
        line.chunks
            .iter()
            .filter_map(|end| Some((&start(end)?.text, end)))
    };
    let mut numbers = pairs().filter(|(_, end)| end.kind.has_digits());
    line.is_drawn_within(values)
        && numbers.all(|(start, end)| value::can_be_cut(start, &end.text))
        && pairs().any(|(start, end)| !value::are_alike(start, &end.text))
}
