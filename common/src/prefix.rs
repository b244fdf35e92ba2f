//! Block hashes for prefix caching, and a compact summary of the blocks that a worker has cached. Pure functions.
//!
//! A worker's KV cache consists of blocks of [`PREFIX_BLOCK_TOKENS`] tokens. The hash of a full block covers its tokens
//! and the previous block's hash, keyed by the tenant's salt. A controller that places a prompt knows both, so it
//! computes the same hashes as the worker; nobody else can compute or interpret them. The hashes reveal no tokens, and
//! a [`PrefixCacheSketch`] contains even less: neither shows any text, or whether two tenants sent the same prompt.

mod prompt;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::chat::TokenId;
use crate::seal;
pub use prompt::{PromptBlocks, TOKENS_PER_LANDMARK, is_landmark};

/// Tokens in a block.
pub const PREFIX_BLOCK_TOKENS: usize = 16;

/// Identifies the content of a block and everything before it.
pub type PrefixBlockHash = [u8; 16];

/// Hashes KV-cache blocks for one tenant.
#[derive(Debug, Clone)]
pub struct PrefixBlockHasher {
    salt: [u8; 16],
    key: seal::KeyedHasher,
    /// The parent hash of a sequence's first block.
    root: PrefixBlockHash,
}

impl PrefixBlockHasher {
    pub fn new(salt: [u8; 16]) -> Self {
        let key = seal::KeyedHasher::new(&salt);
        Self {
            salt,
            root: key.hash(b"root"),
            key,
        }
    }
    pub fn salt(&self) -> [u8; 16] {
        self.salt
    }
    /// The parent hash of a sequence's first block.
    pub fn root(&self) -> PrefixBlockHash {
        self.root
    }
    /// Hashes the block of these 16 tokens that follows the block with the hash `parent`.
    pub fn hash_block(&self, parent: PrefixBlockHash, tokens: &[TokenId]) -> PrefixBlockHash {
        assert_eq!(tokens.len(), PREFIX_BLOCK_TOKENS, "full blocks have names");
        let mut text =
            [0; size_of::<PrefixBlockHash>() + PREFIX_BLOCK_TOKENS * size_of::<TokenId>()];
        text[..parent.len()].copy_from_slice(&parent);
        let slots = text[parent.len()..]
            .as_chunks_mut::<{ size_of::<TokenId>() }>()
            .0
            .iter_mut();
        slots
            .zip(tokens)
            .for_each(|(slot, token)| slot.copy_from_slice(&token.to_le_bytes()));
        self.key.hash(&text)
    }
    /// Hashes the full blocks at the start of `tokens`, at most `max_blocks` of them.
    pub fn hash_blocks(&self, tokens: &[TokenId], max_blocks: usize) -> Vec<PrefixBlockHash> {
        let mut parent = self.root;
        let blocks = tokens
            .as_chunks::<PREFIX_BLOCK_TOKENS>()
            .0
            .iter()
            .take(max_blocks);
        blocks
            .map(|tokens| {
                parent = self.hash_block(parent, tokens);
                parent
            })
            .collect()
    }
}

/// The largest sketch in bytes, which bounds what an agent sends each second. It holds all blocks of half a million
/// tokens, or the landmarks of eight million. With sixteen million, one query in forty is a false positive.
pub const MAX_PREFIX_SKETCH_BYTES: usize = 64 << 10;

/// The shortest time between two sketches of a cache. Under load the cache changes with every step; for this long,
/// controllers rely on their own memory of what they sent where.
pub const MIN_PREFIX_SKETCH_INTERVAL: Duration = Duration::from_secs(1);

/// The least room for each block while the sketch is below its limit; its size is the next power of two.
const MIN_SKETCH_BYTES_PER_BLOCK: usize = 2;

/// Bits that each block hash sets. It is part of the format.
const BLOOM_HASH_COUNT: usize = 4;

