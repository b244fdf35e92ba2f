//! Finds tables of figures whose cells have few borders or none.
//!
//! Heads vary too much to be recognized, but rows of numbers do not. So the `extent` of the body is found
//! first. It gives the `columns`, the lines above it give their `names`, and `rows` joins the lines of
//! wrapped cells.

mod columns;
mod extent;
mod frames;
mod line;
mod names;
mod rows;

use std::ops::Range;

use hayro_interpret::kurbo::Rect;

use super::aligned::ROW_GAP;
use super::columns::is_long;
use super::rules::{Rule, Rules};
use super::spans::{self, Glyph, Piece};
use super::value::Kind;
use crate::document::gaps::{Gap, Gaps};
use crate::document::table::Table;
use columns::Columns;
use line::Line;

/// A part of a page as it is read here, for a caller who may read it otherwise.
pub(super) struct Trial {
    pub pieces: Vec<Piece>,
    is_doubtful: bool,
}

struct Page<'a> {
    lines: Vec<Line<'a>>,
    /// From the top, including typed ones.
    horizontal: Vec<Rule>,
    vertical: &'a [Rule],
}

/// Replaces the pieces of each table with one that holds it.
pub(super) fn gather(pieces: &mut Vec<Piece>, rules: &Rules, gaps: &mut Gaps) {
    super::narrow::join(pieces);
    let ends_in_digit = |piece: &&Piece| {
        let mut last = piece.text.chars().rev().take(6);
        last.any(|c| c.is_ascii_digit())
    };
    if pieces.iter().filter(ends_in_digit).count() < 2 {
        return;
    }
    let everywhere = Rect::new(f64::MIN, f64::MIN, f64::MAX, f64::MAX);
    for frame in frames::find(pieces, &rules.horizontal)
        .into_iter()
        .chain([everywhere])
    {
        let is_inside = |piece: &Piece| frame.contains_rect(piece.area);
        let inside = pieces.iter().filter(|piece| is_inside(piece));
        let tables = Page::new(inside, rules).tables(gaps);
        pieces.retain(|piece| {
            let is_taken = |table: &Piece| table.area.contains(piece.area.center());
            piece.table.is_some() || !is_inside(piece) || !tables.iter().any(is_taken)
        });
        pieces.extend(tables);
    }
}

/// Counts the lines of a cell that have numbers side by side.
pub(super) fn crowded_lines(pieces: &[Piece]) -> usize {
    if pieces.len() < 2 && pieces.iter().all(|piece| piece.gaps.is_empty()) {
        return 0;
    }
    let is_crowded = |line: &&Line<'_>| {
        line.is_data
            && line.chunks[1..]
                .iter()
                .any(|chunk| chunk.kind == Kind::Number)
    };
    line::lines(pieces.iter()).iter().filter(is_crowded).count()
}

impl Trial {
    pub fn of(glyphs: Vec<Glyph>, rules: &Rules) -> Self {
        let mut pieces = spans::join(glyphs);
        let mut gaps = Gaps::default();
        // Warnings about pages need a page.
        gaps.page = Some(1);
        gather(&mut pieces, rules, &mut gaps);
        Self {
            pieces,
            is_doubtful: gaps.count(Gap::Layout) > 0,
        }
    }

    pub fn accept(self, gaps: &mut Gaps) -> Vec<Piece> {
        if self.is_doubtful {
            gaps.add_page(Gap::Layout);
        }
        self.pieces
    }
}

impl<'a> Page<'a> {
    fn new(pieces: impl Iterator<Item = &'a Piece> + Clone, rules: &'a Rules) -> Self {
        let mut horizontal = rules.horizontal.clone();
        horizontal.extend(pieces.clone().filter_map(line::typed_rule));
        horizontal.sort_by(|a, b| a.at.total_cmp(&b.at));
        Self {
            lines: line::lines(pieces.filter(|piece| line::typed_rule(piece).is_none())),
            horizontal,
            vertical: &rules.vertical,
        }
    }

