//! The contents of `source/tiles.toml`.
//!
//! Only the keys that say so change the bits of results. A change to one of those needs a new
//! [`crate::GPU_KERNELS_VERSION`].

use serde::Deserialize;
use toml::{Table, Value};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TilesFile {
    pub hopper: Tiles,
    pub ampere: Tiles,
}

impl TilesFile {
    /// Reads `base`, with the keys of `changes` in place of its own.
    pub fn parse(base: &str, changes: &str) -> Result<Self, toml::de::Error> {
        let mut table = toml::from_str(base)?;
        merge(&mut table, toml::from_str(changes)?);
        table.try_into()
    }
}

fn merge(base: &mut Table, changes: Table) {
    for (key, change) in changes {
        match (base.get_mut(&key), change) {
            (Some(Value::Table(base)), Value::Table(changes)) => merge(base, changes),
            (_, change) => drop(base.insert(key, change)),
        }
    }
}

/// The tiles for one generation of GPUs.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tiles {
    /// Whether kernels start before the previous one has ended.
    pub dependent_launch: bool,
    pub matmul: MatmulTilesByWidth,
    pub attention: AttentionTilesByWidth,
}

/// For weights of 32, 16, 8 and 4 bits.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MatmulTilesByWidth {
    pub f32: MatmulTiles,
    pub halves: MatmulTiles,
    pub bytes: MatmulTiles,
    pub nibbles: MatmulTiles,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MatmulTiles {
    /// K splits begin at multiples of this many inputs. It changes the bits.
    pub split_inputs: usize,
    /// The thread blocks that each SM should get for a single token. It changes the bits.
    pub blocks_per_sm: usize,
    /// By their rows. The others must give the bits of the first.
    pub tiles: Vec<MatmulTile>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MatmulTile {
    pub rows: usize,
    /// 4 or 8.
    pub warps: usize,
    /// The inputs in a stage of the pipeline. They divide `split_inputs`.
    pub stage_inputs: usize,
    /// A GPU with less shared memory takes as many as fit.
    pub stages: usize,
    /// The compiler leaves registers for this many blocks on an SM.
    pub resident_blocks: usize,
    /// The further cache lines of each row of weights that a block asks for at its start.
    #[serde(default)]
    pub prefetch_lines: usize,
    #[serde(default)]
    pub wgmma: bool,
    /// Whether four more warps do all copies, with the TMA.
    #[serde(default)]
    pub producer: bool,
    /// Whether the blocks of a column's K splits form a cluster, and add them through shared memory.
    #[serde(default)]
    pub cluster: bool,
    /// With this, a block is persistent: it takes tile after tile. Its epilogue takes this many rows at a time, in a buffer
    /// of its own, while the producer already loads the next tile.
    pub epilogue_rows: Option<usize>,
}

/// For heads that fit into the registers of one warp, and for wider ones, such as those of latent attention.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttentionTilesByWidth {
    pub narrow: AttentionTiles,
    pub wide: AttentionTiles,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttentionTiles {
    /// The keys in a stage of the pipeline, and in a step of the softmax. It changes the bits.
    pub stage_keys: usize,
    /// The consecutive keys that go to the same KV split. It changes the bits.
    pub chunk_keys: usize,
    pub decode: AttentionTile,
    pub prefill: AttentionTile,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttentionTile {
    /// A team of warps has 16 queries. A block gets more teams if it would have fewer than four warps.
    pub teams: usize,
    /// A GPU with less shared memory takes as many as fit.
    pub stages: usize,
    /// The thread blocks that an SM needs to be busy.
    pub blocks_per_sm: usize,
    /// Applies to heads of 64, 128 and 256, and to latent attention. The last two need four `teams`.
    #[serde(default)]
    pub wgmma: bool,
    /// Whether four more warps do all copies.
    #[serde(default)]
    pub producer: bool,
}
