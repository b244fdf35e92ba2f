//! Recognizes forms, in which a value has its label at its left instead of a head above it.

use super::evidence::Body;
use super::words::{has_colon, has_digit, is_name, is_signature, is_signer};
use super::{Cell, Row};

/// Whether labels and values alternate in a row, by their emphasis or their words.
pub(super) fn has_pairs(row: &Row) -> bool {
    has_worded_pairs(row) || has_set_off_pairs(row)
}

pub(super) fn has_set_off_pairs(row: &Row) -> bool {
    all_pairs(row, is_set_off)
}

/// Whether every other cell may be a label, although nothing says so.
pub(super) fn may_be_pairs(row: &Row) -> bool {
    row.cells.len().is_multiple_of(2) && !row.texts().step_by(2).any(has_digit)
}

/// Whether they alternate by their words alone. In a table with a head, any column may be bold.
pub(super) fn has_worded_pairs(row: &Row) -> bool {
    all_pairs(row, |label, value| {
        (ends_with_colon(label) && !ends_with_colon(value))
            || ((is_name(&label.text) || is_signature(&label.text)) && !is_name(&value.text))
    })
}

/// Whether most cells of a row have labels of their own, as in `Ward: 3`.
pub(super) fn is_self_labelled(row: &Row) -> bool {
    2 * row.texts().filter(|text| has_colon(text)).count() >= row.cells.len()
}

/// Whether a row is part of a form, although some of its labels may be unusual or have no value.
pub(super) fn is_field(row: &Row) -> bool {
    is_name(row.first())
        || is_signature(row.first())
        || is_signer(row.first())
        || is_self_labelled(row)
        || has_pairs(row)
}

/// Whether a row has its labels where the next one has, although some of its values may be missing.
pub(super) fn share_form(row: &Row, next: &Row) -> bool {
    let is_label = |cell: &Cell| cell.is_bold || is_name(&cell.text) || ends_with_colon(cell);
    let agrees = |(index, field): (usize, &Cell)| match row.overlapping(field) {
        [] => index % 2 == 1,
        [cell] => is_label(cell) == (index % 2 == 0),
        _ => false,
    };
    !row.is_head
        && next.cells.len() > 2
        && has_pairs(next)
        && next.cells.iter().enumerate().all(agrees)
}

/// Whether the first column is set off from the others, in a row and in all below it.
pub(super) fn are_set_off(row: &Row, body: &Body<'_>) -> bool {
    let mut rows = body.0.iter().copied().chain([row]);
    rows.all(|row| matches!(&row.cells[..], [label, value, ..] if is_set_off(label, value)))
}

/// Whether usual names run down the first column instead of along the row.
pub(super) fn run_down(row: &Row, body: &Body<'_>) -> bool {
    let is_label = |other: &&&Row| other.first() != row.first() && is_name(other.first());
    is_name(row.first())
        && !row.texts().skip(1).step_by(2).any(is_name)
        && 3 * body.0.iter().filter(is_label).count() >= body.0.len().max(1)
}

/// Whether a row and its body may be a form with unusual labels: every other column has only words, and
/// the numbers between them have nothing in common.
pub(super) fn may_alternate(row: &Row, body: &Body<'_>) -> bool {
    let has_words = |cell: &Cell| !body.column(cell).any(has_digit);
    row.cells.len().is_multiple_of(2)
        && row.cells.iter().step_by(2).all(has_words)
        && !row.texts().skip(1).step_by(2).any(is_name)
        && !row.cells.iter().any(|cell| body.is_uniform(cell))
}

fn all_pairs(row: &Row, is_pair: impl Fn(&Cell, &Cell) -> bool) -> bool {
    row.cells.chunks(2).all(|pair| {
        matches!(pair, [label, value] if label.columns.end == value.columns.start && is_pair(label, value))
    })
}

fn is_set_off(label: &Cell, value: &Cell) -> bool {
    (label.is_bold && !value.is_bold) || (label.is_shaded && !value.is_shaded)
}

pub(super) fn ends_with_colon(cell: &Cell) -> bool {
    cell.text.ends_with([':', '：'])
}
