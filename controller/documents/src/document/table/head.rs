//! The rows that name a table's columns, and which later rows they apply to.
//!
//! Marks and bold type outrank guesses, but totals and warnings are bold too. A plain row needs columns
//! that differ from it, or usual names. `first` judges a row that has no head above it, and `later` one
//! that has. Where the evidence is split, their verdict says so.

mod candidate;
pub(super) mod first;
pub(super) mod later;
mod neighbour;

use std::collections::BTreeMap;

use super::evidence::{Body, Emphasis};
use super::{Cell, Row, labels, levels, words};

#[derive(Debug, Clone)]
pub(super) struct Head {
    pub levels: Vec<Row>,
    pub basis: Basis,
    /// Whether a person should check it.
    pub is_doubtful: bool,
    /// Whether the first name is a label of the head's own row, and so does not name its column.
    pub has_label: bool,
    /// Whether its records look like a form's rows, because some of their columns are bold.
    has_bold_columns: bool,
    /// The first column of another table at its right.
    second_table: Option<usize>,
    /// The columns that have numbers, each with one of them.
    numeric: BTreeMap<usize, String>,
}

/// Why rows are taken for a head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Basis {
    Emphasis,
    Content,
    /// Only their place, so they may as well be data. They give no names.
    Place,
}

/// What stands above a row.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Above {
    pub gap: bool,
    pub title: bool,
    pub head: bool,
    /// Rows without a head.
    pub headless_rows: usize,
    /// Those of them that have no labels either.
    pub loose_rows: usize,
    /// Whether one of those is unlike any row of a form.
    pub has_records: bool,
}

pub(super) enum Verdict {
    Data,
    /// Probably data, but if not, the rows below get wrong names.
    Suspect,
    Head(Head),
}

impl Verdict {
    fn doubted_if(mut self, is_doubtful: bool) -> Self {
        if let Self::Head(head) = &mut self {
            head.is_doubtful |= is_doubtful;
        }
        self
    }
}

impl Head {
    /// Parts a row that has a record of each of two tables.
    pub fn split(&self, row: &Row) -> Option<[Row; 2]> {
        let second = self.second_table?;
        let (left, right) = row.cells.split_at(
            row.cells
                .partition_point(|cell| cell.columns.start < second),
        );
        (!left.is_empty() && !right.is_empty())
            .then(|| [left, right].map(|cells| Row::new(cells.to_vec())))
    }

    /// Whether the rows begin with this head again, as on a new page.
    pub fn is_repeated(&self, rows: &[Row]) -> bool {
        let mut pairs = self.levels.iter().zip(rows);
        rows.len() >= self.levels.len()
            && pairs.all(|(level, row)| level.texts().eq(row.texts()))
            && levels::take(rows, Emphasis::of(rows)).len() <= self.levels.len()
    }

    /// Whether the rows after a gap keep to its columns.
    pub fn fits(&self, rows: &[Row]) -> bool {
        let body = Body::until_gap(rows);
        let end = self.levels.iter().map(|level| level.columns().end).max();
        let is_wider = |row: &&Row| Some(row.columns().end) > end;
        let is_field = |row: &&Row| Some(row.columns().end) < end && labels::has_worded_pairs(row);
        let has_changed = |cell: &Cell| {
            let is_word = |text| !words::has_digit(text) && !words::is_placeholder(text);
            self.numeric.contains_key(&cell.columns.start) && body.column(cell).all(is_word)
        };
        let is_other_table = body.0.len() > 1
            && (body.0.iter().all(is_wider)
                || body.0.iter().all(is_field)
                || rows[0].cells.iter().any(has_changed));
        !is_other_table && !self.is_foreign(&rows[0])
    }

    /// Whether a row belongs to a form around the table, such as the line for signatures.
    pub fn is_foreign(&self, row: &Row) -> bool {
        if self.is_signed_in(row) {
            return true;
        }
        let has_word_for_number = || self.has_word_for_number(row);
        let has_several_pairs = || row.cells.len() > 2 && labels::has_worded_pairs(row);
        if words::has_colon(row.first()) && labels::is_self_labelled(row) {
            return has_word_for_number() || has_several_pairs();
        }
        if !self.has_bold_columns && labels::has_set_off_pairs(row) {
            let names = &self.levels[self.levels.len() - 1];
            let is_wide = names.overlapping(&row.cells[1]).len() > 1;
            return (row.cells.len() > 2 || is_wide)
                && (self.numeric.is_empty() || has_word_for_number());
        }
        has_several_pairs() && (self.numeric.is_empty() || has_word_for_number())
    }

    /// Whether a row says who made or checked the table.
    fn is_signed_in(&self, row: &Row) -> bool {
        let label = row.first();
        let has_colon = label.contains([':', '：']);
        let has_number = || row.texts().nth(1).is_some_and(words::is_number);
        if words::is_signature(label) {
            return !has_number() && (has_colon || !self.has_usual_number(row));
        }
        words::is_signer(label)
            && !has_number()
            && (has_colon || (self.has_word_for_number(row) && !self.has_usual_number(row)))
    }

    fn has_word_for_number(&self, row: &Row) -> bool {
        row.cells.iter().any(|cell| {
            self.numeric.range(cell.columns.clone()).next().is_some()
                && !words::is_quantity(&cell.text)
                && !words::is_placeholder(&cell.text)
        })
    }

    /// Whether a row has the same corner, or mostly the same names.
    fn shares_names(&self, row: &Row) -> bool {
        let is_name = |cell: &&Cell| {
            let mut names = self.levels.iter().flat_map(|level| level.overlapping(cell));
            !words::is_number(&cell.text) && names.any(|name| name.text == cell.text)
        };
        let shared = row.cells.iter().filter(is_name).count();
        (!self.has_label && is_name(&&row.cells[0]))
            || (shared > 1 && 2 * shared >= row.cells.len())
    }

    /// Whether a row has a number of the kind that its column has.
    pub fn has_usual_number(&self, row: &Row) -> bool {
        row.cells.iter().any(|cell| {
            let usual = self.numeric.get(&cell.columns.start);
            usual.is_some_and(|usual| {
                words::is_number(&cell.text) || words::are_alike(usual, &cell.text)
            })
        })
    }
}
