//! Finds how many rows (levels) a header has: groups above their columns, units below their names, or two languages.

use std::collections::HashSet;

use super::evidence::{self, RowEmphasis, TableBodySample};
use super::{TableCell, TableRow, labels, words};

/// The most rows of a header.
const MAX_TABLE_HEADER_LEVELS: usize = 6;

/// Returns the rows of the header, supposing that one begins with the first row.
pub(super) fn collect(rows: &[TableRow], emphasis: Option<RowEmphasis>) -> Vec<TableRow> {
    let mut levels = vec![rows[0].clone()];
    for (index, lower) in rows
        .iter()
        .enumerate()
        .take(MAX_TABLE_HEADER_LEVELS)
        .skip(1)
    {
        let body = TableBodySample::of(&rows[index + 1..]);
        if lower.cells.is_empty() || body.0.is_empty() {
            break;
        }
        let upper = widen_groups(&levels[index - 1], lower);
        let shares_emphasis = emphasis.is_some_and(|emphasis| emphasis.applies_to(lower));
        // A header that stands out does not begin with a plain row.
        let is_outranked = emphasis.is_none()
            && RowEmphasis::of(&rows[index..]).is_some()
            && upper.columns().start == lower.columns().start
            && upper.first_text() != lower.first_text();
        if is_outranked || !continues_header(&upper, lower, &body, shares_emphasis) {
            break;
        }
        levels[index - 1] = upper;
        levels.push(lower.clone());
    }
    levels
}

/// Whether a single-cell row names some of the columns of the next row, rather than the whole table.
pub(super) fn is_column_group(rows: &[TableRow]) -> bool {
    let [upper, lower, ..] = rows else {
        return false;
    };
    let group = &upper.cells[0];
    group.columns.start > lower.columns().start
        && (upper.is_header || lower.overlapping(group).len() > 1)
        && !words::has_inline_label(&group.text)
        && !words::is_unit_caption(&group.text)
}

/// Whether `lower` splits a name of `upper`, as "adults" and "children" split "dose".
pub(super) fn subdivides(upper: &TableRow, lower: &TableRow) -> bool {
    upper
        .cells
        .iter()
        .any(|cell| lower.overlapping(cell).len() > 1)
        && lower
            .cells
            .iter()
            .all(|cell| upper.overlapping(cell).len() < 2)
}

fn continues_header(
    upper: &TableRow,
    lower: &TableRow,
    body: &TableBodySample<'_>,
    shares_emphasis: bool,
) -> bool {
    let upper_left = upper.columns().start;
    let lower_left = lower.columns().start;
    // The corner of a header is merged downwards, or filled in only one of its rows.
    let is_merged = upper.first_text() == lower.first_text();
    let has_one_corner = is_merged || upper_left != lower_left;
    let is_section = lower.cells.len() == 1 && lower_left <= upper_left;
    let is_form = labels::has_worded_pairs(upper) && !has_one_corner;
    if is_section || is_form || words::is_unit_caption(lower.first_text()) {
        return false;
    }
    let mut lower_texts = lower.texts().skip(usize::from(is_merged)).peekable();
    if lower_texts.peek().is_some() && lower_texts.all(words::is_column_unit) {
        return true;
    }

    let subdivides = subdivides(upper, lower);
    if body.has_numbers(lower) {
        let is_total = lower_left <= upper_left && words::is_total(lower.first_text());
        let is_named_scale =
            evidence::is_numeric_scale(lower) && words::is_known_name(lower.first_text());
        let is_in_corner = has_one_corner && (lower_left >= upper_left || is_named_scale);
        return !is_total
            && if shares_emphasis {
                subdivides || (lower.is_header && is_in_corner)
            } else {
                subdivides && is_in_corner && body.0[0].first_text() != lower.first_text()
            };
    }
    let has_names = || body.contrast(lower) > 0 || evidence::is_mostly_names(lower);
    if shares_emphasis {
        let is_record = lower.cells.len() < upper.cells.len()
            || evidence::has_placeholder(lower)
            || evidence::are_peers(lower, body.0[0]);
        return has_one_corner || subdivides || (!is_record && (lower.is_header || has_names()));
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
fn widen_groups(upper: &TableRow, lower: &TableRow) -> TableRow {
    let mut upper = upper.clone();
    let below = |group: &TableCell| lower.cell_at(group.columns.start).map(|name| &*name.text);
    let firsts: Vec<_> = upper.cells.iter().filter_map(below).collect();
    let repeats = matches!(firsts[..], [.., one, other] if one == other && !words::is_number(one));
    let is_top_aligned = upper.columns().start < lower.columns().start
        && upper.cell_at(lower.columns().start).is_some()
        && !lower.texts().all(words::is_column_unit);
    let has_room = |group: &TableCell| {
        let next = group.columns.end;
        group.columns.start > lower.columns().start
            && upper.cell_at(next).is_none()
            && lower.cell_at(next).is_some()
    };
    let is_spaced = !upper.is_header && upper.cells.len() > 1 && upper.cells.iter().all(has_room);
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
pub(super) fn lacks_groups(levels: &[TableRow]) -> bool {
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
