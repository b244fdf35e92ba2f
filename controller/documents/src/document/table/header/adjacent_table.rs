//! Finds a second table that stands at the right of the first, so that both share their rows.

use crate::document::table::evidence::TableBodySample;
use crate::document::table::{TableCell, TableRow};

#[derive(PartialEq, Eq)]
pub(super) enum SideBySideTablesVerdict {
    None,
    /// The columns may also belong to one table.
    Possible,
    /// A second table begins at this column.
    AtColumn(usize),
}

/// Each table has a column of labels and at least one more. An empty column between them is some
/// evidence, and so are names that come again.
pub(super) fn find(levels: &[TableRow], body: &TableBodySample<'_>) -> SideBySideTablesVerdict {
    let names = &levels[levels.len() - 1].cells;
    let follows_gap = |index: usize| {
        let gap = names[index - 1].columns.end..names[index].columns.start;
        let is_empty = |row: &TableRow| row.cell_at(gap.start).is_none();
        !gap.is_empty() && levels.iter().all(is_empty) && body.0.iter().all(|row| is_empty(row))
    };
    let has_labels =
        |name: &TableCell| body.texts_below(name).next().is_some() && !body.is_numeric(name);

    let (left, right) = names.split_at(names.len() / 2);
    let is_same = |(one, other): (&TableCell, &TableCell)| one.text == other.text;
    let is_mirrored = levels.len() == 1
        && left.len() > 1
        && left.len() == right.len()
        && left.iter().zip(right).skip(1).all(is_same);
    if is_mirrored
        && (left[0].text == right[0].text || (follows_gap(left.len()) && has_labels(&right[0])))
    {
        return SideBySideTablesVerdict::AtColumn(right[0].columns.start);
    }
    let mut starts = 2..names.len().saturating_sub(1);
    if starts.any(|index| follows_gap(index) && has_labels(&names[index])) {
        SideBySideTablesVerdict::Possible
    } else {
        SideBySideTablesVerdict::None
    }
}
