//! The block pool of the paged KV cache, with prefix caching: tracks which sequences use which blocks. Pure.
//!
//! A block holds the keys and values of 16 positions. A full block gets a hash of its tokens and all tokens before them
//! (`izar_common::prefix`). A new sequence of the same tenant with the same prefix shares the block instead of
//! computing it again. Hashes differ between tenants, so no tenant can use another's blocks, or learn from response
//! times what another has asked.
//!
//! Unreferenced blocks stay in the prefix cache until the pool needs them; the least recently used is evicted first. If
//! only the first tokens of a block match, the new sequence gets a copy and continues in it. A block that passes from
//! one tenant to another is cleared.
//!
//! The blocks of urgent sequences are evicted last, up to a share of the cache. Otherwise a busy worker would evict
//! their common instruction between two urgent jobs.

use std::collections::{BTreeMap, HashMap};

use izar_common::chat::TokenId;
use izar_common::prefix::{self, PrefixBlockHash, PrefixBlockHasher, PrefixCacheSketch};
use izar_kernels::BLOCK_TOKENS;

use super::checkpoints::StateCheckpointCache;

const _: () = assert!(
    BLOCK_TOKENS == prefix::PREFIX_BLOCK_TOKENS,
    "names and the cache must use the same block size"
);

/// One in this many blocks may be protected from eviction for urgent sequences. Others lose little by that.
const URGENT_PROTECTED_KV_BLOCKS_DIVISOR: usize = 8;

/// The index of a block in the KV cache.
pub type KvBlockId = u32;

/// Identifies a full block in the prefix cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixCacheEntry {
    pub hash: PrefixBlockHash,
    /// The hash of the block before it.
    pub parent_hash: PrefixBlockHash,
    pub tokens: [TokenId; BLOCK_TOKENS],
}

/// The state of one block.
#[derive(Debug, Clone, Default)]
struct KvBlockState {
    /// How many sequences use the block.
    ref_count: u32,
    /// Set while the block is in the prefix cache.
    cache_entry: Option<Box<PrefixCacheEntry>>,
    /// The salt of the tenant whose data the block holds, if any.
    salt: Option<[u8; 16]>,
    /// When the block was last freed, by `lru_clock`.
    freed_at: u64,
    /// Whether the block goes to `evictable_urgent` when it is freed.
    is_urgent: bool,
}

/// All blocks of a model's KV cache: allocates them, counts their references, and finds them by hash.
#[derive(Debug)]
pub struct KvBlockPool {
    states: Vec<KvBlockState>,
    by_hash: HashMap<PrefixBlockHash, KvBlockId>,
    /// Cached blocks, by the hash of the block before them.
    by_parent_hash: HashMap<PrefixBlockHash, Vec<KvBlockId>>,
    /// Unreferenced blocks that are not in the prefix cache. They are allocated from the end.
    empty_blocks: Vec<KvBlockId>,
    /// Unreferenced blocks in the prefix cache, by the time at which they were freed.
    evictable: BTreeMap<u64, KvBlockId>,
    /// Like `evictable`, for the newest blocks of urgent sequences. They are evicted last.
    evictable_urgent: BTreeMap<u64, KvBlockId>,
    /// Counts how often a cached block has become evictable.
    lru_clock: u64,
    /// Blocks that the next step must clear.
    blocks_to_clear: Vec<KvBlockId>,
    /// Counts the additions to the prefix cache, and the evictions.
    prefix_cache_version: u64,
    /// Only for models with state outside of the KV cache.
    pub checkpoints: Option<StateCheckpointCache>,
}

