//! Assembles the name of each column from the lines of a table's header.
//!
//! A text in a header is a line of one column's name, or the name of a group of columns. A group is recognized by a
//! ruling below its name, by borders beside it, by names that repeat, or by a centred name.

use std::collections::BTreeSet;
use std::ops::Range;

use super::super::spans;
use super::NumericTableFinder;
use super::columns::NumericTableColumns;
use super::line::{TableCandidateLine, TableCellCandidate};
use crate::document::table::{TableCell, TableRow};

/// A wider table gets column names, but no groups. Comparing them would take too long.
const MAX_TABLE_COLUMNS_FOR_HEADER_GROUPING: usize = 64;

#[derive(Default)]
pub(super) struct DetectedHeaderRow {
    pub row: Option<TableRow>,
    /// Whether a column of numbers has no name, or shares its name with another.
    pub is_doubtful: bool,
}

/// A text of the header, and the columns that it names.
struct ColumnHeaderText<'a> {
    chunk: TableCellCandidate<'a>,
    y: f64,
    columns: Range<usize>,
}

struct HeaderRowBuilder<'a> {
    finder: &'a NumericTableFinder<'a>,
    columns: &'a NumericTableColumns,
    x_ranges: Vec<Range<f64>>,
    /// The names in the lines that have been read, from the bottom.
    names: Vec<ColumnHeaderText<'a>>,
}

pub(super) fn find(
    finder: &NumericTableFinder<'_>,
    lines: &[TableCandidateLine<'_>],
    columns: &mut NumericTableColumns,
) -> DetectedHeaderRow {
    let Some(last) = lines
        .iter()
        .rposition(|line| line.chunks.len() > 1)
        .or(lines.len().checked_sub(1))
    else {
        return DetectedHeaderRow::default();
    };
    // From the bottom.
    let mut levels: Vec<(f64, Vec<TableCellCandidate<'_>>)> = Vec::new();
    for (index, line) in lines.iter().enumerate().rev() {
        let mut chunks = Vec::new();
        for chunk in &line.chunks {
            let parts = columns.split(chunk);
            let are_names = if index >= last {
                have_own_columns(&parts, line, columns)
            } else {
                let rulings = finder.rulings_between(line.middle(), line.bottom + line.size);
                !rulings
                    .iter()
                    .any(|ruling| ruling.overlaps(&chunk.x_range()))
                    && are_stacked(&parts, &levels)
            };
            chunks.extend(if are_names {
                parts
            } else {
                vec![chunk.clone()]
            });
        }
        levels.push((line.middle(), chunks));
    }
    // The lowest text of each column is its own name.
    let mut lowest: Vec<&TableCellCandidate<'_>> = Vec::new();
    for (index, (_, chunks)) in (0..lines.len()).rev().zip(&levels) {
        let is_lowest = |chunk: &&TableCellCandidate<'_>| {
            let overlapped = columns.overlapping(&chunk.x_range());
            let is_taken = |lower: &&TableCellCandidate<'_>| {
                lower.overlaps(&chunk.x_range()) || overlapped.contains(&columns.nearest(lower))
            };
            (index >= last || overlapped.len() == 1) && !lowest.iter().any(is_taken)
        };
        let found: Vec<_> = chunks.iter().filter(is_lowest).collect();
        lowest.extend(found);
    }
    columns.fit_to_headers(&lowest);

    let mut builder = HeaderRowBuilder {
        finder,
        columns,
        x_ranges: columns.ranges(),
        names: Vec::new(),
    };
    for (y, chunks) in levels {
        let spans: Vec<_> = (0..chunks.len())
            .map(|index| builder.column_span(&chunks, index, y))
            .collect();
        let names = chunks.into_iter().zip(spans).rev();
        builder
            .names
            .extend(names.map(|(chunk, columns)| ColumnHeaderText { chunk, y, columns }));
    }
    builder.finish()
}

/// The names of narrow columns are no further apart than words. In the last line, the columns show where to split them.
fn have_own_columns(
    parts: &[TableCellCandidate<'_>],
    line: &TableCandidateLine<'_>,
    columns: &NumericTableColumns,
) -> bool {
    parts.iter().all(|part| {
        let overlapped = columns.overlapping(&part.x_range());
        let is_rival = |other: &TableCellCandidate<'_>| {
            !other.overlaps(&part.x_range()) && columns.nearest(other) == overlapped.start
        };
        overlapped.len() == 1 && !line.chunks.iter().any(is_rival)
    })
}

