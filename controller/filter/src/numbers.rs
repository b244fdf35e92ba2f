//! Finds personal numbers and mail addresses (PII) in a text that arrives in pieces.
//!
//! `narrow` normalizes the text so that each digit has one spelling. `digits` and `email` say what stands at an offset
//! in it, and `kind` knows the check digits. They read through a `ZeroPaddedPartialText`, which notices a read beyond the
//! text so far. That offset is then tried again with the next piece, so the result is the same however the text is cut.

mod amount;
mod digits;
mod email;
mod kind;
mod narrow;
mod notations;
#[cfg(test)]
mod tests;

use std::ops::Range;

use serde::de::IgnoredAny;

use super::{FilterVerdict, TextSyntax};
use crate::terms::CategoryRule;
use crate::view::{MAX_PII_SCAN_RUN_BYTES, ZeroPaddedPartialText, find_byte, is_word_byte};
use digits::PiiSpan;
pub use kind::PiiKind;
use narrow::AsciiFoldedText;

/// No rule looks further back.
const MAX_PII_LOOKBEHIND_BYTES: usize = 2 * MAX_PII_SCAN_RUN_BYTES;

/// A kind that a list looks for, with its verdict and category.
#[derive(Debug, Clone, Copy)]
pub struct PiiRule {
    pub kind: PiiKind,
    pub rule: CategoryRule,
}

/// A personal number or a mail address in the text.
#[derive(Debug, Clone)]
pub struct PiiMatch {
    pub kind: PiiKind,
    /// Its normalized spelling, which is the same however it is written.
    pub value: String,
    /// Its bytes in the whole text.
    pub span: Range<usize>,
    /// The bytes of the JSON number that it is in, whose mask needs quotes.
    pub json_literal: Option<Range<usize>>,
    /// The bytes of each letter and digit of the span or the JSON number. One of them may be a whole escape.
    pub letters: Vec<Range<usize>>,
    pub rule: CategoryRule,
}

impl PiiMatch {
    pub fn email_address(&self) -> Option<&str> {
        (self.kind == PiiKind::Email).then_some(&self.value)
    }
}

/// Where a list with all kinds would find numbers and addresses. Code that cuts or joins text uses this to keep them
/// whole.
pub fn find_pii(text: &str) -> Vec<(PiiKind, Range<usize>)> {
    let found = find_all(text, PiiKind::ALL).into_iter();
    found.map(|pii| (pii.kind, pii.span)).collect()
}

/// The mail addresses in a text, in their normalized spelling.
pub fn find_email_addresses(text: &str) -> impl Iterator<Item = String> {
    find_all(text, [PiiKind::Email])
        .into_iter()
        .map(|pii| pii.value)
}

/// Whether a number or an address begins in `body`, if that is read literally and not as an escape.
pub fn pii_begins_in(
    view: &ZeroPaddedPartialText<'_>,
    body: Range<usize>,
    is_enabled: &impl Fn(PiiKind) -> bool,
) -> bool {
    let first = view
        .run_start(body.end, |byte| byte.is_ascii_digit())
        .max(body.start);
    let is_local_part = || {
        let end = view.run_end(body.end, |byte| is_word_byte(byte) && byte != b'%');
        let is_spaced = view.matches_at(end, "@=20") || view.matches_at(end, "@%20");
        view.at(end) == b'@' && !is_spaced
            || view.matches_at(end, " @")
            || view.before(body.start) == b'=' && view.matches_at(end, "%40")
    };
    first < body.end && !digits::find_at(view, first, is_enabled).is_empty()
        || is_enabled(PiiKind::Email) && is_local_part()
}

fn find_all<const N: usize>(text: &str, kinds: [PiiKind; N]) -> Vec<PiiMatch> {
    let rule = CategoryRule {
        verdict: FilterVerdict::Flag,
        category: 0,
    };
    let rules = kinds.map(|kind| PiiRule { kind, rule });
    let mut found = Vec::new();
    PiiScanner::new(TextSyntax::Plain).scan(text, true, &rules, &mut found);
    found
}

/// Searches one text for personal numbers and mail addresses. Offsets count the bytes of the normalized `text`.
pub struct PiiScanner {
    text: AsciiFoldedText,
    /// The first offset that has not been tried.
    next_offset: usize,
    /// The end of the last number. Some of its groups may look like another.
    last_match_end: usize,
    json_state: PiiScannerJsonState,
}

/// Where a search is in JSON.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PiiScannerJsonState {
    Start,
    OutsideString,
    InString,
    /// Also for a tool's result that turns out to be plain text.
    NotJson,
}

impl PiiScanner {
    pub fn new(syntax: TextSyntax) -> Self {
        Self {
            text: AsciiFoldedText::new(),
            next_offset: 0,
            last_match_end: 0,
            json_state: match syntax {
                TextSyntax::Plain => PiiScannerJsonState::NotJson,
                TextSyntax::Json => PiiScannerJsonState::Start,
            },
        }
    }

    /// How many bytes of the whole text the scanner has consumed.
    pub fn consumed_bytes(&self) -> usize {
        self.text.consumed_bytes()
    }

