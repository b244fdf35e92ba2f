//! How FlashAttention divides heads, rows and keys among thread blocks and warps.
//!
//! The parts of a head, the stages, the chunks and the KV splits decide the order of the sums, so they follow from the
//! model's shapes and the type of GPU. The rows of a tile follow the batch.

use super::super::{BARRIER_BYTES, KernelLibrary, PRODUCER_THREADS};
use crate::cuda::attention::AttentionShape;

/// The most elements of a key, and of a value, that fit into the registers of a warp.
pub const MAX_WARP_KEY_DIM: usize = 144;
pub const MAX_WARP_VALUE_DIM: usize = 128;
/// With fewer, tiles could not be cut finely enough to fill a wave. More would take long to merge.
const MIN_KV_SPLITS: usize = 8;
const MAX_KV_SPLITS: usize = 64;
/// The lists of sparse attention are short.
const SPARSE_CHUNK_KEYS: usize = 64;
/// Fewer warps would not copy fast enough, and more would not find registers.
const BLOCK_WARPS: std::ops::RangeInclusive<usize> = 4..=8;

/// Whether the rows of a step mostly belong to different sequences, or share their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AttentionPhase {
    Decode,
    Prefill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlashAttentionTiling {
    shape: AttentionShape,
    /// The slots that one item of a block table stands for.
    block_size: usize,
    /// The parts of a key whose products are summed apart.
    parts: usize,
    /// The warps of a team, which shares 16 queries, and the teams of a thread block.
    team_warps: usize,
    teams: usize,
    tile_heads: usize,
    stage_keys: usize,
    stages: usize,
    uses_wgmma: bool,
    producer_threads: usize,
    pub chunk_keys: usize,
    pub kv_splits: usize,
    /// The thread blocks that an SM needs to be busy.
    pub blocks_per_sm: usize,
}

impl FlashAttentionTiling {
    pub fn new(
        shape: AttentionShape,
        block_size: usize,
        phase: AttentionPhase,
        library: &KernelLibrary,
    ) -> Self {
        let parts = shape
            .key_dim
            .div_ceil(MAX_WARP_KEY_DIM)
            .max(shape.value_dim.div_ceil(MAX_WARP_VALUE_DIM))
            .next_power_of_two();
        let tiles = match parts {
            1 => &library.tiles.attention.narrow,
            _ => &library.tiles.attention.wide,
        };
        let tile = match phase {
            AttentionPhase::Decode => tiles.decode,
            AttentionPhase::Prefill => tiles.prefill,
        };
        let group_size = shape.heads / shape.kv_heads;
        // With `wgmma`, the warps of a team are in different warpgroups, of which there are at most two.
        let warpgroups = parts.min(2);
        let has_whole_panels = [shape.key_dim, shape.value_offset]
            .iter()
            .all(|size| size.is_multiple_of(64))
            && [64, 128, 256].contains(&(shape.value_dim / warpgroups))
            && shape.value_dim.is_multiple_of(64 * parts);
        let uses_wgmma = tile.wgmma && has_whole_panels;
        let team_warps = if uses_wgmma { warpgroups } else { parts };
        let warps = team_warps * tile.teams.max(group_size.div_ceil(16)).next_power_of_two();
        let teams = warps.clamp(*BLOCK_WARPS.start(), *BLOCK_WARPS.end()) / team_warps;

        // The KV splits of one long row fill whole waves of thread blocks, if those are as large as they can be.
        let sm_count = library.hardware.sm_count;
        let row_blocks = shape.kv_heads * group_size.div_ceil(16 * BLOCK_WARPS.end() / parts);
        let waves = (MIN_KV_SPLITS * row_blocks).div_ceil(sm_count);
        let mut tiling = Self {
            shape,
            block_size,
            parts,
            team_warps,
            teams,
            tile_heads: group_size.min(16 * teams),
            stage_keys: tiles.stage_keys,
            stages: tile.stages,
            uses_wgmma,
            producer_threads: usize::from(tile.producer) * PRODUCER_THREADS,
            chunk_keys: if block_size == 1 {
                SPARSE_CHUNK_KEYS
            } else {
                tiles.chunk_keys
            },
            kv_splits: MAX_KV_SPLITS.min(waves * sm_count / row_blocks),
            blocks_per_sm: tile.blocks_per_sm,
        };
        while tiling.shared_bytes() > library.hardware.shared_bytes {
            tiling.stages -= 1;
        }
        tiling
    }

    pub fn threads(&self) -> usize {
        self.consumer_threads() + self.producer_threads
    }

    fn consumer_threads(&self) -> usize {
        32 * self.team_warps * self.teams
    }

    /// The thread blocks that take all heads of some rows.
    pub fn task_blocks(&self) -> usize {
        self.shape.kv_heads * (self.shape.heads / self.shape.kv_heads).div_ceil(self.tile_heads)
    }

    /// Whether the last block of a tile merges its KV splits. Wide values would take one block too long.
    pub fn merges_in_last_block(&self) -> bool {
        self.parts == 1
    }

    pub fn shared_bytes(&self) -> usize {
        self.buffer_bytes() + BARRIER_BYTES
    }

    /// The stages. For wide heads, also the scores that the warps of a team exchange, and the queries for `wgmma`.
    fn buffer_bytes(&self) -> usize {
        let stages = self.stage_keys * self.stages * 16 * self.slot_units();
        let scores = self.stage_keys * 2 * self.consumer_threads();
        let queries = usize::from(self.uses_wgmma) * 16 * self.teams * 2 * self.shape.key_dim;
        stages + if self.parts == 1 { 0 } else { scores + queries }
    }

    pub fn constants(&self) -> [(&'static str, usize); 22] {
        [
            ("HEADS", self.shape.heads),
            ("KV_HEADS", self.shape.kv_heads),
            ("KEY_DIM", self.shape.key_dim),
            ("VALUE_DIM", self.shape.value_dim),
            ("VALUE_OFFSET", self.shape.value_offset),
            ("HEAD_STRIDE", self.shape.head_stride),
            ("UNITS", self.slot_units()),
            ("BLOCK_SIZE", self.block_size),
            ("CHUNK", self.chunk_keys),
            ("SPLITS", self.kv_splits),
            ("PARTS", self.parts),
            ("TEAM_WARPS", self.team_warps),
            ("TEAMS", self.teams),
            ("TILE_HEADS", self.tile_heads),
            ("TILE_ROWS", 16 * self.teams / self.tile_heads),
            ("STAGE_KEYS", self.stage_keys),
            ("STAGES", self.stages),
            ("MERGES_SPLITS", self.merges_in_last_block().into()),
            ("WGMMA", self.uses_wgmma.into()),
            ("PRODUCERS", self.producer_threads),
            ("BARRIERS_AT", self.buffer_bytes()),
            (
                "RESIDENT_BLOCKS",
                self.blocks_per_sm
                    .min(*BLOCK_WARPS.end() * 32 / self.consumer_threads()),
            ),
        ]
    }

    /// The units of 16 bytes that a key and its value take in shared memory, with the padding that a team reads.
    fn slot_units(&self) -> usize {
        let padded = |dim: usize| dim.next_multiple_of(16 * self.parts);
        let end =
            padded(self.shape.key_dim).max(self.shape.value_offset + padded(self.shape.value_dim));
        end.next_multiple_of(64) / 8
    }
}
