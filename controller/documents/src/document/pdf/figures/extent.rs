//! Finds the lines at which a table's head and body begin and end.

use std::ops::Range;

use super::super::aligned::ROW_GAP;
use super::super::caption;
use super::super::value::{self, Kind};
use super::Page;
use super::columns::Columns;
use super::line::{self, Chunk, Line};
use crate::document::table;

/// The most lines of a head.
const HEAD_LINES: usize = 12;

/// The most lines between two rows of numbers, and the most lines of numbers in a head.
const OTHER_LINES: usize = 4;

impl Page<'_> {
    /// Names can be numbers too. Then a rule sets them off, and they are written unlike the values.
    pub(super) fn skip_numeric_head(&self, first: usize) -> usize {
        let line = &self.lines[first];
        let places: Vec<_> = line.chunks.iter().map(Chunk::range).collect();
        let mut upwards = (first.saturating_sub(OTHER_LINES)..first).rev();
        let names = upwards.find(|at| self.lines[*at].chunks.len() > 1);
        let values = line
            .chunks
            .iter()
            .filter(|chunk| chunk.kind != Kind::Text)
            .count();
        let is_named = names.is_some_and(|names| {
            !self.lines[names].is_data
                && self.lines[names].chunks.len() + 1 >= values
                && (names + 1..=first).any(|at| self.is_ruled(at, &places))
        });
        let mut below = first + 1..self.lines.len().min(first + OTHER_LINES);
        let ruled = below.find(|at| self.is_ruled(*at, &places[1..]));
        let Some(ruled) = ruled.filter(|_| !is_named) else {
            return first;
        };
        let mut later = (ruled..self.lines.len()).take(OTHER_LINES);
        let Some(start) = later.find(|at| self.lines[*at].is_data) else {
            return first;
        };

        let values = &self.lines[start];
        let is_name = |chunk: &&Chunk<'_>| {
            let below = values
                .chunks
                .iter()
                .find(|value| value.overlaps(&chunk.range()));
            below.is_some_and(|value| {
                value.kind.has_digits()
                    && chunk.kind != Kind::Missing
                    && !value::are_alike(&chunk.text, &value.text)
            })
        };
        let is_head = |line: &Line<'_>| {
            let cells = &line.chunks[1..];
            !line.is_data
                || 2 * cells.iter().filter(is_name).count() > cells.len()
                || counts_up(cells)
        };
        let is_near = self.lines[ruled].gap(&self.lines[ruled - 1]) < ROW_GAP;
        if is_near && self.lines[first..ruled].iter().all(is_head) {
            start
        } else {
            first
        }
    }

    pub(super) fn end_of_body(&self, start: usize) -> usize {
        let mut end = start + 1;
        // The row that shows the most columns.
        let mut model = &self.lines[start];
        for (at, line) in self.lines.iter().enumerate().skip(end) {
            let gap = line.gap(&self.lines[at - 1]);
            if gap > ROW_GAP
                || at > end + OTHER_LINES
                || line.has_table()
                || caption::is_title(&line.chunks[0].text)
            {
                break;
            }
            if line.is_data {
                let is_other_head = || {
                    let start = self.skip_numeric_head(at);
                    start > at && !self.is_ruled(start + 1, &[line.chunks[1].range()])
                };
                if !shares_columns(line, model) || ((at > end || gap > 1.0) && is_other_head()) {
                    break;
                }
                end = at + 1;
                if line.chunks.len() >= model.chunks.len() {
                    model = line;
                }
            } else if self.begins_head(at, end, model) {
                break;
            } else if at == end && self.ends_row(at, model) {
                end = at + 1;
            }
        }
        end
    }

    /// Whether a line has words above most columns, and stands out from the rows before `end`.
    fn begins_head(&self, at: usize, end: usize, model: &Line<'_>) -> bool {
        let (line, above) = (&self.lines[at], &self.lines[at - 1]);
        let numbers = || {
            model.chunks[1..]
                .iter()
                .filter(|chunk| chunk.kind != Kind::Text)
        };
        let is_named = |value: &&Chunk<'_>| {
            let mut names = line.chunks.iter();
            names.any(|name| name.kind != Kind::Missing && name.overlaps(&value.range()))
        };
        let usual_gap = at
            .checked_sub(2)
            .map_or(0.0, |before| above.gap(&self.lines[before]));
        let stands_out = at > end
            || (line.is_bold() && !model.is_bold())
            || line.gap(above) > usual_gap.max(0.0) + 0.6
            || line.chunks[1..]
                .iter()
                .all(|chunk| chunk.kind == Kind::Period);
        line.chunks.len() > 1
            && 2 * numbers().filter(is_named).count() > numbers().count()
            && stands_out
    }

    /// Whether a line without values, right below the last row, still belongs to the table.
    fn ends_row(&self, at: usize, model: &Line<'_>) -> bool {
        let (line, above) = (&self.lines[at], &self.lines[at - 1]);
        let first = &line.chunks[0];
        if !shares_columns(line, model) || line.has_label() {
            return false;
        }
        if line.chunks.len() > 1 {
            return line.gap(above) < 1.5;
        }
        let place = [first.range()];
        let is_above_rule = self.is_ruled(at + 1, &[model.chunks[1].range()]);
        line.gap(above) < 0.6
            && !self.is_ruled(at, &place)
            && (is_above_rule
                || line.is_drawn_within(above)
                || first.text.starts_with(char::is_lowercase))
    }

    /// `None` if the lines above go on for too long to be a head.
    pub(super) fn top_of_head(
        &self,
        above: Range<usize>,
        body: &Range<usize>,
        columns: &Columns,
    ) -> Option<usize> {
        let places = columns.ranges();
        let size = self.lines[body.start].size;
        let mut top = above.end;
        // Lines that only have a label count once there are names above them.
        let mut has_names = top < body.start;
        for at in above.rev() {
            let line = &self.lines[at];
            let (first, gap) = (&line.chunks[0], self.lines[at + 1].gap(line));
            let is_label = columns.is_label(first);
            let is_lone = line.chunks.len() == 1;
            let is_prose = is_label && first.x1 > places[1].end;
            if (line.is_data && (is_label || !has_names))
                || line.has_table()
                || gap > ROW_GAP
                || line.size > 1.35 * size
                || line::are_details(&line.chunks)
                || (is_prose && (has_names || !is_lone || top - at > 1))
                || caption::is_title(&first.text)
            {
                break;
            }
            let is_framed =
                (at.saturating_sub(OTHER_LINES)..=at).any(|at| self.is_ruled(at, &places));
            let is_full = 2 * line.chunks.len() > places.len() && !line.has_label();
            if has_names && !is_full {
                let is_outside = match self.is_ruled(at + 1, &places) {
                    true => (is_lone && is_label) || !self.is_ruled(at, &places),
                    false => {
                        !is_framed
                            && (gap > 1.0
                                || line.has_label()
                                || table::is_unit(&first.text)
                                || (is_lone && is_label))
                    }
                };
                if is_outside {
                    break;
                }
            }
            if body.start - at > HEAD_LINES {
                return (!has_names).then_some(top);
            }
            if !is_lone
                || (has_names && (!is_label || is_framed))
                || (!is_label && self.is_ruled(at + 1, &places))
            {
                has_names = true;
                top = at;
            }
        }
        Some(top)
    }

    /// The last lines above the first numbers may be rows: the name of a section, or a row of words.
    pub(super) fn end_of_head(&self, head: Range<usize>, columns: &Columns) -> usize {
        let places = columns.ranges();
        let has_label = |line: &Line<'_>| columns.is_label(&line.chunks[0]);
        let is_ruled_below = |at| (at + 1..=head.end).any(|at| self.is_ruled(at, &places[1..]));
        let begins_body = |at: &usize| {
            let (above, line) = (&self.lines[head.start..*at], &self.lines[*at]);
            let last = &above[above.len() - 1];
            let is_named = above
                .iter()
                .any(|line| 3 * line.chunks.len() >= 2 * (places.len() - 1));
            if self.is_ruled(*at, &places) {
                let is_row = has_label(line) && above.iter().any(has_label);
                return is_named && (is_row || !is_ruled_below(*at));
            }
            if is_ruled_below(*at) {
                return false;
            }
            if self.lines[*at..head.end]
                .iter()
                .all(|line| line.chunks.len() == 1)
            {
                return has_label(line) || self.is_ruled(*at, &places[1..]);
            }
            let goes_on = |chunk: &Chunk<'_>| {
                chunk
                    .text
                    .starts_with(|c: char| c.is_lowercase() || "(（".contains(c))
            };
            let is_wrapped = line.chunks.iter().all(goes_on)
                || line.is_drawn_within(last)
                || (line.is_bold() && last.is_bold())
                || line.gap(last) + 0.15 < self.lines[at + 1].gap(line);
            last.chunks.len() >= places.len() && has_label(line) && !is_wrapped
        };
        (head.start + 1..head.end)
            .find(begins_body)
            .unwrap_or(head.end)
    }
}

/// Whether no word of one line reaches across two values of the other.
fn shares_columns(line: &Line<'_>, model: &Line<'_>) -> bool {
    let bridges = |one: &Line<'_>, other: &Line<'_>| {
        one.chunks.iter().any(|chunk| {
            let start = other.chunks.partition_point(|cell| cell.x1 <= chunk.x0);
            let values = other.chunks[start.max(1).min(other.chunks.len())..].iter();
            let covered = values.take_while(|cell| cell.x0 < chunk.x1);
            (chunk.words.len() == 1 || chunk.kind == Kind::Text)
                && covered.filter(|cell| cell.kind == Kind::Number).count() > 1
        })
    };
    !bridges(line, model) && !bridges(model, line)
}

/// Such as the grades 1, 2, 3 and 4.
fn counts_up(cells: &[Chunk<'_>]) -> bool {
    let number = |chunk: &Chunk<'_>| {
        chunk
            .text
            .trim_matches(['(', ')'])
            .parse::<u16>()
            .ok()
            .map(u32::from)
    };
    let follows =
        |pair: &[Chunk<'_>]| number(&pair[0]).is_some_and(|one| number(&pair[1]) == Some(one + 1));
    cells.len() > 2 && cells.windows(2).all(follows)
}
