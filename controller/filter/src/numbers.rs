//! Finds personal numbers and mail addresses in a text that arrives in pieces.
//!
//! `narrow` rewrites the text so that each digit has one spelling. `digits` and `email` say what stands
//! at a place in it, and `kind` knows the check digits. They read through a `View`, which notices a
//! look beyond the text so far. That place is then tried again with the next piece, so the result is
//! the same however the text is cut.

mod amount;
mod digits;
mod email;
mod kind;
mod narrow;
mod rewritten;
#[cfg(test)]
mod tests;

use std::ops::Range;

use serde::de::IgnoredAny;

use super::{Syntax, Verdict};
use crate::view::{View, WORD_BYTES, find, is_in_word};
pub use kind::NumberKind;
use narrow::Narrow;

/// No rule looks further back.
const CONTEXT_BYTES: usize = 2 * WORD_BYTES;

/// A kind that a list looks for, with its verdict and category.
pub type Rule = (NumberKind, (Verdict, usize));

/// A number or an address in the text.
#[derive(Debug, Clone)]
pub struct Number {
    pub kind: NumberKind,
    /// Its normal spelling, which is the same however it is written.
    pub value: String,
    /// Its bytes in the whole text.
    pub span: Range<usize>,
    /// Those of the JSON number that it is in, whose mask needs quotes.
    pub literal: Option<Range<usize>>,
    /// Those of each letter and digit of either, which may be a whole escape.
    pub letters: Vec<Range<usize>>,
    pub rule: (Verdict, usize),
}

impl Number {
    pub fn address(&self) -> Option<&str> {
        (self.kind == NumberKind::Email).then_some(&self.value)
    }
}

/// Where a list with all kinds would find numbers and addresses. Whoever cuts or joins text keeps them whole.
pub fn personal_numbers(text: &str) -> Vec<(NumberKind, Range<usize>)> {
    let found = find_all(text, NumberKind::ALL).into_iter();
    found.map(|number| (number.kind, number.span)).collect()
}

/// The mail addresses in a text, in their normal spelling.
pub fn addresses(text: &str) -> impl Iterator<Item = String> {
    find_all(text, [NumberKind::Email])
        .into_iter()
        .map(|number| number.value)
}

/// Whether a number or an address begins in `body`, if that is read as it is written.
pub fn begins_number(
    view: &View<'_>,
    body: Range<usize>,
    is_wanted: &impl Fn(NumberKind) -> bool,
) -> bool {
    let first = view
        .back(body.end, |byte| byte.is_ascii_digit())
        .max(body.start);
    let is_name = || {
        let end = view.forward(body.end, |byte| is_in_word(byte) && byte != b'%');
        let is_spaced = view.has(end, "@=20") || view.has(end, "@%20");
        view.at(end) == b'@' && !is_spaced
            || view.has(end, " @")
            || view.before(body.start) == b'=' && view.has(end, "%40")
    };
    first < body.end && !digits::at(view, first, is_wanted).is_empty()
        || is_wanted(NumberKind::Email) && is_name()
}

fn find_all<const N: usize>(text: &str, kinds: [NumberKind; N]) -> Vec<Number> {
    let rules = kinds.map(|kind| (kind, (Verdict::Flag, 0)));
    let mut found = Vec::new();
    Scanner::new(Syntax::Plain).scan(text, true, &rules, &mut found);
    found
}

/// The search in one text. Places count the bytes of `text`.
pub struct Scanner {
    text: Narrow,
    /// The first place that has not been tried.
    next: usize,
    /// The end of the last number. Some of its groups may look like another.
    covered: usize,
    place: Place,
}

/// Where a search is in JSON.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Start,
    Outside,
    InString,
    /// Also for a tool's result that turns out to be plain text.
    NotJson,
}

impl Scanner {
    pub fn new(syntax: Syntax) -> Self {
        Self {
            text: Narrow::new(),
            next: 0,
            covered: 0,
            place: match syntax {
                Syntax::Plain => Place::NotJson,
                Syntax::Json => Place::Start,
            },
        }
    }

    /// How many bytes of the whole text it has taken.
    pub fn read(&self) -> usize {
        self.text.read()
    }

