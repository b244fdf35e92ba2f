//! Finds tables without borders, by the gaps that their rows share.

use std::ops::Range;

use super::layout::{HorizontalStrip, occupied_ranges};
use super::spans::{self, LayoutPiece};
use crate::document::table::{InMemoryTable, TableCell, TableRow};
use crate::document::warnings::{WarningCollector, WarningKind};

/// The widest gap between rows, in multiples of the font's size.
pub(super) const MAX_BORDERLESS_TABLE_ROW_GAP_EM: f64 = 2.6;

/// If the first strips are a table, removes them and returns it.
pub(super) fn take_table(
    strips: &mut Vec<HorizontalStrip>,
    warnings: &mut WarningCollector,
) -> Option<LayoutPiece> {
    split_tight_cells(strips);
    let strip_count = count_table_strips(strips)?;
    // Texts side by side right below it may be a row that was missed, or a note in the margin.
    if let [last, next, ..] = &strips[strip_count - 1..]
        && next.pieces.len() > 1
        && next.area.y0 - last.area.y1 < 0.5 * next.pieces[0].size
    {
        warnings.add_page(WarningKind::UnclearLayout);
    }
    let mut strips: Vec<_> = strips.drain(..strip_count).collect();
    join_wrapped_rows(&mut strips);
    let area = strips
        .iter()
        .map(|strip| strip.area)
        .reduce(|a, b| a.union(b))?;
    let columns = find_columns(&strips);
    let row_gap = median_row_gap(&strips);

    let LayoutPiece {
        size, draw_order, ..
    } = strips[0].pieces[0];
    let mut table = InMemoryTable::default();
    let mut bottom = area.y0;
    for strip in strips {
        let gap = strip.area.y0 - bottom;
        let size = strip.pieces[0].size;
        bottom = strip.area.y1;
        let cells = build_cells(strip.pieces, &columns);
        // The second line of a cell is closer than the next row, or has only words and no first cell.
        let is_partial = cells.iter().any(|cell| cell.text.is_empty());
        let is_prose = cells[0].text.is_empty()
            && !cells
                .iter()
                .any(|cell| cell.text.starts_with(char::is_numeric));
        let has_one_cell = cells.iter().filter(|cell| !cell.text.is_empty()).count() == 1;
        match table.rows.last_mut() {
            Some(row)
                if is_partial
                    && gap < 0.8 * size
                    && ((is_prose && has_one_cell) || gap < row_gap - 0.15 * size) =>
            {
                for (cell, more) in row
                    .cells
                    .iter_mut()
                    .zip(cells)
                    .filter(|(_, more)| !more.text.is_empty())
                {
                    spans::append_line(&mut cell.text, &more.text);
                }
            }
            _ => table.rows.push(TableRow::new(cells)),
        }
    }
    Some(LayoutPiece {
        area,
        size,
        draw_order,
        table: Some(table.into()),
        ..LayoutPiece::default()
    })
}

/// A table is drawn cell by cell, so the later lines of a cell come before the end of its row.
fn join_wrapped_rows(strips: &mut Vec<HorizontalStrip>) {
    let mut starts = vec![0];
    for (index, strip) in strips.iter().enumerate().skip(1) {
        let row = &strips[starts[starts.len() - 1]..index];
        let is_value = |piece: &&LayoutPiece| {
            piece
                .text
                .trim_start_matches(['-', '−', '+', '¥', '$'])
                .starts_with(char::is_numeric)
        };
        let is_below_value = |piece: &LayoutPiece| {
            row[0]
                .pieces
                .iter()
                .filter(is_value)
                .any(|above| above.area.x0 < piece.area.x1 && piece.area.x0 < above.area.x1)
        };
        if !is_drawn_within(strip, row) {
            starts.push(index);
        } else if strip.pieces.iter().filter(is_value).any(is_below_value) {
            // This table is drawn column by column.
            return;
        }
    }
    // So is a table whose header is followed by a single row of many lines.
    if starts.len() < 2 || (starts.len() == 2 && strips.len() - starts[1] > 5) {
        return;
    }
    let mut index = 0;
    strips.dedup_by(|line, row| {
        index += 1;
        let continues = !starts.contains(&index);
        if continues {
            row.area = row.area.union(line.area);
            row.pieces.append(&mut line.pieces);
        }
        continues
    });
}

/// Whether drawing of a strip began after the first piece of `others`, and before their last.
pub(super) fn is_drawn_within(strip: &HorizontalStrip, others: &[HorizontalStrip]) -> bool {
    let first = strip.pieces.iter().map(|piece| piece.draw_order).min();
    let orders = || {
        others
            .iter()
            .flat_map(|strip| &strip.pieces)
            .map(|piece| piece.draw_order)
    };
    orders().min() < first && first < orders().max()
}

