//! A prompt as numbered passages, with block hashes that cost far less than real ones.

use izar_common::prefix::{PREFIX_BLOCK_TOKENS, PromptBlocks};

const BLOCK_TOKENS: u32 = PREFIX_BLOCK_TOKENS as u32;

#[derive(Debug, Clone, Default)]
pub struct Prompt {
    passages: Vec<Passage>,
}

/// Of two passages with the same number, the longer one begins with the shorter.
#[derive(Debug, Clone, Copy)]
struct Passage {
    number: u64,
    tokens: u32,
}

impl Prompt {
    pub fn followed_by(mut self, number: u64, tokens: u32) -> Self {
        self.passages.push(Passage { number, tokens });
        self
    }

    pub fn tokens(&self) -> u32 {
        self.passages.iter().map(|passage| passage.tokens).sum()
    }

    /// Each hash depends on the block's position, and on all passages up to its end.
    pub fn blocks(&self) -> PromptBlocks {
        let mut hashes = Vec::new();
        let mut chain = 0;
        let mut start = 0;
        for passage in &self.passages {
            chain = mix(mix(chain ^ u64::from(start)) ^ passage.number);
            let end = start + passage.tokens;
            for block in start / BLOCK_TOKENS..end / BLOCK_TOKENS {
                let high = mix(chain ^ u64::from(block));
                let hash = u128::from(high) << 64 | u128::from(mix(high));
                hashes.push(hash.to_le_bytes());
            }
            start = end;
        }
        hashes.into_iter().collect()
    }
}

/// One step of SplitMix64.
fn mix(value: u64) -> u64 {
    let mut x = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
