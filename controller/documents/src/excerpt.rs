//! Shortens a text that is repeated elsewhere, such as a title or an identifying field.
//!
//! A word list would not find a part of a value, so no cut is inside a personal number. The listed terms are not known
//! yet, because the list may change after indexing: each cut is marked, and [`trim_cut_terms`] applies the current list
//! to it.

use std::ops::Range;
use std::sync::Arc;

use izar_filter::{WordList, find_pii, trim_cut_end, trim_cut_start};

/// Marks a cut if it begins or ends a line, or ends a field or a step of a path.
pub(crate) const TRUNCATION_MARK: char = '…';

/// How far from a cut a number or an address may begin or end, even in wide digits with spaces between them.
const PII_SEARCH_RADIUS_BYTES: usize = 192;

/// Removes what may be a part of a listed term from each marked cut.
pub fn trim_cut_terms(list: &Arc<WordList>, text: &str) -> String {
    let mut trimmed = String::with_capacity(text.len());
    let mut parts = text.split(TRUNCATION_MARK).peekable();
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
        trimmed.push(TRUNCATION_MARK);
    }
    trimmed
}

/// The text before byte `end`, followed by the cut mark.
pub(crate) fn cut_after(text: &str, end: usize) -> String {
    format!("{}{TRUNCATION_MARK}", &text[..pii_span_at(text, end).start])
}

/// The cut mark, followed by the text from byte `start`.
pub(crate) fn cut_before(text: &str, start: usize) -> String {
    format!("{TRUNCATION_MARK}{}", &text[pii_span_at(text, start).end..])
}

/// The start of a text, within `max_chars` and `max_tokens`, without a mark. It ends with a clause or a word if it can.
pub(crate) fn prefix_within<'a>(
    full_text: &'a str,
    mut max_chars: usize,
    max_tokens: usize,
    count_tokens: &dyn Fn(&str) -> usize,
) -> &'a str {
    let mut text = full_text;
    loop {
        if let Some((limit, _)) = text.char_indices().nth(max_chars) {
            let separators = ["。", ". ", "？", "? ", "；", "; ", "，", ", ", "、", " "];
            let late = |gap: &&str| text[..limit].rfind(gap).filter(|at| *at > 2 * limit / 3);
            let end = separators.iter().find_map(late).unwrap_or(limit);
            text = text[..pii_span_at(full_text, end).start].trim_end();
        }
        if text.is_empty() || count_tokens(text) <= max_tokens {
            return text;
        }
        max_chars = 7 * text.chars().count() / 8;
    }
}

/// The personal number that a cut would split, or else the empty range at the cut.
pub(crate) fn pii_span_at(text: &str, cut: usize) -> Range<usize> {
    let start = text.floor_char_boundary(cut.saturating_sub(PII_SEARCH_RADIUS_BYTES));
    let found = find_pii(&text[start..text.floor_char_boundary(cut + PII_SEARCH_RADIUS_BYTES)]);
    let mut spans = found
        .into_iter()
        .map(|(_, span)| start + span.start..start + span.end);
    spans
        .find(|span| span.start < cut && cut < span.end)
        .unwrap_or(cut..cut)
}
