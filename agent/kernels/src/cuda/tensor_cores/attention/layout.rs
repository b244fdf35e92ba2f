//! How FlashAttention divides heads, rows and keys among thread blocks and warps.
//!
//! All of it follows from the model's shapes, because it decides the order of the sums. This file uses only
//! `std`, so that `tests/gpu/machine_code` can compile the same variants.

/// The most elements of a key, and of a value, that fit into the registers of a warp.
pub const MAX_WARP_KEY_DIM: usize = 144;
pub const MAX_WARP_VALUE_DIM: usize = 128;
/// The consecutive keys that go to the same KV split. `attention.cu` gets it as a macro of this name.
pub const KV_SPLIT_CHUNK_KEYS: usize = 128;
/// With fewer, tiles could not be cut finely enough to fill a wave.
const MIN_KV_SPLITS: usize = 8;

/// The sizes of one GPU's attention.
#[derive(Debug, Clone, Copy)]
pub struct FlashAttentionShape {
    pub heads: usize,
    pub kv_heads: usize,
    /// The elements of a key, and of a value: `WIDTH` and `RANK` in `attention.cu`.
    pub key_dim: usize,
    pub value_dim: usize,
    /// The slots that one item of a block table stands for: `RUN` in `attention.cu`.
    pub kv_block_size: usize,
}

#[derive(Debug, Clone, Copy)]
pub struct FlashAttentionTiling {
    shape: FlashAttentionShape,
    /// The warps of a team, which shares 16 queries, and the teams of a thread block.
    team_warps: usize,
    teams: usize,
    tile_heads: usize,
    /// The thread blocks that take all heads of some rows.
    pub task_blocks: usize,
    pub chunk_keys: usize,
    pub kv_splits: usize,
}

impl FlashAttentionTiling {
    pub fn new(shape: FlashAttentionShape, sm_count: usize) -> Self {
        let team_warps = shape
            .key_dim
            .div_ceil(MAX_WARP_KEY_DIM)
            .max(shape.value_dim.div_ceil(MAX_WARP_VALUE_DIM))
            .next_power_of_two();
        let group_size = shape.heads / shape.kv_heads;
        let is_sparse = shape.kv_block_size == 1;
        // In sparse attention each row has its own list of keys, so rows cannot share a tile.
        let teams = if team_warps == 4 && (!is_sparse || group_size > 16) {
            2
        } else {
            4 / team_warps
        };
        let tile_heads = group_size.min(16 * teams);
        let task_blocks = shape.kv_heads * group_size.div_ceil(tile_heads);
        // The KV splits of one long row fill whole waves of thread blocks.
        let waves = (MIN_KV_SPLITS * task_blocks).div_ceil(sm_count);
        Self {
            shape,
            team_warps,
            teams,
            tile_heads,
            task_blocks,
            // The lists of sparse attention are short.
            chunk_keys: if is_sparse {
                KV_SPLIT_CHUNK_KEYS / 2
            } else {
                KV_SPLIT_CHUNK_KEYS
            },
            kv_splits: waves * sm_count / task_blocks,
        }
    }

    pub fn threads(&self) -> usize {
        32 * self.team_warps * self.teams
    }

    /// The thread blocks that an SM needs to be busy. With narrow heads, only one warp of each computes during decode.
    pub fn blocks_per_sm(&self) -> usize {
        if self.team_warps == 1 { 2 } else { 1 }
    }

    pub fn constants(&self) -> [(&'static str, usize); 10] {
        [
            ("HEADS", self.shape.heads),
            ("KV_HEADS", self.shape.kv_heads),
            ("WIDTH", self.shape.key_dim),
            ("RANK", self.shape.value_dim),
            ("RUN", self.shape.kv_block_size),
            ("CHUNK", self.chunk_keys),
            ("SPLITS", self.kv_splits),
            ("WARPS", self.team_warps),
            ("TILE_HEADS", self.tile_heads),
            ("TILE_ROWS", 16 * self.teams / self.tile_heads),
        ]
    }
}