    fn tables(&self, gaps: &mut Gaps) -> Vec<Piece> {
        let mut tables = Vec::new();
        // The lines before `free` belong to a table.
        let (mut free, mut next) = (0, 0);
        while let Some(first) = (next..self.lines.len()).find(|at| self.lines[*at].is_data) {
            let start = self.skip_numeric_head(first);
            let body = start..self.end_of_body(start);
            next = body.end;
            if let Some(table) = self.table(free..first, body, gaps) {
                tables.push(table);
                free = next;
            }
        }
        tables
    }

    /// The head may take the last lines of `above`, and has those from there to the body.
    fn table(&self, above: Range<usize>, body: Range<usize>, gaps: &mut Gaps) -> Option<Piece> {
        let mut columns = Columns::of(&self.lines[body.clone()])?;
        let top = self.top_of_head(above.clone(), &body, &columns)?;
        let start = self.end_of_head(top..body.start, &columns);
        let (head, body) = (&self.lines[top..start], &self.lines[start..body.end]);

        // Tables of words, and texts side by side, are left to the order of drawing.
        let data = body.iter().filter(|line| line.is_data).count();
        let wordy = body
            .iter()
            .filter(|line| !line.is_data && line.chunks.len() > 1);
        let is_framed = !head.is_empty() && self.is_ruled(start, &columns.ranges()[1..]);
        let is_large = data > 1 && columns.len() > 2 && (data > 2 || !head.is_empty());
        let is_single = columns.len() > 3
            && head
                .last()
                .is_some_and(|names| names.chunks.len() + 1 >= columns.len());
        if !(is_large || is_single || (is_framed && data > 1))
            || wordy.count() > data
            || has_prose(body, &columns)
        {
            return None;
        }

        let names = names::find(self, head, &mut columns);
        // What stands right above the columns may be the start of their names.
        let is_cut = above.contains(&top.wrapping_sub(1)) && {
            let line = &self.lines[top - 1];
            !columns.is_label(&line.chunks[0])
                && !line.has_label()
                && !line.has_table()
                && self.lines[top].gap(line) < 0.5
                && !self.is_ruled(top, &columns.ranges()[1..])
        };
        if names.is_doubtful || is_cut {
            gaps.add_page(Gap::Layout);
        }
        let mut table = Table::default();
        table.rows.extend(names.row);
        table.rows.extend(rows::find(self, body, &columns));

        let chunks = || head.iter().chain(body).flat_map(|line| &line.chunks);
        let areas = chunks().map(|chunk| chunk.piece.area);
        Some(Piece {
            area: areas.reduce(|a, b| Rect::union(&a, b))?,
            size: body[0].size,
            order: chunks().map(|chunk| chunk.piece.order).min()?,
            table: Some(table.into()),
            ..Piece::default()
        })
    }

    /// Whether rules right above a line reach all of these places.
    fn is_ruled(&self, at: usize, places: &[Range<f64>]) -> bool {
        let above = at.checked_sub(1).map(|above| &self.lines[above]);
        let (top, bottom) = match (above, self.lines.get(at)) {
            (Some(above), Some(line)) => (above.middle(), line.middle()),
            (None, Some(line)) => (line.top - ROW_GAP * line.size, line.middle()),
            (Some(above), None) => (above.middle(), above.bottom + ROW_GAP * above.size),
            (None, None) => return false,
        };
        let rules = self.rules_between(top, bottom);
        places
            .iter()
            .all(|place| rules.iter().any(|rule| rule.covers(place)))
    }

    fn rules_between(&self, top: f64, bottom: f64) -> &[Rule] {
        let start = self.horizontal.partition_point(|rule| rule.at < top);
        let count = self.horizontal[start..].partition_point(|rule| rule.at < bottom);
        &self.horizontal[start..start + count]
    }
}

/// Whether a column is running text that happens to stand beside the table.
fn has_prose(body: &[Line<'_>], columns: &Columns) -> bool {
    let mut running = vec![0; columns.len()];
    for line in body {
        for chunk in [&line.chunks[0], &line.chunks[line.chunks.len() - 1]]
            .iter()
            .take(line.chunks.len())
        {
            let is_running = is_long(chunk.piece)
                && ((chunk.words.len() > 4 && chunk.text.starts_with(char::is_lowercase))
                    || chunk.text.contains(['，', '。']));
            running[columns.nearest(chunk)] += usize::from(is_running);
        }
    }
    running.iter().any(|count| 3 * count > body.len())
}
