//! Decides whether a row begins a head, at the top of a table or anywhere within it.
//!
//! Marks and bold type outrank guesses, but totals and warnings are bold too. A plain row needs columns
//! that differ from it, or usual names. Where the evidence is split, the verdict says so.

use std::collections::BTreeSet;

use super::evidence::{self, Body, Emphasis, has_placeholder, is_mostly_names, known_names};
use super::{Cell, Row, labels, levels, words};

/// A block of more rows than these is a table, not the details above one.
pub(super) const DETAIL_ROWS: usize = 4;

/// The rows that name the columns.
#[derive(Debug, Clone)]
pub(super) struct Head {
    pub levels: Vec<Row>,
    pub basis: Basis,
    /// Whether a person should check it.
    pub is_doubtful: bool,
    /// Whether the first name is a label of the head's own row, and so does not name its column.
    pub has_label: bool,
    /// The columns that have numbers.
    numeric: BTreeSet<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Basis {
    Emphasis,
    Content,
    /// Only its place, so it may as well be data. It gives no names.
    Place,
}

/// What stands directly above a row.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Above {
    pub gap: bool,
    pub title: bool,
    pub head: bool,
    /// Rows that have neither a head nor labels.
    pub loose_rows: usize,
}

pub(super) enum Verdict {
    Data,
    /// Probably data, but if not, the rows below get wrong names.
    Suspect,
    Head(Head),
}

/// Rows that may be a head.
struct Candidate<'a> {
    levels: Vec<Row>,
    emphasis: Option<Emphasis>,
    /// Up to the next possible head, which is the `rival`.
    body: Body<'a>,
    rival: Option<&'a Row>,
    /// Regardless of any rival.
    all_below: Body<'a>,
    above: Above,
}

/// Judges the first of the rows, which has no head above it.
pub(super) fn first(rows: &[Row], above: Above, expects_head: bool) -> Verdict {
    let is_amid_data = above.loose_rows > DETAIL_ROWS && !above.gap && !above.title;
    if is_amid_data && Emphasis::of(rows).is_none() && !is_mostly_names(&rows[0]) {
        return Verdict::Data;
    }
    let Some(candidate) = Candidate::new(rows, above) else {
        return Verdict::Data;
    };
    let basis = match candidate.emphasis {
        Some(_) => candidate.emphasized_basis(),
        None => candidate.plain_basis(expects_head),
    };
    basis.map_or(Verdict::Data, |basis| candidate.accept(basis))
}

impl Head {
    /// Judges the first of the rows, which this head would name.
    pub fn next(&self, rows: &[Row], above: Above) -> Verdict {
        let row = &rows[0];
        // This spares most rows of a large table a closer look.
        let is_notable = above.gap
            || above.title
            || row.is_head
            || row.is_bold()
            || self.shares_names(row)
            || self.has_words_for_numbers(row);
        if !is_notable || words::is_total(row.first()) {
            return Verdict::Data;
        }
        match Candidate::new(rows, above) {
            Some(candidate) if candidate.emphasis.is_some() => candidate.after_emphasized(self),
            Some(candidate) => candidate.after_plain(self),
            None => Verdict::Data,
        }
    }

    /// Whether the rows begin with this head again, as on a new page.
    pub fn is_repeated(&self, rows: &[Row]) -> bool {
        let mut pairs = self.levels.iter().zip(rows);
        rows.len() >= self.levels.len() && pairs.all(|(level, row)| level.texts().eq(row.texts()))
    }

    /// Whether the rows after a gap keep to its columns.
    pub fn fits(&self, rows: &[Row]) -> bool {
        let run = rows
            .split(|row| row.cells.is_empty())
            .next()
            .unwrap_or(rows);
        let body = Body::of(run);
        let end = self.levels.iter().map(|level| level.columns().end).max();
        let is_wider = |row: &&Row| Some(row.columns().end) > end;
        let has_changed = |cell: &Cell| {
            self.numeric.contains(&cell.columns.start)
                && body
                    .column(cell)
                    .all(|text| !words::has_digit(text) && !words::is_placeholder(text))
        };
        let is_other_table = body.0.len() > 1
            && (body.0.iter().all(is_wider) || rows[0].cells.iter().any(has_changed));
        !is_other_table && !self.is_foreign(&rows[0])
    }

