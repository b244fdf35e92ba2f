//! An engine's prefix cache. As in vLLM, the least recently used blocks go first, and of one prompt the last ones.
//!
//! A block's hash covers all before it, so the blocks that a prompt was the last to use are one range of it. The cache
//! keeps those ranges, which is far cheaper than an entry for each block.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use izar_common::prefix::{
    MAX_PREFIX_SKETCH_BYTES, PrefixBlockHash, PrefixCacheSketch, PromptBlocks,
};

#[derive(Default)]
pub struct PrefixCache {
    /// The least recently used first. None is empty, and no two have a block in common.
    segments: VecDeque<Segment>,
    blocks: usize,
    version: u64,
}

struct Segment {
    prompt: Rc<PromptBlocks>,
    range: Range<usize>,
}

impl PrefixCache {
    /// How many of a prompt's first blocks it holds.
    pub fn cached_blocks(&self, prompt: &PromptBlocks) -> usize {
        let ends = (self.segments.iter()).filter_map(|one| one.end_of_match(prompt.hashes()));
        ends.max().unwrap_or(0)
    }

    /// Adds the first `blocks` blocks of a prompt, or marks them as used.
    pub fn store(&mut self, prompt: &Rc<PromptBlocks>, blocks: usize) {
        if blocks == 0 {
            return;
        }
        let hashes = &prompt.hashes()[..blocks];
        let mut new_blocks = blocks;
        self.segments.retain_mut(|segment| {
            if let Some(end) = segment.end_of_match(hashes) {
                new_blocks -= end - segment.range.start;
                segment.range.start = end;
            }
            !segment.range.is_empty()
        });
        self.segments.push_back(Segment {
            prompt: prompt.clone(),
            range: 0..blocks,
        });
        self.blocks += new_blocks;
        self.version += u64::from(new_blocks > 0);
    }

    pub fn evict_down_to(&mut self, max_blocks: usize) {
        while self.blocks > max_blocks {
            let oldest = &mut self.segments[0].range;
            let evicted = oldest.len().min(self.blocks - max_blocks);
            oldest.end -= evicted;
            if oldest.start == oldest.end {
                self.segments.pop_front();
            }
            self.blocks -= evicted;
            self.version += 1;
        }
    }

    /// Grows whenever it gains or loses blocks.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn sketch(&self) -> PrefixCacheSketch {
        // With less than two bytes for each block, the sketch would drop all but the landmarks itself, more slowly.
        let hashes: Vec<_> = if 2 * self.blocks > MAX_PREFIX_SKETCH_BYTES {
            self.segments.iter().flat_map(Segment::landmarks).collect()
        } else {
            self.segments.iter().flat_map(Segment::hashes).collect()
        };
        PrefixCacheSketch::of(hashes.into_iter())
    }
}

impl Segment {
    /// The end of the blocks that it has in common with a prompt, if there are any.
    fn end_of_match(&self, prompt: &[PrefixBlockHash]) -> Option<usize> {
        let others = prompt.get(self.range.start..)?;
        let pairs = self.hashes().iter().zip(others);
        let matches = pairs.take_while(|(own, other)| own == other).count();
        (matches > 0).then_some(self.range.start + matches)
    }

    fn hashes(&self) -> &[PrefixBlockHash] {
        &self.prompt.hashes()[self.range.clone()]
    }

    fn landmarks(&self) -> impl Iterator<Item = &PrefixBlockHash> {
        let before = |block| self.prompt.landmarks_after(0) - self.prompt.landmarks_after(block);
        let up_to_end = self.prompt.summary().take(before(self.range.end));
        up_to_end.skip(before(self.range.start))
    }
}
