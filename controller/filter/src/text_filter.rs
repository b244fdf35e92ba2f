//! Applies a word list to a text that arrives in pieces.
//!
//! Text is held back exactly as long as it could still become a term that the client must not see. Terms are evaluated
//! in the order in which they begin, once nothing that begins earlier can still appear. So the result is the same
//! however the text is cut. Personal numbers are evaluated among the terms; a list that has them also holds back the
//! last word.
//!
//! A text with escapes is searched twice: decoded, and raw, because `C:\nightingale` has no line break. A term in
//! either form counts.

mod cuts;
mod folded_text;
mod found_values;
mod locate;
mod prompt;
mod redaction;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::numbers::{PiiMatch, PiiScanner};
use super::terms::{CategoryRule, TermMatcher};
use super::{FilterDirection, FilterFindings, FilterVerdict, TextSyntax, WordList, escape};
pub use cuts::{complete_passage, trim_cut_end, trim_cut_start};
use folded_text::{EscapeDecodingMode, FoldedLetter, FoldedText};
pub use found_values::{FoundValueHider, FoundValues};
use prompt::covering_span;
pub use redaction::RedactedText;

/// A long text is searched in pieces of this size, which stay in the processor's cache.
const SEARCH_CHUNK_BYTES: usize = 2 << 10;

/// Checks one text against a word list. Positions count the bytes of the whole text.
pub struct TextFilter {
    list: Arc<WordList>,
    direction: FilterDirection,
    syntax: TextSyntax,
    /// The text from `released_bytes` on.
    pending: String,
    released_bytes: usize,
    raw: FoldedText,
    /// The decoded form of the text, only while it differs from `raw`.
    decoded: Option<FoldedText>,
    mode: FilterPassPurpose,
    /// The matches that the modes for whole texts collect.
    collected: Vec<ConfirmedMatch>,
    /// Terms that end here or earlier are inside an allowed phrase.
    allowed_until: usize,
    /// The pending characters that will be replaced, in order. An empty range inserts a quote.
    masks: VecDeque<Range<usize>>,
    /// Only if the list has personal numbers.
    pii_scanner: Option<Box<PiiScanner>>,
    /// The personal numbers that have not been evaluated.
    pending_pii: Vec<PiiMatch>,
    /// Where the last number that each category has counted ends. Overlapping ones count once.
    counted_until: BTreeMap<usize, usize>,
}

/// What happens to the values that are found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FilterPassPurpose {
    /// Masked values become stars at once.
    Stream,
    /// Masked values are collected, for a prompt that stays on site.
    OnSite,
    /// Values that get placeholders are collected too, for a prompt that goes to a provider.
    ForProvider,
    /// Values that would stop the text are collected too.
    Locate,
}

/// A term or a personal number in the text, before it is evaluated.
struct CandidateMatch {
    /// The bytes of each letter. Never empty.
    letters: Vec<Range<usize>>,
    /// `None` for an allowed phrase.
    rule: Option<CategoryRule>,
    pii: Option<PiiMatch>,
}

/// A match that counts: no allowed phrase covers it.
struct ConfirmedMatch {
    letters: Vec<Range<usize>>,
    verdict: FilterVerdict,
    pii: Option<PiiMatch>,
}

impl TextFilter {
    pub fn new(list: Arc<WordList>, direction: FilterDirection, syntax: TextSyntax) -> Self {
        let has_numbers = list
            .rules_for(direction)
            .is_some_and(|rules| !rules.pii_rules.is_empty());
        Self {
            list,
            direction,
            syntax,
            pending: String::new(),
            released_bytes: 0,
            raw: FoldedText::default(),
            decoded: None,
            mode: FilterPassPurpose::Stream,
            collected: Vec::new(),
            allowed_until: 0,
            masks: VecDeque::new(),
            pii_scanner: has_numbers.then(|| Box::new(PiiScanner::new(syntax))),
            pending_pii: Vec::new(),
            counted_until: BTreeMap::new(),
        }
    }

