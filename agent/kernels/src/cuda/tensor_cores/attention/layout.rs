//! How flash attention divides heads, rows and keys among blocks and warps.
//!
//! All of it follows from the model's shapes, because it decides the order of the sums. This file uses only
//! `std`, so that `tests/gpu/machine_code` can compile the same variants.

/// The most numbers of a key, and of a value, that fit into the registers of a warp.
pub const WARP_WIDTH: usize = 144;
pub const WARP_RANK: usize = 128;
/// Neighbouring keys that go to the same split.
pub const CHUNK: usize = 128;
/// With fewer, tiles could not be cut finely enough to fill a wave.
const FEWEST_SPLITS: usize = 8;

/// The sizes of one card's attention.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    pub heads: usize,
    pub kv_heads: usize,
    /// Numbers in a key, and in a value.
    pub width: usize,
    pub rank: usize,
    /// The slots that one item of a list stands for.
    pub run: usize,
}

#[derive(Debug, Clone, Copy)]
pub struct Layout {
    sizes: Sizes,
    /// The warps of a team, which shares 16 queries, and the teams of a block.
    warps: usize,
    teams: usize,
    tile_heads: usize,
    /// The blocks that take all heads of some rows.
    pub task_blocks: usize,
    pub chunk: usize,
    pub splits: usize,
}

impl Layout {
    pub fn new(sizes: Sizes, processors: usize) -> Self {
        let warps = sizes
            .width
            .div_ceil(WARP_WIDTH)
            .max(sizes.rank.div_ceil(WARP_RANK))
            .next_power_of_two();
        let (group, is_listed) = (sizes.heads / sizes.kv_heads, sizes.run == 1);
        // Rows with lists of their own cannot share a tile.
        let teams = if warps == 4 && (!is_listed || group > 16) {
            2
        } else {
            4 / warps
        };
        let tile_heads = group.min(16 * teams);
        let task_blocks = sizes.kv_heads * group.div_ceil(tile_heads);
        // The splits of one long row fill whole waves of blocks.
        let waves = (FEWEST_SPLITS * task_blocks).div_ceil(processors);
        Self {
            sizes,
            warps,
            teams,
            tile_heads,
            task_blocks,
            // Lists of chosen keys are short.
            chunk: if is_listed { CHUNK / 2 } else { CHUNK },
            splits: waves * processors / task_blocks,
        }
    }

    pub fn threads(&self) -> usize {
        32 * self.warps * self.teams
    }

    /// The blocks that a processor needs to be busy. With narrow heads, only one warp of each computes while
    /// decoding.
    pub fn resident(&self) -> usize {
        if self.warps == 1 { 2 } else { 1 }
    }

    pub fn constants(&self) -> [(&'static str, usize); 10] {
        [
            ("HEADS", self.sizes.heads),
            ("KV_HEADS", self.sizes.kv_heads),
            ("WIDTH", self.sizes.width),
            ("RANK", self.sizes.rank),
            ("RUN", self.sizes.run),
            ("CHUNK", self.chunk),
            ("SPLITS", self.splits),
            ("WARPS", self.warps),
            ("TILE_HEADS", self.tile_heads),
            ("TILE_ROWS", 16 * self.teams / self.tile_heads),
        ]
    }
}