/// A right-aligned number nearly touches a left-aligned text in the next cell. They are split exactly where a column
/// header in the first strip begins.
fn split_tight_cells(strips: &mut [HorizontalStrip]) {
    let [header, body @ ..] = strips else { return };
    for strip in body
        .iter_mut()
        .take_while(|strip| header.pieces.len() > 2 && strip.pieces.len() > 1)
    {
        for column_header in &header.pieces {
            let rest = strip
                .pieces
                .iter_mut()
                .find_map(|piece| piece.split_off(column_header.area.x0));
            strip.pieces.extend(rest);
        }
    }
}

/// Counts the first strips that keep to the same columns.
fn count_table_strips(strips: &[HorizontalStrip]) -> Option<usize> {
    let mut columns: Vec<Range<f64>> = Vec::new();
    let mut count = 0;
    let mut rows = 0;
    for (index, strip) in strips.iter().enumerate() {
        let strip_columns = occupied_ranges(&[], &strip.pieces);
        let gap = (strip.area.y0 - strips[index.saturating_sub(1)].area.y1) / strip.pieces[0].size;
        let bridges = |these: &[Range<f64>], those: &[Range<f64>]| {
            these
                .iter()
                .any(|one| those.iter().filter(|other| overlaps(one, other)).count() > 1)
        };
        let wider = occupied_ranges(&columns, &strip.pieces);
        // Short values leave gaps within a column that a longer value may close. The header's gaps must stay open.
        let breaks_columns = bridges(&wider, &occupied_ranges(&[], &strips[0].pieces))
            || (bridges(&columns, &strip_columns)
                && (rows < 2
                    || strips.get(index + 1).is_some_and(|next| {
                        bridges(&columns, &occupied_ranges(&[], &next.pieces))
                    })));
        if breaks_columns
            || wider.len() < 2
            || gap > MAX_BORDERLESS_TABLE_ROW_GAP_EM
            || index > count + 2
            || strip.pieces.iter().any(|piece| piece.table.is_some())
        {
            break;
        }
        // A caption after a wide gap begins another table.
        if strip_columns.len() == 1
            && rows > 1
            && gap > median_row_gap(&strips[..count]) / strip.pieces[0].size + 0.4
        {
            break;
        }
        rows += usize::from(strip_columns.len() > 1);
        let is_wrapped = gap < 0.8 && is_drawn_within(strip, &strips[..index]);
        if strip_columns.len() > 1
            || is_wrapped
            || (gap < 0.8 && strip_columns[0].start > wider[0].end)
        {
            count = index + 1;
        }
        columns = wider;
    }
    (rows > 2 || (rows == 2 && columns.len() > 2 && columns.len() == strips[0].pieces.len()))
        .then_some(count)
}

/// The usual gap above a row with several cells.
fn median_row_gap(strips: &[HorizontalStrip]) -> f64 {
    let pairs = strips.windows(2).filter(|pair| pair[1].pieces.len() > 1);
    let mut gaps: Vec<_> = pairs
        .map(|pair| pair[1].area.y0 - pair[0].area.y1)
        .collect();
    gaps.sort_by(f64::total_cmp);
    gaps.get(gaps.len().saturating_sub(1) / 2)
        .copied()
        .unwrap_or(0.0)
}

/// A header at the left or in the middle of a wide column may not overlap the values at its other side. Two neighbours
/// are therefore one column if only one has a header and no row fills both.
fn find_columns(strips: &[HorizontalStrip]) -> Vec<Range<f64>> {
    let mut columns = strips.iter().fold(Vec::new(), |columns, strip| {
        occupied_ranges(&columns, &strip.pieces)
    });
    let fills = |strip: &HorizontalStrip, column: &Range<f64>| {
        strip
            .pieces
            .iter()
            .any(|piece| column.contains(&piece.area.x0))
    };
    columns.dedup_by(|next, previous| {
        let is_same_column = fills(&strips[0], previous) != fills(&strips[0], next)
            && !strips
                .iter()
                .any(|strip| fills(strip, previous) && fills(strip, next));
        if is_same_column {
            previous.end = next.end;
        }
        is_same_column
    });
    columns
}

fn build_cells(mut pieces: Vec<LayoutPiece>, columns: &[Range<f64>]) -> Vec<TableCell> {
    let mut cells = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        let lines = spans::join_into_lines(
            pieces
                .extract_if(.., |piece| piece.area.x0 <= column.end)
                .collect(),
        );
        let mut cell = TableCell {
            is_bold: lines.iter().all(|line| line.is_bold),
            ..TableCell::new(index, 1, "")
        };
        lines
            .iter()
            .for_each(|line| spans::append_line(&mut cell.text, &line.text));
        cells.push(cell);
    }
    cells
}

fn overlaps(a: &Range<f64>, b: &Range<f64>) -> bool {
    a.start < b.end && b.start < a.end
}