    /// Checks a whole text, and returns what may be shown of it.
    pub fn check(mut self, text: &str, findings: &mut FilterFindings) -> String {
        self.check_whole(text, findings)
    }

    /// Takes the next piece, and returns the text that may be shown now. Once a category has stopped the text, that is
    /// nothing.
    pub fn push(&mut self, mut text: &str, findings: &mut FilterFindings) -> String {
        let mut output = String::with_capacity(text.len());
        while !text.is_empty() && findings.stopped_by.is_none() {
            let piece;
            (piece, text) = text.split_at(text.ceil_char_boundary(SEARCH_CHUNK_BYTES));
            self.pending.push_str(piece);
            self.advance(false, findings, &mut output);
        }
        output
    }

    /// Ends the text, and returns the rest that may be shown.
    pub fn finish(mut self, findings: &mut FilterFindings) -> String {
        self.flush(findings)
    }

    /// Like [`TextFilter::finish`], but the text may go on later. A term that spans the gap is still found,
    /// although its beginning has been shown. A number ends at the gap.
    pub fn pause(&mut self, findings: &mut FilterFindings) -> String {
        if self.is_empty() {
            return String::new();
        }
        let mut open_letters = [Vec::new(), Vec::new()];
        if findings.stopped_by.is_none()
            && self
                .list
                .rules_for(self.direction)
                .is_some_and(|rules| rules.terms.is_some())
        {
            self.fold_pending(true);
            open_letters = [&self.raw, self.decoded.as_ref().unwrap_or(&self.raw)]
                .map(|folded_text| folded_text.letters.clone());
        }
        let output = self.flush(findings);
        // The terms that end before the gap have been evaluated.
        self.allowed_until = self.raw.consumed_bytes;
        let decoded = self.decoded.insert(self.raw.clone());
        [self.raw.letters, decoded.letters] = open_letters;
        output
    }

    /// Returns a whole text as it is, up to any stop, and its values in the order in which they begin.
    fn collect(
        mut self,
        mode: FilterPassPurpose,
        text: &str,
        findings: &mut FilterFindings,
    ) -> (String, Vec<ConfirmedMatch>) {
        self.mode = mode;
        (self.check_whole(text, findings), self.collected)
    }

    /// Reads the last piece together with the end, so that a short text takes one pass.
    fn check_whole(&mut self, text: &str, findings: &mut FilterFindings) -> String {
        let (head, last) =
            text.split_at(text.floor_char_boundary(text.len().saturating_sub(SEARCH_CHUNK_BYTES)));
        let output = self.push(head, findings);
        self.pending.push_str(last);
        output + &self.flush(findings)
    }

    fn flush(&mut self, findings: &mut FilterFindings) -> String {
        let mut output = String::new();
        if findings.stopped_by.is_none() && !self.is_empty() {
            self.advance(true, findings, &mut output);
        }
        output
    }

    /// Whether no text has arrived. That is common, because most answers have no reasoning.
    fn is_empty(&self) -> bool {
        self.released_bytes == 0 && self.pending.is_empty()
    }

