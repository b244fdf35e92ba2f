//! Shortens a text that is repeated elsewhere, such as a title or an identifying field.
//!
//! A word list would not find a part of a value. So no cut is inside a personal number. Terms are not known yet,
//! because the list may change after indexing: each cut is marked, and [`trim`] applies the list of the day to it.

use std::ops::Range;
use std::sync::Arc;

use izar_filter::{List, personal_numbers, trim_cut_end, trim_cut_start};

/// Marks a cut if it begins or ends a line, or ends a field or a step of a path.
pub(crate) const MARK: char = '…';

/// How far from a cut a number or an address may begin or end, even in wide digits with spaces between them.
const NUMBER_BYTES: usize = 192;

/// Removes what may be a part of a listed term from each marked cut.
pub fn trim(list: &Arc<List>, text: &str) -> String {
    let mut trimmed = String::with_capacity(text.len());
    let mut parts = text.split(MARK).peekable();
    let mut follows_cut = false;
    while let Some(mut part) = parts.next() {
        let is_line_empty = part.ends_with('\n') || (part.is_empty() && trimmed.is_empty());
        if std::mem::replace(&mut follows_cut, is_line_empty) {
            part = trim_cut_start(list, part);
        }
        let Some(next) = parts.peek() else {
            return trimmed + part;
        };
        let rest = &text[next.as_ptr().addr() - text.as_ptr().addr()..];
        let is_end = rest.is_empty() || ["\n", "; ", " > "].iter().any(|end| rest.starts_with(end));
        if is_end && !is_line_empty {
            part = trim_cut_end(list, part);
        }
        trimmed.push_str(part);
        trimmed.push(MARK);
    }
    trimmed
}

/// A text up to a byte in its middle, before a mark.
pub(crate) fn until(text: &str, end: usize) -> String {
    format!("{}{MARK}", &text[..number_around(text, end).start])
}

/// A text from a byte in its middle, after a mark.
pub(crate) fn since(text: &str, start: usize) -> String {
    format!("{MARK}{}", &text[number_around(text, start).end..])
}

/// The start of a text, within `chars` and `room`, without a mark. It ends with a clause or a word if it can.
pub(crate) fn beginning<'a>(
    whole: &'a str,
    mut chars: usize,
    room: usize,
    count: &dyn Fn(&str) -> usize,
) -> &'a str {
    let mut text = whole;
    loop {
        if let Some((limit, _)) = text.char_indices().nth(chars) {
            let gaps = ["。", ". ", "？", "? ", "；", "; ", "，", ", ", "、", " "];
            let late = |gap: &&str| text[..limit].rfind(gap).filter(|at| *at > 2 * limit / 3);
            let end = gaps.iter().find_map(late).unwrap_or(limit);
            text = text[..number_around(whole, end).start].trim_end();
        }
        if text.is_empty() || count(text) <= room {
            return text;
        }
        chars = 7 * text.chars().count() / 8;
    }
}

/// The personal number that a cut would split, or else the empty range at the cut.
pub(crate) fn number_around(text: &str, cut: usize) -> Range<usize> {
    let start = text.floor_char_boundary(cut.saturating_sub(NUMBER_BYTES));
    let found = personal_numbers(&text[start..text.floor_char_boundary(cut + NUMBER_BYTES)]);
    let mut spans = found
        .into_iter()
        .map(|(_, span)| start + span.start..start + span.end);
    spans
        .find(|span| span.start < cut && cut < span.end)
        .unwrap_or(cut..cut)
}
