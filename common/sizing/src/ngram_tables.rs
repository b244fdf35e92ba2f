//! The host memory of V4.1's n-gram tables. A replica holds them once, in their stored format, on any device.

use izar_formats::model::config::EngramConfig;

use super::ModelFootprint;
use super::weights::CheckpointWeightBits;

/// In an FP8 checkpoint, this many numbers of a row share a scale of one byte.
const SCALE_GROUP_SIZE: u64 = 32;

impl ModelFootprint {
    /// The host memory of the n-gram tables; 0 without any. A replica that lacks it reads them from disk.
    pub fn ngram_table_bytes(&self) -> u64 {
        self.ngram_table_bytes
    }
}

pub fn stored_bytes(engram: &EngramConfig, formats: &CheckpointWeightBits<'_>) -> u64 {
    let sizes = engram.table_sizes().into_iter().map(|rows| rows as u64);
    let head_dim = engram.head_dim as u64;
    let row_bytes = match formats {
        CheckpointWeightBits::FromHeaders(source, ..) => {
            let tables = source.ngram_tables(engram).unwrap_or_default();
            let tables = tables.iter().zip(sizes);
            return tables.map(|(table, rows)| table.stored_bytes(rows)).sum();
        }
        CheckpointWeightBits::FromConfig {
            tile_width: Some(_),
            ..
        } => head_dim + head_dim.div_ceil(SCALE_GROUP_SIZE),
        CheckpointWeightBits::FromConfig { float_bits, .. } => head_dim * (*float_bits as u64 / 8),
    };
    // A configuration without weights can claim any size.
    sizes.sum::<u64>().saturating_mul(row_bytes)
}