impl KvBlockPool {
    pub fn new(block_count: usize) -> Self {
        let block_count = u32::try_from(block_count).expect("blocks are counted in 32 bits");
        Self {
            states: vec![KvBlockState::default(); block_count as usize],
            by_hash: HashMap::new(),
            by_parent_hash: HashMap::new(),
            empty_blocks: (0..block_count).rev().collect(),
            evictable: BTreeMap::new(),
            evictable_urgent: BTreeMap::new(),
            lru_clock: 0,
            blocks_to_clear: Vec::new(),
            prefix_cache_version: 0,
            checkpoints: None,
        }
    }
    /// The number of blocks that can still be allocated, including evictable ones.
    pub fn free_count(&self) -> usize {
        self.empty_blocks.len() + self.evictable.len() + self.evictable_urgent.len()
    }
    pub fn total_count(&self) -> usize {
        self.states.len()
    }

    pub fn is_cached(&self, hash: PrefixBlockHash) -> bool {
        self.by_hash.contains_key(&hash)
    }
    /// Finds the cached block after `parent_hash` that shares the longest prefix with `tokens`. Returns its hash and
    /// the number of matching tokens, if any match.
    pub fn find_partial_match(
        &self,
        parent_hash: PrefixBlockHash,
        tokens: &[TokenId],
    ) -> Option<(PrefixBlockHash, usize)> {
        let common_len = |cache_entry: &PrefixCacheEntry| {
            cache_entry
                .tokens
                .iter()
                .zip(tokens)
                .take_while(|(a, b)| a == b)
                .count()
        };
        let candidates = self
            .by_parent_hash
            .get(&parent_hash)?
            .iter()
            .filter_map(|block| self.states[*block as usize].cache_entry.as_ref());
        candidates
            .map(|cache_entry| (cache_entry.hash, common_len(cache_entry)))
            .filter(|(_, matching)| *matching > 0)
            .max_by_key(|(_, matching)| *matching)
    }

    /// A number that grows whenever a block is cached or evicted.
    pub fn prefix_cache_version(&self) -> u64 {
        self.prefix_cache_version
    }
    /// A sketch of the hashes of all cached blocks.
    pub fn prefix_cache_sketch(&self) -> PrefixCacheSketch {
        PrefixCacheSketch::of(self.by_hash.keys())
    }

