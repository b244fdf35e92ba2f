//! N-gram drafting (prompt lookup): proposes what followed the last tokens when they occurred before. Pure.
//!
//! A hash table has the newest occurrence of each n-gram. It never grows, and a collision overwrites, so a
//! token costs the same in any context. A match is followed for as long as it holds, which keeps a
//! quotation from jumping to another place with the same few words.

use izar_common::chat::TokenId;
use izar_common::image::is_placeholder;

use crate::sampler::{DraftToken, splitmix64};

/// The lengths of the n-grams in the table.
const NGRAM_LENGTHS: [usize; 4] = [1, 2, 4, 8];

/// The table is sized for the prompt and an answer of this length.
const NGRAM_TABLE_PRESIZE_TOKENS: usize = 2048;

/// Limits the table to 4 MiB. Beyond 256,000 tokens, it forgets more and more of the oldest n-grams.
const MAX_NGRAM_TABLE_ENTRIES: usize = 1 << 20;

/// A longer match is no more reliable.
const MAX_NGRAM_MATCH_TOKENS: usize = 24;

/// Proposes draft tokens from the n-grams of one sequence.
#[derive(Debug)]
pub struct NgramProposer {
    /// The position after an n-gram, by its hash; 0 if there is none.
    table: Vec<u32>,
    /// How many tokens are in the table.
    indexed_tokens: usize,
    current_match: NgramMatch,
}

/// An earlier occurrence of the last tokens.
#[derive(Debug, Clone, Copy, Default)]
struct NgramMatch {
    /// The position after the occurrence.
    end: usize,
    length: usize,
}

impl NgramProposer {
    pub fn new(prompt_tokens: usize) -> Self {
        let entries = NGRAM_LENGTHS.len() * (prompt_tokens + NGRAM_TABLE_PRESIZE_TOKENS);
        Self {
            table: vec![0; entries.next_power_of_two().min(MAX_NGRAM_TABLE_ENTRIES)],
            indexed_tokens: 0,
            current_match: NgramMatch::default(),
        }
    }

    /// Returns up to `max_tokens` tokens that may follow. `tokens` must continue those of the last call.
    pub fn propose(&mut self, tokens: &[TokenId], max_tokens: usize) -> Vec<DraftToken> {
        while self.indexed_tokens < tokens.len() {
            self.indexed_tokens += 1;
            self.index_last_token(&tokens[..self.indexed_tokens]);
        }
        let NgramMatch { end, length } = self.current_match;
        // A match that runs into the end of the sequence is a loop.
        let following = tokens[end..].iter().cycle();
        following
            .take(if length > 0 { max_tokens } else { 0 })
            .take_while(|token| !is_placeholder(**token))
            .zip(length..)
            .map(|(&token, length)| DraftToken {
                token,
                confidence: length as f64 / (length as f64 + 3.0),
            })
            .collect()
    }

    fn index_last_token(&mut self, tokens: &[TokenId]) {
        let NgramMatch { end, length } = self.current_match;
        self.current_match = if length > 0 && tokens.last() == Some(&tokens[end]) {
            NgramMatch {
                end: end + 1,
                length: length + 1,
            }
        } else {
            NgramMatch::default()
        };
        let mut hash = 0;
        for (ngram_len, token) in
            (1..=NGRAM_LENGTHS[NGRAM_LENGTHS.len() - 1]).zip(tokens.iter().rev())
        {
            hash = splitmix64(hash ^ u64::from(*token));
            if !NGRAM_LENGTHS.contains(&ngram_len) {
                continue;
            }
            let slot = hash as usize & (self.table.len() - 1);
            let end = std::mem::replace(&mut self.table[slot], tokens.len() as u32) as usize;
            // Two n-grams that end at the same position can collide too.
            if self.current_match.length < MAX_NGRAM_MATCH_TOKENS && end < tokens.len() {
                let pairs = tokens[..end].iter().rev().zip(tokens.iter().rev());
                let length = pairs
                    .take(MAX_NGRAM_MATCH_TOKENS)
                    .take_while(|(a, b)| a == b)
                    .count();
                if length > self.current_match.length {
                    self.current_match = NgramMatch { end, length };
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

    fn proposed(tokens: &[TokenId]) -> Vec<TokenId> {
        let guesses = NgramProposer::new(tokens.len()).propose(tokens, 4);
        guesses
            .iter()
            .map(|draft_token| draft_token.token)
            .collect()
    }

    #[test]
    fn the_longest_match_is_continued() {
        assert_eq!(proposed(&[1, 2, 3]), [0; 0]);
        assert_eq!(proposed(&[1, 2, 3, 4, 9, 2, 5, 8, 1, 2]), [3, 4, 9, 2]);
        assert_eq!(proposed(&[7, 1, 2, 1]), [2, 1, 2, 1]);
    }

    #[test]
    fn a_proposal_ends_before_an_image() {
        assert!(is_placeholder(TokenId::MAX));
        assert_eq!(proposed(&[1, 2, TokenId::MAX, 3, 1]), [2]);
    }

    #[test]
    fn a_context_beyond_the_table_takes_no_more_memory() {
        let mut tokens: Vec<TokenId> = (0..400_000).collect();
        tokens.extend(399_000..399_008);
        let mut ngram_proposer = NgramProposer::new(tokens.len());
        assert_eq!(ngram_proposer.propose(&tokens, 1)[0].token, 399_008);
        assert_eq!(ngram_proposer.table.len(), MAX_NGRAM_TABLE_ENTRIES);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_proposal_has_followed_the_last_token_before(tokens in proptest::collection::vec(0_u32..6, 1..200)) {
            let mut ngram_proposer = NgramProposer::new(0);
            for end in 1..=tokens.len() {
                for draft_token in ngram_proposer.propose(&tokens[..end], 1) {
                    prop_assert!(tokens[..end].windows(2).any(|pair| pair == [tokens[end - 1], draft_token.token]));
                }
            }
        }
    }
}