    fn advance(&mut self, is_end: bool, findings: &mut FilterFindings, output: &mut String) {
        let list = self.list.clone();
        let Some(rules) = list.rules_for(self.direction) else {
            return self.release(self.released_bytes + self.pending.len(), output);
        };
        let settled = self.pii_scanner.as_mut().map(|scanner| {
            let rest = &self.pending[scanner.consumed_bytes() - self.released_bytes..];
            scanner.scan(rest, is_end, &rules.pii_rules, &mut self.pending_pii)
        });
        // Inside a word nothing can be shown, so the terms can wait.
        if settled == Some(self.released_bytes) && !is_end {
            return;
        }
        let settled = settled.unwrap_or(self.released_bytes + self.pending.len());

        let mut matches: Vec<_> = self
            .pending_pii
            .drain(..)
            .map(CandidateMatch::from_pii)
            .collect();
        let mut depths = [0; 2];
        let mut undecided = settled;
        if let Some(terms) = &rules.terms {
            self.fold_pending(is_end);
            depths = self.search(terms, is_end, &mut matches);
            for (folded_text, depth) in self.folded_texts().zip(depths) {
                undecided =
                    folded_text.first_incomplete_term(terms, depth, 0..undecided, |_, _| true);
            }
        }
        matches.sort_by_key(CandidateMatch::sort_key);
        // Both readings have the terms that are written without escapes.
        matches.dedup_by(|a, b| a.pii.is_none() && a.sort_key() == b.sort_key());

        let mut until = settled;
        for candidate in matches {
            let span = covering_span(&candidate.letters);
            if span.start < undecided {
                self.evaluate(candidate, findings);
                if findings.stopped_by.is_some() {
                    return self.release(span.start, output);
                }
            } else if let Some(pii) = candidate.pii {
                // A quote may have to go before its sign.
                until = until.min(pii.json_literal.as_ref().unwrap_or(&span).start);
                self.pending_pii.push(pii);
            } else if self.would_hide(span.end, candidate.rule) {
                until = until.min(span.start);
            }
        }

        // Flagged terms and allowed phrases need not be held back while they are incomplete.
        if let Some(terms) = &rules.terms
            && undecided < until
        {
            for (folded_text, depth) in self.folded_texts().zip(depths) {
                until = folded_text.first_incomplete_term(
                    terms,
                    depth,
                    undecided..until,
                    |last, term| {
                        self.would_hide(last.map_or(usize::MAX, |last| last.range().end), term.rule)
                    },
                );
            }
        }
        self.release(until, output);
        self.raw.discard_before(undecided);
        self.decoded.take_if(|decoded| {
            decoded.discard_before(undecided);
            *decoded == self.raw
        });
    }

    fn folded_texts(&self) -> impl Iterator<Item = &FoldedText> {
        [&self.raw].into_iter().chain(&self.decoded)
    }

    fn fold_pending(&mut self, is_end: bool) {
        let rest = &self.pending[self.raw.consumed_bytes - self.released_bytes..];
        if self.decoded.is_none() && escape::find_mark(rest).is_some() {
            self.decoded = Some(self.raw.clone());
        }
        let decoding = match self.syntax {
            TextSyntax::Plain => EscapeDecodingMode::None,
            TextSyntax::Json => EscapeDecodingMode::Json,
        };
        self.raw.push(rest, decoding, is_end);
        if let Some(decoded) = &mut self.decoded {
            decoded.push(
                &self.pending[decoded.consumed_bytes - self.released_bytes..],
                EscapeDecodingMode::All,
                is_end,
            );
        }
        self.decoded.take_if(|decoded| *decoded == self.raw);
    }

    /// Adds the terms of the raw and the decoded text, and returns for each how many of its last letters may begin
    /// another.
    fn search(
        &self,
        terms: &TermMatcher,
        is_end: bool,
        matches: &mut Vec<CandidateMatch>,
    ) -> [usize; 2] {
        let mut depths = [0; 2];
        for (folded_text, depth) in self.folded_texts().zip(&mut depths) {
            *depth = folded_text.search(terms, |letters, term| {
                let mut letters: Vec<_> = letters.iter().map(FoldedLetter::range).collect();
                // A ligature is several letters.
                letters.dedup();
                matches.push(CandidateMatch {
                    letters,
                    rule: term.rule,
                    pii: None,
                });
            });
        }
        if is_end { [0; 2] } else { depths }
    }

    /// Whether a term that ends at a position would be hidden from the client.
    fn would_hide(&self, end: usize, rule: Option<CategoryRule>) -> bool {
        rule.is_some_and(|rule| rule.verdict != FilterVerdict::Flag) && end > self.allowed_until
    }

