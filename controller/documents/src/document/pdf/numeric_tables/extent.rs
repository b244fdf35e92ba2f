//! Finds the lines at which a table's header and body begin and end.

use std::ops::Range;

use super::super::borderless::MAX_BORDERLESS_TABLE_ROW_GAP_EM;
use super::super::caption;
use super::super::cell_value::{self, PdfCellValueKind};
use super::NumericTableFinder;
use super::columns::NumericTableColumns;
use super::line::{self, TableCandidateLine, TableCellCandidate};
use crate::document::table;

const MAX_TABLE_HEADER_LINES: usize = 12;

/// The most lines between two rows of numbers, and the most lines of numbers in a header.
const MAX_LINES_BETWEEN_ROWS: usize = 4;

impl NumericTableFinder<'_> {
    /// Column headers can be numbers too. Then a ruling separates them from the body, and they are formatted unlike the
    /// values.
    pub(super) fn skip_numeric_header(&self, first: usize) -> usize {
        let line = &self.lines[first];
        let x_ranges: Vec<_> = line
            .chunks
            .iter()
            .map(TableCellCandidate::x_range)
            .collect();
        let mut upwards = (first.saturating_sub(MAX_LINES_BETWEEN_ROWS)..first).rev();
        let header_line = upwards.find(|at| self.lines[*at].chunks.len() > 1);
        let values = line
            .chunks
            .iter()
            .filter(|chunk| chunk.kind != PdfCellValueKind::Text)
            .count();
        let has_header_above = header_line.is_some_and(|header_line| {
            !self.lines[header_line].is_data
                && self.lines[header_line].chunks.len() + 1 >= values
                && (header_line + 1..=first).any(|at| self.has_rulings_above(at, &x_ranges))
        });
        let mut below = first + 1..self.lines.len().min(first + MAX_LINES_BETWEEN_ROWS);
        let ruled = below.find(|at| self.has_rulings_above(*at, &x_ranges[1..]));
        let Some(ruled) = ruled.filter(|_| !has_header_above) else {
            return first;
        };
        let mut later = (ruled..self.lines.len()).take(MAX_LINES_BETWEEN_ROWS);
        let Some(start) = later.find(|at| self.lines[*at].is_data) else {
            return first;
        };

        let values = &self.lines[start];
        let is_header_cell = |chunk: &&TableCellCandidate<'_>| {
            let below = values
                .chunks
                .iter()
                .find(|value| value.overlaps(&chunk.x_range()));
            below.is_some_and(|value| {
                value.kind.has_digits()
                    && chunk.kind != PdfCellValueKind::Missing
                    && !cell_value::have_same_format(&chunk.text, &value.text)
            })
        };
        let is_header = |line: &TableCandidateLine<'_>| {
            let cells = &line.chunks[1..];
            !line.is_data
                || 2 * cells.iter().filter(is_header_cell).count() > cells.len()
                || are_consecutive(cells)
        };
        let is_near =
            self.lines[ruled].gap_above(&self.lines[ruled - 1]) < MAX_BORDERLESS_TABLE_ROW_GAP_EM;
        if is_near && self.lines[first..ruled].iter().all(is_header) {
            start
        } else {
            first
        }
    }

    pub(super) fn end_of_body(&self, start: usize) -> usize {
        let mut end = start + 1;
        // The row that shows the most columns.
        let mut reference_row = &self.lines[start];
        for (at, line) in self.lines.iter().enumerate().skip(end) {
            let gap = line.gap_above(&self.lines[at - 1]);
            if gap > MAX_BORDERLESS_TABLE_ROW_GAP_EM
                || at > end + MAX_LINES_BETWEEN_ROWS
                || line.has_table()
                || caption::is_table_caption(&line.chunks[0].text)
            {
                break;
            }
            if line.is_data {
                let is_other_header = || {
                    let start = self.skip_numeric_header(at);
                    start > at && !self.has_rulings_above(start + 1, &[line.chunks[1].x_range()])
                };
                if !shares_columns(line, reference_row)
                    || ((at > end || gap > 1.0) && is_other_header())
                {
                    break;
                }
                end = at + 1;
                if line.chunks.len() >= reference_row.chunks.len() {
                    reference_row = line;
                }
            } else if self.begins_header(at, end, reference_row) {
                break;
            } else if at == end && self.ends_row(at, reference_row) {
                end = at + 1;
            }
        }
        end
    }

    /// Whether a line has words above most columns, and stands out from the rows before `end`.
    fn begins_header(&self, at: usize, end: usize, reference_row: &TableCandidateLine<'_>) -> bool {
        let line = &self.lines[at];
        let above = &self.lines[at - 1];
        let numbers = || {
            reference_row.chunks[1..]
                .iter()
                .filter(|chunk| chunk.kind != PdfCellValueKind::Text)
        };
        let is_named = |value: &&TableCellCandidate<'_>| {
            let mut names = line.chunks.iter();
            names.any(|name| {
                name.kind != PdfCellValueKind::Missing && name.overlaps(&value.x_range())
            })
        };
        let usual_gap = at
            .checked_sub(2)
            .map_or(0.0, |before| above.gap_above(&self.lines[before]));
        let stands_out = at > end
            || (line.is_bold() && !reference_row.is_bold())
            || line.gap_above(above) > usual_gap.max(0.0) + 0.6
            || line.chunks[1..]
                .iter()
                .all(|chunk| chunk.kind == PdfCellValueKind::Period);
        line.chunks.len() > 1
            && 2 * numbers().filter(is_named).count() > numbers().count()
            && stands_out
    }

    /// Whether a line without values, right below the last row, still belongs to the table.
    fn ends_row(&self, at: usize, reference_row: &TableCandidateLine<'_>) -> bool {
        let line = &self.lines[at];
        let above = &self.lines[at - 1];
        let first = &line.chunks[0];
        if !shares_columns(line, reference_row) || line.has_labelled_field() {
            return false;
        }
        if line.chunks.len() > 1 {
            return line.gap_above(above) < 1.5;
        }
        let x_range = [first.x_range()];
        let is_above_ruling = self.has_rulings_above(at + 1, &[reference_row.chunks[1].x_range()]);
        line.gap_above(above) < 0.6
            && !self.has_rulings_above(at, &x_range)
            && (is_above_ruling
                || line.is_drawn_within(above)
                || first.text.starts_with(char::is_lowercase))
    }

    /// The first line of the header. `None` if the lines above go on for too long to be a header.
    pub(super) fn top_of_header(
        &self,
        above: Range<usize>,
        body: &Range<usize>,
        columns: &NumericTableColumns,
    ) -> Option<usize> {
        let x_ranges = columns.ranges();
        let size = self.lines[body.start].size;
        let mut top = above.end;
        // Lines that only have a row label count once there are column headers above them.
        let mut has_headers = top < body.start;
        for at in above.rev() {
            let line = &self.lines[at];
            let first = &line.chunks[0];
            let gap = self.lines[at + 1].gap_above(line);
            let is_label = columns.is_label(first);
            let has_one_chunk = line.chunks.len() == 1;
            let is_prose = is_label && first.x1 > x_ranges[1].end;
            if (line.is_data && (is_label || !has_headers))
                || line.has_table()
                || gap > MAX_BORDERLESS_TABLE_ROW_GAP_EM
                || line.size > 1.35 * size
                || line::are_labelled_fields(&line.chunks)
                || (is_prose && (has_headers || !has_one_chunk || top - at > 1))
                || caption::is_table_caption(&first.text)
            {
                break;
            }
            let is_framed = (at.saturating_sub(MAX_LINES_BETWEEN_ROWS)..=at)
                .any(|at| self.has_rulings_above(at, &x_ranges));
            let is_full = 2 * line.chunks.len() > x_ranges.len() && !line.has_labelled_field();
            if has_headers && !is_full {
                let is_outside = if self.has_rulings_above(at + 1, &x_ranges) {
                    (has_one_chunk && is_label) || !self.has_rulings_above(at, &x_ranges)
                } else {
                    !is_framed
                        && (gap > 1.0
                            || line.has_labelled_field()
                            || table::is_unit_caption(&first.text)
                            || (has_one_chunk && is_label))
                };
                if is_outside {
                    break;
                }
            }
            if body.start - at > MAX_TABLE_HEADER_LINES {
                return (!has_headers).then_some(top);
            }
            if !has_one_chunk
                || (has_headers && (!is_label || is_framed))
                || (!is_label && self.has_rulings_above(at + 1, &x_ranges))
            {
                has_headers = true;
                top = at;
            }
        }
        Some(top)
    }

    /// The last lines above the first numbers may be rows: the title of a section, or a row of words.
    pub(super) fn end_of_header(
        &self,
        header: Range<usize>,
        columns: &NumericTableColumns,
    ) -> usize {
        let x_ranges = columns.ranges();
        let has_label = |line: &TableCandidateLine<'_>| columns.is_label(&line.chunks[0]);
        let is_ruled_below =
            |at| (at + 1..=header.end).any(|at| self.has_rulings_above(at, &x_ranges[1..]));
        let begins_body = |at: &usize| {
            let above = &self.lines[header.start..*at];
            let line = &self.lines[*at];
            let last = &above[above.len() - 1];
            let is_named = above
                .iter()
                .any(|line| 3 * line.chunks.len() >= 2 * (x_ranges.len() - 1));
            if self.has_rulings_above(*at, &x_ranges) {
                let is_row = has_label(line) && above.iter().any(has_label);
                return is_named && (is_row || !is_ruled_below(*at));
            }
            if is_ruled_below(*at) {
                return false;
            }
            if self.lines[*at..header.end]
                .iter()
                .all(|line| line.chunks.len() == 1)
            {
                return has_label(line) || self.has_rulings_above(*at, &x_ranges[1..]);
            }
            let is_continuation = |chunk: &TableCellCandidate<'_>| {
                chunk
                    .text
                    .starts_with(|c: char| c.is_lowercase() || "(（".contains(c))
            };
            let is_wrapped = line.chunks.iter().all(is_continuation)
                || line.is_drawn_within(last)
                || (line.is_bold() && last.is_bold())
                || line.gap_above(last) + 0.15 < self.lines[at + 1].gap_above(line);
            last.chunks.len() >= x_ranges.len() && has_label(line) && !is_wrapped
        };
        (header.start + 1..header.end)
            .find(begins_body)
            .unwrap_or(header.end)
    }
}

