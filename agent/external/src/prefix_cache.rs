//! Estimates what an external engine has in its prefix cache, from the prompts that it was sent. Pure.
//!
//! Engines evict what they have used least recently. So a block is taken to be cached until as many new tokens have
//! followed it as the cache holds. That size comes from the engine's metrics, and is corrected by the cached tokens
//! that it reports. Only salted hashes are kept, never tokens.

use std::collections::HashMap;

use izar_common::prefix::{PREFIX_BLOCK_TOKENS, PrefixBlockHash, PrefixCacheSketch, PromptBlocks};

/// About 3 MB, and enough for ten million tokens of long prompts, or a million of short ones.
const MAX_REMEMBERED_BLOCKS: usize = 65_536;

/// A shorter hit or miss says nothing, because some engines cache in blocks of several hundred tokens.
const MIN_CONCLUSIVE_TOKENS: u32 = 1_024;

#[derive(Debug, Default)]
pub struct PrefixCacheEstimate {
    /// The value of `computed_tokens` at each block's last use. Blocks stay after their presumed eviction, to notice
    /// that the cache is larger.
    last_used: HashMap<PrefixBlockHash, u64>,
    /// The tokens that have entered the cache so far.
    computed_tokens: u64,
    /// Without a size, all remembered blocks count as cached.
    capacity_tokens: Option<u64>,
    has_changed: bool,
}

/// The oldest part of a prompt that the engine has seen before.
#[derive(Debug, Clone, Copy)]
pub struct ReusedTokens {
    start: u32,
    end: u32,
    /// The tokens that have entered the cache since their last use.
    age_tokens: u64,
}

impl PrefixCacheEstimate {
    /// Takes the size from the engine's metrics, unless one is known.
    pub fn suggest_capacity(&mut self, tokens: u64) {
        self.capacity_tokens.get_or_insert(tokens);
    }

    /// Records a prompt that the engine gets. Pass the result to [`PrefixCacheEstimate::correct`].
    pub fn record(&mut self, prompt: &PromptBlocks) -> Option<ReusedTokens> {
        let reused = self.reused_tokens(prompt);
        let cached_blocks = prompt.cached_blocks(|hash| self.is_cached(hash));
        let new_blocks = prompt.hashes().len() - cached_blocks;
        self.computed_tokens += (new_blocks * PREFIX_BLOCK_TOKENS) as u64;
        self.has_changed |= new_blocks > 0;
        for hash in prompt.summary() {
            self.last_used.insert(*hash, self.computed_tokens);
        }
        if self.last_used.len() > MAX_REMEMBERED_BLOCKS {
            self.forget_oldest_quarter();
        }
        reused
    }

    /// Adjusts the size by the tokens that the engine has really found. It grows at once and shrinks slowly, because a
    /// miss has other causes too, and a size that is too small loses more hits than one that is too large.
    pub fn correct(&mut self, reused: ReusedTokens, cached_tokens: u32) {
        let capacity = self.capacity_tokens.unwrap_or(self.computed_tokens);
        let age = reused.age_tokens;
        if cached_tokens > reused.start.midpoint(reused.end) && age > capacity {
            self.capacity_tokens = Some(age + age / 4);
        } else if cached_tokens <= reused.start + MIN_CONCLUSIVE_TOKENS / 2 && age < capacity {
            self.capacity_tokens = Some(capacity - (capacity - age) / 4);
        }
    }

    /// Whether there are new blocks since the last sketch.
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    pub fn take_sketch(&mut self) -> PrefixCacheSketch {
        self.has_changed = false;
        let cached = (self.last_used.iter()).filter(|(_, used)| self.is_recent(**used));
        PrefixCacheSketch::of(Vec::from_iter(cached.map(|(hash, _)| hash)).into_iter())
    }

    fn is_cached(&self, hash: &PrefixBlockHash) -> bool {
        (self.last_used.get(hash)).is_some_and(|used| self.is_recent(*used))
    }

    fn is_recent(&self, used: u64) -> bool {
        (self.capacity_tokens).is_none_or(|capacity| self.computed_tokens - used <= capacity)
    }

    fn reused_tokens(&self, prompt: &PromptBlocks) -> Option<ReusedTokens> {
        let known_blocks = prompt.cached_blocks(|hash| self.last_used.contains_key(hash));
        let used = self.last_used[prompt.hashes()[..known_blocks].last()?];
        let newer_blocks = prompt.cached_blocks(|hash| self.last_used.get(hash) > Some(&used));
        let start = (newer_blocks * PREFIX_BLOCK_TOKENS) as u32;
        let end = (known_blocks * PREFIX_BLOCK_TOKENS) as u32;
        (end >= start + MIN_CONCLUSIVE_TOKENS).then_some(ReusedTokens {
            start,
            end,
            age_tokens: self.computed_tokens - used,
        })
    }

