//! Applies a list to a text that arrives in pieces.
//!
//! Text is held back exactly as long as it could still become a term that the client must not see.
//! Terms are judged in the order in which they begin, once nothing that begins earlier can still
//! appear. So the result is the same however the text is cut. Personal numbers are judged among the
//! terms; a list that has them also holds back the last word.
//!
//! A text with escapes is read twice: decoded, and as it is written, because `C:\nightingale` has no line
//! break. A term in either reading counts.

mod cuts;
mod disguise;
mod prompt;
mod reading;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::numbers::{Number, Scanner};
use super::terms::Terms;
use super::{Findings, List, Side, Syntax, Verdict, escape};
pub use cuts::{complete_passage, trim_cut_end, trim_cut_start};
pub use disguise::Disguise;
use prompt::extent;
use reading::{Escapes, Letter, Reading};

/// A long text is searched in pieces of this size, which stay in the processor's cache.
const PIECE_BYTES: usize = 2 << 10;

/// One text while it is checked. Positions count the bytes of the whole text.
pub struct Screen {
    list: Arc<List>,
    side: Side,
    syntax: Syntax,
    /// The text from `released` on.
    held: String,
    released: usize,
    written: Reading,
    /// Only while it differs from `written`.
    decoded: Option<Reading>,
    mode: Mode,
    /// What the modes for whole texts collect.
    found: Vec<Found>,
    /// Terms that end here or earlier are inside an allowed phrase.
    allowed_until: usize,
    /// The held characters that will be replaced, in order. An empty range inserts a quote.
    masks: VecDeque<Range<usize>>,
    /// Only if the list has personal numbers.
    scanner: Option<Box<Scanner>>,
    /// Those that have not been judged.
    numbers: Vec<Number>,
    /// Where the last number that each category has counted ends. Overlapping ones count once.
    counted_until: BTreeMap<usize, usize>,
}

/// What happens to the values that are found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Masked ones become stars at once.
    Stream,
    /// Masked ones are collected.
    OnSite,
    /// So are those that get placeholders.
    Leaving,
    /// So are those that would stop the text.
    Locate,
}

/// A term or a number in the text.
struct Match {
    /// The bytes of each letter. Never empty.
    letters: Vec<Range<usize>>,
    /// The verdict and its category; `None` for an allowed phrase.
    rule: Option<(Verdict, usize)>,
    number: Option<Number>,
}

/// A match that counts.
struct Found {
    letters: Vec<Range<usize>>,
    verdict: Verdict,
    number: Option<Number>,
}

impl Screen {
    pub fn new(list: Arc<List>, side: Side, syntax: Syntax) -> Self {
        let has_numbers = list
            .wanted(side)
            .is_some_and(|wanted| !wanted.numbers.is_empty());
        Self {
            list,
            side,
            syntax,
            held: String::new(),
            released: 0,
            written: Reading::default(),
            decoded: None,
            mode: Mode::Stream,
            found: Vec::new(),
            allowed_until: 0,
            masks: VecDeque::new(),
            scanner: has_numbers.then(|| Box::new(Scanner::new(syntax))),
            numbers: Vec::new(),
            counted_until: BTreeMap::new(),
        }
    }

    /// Checks a whole text, and returns what may be shown of it.
    pub fn check(mut self, text: &str, findings: &mut Findings) -> String {
        self.whole(text, findings)
    }

    /// Takes the next piece, and returns the text that may be shown now. Once the findings have a
    /// stop, that is nothing.
    pub fn push(&mut self, mut text: &str, findings: &mut Findings) -> String {
        let mut shown = String::with_capacity(text.len());
        while !text.is_empty() && findings.stop.is_none() {
            let piece;
            (piece, text) = text.split_at(text.ceil_char_boundary(PIECE_BYTES));
            self.held.push_str(piece);
            self.advance(false, findings, &mut shown);
        }
        shown
    }

    /// Ends the text, and returns the rest that may be shown.
    pub fn finish(mut self, findings: &mut Findings) -> String {
        self.end(findings)
    }

