//! Header detection: the rows that name a table's columns, and which later rows they apply to.
//!
//! Header marks and bold type outrank guesses, but totals and warnings are bold too. A plain row needs columns that
//! differ from it, or usual column names. `first` classifies a row that has no header above it, and `later` one that
//! has. Where the evidence is mixed, their `RowClassification` says so.

mod adjacent_table;
mod candidate;
pub(super) mod first;
pub(super) mod later;

use std::collections::BTreeMap;

use super::evidence::{RowEmphasis, TableBodySample};
use super::{TableCell, TableRow, header_levels, labels, words};

#[derive(Debug, Clone)]
pub(super) struct TableHeader {
    pub levels: Vec<TableRow>,
    pub evidence: TableHeaderEvidence,
    /// Whether a person should check the header.
    pub is_doubtful: bool,
    /// Whether the first name is a label of the header's own row, and so does not name its column.
    pub has_row_label: bool,
    /// Whether its records look like a form's rows, because some of their columns are bold.
    has_bold_columns: bool,
    /// The first column of another table at its right.
    second_table_column: Option<usize>,
    /// The numeric columns, each with one of its numbers.
    numeric_columns: BTreeMap<usize, String>,
}

/// Why rows are taken for a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TableHeaderEvidence {
    Emphasis,
    Content,
    /// Only their position, so they may also be data. They give no names.
    Position,
}

/// What stands above a row.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PrecedingRowsSummary {
    pub is_blank: bool,
    pub is_title: bool,
    pub is_header: bool,
    /// How many rows had no header.
    pub headerless_rows: usize,
    /// How many of those had no labels either.
    pub unlabelled_rows: usize,
    /// Whether one of those is unlike any row of a form.
    pub has_records: bool,
}

pub(super) enum RowClassification {
    Data,
    /// Probably data, but if not, the rows below get wrong names.
    PossibleHeader,
    Header(TableHeader),
}

impl RowClassification {
    fn doubtful_if(mut self, is_doubtful: bool) -> Self {
        if let Self::Header(header) = &mut self {
            header.is_doubtful |= is_doubtful;
        }
        self
    }
}

impl TableHeader {
    /// Splits a row that has a record of each of two side-by-side tables.
    pub fn split_side_by_side(&self, row: &TableRow) -> Option<[TableRow; 2]> {
        let second = self.second_table_column?;
        let (left, right) = row.cells.split_at(
            row.cells
                .partition_point(|cell| cell.columns.start < second),
        );
        (!left.is_empty() && !right.is_empty())
            .then(|| [left, right].map(|cells| TableRow::new(cells.to_vec())))
    }

    /// Whether the rows begin with this header again, as on a new page.
    pub fn is_repeated(&self, rows: &[TableRow]) -> bool {
        let mut pairs = self.levels.iter().zip(rows);
        rows.len() >= self.levels.len()
            && pairs.all(|(level, row)| level.texts().eq(row.texts()))
            && header_levels::collect(rows, RowEmphasis::of(rows)).len() <= self.levels.len()
    }

    /// Whether the rows after a blank row keep to the header's columns.
    pub fn fits(&self, rows: &[TableRow]) -> bool {
        let body = TableBodySample::until_blank_row(rows);
        let end = self.levels.iter().map(|level| level.columns().end).max();
        let is_wider = |row: &&TableRow| Some(row.columns().end) > end;
        let is_form_row =
            |row: &&TableRow| Some(row.columns().end) < end && labels::has_worded_pairs(row);
        let has_changed = |cell: &TableCell| {
            let is_word = |text| !words::has_digit(text) && !words::is_placeholder(text);
            self.numeric_columns.contains_key(&cell.columns.start)
                && body.texts_below(cell).all(is_word)
        };
        let is_other_table = body.0.len() > 1
            && (body.0.iter().all(is_wider)
                || body.0.iter().all(is_form_row)
                || rows[0].cells.iter().any(has_changed));
        !is_other_table && !self.is_outside_table(&rows[0])
    }

    /// Whether a row belongs to a form around the table, such as the line for signatures.
    pub fn is_outside_table(&self, row: &TableRow) -> bool {
        if self.is_signature_row(row) {
            return true;
        }
        let has_word_for_number = || self.has_word_for_number(row);
        let has_several_pairs = || row.cells.len() > 2 && labels::has_worded_pairs(row);
        if words::has_inline_label(row.first_text()) && labels::is_self_labelled(row) {
            return has_word_for_number() || has_several_pairs();
        }
        if !self.has_bold_columns && labels::has_emphasized_pairs(row) {
            let names = &self.levels[self.levels.len() - 1];
            let is_wide = names.overlapping(&row.cells[1]).len() > 1;
            return (row.cells.len() > 2 || is_wide)
                && (self.numeric_columns.is_empty() || has_word_for_number());
        }
        has_several_pairs() && (self.numeric_columns.is_empty() || has_word_for_number())
    }

    /// Whether a row says who made or checked the table.
    fn is_signature_row(&self, row: &TableRow) -> bool {
        let label = row.first_text();
        let has_colon = label.contains([':', '：']);
        let has_number = || row.texts().nth(1).is_some_and(words::is_number);
        if words::is_signature(label) {
            return !has_number() && (has_colon || !self.has_usual_number(row));
        }
        words::is_signer(label)
            && !has_number()
            && (has_colon || (self.has_word_for_number(row) && !self.has_usual_number(row)))
    }

    fn has_word_for_number(&self, row: &TableRow) -> bool {
        row.cells.iter().any(|cell| {
            self.numeric_columns
                .range(cell.columns.clone())
                .next()
                .is_some()
                && !words::is_quantity(&cell.text)
                && !words::is_placeholder(&cell.text)
        })
    }

    /// Whether a row has the same corner, or mostly the same names.
    fn shares_names(&self, row: &TableRow) -> bool {
        let is_name = |cell: &&TableCell| {
            let mut names = self.levels.iter().flat_map(|level| level.overlapping(cell));
            !words::is_number(&cell.text) && names.any(|name| name.text == cell.text)
        };
        let shared_count = row.cells.iter().filter(is_name).count();
        (!self.has_row_label && is_name(&&row.cells[0]))
            || (shared_count > 1 && 2 * shared_count >= row.cells.len())
    }

    /// Whether a row has a number of the kind that its column has.
    pub fn has_usual_number(&self, row: &TableRow) -> bool {
        row.cells.iter().any(|cell| {
            let usual = self.numeric_columns.get(&cell.columns.start);
            usual.is_some_and(|usual| {
                words::is_number(&cell.text) || words::differ_only_in_numbers(usual, &cell.text)
            })
        })
    }
}
