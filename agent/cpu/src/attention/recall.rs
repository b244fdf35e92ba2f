//! Attention of one token to all keys of one sequence, without rotation and without paging. Whisper's
//! decoder uses it for the sound, and for its own earlier tokens.

use half::f16;

use super::super::isa::Isa;
use super::super::pool;
use super::TOKENS;
use super::tile::{GroupedBlocks, Query};

/// The keys and values of a layer.
#[derive(Debug)]
pub struct Recall {
    dim: usize,
    positions: usize,
    /// For each head, keys `[blocks, dim, TOKENS]` and values `[blocks, TOKENS, dim]`.
    heads: Vec<(Vec<f16>, Vec<f16>)>,
}

impl Recall {
    /// `dim` is a multiple of 16.
    pub fn new(heads: usize, dim: usize) -> Self {
        Self {
            dim,
            positions: 0,
            heads: vec![Default::default(); heads],
        }
    }

    /// Adds positions. `rows` is `[positions, 2, heads, dim]`: keys, then values.
    pub fn extend(&mut self, rows: &[f32]) {
        use half::slice::HalfFloatSliceExt;

        let (dim, first, width) = (self.dim, self.positions, self.heads.len() * self.dim);
        self.positions += rows.len() / (2 * width);
        let room = self.positions.next_multiple_of(TOKENS) * dim;
        pool::each(&mut self.heads, |head, (keys, values)| {
            keys.resize(room, f16::ZERO);
            values.resize(room, f16::ZERO);
            let mut key = vec![f16::ZERO; dim];
            for (at, row) in (first..).zip(rows.chunks_exact(2 * width)) {
                key.convert_from_f32_slice(&row[head * dim..][..dim]);
                let block = keys[at / TOKENS * TOKENS * dim..].chunks_exact_mut(TOKENS);
                block
                    .zip(&key)
                    .for_each(|(lanes, k)| lanes[at % TOKENS] = *k);
                values[at * dim..][..dim].convert_from_f32_slice(&row[width + head * dim..][..dim]);
            }
        });
    }

    /// Attends `query`, `[heads, dim]`, to all positions. Scores are scaled by 1/sqrt(dim).
    pub fn attend(&self, isa: Isa, query: &[f32]) -> Vec<f32> {
        let dim = self.dim;
        let table: Vec<_> = (0..self.positions.div_ceil(TOKENS) as u32).collect();
        let scaled: Vec<f32> = query.iter().map(|q| q / (dim as f32).sqrt()).collect();
        let mut out = vec![0.0; query.len()];
        pool::chunks(&mut out, dim, |head, out| {
            let (keys, values) = &self.heads[head];
            let source = GroupedBlocks {
                keys,
                values,
                table: &table,
                heads: 1,
                head: 0,
                dim,
                value_width: dim,
            };
            let query = &scaled[head * dim..][..dim];
            source.attend(isa, &mut [Query::new(query, self.positions, out)]);
        });
        out
    }
}
