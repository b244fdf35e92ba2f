//! Distinguishes a second header from a total, from a row that is bold as a warning, and from words among numbers.

use super::candidate::TableHeaderCandidate;
use super::{PrecedingRowsSummary, RowClassification, TableHeader, TableHeaderEvidence};
use crate::document::table::evidence::{
    self, count_known_names, has_placeholder, is_mostly_names, is_numeric_scale,
};
use crate::document::table::{TableRow, words};

/// A header that does not stand out has its first numbers within this many rows.
const HEADER_LOOKAHEAD_ROWS: usize = 5;

/// Classifies the first of the rows, which `header` would name.
pub fn classify(
    header: &TableHeader,
    rows: &[TableRow],
    above: PrecedingRowsSummary,
) -> RowClassification {
    if !may_be_header(header, rows, above) || words::is_total(rows[0].first_text()) {
        return RowClassification::Data;
    }
    if header.is_signature_row(&rows[0]) && !is_mostly_names(&rows[0]) && !rows[0].is_header {
        return RowClassification::Data;
    }
    match TableHeaderCandidate::new(rows, above) {
        None => RowClassification::Data,
        Some(candidate) if candidate.is_narrow() && !above.is_blank => RowClassification::Data,
        Some(candidate) if candidate.emphasis.is_some() => classify_emphasized(candidate, header),
        Some(candidate)
            if header.evidence != TableHeaderEvidence::Position
                && header.shares_names(&rows[0]) =>
        {
            classify_with_shared_names(candidate)
        }
        Some(candidate) => classify_plain(candidate, header),
    }
}

/// A cheap test that spares most rows of a large table the full classification.
fn may_be_header(header: &TableHeader, rows: &[TableRow], above: PrecedingRowsSummary) -> bool {
    let row = &rows[0];
    if row.is_header || row.is_bold() || header.shares_names(row) || evidence::has_years(row) {
        true
    } else if header.has_usual_number(row) {
        above.is_blank && is_numeric_scale(row)
    } else if above.is_blank || above.is_title || is_mostly_names(row) {
        true
    } else {
        let near = &rows[1..rows.len().min(HEADER_LOOKAHEAD_ROWS)];
        !header.numeric_columns.is_empty()
            && near.iter().any(|next| next.texts().any(words::has_digit))
            && !has_placeholder(row)
    }
}

fn classify_emphasized(
    candidate: TableHeaderCandidate<'_>,
    header: &TableHeader,
) -> RowClassification {
    let TableHeaderCandidate { body, above, .. } = &candidate;
    let names = candidate.bottom_row();
    let follows_break = above.is_blank || above.is_title;
    if above.is_header && !follows_break {
        return RowClassification::Data;
    }
    if names.is_header || header.shares_names(candidate.top_row()) || candidate.has_column_groups()
    {
        return candidate.accept(TableHeaderEvidence::Emphasis);
    }
    if body.has_numbers(names) || (header.has_usual_number(names) && !evidence::has_years(names)) {
        let is_named = words::is_known_name(names.first_text()) || candidate.lacks_corner();
        let is_scale = is_numeric_scale(names);
        return if is_scale && follows_break && is_named {
            candidate.accept(TableHeaderEvidence::Emphasis)
        } else if is_scale && (follows_break || names.cells.len() > 3) {
            RowClassification::PossibleHeader
        } else {
            RowClassification::Data
        };
    }
    if resembles_record(&candidate) {
        RowClassification::Data
    } else if is_bold_header(&candidate, follows_break) {
        candidate.accept(TableHeaderEvidence::Emphasis)
    } else {
        RowClassification::PossibleHeader
    }
}

