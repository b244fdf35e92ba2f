//! Hides a value that was found in one place of a request wherever else it stands.
//!
//! A list judges each place by its neighbours, so it misses an identity number in `KYC20270104….pdf`, although it has
//! hidden the same number one message earlier. This second pass needs no neighbours, because it knows the values. It
//! reads the texts as the first pass has left them, and is not needed if that has found nothing.
//!
//! Cost: one automaton for all numbers, and the list's own for terms. So the time is linear in the request.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;

use serde::de::IgnoredAny;

use super::ConfirmedMatch;
use super::folded_text::{EscapeDecodingMode, FoldedLetter, FoldedText};
use super::prompt::{covering_span, rewrite};
use crate::decoded_copy::decode_all;
use crate::fold::{FoldedChar, fold, folded_letters};
use crate::labels::label_spans;
use crate::numbers::PiiMatch;
use crate::pseudonyms::{JsonScanState, blank};
use crate::terms::{CategoryRule, NumberMatcher, TermMatcher};
use crate::view::is_word_byte;
use crate::{
    FilterDirection, FilterFindings, FilterVerdict, MaskLabeler, PiiKind, PseudonymTable,
    TextSyntax, WordList, escape,
};

/// A text is folded in pieces of this size, because a folded letter takes 16 bytes.
const FOLD_WINDOW_BYTES: usize = 32 << 10;
/// The letters that are searched again with the next piece: more than the longest address has.
const FOLD_OVERLAP_LETTERS: usize = 1024;
/// Spaces are ignored inside a term, so `Tom` would begin `to make`. Its last word needs this many letters, unless the
/// request has spelled it with fewer.
const MIN_LAST_WORD_LETTERS: usize = 3;
/// A shorter term would follow a digit by chance in every list of hashes.
const MIN_LETTERS_AFTER_DIGIT: usize = 4;
/// With fewer digits, a figure with an exponent names nobody.
const MIN_MANTISSA_DIGITS: usize = 7;
/// The longest spelling of the `@` in an address, with its escapes.
const MAX_AT_SIGN_BYTES: usize = 256;

/// The values that a word list has found in the texts of one request.
#[derive(Clone, Default)]
pub struct FoundValues {
    /// Numbers and addresses, by their letters and digits.
    numbers: HashMap<String, FoundNumber>,
    /// The letters of each term, and how many of them its last word needs.
    terms: HashMap<Vec<char>, usize>,
}

/// Hides the found values in the texts of their request.
pub struct FoundValueHider<'a> {
    found: &'a FoundValues,
    labeler: &'a MaskLabeler,
    /// The list's terms and allowed phrases.
    term_matcher: Option<&'a TermMatcher>,
    /// Its values are indices of `numbers`.
    number_matcher: Option<NumberMatcher>,
    numbers: Vec<&'a FoundNumber>,
}

#[derive(Clone)]
struct FoundNumber {
    kind: PiiKind,
    /// Its normalized spelling.
    value: String,
    /// For an address, how many letters stand before its `@`.
    local_letters: Option<usize>,
    rule: CategoryRule,
}

/// A found value or an allowed phrase in a text.
struct Occurrence<'a> {
    span: Range<usize>,
    decoding: EscapeDecodingMode,
    /// `None` for an allowed phrase.
    rule: Option<CategoryRule>,
    number: Option<&'a FoundNumber>,
}

impl FoundValues {
    pub fn is_empty(&self) -> bool {
        self.numbers.is_empty() && self.terms.is_empty()
    }

    /// Prepares the second pass. `list` is the one that has found the values.
    pub fn hider<'a>(
        &'a self,
        list: &'a WordList,
        labeler: &'a MaskLabeler,
    ) -> FoundValueHider<'a> {
        let mut patterns = Vec::new();
        let mut numbers = Vec::new();
        for (letters, number) in &self.numbers {
            let mantissa = letters.trim_end_matches('0');
            if number.kind != PiiKind::Email && mantissa.len() >= MIN_MANTISSA_DIGITS {
                let exponent = letters.len() - 1;
                patterns.push((format!("{mantissa}e{exponent}"), numbers.len()));
            }
            patterns.push((letters.clone(), numbers.len()));
            numbers.push(number);
        }
        let rules = list.rules_for(FilterDirection::Input);
        FoundValueHider {
            found: self,
            labeler,
            term_matcher: rules.and_then(|rules| rules.terms.as_ref()),
            number_matcher: NumberMatcher::new(patterns),
            numbers,
        }
    }

    pub(super) fn add(&mut self, text: &str, matches: &[ConfirmedMatch]) {
        for confirmed in matches {
            match &confirmed.pii {
                Some(pii) => self.add_number(pii),
                None => {
                    let written = &text[covering_span(&confirmed.letters)];
                    self.add_term(written);
                    self.add_term(&decode_all(written));
                }
            }
        }
    }

    fn add_number(&mut self, pii: &PiiMatch) {
        let letters = String::from_iter(folded_letters(&pii.value));
        let known = self.numbers.entry(letters).or_insert_with(|| FoundNumber {
            kind: pii.kind,
            value: pii.value.clone(),
            local_letters: pii
                .value
                .split_once('@')
                .map(|(local_part, _)| folded_letters(local_part).len()),
            rule: pii.rule,
        });
        // Every other verdict comes before `pseudonymize`.
        known.rule = known.rule.min(pii.rule);
    }

    fn add_term(&mut self, written: &str) {
        let backwards = written.chars().rev().flat_map(|c| fold(c).iter().rev());
        let last_word = backwards.take_while(|part| matches!(part, FoldedChar::Spaced(_)));
        let count = last_word.count();
        let needed = self
            .terms
            .entry(folded_letters(written))
            .or_insert(MIN_LAST_WORD_LETTERS);
        *needed = count.min(*needed);
    }
}

