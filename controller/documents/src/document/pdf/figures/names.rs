//! Puts the name of each column together from the lines of a head.
//!
//! A text in a head is a line of one column's name, or the name of a group. A group's columns are shown
//! by a rule below its name, by borders beside it, by names that repeat, or by the name's being centred.

use std::collections::BTreeSet;
use std::ops::Range;

use super::super::spans;
use super::Page;
use super::columns::Columns;
use super::line::{Chunk, Line};
use crate::document::table::{Cell, Row};

/// A wider table has its names, but no groups. Comparing them would take too long.
const GROUPED_COLUMNS: usize = 64;

#[derive(Default)]
pub(super) struct Names {
    pub row: Option<Row>,
    /// Whether numbers have no name, or not one of their own.
    pub is_doubtful: bool,
}

/// A text of the head, and the columns that it names.
struct Name<'a> {
    chunk: Chunk<'a>,
    y: f64,
    columns: Range<usize>,
}

struct Head<'a> {
    page: &'a Page<'a>,
    columns: &'a Columns,
    places: Vec<Range<f64>>,
    /// Those of the lines that have been read, from the bottom.
    names: Vec<Name<'a>>,
}

pub(super) fn find(page: &Page<'_>, lines: &[Line<'_>], columns: &mut Columns) -> Names {
    let Some(last) = lines
        .iter()
        .rposition(|line| line.chunks.len() > 1)
        .or(lines.len().checked_sub(1))
    else {
        return Names::default();
    };
    // From the bottom.
    let mut levels: Vec<(f64, Vec<Chunk<'_>>)> = Vec::new();
    for (index, line) in lines.iter().enumerate().rev() {
        let mut chunks = Vec::new();
        for chunk in &line.chunks {
            let parts = columns.split(chunk);
            let are_names = match index >= last {
                true => have_own_columns(&parts, line, columns),
                false => {
                    let rules = page.rules_between(line.middle(), line.bottom + line.size);
                    !rules.iter().any(|rule| rule.covers(&chunk.range()))
                        && are_stacked(&parts, &levels)
                }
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
    let mut lowest: Vec<&Chunk<'_>> = Vec::new();
    for (index, (_, chunks)) in (0..lines.len()).rev().zip(&levels) {
        let is_lowest = |chunk: &&Chunk<'_>| {
            let under = columns.under(&chunk.range());
            let is_taken = |lower: &&Chunk<'_>| {
                lower.overlaps(&chunk.range()) || under.contains(&columns.nearest(lower))
            };
            (index >= last || under.len() == 1) && !lowest.iter().any(is_taken)
        };
        let found: Vec<_> = chunks.iter().filter(is_lowest).collect();
        lowest.extend(found);
    }
    columns.fit(&lowest);

    let mut head = Head {
        page,
        columns,
        places: columns.ranges(),
        names: Vec::new(),
    };
    for (y, chunks) in levels {
        let spans: Vec<_> = (0..chunks.len())
            .map(|index| head.span(&chunks, index, y))
            .collect();
        let names = chunks.into_iter().zip(spans).rev();
        head.names
            .extend(names.map(|(chunk, columns)| Name { chunk, y, columns }));
    }
    head.finish()
}

/// The names of narrow columns are no further apart than words. In the last line, their columns show them.
fn have_own_columns(parts: &[Chunk<'_>], line: &Line<'_>, columns: &Columns) -> bool {
    parts.iter().all(|part| {
        let under = columns.under(&part.range());
        let is_rival = |other: &Chunk<'_>| {
            !other.overlaps(&part.range()) && columns.nearest(other) == under.start
        };
        under.len() == 1 && !line.chunks.iter().any(is_rival)
    })
}

/// In earlier lines, all of them are aligned with the names below in the same way.
fn are_stacked(parts: &[Chunk<'_>], lower: &[(f64, Vec<Chunk<'_>>)]) -> bool {
    let is_aligned = |part: &Chunk<'_>, edge: usize| {
        let mut names = lower.iter().flat_map(|(_, chunks)| chunks);
        names.any(|name| part.offsets(name)[edge] < 0.35)
    };
    parts.len() > 1 && (0..3).any(|edge| parts.iter().all(|part| is_aligned(part, edge)))
}

