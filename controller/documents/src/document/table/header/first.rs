//! Finds a table's first header, which may stand below details such as a patient's name.

use super::candidate::TableHeaderCandidate;
use super::{PrecedingRowsSummary, RowClassification, TableHeaderEvidence};
use crate::document::table::evidence::{self, RowEmphasis, count_known_names, is_mostly_names};
use crate::document::table::{TableCell, TableRow, labels, words};

/// A block of more rows than these is a table, not the details above one.
pub const MAX_PREAMBLE_ROWS_ABOVE_HEADER: usize = 4;

/// The same, if the rows have labels.
const MAX_FORM_ROWS_ABOVE_HEADER: usize = 40;

/// Classifies the first of the rows.
pub fn classify(
    rows: &[TableRow],
    above: PrecedingRowsSummary,
    expects_header: bool,
) -> RowClassification {
    let is_long = above.unlabelled_rows > MAX_PREAMBLE_ROWS_ABOVE_HEADER
        || above.headerless_rows > MAX_FORM_ROWS_ABOVE_HEADER;
    let stands_out = above.is_blank || above.is_title || RowEmphasis::of(rows).is_some();
    if is_long && !stands_out && !is_mostly_names(&rows[0]) {
        return RowClassification::Data;
    }
    match TableHeaderCandidate::new(rows, above) {
        None => RowClassification::Data,
        Some(candidate) if candidate.emphasis.is_some() => classify_emphasized(candidate),
        Some(candidate) => classify_plain(candidate, expects_header),
    }
}

fn classify_emphasized(candidate: TableHeaderCandidate<'_>) -> RowClassification {
    let TableHeaderCandidate { body, above, .. } = &candidate;
    let names = candidate.bottom_row();
    let is_detail = candidate.is_rival_next
        && candidate
            .emphasis
            .is_some_and(|emphasis| emphasis.applies_to(body.0[0]))
        && (labels::has_worded_pairs(names) || names.cells.len() < body.0[0].cells.len());
    let is_amid_data = above.has_records && !above.is_blank && !names.is_header;
    let is_data = candidate.levels.len() == 1
        && body.has_numbers(names)
        && (words::is_total(names.first_text()) || is_amid_data);
    if is_detail || is_data {
        return RowClassification::Data;
    }
    classify_bold_form_row(&candidate)
        .unwrap_or_else(|| candidate.accept(TableHeaderEvidence::Emphasis))
}

/// Classifies a bold row that may begin a form, whose first value is often bold too.
fn classify_bold_form_row(candidate: &TableHeaderCandidate<'_>) -> Option<RowClassification> {
    let row = candidate.bottom_row();
    let body = &candidate.body;
    if row.is_header || candidate.levels.len() > 1 || words::is_corner_label(row.first_text()) {
        return None;
    }
    let [_, value] = &row.cells[..] else {
        let is_form = labels::has_worded_pairs(row) && labels::has_pairs(body.0[0]);
        return is_form.then_some(RowClassification::Data);
    };
    if is_column_name(value)
        || body
            .0
            .iter()
            .any(|row| row.cells.len() > 2 && !labels::has_pairs(row))
    {
        return None;
    }
    if labels::fill_first_column(row, body) {
        return Some(if body.has_uniform_unit(value) {
            RowClassification::PossibleHeader
        } else {
            RowClassification::Data
        });
    }
    let has_labels = body.0.iter().all(|row| labels::has_emphasized_pairs(row));
    (has_labels && !body.has_uniform_unit(value)).then_some(RowClassification::PossibleHeader)
}

/// A form with unusual labels looks like a table of two columns, if its other values are numbers.
fn may_be_form_row(candidate: &TableHeaderCandidate<'_>) -> bool {
    let [label, value] = &candidate.bottom_row().cells[..] else {
        return false;
    };
    candidate.body.has_uniform_unit(value)
        && !candidate.body.is_numeric(label)
        && !words::is_corner_label(&label.text)
        && !is_column_name(value)
}

/// Whether a cell's own words make it the name of a column, rather than a form's value.
fn is_column_name(cell: &TableCell) -> bool {
    let text = &*cell.text;
    words::is_known_name(text)
        || words::is_year(text)
        || words::is_column_unit(text)
        || text.ends_with([')', '）', '%'])
}

