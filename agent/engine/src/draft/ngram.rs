//! Proposes what followed the last tokens when they occurred before. Pure.
//!
//! A hash table has the newest occurrence of each n-gram. It never grows, and a collision overwrites, so a
//! token costs the same in any context. A match is followed for as long as it holds, which keeps a
//! quotation from jumping to another place with the same few words.

use izar_common::chat::Token;
use izar_common::image::is_placeholder;

use crate::sampler::{Guess, mix};

/// The lengths of the n-grams in the table.
const ORDERS: [usize; 4] = [1, 2, 4, 8];

/// The table has room for the prompt and an answer of this length, …
const ANSWER_TOKENS: usize = 2048;

/// … up to 4 MiB. Beyond 256,000 tokens, it forgets more and more of the oldest n-grams.
const MOST_ENTRIES: usize = 1 << 20;

/// A longer match is no more reliable.
const LONG: usize = 24;

/// The n-grams of one sequence.
#[derive(Debug)]
pub struct Ngrams {
    /// The position after an n-gram, by its hash; 0 if there is none.
    table: Vec<u32>,
    /// How many tokens are in the table.
    indexed: usize,
    found: Match,
}

/// An earlier occurrence of the last tokens.
#[derive(Debug, Clone, Copy, Default)]
struct Match {
    /// The position after it.
    end: usize,
    length: usize,
}

impl Ngrams {
    pub fn new(prompt_tokens: usize) -> Self {
        let entries = ORDERS.len() * (prompt_tokens + ANSWER_TOKENS);
        Self {
            table: vec![0; entries.next_power_of_two().min(MOST_ENTRIES)],
            indexed: 0,
            found: Match::default(),
        }
    }

    /// Returns up to `count` tokens that may follow. `tokens` must continue those of the last call.
    pub fn propose(&mut self, tokens: &[Token], count: usize) -> Vec<Guess> {
        while self.indexed < tokens.len() {
            self.indexed += 1;
            self.add_last(&tokens[..self.indexed]);
        }
        let Match { end, length } = self.found;
        // A match that runs into the end of the sequence is a loop.
        let following = tokens[end..].iter().cycle();
        following
            .take(if length > 0 { count } else { 0 })
            .take_while(|token| !is_placeholder(**token))
            .zip(length..)
            .map(|(&token, length)| Guess {
                token,
                confidence: length as f64 / (length as f64 + 3.0),
            })
            .collect()
    }

    fn add_last(&mut self, tokens: &[Token]) {
        let Match { end, length } = self.found;
        self.found = match length > 0 && tokens.last() == Some(&tokens[end]) {
            true => Match {
                end: end + 1,
                length: length + 1,
            },
            false => Match::default(),
        };
        let mut hash = 0;
        for (order, token) in (1..=ORDERS[ORDERS.len() - 1]).zip(tokens.iter().rev()) {
            hash = mix(hash ^ u64::from(*token));
            if !ORDERS.contains(&order) {
                continue;
            }
            let entry = hash as usize & (self.table.len() - 1);
            let end = std::mem::replace(&mut self.table[entry], tokens.len() as u32) as usize;
            // Two orders of the same position can collide too.
            if self.found.length < LONG && end < tokens.len() {
                let pairs = tokens[..end].iter().rev().zip(tokens.iter().rev());
                let length = pairs.take(LONG).take_while(|(a, b)| a == b).count();
                if length > self.found.length {
                    self.found = Match { end, length };
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn proposed(tokens: &[Token]) -> Vec<Token> {
        let guesses = Ngrams::new(tokens.len()).propose(tokens, 4);
        guesses.iter().map(|guess| guess.token).collect()
    }

    #[test]
    fn the_longest_match_is_continued() {
        assert_eq!(proposed(&[1, 2, 3]), [0; 0]);
        assert_eq!(proposed(&[1, 2, 3, 4, 9, 2, 5, 8, 1, 2]), [3, 4, 9, 2]);
        assert_eq!(proposed(&[7, 1, 2, 1]), [2, 1, 2, 1]);
    }

    #[test]
    fn a_proposal_ends_before_an_image() {
        assert!(is_placeholder(Token::MAX));
        assert_eq!(proposed(&[1, 2, Token::MAX, 3, 1]), [2]);
    }

    #[test]
    fn a_context_beyond_the_table_takes_no_more_memory() {
        let mut tokens: Vec<Token> = (0..400_000).collect();
        tokens.extend(399_000..399_008);
        let mut ngrams = Ngrams::new(tokens.len());
        assert_eq!(ngrams.propose(&tokens, 1)[0].token, 399_008);
        assert_eq!(ngrams.table.len(), MOST_ENTRIES);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_proposal_has_followed_the_last_token_before(tokens in proptest::collection::vec(0_u32..6, 1..200)) {
            let mut ngrams = Ngrams::new(0);
            for end in 1..=tokens.len() {
                for guess in ngrams.propose(&tokens[..end], 1) {
                    prop_assert!(tokens[..end].windows(2).any(|pair| pair == [tokens[end - 1], guess.token]));
                }
            }
        }
    }
}
