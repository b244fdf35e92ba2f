//! Decodes the escapes in a text for a guard, and applies the guard's changes to the original text.
//!
//! Guards parse the arguments of calls, so the copy of valid JSON is valid JSON: no escape becomes a
//! quote, a backslash or a control character.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use serde::de::IgnoredAny;

use crate::numbers::pii_begins_in;
use crate::view::ZeroPaddedPartialText;
use crate::{PiiKind, escape};

/// After a change, two texts agree again where they share this many bytes.
const DIFF_ANCHOR_BYTES: usize = 4;

/// The text with its escapes decoded.
pub fn decode(text: &str) -> Cow<'_, str> {
    apply_replacements(text, replacements(text))
}

/// Makes in `original` the changes that turned its decoded copy into `changed`. The rest keeps its
/// escapes, except for a few bytes between two changes.
pub fn apply_changes_to_original(original: &str, changed: &str) -> String {
    let Cow::Owned(copy) = decode(original) else {
        return changed.to_owned();
    };
    // Maps a position in the copy to that in the original. Positions must be requested in order.
    let mut escapes = replacements(original).peekable();
    let mut shift = 0;
    let mut original_position = |position: usize| {
        while let Some((span, c)) = escapes.next_if(|(span, _)| span.start < position + shift) {
            shift += span.len() - c.len_utf8();
        }
        position + shift
    };

    let suffix = common_prefix_bytes(copy.chars().rev(), changed.chars().rev());
    let end = copy.len() - suffix;
    let mut rest = &changed[..changed.len() - suffix];
    let mut result = String::with_capacity(original.len());
    let mut at = 0;
    while !rest.is_empty() {
        let common_len = common_prefix_bytes(copy[at..end].chars(), rest.chars());
        result.push_str(&original[original_position(at)..original_position(at + common_len)]);
        let (removed, added) = next_anchor(&copy[at + common_len..end], &rest[common_len..]);
        result.push_str(&rest[common_len..common_len + added]);
        at += common_len + removed;
        rest = &rest[common_len + added..];
    }
    result.push_str(&original[original_position(end)..]);

    // A guard that rearranges JSON may move an escape out of its string.
    let is_json = |text: &str| serde_json::from_str::<IgnoredAny>(text).is_ok();
    if is_json(changed) && !is_json(&result) {
        changed.to_owned()
    } else {
        result
    }
}

/// Decodes every escape, also those that give JSON its structure.
pub fn decode_all(text: &str) -> Cow<'_, str> {
    let escapes = escape::find_all(text, &escape::never_literal);
    apply_replacements(
        text,
        escapes.map(|(at, escape)| (at..at + escape.bytes, escape.c)),
    )
}

fn apply_replacements(
    text: &str,
    escapes: impl Iterator<Item = (Range<usize>, char)>,
) -> Cow<'_, str> {
    let mut copy = String::new();
    let mut next = 0;
    for (span, c) in escapes {
        copy.push_str(&text[next..span.start]);
        copy.push(c);
        next = span.end;
    }
    match next {
        0 => text.into(),
        _ => (copy + &text[next..]).into(),
    }
}

/// No replacement is longer than its escape.
fn replacements(text: &str) -> impl Iterator<Item = (Range<usize>, char)> {
    let mut escapes = json_safe_escapes(text).peekable();
    let mut spaces = form_spaces(text).peekable();
    std::iter::from_fn(move || {
        let escape = escapes.peek().map_or(usize::MAX, |(span, _)| span.start);
        match spaces.next_if(|at| *at < escape) {
            Some(at) => Some((at..at + 1, ' ')),
            None => escapes.next(),
        }
    })
}

/// The positions of `+` that stand for a space: web forms write `Ann+Lee`. Only a capitalized word counts, so sums and
/// `ann+news@…` stay.
fn form_spaces(text: &str) -> impl Iterator<Item = usize> {
    let pluses = text.match_indices('+').map(|(at, _)| at);
    pluses.filter(|at| {
        text[..*at].ends_with(|c: char| c.is_ascii_alphanumeric())
            && matches!(
                text.as_bytes()[at + 1..],
                [b'A'..=b'Z', b'a'..=b'z' | b'%', ..]
            )
    })
}

fn json_safe_escapes(text: &str) -> impl Iterator<Item = (Range<usize>, char)> {
    let is_json = text.starts_with(['{', '[', '"']);
    escape::find_all(text, &is_literal_text).filter_map(move |(at, escape)| {
        let (written, after) = text[at..].split_at(escape.bytes);
        // `DOMAIN\nancy` has no line break.
        let may_begin_word = written.ends_with(['n', 'r', 't', 'b', 'f'])
            && after.starts_with(char::is_lowercase)
            && !(is_json && written.len() == 2);
        let c = match escape.c {
            '\\' => return None,
            // These may be arrays of JSON.
            _ if written.starts_with('[') => return None,
            // `C:\Windows` and `C:\DATA` have no pattern, but `Ann\sLee` has.
            escape::PATTERN_GAP if continues_word(written, after) => return None,
            '"' if written.ends_with('"') => return None,
            '"' => '“',
            ..' ' if may_begin_word => return None,
            ..' ' => ' ',
            c => c,
        };
        Some((at..at + escape.bytes, c))
    })
}

fn continues_word(written: &str, after: &str) -> bool {
    after.starts_with(char::is_lowercase) && written.ends_with(char::is_alphabetic)
        || after.starts_with(char::is_uppercase) && written.ends_with(char::is_uppercase)
}

/// A guard gets only the decoded text, so `year=2024` and `id=A017` must not lose their beginnings.
fn is_literal_text(view: &ZeroPaddedPartialText<'_>, mark: u8, body: Range<usize>) -> bool {
    mark == b'=' && view.at(body.start) < b'C'
        || pii_begins_in(view, body, &|kind| kind != PiiKind::Email)
}

fn common_prefix_bytes(
    one: impl Iterator<Item = char>,
    other: impl Iterator<Item = char>,
) -> usize {
    let same = one.zip(other).take_while(|(a, b)| a == b);
    same.map(|(c, _)| c.len_utf8()).sum()
}

/// The nearest positions at which two texts agree again, or their ends. The window doubles, so the time
/// is in proportion to what is skipped.
fn next_anchor(old: &str, new: &str) -> (usize, usize) {
    let mut window = 16;
    loop {
        let old_anchors: HashMap<_, _> = anchors(old, window).rev().collect();
        let shared =
            anchors(new, window).filter_map(|(bytes, at)| Some((*old_anchors.get(bytes)?, at)));
        match shared.min_by_key(|(removed, added)| removed + added) {
            Some(nearest) => return nearest,
            None if window >= old.len().max(new.len()) => return (old.len(), new.len()),
            None => window *= 2,
        }
    }
}

fn anchors(text: &str, window: usize) -> impl DoubleEndedIterator<Item = (&[u8], usize)> {
    let starts = text[..text.floor_char_boundary(window)].char_indices();
    starts.filter_map(|(at, _)| Some((text.as_bytes().get(at..at + DIFF_ANCHOR_BYTES)?, at)))
}
