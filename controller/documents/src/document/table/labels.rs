//! Recognizes forms, in which a value has its label at its left instead of a header above it.

use super::evidence::TableBodySample;
use super::words::{has_digit, has_inline_label, is_known_name, is_signature, is_signer};
use super::{TableCell, TableRow};

/// Whether labels and values alternate in a row, by their emphasis or their words.
pub(super) fn has_pairs(row: &TableRow) -> bool {
    has_worded_pairs(row) || has_emphasized_pairs(row)
}

pub(super) fn has_emphasized_pairs(row: &TableRow) -> bool {
    all_pairs(row, is_emphasized_label)
}

/// Whether every other cell may be a label, although nothing says so.
pub(super) fn may_be_pairs(row: &TableRow) -> bool {
    row.cells.len().is_multiple_of(2) && !row.texts().step_by(2).any(has_digit)
}

/// Whether labels and values alternate by their words alone. In a table with a header, any column may be bold.
pub(super) fn has_worded_pairs(row: &TableRow) -> bool {
    all_pairs(row, |label, value| {
        (ends_with_colon(label) && !ends_with_colon(value))
            || ((is_known_name(&label.text) || is_signature(&label.text))
                && !is_known_name(&value.text))
    })
}

/// Whether most cells of a row have labels of their own, as in `Ward: 3`.
pub(super) fn is_self_labelled(row: &TableRow) -> bool {
    2 * row.texts().filter(|text| has_inline_label(text)).count() >= row.cells.len()
}

/// Whether a row is part of a form, although some of its labels may be unusual or have no value.
pub(super) fn is_form_row(row: &TableRow) -> bool {
    is_known_name(row.first_text())
        || is_signature(row.first_text())
        || is_signer(row.first_text())
        || is_self_labelled(row)
        || has_pairs(row)
}

/// Whether a row has its labels where the next one has, although some of its values may be missing.
pub(super) fn share_form(row: &TableRow, next: &TableRow) -> bool {
    let is_label =
        |cell: &TableCell| cell.is_bold || is_known_name(&cell.text) || ends_with_colon(cell);
    let agrees = |(index, field): (usize, &TableCell)| match row.overlapping(field) {
        [] => index % 2 == 1,
        [cell] => is_label(cell) == (index % 2 == 0),
        _ => false,
    };
    !row.is_header
        && next.cells.len() > 2
        && has_pairs(next)
        && next.cells.iter().enumerate().all(agrees)
}

/// Whether the first column is emphasized, unlike the second, in a row and in all below it.
pub(super) fn is_first_column_emphasized(row: &TableRow, body: &TableBodySample<'_>) -> bool {
    let mut rows = body.0.iter().copied().chain([row]);
    rows.all(
        |row| matches!(&row.cells[..], [label, value, ..] if is_emphasized_label(label, value)),
    )
}

/// Whether usual names run down the first column instead of along the row.
pub(super) fn fill_first_column(row: &TableRow, body: &TableBodySample<'_>) -> bool {
    let is_label = |other: &&&TableRow| {
        other.first_text() != row.first_text() && is_known_name(other.first_text())
    };
    is_known_name(row.first_text())
        && !row.texts().skip(1).step_by(2).any(is_known_name)
        && 3 * body.0.iter().filter(is_label).count() >= body.0.len().max(1)
}

/// Whether a row and its body may be a form with unusual labels: every other column has only words, and
/// the numbers between them have nothing in common.
pub(super) fn may_alternate(row: &TableRow, body: &TableBodySample<'_>) -> bool {
    let has_words = |cell: &TableCell| !body.texts_below(cell).any(has_digit);
    row.cells.len().is_multiple_of(2)
        && row.cells.iter().step_by(2).all(has_words)
        && !row.texts().skip(1).step_by(2).any(is_known_name)
        && !row.cells.iter().any(|cell| body.has_uniform_unit(cell))
}

fn all_pairs(row: &TableRow, is_pair: impl Fn(&TableCell, &TableCell) -> bool) -> bool {
    row.cells.chunks(2).all(|pair| {
        matches!(pair, [label, value] if label.columns.end == value.columns.start && is_pair(label, value))
    })
}

fn is_emphasized_label(label: &TableCell, value: &TableCell) -> bool {
    (label.is_bold && !value.is_bold) || (label.is_shaded && !value.is_shaded)
}

pub(super) fn ends_with_colon(cell: &TableCell) -> bool {
    cell.text.ends_with([':', '：'])
}
