//! The terms that apply to one direction: an Aho-Corasick automaton finds them, and a sorted list tells which prefixes
//! can still become one. Another automaton finds the numbers that a request is known to have.

use std::ops::Range;
use std::sync::OnceLock;

use daachorse::{CharwiseDoubleArrayAhoCorasick, DoubleArrayAhoCorasick};

use super::FilterVerdict;

/// A folded entry of a word list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WordListTerm {
    /// Never empty: daachorse accepts an empty pattern, and then finds no other.
    pub letters: Vec<char>,
    /// `None` for an allowed phrase.
    pub rule: Option<CategoryRule>,
}

/// What a match of a term or a number causes. Ordered by verdict first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CategoryRule {
    pub verdict: FilterVerdict,
    /// The index of the category in the list.
    pub category: usize,
}

pub struct TermMatcher {
    sorted: Vec<WordListTerm>,
    /// Each pattern's value is the range of `sorted` that has its letters.
    automaton: CharwiseDoubleArrayAhoCorasick<(u32, u32)>,
    /// The indices of the hidden terms in `sorted`, ordered by their last letters. Few lists ever need it.
    by_suffix: OnceLock<Vec<usize>>,
}

/// Finds known numbers and addresses among the letters of a text.
pub struct NumberMatcher(DoubleArrayAhoCorasick<usize>);

impl NumberMatcher {
    /// Takes different patterns that are not empty, each with a value. Returns `None` if there are none.
    pub fn new(patterns: Vec<(String, usize)>) -> Option<Self> {
        patterns.first()?;
        let invariant = "the patterns differ, and a request is far below the automaton's limits";
        let automaton = DoubleArrayAhoCorasick::with_values(patterns).expect(invariant);
        Some(Self(automaton))
    }

    /// Calls `on_match` with the range and the value of the longest pattern that ends at each letter.
    pub fn search(&self, letters: &[u8], mut on_match: impl FnMut(Range<usize>, usize)) {
        for matched in self.0.find_overlapping_no_suffix_iter(letters) {
            on_match(matched.start()..matched.end(), matched.value());
        }
    }
}

impl WordListTerm {
    /// Whether the term is kept from its reader, and not only flagged or allowed.
    pub fn is_hidden(&self) -> bool {
        self.rule
            .is_some_and(|rule| rule.verdict != FilterVerdict::Flag)
    }
}

impl TermMatcher {
    /// Returns `None` if there is nothing to look for.
    pub fn new(mut sorted: Vec<WordListTerm>) -> Option<Self> {
        sorted.first()?;
        sorted.sort_unstable();
        sorted.dedup();

        let mut end = 0;
        let patterns = sorted.chunk_by(|a, b| a.letters == b.letters).map(|same| {
            let start = end;
            end += same.len() as u32;
            (String::from_iter(&same[0].letters), (start, end))
        });
        let invariant = "the patterns differ, and a list is far below the automaton's limits";
        let mut automaton = CharwiseDoubleArrayAhoCorasick::with_values(patterns).expect(invariant);
        automaton.cache_depths().expect(invariant);
        Some(Self {
            sorted,
            automaton,
            by_suffix: OnceLock::new(),
        })
    }

    /// Calls `on_match` for each term, with the index of its first letter. Returns the most letters at the end that
    /// begin a term. Each letter comes with whether it continues a word; terms that begin inside a word may be left
    /// out.
    #[inline]
    pub fn search<'a>(
        &'a self,
        letters: impl Iterator<Item = (char, bool)>,
        mut on_match: impl FnMut(usize, &'a WordListTerm),
    ) -> usize {
        let mut stepper = self.automaton.find_overlapping_stepper();
        let mut word_start = 0;
        let mut is_skipping = false;
        for (index, (letter, continues_word)) in letters.enumerate() {
            if !continues_word {
                word_start = index;
                is_skipping = false;
            } else if is_skipping {
                continue;
            } else if (stepper.depth().expect("the depths are cached") as usize)
                < index - word_start
            {
                // Only terms that begin inside this word are left.
                stepper = self.automaton.find_overlapping_stepper();
                is_skipping = true;
                continue;
            }
            stepper.consume(letter);
            for (start, end) in stepper.matches().map(|matched| matched.value()) {
                for term in &self.sorted[start as usize..end as usize] {
                    on_match(index + 1 - term.letters.len(), term);
                }
            }
        }
        stepper.depth().expect("the depths are cached") as usize
    }

    /// Whether a longer, hidden term ends with these letters.
    pub fn has_suffix(&self, letters: &[char]) -> bool {
        let backwards = |index: usize| self.sorted[index].letters.iter().rev();
        let indices = self.by_suffix.get_or_init(|| {
            let mut indices = Vec::from_iter(0..self.sorted.len());
            indices.retain(|index| self.sorted[*index].is_hidden());
            indices.sort_unstable_by(|a, b| backwards(*a).cmp(backwards(*b)));
            indices
        });
        let next = indices.partition_point(|index| backwards(*index).le(letters.iter().rev()));
        indices
            .get(next)
            .is_some_and(|index| self.sorted[*index].letters.ends_with(letters))
    }

    /// The terms that begin with these letters, or consist of them.
    pub fn with_prefix<'a>(
        &'a self,
        letters: &'a [char],
    ) -> impl Iterator<Item = &'a WordListTerm> {
        let first = self.sorted.partition_point(|term| *term.letters < *letters);
        self.sorted[first..]
            .iter()
            .take_while(move |term| term.letters.starts_with(letters))
    }
}