    /// Like [`Screen::finish`], but the text may go on later. A term that spans the gap is still found,
    /// although its beginning has been shown. A number ends at the gap.
    pub fn pause(&mut self, findings: &mut Findings) -> String {
        if self.is_empty() {
            return String::new();
        }
        let mut open = [Vec::new(), Vec::new()];
        if findings.stop.is_none()
            && self
                .list
                .wanted(self.side)
                .is_some_and(|wanted| wanted.terms.is_some())
        {
            self.read_letters(true);
            open = [
                &self.written,
                self.decoded.as_ref().unwrap_or(&self.written),
            ]
            .map(|reading| reading.letters.clone());
        }
        let shown = self.end(findings);
        // The terms that end before the gap have been judged.
        self.allowed_until = self.written.read;
        let decoded = self.decoded.insert(self.written.clone());
        [self.written.letters, decoded.letters] = open;
        shown
    }

    /// Returns a whole text as it is, up to any stop, and its values in the order in which they begin.
    fn collect(mut self, mode: Mode, text: &str, findings: &mut Findings) -> (String, Vec<Found>) {
        self.mode = mode;
        (self.whole(text, findings), self.found)
    }

    /// Reads the last piece together with the end, so that a short text takes one pass.
    fn whole(&mut self, text: &str, findings: &mut Findings) -> String {
        let (most, last) =
            text.split_at(text.floor_char_boundary(text.len().saturating_sub(PIECE_BYTES)));
        let shown = self.push(most, findings);
        self.held.push_str(last);
        shown + &self.end(findings)
    }

    fn end(&mut self, findings: &mut Findings) -> String {
        let mut shown = String::new();
        if findings.stop.is_none() && !self.is_empty() {
            self.advance(true, findings, &mut shown);
        }
        shown
    }

    /// Most answers have no reasoning.
    fn is_empty(&self) -> bool {
        self.released == 0 && self.held.is_empty()
    }

    fn advance(&mut self, is_end: bool, findings: &mut Findings, shown: &mut String) {
        let list = self.list.clone();
        let Some(wanted) = list.wanted(self.side) else {
            return self.release(self.released + self.held.len(), shown);
        };
        let settled = self.scanner.as_mut().map(|scanner| {
            let rest = &self.held[scanner.read() - self.released..];
            scanner.scan(rest, is_end, &wanted.numbers, &mut self.numbers)
        });
        // Inside a word nothing can be shown, so the terms can wait.
        if settled == Some(self.released) && !is_end {
            return;
        }
        let settled = settled.unwrap_or(self.released + self.held.len());

        let mut matches: Vec<_> = self.numbers.drain(..).map(Match::of).collect();
        let mut depths = [0; 2];
        let mut undecided = settled;
        if let Some(terms) = &wanted.terms {
            self.read_letters(is_end);
            depths = self.search(terms, is_end, &mut matches);
            for (reading, depth) in self.readings().zip(depths) {
                undecided = reading.first_open(terms, depth, 0..undecided, |_, _| true);
            }
        }
        matches.sort_by_key(Match::order);
        // Both readings have the terms that are written without escapes.
        matches.dedup_by(|a, b| a.number.is_none() && a.order() == b.order());

        let mut until = settled;
        for found in matches {
            let span = extent(&found.letters);
            if span.start < undecided {
                self.judge(found, findings);
                if findings.stop.is_some() {
                    return self.release(span.start, shown);
                }
            } else if let Some(number) = found.number {
                // A quote may have to go before its sign.
                until = until.min(number.literal.as_ref().unwrap_or(&span).start);
                self.numbers.push(number);
            } else if self.hides(span.end, found.rule) {
                until = until.min(span.start);
            }
        }

        // Flagged terms and allowed phrases need not be held back while they are incomplete.
        if let Some(terms) = &wanted.terms
            && undecided < until
        {
            for (reading, depth) in self.readings().zip(depths) {
                until = reading.first_open(terms, depth, undecided..until, |last, term| {
                    self.hides(last.map_or(usize::MAX, |last| last.range().end), term.rule)
                });
            }
        }
        self.release(until, shown);
        self.written.forget(undecided);
        self.decoded.take_if(|decoded| {
            decoded.forget(undecided);
            *decoded == self.written
        });
    }

    fn readings(&self) -> impl Iterator<Item = &Reading> {
        [&self.written].into_iter().chain(&self.decoded)
    }

    fn read_letters(&mut self, is_end: bool) {
        let rest = &self.held[self.written.read - self.released..];
        if self.decoded.is_none() && escape::find_mark(rest).is_some() {
            self.decoded = Some(self.written.clone());
        }
        let escapes = match self.syntax {
            Syntax::Plain => Escapes::None,
            Syntax::Json => Escapes::Json,
        };
        self.written.push(rest, escapes, is_end);
        if let Some(decoded) = &mut self.decoded {
            decoded.push(
                &self.held[decoded.read - self.released..],
                Escapes::All,
                is_end,
            );
        }
        self.decoded.take_if(|decoded| *decoded == self.written);
    }

