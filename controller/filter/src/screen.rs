//! Applies a list to a text that arrives in pieces.
//!
//! Text is held back exactly as long as it could still become a term that the client must not see.
//! Terms are judged in the order in which they begin, once nothing that begins earlier can still
//! appear. So the result is the same however the text is cut.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::fold::{Part, fold};
use super::terms::{Term, Terms};
use super::{Findings, List, Side, Syntax, Verdict};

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
    /// How far the text has been turned into letters. Only an incomplete escape follows.
    read: usize,
    /// The letters at which a term that has not been judged may begin, and all after them.
    letters: Vec<Letter>,
    /// Whether the next letter may continue a word.
    is_in_word: bool,
    /// Terms that end here or earlier are inside an allowed phrase.
    allowed_until: usize,
    /// The held characters that will be replaced, in order.
    masks: VecDeque<Range<usize>>,
}

/// A folded letter, and the character that it came from.
#[derive(Debug, Clone, Copy)]
struct Letter {
    folded: char,
    /// It continues a word, so no term begins or ends before it.
    is_joined: bool,
    bytes: u8,
    from: usize,
}

/// A term in the text.
struct Match<'a> {
    /// Places in `Screen::letters`.
    letters: Range<usize>,
    term: &'a Term,
}

impl Screen {
    pub fn new(list: Arc<List>, side: Side, syntax: Syntax) -> Self {
        Self {
            list,
            side,
            syntax,
            held: String::new(),
            released: 0,
            read: 0,
            letters: Vec::new(),
            is_in_word: false,
            allowed_until: 0,
            masks: VecDeque::new(),
        }
    }

    /// Checks a whole text, and returns what may be shown of it.
    pub fn check(mut self, text: &str, findings: &mut Findings) -> String {
        self.push(text, findings) + &self.finish(findings)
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
        self.pause(findings)
    }

    /// Like [`Screen::finish`], but the text may go on later. A term that spans the gap is still found,
    /// although its beginning has been shown.
    pub fn pause(&mut self, findings: &mut Findings) -> String {
        let (mut shown, open) = (String::new(), self.letters.clone());
        if findings.stop.is_none() {
            self.advance(true, findings, &mut shown);
        }
        // The terms that end before the gap have been judged.
        (self.letters, self.allowed_until) = (open, self.read);
        shown
    }

    fn advance(&mut self, is_end: bool, findings: &mut Findings, shown: &mut String) {
        let list = self.list.clone();
        let Some(terms) = list.terms(self.side) else {
            return self.release(self.released + self.held.len(), shown);
        };
        self.read_letters(is_end);
        self.is_in_word &= !is_end;

        let (matches, depth) = self.search(terms);
        let tail = self.letters.len() - if is_end { 0 } else { depth };
        let undecided = self.first_open(terms, tail, |_, _| true);
        let (decided, waiting) =
            matches.split_at(matches.partition_point(|found| found.letters.start < undecided));
        for found in decided {
            self.judge(found, findings);
            if findings.stop.is_some() {
                return self.release(self.letters[found.letters.start].from, shown);
            }
        }

        // Flagged terms and allowed phrases need not be held back while they are incomplete.
        let open = self.first_open(terms, undecided, |end, term| self.hides(end, term));
        let complete = waiting
            .iter()
            .find(|found| self.hides(found.letters.end, found.term));
        let first_held = complete.map_or(open, |found| found.letters.start.min(open));
        let until = self.letters.get(first_held).map(|letter| letter.from);
        self.release(until.unwrap_or(self.read), shown);
        self.letters.drain(..undecided);
    }

    fn read_letters(&mut self, is_end: bool) {
        let mut rest = &self.held[self.read - self.released..];
        while let Some(mut c) = rest.chars().next() {
            let mut bytes = c.len_utf8();
            if c == '\\' && self.syntax == Syntax::Json {
                let Some(escape) = unescape(rest, is_end) else {
                    return;
                };
                (c, bytes) = escape;
            }
            for part in fold(c) {
                let is_spaced = matches!(part, Part::Spaced(_));
                if let Part::Spaced(folded) | Part::Unspaced(folded) = *part {
                    self.letters.push(Letter {
                        folded,
                        is_joined: is_spaced && self.is_in_word,
                        bytes: bytes as u8,
                        from: self.read,
                    });
                }
                self.is_in_word = is_spaced;
            }
            rest = &rest[bytes..];
            self.read += bytes;
        }
    }

