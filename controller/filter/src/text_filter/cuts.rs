//! Completes the terms and numbers that a cut between two passages has split, so that a list finds them.
//!
//! Stored passages say neither how much they overlap, nor whether a space stood between them. So each
//! possible seam is tried. Where the other side of a cut is not stored, whatever may be a part of a term is removed.

use std::ops::Range;
use std::sync::Arc;

use super::folded_text::{EscapeDecodingMode, FoldedText};
use super::prompt::covering_span;
use super::{FilterPassPurpose, TextFilter};
use crate::terms::TermMatcher;
use crate::{FilterDirection, FilterFindings, TextSyntax, WordList};

/// How much is read on each side of a cut: the longest term, in Chinese.
const PASSAGE_BOUNDARY_SCAN_BYTES: usize = 300;
/// A shorter overlap may be chance, as when one passage ends with the digit that begins the next.
const MIN_CERTAIN_PASSAGE_OVERLAP_BYTES: usize = 32;
/// A text is cut inside a word only if it has had no space for longer than this.
const WORD_CUT_LOOKBEHIND_BYTES: usize = 24;

/// Returns a passage with the rest of any value that begins in the `previous` one or ends in the `next`.
pub fn complete_passage(list: &Arc<WordList>, previous: &str, text: &str, next: &str) -> String {
    let start = possible_overlaps(previous, text).find_map(|overlap| {
        let before = &previous[..previous.len() - overlap];
        let [start, separator, end] = value_across_seam(list, before, text)?;
        (!is_whole_value(list, end)).then(|| [start, separator].concat())
    });
    let end = possible_overlaps(text, next).find_map(|overlap| {
        let [start, separator, end] = value_across_seam(list, text, &next[overlap..])?;
        (!is_whole_value(list, start)).then(|| [separator, end].concat())
    });
    start.unwrap_or_default() + text + &end.unwrap_or_default()
}

/// Removes what may be the beginning of a term from a text whose end was cut off. Whole values stay whole.
pub fn trim_cut_end<'a>(list: &Arc<WordList>, text: &'a str) -> &'a str {
    let start = text.ceil_char_boundary(text.len().saturating_sub(2 * PASSAGE_BOUNDARY_SCAN_BYTES));
    let tail = &text[start..];
    let beginnings = terms_and_texts(list, tail).filter_map(|(terms, folded_text)| {
        let depth = folded_text.search(terms, |_, _| {});
        let open = folded_text.first_incomplete_term(terms, depth, 0..tail.len(), |last, term| {
            last.is_none() && term.is_hidden()
        });
        (open < folded_text.consumed_bytes).then_some(open)
    });
    let Some(mut cut) = beginnings.min() else {
        return text;
    };
    let values = value_spans(list, tail);
    while let Some(value) = values
        .iter()
        .find(|span| span.start < cut && cut < span.end)
    {
        cut = value.end;
    }
    &text[..start + cut]
}

/// The same for the rest of a term, in a text whose start was cut off.
pub fn trim_cut_start<'a>(list: &Arc<WordList>, text: &'a str) -> &'a str {
    let head = &text[..text.floor_char_boundary(2 * PASSAGE_BOUNDARY_SCAN_BYTES)];
    let ends = terms_and_texts(list, head)
        .filter_map(|(terms, folded_text)| folded_text.end_of_term_suffix(terms));
    let Some(mut cut) = ends.max() else {
        return text;
    };
    let values = value_spans(list, head);
    while let Some(value) = values
        .iter()
        .find(|span| span.start < cut && cut < span.end)
    {
        cut = value.start;
    }
    &text[cut..]
}

/// The terms of each direction, each with the raw and with the decoded text.
fn terms_and_texts<'a>(
    list: &'a WordList,
    text: &'a str,
) -> impl Iterator<Item = (&'a TermMatcher, FoldedText)> {
    let directions = [FilterDirection::Input, FilterDirection::Output].into_iter();
    let terms = directions.filter_map(move |direction| list.rules_for(direction)?.terms.as_ref());
    terms.flat_map(move |terms| {
        [EscapeDecodingMode::None, EscapeDecodingMode::All].map(|decoding| {
            let mut folded_text = FoldedText::default();
            folded_text.push(text, decoding, false);
            (terms, folded_text)
        })
    })
}

/// How many bytes `second` may repeat of the end of `first`.
fn possible_overlaps(first: &str, second: &str) -> impl Iterator<Item = usize> {
    let mut lengths = (1..=first.len().min(second.len())).rev();
    let longest = lengths.find(|bytes| {
        second
            .get(..*bytes)
            .is_some_and(|start| first.ends_with(start))
    });
    let may_be_none = longest.is_none_or(|bytes| bytes < MIN_CERTAIN_PASSAGE_OVERLAP_BYTES);
    may_be_none.then_some(0).into_iter().chain(longest)
}

/// The two parts of a value that spans a seam, with what stood between them.
fn value_across_seam<'a>(
    list: &Arc<WordList>,
    before: &'a str,
    after: &'a str,
) -> Option<[&'a str; 3]> {
    if before.is_empty() || after.is_empty() {
        return None;
    }
    let tail =
        |bytes: usize| &before[before.ceil_char_boundary(before.len().saturating_sub(bytes))..];
    let separators: &[&str] =
        if before.ends_with(char::is_whitespace) || after.starts_with(char::is_whitespace) {
            &[""]
        } else if tail(WORD_CUT_LOOKBEHIND_BYTES).contains(' ') && !before.ends_with('。') {
            &[" "]
        } else {
            &["", " "]
        };
    let before = tail(PASSAGE_BOUNDARY_SCAN_BYTES);
    let after = &after[..after.floor_char_boundary(PASSAGE_BOUNDARY_SCAN_BYTES)];
    separators.iter().find_map(|separator| {
        let seam = before.len() + separator.len();
        let mut spans = value_spans(list, &[before, separator, after].concat());
        spans.retain(|span| span.start < before.len() && span.end > seam);
        let start = spans.iter().map(|span| span.start).min()?;
        let end = spans.iter().map(|span| span.end).max()?;
        Some([&before[start..], separator, &after[..end - seam]])
    })
}

/// Whether a part is a whole value. Such a part is hidden as it is, and its neighbour may have nothing to do with it.
fn is_whole_value(list: &Arc<WordList>, part: &str) -> bool {
    value_spans(list, part).contains(&(0..part.len()))
}

/// The spans of the list's values in a text. A passage goes to the model and to the client, so both directions count.
fn value_spans(list: &Arc<WordList>, text: &str) -> Vec<Range<usize>> {
    let found = [FilterDirection::Input, FilterDirection::Output]
        .into_iter()
        .flat_map(|direction| {
            let text_filter = TextFilter::new(list.clone(), direction, TextSyntax::Plain);
            text_filter
                .collect(
                    FilterPassPurpose::Locate,
                    text,
                    &mut FilterFindings::default(),
                )
                .1
        });
    found
        .map(|confirmed| covering_span(&confirmed.letters))
        .collect()
}