impl<'a> FoundValueHider<'a> {
    /// Replaces the found values in a text that has been through [`crate::TextFilter::check_prompt`], with the same
    /// `pseudonyms`. Returns `None` if it has none. A value that has stopped another text is masked.
    pub fn hide(
        &self,
        text: &str,
        syntax: TextSyntax,
        pseudonyms: Option<&mut PseudonymTable>,
        findings: &mut FilterFindings,
    ) -> Option<String> {
        self.hide_unless(|_| false, text, syntax, pseudonyms, findings)
    }

    /// Like [`Self::hide`] for a name in a tool or schema. A masked name fails the request, so a term that has stopped
    /// an earlier message is left: `pass` must not fail every later request with the field `password`.
    pub fn hide_in_name(
        &self,
        name: &str,
        pseudonyms: Option<&mut PseudonymTable>,
        findings: &mut FilterFindings,
    ) -> Option<String> {
        let is_stopping_term = |found: &Occurrence<'_>| {
            let stops = matches!(
                found.verdict(),
                Some(FilterVerdict::Block | FilterVerdict::Refuse)
            );
            stops && found.number.is_none()
        };
        self.hide_unless(
            is_stopping_term,
            name,
            TextSyntax::Plain,
            pseudonyms,
            findings,
        )
    }

    fn hide_unless(
        &self,
        stays: impl Fn(&Occurrence<'_>) -> bool,
        text: &str,
        syntax: TextSyntax,
        mut pseudonyms: Option<&mut PseudonymTable>,
        findings: &mut FilterFindings,
    ) -> Option<String> {
        let mut searched = blank(text, label_spans(text));
        if let Some(table) = pseudonyms.as_deref_mut() {
            searched = table.blank_placeholders(&searched);
            table.note_lookalikes(&searched);
        }
        let mut occurrences = self.find_all(&searched, syntax);
        occurrences.retain(|occurrence| {
            !stays(occurrence)
                && (pseudonyms.is_some()
                    || occurrence.verdict() != Some(FilterVerdict::Pseudonymize))
        });
        if occurrences.iter().all(|found| found.rule.is_none()) {
            return None;
        }

        let is_json =
            syntax == TextSyntax::Json && serde_json::from_str::<IgnoredAny>(text).is_ok();
        let mut json_state = JsonScanState::new(if is_json { syntax } else { TextSyntax::Plain });
        let mut scanned = 0;
        let mut allowed_until = 0_usize;
        let mut hidden_until = 0;
        let mut matches = Vec::new();
        let mut quotes: Vec<usize> = Vec::new();
        for occurrence in occurrences {
            let span = occurrence.span.clone();
            let Some(rule) = occurrence.rule else {
                allowed_until = allowed_until.max(span.end);
                continue;
            };
            // No value spans two strings, a label or a placeholder.
            if span.end <= allowed_until
                || span.start < hidden_until
                || searched[span.clone()].contains('"')
            {
                continue;
            }
            json_state = text[scanned..span.start]
                .chars()
                .fold(json_state, JsonScanState::advance);
            scanned = span.start;
            if json_state == JsonScanState::OutsideString {
                if !text[span.clone()].bytes().all(is_word_byte) {
                    continue;
                }
                if quotes.last().is_none_or(|end| *end <= span.start) {
                    quotes.extend(enclosing_word(text, &span));
                }
            }
            hidden_until = span.end;
            *findings.counts.entry(rule.category).or_default() += 1;
            matches.extend(occurrence.confirm(text, rule));
        }
        (!matches.is_empty()).then(|| rewrite(text, &matches, &quotes, self.labeler, pseudonyms))
    }

    /// Searches the raw and the decoded text. Of those that begin together, allowed phrases come first, and then masks.
    fn find_all(&self, text: &str, syntax: TextSyntax) -> Vec<Occurrence<'a>> {
        let raw = match syntax {
            TextSyntax::Plain => EscapeDecodingMode::None,
            TextSyntax::Json => EscapeDecodingMode::Json,
        };
        let decoded = escape::find_mark(text).map(|_| EscapeDecodingMode::All);
        let mut occurrences = Vec::new();
        for decoding in [raw].into_iter().chain(decoded) {
            let mut folded = FoldedText::default();
            let mut end = 0;
            while end < text.len() {
                end = text.ceil_char_boundary(end + FOLD_WINDOW_BYTES);
                let piece = &text[folded.consumed_bytes..end];
                folded.push(piece, decoding, end == text.len());
                self.find_numbers(text, &folded.letters, decoding, &mut occurrences);
                self.find_terms(&folded.letters, decoding, &mut occurrences);
                let done = folded.letters.len().saturating_sub(FOLD_OVERLAP_LETTERS);
                folded.letters.drain(..done);
            }
        }
        occurrences
            .sort_by_key(|found| (found.span.start, found.verdict(), Reverse(found.span.end)));
        occurrences
    }

    /// Finds numbers and addresses, whatever stands between and around their letters.
    fn find_numbers(
        &self,
        text: &str,
        letters: &[FoldedLetter],
        decoding: EscapeDecodingMode,
        occurrences: &mut Vec<Occurrence<'a>>,
    ) {
        let Some(matcher) = &self.number_matcher else {
            return;
        };
        let bytes: Vec<u8> = letters
            .iter()
            .map(|letter| u8::try_from(letter.folded).unwrap_or(u8::MAX))
            .collect();
        matcher.search(&bytes, |range, index| {
            let number = self.numbers[index];
            let letters = &letters[range];
            let has_at_sign = |count: usize| {
                // A local part may have no letter at all.
                let last = count.checked_sub(1).map(|index| letters[index].range());
                let gap = last.and_then(|last| text.get(last.end..letters[count].range().start));
                gap.is_some_and(|gap| {
                    gap.len() <= MAX_AT_SIGN_BYTES && decode_all(gap).contains(['@', '＠', '﹫'])
                })
            };
            if number.local_letters.is_none_or(has_at_sign) {
                occurrences.push(Occurrence {
                    span: span_of(letters),
                    decoding,
                    rule: Some(number.rule),
                    number: Some(number),
                });
            }
        });
    }

    /// Finds the terms and allowed phrases that begin a word. A word also begins between a digit and a letter.
    fn find_terms(
        &self,
        letters: &[FoldedLetter],
        decoding: EscapeDecodingMode,
        occurrences: &mut Vec<Occurrence<'a>>,
    ) {
        let Some(matcher) = self.term_matcher else {
            return;
        };
        let is_digit = |index: usize| letters[index].folded.is_ascii_digit();
        let is_seam = |index: usize| index > 0 && is_digit(index) != is_digit(index - 1);
        let folded = letters
            .iter()
            .enumerate()
            .map(|(index, letter)| (letter.folded, letter.continues_word && !is_seam(index)));
        matcher.search(folded, |start, term| {
            let own = &letters[start..start + term.letters.len()];
            let begins_word =
                !own[0].continues_word || is_seam(start) && own.len() >= MIN_LETTERS_AFTER_DIGIT;
            let last_word_start = own.iter().rposition(|letter| !letter.continues_word);
            let last_word_letters = own.len() - last_word_start.unwrap_or(0);
            let counts = term.rule.is_none_or(|rule| {
                let needed = self.found.terms.get(&term.letters);
                rule.verdict != FilterVerdict::Flag
                    && needed.is_some_and(|count| last_word_letters >= *count)
            });
            if begins_word && counts {
                occurrences.push(Occurrence {
                    span: span_of(own),
                    decoding,
                    rule: term.rule,
                    number: None,
                });
            }
        });
    }
}

