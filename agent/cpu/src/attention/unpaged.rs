//! Attention of one token to all keys of one sequence, without RoPE and without paging. Whisper's decoder uses it for
//! cross-attention to the audio, and for self-attention.

use half::f16;

use super::super::isa::Isa;
use super::super::pool;
use super::BLOCK_TOKENS;
use super::tile::{HeadQuery, PagedKvHead};

/// The keys and values of a layer.
#[derive(Debug)]
pub struct UnpagedKvCache {
    head_dim: usize,
    positions: usize,
    heads: Vec<UnpagedHeadKv>,
}

/// The keys and values of one head.
#[derive(Debug, Clone, Default)]
struct UnpagedHeadKv {
    /// `[blocks, head_dim, BLOCK_TOKENS]`.
    keys: Vec<f16>,
    /// `[blocks, BLOCK_TOKENS, head_dim]`.
    values: Vec<f16>,
}

impl UnpagedKvCache {
    /// `head_dim` is a multiple of 16.
    pub fn new(heads: usize, head_dim: usize) -> Self {
        Self {
            head_dim,
            positions: 0,
            heads: vec![UnpagedHeadKv::default(); heads],
        }
    }

    /// Adds positions. `rows` is `[positions, 2, heads, head_dim]`: keys, then values.
    pub fn extend(&mut self, rows: &[f32]) {
        use half::slice::HalfFloatSliceExt;

        let head_dim = self.head_dim;
        let first = self.positions;
        let hidden_size = self.heads.len() * head_dim;
        self.positions += rows.len() / (2 * hidden_size);
        let padded_len = self.positions.next_multiple_of(BLOCK_TOKENS) * head_dim;
        pool::for_each(&mut self.heads, |head, UnpagedHeadKv { keys, values }| {
            keys.resize(padded_len, f16::ZERO);
            values.resize(padded_len, f16::ZERO);
            let mut key = vec![f16::ZERO; head_dim];
            for (at, row) in (first..).zip(rows.chunks_exact(2 * hidden_size)) {
                key.convert_from_f32_slice(&row[head * head_dim..][..head_dim]);
                let block = keys[at / BLOCK_TOKENS * BLOCK_TOKENS * head_dim..]
                    .as_chunks_mut::<BLOCK_TOKENS>()
                    .0
                    .iter_mut();
                block
                    .zip(&key)
                    .for_each(|(lanes, k)| lanes[at % BLOCK_TOKENS] = *k);
                values[at * head_dim..][..head_dim]
                    .convert_from_f32_slice(&row[hidden_size + head * head_dim..][..head_dim]);
            }
        });
    }

    /// Attends `query`, `[heads, head_dim]`, to all positions. Scores are scaled by 1/sqrt(head_dim).
    pub fn attend(&self, isa: Isa, query: &[f32]) -> Vec<f32> {
        let head_dim = self.head_dim;
        let table: Vec<_> = (0..self.positions.div_ceil(BLOCK_TOKENS) as u32).collect();
        let scaled: Vec<f32> = query.iter().map(|q| q / (head_dim as f32).sqrt()).collect();
        let mut out = vec![0.0; query.len()];
        pool::for_each_chunk(&mut out, head_dim, |head, out| {
            let UnpagedHeadKv { keys, values } = &self.heads[head];
            let kv = PagedKvHead {
                keys,
                values,
                block_table: &table,
                kv_heads: 1,
                kv_head: 0,
                head_dim,
                padded_value_dim: head_dim,
            };
            let query = &scaled[head * head_dim..][..head_dim];
            kv.attend(isa, &mut [HeadQuery::new(query, self.positions, out)]);
        });
        out
    }
}
