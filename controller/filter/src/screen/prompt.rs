//! Rewrites a whole text of a prompt: stars for masked terms, labels for masked numbers, and placeholders.
//!
//! Where values overlap, masks win, because a client gets back whatever is in a placeholder.

use std::borrow::Cow;
use std::ops::Range;

use super::{Found, Mode, Screen};
use crate::decoded::exactly;
use crate::numbers::Number;
use crate::{Findings, Labels, NumberKind, Pseudonyms, Verdict};

/// The longest gap between two letters of one value, and the longest spelling of a number that is kept.
/// Both limit how much a placeholder adds to an answer.
const GAP_BYTES: usize = 6;
const SPELLING_BYTES: usize = 256;

/// Some bytes of the text, and what replaces them.
type Edit = (Range<usize>, Cow<'static, str>);

impl Screen {
    /// Like [`Screen::check`], but masked numbers get labels. The verdict `pseudonymize` applies only with
    /// `pseudonyms`. The text keeps its number of line breaks. After a stop, the result is empty.
    pub fn prompt(
        self,
        text: &str,
        labels: &Labels,
        pseudonyms: Option<&mut Pseudonyms>,
        findings: &mut Findings,
    ) -> String {
        let mode = match pseudonyms {
            Some(_) => Mode::Leaving,
            None => Mode::OnSite,
        };
        let (unchanged, found) = self.collect(mode, text, findings);
        if findings.stop.is_some() {
            return String::new();
        }
        if found.is_empty() {
            return unchanged;
        }
        rewrite(text, &found, labels, pseudonyms)
    }
}

/// Replaces the values that were found in a text.
pub(super) fn rewrite(
    text: &str,
    found: &[Found],
    labels: &Labels,
    pseudonyms: Option<&mut Pseudonyms>,
) -> String {
    let mut edits = masks(found, labels);
    if let Some(pseudonyms) = pseudonyms {
        edits.extend(placeholders(text, found, &edits, pseudonyms));
        edits.sort_by_key(|(span, _)| span.start);
    }
    let mut shown = String::with_capacity(text.len());
    let mut next = 0;
    for (span, replacement) in edits {
        let span = span.start.max(next)..span.end.max(next);
        shown.extend([&text[next..span.start], &replacement]);
        next = span.end;
        shown.extend(text[span].matches('\n'));
    }
    shown + &text[next..]
}

fn masks(found: &[Found], labels: &Labels) -> Vec<Edit> {
    let mut edits: Vec<Edit> = Vec::new();
    for one in found.iter().filter(|one| one.verdict == Verdict::Mask) {
        let free = edits.last().map_or(0, |(span, _)| span.end);
        let mut rest = one.letters.iter().filter(|letter| letter.end > free);
        let Some(number) = &one.number else {
            edits.extend(rest.map(|letter| (letter.clone(), "*".into())));
            continue;
        };
        let Some(first) = rest.next() else { continue };
        let label = labels.of(number.kind, &number.value);
        edits.push(match &number.literal {
            Some(literal) if literal.start >= free => {
                (literal.clone(), format!("\"{label}\"").into())
            }
            _ => (first.start..extent(&one.letters).end, label.into()),
        });
    }
    edits
}

fn placeholders(text: &str, found: &[Found], masks: &[Edit], table: &mut Pseudonyms) -> Vec<Edit> {
    let is_masked = |letter: &Range<usize>| {
        let next = masks.partition_point(|(span, _)| span.end <= letter.start);
        masks
            .get(next)
            .is_some_and(|(span, _)| span.start < letter.end)
    };
    let mut edits: Vec<Edit> = Vec::new();
    for one in found
        .iter()
        .filter(|one| one.verdict == Verdict::Pseudonymize)
    {
        let free = edits.last().map_or(0, |(span, _)| span.end);
        let mut letters = one.letters.clone();
        letters.retain(|letter| letter.start >= free && !is_masked(letter));
        if let Some(number) = &one.number
            && letters.len() == one.letters.len()
        {
            edits.push(whole_number(text, number, table));
            continue;
        }
        // A term may span two strings of JSON, or two lines. Each part then gets its own placeholder.
        for part in letters.chunk_by(|a, b| is_inside_value(&text[a.end..b.start])) {
            let value = exactly(&text[extent(part)]);
            edits.push((extent(part), table.issue(None, &value, &value).into()));
        }
    }
    edits
}

fn whole_number(text: &str, number: &Number, table: &mut Pseudonyms) -> Edit {
    let span = number.span.clone();
    let written = exactly(&text[span.clone()]);
    // Line breaks, boxes and exponents are of no use to a tool.
    let is_layout = |c: char| {
        c.is_control()
            || "\"\\,;|\u{fffd}".contains(c)
            || number.kind != NumberKind::Email && "eE".contains(c)
    };
    let spelling: &str = match written.len() > SPELLING_BYTES || written.contains(is_layout) {
        true => &number.value,
        false => &written,
    };
    let placeholder = table.issue(Some(number.kind), &number.value, spelling);
    let Some(literal) = number.literal.clone() else {
        return (span, placeholder.into());
    };
    let before = &text[literal.start..span.start];
    let after = &text[span.end..literal.end];
    (literal, format!("\"{before}{placeholder}{after}\"").into())
}

fn is_inside_value(gap: &str) -> bool {
    let joins = |c: char| " -.'_+".contains(c) || !c.is_ascii() && !c.is_alphanumeric();
    let gap = exactly(gap);
    gap.len() <= GAP_BYTES && gap.chars().all(joins)
}

/// From the first letter to the last.
pub fn extent(letters: &[Range<usize>]) -> Range<usize> {
    letters[0].start..letters[letters.len() - 1].end
}
