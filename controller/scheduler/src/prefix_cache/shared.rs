//! Finds the prefixes that many conversations share, and decides when another worker should compute one. Pure.
//!
//! Otherwise all conversations behind an application's instructions would go to the first worker that has them, and
//! overflow its cache while others stay empty. But a long document with a few short questions should stay where it
//! is. So, as in the ski rental problem, a prefix is copied once the tokens behind it make up for that.

use std::collections::HashMap;

use izar_common::prefix::{PrefixBlockHash, PromptBlocks, TOKENS_PER_LANDMARK};

/// Each token behind a prefix pays for this many of it. It is more than one because answers and later turns follow,
/// and because a controller sees only its own requests.
const AMORTIZED_PER_TOKEN: u64 = 4;

/// The number of prefixes in each of two generations.
const MAX_TRACKED_PREFIXES: usize = 4_096;

/// By a prefix's last block, the new tokens of the prompts that have found exactly that prefix in a cache.
#[derive(Debug, Default)]
pub struct SharedPrefixes {
    recent: HashMap<PrefixBlockHash, u64>,
    older: HashMap<PrefixBlockHash, u64>,
}

impl SharedPrefixes {
    /// Records that the first `cached_blocks` of a prompt were the most that any worker had.
    pub fn record(&mut self, prompt: &PromptBlocks, cached_blocks: usize) {
        // A conversation must not count. Its turns find the same prefix only until a landmark follows, and one turn
        // may be edited. So tokens are counted by their landmarks, and from the second prompt on.
        let new_tokens = (prompt.landmarks_after(cached_blocks) * TOKENS_PER_LANDMARK) as u64;
        if cached_blocks == 0 || new_tokens == 0 {
            return;
        }
        let last = prompt.hashes()[cached_blocks - 1];
        let total = (self.tokens_behind(&last)).map_or(0, |earlier| earlier + new_tokens);
        if self.recent.len() >= MAX_TRACKED_PREFIXES {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(last, total);
    }

    /// How many tokens of a prefix that `holders` workers have one more may compute for free.
    pub fn amortized_tokens(&self, prefix: &[PrefixBlockHash], holders: usize) -> u64 {
        let tokens = prefix.last().and_then(|last| self.tokens_behind(last));
        tokens.unwrap_or(0) * AMORTIZED_PER_TOKEN / holders.max(1) as u64
    }

    fn tokens_behind(&self, last: &PrefixBlockHash) -> Option<u64> {
        self.recent.get(last).or(self.older.get(last)).copied()
    }
}