    /// Finds the terms that neither begin nor end inside a word, in the order in which they are judged.
    /// Also returns the most letters at the end that begin a term.
    fn search<'a>(&self, terms: &'a Terms) -> (Vec<Match<'a>>, usize) {
        let is_in_word = |place: usize| {
            let letter = self.letters.get(place);
            letter.map_or(self.is_in_word, |letter| letter.is_joined)
        };
        let mut matches = Vec::new();
        let folded = self
            .letters
            .iter()
            .map(|letter| (letter.folded, letter.is_joined));
        let depth = terms.search(folded, |start, term| {
            let letters = start..start + term.letters.len();
            if !is_in_word(letters.start) && !is_in_word(letters.end) {
                matches.push(Match { letters, term });
            }
        });
        // At the same place, allowed phrases come first, and verdicts that end the text last.
        matches.sort_unstable_by_key(|found| (found.letters.start, found.term.rule));
        (matches, depth)
    }

    /// The first place, from `first` on, where a `wanted` term may begin that is not complete yet. `wanted`
    /// also gets the place where the term would end.
    fn first_open(
        &self,
        terms: &Terms,
        first: usize,
        wanted: impl Fn(usize, &Term) -> bool,
    ) -> usize {
        let count = self.letters.len();
        let tail: Vec<char> = self.letters[first..]
            .iter()
            .map(|letter| letter.folded)
            .collect();
        let is_open = |start: &usize| {
            !self.letters[*start].is_joined
                && terms.beginning_with(&tail[start - first..]).any(|term| {
                    let end = start + term.letters.len();
                    (end > count || self.is_in_word) && wanted(end, term)
                })
        };
        (first..count).find(is_open).unwrap_or(count)
    }

    /// Whether a term that ends before the letter at `end` would be hidden from the client.
    fn hides(&self, end: usize, term: &Term) -> bool {
        term.is_hidden() && !self.is_allowed(end)
    }

    fn is_allowed(&self, end: usize) -> bool {
        let last = self.letters.get(end - 1);
        last.is_some_and(|last| last.range().end <= self.allowed_until)
    }

    fn judge(&mut self, found: &Match<'_>, findings: &mut Findings) {
        if self.is_allowed(found.letters.end) {
            return;
        }
        let letters = &self.letters[found.letters.clone()];
        let Some((verdict, category)) = found.term.rule else {
            self.allowed_until = letters[letters.len() - 1].range().end;
            return;
        };
        *findings.counts.entry(category).or_default() += 1;
        match verdict {
            Verdict::Flag => {}
            Verdict::Block | Verdict::Refuse => findings.stop = Some(category),
            // What is between the letters stays, so JSON keeps its structure.
            Verdict::Mask => {
                for letter in letters {
                    if letter.from >= self.masks.back().map_or(self.released, |last| last.end) {
                        self.masks.push_back(letter.range());
                    }
                }
            }
        }
    }

    /// Shows the text before a position.
    fn release(&mut self, until: usize, shown: &mut String) {
        let (base, mut next) = (self.released, 0);
        while let Some(mask) = self.masks.pop_front_if(|mask| mask.end <= until) {
            shown.push_str(&self.held[next..mask.start - base]);
            shown.push('*');
            next = mask.end - base;
        }
        let end = until.saturating_sub(base);
        shown.push_str(&self.held[next..end]);
        self.held.drain(..end);
        self.released += end;
    }
}

impl Letter {
    fn range(&self) -> Range<usize> {
        self.from..self.from + usize::from(self.bytes)
    }
}

/// Reads the JSON escape at the beginning of `text`, and returns its character and length. Returns `None`
/// if it may be incomplete.
fn unescape(text: &str, is_end: bool) -> Option<(char, usize)> {
    // `\n`, `\u00e9`, or a surrogate pair.
    for bytes in [2, 6, 12] {
        if text.len() < bytes && !is_end {
            return None;
        }
        let quoted = text.get(..bytes).map(|escape| format!("\"{escape}\""));
        if let Some(Ok(c)) = quoted.as_deref().map(serde_json::from_str) {
            return Some((c, bytes));
        }
    }
    Some(('\\', 1))
}