/// An approximate set of the blocks that a worker has cached (a Bloom filter; Bloom 1970). Its
/// blocks are always found. Others are found wrongly in at most 0.25 % of cases, which can cost a better placement,
/// never a correct answer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<u8>", into = "Vec<u8>")]
pub struct PrefixCacheSketch {
    /// The number of bytes is a power of two, or 0 if nothing is cached.
    bits: Vec<u8>,
}

/// The bytes have a size that no sketch has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a sketch of {0} bytes: a power of two up to {MAX_PREFIX_SKETCH_BYTES}, or none")]
pub struct PrefixSketchSizeError(usize);

impl PrefixCacheSketch {
    /// Creates a sketch of these block hashes, or of their landmarks if they are too many.
    pub fn of<'a>(hashes: impl ExactSizeIterator<Item = &'a PrefixBlockHash>) -> Self {
        let all_fit = hashes.len() * MIN_SKETCH_BYTES_PER_BLOCK <= MAX_PREFIX_SKETCH_BYTES;
        let kept: Vec<_> = hashes.filter(|hash| all_fit || is_landmark(hash)).collect();
        if kept.is_empty() {
            return Self::default();
        }
        Self::with_size(kept.len() * MIN_SKETCH_BYTES_PER_BLOCK, kept)
    }
    /// Creates a sketch of at least `bytes`, as far as the limit allows.
    pub fn with_size<'a>(
        bytes: usize,
        hashes: impl IntoIterator<Item = &'a PrefixBlockHash>,
    ) -> Self {
        let bytes = bytes.next_power_of_two().min(MAX_PREFIX_SKETCH_BYTES);
        let mut sketch = Self {
            bits: vec![0; bytes],
        };
        for hash in hashes {
            for (byte, bit) in sketch.bit_positions(hash) {
                sketch.bits[byte] |= bit;
            }
        }
        sketch
    }
    /// Whether a block is cached; false positives are possible, see above.
    pub fn may_contain(&self, hash: &PrefixBlockHash) -> bool {
        !self.bits.is_empty()
            && self
                .bit_positions(hash)
                .all(|(byte, bit)| self.bits[byte] & bit != 0)
    }
    /// The size in bytes.
    pub fn byte_len(&self) -> usize {
        self.bits.len()
    }
    /// The four parts of a block hash serve as bit positions, so it need not be hashed again.
    fn bit_positions(&self, hash: &PrefixBlockHash) -> impl Iterator<Item = (usize, u8)> + use<> {
        let hash = *hash;
        let mask = 8 * self.bits.len() - 1;
        (0..BLOOM_HASH_COUNT).map(move |i| {
            let part = u32::from_le_bytes(
                *hash[4 * i..]
                    .first_chunk()
                    .expect("a block hash has four parts"),
            );
            let position = part as usize & mask;
            (position / 8, 1 << (position % 8))
        })
    }
}

impl TryFrom<Vec<u8>> for PrefixCacheSketch {
    type Error = PrefixSketchSizeError;
    fn try_from(bits: Vec<u8>) -> Result<Self, PrefixSketchSizeError> {
        let is_valid = bits.is_empty()
            || bits.len().is_power_of_two() && bits.len() <= MAX_PREFIX_SKETCH_BYTES;
        if is_valid {
            Ok(Self { bits })
        } else {
            Err(PrefixSketchSizeError(bits.len()))
        }
    }
}

