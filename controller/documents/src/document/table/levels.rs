//! Finds how many rows a head has: groups above their columns, units below their names, or two languages.

use std::collections::HashSet;

use super::evidence::{self, Body, Emphasis};
use super::{Cell, Row, labels, words};

/// The most rows of a head.
const LEVELS: usize = 6;

/// Returns the rows of the head, supposing that one begins with the first row.
pub(super) fn take(rows: &[Row], emphasis: Option<Emphasis>) -> Vec<Row> {
    let mut levels = vec![rows[0].clone()];
    for (index, lower) in rows.iter().enumerate().take(LEVELS).skip(1) {
        let body = Body::of(&rows[index + 1..]);
        if lower.cells.is_empty() || body.0.is_empty() {
            break;
        }
        let upper = widened(&levels[index - 1], lower);
        let shares_emphasis = emphasis.is_some_and(|emphasis| emphasis.is_on(lower));
        // A head that stands out does not begin with a plain row.
        let is_outranked = emphasis.is_none()
            && Emphasis::of(&rows[index..]).is_some()
            && upper.columns().start == lower.columns().start
            && upper.first() != lower.first();
        if is_outranked || !continues(&upper, lower, &body, shares_emphasis) {
            break;
        }
        levels[index - 1] = upper;
        levels.push(lower.clone());
    }
    levels
}

/// Whether a row of one cell names some of the columns of the next row, rather than the whole table.
pub(super) fn is_group(rows: &[Row]) -> bool {
    let [upper, lower, ..] = rows else {
        return false;
    };
    let group = &upper.cells[0];
    group.columns.start > lower.columns().start
        && (upper.is_head || lower.overlapping(group).len() > 1)
        && !words::has_colon(&group.text)
        && !words::is_unit(&group.text)
}

/// Whether `lower` splits a name of `upper`, as "adults" and "children" split "dose".
pub(super) fn subdivides(upper: &Row, lower: &Row) -> bool {
    upper
        .cells
        .iter()
        .any(|cell| lower.overlapping(cell).len() > 1)
        && lower
            .cells
            .iter()
            .all(|cell| upper.overlapping(cell).len() < 2)
}

fn continues(upper: &Row, lower: &Row, body: &Body<'_>, shares_emphasis: bool) -> bool {
    let (upper_left, lower_left) = (upper.columns().start, lower.columns().start);
    // The corner of a head is merged downwards, or filled in only one of its rows.
    let is_merged = upper.first() == lower.first();
    let has_one_corner = is_merged || upper_left != lower_left;
    let is_section = lower.cells.len() == 1 && lower_left <= upper_left;
    let is_form = labels::has_worded_pairs(upper) && !has_one_corner;
    if is_section || is_form || words::is_unit(lower.first()) {
        return false;
    }
    let mut own = lower.texts().skip(usize::from(is_merged)).peekable();
    if own.peek().is_some() && own.all(words::is_measure) {
        return true;
    }

    let subdivides = subdivides(upper, lower);
    if body.has_numbers(lower) {
        let is_total = lower_left <= upper_left && words::is_total(lower.first());
        let is_named_scale = evidence::is_scale(lower) && words::is_name(lower.first());
        let is_in_corner = has_one_corner && (lower_left >= upper_left || is_named_scale);
        return !is_total
            && match shares_emphasis {
                true => subdivides || (lower.is_head && is_in_corner),
                false => subdivides && is_in_corner && body.0[0].first() != lower.first(),
            };
    }
    let has_names = || body.contrast(lower) > 0 || evidence::is_mostly_names(lower);
    if shares_emphasis {
        let is_record = lower.cells.len() < upper.cells.len()
            || evidence::has_placeholder(lower)
            || evidence::are_peers(lower, body.0[0]);
        return has_one_corner || subdivides || (!is_record && (lower.is_head || has_names()));
    }
    // Beside a merged corner, a name may look like a value, as `减：库存股` does.
    if is_merged && subdivides && body.contrast(lower) > 1 {
        return true;
    }
    if body.has_values(lower) || evidence::has_placeholder(lower) {
        return false;
    }
    evidence::is_translation(upper, lower)
        || (subdivides && (has_one_corner || has_names()))
        || (has_one_corner && body.contrast(lower) > 0 && !evidence::are_peers(lower, body.0[0]))
}

/// CSV cannot merge cells, so the name of a group stands only above its first column. It reaches to the
/// next group if the names below repeat with the groups, if every other name is in the upper row, or if
/// each group has room for several names.
fn widened(upper: &Row, lower: &Row) -> Row {
    let mut upper = upper.clone();
    let below = |group: &Cell| lower.at(group.columns.start).map(|name| &*name.text);
    let firsts: Vec<_> = upper.cells.iter().filter_map(below).collect();
    let repeats = matches!(firsts[..], [.., one, other] if one == other && !words::is_number(one));
    let is_top_aligned = upper.columns().start < lower.columns().start
        && upper.at(lower.columns().start).is_some()
        && !lower.texts().all(words::is_measure);
    let has_room = |group: &Cell| {
        let next = group.columns.end;
        group.columns.start > lower.columns().start
            && upper.at(next).is_none()
            && lower.at(next).is_some()
    };
    let is_spaced = !upper.is_head && upper.cells.len() > 1 && upper.cells.iter().all(has_room);
    if (repeats || is_top_aligned || is_spaced)
        && upper.cells.iter().all(|cell| cell.columns.len() == 1)
    {
        let mut end = lower.columns().end;
        for group in upper.cells.iter_mut().rev() {
            if below(group).is_some() {
                group.columns.end = end.max(group.columns.end);
            }
            end = group.columns.start;
        }
    }
    upper
}

/// Whether some columns have the same name although others have a group's, so that groups may be lost.
pub(super) fn lacks_groups(levels: &[Row]) -> bool {
    let [.., upper, lower] = levels else {
        return false;
    };
    let (bare, grouped): (Vec<_>, Vec<_>) = lower
        .cells
        .iter()
        .partition(|name| upper.overlapping(name).is_empty());
    let grouped: HashSet<_> = grouped.iter().map(|name| &name.text).collect();
    bare.iter()
        .filter(|name| grouped.contains(&name.text))
        .count()
        > 1
}
