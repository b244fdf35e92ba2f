//! A text as a sequence of folded letters, raw or with its escapes decoded, and the search for terms among them.

use std::ops::Range;

use crate::escape;
use crate::fold::{FoldedChar, fold, unescape_json};
use crate::terms::{TermMatcher, WordListTerm};

/// Which escapes count as the characters that they stand for.
#[derive(Clone, Copy)]
pub enum EscapeDecodingMode {
    None,
    /// One layer, in a text that is known to be JSON.
    Json,
    All,
}

/// The folded letters of a text. Positions count the bytes of the whole text, and indices count `letters`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct FoldedText {
    /// How far the text has been turned into letters. Only an incomplete escape follows.
    pub consumed_bytes: usize,
    /// The letters at which a term that has not been evaluated may begin, and all after them.
    pub letters: Vec<FoldedLetter>,
    /// Whether the next letter may continue a word.
    is_in_word: bool,
}

/// A folded letter, and the character that it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FoldedLetter {
    pub folded: char,
    /// The letter continues a word, so no term begins or ends before it.
    pub continues_word: bool,
    source_len: u16,
    source_start: usize,
}

impl FoldedText {
    /// For a part of a text, which begins at `position`.
    pub fn starting_at(position: usize) -> Self {
        Self {
            consumed_bytes: position,
            ..Self::default()
        }
    }

    /// Takes the text from `consumed_bytes` on.
    pub fn push(&mut self, mut rest: &str, decoding: EscapeDecodingMode, is_end: bool) {
        while let Some(raw) = rest.chars().next() {
            let decoded = match (raw, decoding) {
                ('\\', EscapeDecodingMode::Json) => unescape_json(rest, is_end),
                (..='\x7f', EscapeDecodingMode::All) if escape::may_begin_escape(raw as u8) => {
                    escape::decode_at_start(rest, is_end, &escape::never_literal)
                        .map(|escape| (escape.c, escape.bytes))
                }
                _ => Some((raw, raw.len_utf8())),
            };
            let Some((c, bytes)) = decoded else { return };
            for part in fold(c) {
                let is_spaced = matches!(part, FoldedChar::Spaced(_));
                if let FoldedChar::Spaced(folded) | FoldedChar::Unspaced(folded) = *part {
                    self.letters.push(FoldedLetter {
                        folded,
                        continues_word: is_spaced && self.is_in_word,
                        source_len: bytes as u16,
                        source_start: self.consumed_bytes,
                    });
                }
                self.is_in_word = is_spaced;
            }
            rest = &rest[bytes..];
            self.consumed_bytes += bytes;
        }
        self.is_in_word &= !is_end;
    }

    /// Calls `on_match` for the terms that neither begin nor end inside a word. Returns the most letters at the end
    /// that begin a term.
    pub fn search(
        &self,
        terms: &TermMatcher,
        mut on_match: impl FnMut(&[FoldedLetter], &WordListTerm),
    ) -> usize {
        let is_in_word = |index: usize| {
            let letter = self.letters.get(index);
            letter.map_or(self.is_in_word, |letter| letter.continues_word)
        };
        let folded = self
            .letters
            .iter()
            .map(|letter| (letter.folded, letter.continues_word));
        terms.search(folded, |start, term| {
            let end = start + term.letters.len();
            if !is_in_word(start) && !is_in_word(end) {
                on_match(&self.letters[start..end], term);
            }
        })
    }

    /// The first position, among the last `depth` letters, where a term may begin that is not complete yet and that
    /// `is_relevant` accepts. `is_relevant` also gets the term's last letter, if that has arrived. Only positions in
    /// `range` are tried, and the result is at most its end.
    pub fn first_incomplete_term(
        &self,
        terms: &TermMatcher,
        depth: usize,
        range: Range<usize>,
        is_relevant: impl Fn(Option<&FoldedLetter>, &WordListTerm) -> bool,
    ) -> usize {
        let tail = &self.letters[self.letters.len() - depth..];
        for (start, first) in tail.iter().enumerate() {
            if first.continues_word || !range.contains(&first.source_start) {
                continue;
            }
            let folded: Vec<char> = tail[start..].iter().map(|letter| letter.folded).collect();
            let is_open = terms.with_prefix(&folded).any(|term| {
                let last = tail.get(start + term.letters.len() - 1);
                (last.is_none() || self.is_in_word) && is_relevant(last, term)
            });
            if is_open {
                return first.source_start;
            }
        }
        self.consumed_bytes.min(range.end)
    }

    /// The position after the most letters at the start that may be the rest of a hidden term.
    pub fn end_of_term_suffix(&self, terms: &TermMatcher) -> Option<usize> {
        let folded = Vec::from_iter(self.letters.iter().map(|letter| letter.folded));
        let count = (1..=folded.len()).rfind(|count| {
            self.letters
                .get(*count)
                .is_none_or(|next| !next.continues_word)
                && terms.has_suffix(&folded[..*count])
        })?;
        Some(self.letters[count - 1].range().end)
    }

    /// Drops the letters before a position.
    pub fn discard_before(&mut self, until: usize) {
        let count = self
            .letters
            .partition_point(|letter| letter.source_start < until);
        self.letters.drain(..count);
    }
}

impl FoldedLetter {
    pub fn range(&self) -> Range<usize> {
        self.source_start..self.source_start + usize::from(self.source_len)
    }
}