fn classify_plain(candidate: TableHeaderCandidate<'_>, expects_header: bool) -> RowClassification {
    let TableHeaderCandidate { body, above, .. } = &candidate;
    let names = candidate.bottom_row();
    let is_first = above.unlabelled_rows == 0;
    if body.has_values(candidate.top_row()) {
        return if is_first && candidate.is_shaded() && evidence::is_numeric_scale(names) {
            candidate.accept(TableHeaderEvidence::Content)
        } else if is_first && candidate.lacks_corner() && !labels::is_form_row(names) {
            candidate.accept(TableHeaderEvidence::Position)
        } else {
            RowClassification::Data
        };
    }
    if candidate.levels.len() > 1 {
        return candidate.accept(TableHeaderEvidence::Content);
    }
    if candidate.is_rival_next {
        return classify_against_rival(candidate);
    }
    let has_labels =
        labels::is_first_column_emphasized(names, body) || labels::fill_first_column(names, body);
    if has_labels
        && (names.cells.len() == 2
            || labels::has_pairs(names)
            || labels::may_alternate(names, body))
    {
        return RowClassification::Data;
    }

    let is_amid_data = above.has_records && !above.is_blank && count_known_names(names) < 2;
    let is_unfit = is_amid_data || candidate.is_narrow() || evidence::has_placeholder(names);
    if !is_unfit && (candidate.is_shaded() || is_evident_header(&candidate, expects_header)) {
        let may_be_form = !expects_header && !candidate.is_shaded() && may_be_form_row(&candidate);
        return candidate
            .accept(TableHeaderEvidence::Content)
            .doubtful_if(may_be_form);
    }
    let is_detail = candidate.rival.is_some() && body.0.len() <= MAX_PREAMBLE_ROWS_ABOVE_HEADER;
    let is_form = names.cells.len() > 2 && labels::has_pairs(names);
    if is_first && !is_detail && !is_form {
        candidate.accept(TableHeaderEvidence::Position)
    } else {
        RowClassification::Data
    }
}

/// Whether the content of a plain row and of its columns says that it names them.
fn is_evident_header(candidate: &TableHeaderCandidate<'_>, expects_header: bool) -> bool {
    let names = candidate.bottom_row();
    let body = &candidate.body;
    let contrast = candidate.contrast();
    let known_names = count_known_names(names);
    if labels::may_alternate(names, body) {
        return expects_header && contrast > 0 && !labels::has_worded_pairs(names);
    }
    if contrast > 0 {
        // One word above one number may be a result such as "haemolysed".
        let is_uniform =
            body.0.len() > 2 || names.cells.iter().any(|name| body.has_uniform_unit(name));
        return contrast > 1 || known_names > 0 || expects_header || is_uniform;
    }
    // Only words are below the row. A usual name in the first column may be a form's label.
    names.texts().skip(1).any(words::is_known_name)
        && !body.repeats_cell_of(names)
        && (expects_header || is_mostly_names(names) || names.cells.len() == 2)
}

/// Of two rows of words above numbers, the first may be details, or the second may be data.
fn classify_against_rival(candidate: TableHeaderCandidate<'_>) -> RowClassification {
    let names = candidate.bottom_row();
    let rival = candidate.body.0[0];
    let known_names = count_known_names(names);
    let rival_known = count_known_names(rival);
    let has_pairs = labels::has_pairs(names);
    let is_detail = rival.is_header
        || rival.is_bold()
        || (rival.is_shaded() && !names.is_shaded())
        || names.cells.len() < rival.cells.len()
        || (has_pairs && rival_known > 0)
        || (known_names == 0 && is_mostly_names(rival));
    let is_rival_data = candidate
        .body
        .0
        .get(1)
        .is_some_and(|next| evidence::are_peers(rival, next));
    if is_detail {
        RowClassification::Data
    } else if is_rival_data || (is_mostly_names(names) && rival_known == 0 && !has_pairs) {
        candidate.accept(TableHeaderEvidence::Content)
    } else if names.cells.len() > 2 && labels::may_be_pairs(names) {
        RowClassification::PossibleHeader
    } else {
        candidate.accept(TableHeaderEvidence::Position)
    }
}
