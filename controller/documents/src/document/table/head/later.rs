//! Tells a second head from a total, from a row that is bold as a warning, and from words among numbers.

use super::candidate::Candidate;
use super::{Above, Basis, Head, Verdict};
use crate::document::table::evidence::{
    self, has_placeholder, is_mostly_names, is_scale, known_names,
};
use crate::document::table::{Row, words};

/// A head that nothing sets off has its first numbers within this many rows.
const NEAR_ROWS: usize = 5;

/// Judges the first of the rows, which `head` would name.
pub fn judge(head: &Head, rows: &[Row], above: Above) -> Verdict {
    if !is_notable(head, rows, above) || words::is_total(rows[0].first()) {
        return Verdict::Data;
    }
    if head.is_signed_in(&rows[0]) && !is_mostly_names(&rows[0]) && !rows[0].is_head {
        return Verdict::Data;
    }
    match Candidate::new(rows, above) {
        None => Verdict::Data,
        Some(candidate) if candidate.is_narrow() && !above.gap => Verdict::Data,
        Some(candidate) if candidate.emphasis.is_some() => emphasized(candidate, head),
        Some(candidate) if head.basis != Basis::Place && head.shares_names(&rows[0]) => {
            renamed(candidate)
        }
        Some(candidate) => plain(candidate, head),
    }
}

/// Spares most rows of a large table a closer look.
fn is_notable(head: &Head, rows: &[Row], above: Above) -> bool {
    let row = &rows[0];
    if row.is_head || row.is_bold() || head.shares_names(row) || evidence::has_years(row) {
        true
    } else if head.has_usual_number(row) {
        above.gap && is_scale(row)
    } else if above.gap || above.title || is_mostly_names(row) {
        true
    } else {
        let near = &rows[1..rows.len().min(NEAR_ROWS)];
        !head.numeric.is_empty()
            && near.iter().any(|next| next.texts().any(words::has_digit))
            && !has_placeholder(row)
    }
}

fn emphasized(candidate: Candidate<'_>, head: &Head) -> Verdict {
    let Candidate { body, above, .. } = &candidate;
    let names = candidate.names();
    let follows_break = above.gap || above.title;
    if above.head && !follows_break {
        return Verdict::Data;
    }
    if names.is_head || head.shares_names(candidate.top()) || candidate.has_groups() {
        return candidate.accept(Basis::Emphasis);
    }
    if body.has_numbers(names) || (head.has_usual_number(names) && !evidence::has_years(names)) {
        let is_named = words::is_name(names.first()) || candidate.lacks_corner();
        return match is_scale(names) {
            true if follows_break && is_named => candidate.accept(Basis::Emphasis),
            true if follows_break || names.cells.len() > 3 => Verdict::Suspect,
            _ => Verdict::Data,
        };
    }
    if is_record(&candidate) {
        Verdict::Data
    } else if is_bold_head(&candidate, follows_break) {
        candidate.accept(Basis::Emphasis)
    } else {
        Verdict::Suspect
    }
}

/// Whether a bold row of words has more of a head than a warning among the records has.
fn is_bold_head(candidate: &Candidate<'_>, follows_break: bool) -> bool {
    let (names, contrast) = (candidate.names(), candidate.contrast());
    if is_mostly_names(names) || contrast > 1 {
        return true;
    }
    if names.texts().any(words::is_remark) {
        return false;
    }
    follows_break
        || match &names.cells[..] {
            // A usual name at the left may be a label, and any text may have a digit.
            [_, name] => {
                words::is_name(&name.text) || (contrast > 0 && candidate.body.is_uniform(name))
            }
            _ => known_names(names) > 0 || contrast > 0,
        }
}

/// Judges a plain row that has some of the head's names.
fn renamed(candidate: Candidate<'_>) -> Verdict {
    let has_values = candidate.body.has_values(candidate.names()) && !is_scale(candidate.names());
    if has_values || candidate.above.head {
        Verdict::Suspect
    } else {
        candidate.accept(Basis::Content)
    }
}

fn plain(candidate: Candidate<'_>, head: &Head) -> Verdict {
    let Above { gap, title, .. } = candidate.above;
    let names = candidate.names();
    if candidate.body.has_values(candidate.top()) || is_record(&candidate) {
        let may_name =
            gap && is_scale(names) && (words::is_name(names.first()) || candidate.lacks_corner());
        return if may_name {
            Verdict::Suspect
        } else {
            Verdict::Data
        };
    }
    let has_contrast = candidate.contrast() > 0;
    let has_names = is_mostly_names(names)
        || evidence::has_years(names)
        || candidate.has_groups()
        || (candidate.levels.len() > 1 && names.texts().any(words::is_measure));
    let is_set_off = candidate.is_shaded()
        || (gap && head.basis == Basis::Content && (title || candidate.lacks_corner()));
    let has_scale = candidate.has_groups() && is_scale(names);
    if has_scale || (has_names && (has_contrast || gap || title)) || (is_set_off && has_contrast) {
        candidate.accept(Basis::Content)
    } else if head.basis == Basis::Content && gap && has_contrast {
        // One guess is as good as the other.
        candidate.accept(Basis::Place)
    } else if head.basis != Basis::Place && is_suspect(&candidate, head, has_names) {
        Verdict::Suspect
    } else {
        Verdict::Data
    }
}

/// Whether a plain row that lacks the evidence for a head still has some of it.
fn is_suspect(candidate: &Candidate<'_>, head: &Head, has_names: bool) -> bool {
    let (names, contrast) = (candidate.names(), candidate.contrast());
    let Above { gap, title, .. } = candidate.above;
    let is_guessed = head.basis == Basis::Content;
    if contrast == 0 {
        // In a list of a database's fields, every row has usual names.
        let stands_out = has_names && !is_mostly_names(candidate.body.0[0]);
        return candidate.has_groups()
            || (head.numeric.is_empty() && (stands_out || (gap && is_guessed)));
    }
    // A column of doses may well change its unit for one row.
    let has_words = !names.texts().skip(1).all(words::is_quantity);
    gap || title
        || known_names(names) > 0
        || (has_words && (contrast > 1 || (is_guessed && candidate.top().cells.len() == 2)))
}

/// Whether a row of words has something in common with the records below it.
fn is_record(candidate: &Candidate<'_>) -> bool {
    let (names, body) = (candidate.names(), &candidate.body);
    has_placeholder(names)
        || body.repeats(names)
        || (candidate.levels.len() == 1 && evidence::are_peers(names, body.0[0]))
}