impl From<PrefixCacheSketch> for Vec<u8> {
    fn from(sketch: PrefixCacheSketch) -> Self {
        sketch.bits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(salt: u8, prompt: u32, blocks: u32) -> Vec<PrefixBlockHash> {
        let tokens: Vec<TokenId> = (0..blocks)
            .flat_map(|block| [prompt * 1_000_000 + block; PREFIX_BLOCK_TOKENS])
            .collect();
        PrefixBlockHasher::new([salt; 16]).hash_blocks(&tokens, usize::MAX)
    }

    #[test]
    fn a_name_depends_on_its_tokens_the_preceding_ones_and_the_tenant() {
        let a = PrefixBlockHasher::new([1; 16]);
        let b = PrefixBlockHasher::new([2; 16]);
        let name = a.hash_block(a.root(), &[7; PREFIX_BLOCK_TOKENS]);
        assert_eq!(name, a.hash_block(a.root(), &[7; PREFIX_BLOCK_TOKENS]));
        assert_ne!(name, b.hash_block(b.root(), &[7; PREFIX_BLOCK_TOKENS]));
        assert_ne!(name, a.hash_block(name, &[7; PREFIX_BLOCK_TOKENS]));
        let mut other = [7; PREFIX_BLOCK_TOKENS];
        other[15] = 8;
        assert_ne!(name, a.hash_block(a.root(), &other));
    }

    #[test]
    fn only_full_blocks_have_names_and_each_includes_the_preceding_ones() {
        let block_hasher = PrefixBlockHasher::new([1; 16]);
        let tokens: Vec<TokenId> = (0..50).collect();
        let all = block_hasher.hash_blocks(&tokens, 9);
        assert_eq!(all.len(), 3);
        assert_eq!(
            (
                block_hasher.hash_blocks(&tokens, 2),
                block_hasher.hash_blocks(&tokens[..15], 9)
            ),
            (all[..2].to_vec(), vec![])
        );
        assert_eq!(all[1], block_hasher.hash_block(all[0], &tokens[16..32]));
    }

    #[test]
    fn cached_blocks_are_matched_from_the_beginning() {
        let held = names(1, 1, 100);
        let other = names(2, 1, 100);
        let sketch = PrefixCacheSketch::of(held[..60].iter());
        let cached = |hashes: &[PrefixBlockHash]| {
            PromptBlocks::from_iter(hashes.iter().copied())
                .cached_blocks(|hash| sketch.may_contain(hash))
        };
        assert_eq!((cached(&held[..60]), cached(&held[..7])), (60, 7));
        assert!((60..=62).contains(&cached(&held)), "{}", cached(&held));
        assert!(cached(&other) <= 2, "another tenant has other names");

        let empty = PrefixCacheSketch::of([].iter());
        assert_eq!(empty, PrefixCacheSketch::default());
        assert!(!empty.may_contain(&held[0]));
    }

    #[test]
    fn false_positives_are_as_rare_as_documented_and_the_size_is_bounded() {
        let wrong = |blocks: u32| {
            let sketch = PrefixCacheSketch::of(names(1, 1, blocks).iter());
            let others = names(1, 2, 20_000);
            (
                sketch.byte_len(),
                others
                    .iter()
                    .filter(|name| sketch.may_contain(name))
                    .count() as f64
                    / others.len() as f64,
            )
        };
        for (blocks, bytes, range) in [
            (1024, 2048, 0.001..0.004),
            (1025, 4096, 0.0..0.001),
            (32_768, MAX_PREFIX_SKETCH_BYTES, 0.001..0.004),
            (100_000, MAX_PREFIX_SKETCH_BYTES / 4, 0.0..0.004),
        ] {
            let (size, rate) = wrong(blocks);
            assert!(
                size == bytes && range.contains(&rate),
                "{blocks} blocks: {size} bytes, {rate}"
            );
        }
    }

    #[test]
    fn a_sketch_with_a_wrong_size_is_refused() {
        let sketch = PrefixCacheSketch::of(names(1, 1, 5).iter());
        let bytes = Vec::from(sketch.clone());
        assert_eq!(
            (bytes.len(), PrefixCacheSketch::try_from(bytes)),
            (16, Ok(sketch))
        );
        assert_eq!(
            PrefixCacheSketch::try_from(Vec::new()),
            Ok(PrefixCacheSketch::default())
        );
        for size in [3, 12, 2 * MAX_PREFIX_SKETCH_BYTES] {
            assert_eq!(
                PrefixCacheSketch::try_from(vec![0; size]),
                Err(PrefixSketchSizeError(size))
            );
        }
        assert!(
            serde_json::from_str::<PrefixCacheSketch>("[1,2,3]")
                .unwrap_err()
                .to_string()
                .contains("3 bytes")
        );
    }
}