impl Occurrence<'_> {
    fn verdict(&self) -> Option<FilterVerdict> {
        self.rule.map(|rule| rule.verdict)
    }

    /// Folds its letters again. Keeping those of every occurrence would take far more memory than the text.
    fn confirm(&self, text: &str, rule: CategoryRule) -> Option<ConfirmedMatch> {
        let mut folded = FoldedText::starting_at(self.span.start);
        folded.push(&text[self.span.clone()], self.decoding, true);
        let mut letters: Vec<_> = folded.letters.iter().map(FoldedLetter::range).collect();
        letters.dedup();
        let pii = self.number.map(|number| PiiMatch {
            kind: number.kind,
            value: number.value.clone(),
            span: self.span.clone(),
            json_literal: None,
            letters: letters.clone(),
            rule,
        });
        let verdict = match rule.verdict {
            FilterVerdict::Pseudonymize => FilterVerdict::Pseudonymize,
            _ => FilterVerdict::Mask,
        };
        (!letters.is_empty()).then_some(ConfirmedMatch {
            letters,
            verdict,
            pii,
        })
    }
}

fn span_of(letters: &[FoldedLetter]) -> Range<usize> {
    letters[0].range().start..letters[letters.len() - 1].range().end
}

/// The start and the end of the JSON number that contains `span`. It needs quotes once it has letters.
fn enclosing_word(text: &str, span: &Range<usize>) -> [usize; 2] {
    let before = text[..span.start].bytes().rev();
    let after = text[span.end..].bytes();
    [
        span.start - before.take_while(|byte| is_word_byte(*byte)).count(),
        span.end + after.take_while(|byte| is_word_byte(*byte)).count(),
    ]
}