impl Head<'_> {
    /// The columns that one of the chunks of a line names.
    fn span(&self, line: &[Chunk<'_>], index: usize, y: f64) -> Range<usize> {
        let chunk = &line[index];
        let own = self.own(line, index);
        let is_below =
            |name: &&Name<'_>| name.columns.start < own.end && own.start < name.columns.end;
        let Some(below) = self.names.iter().rev().find(is_below) else {
            return own;
        };
        if self.places.len() > GROUPED_COLUMNS {
            return own;
        }
        let is_within = below.columns.start <= own.start && own.end <= below.columns.end;
        let is_stacked = is_within && chunk.is_aligned(&below.chunk);
        let is_alone = |place: &Range<f64>| {
            line.iter()
                .filter(|other| place.contains(&other.middle()))
                .count()
                == 1
        };

        let mut rules = self.page.rules_between(y, below.y).iter();
        if let Some(rule) = rules.find(|rule| rule.covers(&chunk.range()))
            && let group = self.within(&(rule.from..rule.to))
            && group.len() > 1
            && own.end > 1
        {
            if is_alone(&(rule.from..rule.to)) {
                return group;
            }
            let share = self.share(line, index, group);
            let found = self
                .repeated(line, index)
                .or_else(|| self.centred(chunk, &own, &share));
            return found.unwrap_or(share);
        }
        if let Some(place) = self.between_borders(chunk, y)
            && let group = self.within(&place)
            && group.len() > 1
            && is_alone(&place)
            && (!is_stacked
                || (chunk.middle() - place.start.midpoint(place.end)).abs() < chunk.piece.size)
        {
            return group;
        }
        if let Some(group) = self
            .repeated(line, index)
            .or_else(|| self.tiled(line, index))
        {
            return group;
        }
        if is_stacked || (is_within && own.len() == 1 && below.columns.len() == 1) {
            return below.columns.clone();
        }
        let share = self.share(line, index, 1..self.places.len());
        self.centred(chunk, &own, &share).unwrap_or(own)
    }

    /// The columns right below a chunk, or on both sides of it. A wide name may touch its neighbour's.
    fn own(&self, line: &[Chunk<'_>], index: usize) -> Range<usize> {
        let mut own = self.columns.under(&line[index].range());
        if own.is_empty() {
            return own.start.saturating_sub(1)..self.places.len().min(own.start + 1);
        }
        let is_taken = |other: Option<&Chunk<'_>>, column| {
            other.is_some_and(|other| self.columns.nearest(other) == column)
        };
        if own.len() > 1 && is_taken(line[..index].last(), own.start) {
            own.start += 1;
        }
        if own.len() > 1 && is_taken(line.get(index + 1), own.end - 1) {
            own.end -= 1;
        }
        own
    }

    /// The columns of values whose middle lies in a place.
    fn within(&self, place: &Range<f64>) -> Range<usize> {
        let before = |x| {
            self.places
                .partition_point(|column| column.start.midpoint(column.end) < x)
        };
        before(place.start).max(1)..before(place.end)
    }

    fn between_borders(&self, chunk: &Chunk<'_>, y: f64) -> Option<Range<f64>> {
        let borders = || {
            let beside = self
                .page
                .vertical
                .iter()
                .filter(|rule| (rule.from..rule.to).contains(&y));
            beside.map(|rule| rule.at)
        };
        let end = self.places[self.places.len() - 1].end;
        let left = borders().filter(|x| *x < chunk.middle()).reduce(f64::max)?;
        let right = borders().filter(|x| *x > chunk.middle()).reduce(f64::min);
        (left > self.places[0].end).then_some(left..right.unwrap_or(end))
    }

    /// The columns of a range that are about as near to a chunk as to its neighbours.
    fn share(&self, line: &[Chunk<'_>], index: usize, range: Range<usize>) -> Range<usize> {
        let own = self.own(line, index);
        let neighbours =
            || (index.saturating_sub(1)..line.len().min(index + 2)).filter(|other| *other != index);
        let is_shared = |column: &usize| {
            let place = &self.places[*column];
            let distance =
                |index: usize| (line[index].middle() - place.start.midpoint(place.end)).abs();
            neighbours().all(|other| {
                let theirs = self.own(line, other);
                // A name of one column claims no other.
                !theirs.contains(column)
                    && (theirs.start == 0 || distance(index) < 1.15 * distance(other))
            })
        };
        let left = (range.start..own.start).rev().take_while(is_shared).count();
        let right = (own.end..range.end).take_while(is_shared).count();
        own.start - left..own.end + right
    }

    /// The most columns that a chunk stands in the middle of.
    fn centred(
        &self,
        chunk: &Chunk<'_>,
        own: &Range<usize>,
        most: &Range<usize>,
    ) -> Option<Range<usize>> {
        let is_centred = |group: &Range<usize>| {
            let (start, end) = (
                self.places[group.start].start,
                self.places[group.end - 1].end,
            );
            let pitch = (end - start) / group.len() as f64;
            (start.midpoint(end) - chunk.middle()).abs() < 0.3 * pitch
        };
        let groups = (most.start..=own.start)
            .flat_map(|start| (own.end..=most.end).map(move |end| start..end));
        groups.filter(is_centred).max_by_key(Range::len)
    }

    /// Where the names below repeat, as in "before, after, before, after", each round is a group.
    fn repeated(&self, line: &[Chunk<'_>], index: usize) -> Option<Range<usize>> {
        let mut texts = vec![None::<String>; self.places.len()];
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

        let is_rival = |(other, chunk): (usize, &Chunk<'_>)| {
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
    fn tiled(&self, line: &[Chunk<'_>], index: usize) -> Option<Range<usize>> {
        let middles: Vec<_> = line
            .iter()
            .map(|chunk| self.columns.nearest(chunk))
            .collect();
        let width = middles.get(1)?.checked_sub(middles[0])?;
        let half = width / 2;
        let are_groups = matches!(width, 3 | 5)
            && middles[0] > half
            && middles[middles.len() - 1] + half + 1 == self.places.len()
            && middles.windows(2).all(|pair| pair[0] + width == pair[1])
            && line[0].text != line[1].text;
        are_groups.then(|| middles[index] - half..middles[index] + half + 1)
    }

    fn finish(self) -> Names {
        let mut texts = vec![(String::new(), 0..0); self.places.len()];
        for name in self.names.iter().rev() {
            for (text, above) in &mut texts[name.columns.clone()] {
                if *above == name.columns || text.is_empty() {
                    spans::append(text, &name.chunk.text);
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
            .map(|(index, (text, _))| Cell::new(index, 1, text));
        let row = Row {
            is_head: true,
            ..Row::new(cells.collect())
        };
        Names {
            row: Some(row),
            is_doubtful,
        }
    }
}
