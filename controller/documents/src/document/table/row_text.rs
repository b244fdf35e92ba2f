//! Formats one row as text: with the names of its columns, with its own labels, or as it stands.

use std::collections::BTreeSet;

use super::header::TableHeader;
use super::{Error, TableCell, TableRow, words};
use crate::document::MAX_DOCUMENT_TEXT_BYTES;
use crate::document::record::check_duplicate_names;
use crate::document::warnings::WarningCollector;

/// The text of a row with its column names, and whether these look wrong.
pub(super) struct RowTextWithColumnNames {
    pub text: String,
    pub is_doubtful: bool,
}

/// Formats a row without names. It keeps the positions of empty cells among the `columns` that are in use.
pub(super) fn by_position(row: &TableRow, columns: &BTreeSet<usize>) -> String {
    let mut texts = Vec::new();
    let mut next = 0;
    for cell in &row.cells {
        let skipped = columns.range(next..cell.columns.start.max(next));
        texts.extend(skipped.map(|_| ""));
        texts.push(&cell.text);
        next = cell.columns.end;
    }
    texts.join("; ")
}

/// Formats a row in which labels and values alternate.
pub(super) fn by_label(row: &TableRow, warnings: &mut WarningCollector) -> String {
    check_duplicate_names(row.texts().step_by(2).collect(), warnings);
    let (pairs, _) = row.cells.as_chunks();
    let pair = |[label, value]: &[TableCell; 2]| {
        format!(
            "{}: {}",
            label.text.trim_end_matches([':', '：', ' ']),
            value.text
        )
    };
    pairs.iter().map(pair).collect::<Vec<_>>().join("; ")
}

pub(super) fn by_column_name(
    row: &TableRow,
    header: &TableHeader,
    columns: &BTreeSet<usize>,
    warnings: &mut WarningCollector,
) -> Result<RowTextWithColumnNames, Error> {
    if row
        .cells
        .iter()
        .any(|cell| straddles_columns(cell, &header.levels))
    {
        return Ok(RowTextWithColumnNames {
            text: by_position(row, columns),
            is_doubtful: true,
        });
    }
    let left = header
        .levels
        .iter()
        .map(|level| level.columns().start)
        .min()
        .unwrap_or(0);
    let mut text = String::new();
    let mut names = Vec::with_capacity(row.cells.len());
    let mut is_doubtful = false;
    for cell in &row.cells {
        if !text.is_empty() {
            text += "; ";
        }
        let start = text.len();
        let is_label =
            cell.columns.start < left || (header.has_row_label && cell.columns.start == left);
        if !is_label {
            write_column_name(cell, &header.levels, &mut text);
            if text.len() == start {
                text += &format!("#{}", cell.columns.start + 1);
                is_doubtful = true;
            }
            is_doubtful |= text[start..] == cell.text && !words::is_number(&cell.text);
            names.push(start..text.len());
            text += ": ";
        }
        text += &cell.text;
        // One long name may stand above thousands of columns.
        if text.len() > MAX_DOCUMENT_TEXT_BYTES {
            return Err(Error::TooLarge("64 MiB of text"));
        }
    }
    check_duplicate_names(
        names.into_iter().map(|name| &text[name]).collect(),
        warnings,
    );
    Ok(RowTextWithColumnNames { text, is_doubtful })
}

/// Whether a cell reaches into another name's column without filling it, so its row has other columns.
fn straddles_columns(cell: &TableCell, levels: &[TableRow]) -> bool {
    let mut names = levels.iter().rev().map(|level| level.overlapping(cell));
    matches!(names.find(|names| !names.is_empty()), Some([first, .., last])
        if first.columns.start < cell.columns.start || last.columns.end > cell.columns.end)
}

/// Appends the names above a cell.
fn write_column_name(cell: &TableCell, levels: &[TableRow], text: &mut String) {
    let start = text.len();
    let mut upper: &[TableCell] = &[];
    for names in levels.iter().map(|level| level.overlapping(cell)) {
        let is_merged = names
            .iter()
            .map(|name| &name.text)
            .eq(upper.iter().map(|name| &name.text));
        if names.is_empty() || is_merged {
            continue;
        }
        for (index, name) in names.iter().enumerate() {
            match index {
                0 if text.len() == start => {}
                0 => text.push(' '),
                _ => text.push_str(", "),
            }
            text.push_str(name.text.trim_end_matches([':', '：']));
        }
        upper = names;
    }
}