    /// Takes the text after [`Scanner::read`], and adds to `found`. Returns the position in the whole
    /// text before which no further number can begin.
    pub fn scan(
        &mut self,
        rest: &str,
        is_end: bool,
        rules: &[Rule],
        found: &mut Vec<Number>,
    ) -> usize {
        if self.next > 8 * CONTEXT_BYTES {
            let unused = self.next - CONTEXT_BYTES;
            self.text.forget(unused);
            self.next -= unused;
            self.covered = self.covered.saturating_sub(unused);
        }
        let is_wanted = |kind| rules.iter().any(|(wanted, _)| *wanted == kind);
        self.text.push(rest, is_end, &is_wanted);
        while self.skip() && self.try_next(is_end, rules, found) {}
        let view = View::new(self.text.bytes());
        self.text.source(email::name_before(&view, self.next).start)
    }

    /// Goes to the next place that is worth a try, if there is one.
    #[inline]
    fn skip(&mut self) -> bool {
        let rest = &self.text.bytes()[self.next..];
        let is_candidate = |byte: u8| (byte.wrapping_sub(b'0') < 10) | (byte == b'@');
        let skipped = match self.place {
            Place::Start => rest.iter().position(|byte| !byte.is_ascii_whitespace()),
            Place::NotJson => find(rest, is_candidate),
            _ => find(rest, |byte| is_candidate(byte) | (byte == b'"')),
        };
        self.next += skipped.unwrap_or(rest.len());
        skipped.is_some()
    }

    /// Tries a place and passes it. Returns `false`, and changes nothing, if it needs more text to decide.
    fn try_next(&mut self, is_end: bool, rules: &[Rule], found: &mut Vec<Number>) -> bool {
        let (view, at) = (View::new(self.text.bytes()), self.next);
        let is_wanted = |kind| rules.iter().any(|(wanted, _)| *wanted == kind);
        let mut spans = match view.at(at) {
            b'@' => Vec::from_iter(email::around(&view, at).map(|span| (NumberKind::Email, span))),
            b'0'..=b'9' if !view.before(at).is_ascii_digit() => digits::at(&view, at, &is_wanted),
            _ => Vec::new(),
        };
        spans.retain(|(_, span)| span.end > self.covered);
        let literal = spans
            .first()
            .and_then(|(_, span)| self.literal(&view, span));
        if view.is_exhausted() && !is_end {
            return false;
        }

        for (kind, span) in spans {
            if kind != NumberKind::Email {
                self.covered = span.end;
            }
            let source =
                |span: &Range<usize>| self.text.source(span.start)..self.text.source(span.end);
            let matching = rules.iter().filter(|(wanted, _)| *wanted == kind);
            found.extend(matching.map(|(_, rule)| Number {
                kind,
                value: match kind {
                    NumberKind::Email => email::normalize(view.slice(span.clone())),
                    _ => digits::normalize(view.slice(span.clone())),
                },
                span: source(&span),
                literal: literal.as_ref().map(source),
                letters: self.text.letters(literal.as_ref().unwrap_or(&span).clone()),
                rule: *rule,
            }));
        }
        self.place = match (self.place, view.at(at)) {
            (Place::Start, b'{' | b'[') | (Place::InString, b'"') => Place::Outside,
            (Place::Start, b'-') => Place::Start,
            (Place::Start, _) => Place::NotJson,
            (Place::Outside, b'"') => Place::InString,
            (same, _) => same,
        };
        self.next += view.digits(at).max(1);
        true
    }

    /// The JSON number that contains `span`, with its sign, fraction and exponent.
    fn literal(&self, view: &View<'_>, span: &Range<usize>) -> Option<Range<usize>> {
        if matches!(self.place, Place::InString | Place::NotJson) {
            return None;
        }
        let word = view.back(span.start, is_in_word)..view.forward(span.end, is_in_word);
        let after = view.at(view.forward(word.end, |byte| byte.is_ascii_whitespace()));
        let is_value = after == 0 || self.place == Place::Outside && b",]}".contains(&after);
        let is_number = serde_json::from_slice::<IgnoredAny>(view.slice(word.clone())).is_ok();
        (is_value && is_number).then_some(word)
    }
}
