//! Rows that may be a head, together with the rows that they would name.

use super::neighbour::{self, Neighbour};
use super::{Above, Basis, Head, Verdict};
use crate::document::table::evidence::{self, Body, Emphasis};
use crate::document::table::{Cell, Row, labels, levels, words};

pub(super) struct Candidate<'a> {
    pub levels: Vec<Row>,
    pub emphasis: Option<Emphasis>,
    /// At least one row. It ends before the rival, unless that is its first row.
    pub body: Body<'a>,
    /// The next row that may be a head.
    pub rival: Option<&'a Row>,
    pub is_rival_next: bool,
    pub above: Above,
}

impl<'a> Candidate<'a> {
    /// Returns `None` if the first row is a form's, or has nothing to name.
    pub fn new(rows: &'a [Row], above: Above) -> Option<Self> {
        let (top, emphasis) = (&rows[0], Emphasis::of(rows));
        let has_values =
            words::has_colon(top.first()) && !top.cells.iter().all(labels::ends_with_colon);
        if labels::is_self_labelled(top) && (emphasis.is_none() || has_values) {
            return None;
        }
        let levels = levels::take(rows, emphasis);
        let mut body = Body::of(&rows[levels.len()..]);
        if labels::share_form(top, body.0.first()?)
            || levels.iter().all(|level| level.cells.len() < 2)
        {
            return None;
        }
        // A form may go on below the table.
        let is_field =
            |row: &Row| labels::has_set_off_pairs(row) || row.texts().all(words::has_colon);
        if !is_field(body.0[0]) {
            body.0.retain(|row| !is_field(row));
        }
        let end = body.next_head();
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

    pub fn top(&self) -> &Row {
        &self.levels[0]
    }

    pub fn names(&self) -> &Row {
        &self.levels[self.levels.len() - 1]
    }

    pub fn contrast(&self) -> usize {
        self.body.contrast(self.names())
    }

    /// Whether it would leave several columns of every row without a name.
    pub fn is_narrow(&self) -> bool {
        let is_unnamed = |cell: &&Cell| {
            self.levels
                .iter()
                .all(|level| level.overlapping(cell).is_empty())
        };
        let mut rows = self.body.0.iter();
        rows.all(|row| row.cells.iter().skip(1).filter(is_unnamed).count() > 1)
    }

    /// Stripes are no evidence, so the next two rows must be clear.
    pub fn is_shaded(&self) -> bool {
        self.names().is_shaded() && !self.body.0.iter().take(2).any(|row| row.is_shaded())
    }

    pub fn has_groups(&self) -> bool {
        self.levels.len() > 1
            && levels::subdivides(self.top(), &self.levels[1])
            && !self.body.has_numbers(self.top())
    }

    pub fn lacks_corner(&self) -> bool {
        self.names().columns().start > self.body.0[0].columns().start
    }

    pub fn accept(self, basis: Basis) -> Verdict {
        let (top, body) = (self.top(), &self.body);
        let is_plain = self.emphasis.is_none();
        let has_label = body.0[0].first() == top.first()
            || (is_plain && labels::are_set_off(top, body))
            || (self.levels.len() == 1
                && (is_plain || top.cells.len() == 2)
                && labels::run_down(top, body));
        let cells = body.0.iter().take(3).flat_map(|row| &row.cells);
        let numbers = cells.filter(|cell| words::is_quantity(&cell.text) && body.is_numeric(cell));
        let neighbour = neighbour::find(&self.levels, body);
        Verdict::Head(Head {
            basis,
            is_doubtful: basis == Basis::Place
                || neighbour == Neighbour::Possible
                || self.may_hold_details()
                || levels::lacks_groups(&self.levels),
            has_label,
            second_table: match neighbour {
                Neighbour::At(column) if basis != Basis::Place => Some(column),
                _ => None,
            },
            has_bold_columns: labels::has_set_off_pairs(body.0[0]),
            numeric: numbers
                .map(|cell| (cell.columns.start, cell.text.clone()))
                .collect(),
            levels: self.levels,
        })
    }

    /// Of two full bold rows that nothing else connects, the first may have labels and their values.
    fn may_hold_details(&self) -> bool {
        let [upper, lower] = &self.levels[..] else {
            return false;
        };
        !lower.is_head
            && upper.cells.len() > 2
            && upper.cells.len().is_multiple_of(2)
            && upper.cells.len() == lower.cells.len()
            && upper.first() != lower.first()
            && !evidence::is_translation(upper, lower)
    }
}
