//! A prompt as the hashes of its blocks, and the search for its longest cached prefix. Pure.
//!
//! A hash covers everything before its block, so a few hashes can stand for a long prompt. One in sixteen is a
//! *landmark*, chosen by its value, so that workers and controllers agree on it without knowing its position. Every
//! summary of a cache has the landmarks, and perhaps the blocks between them.

use super::{PREFIX_BLOCK_TOKENS, PrefixBlockHash, PrefixBlockHasher};
use crate::chat::TokenId;

/// The mean distance between landmarks.
pub const TOKENS_PER_LANDMARK: usize = 16 * PREFIX_BLOCK_TOKENS;

/// A landmark counts as cached only together with those before it, up to this many in all. A single false positive
/// deep in a prompt would otherwise stand for all of it.
const CONFIRMING_LANDMARKS: usize = 3;

/// Tests bits that a sketch does not use.
pub fn is_landmark(hash: &PrefixBlockHash) -> bool {
    hash[15] >> 4 == 0
}

/// The hashes of a prompt's full blocks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PromptBlocks {
    hashes: Vec<PrefixBlockHash>,
    /// Indexes into `hashes`.
    landmarks: Vec<usize>,
}

impl PromptBlocks {
    pub const EMPTY: Self = Self {
        hashes: Vec::new(),
        landmarks: Vec::new(),
    };

    pub fn new(hasher: &PrefixBlockHasher, tokens: &[TokenId]) -> Self {
        let mut blocks = Self::default();
        blocks.hash_rest(hasher, tokens);
        blocks
    }

    /// Adds the blocks of `tokens` beyond those that it has. The tokens must begin with those.
    pub fn hash_rest(&mut self, hasher: &PrefixBlockHasher, tokens: &[TokenId]) {
        let blocks = tokens.as_chunks::<PREFIX_BLOCK_TOKENS>().0.iter();
        for block in blocks.skip(self.hashes.len()) {
            let parent = self.hashes.last().copied().unwrap_or(hasher.root());
            self.push(hasher.hash_block(parent, block));
        }
    }

    pub fn hashes(&self) -> &[PrefixBlockHash] {
        &self.hashes
    }

    /// The hashes from which a longer prompt finds all of this one: its landmarks, and the blocks after the last.
    pub fn summary(&self) -> impl Iterator<Item = &PrefixBlockHash> {
        let tail_start = self.landmarks.last().map_or(0, |index| index + 1);
        let landmarks = self.landmarks.iter().map(|index| &self.hashes[*index]);
        landmarks.chain(&self.hashes[tail_start..])
    }

    /// The number of landmarks after the first `blocks` blocks.
    pub fn landmarks_after(&self, blocks: usize) -> usize {
        self.landmarks.len() - self.landmarks.partition_point(|index| *index < blocks)
    }

    /// Returns how many of its first blocks a cache holds, with a number of lookups that is logarithmic in its length.
    pub fn cached_blocks(&self, is_cached: impl Fn(&PrefixBlockHash) -> bool) -> usize {
        let is_confirmed = |nth: usize| {
            let mut landmarks = self.landmarks[..=nth]
                .iter()
                .rev()
                .take(CONFIRMING_LANDMARKS);
            landmarks.all(|index| is_cached(&self.hashes[*index]))
        };
        let mut found = 0;
        let mut first_missing = self.landmarks.len();
        while found < first_missing {
            // Most workers lack even the first.
            let nth = if found == 0 {
                0
            } else {
                found.midpoint(first_missing)
            };
            if is_confirmed(nth) {
                found = nth + 1;
            } else {
                first_missing = nth;
            }
        }

        let start = self.landmarks[..found].last().map_or(0, |index| index + 1);
        let further = self.hashes[start..]
            .iter()
            .take_while(|hash| is_cached(hash));
        start + further.count()
    }

    fn push(&mut self, hash: PrefixBlockHash) {
        if is_landmark(&hash) {
            self.landmarks.push(self.hashes.len());
        }
        self.hashes.push(hash);
    }
}

impl FromIterator<PrefixBlockHash> for PromptBlocks {
    fn from_iter<I: IntoIterator<Item = PrefixBlockHash>>(hashes: I) -> Self {
        let mut blocks = Self::default();
        hashes.into_iter().for_each(|hash| blocks.push(hash));
        blocks
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::prefix::PrefixCacheSketch;

    fn prompt(salt: u8, blocks: usize) -> PromptBlocks {
        let tokens = vec![7; blocks * PREFIX_BLOCK_TOKENS + 3];
        PromptBlocks::new(&PrefixBlockHasher::new([salt; 16]), &tokens)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_earlier_turn_is_found_exactly_from_its_summary(salt: u8, earlier in 0..600usize, added in 0..600usize) {
            let turn = prompt(salt, earlier);
            let summary: HashSet<_> = turn.summary().collect();
            let all: HashSet<_> = turn.hashes().iter().collect();
            let next_turn = prompt(salt, earlier + added);
            prop_assert_eq!(next_turn.cached_blocks(|hash| summary.contains(hash)), earlier);
            prop_assert_eq!(next_turn.cached_blocks(|hash| all.contains(hash)), earlier);
            let other_tenant = prompt(salt.wrapping_add(1), earlier);
            prop_assert_eq!(other_tenant.cached_blocks(|hash| all.contains(hash)), 0);
        }

        #[test]
        fn hashing_in_two_parts_gives_the_same_blocks(length in 0..900usize, cut in 0..900usize) {
            let hasher = PrefixBlockHasher::new([1; 16]);
            let tokens: Vec<TokenId> = (0..length as u32).collect();
            let mut blocks = PromptBlocks::new(&hasher, &tokens[..cut.min(length)]);
            blocks.hash_rest(&hasher, &tokens);
            prop_assert_eq!(blocks, hasher.hash_blocks(&tokens, usize::MAX).into_iter().collect());
        }
    }

    #[test]
    fn one_false_positive_deep_in_a_prompt_does_not_stand_for_all_before_it() {
        let blocks = prompt(1, 2_000);
        let cached: HashSet<_> = blocks.hashes()[..100].iter().collect();
        for wrong in blocks.summary().skip(20) {
            let found = blocks.cached_blocks(|hash| cached.contains(hash) || hash == wrong);
            assert_eq!(found, 100);
        }
    }

    #[test]
    fn the_sketch_of_a_cache_of_millions_of_tokens_still_tells_prompts_apart() {
        let cached: Vec<_> = (0..40).map(|salt| prompt(salt, 5_000)).collect();
        let hashes: Vec<_> = cached.iter().flat_map(PromptBlocks::hashes).collect();
        let sketch = PrefixCacheSketch::of(hashes.into_iter());
        for salt in 0..80 {
            let found = prompt(salt, 6_000).cached_blocks(|hash| sketch.may_contain(hash));
            let expected = if salt < 40 { 4_900..5_100 } else { 0..100 };
            assert!(expected.contains(&found), "{salt}: {found}");
        }
    }
}