    fn forget_oldest_quarter(&mut self) {
        let mut uses: Vec<u64> = self.last_used.values().copied().collect();
        let (_, cutoff, _) = uses.select_nth_unstable(self.last_used.len() / 4);
        self.last_used.retain(|_, used| *used > *cutoff);
    }
}

#[cfg(test)]
mod tests {
    use izar_common::prefix::PrefixBlockHasher;

    use super::*;

    const PROMPT_TOKENS: u32 = 4_096;

    fn prompt(number: u32, tokens: u32) -> PromptBlocks {
        let hasher = PrefixBlockHasher::new([1; 16]);
        PromptBlocks::new(&hasher, &vec![number; tokens as usize])
    }

    /// Which of the first `count` prompts the sketch has.
    fn sketched(cache: &mut PrefixCacheEstimate, count: u32) -> Vec<u32> {
        let sketch = cache.take_sketch();
        let is_found = |number: &u32| {
            let blocks = prompt(*number, PROMPT_TOKENS);
            blocks.cached_blocks(|hash| sketch.may_contain(hash)) == blocks.hashes().len()
        };
        (0..count).filter(is_found).collect()
    }

    #[test]
    fn the_least_recently_used_prompts_leave_a_cache_of_known_size() {
        let mut cache = PrefixCacheEstimate::default();
        cache.suggest_capacity(2 * u64::from(PROMPT_TOKENS));
        for number in [0, 1, 2, 0, 3, 4] {
            cache.record(&prompt(number, PROMPT_TOKENS));
        }
        assert!(cache.has_changed());
        assert_eq!(sketched(&mut cache, 5), [0, 2, 3, 4]);
        cache.record(&prompt(4, PROMPT_TOKENS));
        assert!(!cache.has_changed());
    }

    #[test]
    fn the_size_is_learned_from_hits_and_misses() {
        // The engine holds 20 prompts, and those of 5 to 44 prompts ago return.
        for suggested in [None, Some(10_000), Some(10_000_000)] {
            let mut cache = PrefixCacheEstimate::default();
            if let Some(tokens) = suggested {
                cache.suggest_capacity(tokens);
            }
            let real_capacity = 20 * u64::from(PROMPT_TOKENS);
            for number in 0..300u32 {
                cache.record(&prompt(number, PROMPT_TOKENS));
                let earlier = number.saturating_sub(5 + number * 7 % 40);
                if let Some(reused) = cache.record(&prompt(earlier, PROMPT_TOKENS)) {
                    let is_hit = reused.age_tokens <= real_capacity;
                    cache.correct(reused, if is_hit { PROMPT_TOKENS } else { 0 });
                }
            }
            let learned = cache.capacity_tokens.unwrap();
            let expected = real_capacity * 9 / 10..real_capacity * 3 / 2;
            assert!(expected.contains(&learned), "{suggested:?}: {learned}");
        }
    }

    #[test]
    fn a_hit_on_shared_instructions_alone_is_a_miss_of_the_conversation() {
        let hasher = PrefixBlockHasher::new([1; 16]);
        let chat = |number| PromptBlocks::new(&hasher, &[[0; 8_192], [number; 8_192]].concat());
        let mut cache = PrefixCacheEstimate::default();
        for number in 1..=3 {
            cache.record(&chat(number));
        }
        let reused = cache.record(&chat(1)).unwrap();
        cache.correct(reused, 16_383);
        assert_eq!(cache.capacity_tokens, None);
        cache.correct(reused, 8_192);
        assert!(cache.capacity_tokens.unwrap() < cache.computed_tokens);
    }

    #[test]
    fn the_memory_is_bounded_and_keeps_the_newest_prompts() {
        let mut cache = PrefixCacheEstimate::default();
        for number in 0..MAX_REMEMBERED_BLOCKS as u32 + 10 {
            cache.record(&prompt(number, 16));
            assert!(cache.last_used.len() <= MAX_REMEMBERED_BLOCKS);
        }
        let is_cached = |number| cache.is_cached(&prompt(number, 16).hashes()[0]);
        assert!(!is_cached(0) && is_cached(MAX_REMEMBERED_BLOCKS as u32));
    }
}
