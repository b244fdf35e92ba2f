//! Finds a table's first head, which may stand below details such as a patient's name.

use super::candidate::Candidate;
use super::{Above, Basis, Verdict};
use crate::document::table::evidence::{self, Emphasis, is_mostly_names, known_names};
use crate::document::table::{Cell, Row, labels, words};

/// A block of more rows than these is a table, not the details above one.
pub const DETAIL_ROWS: usize = 4;

/// The same, if the rows have labels.
const FORM_ROWS: usize = 40;

/// Judges the first of the rows.
pub fn judge(rows: &[Row], above: Above, expects_head: bool) -> Verdict {
    let is_long = above.loose_rows > DETAIL_ROWS || above.headless_rows > FORM_ROWS;
    let stands_out = above.gap || above.title || Emphasis::of(rows).is_some();
    if is_long && !stands_out && !is_mostly_names(&rows[0]) {
        return Verdict::Data;
    }
    match Candidate::new(rows, above) {
        None => Verdict::Data,
        Some(candidate) if candidate.emphasis.is_some() => emphasized(candidate),
        Some(candidate) => plain(candidate, expects_head),
    }
}

fn emphasized(candidate: Candidate<'_>) -> Verdict {
    let Candidate { body, above, .. } = &candidate;
    let names = candidate.names();
    let is_detail = candidate.is_rival_next
        && candidate
            .emphasis
            .is_some_and(|emphasis| emphasis.is_on(body.0[0]))
        && (labels::has_worded_pairs(names) || names.cells.len() < body.0[0].cells.len());
    let is_amid_data = above.has_records && !above.gap && !names.is_head;
    let is_data = candidate.levels.len() == 1
        && body.has_numbers(names)
        && (words::is_total(names.first()) || is_amid_data);
    if is_detail || is_data {
        return Verdict::Data;
    }
    bold_field(&candidate).unwrap_or_else(|| candidate.accept(Basis::Emphasis))
}

/// Judges a bold row that may begin a form, whose first value is often bold too.
fn bold_field(candidate: &Candidate<'_>) -> Option<Verdict> {
    let (row, body) = (candidate.names(), &candidate.body);
    if row.is_head || candidate.levels.len() > 1 || words::is_corner(row.first()) {
        return None;
    }
    let [_, value] = &row.cells[..] else {
        let is_form = labels::has_worded_pairs(row) && labels::has_pairs(body.0[0]);
        return is_form.then_some(Verdict::Data);
    };
    if names_values(value)
        || body
            .0
            .iter()
            .any(|row| row.cells.len() > 2 && !labels::has_pairs(row))
    {
        return None;
    }
    if labels::run_down(row, body) {
        return Some(if body.is_uniform(value) {
            Verdict::Suspect
        } else {
            Verdict::Data
        });
    }
    let has_labels = body.0.iter().all(|row| labels::has_set_off_pairs(row));
    (has_labels && !body.is_uniform(value)).then_some(Verdict::Suspect)
}

/// A form with unusual labels looks like a table of two columns, if its other values are numbers.
fn may_be_field(candidate: &Candidate<'_>) -> bool {
    let [label, value] = &candidate.names().cells[..] else {
        return false;
    };
    candidate.body.is_uniform(value)
        && !candidate.body.is_numeric(label)
        && !words::is_corner(&label.text)
        && !names_values(value)
}

/// Whether a cell's own words make it the name of a column, rather than a form's value.
fn names_values(cell: &Cell) -> bool {
    let text = &*cell.text;
    words::is_name(text)
        || words::is_year(text)
        || words::is_measure(text)
        || text.ends_with([')', '）', '%'])
}

fn plain(candidate: Candidate<'_>, expects_head: bool) -> Verdict {
    let Candidate { body, above, .. } = &candidate;
    let names = candidate.names();
    let is_first = above.loose_rows == 0;
    if body.has_values(candidate.top()) {
        return match is_first {
            true if candidate.is_shaded() && evidence::is_scale(names) => {
                candidate.accept(Basis::Content)
            }
            true if candidate.lacks_corner() && !labels::is_field(names) => {
                candidate.accept(Basis::Place)
            }
            _ => Verdict::Data,
        };
    }
    if candidate.levels.len() > 1 {
        return candidate.accept(Basis::Content);
    }
    if candidate.is_rival_next {
        return contested(candidate);
    }
    let has_labels = labels::are_set_off(names, body) || labels::run_down(names, body);
    if has_labels
        && (names.cells.len() == 2
            || labels::has_pairs(names)
            || labels::may_alternate(names, body))
    {
        return Verdict::Data;
    }

    let is_amid_data = above.has_records && !above.gap && known_names(names) < 2;
    let is_unfit = is_amid_data || candidate.is_narrow() || evidence::has_placeholder(names);
    if !is_unfit && (candidate.is_shaded() || is_evident(&candidate, expects_head)) {
        let may_be_form = !expects_head && !candidate.is_shaded() && may_be_field(&candidate);
        return candidate.accept(Basis::Content).doubted_if(may_be_form);
    }
    let is_detail = candidate.rival.is_some() && body.0.len() <= DETAIL_ROWS;
    let is_form = names.cells.len() > 2 && labels::has_pairs(names);
    if is_first && !is_detail && !is_form {
        candidate.accept(Basis::Place)
    } else {
        Verdict::Data
    }
}

/// Whether the content of a plain row and of its columns says that it names them.
fn is_evident(candidate: &Candidate<'_>, expects_head: bool) -> bool {
    let (names, body) = (candidate.names(), &candidate.body);
    let (contrast, known) = (candidate.contrast(), known_names(names));
    if labels::may_alternate(names, body) {
        return expects_head && contrast > 0 && !labels::has_worded_pairs(names);
    }
    if contrast > 0 {
        // One word above one number may be a result such as "haemolysed".
        let is_uniform = body.0.len() > 2 || names.cells.iter().any(|name| body.is_uniform(name));
        return contrast > 1 || known > 0 || expects_head || is_uniform;
    }
    // Only words are below it. A usual name in the first column may be a form's label.
    names.texts().skip(1).any(words::is_name)
        && !body.repeats(names)
        && (expects_head || is_mostly_names(names) || names.cells.len() == 2)
}

/// Of two rows of words above numbers, the first may be details, or the second may be data.
fn contested(candidate: Candidate<'_>) -> Verdict {
    let (names, rival) = (candidate.names(), candidate.body.0[0]);
    let (known, rival_known) = (known_names(names), known_names(rival));
    let has_pairs = labels::has_pairs(names);
    let is_detail = rival.is_head
        || rival.is_bold()
        || (rival.is_shaded() && !names.is_shaded())
        || names.cells.len() < rival.cells.len()
        || (has_pairs && rival_known > 0)
        || (known == 0 && is_mostly_names(rival));
    let is_rival_data = candidate
        .body
        .0
        .get(1)
        .is_some_and(|next| evidence::are_peers(rival, next));
    if is_detail {
        Verdict::Data
    } else if is_rival_data || (is_mostly_names(names) && rival_known == 0 && !has_pairs) {
        candidate.accept(Basis::Content)
    } else if names.cells.len() > 2 && labels::may_be_pairs(names) {
        Verdict::Suspect
    } else {
        candidate.accept(Basis::Place)
    }
}
