//! Words one row: with the names of its columns, with its own labels, or as it stands.

use std::collections::BTreeSet;

use super::head::Head;
use super::{Cell, Error, Row, words};
use crate::document::TEXT_BYTES;
use crate::document::gaps::Gaps;
use crate::document::record::check_names;

/// A row with names, and whether they look wrong.
pub(super) struct Named {
    pub text: String,
    pub is_doubtful: bool,
}

/// Keeps the places of empty cells among the `columns` that are in use.
pub(super) fn by_place(row: &Row, columns: &BTreeSet<usize>) -> String {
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

/// For a row in which labels and values alternate.
pub(super) fn by_label(row: &Row, gaps: &mut Gaps) -> String {
    check_names(row.texts().step_by(2).collect(), gaps);
    let (pairs, _) = row.cells.as_chunks();
    let pair = |[label, value]: &[Cell; 2]| {
        format!(
            "{}: {}",
            label.text.trim_end_matches([':', '：', ' ']),
            value.text
        )
    };
    pairs.iter().map(pair).collect::<Vec<_>>().join("; ")
}

pub(super) fn by_name(
    row: &Row,
    head: &Head,
    columns: &BTreeSet<usize>,
    gaps: &mut Gaps,
) -> Result<Named, Error> {
    if row.cells.iter().any(|cell| straddles(cell, &head.levels)) {
        return Ok(Named {
            text: by_place(row, columns),
            is_doubtful: true,
        });
    }
    let left = head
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
        let is_label = cell.columns.start < left || (head.has_label && cell.columns.start == left);
        if !is_label {
            write_name(cell, &head.levels, &mut text);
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
        if text.len() > TEXT_BYTES {
            return Err(Error::TooLarge("64 MiB of text"));
        }
    }
    check_names(names.into_iter().map(|name| &text[name]).collect(), gaps);
    Ok(Named { text, is_doubtful })
}

/// Whether a cell reaches into another name's column without filling it, so its row has other columns.
fn straddles(cell: &Cell, levels: &[Row]) -> bool {
    let mut names = levels.iter().rev().map(|level| level.overlapping(cell));
    matches!(names.find(|names| !names.is_empty()), Some([first, .., last])
        if first.columns.start < cell.columns.start || last.columns.end > cell.columns.end)
}

/// Appends the names above a cell.
fn write_name(cell: &Cell, levels: &[Row], text: &mut String) {
    let start = text.len();
    let mut upper: &[Cell] = &[];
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
