//! One way to read a text as letters, and the terms among them.

use std::ops::Range;

use crate::escape;
use crate::fold::{Part, fold, unescape};
use crate::terms::{Term, Terms};

/// Which escapes count as the characters that they stand for.
#[derive(Clone, Copy)]
pub enum Escapes {
    None,
    /// One layer, in a text that is known to be JSON.
    Json,
    All,
}

/// Positions count the bytes of the whole text, and places count `letters`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Reading {
    /// How far the text has been turned into letters. Only an incomplete escape follows.
    pub read: usize,
    /// The letters at which a term that has not been judged may begin, and all after them.
    pub letters: Vec<Letter>,
    /// Whether the next letter may continue a word.
    is_in_word: bool,
}

/// A folded letter, and the character that it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Letter {
    folded: char,
    /// It continues a word, so no term begins or ends before it.
    is_joined: bool,
    bytes: u16,
    from: usize,
}

impl Reading {
    /// Takes the text from `read` on.
    pub fn push(&mut self, mut rest: &str, escapes: Escapes, is_end: bool) {
        while let Some(written) = rest.chars().next() {
            let read = match (written, escapes) {
                ('\\', Escapes::Json) => unescape(rest, is_end),
                ('\\' | '%' | '&' | '=', Escapes::All) => {
                    escape::read(rest, is_end, &escape::never_text).map(|one| (one.c, one.bytes))
                }
                _ => Some((written, written.len_utf8())),
            };
            let Some((c, bytes)) = read else { return };
            for part in fold(c) {
                let is_spaced = matches!(part, Part::Spaced(_));
                if let Part::Spaced(folded) | Part::Unspaced(folded) = *part {
                    self.letters.push(Letter {
                        folded,
                        is_joined: is_spaced && self.is_in_word,
                        bytes: bytes as u16,
                        from: self.read,
                    });
                }
                self.is_in_word = is_spaced;
            }
            rest = &rest[bytes..];
            self.read += bytes;
        }
        self.is_in_word &= !is_end;
    }

    /// Shows `found` the terms that neither begin nor end inside a word.
    /// Returns the most letters at the end that begin a term.
    pub fn search(&self, terms: &Terms, mut found: impl FnMut(&[Letter], &Term)) -> usize {
        let is_in_word = |place: usize| {
            let letter = self.letters.get(place);
            letter.map_or(self.is_in_word, |letter| letter.is_joined)
        };
        let folded = self
            .letters
            .iter()
            .map(|letter| (letter.folded, letter.is_joined));
        terms.search(folded, |start, term| {
            let end = start + term.letters.len();
            if !is_in_word(start) && !is_in_word(end) {
                found(&self.letters[start..end], term);
            }
        })
    }

    /// The first position, among the last `depth` letters, where a `wanted` term may begin that is not
    /// complete yet. `wanted` also gets the term's last letter, if that has arrived. Only positions `within`
    /// are tried, and the result is at most their end.
    pub fn first_open(
        &self,
        terms: &Terms,
        depth: usize,
        within: Range<usize>,
        wanted: impl Fn(Option<&Letter>, &Term) -> bool,
    ) -> usize {
        let tail = &self.letters[self.letters.len() - depth..];
        for (start, first) in tail.iter().enumerate() {
            if first.is_joined || !within.contains(&first.from) {
                continue;
            }
            let folded: Vec<char> = tail[start..].iter().map(|letter| letter.folded).collect();
            let is_open = terms.beginning_with(&folded).any(|term| {
                let last = tail.get(start + term.letters.len() - 1);
                (last.is_none() || self.is_in_word) && wanted(last, term)
            });
            if is_open {
                return first.from;
            }
        }
        self.read.min(within.end)
    }

    /// The position after the most letters at the start that may be the rest of a hidden term.
    pub fn after_ending(&self, terms: &Terms) -> Option<usize> {
        let folded = Vec::from_iter(self.letters.iter().map(|letter| letter.folded));
        let count = (1..=folded.len()).rfind(|count| {
            self.letters.get(*count).is_none_or(|next| !next.is_joined)
                && terms.has_ending(&folded[..*count])
        })?;
        Some(self.letters[count - 1].range().end)
    }

    /// Drops the letters before a position.
    pub fn forget(&mut self, until: usize) {
        let count = self.letters.partition_point(|letter| letter.from < until);
        self.letters.drain(..count);
    }
}

impl Letter {
    pub fn range(&self) -> Range<usize> {
        self.from..self.from + usize::from(self.bytes)
    }
}