    /// Whether a row belongs to a form around the table, such as the line for signatures.
    pub fn is_foreign(&self, row: &Row) -> bool {
        let has_word_for_number = || {
            row.cells.iter().any(|cell| {
                self.numeric.contains(&cell.columns.start)
                    && !words::is_quantity(&cell.text)
                    && !words::is_placeholder(&cell.text)
            })
        };
        if words::has_colon(row.first()) && labels::is_self_labelled(row) {
            return has_word_for_number() || (row.cells.len() > 2 && labels::has_worded_pairs(row));
        }
        row.cells.len() > 2
            && labels::has_worded_pairs(row)
            && (self.numeric.is_empty() || has_word_for_number())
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

    fn has_words_for_numbers(&self, row: &Row) -> bool {
        let mut cells = row
            .cells
            .iter()
            .filter(|cell| self.numeric.contains(&cell.columns.start))
            .peekable();
        cells.peek().is_some()
            && (cells.all(|cell| !words::is_number(&cell.text)) || evidence::has_years(row))
    }
}

impl<'a> Candidate<'a> {
    fn new(rows: &'a [Row], above: Above) -> Option<Self> {
        let emphasis = Emphasis::of(rows);
        if labels::is_self_labelled(&rows[0])
            && (emphasis.is_none() || words::has_colon(rows[0].first()))
        {
            return None;
        }
        let levels = levels::take(rows, emphasis);
        let all_below = Body::of(&rows[levels.len()..]);
        let (body, rival) = all_below.until_next_head();
        let has_names = levels.iter().any(|level| level.cells.len() > 1);
        (has_names && !all_below.0.is_empty()).then_some(Self {
            levels,
            emphasis,
            body,
            rival,
            all_below,
            above,
        })
    }

    fn names(&self) -> &Row {
        &self.levels[self.levels.len() - 1]
    }

    /// The rows that it would name, as far as that is certain.
    fn below(&self) -> &Body<'a> {
        if self.body.0.is_empty() {
            &self.all_below
        } else {
            &self.body
        }
    }

    fn contrast(&self) -> usize {
        self.below().contrast(self.names())
    }

    /// The possible head directly below it.
    fn close_rival(&self) -> Option<&Row> {
        self.rival.filter(|_| self.body.0.is_empty())
    }

    fn emphasized_basis(&self) -> Option<Basis> {
        let names = self.names();
        let is_emphasized = |row: &Row| self.emphasis.is_some_and(|emphasis| emphasis.is_on(row));
        let is_detail = self.close_rival().is_some_and(is_emphasized);
        let is_data = self.levels.len() == 1
            && self.below().has_numbers(names)
            && (words::is_total(names.first())
                || (self.above.loose_rows > 0 && !names.is_head && !self.above.gap));
        (!is_detail && !is_data).then_some(Basis::Emphasis)
    }

    fn plain_basis(&self, expects_head: bool) -> Option<Basis> {
        let (names, body) = (self.names(), self.below());
        let is_first = self.above.loose_rows == 0;
        if self.levels.len() > 1 {
            return (!self.all_below.has_values(&self.levels[0])
                || evidence::has_years(&self.levels[0]))
            .then_some(Basis::Content);
        }
        if body.has_values(names) {
            let lacks_corner = names.columns().start > body.0[0].columns().start;
            return (is_first && lacks_corner && !labels::is_field(names)).then_some(Basis::Place);
        }
        if let Some(rival) = self.close_rival() {
            return self.basis_against(rival);
        }

        let (contrast, known) = (self.contrast(), known_names(names));
        let has_labels = labels::are_set_off(names, body) || labels::run_down(names, body);
        if has_labels
            && (names.cells.len() == 2
                || labels::has_pairs(names)
                || labels::may_alternate(names, body))
        {
            return None;
        }
        let is_shaded = names.is_shaded() && !body.0.iter().take(2).any(|row| row.is_shaded());
        let has_known_names =
            known > usize::from(words::is_name(names.first())) && !labels::has_worded_pairs(names);
        let is_evident = if labels::may_alternate(names, body) {
            expects_head && contrast > 0 && !labels::has_worded_pairs(names)
        } else if contrast > 0 {
            contrast > 1 || known > 0 || expects_head || body.0.len() > 2
        } else {
            !body.repeats(names)
                && has_known_names
                && (expects_head || is_mostly_names(names) || names.cells.len() == 2)
        };
        let is_narrow = body
            .0
            .iter()
            .all(|row| row.cells.len() > names.cells.len() + 1);
        let follows_data = !is_first && !self.above.gap && known < 2;
        if (is_evident || is_shaded) && !is_narrow && !follows_data && !has_placeholder(names) {
            return Some(Basis::Content);
        }
        let is_detail = self.rival.is_some() && body.0.len() <= DETAIL_ROWS;
        let is_form = labels::has_pairs(names) && names.cells.len() > 2;
        (is_first && !is_detail && !is_form).then_some(Basis::Place)
    }