    /// Takes the text after [`PiiScanner::consumed_bytes`], and adds to `found`. Returns the position in the whole text
    /// before which no further number can begin.
    pub fn scan(
        &mut self,
        rest: &str,
        is_end: bool,
        rules: &[PiiRule],
        found: &mut Vec<PiiMatch>,
    ) -> usize {
        if self.next_offset > 8 * MAX_PII_LOOKBEHIND_BYTES {
            let unused = self.next_offset - MAX_PII_LOOKBEHIND_BYTES;
            self.text.discard_prefix(unused);
            self.next_offset -= unused;
            self.last_match_end = self.last_match_end.saturating_sub(unused);
        }
        let is_enabled = |kind| rules.iter().any(|rule| rule.kind == kind);
        self.text.push(rest, is_end, &is_enabled);
        while self.skip_to_candidate() && self.try_next(is_end, rules, found) {}
        let view = ZeroPaddedPartialText::new(self.text.bytes());
        self.text
            .source_position(email::local_part_before(&view, self.next_offset).start)
    }

    /// Advances to the next offset at which something may begin, if there is one.
    #[inline]
    fn skip_to_candidate(&mut self) -> bool {
        let rest = &self.text.bytes()[self.next_offset..];
        let is_candidate = |byte: u8| (byte.wrapping_sub(b'0') < 10) | (byte == b'@');
        let skipped = match self.json_state {
            PiiScannerJsonState::Start => rest.iter().position(|byte| !byte.is_ascii_whitespace()),
            PiiScannerJsonState::NotJson => find_byte(rest, is_candidate),
            _ => find_byte(rest, |byte| is_candidate(byte) | (byte == b'"')),
        };
        self.next_offset += skipped.unwrap_or(rest.len());
        skipped.is_some()
    }

    /// Tries the next offset and passes it. Returns `false`, and changes nothing, if it needs more text to decide.
    fn try_next(&mut self, is_end: bool, rules: &[PiiRule], found: &mut Vec<PiiMatch>) -> bool {
        let view = ZeroPaddedPartialText::new(self.text.bytes());
        let at = self.next_offset;
        let is_enabled = |kind| rules.iter().any(|rule| rule.kind == kind);
        let mut spans = match view.at(at) {
            b'@' => Vec::from_iter(
                email::find_around(&view, at).map(|span| PiiSpan::new(PiiKind::Email, span)),
            ),
            b'0'..=b'9' if !view.before(at).is_ascii_digit() => {
                digits::find_at(&view, at, &is_enabled)
            }
            _ => Vec::new(),
        };
        spans.retain(|pii| pii.span.end > self.last_match_end);
        let literal = spans
            .first()
            .and_then(|pii| self.enclosing_json_number(&view, &pii.span));
        if view.has_read_past_end() && !is_end {
            return false;
        }

        for PiiSpan { kind, span } in spans {
            if kind != PiiKind::Email {
                self.last_match_end = span.end;
            }
            let source = |span: &Range<usize>| self.text.source_span(span.clone());
            let matching = rules.iter().filter(|rule| rule.kind == kind);
            found.extend(matching.map(|PiiRule { rule, .. }| {
                PiiMatch {
                    kind,
                    value: match kind {
                        PiiKind::Email => email::normalize(view.slice(span.clone())),
                        _ => digits::normalize(view.slice(span.clone())),
                    },
                    span: source(&span),
                    json_literal: literal.as_ref().map(source),
                    letters: self
                        .text
                        .letter_spans(literal.as_ref().unwrap_or(&span).clone()),
                    rule: *rule,
                }
            }));
        }
        self.json_state = match (self.json_state, view.at(at)) {
            (PiiScannerJsonState::Start, b'{' | b'[') | (PiiScannerJsonState::InString, b'"') => {
                PiiScannerJsonState::OutsideString
            }
            (PiiScannerJsonState::Start, b'-') => PiiScannerJsonState::Start,
            (PiiScannerJsonState::Start, _) => PiiScannerJsonState::NotJson,
            (PiiScannerJsonState::OutsideString, b'"') => PiiScannerJsonState::InString,
            (same, _) => same,
        };
        self.next_offset += view.digit_count(at).max(1);
        true
    }

    /// The JSON number that contains `span`, with its sign, fraction and exponent.
    fn enclosing_json_number(
        &self,
        view: &ZeroPaddedPartialText<'_>,
        span: &Range<usize>,
    ) -> Option<Range<usize>> {
        if matches!(
            self.json_state,
            PiiScannerJsonState::InString | PiiScannerJsonState::NotJson
        ) {
            return None;
        }
        let word = view.run_start(span.start, is_word_byte)..view.run_end(span.end, is_word_byte);
        let after = view.at(view.run_end(word.end, |byte| byte.is_ascii_whitespace()));
        let is_value = after == 0
            || self.json_state == PiiScannerJsonState::OutsideString && b",]}".contains(&after);
        let is_number = serde_json::from_slice::<IgnoredAny>(view.slice(word.clone())).is_ok();
        (is_value && is_number).then_some(word)
    }
}
