//! Completes the terms and numbers that a cut between two passages has split, so that a list finds them.
//!
//! Stored passages say neither how much they overlap, nor whether a space stood between them. So each
//! possible seam is tried. Where the other side of a cut is not stored, whatever may be a part of a term is removed.

use std::ops::Range;
use std::sync::Arc;

use super::prompt::extent;
use super::reading::{Escapes, Reading};
use super::{Mode, Screen};
use crate::terms::Terms;
use crate::{Findings, List, Side, Syntax};

/// How much is read on each side of a cut: the longest term, in Chinese.
const CONTEXT_BYTES: usize = 300;
/// A shorter overlap may be chance, as when one passage ends with the digit that begins the next.
const OVERLAP_BYTES: usize = 32;
/// A text is cut inside a word only if it has had no space for longer than this.
const SPACELESS_BYTES: usize = 24;

/// Returns a passage with the rest of any value that begins in the `previous` one or ends in the `next`.
pub fn complete_passage(list: &Arc<List>, previous: &str, text: &str, next: &str) -> String {
    let start = overlaps(previous, text).find_map(|overlap| {
        let before = &previous[..previous.len() - overlap];
        let [start, glue, end] = split_value(list, before, text)?;
        (!is_value(list, end)).then(|| [start, glue].concat())
    });
    let end = overlaps(text, next).find_map(|overlap| {
        let [start, glue, end] = split_value(list, text, &next[overlap..])?;
        (!is_value(list, start)).then(|| [glue, end].concat())
    });
    start.unwrap_or_default() + text + &end.unwrap_or_default()
}

/// Removes what may be the beginning of a term from a text whose end was cut off. Whole values stay whole.
pub fn trim_cut_end<'a>(list: &Arc<List>, text: &'a str) -> &'a str {
    let start = text.ceil_char_boundary(text.len().saturating_sub(2 * CONTEXT_BYTES));
    let tail = &text[start..];
    let beginnings = readings(list, tail).filter_map(|(terms, reading)| {
        let depth = reading.search(terms, |_, _| {});
        let open = reading.first_open(terms, depth, 0..tail.len(), |last, term| {
            last.is_none() && term.is_hidden()
        });
        (open < reading.read).then_some(open)
    });
    let Some(mut cut) = beginnings.min() else {
        return text;
    };
    let values = values(list, tail);
    while let Some(value) = values.iter().find(|one| one.start < cut && cut < one.end) {
        cut = value.end;
    }
    &text[..start + cut]
}

/// The same for the rest of a term, in a text whose start was cut off.
pub fn trim_cut_start<'a>(list: &Arc<List>, text: &'a str) -> &'a str {
    let head = &text[..text.floor_char_boundary(2 * CONTEXT_BYTES)];
    let ends = readings(list, head).filter_map(|(terms, reading)| reading.after_ending(terms));
    let Some(mut cut) = ends.max() else {
        return text;
    };
    let values = values(list, head);
    while let Some(value) = values.iter().find(|one| one.start < cut && cut < one.end) {
        cut = value.start;
    }
    &text[cut..]
}

/// The terms of each side, with a text as it is written and decoded.
fn readings<'a>(list: &'a List, text: &'a str) -> impl Iterator<Item = (&'a Terms, Reading)> {
    let sides = [Side::Input, Side::Output].into_iter();
    let terms = sides.filter_map(move |side| list.wanted(side)?.terms.as_ref());
    terms.flat_map(move |terms| {
        [Escapes::None, Escapes::All].map(|escapes| {
            let mut reading = Reading::default();
            reading.push(text, escapes, false);
            (terms, reading)
        })
    })
}

/// How many bytes `second` may repeat of the end of `first`.
fn overlaps(first: &str, second: &str) -> impl Iterator<Item = usize> {
    let mut lengths = (1..=first.len().min(second.len())).rev();
    let longest = lengths.find(|bytes| {
        second
            .get(..*bytes)
            .is_some_and(|start| first.ends_with(start))
    });
    let may_be_none = longest.is_none_or(|bytes| bytes < OVERLAP_BYTES);
    may_be_none.then_some(0).into_iter().chain(longest)
}

/// The two parts of a value that spans a seam, with what stood between them.
fn split_value<'a>(list: &Arc<List>, before: &'a str, after: &'a str) -> Option<[&'a str; 3]> {
    if before.is_empty() || after.is_empty() {
        return None;
    }
    let tail =
        |bytes: usize| &before[before.ceil_char_boundary(before.len().saturating_sub(bytes))..];
    let glues: &[&str] =
        if before.ends_with(char::is_whitespace) || after.starts_with(char::is_whitespace) {
            &[""]
        } else if tail(SPACELESS_BYTES).contains(' ') && !before.ends_with('。') {
            &[" "]
        } else {
            &["", " "]
        };
    let before = tail(CONTEXT_BYTES);
    let after = &after[..after.floor_char_boundary(CONTEXT_BYTES)];
    glues.iter().find_map(|glue| {
        let seam = before.len() + glue.len();
        let mut spans = values(list, &[before, glue, after].concat());
        spans.retain(|span| span.start < before.len() && span.end > seam);
        let start = spans.iter().map(|span| span.start).min()?;
        let end = spans.iter().map(|span| span.end).max()?;
        Some([&before[start..], glue, &after[..end - seam]])
    })
}

/// Such a part is hidden as it is, and its neighbour may have nothing to do with it.
fn is_value(list: &Arc<List>, part: &str) -> bool {
    values(list, part).contains(&(0..part.len()))
}

/// A passage goes to the model and to the client, so both sides of the list count.
fn values(list: &Arc<List>, text: &str) -> Vec<Range<usize>> {
    let found = [Side::Input, Side::Output].into_iter().flat_map(|side| {
        let screen = Screen::new(list.clone(), side, Syntax::Plain);
        screen
            .collect(Mode::Locate, text, &mut Findings::default())
            .1
    });
    found.map(|one| extent(&one.letters)).collect()
}
