//! The terms that apply to one side: an automaton finds them, and a sorted list tells which
//! beginnings can still become one.

use std::sync::OnceLock;

use daachorse::CharwiseDoubleArrayAhoCorasick;

use super::Verdict;

/// A folded entry of a list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// Never empty: daachorse accepts an empty pattern, and then finds no other.
    pub letters: Vec<char>,
    /// The verdict and its category; `None` for an allowed phrase.
    pub rule: Option<(Verdict, usize)>,
}

pub struct Terms {
    sorted: Vec<Term>,
    /// Each pattern's value is the range of `sorted` that has its letters.
    automaton: CharwiseDoubleArrayAhoCorasick<(u32, u32)>,
    /// The places of the hidden terms in `sorted`, ordered by their last letters. Few lists ever need it.
    by_ending: OnceLock<Vec<usize>>,
}

impl Term {
    /// Whether anybody is kept from reading it.
    pub fn is_hidden(&self) -> bool {
        self.rule
            .is_some_and(|(verdict, _)| verdict != Verdict::Flag)
    }
}

impl Terms {
    /// Returns `None` if there is nothing to look for.
    pub fn new(mut sorted: Vec<Term>) -> Option<Self> {
        sorted.first()?;
        sorted.sort_unstable();
        sorted.dedup();

        let mut end = 0;
        let patterns = sorted.chunk_by(|a, b| a.letters == b.letters).map(|same| {
            let start = end;
            end += same.len() as u32;
            (String::from_iter(&same[0].letters), (start, end))
        });
        let limited = "the patterns differ, and a list is far below the automaton's limits";
        let mut automaton = CharwiseDoubleArrayAhoCorasick::with_values(patterns).expect(limited);
        automaton.cache_depths().expect(limited);
        Some(Self {
            sorted,
            automaton,
            by_ending: OnceLock::new(),
        })
    }

    /// Shows `found` each term with the place of its first letter. Returns the most letters at the end
    /// that begin a term. Each letter comes with whether it continues a word; terms that begin inside a word may
    /// be left out.
    #[inline]
    pub fn search<'a>(
        &'a self,
        letters: impl Iterator<Item = (char, bool)>,
        mut found: impl FnMut(usize, &'a Term),
    ) -> usize {
        let mut stepper = self.automaton.find_overlapping_stepper();
        let (mut word_begins, mut is_skipping) = (0, false);
        for (place, (letter, is_joined)) in letters.enumerate() {
            if !is_joined {
                (word_begins, is_skipping) = (place, false);
            } else if is_skipping {
                continue;
            } else if (stepper.depth().expect("the depths are cached") as usize)
                < place - word_begins
            {
                // Only terms that begin inside this word are left.
                (stepper, is_skipping) = (self.automaton.find_overlapping_stepper(), true);
                continue;
            }
            stepper.consume(letter);
            for (start, end) in stepper.matches().map(|matched| matched.value()) {
                for term in &self.sorted[start as usize..end as usize] {
                    found(place + 1 - term.letters.len(), term);
                }
            }
        }
        stepper.depth().expect("the depths are cached") as usize
    }

    /// Whether a longer, hidden term ends with these letters.
    pub fn has_ending(&self, letters: &[char]) -> bool {
        let backwards = |place: usize| self.sorted[place].letters.iter().rev();
        let places = self.by_ending.get_or_init(|| {
            let mut places = Vec::from_iter(0..self.sorted.len());
            places.retain(|place| self.sorted[*place].is_hidden());
            places.sort_unstable_by(|a, b| backwards(*a).cmp(backwards(*b)));
            places
        });
        let next = places.partition_point(|place| backwards(*place).le(letters.iter().rev()));
        places
            .get(next)
            .is_some_and(|place| self.sorted[*place].letters.ends_with(letters))
    }

    /// The terms that begin with these letters, or consist of them.
    pub fn beginning_with<'a>(&'a self, letters: &'a [char]) -> impl Iterator<Item = &'a Term> {
        let first = self.sorted.partition_point(|term| *term.letters < *letters);
        self.sorted[first..]
            .iter()
            .take_while(move |term| term.letters.starts_with(letters))
    }
}