    /// Adds a reference to the cached block with this hash, if there is one.
    pub fn acquire_cached(&mut self, hash: PrefixBlockHash) -> Option<KvBlockId> {
        let block = *self.by_hash.get(&hash)?;
        let state = &mut self.states[block as usize];
        if state.ref_count == 0 {
            self.evictable.remove(&state.freed_at);
            self.evictable_urgent.remove(&state.freed_at);
        }
        state.ref_count += 1;
        Some(block)
    }
    /// Allocates a block to write to, and evicts a cached one if it must. Returns `None` if all are in use.
    pub fn allocate(&mut self, block_hasher: &PrefixBlockHasher) -> Option<KvBlockId> {
        let block = match self.empty_blocks.pop() {
            Some(block) => block,
            None => {
                self.evictable
                    .pop_first()
                    .or_else(|| self.evictable_urgent.pop_first())?
                    .1
            }
        };
        let state = &mut self.states[block as usize];
        if let Some(cache_entry) = state.cache_entry.take() {
            self.prefix_cache_version += 1;
            self.by_hash.remove(&cache_entry.hash);
            if let Some(siblings) = self.by_parent_hash.get_mut(&cache_entry.parent_hash) {
                siblings.retain(|other| *other != block);
                if siblings.is_empty() {
                    self.by_parent_hash.remove(&cache_entry.parent_hash);
                }
            }
        }
        if state.salt.is_some_and(|salt| salt != block_hasher.salt()) {
            self.blocks_to_clear.push(block);
        }
        state.salt = Some(block_hasher.salt());
        state.ref_count = 1;
        state.is_urgent = false;
        Some(block)
    }
    /// Adds a block that has become full to the prefix cache, unless another block already has its hash.
    pub fn cache_block(&mut self, block: KvBlockId, cache_entry: PrefixCacheEntry) {
        let state = &mut self.states[block as usize];
        if state.cache_entry.is_none() && !self.by_hash.contains_key(&cache_entry.hash) {
            self.prefix_cache_version += 1;
            self.by_hash.insert(cache_entry.hash, block);
            self.by_parent_hash
                .entry(cache_entry.parent_hash)
                .or_default()
                .push(block);
            state.cache_entry = Some(Box::new(cache_entry));
        }
    }
    /// Marks the blocks of an urgent sequence, before it frees them.
    pub fn mark_urgent(&mut self, blocks: &[KvBlockId]) {
        for &block in blocks {
            self.states[block as usize].is_urgent = true;
        }
    }
    /// Drops one reference to each of a sequence's blocks. Its last block is evicted before its first, because sharing
    /// always starts at the beginning of a prompt.
    pub fn free(&mut self, blocks: &[KvBlockId]) {
        for &block in blocks.iter().rev() {
            let state = &mut self.states[block as usize];
            state.ref_count = state
                .ref_count
                .checked_sub(1)
                .expect("a block is released as often as it was taken");
            if state.ref_count > 0 {
                continue;
            }
            if state.cache_entry.is_some() {
                self.lru_clock += 1;
                state.freed_at = self.lru_clock;
                if state.is_urgent {
                    self.evictable_urgent.insert(self.lru_clock, block)
                } else {
                    self.evictable.insert(self.lru_clock, block)
                };
            } else {
                self.empty_blocks.push(block);
            }
        }
        while self.evictable_urgent.len() > self.total_count() / URGENT_PROTECTED_KV_BLOCKS_DIVISOR
        {
            let (freed_at, block) = self.evictable_urgent.pop_first().expect("it is not empty");
            self.states[block as usize].is_urgent = false;
            self.evictable.insert(freed_at, block);
        }
    }
    /// Returns the blocks that must be cleared before they are written again.
    pub fn take_blocks_to_clear(&mut self) -> Vec<KvBlockId> {
        std::mem::take(&mut self.blocks_to_clear)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn names(block_hasher: &PrefixBlockHasher, count: u32) -> Vec<PrefixBlockHash> {
        titles(block_hasher, count)
            .into_iter()
            .map(|cache_entry| cache_entry.hash)
            .collect()
    }
    fn titles(block_hasher: &PrefixBlockHasher, count: u32) -> Vec<PrefixCacheEntry> {
        let mut before = block_hasher.root();
        let mut cache_entry = |block| {
            let tokens = [block; BLOCK_TOKENS];
            let from = before;
            before = block_hasher.hash_block(from, &tokens);
            PrefixCacheEntry {
                hash: before,
                parent_hash: from,
                tokens,
            }
        };
        (0..count).map(&mut cache_entry).collect()
    }

    #[test]
    fn named_blocks_can_be_shared_even_after_their_release() {
        let mut block_pool = KvBlockPool::new(2);
        let block_hasher = PrefixBlockHasher::new([1; 16]);
        let cache_entry = titles(&block_hasher, 1).remove(0);
        let name = cache_entry.hash;
        let block = block_pool.allocate(&block_hasher).unwrap();
        assert_eq!(block_pool.acquire_cached(name), None);
        block_pool.cache_block(block, cache_entry);
        assert_eq!(block_pool.acquire_cached(name), Some(block));
        block_pool.free(&[block]);
        block_pool.free(&[block]);
        assert_eq!(
            (block_pool.free_count(), block_pool.acquire_cached(name)),
            (2, Some(block))
        );
        assert_eq!(block_pool.free_count(), 1);
    }

    #[test]
    fn unnamed_blocks_are_taken_first_then_the_longest_unused_from_the_end_of_their_sequence() {
        let mut block_pool = KvBlockPool::new(4);
        let block_hasher = PrefixBlockHasher::new([1; 16]);
        let names = names(&block_hasher, 4);
        let taken: Vec<KvBlockId> = (0..3)
            .map(|_| block_pool.allocate(&block_hasher).unwrap())
            .collect();
        taken
            .iter()
            .zip(titles(&block_hasher, 4))
            .for_each(|(block, cache_entry)| block_pool.cache_block(*block, cache_entry));
        block_pool.free(&taken[..2]);
        block_pool.free(&taken[2..]);
        assert_eq!(block_pool.allocate(&block_hasher), Some(3));
        assert_eq!(block_pool.allocate(&block_hasher), Some(taken[1]));
        assert_eq!(block_pool.allocate(&block_hasher), Some(taken[0]));
        assert_eq!(
            (
                block_pool.acquire_cached(names[0]),
                block_pool.acquire_cached(names[2])
            ),
            (None, Some(taken[2]))
        );
        let sketch = block_pool.prefix_cache_sketch();
        assert_eq!(
            (
                block_pool.prefix_cache_version(),
                [0, 1, 2].map(|i| sketch.may_contain(&names[i]))
            ),
            (5, [false, false, true])
        );
        assert_eq!(block_pool.allocate(&block_hasher), None);
    }

    #[test]
    fn a_block_with_the_same_beginning_is_found_until_it_is_reused() {
        let mut block_pool = KvBlockPool::new(2);
        let block_hasher = PrefixBlockHasher::new([1; 16]);
        for last in [5, 9] {
            let block = block_pool.allocate(&block_hasher).unwrap();
            let tokens = std::array::from_fn(|i| if i < 10 { 7 } else { last });
            let parent_hash = block_hasher.root();
            let hash = block_hasher.hash_block(block_hasher.root(), &tokens);
            block_pool.cache_block(
                block,
                PrefixCacheEntry {
                    hash,
                    parent_hash,
                    tokens,
                },
            );
            block_pool.free(&[block]);
        }
        let alike = |block_pool: &KvBlockPool, tokens: &[TokenId]| {
            block_pool
                .find_partial_match(block_hasher.root(), tokens)
                .map(|(_, n)| n)
        };
        let nine: Vec<TokenId> = [vec![7; 10], vec![9; 3], vec![1; 9]].concat();
        assert_eq!(
            (
                alike(&block_pool, &nine),
                alike(&block_pool, &[7; 3]),
                alike(&block_pool, &[1])
            ),
            (Some(13), Some(3), None)
        );
        assert_eq!(
            block_pool.find_partial_match(PrefixBlockHasher::new([2; 16]).root(), &nine),
            None,
            "another tenant"
        );
        assert!(
            block_pool.allocate(&block_hasher).is_some()
                && block_pool.allocate(&block_hasher).is_some()
        );
        assert_eq!(alike(&block_pool, &nine), None);
    }

    #[test]
    fn a_block_is_cleared_when_another_tenant_gets_it() {
        let mut block_pool = KvBlockPool::new(1);
        let a = PrefixBlockHasher::new([1; 16]);
        let b = PrefixBlockHasher::new([2; 16]);
        for (block_hasher, cleared) in [(&a, 0), (&a, 0), (&b, 1), (&b, 0), (&a, 1)] {
            let block = block_pool.allocate(block_hasher).unwrap();
            assert_eq!(block_pool.take_blocks_to_clear().len(), cleared);
            block_pool.free(&[block]);
        }
    }

    proptest! {
        #[test]
        fn blocks_are_never_lost_and_never_handed_out_twice(steps in proptest::collection::vec((0_u8..4, 0_usize..8), 0..200)) {
            let mut block_pool = KvBlockPool::new(5);
            let block_hasher = PrefixBlockHasher::new([1; 16]);
            let titles = titles(&block_hasher, 8);
            let mut held: Vec<KvBlockId> = Vec::new();
            for (act, pick) in steps {
                match act {
                    0 => held.extend(block_pool.allocate(&block_hasher)),
                    1 => held.extend(block_pool.acquire_cached(titles[pick].hash)),
                    2 if !held.is_empty() => block_pool.cache_block(held[pick % held.len()], titles[pick].clone()),
                    _ if !held.is_empty() => {
                        let block = held.swap_remove(pick % held.len());
                        block_pool.free(&[block]);
                    }
                    _ => {}
                }
                let mut used = held.clone();
                used.sort_unstable();
                used.dedup();
                prop_assert_eq!(used.len() + block_pool.free_count(), 5);
            }
        }
    }
}