/// In earlier lines, the parts are separate names if all are aligned in the same way with the names below.
fn are_stacked(
    parts: &[TableCellCandidate<'_>],
    lower: &[(f64, Vec<TableCellCandidate<'_>>)],
) -> bool {
    let is_aligned = |part: &TableCellCandidate<'_>, edge: usize| {
        let mut names = lower.iter().flat_map(|(_, chunks)| chunks);
        names.any(|name| part.alignment_offsets(name)[edge] < 0.35)
    };
    parts.len() > 1 && (0..3).any(|edge| parts.iter().all(|part| is_aligned(part, edge)))
}

impl HeaderRowBuilder<'_> {
    /// The columns that one of the chunks of a line names.
    fn column_span(&self, line: &[TableCellCandidate<'_>], index: usize, y: f64) -> Range<usize> {
        let chunk = &line[index];
        let own_columns = self.columns_below(line, index);
        let is_below = |name: &&ColumnHeaderText<'_>| {
            name.columns.start < own_columns.end && own_columns.start < name.columns.end
        };
        let Some(below) = self.names.iter().rev().find(is_below) else {
            return own_columns;
        };
        if self.x_ranges.len() > MAX_TABLE_COLUMNS_FOR_HEADER_GROUPING {
            return own_columns;
        }
        let is_within =
            below.columns.start <= own_columns.start && own_columns.end <= below.columns.end;
        let is_stacked = is_within && chunk.is_aligned(&below.chunk);
        let is_alone = |x_range: &Range<f64>| {
            line.iter()
                .filter(|other| x_range.contains(&other.middle()))
                .count()
                == 1
        };

        let mut rulings = self.finder.rulings_between(y, below.y).iter();
        if let Some(ruling) = rulings.find(|ruling| ruling.overlaps(&chunk.x_range()))
            && let group = self.columns_within(&(ruling.from..ruling.to))
            && group.len() > 1
            && own_columns.end > 1
        {
            if is_alone(&(ruling.from..ruling.to)) {
                return group;
            }
            let nearby = self.nearby_columns(line, index, group);
            let found = self
                .repeating_group(line, index)
                .or_else(|| self.centred_group(chunk, &own_columns, &nearby));
            return found.unwrap_or(nearby);
        }
        if let Some(x_range) = self.range_between_borders(chunk, y)
            && let group = self.columns_within(&x_range)
            && group.len() > 1
            && is_alone(&x_range)
            && (!is_stacked
                || (chunk.middle() - x_range.start.midpoint(x_range.end)).abs() < chunk.piece.size)
        {
            return group;
        }
        if let Some(group) = self
            .repeating_group(line, index)
            .or_else(|| self.tiled_group(line, index))
        {
            return group;
        }
        if is_stacked || (is_within && own_columns.len() == 1 && below.columns.len() == 1) {
            return below.columns.clone();
        }
        let nearby = self.nearby_columns(line, index, 1..self.x_ranges.len());
        self.centred_group(chunk, &own_columns, &nearby)
            .unwrap_or(own_columns)
    }

    /// The columns right below a chunk, or on both sides of it. A wide name may touch its neighbour's.
    fn columns_below(&self, line: &[TableCellCandidate<'_>], index: usize) -> Range<usize> {
        let mut own_columns = self.columns.overlapping(&line[index].x_range());
        if own_columns.is_empty() {
            return own_columns.start.saturating_sub(1)
                ..self.x_ranges.len().min(own_columns.start + 1);
        }
        let is_taken = |other: Option<&TableCellCandidate<'_>>, column| {
            other.is_some_and(|other| self.columns.nearest(other) == column)
        };
        if own_columns.len() > 1 && is_taken(line[..index].last(), own_columns.start) {
            own_columns.start += 1;
        }
        if own_columns.len() > 1 && is_taken(line.get(index + 1), own_columns.end - 1) {
            own_columns.end -= 1;
        }
        own_columns
    }

    /// The value columns whose middle lies in an x range.
    fn columns_within(&self, x_range: &Range<f64>) -> Range<usize> {
        let before = |x| {
            self.x_ranges
                .partition_point(|column| column.start.midpoint(column.end) < x)
        };
        before(x_range.start).max(1)..before(x_range.end)
    }

    fn range_between_borders(&self, chunk: &TableCellCandidate<'_>, y: f64) -> Option<Range<f64>> {
        let borders = || {
            let beside = self
                .finder
                .vertical_rulings
                .iter()
                .filter(|ruling| (ruling.from..ruling.to).contains(&y));
            beside.map(|ruling| ruling.at)
        };
        let end = self.x_ranges[self.x_ranges.len() - 1].end;
        let left = borders().filter(|x| *x < chunk.middle()).reduce(f64::max)?;
        let right = borders().filter(|x| *x > chunk.middle()).reduce(f64::min);
        (left > self.x_ranges[0].end).then_some(left..right.unwrap_or(end))
    }

    /// The columns of a range that are about as near to a chunk as to its neighbours.
    fn nearby_columns(
        &self,
        line: &[TableCellCandidate<'_>],
        index: usize,
        range: Range<usize>,
    ) -> Range<usize> {
        let own_columns = self.columns_below(line, index);
        let neighbours =
            || (index.saturating_sub(1)..line.len().min(index + 2)).filter(|other| *other != index);
        let is_shared = |column: &usize| {
            let x_range = &self.x_ranges[*column];
            let distance =
                |index: usize| (line[index].middle() - x_range.start.midpoint(x_range.end)).abs();
            neighbours().all(|other| {
                let other_columns = self.columns_below(line, other);
                // A name of one column claims no other.
                !other_columns.contains(column)
                    && (other_columns.start == 0 || distance(index) < 1.15 * distance(other))
            })
        };
        let left = (range.start..own_columns.start)
            .rev()
            .take_while(is_shared)
            .count();
        let right = (own_columns.end..range.end).take_while(is_shared).count();
        own_columns.start - left..own_columns.end + right
    }

    /// The largest group of columns over which a chunk is centred.
    fn centred_group(
        &self,
        chunk: &TableCellCandidate<'_>,
        own_columns: &Range<usize>,
        bounds: &Range<usize>,
    ) -> Option<Range<usize>> {
        let is_centred = |group: &Range<usize>| {
            let start = self.x_ranges[group.start].start;
            let end = self.x_ranges[group.end - 1].end;
            let pitch = (end - start) / group.len() as f64;
            (start.midpoint(end) - chunk.middle()).abs() < 0.3 * pitch
        };
        let groups = (bounds.start..=own_columns.start)
            .flat_map(|start| (own_columns.end..=bounds.end).map(move |end| start..end));
        groups.filter(is_centred).max_by_key(Range::len)
    }

    /// Where the names below repeat, as in "before, after, before, after", each repetition is a group.
    fn repeating_group(
        &self,
        line: &[TableCellCandidate<'_>],
        index: usize,
    ) -> Option<Range<usize>> {
        let mut texts = vec![None::<String>; self.x_ranges.len()];
        for name in self.names.iter().filter(|name| name.columns.len() == 1) {
            *texts[name.columns.start].get_or_insert_default() += &name.chunk.text;
        }
        let column = self.columns.nearest(&line[index]);
        let length = (1..texts.len()).find(|length| {
            let others = [column.checked_sub(*length), Some(column + length)];
            others
                .into_iter()
                .flatten()
                .any(|other| texts.get(other) == Some(&texts[column]))
        })?;
        let repeats =
            |at: &usize| texts[*at].is_some() && texts.get(at + length) == Some(&texts[*at]);
        let known = if repeats(&column) {
            column
        } else {
            column.checked_sub(length)?
        };
        let first = known - (0..known).rev().take_while(repeats).count();
        let start = column - (column - first) % length;
        let group = start..start + length;

        let is_rival = |(other, chunk): (usize, &TableCellCandidate<'_>)| {
            other != index
                && (group.contains(&self.columns.nearest(chunk)) || chunk.text == line[index].text)
        };
        let is_group = length > 1
            && (first..first + length).all(|at| repeats(&at))
            && group.end <= texts.len()
            && line.len() > 1
            && !line.iter().enumerate().any(is_rival);
        is_group.then_some(group)
    }

    /// Different names above the middle one of every three or five columns are those of groups.
    fn tiled_group(&self, line: &[TableCellCandidate<'_>], index: usize) -> Option<Range<usize>> {
        let middles: Vec<_> = line
            .iter()
            .map(|chunk| self.columns.nearest(chunk))
            .collect();
        let width = middles.get(1)?.checked_sub(middles[0])?;
        let half = width / 2;
        let are_groups = matches!(width, 3 | 5)
            && middles[0] > half
            && middles[middles.len() - 1] + half + 1 == self.x_ranges.len()
            && middles.windows(2).all(|pair| pair[0] + width == pair[1])
            && line[0].text != line[1].text;
        are_groups.then(|| middles[index] - half..middles[index] + half + 1)
    }

    fn finish(self) -> DetectedHeaderRow {
        let mut texts = vec![(String::new(), 0..0); self.x_ranges.len()];
        for name in self.names.iter().rev() {
            for (text, above) in &mut texts[name.columns.clone()] {
                if *above == name.columns || text.is_empty() {
                    spans::append_line(text, &name.chunk.text);
                } else {
                    text.extend([" ", &name.chunk.text]);
                }
                *above = name.columns.clone();
            }
        }
        let mut seen = BTreeSet::new();
        let mut numeric = (1..texts.len()).filter(|index| self.columns.has_numbers(*index));
        let is_doubtful =
            numeric.any(|index| texts[index].0.is_empty() || !seen.insert(&texts[index].0));
        let cells = texts
            .iter()
            .enumerate()
            .map(|(index, (text, _))| TableCell::new(index, 1, text));
        let row = TableRow {
            is_header: true,
            ..TableRow::new(cells.collect())
        };
        DetectedHeaderRow {
            row: Some(row),
            is_doubtful,
        }
    }
}