    fn evaluate(&mut self, candidate: CandidateMatch, findings: &mut FilterFindings) {
        let CandidateMatch { letters, rule, pii } = candidate;
        let span = covering_span(&letters);
        // Phrases match without their punctuation, but in an address it makes a difference.
        let address = pii.as_ref().and_then(PiiMatch::email_address);
        if span.end <= self.allowed_until
            && address.is_none_or(|address| self.list.allows_address(address))
        {
            return;
        }
        let Some(CategoryRule { verdict, category }) = rule else {
            self.allowed_until = span.end;
            return;
        };
        if verdict == FilterVerdict::Pseudonymize
            && matches!(
                self.mode,
                FilterPassPurpose::Stream | FilterPassPurpose::OnSite
            )
        {
            return;
        }
        let counted_until = self.counted_until.get(&category).copied().unwrap_or(0);
        if pii.is_none() || span.start >= counted_until {
            *findings.counts.entry(category).or_default() += 1;
            self.counted_until
                .extend(pii.is_some().then_some((category, span.end)));
        }
        match verdict {
            FilterVerdict::Flag => {}
            FilterVerdict::Block | FilterVerdict::Refuse
                if self.mode != FilterPassPurpose::Locate =>
            {
                findings.stopped_by = Some(category);
                self.collected.push(ConfirmedMatch {
                    letters,
                    verdict,
                    pii,
                });
            }
            FilterVerdict::Mask if self.mode == FilterPassPurpose::Stream => {
                self.mask(&letters, pii.and_then(|pii| pii.json_literal))
            }
            FilterVerdict::Block
            | FilterVerdict::Refuse
            | FilterVerdict::Mask
            | FilterVerdict::Pseudonymize => {
                self.collected.push(ConfirmedMatch {
                    letters,
                    verdict,
                    pii,
                });
            }
        }
    }

    /// What is between the letters stays, and a JSON `literal` gets quotes, so JSON keeps its structure.
    fn mask(&mut self, letters: &[Range<usize>], literal: Option<Range<usize>>) {
        let masked_until = self
            .masks
            .back()
            .map_or(self.released_bytes, |last| last.end);
        let quoted = literal.as_ref().filter(|span| span.start >= masked_until);
        let unmasked = letters.iter().filter(|letter| letter.end > masked_until);
        self.masks.extend(quoted.map(|span| span.start..span.start));
        self.masks
            .extend(unmasked.map(|letter| letter.start.max(masked_until)..letter.end));
        self.masks.extend(quoted.map(|span| span.end..span.end));
    }

    /// Appends the text before a position to `output`, with its masks applied.
    fn release(&mut self, until: usize, output: &mut String) {
        let base = self.released_bytes;
        let mut next = 0;
        while let Some(mask) = self.masks.pop_front_if(|mask| mask.end <= until) {
            output.push_str(&self.pending[next..mask.start - base]);
            output.push(if mask.is_empty() { '"' } else { '*' });
            next = mask.end - base;
        }
        // A term may begin inside an escape that is masked whole.
        let until = self
            .masks
            .front()
            .map_or(until, |mask| mask.start.min(until));
        let end = until.saturating_sub(base);
        output.push_str(&self.pending[next..end]);
        self.pending.drain(..end);
        self.released_bytes += end;
    }
}

impl CandidateMatch {
    fn from_pii(pii: PiiMatch) -> Self {
        Self {
            letters: pii.letters.clone(),
            rule: Some(pii.rule),
            pii: Some(pii),
        }
    }

    /// At the same position, allowed phrases are evaluated first, and masks before what ends the text. A number comes
    /// before a term, because its mask may begin with a quote.
    fn sort_key(&self) -> impl Ord + use<> {
        let verdict = self.rule.map(|rule| rule.verdict);
        let Range { start, end } = covering_span(&self.letters);
        (start, verdict, self.pii.is_none(), self.rule, Reverse(end))
    }
}
