//! Rows that may be a header, together with the rows that they would name.

use super::adjacent_table::{self, SideBySideTablesVerdict};
use super::{PrecedingRowsSummary, RowClassification, TableHeader, TableHeaderEvidence};
use crate::document::table::evidence::{self, RowEmphasis, TableBodySample};
use crate::document::table::{TableCell, TableRow, header_levels, labels, words};

pub(super) struct TableHeaderCandidate<'a> {
    pub levels: Vec<TableRow>,
    pub emphasis: Option<RowEmphasis>,
    /// At least one row. It ends before the rival, unless that is its first row.
    pub body: TableBodySample<'a>,
    /// The next row that may be a header.
    pub rival: Option<&'a TableRow>,
    pub is_rival_next: bool,
    pub above: PrecedingRowsSummary,
}

impl<'a> TableHeaderCandidate<'a> {
    /// Returns `None` if the first row belongs to a form, or has nothing to name.
    pub fn new(rows: &'a [TableRow], above: PrecedingRowsSummary) -> Option<Self> {
        let top = &rows[0];
        let emphasis = RowEmphasis::of(rows);
        let has_values = words::has_inline_label(top.first_text())
            && !top.cells.iter().all(labels::ends_with_colon);
        if labels::is_self_labelled(top) && (emphasis.is_none() || has_values) {
            return None;
        }
        let levels = header_levels::collect(rows, emphasis);
        let mut body = TableBodySample::of(&rows[levels.len()..]);
        if labels::share_form(top, body.0.first()?)
            || levels.iter().all(|level| level.cells.len() < 2)
        {
            return None;
        }
        // A form may go on below the table.
        let is_form_row = |row: &TableRow| {
            labels::has_emphasized_pairs(row) || row.texts().all(words::has_inline_label)
        };
        if !is_form_row(body.0[0]) {
            body.0.retain(|row| !is_form_row(row));
        }
        let end = body.next_header();
        let rival = end.map(|end| body.0[end]);
        if let Some(end @ 1..) = end {
            body.0.truncate(end);
        }
        Some(Self {
            levels,
            emphasis,
            body,
            rival,
            is_rival_next: end == Some(0),
            above,
        })
    }

    pub fn top_row(&self) -> &TableRow {
        &self.levels[0]
    }

    pub fn bottom_row(&self) -> &TableRow {
        &self.levels[self.levels.len() - 1]
    }

    pub fn contrast(&self) -> usize {
        self.body.contrast(self.bottom_row())
    }

    /// Whether the header would leave several columns of every row without a name.
    pub fn is_narrow(&self) -> bool {
        let is_unnamed = |cell: &&TableCell| {
            self.levels
                .iter()
                .all(|level| level.overlapping(cell).is_empty())
        };
        let mut rows = self.body.0.iter();
        rows.all(|row| row.cells.iter().skip(1).filter(is_unnamed).count() > 1)
    }

    /// Banded rows are no evidence, so the next two rows must be unshaded.
    pub fn is_shaded(&self) -> bool {
        self.bottom_row().is_shaded() && !self.body.0.iter().take(2).any(|row| row.is_shaded())
    }

    pub fn has_column_groups(&self) -> bool {
        self.levels.len() > 1
            && header_levels::subdivides(self.top_row(), &self.levels[1])
            && !self.body.has_numbers(self.top_row())
    }

    pub fn lacks_corner(&self) -> bool {
        self.bottom_row().columns().start > self.body.0[0].columns().start
    }

    pub fn accept(self, evidence: TableHeaderEvidence) -> RowClassification {
        let top = self.top_row();
        let body = &self.body;
        let is_plain = self.emphasis.is_none();
        let has_row_label = body.0[0].first_text() == top.first_text()
            || (is_plain && labels::is_first_column_emphasized(top, body))
            || (self.levels.len() == 1
                && (is_plain || top.cells.len() == 2)
                && labels::fill_first_column(top, body));
        let cells = body.0.iter().take(3).flat_map(|row| &row.cells);
        let numbers = cells.filter(|cell| words::is_quantity(&cell.text) && body.is_numeric(cell));
        let adjacent = adjacent_table::find(&self.levels, body);
        RowClassification::Header(TableHeader {
            evidence,
            is_doubtful: evidence == TableHeaderEvidence::Position
                || adjacent == SideBySideTablesVerdict::Possible
                || self.may_hold_form_fields()
                || header_levels::lacks_groups(&self.levels),
            has_row_label,
            second_table_column: match adjacent {
                SideBySideTablesVerdict::AtColumn(column)
                    if evidence != TableHeaderEvidence::Position =>
                {
                    Some(column)
                }
                _ => None,
            },
            has_bold_columns: labels::has_emphasized_pairs(body.0[0]),
            numeric_columns: numbers
                .map(|cell| (cell.columns.start, cell.text.clone()))
                .collect(),
            levels: self.levels,
        })
    }

    /// Of two full bold rows that nothing else connects, the first may hold a form's labels and their values.
    fn may_hold_form_fields(&self) -> bool {
        let [upper, lower] = &self.levels[..] else {
            return false;
        };
        !lower.is_header
            && upper.cells.len() > 2
            && upper.cells.len().is_multiple_of(2)
            && upper.cells.len() == lower.cells.len()
            && upper.first_text() != lower.first_text()
            && !evidence::is_translation(upper, lower)
    }
}
