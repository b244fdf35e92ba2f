//! Turns the fields of a grid into rows and cells, and marks a head that its merged cells show.

use std::ops::Range;

use hayro_interpret::kurbo::Rect;
use izar_filter::NumberKind;

use super::super::fragment::Fragment;
use super::super::spans::{self, Piece};
use super::super::value::{self, Kind};
use super::{Field, Grid};
use crate::document::gaps::{Gap, Gaps};
use crate::document::table::{Cell, Row};
use crate::document::wrapped;

/// The most rows of a head.
const LEVELS: usize = 5;

impl Grid {
    /// A form has several tables in one frame. One ends where the columns change altogether.
    pub(super) fn tables(
        &self,
        fields: Vec<Field>,
        shades: &[Rect],
        gaps: &mut Gaps,
    ) -> Vec<Piece> {
        let area = self.area();
        let is_partial =
            |shade: &&Rect| shade.overlaps(area) && shade.height() < 0.9 * area.height();
        let shades: Vec<_> = shades.iter().filter(is_partial).copied().collect();
        let Some(&Piece { size, order, .. }) = fields.iter().flat_map(|field| &field.lines).next()
        else {
            return Vec::new();
        };

        let mut rows = vec![Row::default(); self.ys.len() - 1];
        let (mut merged, mut full) = (Vec::new(), Vec::new());
        for field in fields {
            let span = field.rows.clone();
            if span.len() > 1 {
                merged.push((field.columns.start, span.clone()));
            }
            let is_open =
                |line: &Piece| self.is_full(&field, line) && !line.text.ends_with(['。', '.']);
            if span.end == rows.len() && field.lines.last().is_some_and(is_open) {
                full.push(field.columns.start);
            }
            let cell = self.cell(field, &shades, gaps);
            rows[span]
                .iter_mut()
                .for_each(|row| row.cells.push(cell.clone()));
        }
        for row in &mut rows {
            row.cells.sort_by_key(|cell| cell.columns.start);
        }

        let mut tables = Vec::new();
        let mut start = 0;
        for part in rows.chunk_by(|above, below| !have_other_columns(above, below)) {
            let end = start + part.len();
            let within = |(column, rows): &(usize, Range<usize>)| {
                (start <= rows.start && rows.end <= end)
                    .then(|| (*column, rows.start - start..rows.end - start))
            };
            let mut fragment = Fragment {
                merged: merged.iter().filter_map(within).collect(),
                full: full.clone(),
                ..Fragment::default()
            };
            fragment.table.rows = part.to_vec();
            mark_head(&mut fragment.table.rows);
            tables.push(Piece {
                area: Rect::new(area.x0, self.ys[start], area.x1, self.ys[end]),
                size,
                order: order + start,
                table: Some(fragment),
                ..Piece::default()
            });
            start = end;
        }
        tables
    }

    fn cell(&self, field: Field, shades: &[Rect], gaps: &mut Gaps) -> Cell {
        let lines = &field.lines;
        let is_bold = !lines.is_empty() && lines.iter().all(|line| line.is_bold);
        let is_shaded = lines.first().is_some_and(|line| {
            shades
                .iter()
                .any(|shade| shade.contains(line.area.center()))
        });
        let texts: Vec<_> = lines.iter().map(|line| &*line.text).collect();
        let text = if let Some((NumberKind::Email, address)) = wrapped::join(&texts) {
            address
        } else if self.is_wrapped(&field) {
            // They may as well be two numbers that each fill the cell.
            let is_digits = |line: &Piece| line.text.bytes().all(|byte| byte.is_ascii_digit());
            let is_doubtful = lines
                .iter()
                .all(|line| is_digits(line) && line.text.len() == lines[0].text.len());
            if is_doubtful {
                gaps.add_page(Gap::Layout);
            }
            texts.join(if is_doubtful { " " } else { "" })
        } else {
            let paragraphs = spans::paragraphs(field.lines, self.xs[field.columns.end]);
            let texts: Vec<_> = paragraphs
                .iter()
                .map(|paragraph| &*paragraph.text)
                .collect();
            texts.join(" ")
        };
        Cell {
            is_bold,
            is_shaded,
            ..Cell::new(field.columns.start, field.columns.len(), &text)
        }
    }
}

/// Whether each row has a border that the other lacks, and they are not just out of line.
fn have_other_columns(one: &Row, other: &Row) -> bool {
    let has_own_border = |one: &Row, other: &Row| {
        one.cells.iter().any(|cell| {
            let start = cell.columns.start;
            other
                .at(start)
                .is_some_and(|theirs| theirs.columns.start != start)
        })
    };
    let ends = |row: &Row| {
        row.cells
            .iter()
            .map(|cell| cell.columns.end)
            .collect::<Vec<_>>()
    };
    let (own, theirs) = (ends(one), ends(other));
    let shared = own
        .iter()
        .filter(|end| theirs.binary_search(end).is_ok())
        .count();
    own.len() != theirs.len()
        && has_own_border(one, other)
        && has_own_border(other, one)
        && 2 * shared <= own.len().max(theirs.len())
        && shared < own.len().min(theirs.len()) - usize::from(own.len() > 3 && theirs.len() > 3)
}

/// Marks the rows above the first numbers, if they have one corner, or an empty one, and the last of them
/// names each column.
fn mark_head(rows: &mut [Row]) {
    let is_data = |row: &Row| {
        let cells = row.cells[1..].iter().filter(|cell| !cell.text.is_empty());
        value::are_values(cells.map(|cell| (Kind::of(&cell.text), &*cell.text)))
    };
    let is_lone = |row: &Row| row.cells.iter().skip(1).all(|cell| cell.text.is_empty());
    let start = rows.iter().take_while(|row| is_lone(row)).count();
    let Some(first) = rows.get(start) else { return };

    let mut end = start + 1;
    while let [above, row, _, ..] = &rows[end - 1..]
        && end - start < LEVELS
        && !is_lone(row)
    {
        let (corner, own) = (&above.cells[0].text, &row.cells[0].text);
        let is_divided = |cell: &Cell| {
            !cell.text.is_empty()
                && row
                    .at(cell.columns.start)
                    .is_some_and(|below| below.columns.end < cell.columns.end)
        };
        let has_corner = corner == own || own.is_empty() || (corner.is_empty() && !is_data(row));
        if !has_corner || !above.cells[1..].iter().any(is_divided) {
            break;
        }
        end += 1;
    }
    let has_numbers = rows[end..]
        .iter()
        .find(|row| !is_lone(row))
        .is_some_and(is_data);
    let has_corner = end - start > 1 || first.cells[0].text.is_empty();
    let is_complete = rows[end - 1].cells[1..]
        .iter()
        .all(|cell| !cell.text.is_empty());
    if has_numbers && has_corner && !is_data(first) && (is_complete || end - start > 1) {
        rows[start..end]
            .iter_mut()
            .for_each(|row| row.is_head = true);
    }
}