    /// Adds the terms of each reading, and returns how many of its last letters may begin another.
    fn search(&self, terms: &Terms, is_end: bool, matches: &mut Vec<Match>) -> [usize; 2] {
        let mut depths = [0; 2];
        for (reading, depth) in self.readings().zip(&mut depths) {
            *depth = reading.search(terms, |letters, term| {
                let mut letters: Vec<_> = letters.iter().map(Letter::range).collect();
                // A ligature is several letters.
                letters.dedup();
                matches.push(Match {
                    letters,
                    rule: term.rule,
                    number: None,
                });
            });
        }
        if is_end { [0; 2] } else { depths }
    }

    /// Whether a term that ends at a position would be hidden from the client.
    fn hides(&self, end: usize, rule: Option<(Verdict, usize)>) -> bool {
        rule.is_some_and(|(verdict, _)| verdict != Verdict::Flag) && end > self.allowed_until
    }

    fn judge(&mut self, found: Match, findings: &mut Findings) {
        let Match {
            letters,
            rule,
            number,
        } = found;
        let span = extent(&letters);
        // Phrases match without their punctuation, but in an address it makes a difference.
        let address = number.as_ref().and_then(Number::address);
        if span.end <= self.allowed_until
            && address.is_none_or(|address| self.list.allows_address(address))
        {
            return;
        }
        let Some((verdict, category)) = rule else {
            self.allowed_until = span.end;
            return;
        };
        if verdict == Verdict::Pseudonymize && matches!(self.mode, Mode::Stream | Mode::OnSite) {
            return;
        }
        let counted_until = self.counted_until.get(&category).copied().unwrap_or(0);
        if number.is_none() || span.start >= counted_until {
            *findings.counts.entry(category).or_default() += 1;
            self.counted_until
                .extend(number.is_some().then_some((category, span.end)));
        }
        match verdict {
            Verdict::Flag => {}
            Verdict::Block | Verdict::Refuse if self.mode != Mode::Locate => {
                findings.stop = Some(category)
            }
            Verdict::Mask if self.mode == Mode::Stream => {
                self.mask(&letters, number.and_then(|number| number.literal))
            }
            Verdict::Block | Verdict::Refuse | Verdict::Mask | Verdict::Pseudonymize => {
                self.found.push(Found {
                    letters,
                    verdict,
                    number,
                });
            }
        }
    }

    /// What is between the letters stays, and a `literal` gets quotes, so JSON keeps its structure.
    fn mask(&mut self, letters: &[Range<usize>], literal: Option<Range<usize>>) {
        let free = self.masks.back().map_or(self.released, |last| last.end);
        let quoted = literal.as_ref().filter(|span| span.start >= free);
        let unmasked = letters.iter().filter(|letter| letter.end > free);
        self.masks.extend(quoted.map(|span| span.start..span.start));
        self.masks
            .extend(unmasked.map(|letter| letter.start.max(free)..letter.end));
        self.masks.extend(quoted.map(|span| span.end..span.end));
    }

    /// Shows the text before a position.
    fn release(&mut self, until: usize, shown: &mut String) {
        let (base, mut next) = (self.released, 0);
        while let Some(mask) = self.masks.pop_front_if(|mask| mask.end <= until) {
            shown.push_str(&self.held[next..mask.start - base]);
            shown.push(if mask.is_empty() { '"' } else { '*' });
            next = mask.end - base;
        }
        // A term may begin inside an escape that is masked whole.
        let until = self
            .masks
            .front()
            .map_or(until, |mask| mask.start.min(until));
        let end = until.saturating_sub(base);
        shown.push_str(&self.held[next..end]);
        self.held.drain(..end);
        self.released += end;
    }
}

impl Match {
    fn of(number: Number) -> Self {
        Self {
            letters: number.letters.clone(),
            rule: Some(number.rule),
            number: Some(number),
        }
    }

    /// At the same place, allowed phrases are judged first, and masks before what ends the text. A number
    /// comes before a term, because its mask may begin with a quote.
    fn order(&self) -> impl Ord + use<> {
        let verdict = self.rule.map(|(verdict, _)| verdict);
        let Range { start, end } = extent(&self.letters);
        (
            start,
            verdict,
            self.number.is_none(),
            self.rule,
            Reverse(end),
        )
    }
}