    /// Of two rows of words above numbers, the first may be details, or the second may be data.
    fn basis_against(&self, rival: &Row) -> Option<Basis> {
        let names = self.names();
        let (known, rival_known) = (known_names(names), known_names(rival));
        let has_pairs = labels::has_pairs(names);
        let is_detail = rival.is_head
            || rival.is_bold()
            || names.cells.len() < rival.cells.len()
            || (has_pairs && rival_known > 0)
            || (known == 0 && is_mostly_names(rival));
        if is_detail {
            None
        } else if is_mostly_names(names) && rival_known == 0 && !has_pairs {
            Some(Basis::Content)
        } else {
            Some(Basis::Place)
        }
    }

    /// Judges bold or marked rows below another head.
    fn after_emphasized(self, head: &Head) -> Verdict {
        let (names, body) = (self.names(), self.below());
        let follows_break = self.above.gap || self.above.title;
        if self.above.head && !follows_break {
            return Verdict::Data;
        }
        if names.is_head || head.shares_names(&self.levels[0]) || self.has_groups() {
            return self.accept(Basis::Emphasis);
        }
        if body.has_numbers(names) {
            let is_scale = evidence::is_scale(names);
            return match (is_scale, follows_break) {
                (true, true) if words::is_name(names.first()) => self.accept(Basis::Emphasis),
                (true, true) => Verdict::Suspect,
                (true, false) if names.cells.len() > 3 => Verdict::Suspect,
                _ => Verdict::Data,
            };
        }
        if has_placeholder(names) || body.repeats(names) {
            return Verdict::Data;
        }
        if follows_break || known_names(names) > 0 || self.contrast() > 0 {
            self.accept(Basis::Emphasis)
        } else {
            Verdict::Suspect
        }
    }

    /// Judges plain rows below another head.
    fn after_plain(self, head: &Head) -> Verdict {
        let (names, body) = (self.names(), self.below());
        let Above { gap, title, .. } = self.above;
        if head.basis != Basis::Place && head.shares_names(&self.levels[0]) {
            let has_values = body.has_values(names) && !evidence::is_scale(names);
            return if has_values || self.above.head {
                Verdict::Suspect
            } else {
                self.accept(Basis::Content)
            };
        }
        if body.has_values(&self.levels[0]) || has_placeholder(names) || body.repeats(names) {
            let is_scale = gap && evidence::is_scale(names) && words::is_name(names.first());
            return if is_scale {
                Verdict::Suspect
            } else {
                Verdict::Data
            };
        }
        let contrast = self.contrast();
        let is_known = is_mostly_names(names) || evidence::has_years(names) || self.has_groups();
        if is_known && (contrast > 0 || gap || title) {
            return self.accept(Basis::Content);
        }
        match head.basis {
            Basis::Place => Verdict::Data,
            Basis::Content if contrast > 0 && gap && title => self.accept(Basis::Content),
            Basis::Content if contrast > 0 && gap => self.accept(Basis::Place),
            Basis::Content if gap && head.numeric.is_empty() => Verdict::Suspect,
            _ if contrast + usize::from(gap || title) + known_names(names) > 1 && contrast > 0 => {
                Verdict::Suspect
            }
            _ => Verdict::Data,
        }
    }

    fn has_groups(&self) -> bool {
        matches!(&self.levels[..], [upper, lower, ..] if levels::subdivides(upper, lower) && !self.all_below.has_numbers(upper))
    }

    fn accept(self, basis: Basis) -> Verdict {
        let (top, body) = (&self.levels[0], self.below());
        let has_label = body.0[0].first() == top.first()
            || (self.emphasis.is_none() && labels::are_set_off(top, body))
            || (self.levels.len() == 1 && labels::run_down(top, body) && self.emphasis.is_none());
        let cells = body.0.iter().take(3).flat_map(|row| &row.cells);
        let numeric = cells
            .filter(|cell| words::is_quantity(&cell.text) && body.is_numeric(cell))
            .map(|cell| cell.columns.start)
            .collect();
        // Of two full bold rows above words, the second may be the first record.
        let may_hold_data = matches!(&self.levels[..], [upper, lower]
            if upper.columns() == lower.columns()
                && upper.cells.len() == lower.cells.len()
                && upper.first() != lower.first()
                && !lower.is_head
                && known_names(lower) + self.contrast() == 0);
        Verdict::Head(Head {
            is_doubtful: basis == Basis::Place
                || may_hold_data
                || levels::lacks_groups(&self.levels),
            levels: self.levels,
            basis,
            has_label,
            numeric,
        })
    }
}