/// Whether no word of one line reaches across two values of the other.
fn shares_columns(line: &TableCandidateLine<'_>, reference_row: &TableCandidateLine<'_>) -> bool {
    let bridges = |one: &TableCandidateLine<'_>, other: &TableCandidateLine<'_>| {
        one.chunks.iter().any(|chunk| {
            let start = other.chunks.partition_point(|cell| cell.x1 <= chunk.x0);
            let values = other.chunks[start.max(1).min(other.chunks.len())..].iter();
            let covered = values.take_while(|cell| cell.x0 < chunk.x1);
            (chunk.words.len() == 1 || chunk.kind == PdfCellValueKind::Text)
                && covered
                    .filter(|cell| cell.kind == PdfCellValueKind::Number)
                    .count()
                    > 1
        })
    };
    !bridges(line, reference_row) && !bridges(reference_row, line)
}

/// Whether the cells are consecutive integers, such as the grades 1, 2, 3 and 4.
fn are_consecutive(cells: &[TableCellCandidate<'_>]) -> bool {
    let number = |chunk: &TableCellCandidate<'_>| {
        chunk
            .text
            .trim_matches(['(', ')'])
            .parse::<u16>()
            .ok()
            .map(u32::from)
    };
    let follows = |pair: &[TableCellCandidate<'_>]| {
        number(&pair[0]).is_some_and(|one| number(&pair[1]) == Some(one + 1))
    };
    cells.len() > 2 && cells.windows(2).all(follows)
}