/// Whether a bold row of words is more like a header than like a warning among the records.
fn is_bold_header(candidate: &TableHeaderCandidate<'_>, follows_break: bool) -> bool {
    let names = candidate.bottom_row();
    let contrast = candidate.contrast();
    if is_mostly_names(names) || contrast > 1 {
        return true;
    }
    if names.texts().any(words::is_warning) {
        return false;
    }
    follows_break
        || match &names.cells[..] {
            // A usual name at the left may be a label, and any text may have a digit.
            [_, name] => {
                words::is_known_name(&name.text)
                    || (contrast > 0 && candidate.body.has_uniform_unit(name))
            }
            _ => count_known_names(names) > 0 || contrast > 0,
        }
}

/// Classifies a plain row that has some of the header's names.
fn classify_with_shared_names(candidate: TableHeaderCandidate<'_>) -> RowClassification {
    let has_values = candidate.body.has_values(candidate.bottom_row())
        && !is_numeric_scale(candidate.bottom_row());
    if has_values || candidate.above.is_header {
        RowClassification::PossibleHeader
    } else {
        candidate.accept(TableHeaderEvidence::Content)
    }
}

fn classify_plain(candidate: TableHeaderCandidate<'_>, header: &TableHeader) -> RowClassification {
    let PrecedingRowsSummary {
        is_blank, is_title, ..
    } = candidate.above;
    let names = candidate.bottom_row();
    if candidate.body.has_values(candidate.top_row()) || resembles_record(&candidate) {
        let may_name = is_blank
            && is_numeric_scale(names)
            && (words::is_known_name(names.first_text()) || candidate.lacks_corner());
        return if may_name {
            RowClassification::PossibleHeader
        } else {
            RowClassification::Data
        };
    }
    let has_contrast = candidate.contrast() > 0;
    let has_names = is_mostly_names(names)
        || evidence::has_years(names)
        || candidate.has_column_groups()
        || (candidate.levels.len() > 1 && names.texts().any(words::is_column_unit));
    let stands_out = candidate.is_shaded()
        || (is_blank
            && header.evidence == TableHeaderEvidence::Content
            && (is_title || candidate.lacks_corner()));
    let has_scale = candidate.has_column_groups() && is_numeric_scale(names);
    if has_scale
        || (has_names && (has_contrast || is_blank || is_title))
        || (stands_out && has_contrast)
    {
        candidate.accept(TableHeaderEvidence::Content)
    } else if header.evidence == TableHeaderEvidence::Content && is_blank && has_contrast {
        // One guess is as good as the other.
        candidate.accept(TableHeaderEvidence::Position)
    } else if header.evidence != TableHeaderEvidence::Position
        && has_weak_evidence(&candidate, header, has_names)
    {
        RowClassification::PossibleHeader
    } else {
        RowClassification::Data
    }
}

/// Whether a plain row that lacks the evidence for a header still has some of it.
fn has_weak_evidence(
    candidate: &TableHeaderCandidate<'_>,
    header: &TableHeader,
    has_names: bool,
) -> bool {
    let names = candidate.bottom_row();
    let contrast = candidate.contrast();
    let PrecedingRowsSummary {
        is_blank, is_title, ..
    } = candidate.above;
    let is_guessed = header.evidence == TableHeaderEvidence::Content;
    if contrast == 0 {
        // In a list of a database's fields, every row has usual names.
        let stands_out = has_names && !is_mostly_names(candidate.body.0[0]);
        return candidate.has_column_groups()
            || (header.numeric_columns.is_empty() && (stands_out || (is_blank && is_guessed)));
    }
    // A column of doses may well change its unit for one row.
    let has_words = !names.texts().skip(1).all(words::is_quantity);
    is_blank
        || is_title
        || count_known_names(names) > 0
        || (has_words && (contrast > 1 || (is_guessed && candidate.top_row().cells.len() == 2)))
}

/// Whether a row of words has something in common with the records below it.
fn resembles_record(candidate: &TableHeaderCandidate<'_>) -> bool {
    let names = candidate.bottom_row();
    let body = &candidate.body;
    has_placeholder(names)
        || body.repeats_cell_of(names)
        || (candidate.levels.len() == 1 && evidence::are_peers(names, body.0[0]))
}
