//! Attention among the patches of an image, for vision encoders: thousands of queries see the same keys, and both
//! arrive in chunks.
//!
//! The lanes of a vector are different queries, so each element of a key or value is read once for sixteen of them, and
//! any `head_dim` works. As in FlashAttention, keys are processed in tiles, whose weights stay in L1. A query's result
//! does not depend on the others, nor on the instruction set.
//!
//! Source: Milakov and Gimelshein 2018, for the online softmax.

use super::super::isa::{F32Lanes, Isa, LANES, Simd, dispatch};
use super::super::pool::{self, DisjointSlice};
use super::super::rows::exp;
use super::GqaShape;

/// The keys in a KV tile.
const PATCHES_PER_KV_TILE: usize = 96;

/// The vectors of queries that read a KV tile while it is in the CPU cache.
const QUERY_VECTORS_PER_TASK: usize = 2;

/// The keys and values of an image's patches in one layer.
#[derive(Debug)]
pub struct ImagePatchKv {
    shape: GqaShape,
    count: usize,
    heads: Vec<PatchHeadKv>,
}

#[derive(Debug, Clone, Default)]
struct PatchHeadKv {
    /// `[count, head_dim]`
    keys: Vec<f32>,
    /// `[KV tiles, head_dim, PATCHES_PER_KV_TILE]`
    values: Vec<f32>,
}

/// Sixteen queries of one head, with the state of their online softmax.
struct PatchQueryTile {
    /// Scaled, `[head_dim]`.
    queries: Vec<F32Lanes>,
    /// The weighted values, `[head_dim]`.
    sums: Vec<F32Lanes>,
    /// Weights are relative to this score.
    max_score: F32Lanes,
    weight_sum: F32Lanes,
}

impl ImagePatchKv {
    /// Reserves memory for `count` patches.
    pub fn new(shape: GqaShape, count: usize) -> Self {
        let head = |_| PatchHeadKv {
            keys: Vec::with_capacity(count * shape.head_dim),
            values: Vec::with_capacity(
                count.next_multiple_of(PATCHES_PER_KV_TILE) * shape.head_dim,
            ),
        };
        Self {
            shape,
            count: 0,
            heads: (0..shape.heads).map(head).collect(),
        }
    }

    /// Adds the keys and values of `qkv`, `[rows, 3, heads, head_dim]`.
    pub fn extend(&mut self, qkv: &[f32]) {
        let head_dim = self.shape.head_dim;
        let first = self.count;
        let hidden_size = self.shape.heads * head_dim;
        self.count += qkv.len() / (3 * hidden_size);
        let padded_len = self.count.next_multiple_of(PATCHES_PER_KV_TILE) * head_dim;
        pool::for_each(&mut self.heads, |index, head| {
            head.values.resize(padded_len, 0.0);
            for (at, row) in (first..).zip(qkv.chunks_exact(3 * hidden_size)) {
                let part = |kind: usize| &row[kind * hidden_size + index * head_dim..][..head_dim];
                head.keys.extend_from_slice(part(1));
                let kv_tile = head.values
                    [at / PATCHES_PER_KV_TILE * PATCHES_PER_KV_TILE * head_dim..]
                    .as_chunks_mut::<PATCHES_PER_KV_TILE>()
                    .0;
                for (channel, value) in kv_tile.iter_mut().zip(part(2)) {
                    channel[at % PATCHES_PER_KV_TILE] = *value;
                }
            }
        });
    }

    /// Attends the queries of `qkv` to all keys. `out` is `[rows, heads, head_dim]`.
    pub fn attend(&self, isa: Isa, qkv: &[f32], out: &mut [f32]) {
        let GqaShape {
            heads,
            head_dim,
            scale,
            ..
        } = self.shape;
        let hidden_size = heads * head_dim;
        let rows = out.len() / (heads * head_dim);
        assert_eq!(qkv.len(), 3 * out.len(), "a result for each row");
        let tasks = rows.div_ceil(QUERY_VECTORS_PER_TASK * LANES);
        let out = DisjointSlice::new(out);
        pool::run(heads * tasks, &|task| {
            let head = task / tasks;
            let first = task % tasks * QUERY_VECTORS_PER_TASK * LANES;
            let rows = first..rows.min(first + QUERY_VECTORS_PER_TASK * LANES);
            let mut query_tiles: Vec<_> = rows
                .clone()
                .step_by(LANES)
                .map(|_| PatchQueryTile::new(head_dim))
                .collect();
            for (at, row) in rows.clone().enumerate() {
                let query = &qkv[3 * row * hidden_size + head * head_dim..][..head_dim];
                for (lanes, number) in query_tiles[at / LANES].queries.iter_mut().zip(query) {
                    lanes[at % LANES] = number * scale;
                }
            }

            dispatch!(isa, simd => self.heads[head].attend(simd, head_dim, &mut query_tiles));

            for (at, row) in rows.enumerate() {
                let tile = &query_tiles[at / LANES];
                let lane = at % LANES;
                let inverse_sum = 1.0 / tile.weight_sum[lane];
                // SAFETY: a head of a row belongs to one task, and is taken once.
                let out = unsafe { out.slice_mut(row * hidden_size + head * head_dim, head_dim) };
                for (out, sum) in out.iter_mut().zip(&tile.sums) {
                    *out = sum[lane] * inverse_sum;
                }
            }
        });
    }
}

impl PatchHeadKv {
    #[inline(always)]
    fn attend<S: Simd>(&self, simd: S, head_dim: usize, query_tiles: &mut [PatchQueryTile]) {
        let mut weights = [[0.0; LANES]; PATCHES_PER_KV_TILE];
        let key_tiles = self.keys.chunks(PATCHES_PER_KV_TILE * head_dim);
        for (keys, values) in key_tiles.zip(self.values.chunks(PATCHES_PER_KV_TILE * head_dim)) {
            let weights = &mut weights[..keys.len() / head_dim];
            for queries in &mut *query_tiles {
                weights.fill([0.0; LANES]);
                matmul_add(simd, keys, head_dim, &queries.queries, weights);
                queries.update_softmax(weights);
                matmul_add(
                    simd,
                    values,
                    PATCHES_PER_KV_TILE,
                    weights,
                    &mut queries.sums,
                );
            }
        }
    }
}

impl PatchQueryTile {
    fn new(head_dim: usize) -> Self {
        Self {
            queries: vec![[0.0; LANES]; head_dim],
            sums: vec![[0.0; LANES]; head_dim],
            max_score: [f32::NEG_INFINITY; LANES],
            weight_sum: [0.0; LANES],
        }
    }

    /// Turns the scores of a KV tile into weights, and rescales the earlier sums to match them.
    #[inline(always)]
    fn update_softmax(&mut self, scores: &mut [F32Lanes]) {
        let mut max_score = self.max_score;
        for scores in &*scores {
            for (max_score, score) in max_score.iter_mut().zip(scores) {
                *max_score = if *score > *max_score {
                    *score
                } else {
                    *max_score
                };
            }
        }
        let mut rescale = [0.0; LANES];
        let mut weight_sum = self.weight_sum;
        for i in 0..LANES {
            rescale[i] = exp(self.max_score[i] - max_score[i]);
            weight_sum[i] *= rescale[i];
        }
        for sums in &mut self.sums {
            for (sum, rescale) in sums.iter_mut().zip(rescale) {
                *sum *= rescale;
            }
        }
        for scores in scores {
            for i in 0..LANES {
                scores[i] = exp(scores[i] - max_score[i]);
                weight_sum[i] += scores[i];
            }
        }
        self.max_score = max_score;
        self.weight_sum = weight_sum;
    }
}

/// `out[m] += Σ a[m * stride + k] * b[k]`, in the order of `k`.
#[inline(always)]
fn matmul_add<S: Simd>(simd: S, a: &[f32], stride: usize, b: &[F32Lanes], out: &mut [F32Lanes]) {
    let mut done = 0;
    if const { S::ACCUMULATOR_VECTORS >= 16 } {
        done += matmul_add_rows::<S, 8>(simd, a, stride, b, out);
    } else if const { S::ACCUMULATOR_VECTORS > 1 } {
        done += matmul_add_rows::<S, 6>(simd, a, stride, b, out);
        done += matmul_add_rows::<S, 4>(simd, &a[done * stride..], stride, b, &mut out[done..]);
    }
    matmul_add_rows::<S, 1>(simd, &a[done * stride..], stride, b, &mut out[done..]);
}

/// [`matmul_add`] for `M` rows at once. Returns how many rows that covers.
#[inline(always)]
fn matmul_add_rows<S: Simd, const M: usize>(
    simd: S,
    a: &[f32],
    stride: usize,
    b: &[F32Lanes],
    out: &mut [F32Lanes],
) -> usize {
    let (groups, _) = out.as_chunks_mut::<M>();
    for (group, out) in groups.iter_mut().enumerate() {
        let mut rows = [a; M];
        let mut sums = [simd.splat(0.0); M];
        for m in 0..M {
            rows[m] = &a[(group * M + m) * stride..][..b.len()];
            sums[m] = simd.load(&out[m]);
        }
        for (k, b) in b.iter().enumerate() {
            let b = simd.load(b);
            for (sum, row) in sums.iter_mut().zip(rows) {
                *sum = simd.mul_add(simd.splat(row[k]), b, *sum);
            }
        }
        for (sum, out) in sums.into_iter().zip(out) {
            simd.store(sum, out);
        }
    }
    groups.len() * M
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::{assert_close, isas, numbers};
    use super::*;

    #[test]
    fn any_pieces_and_instruction_sets_give_the_bits_of_plain_attention() {
        let shape = GqaShape {
            heads: 2,
            kv_heads: 2,
            head_dim: 23,
            scale: 2.0,
        };
        let rows = 2 * PATCHES_PER_KV_TILE + 11;
        let hidden_size = 46;
        let qkv = numbers(rows * 3 * hidden_size, 1);
        let run = |isa: Isa, piece: usize| {
            let pieces = qkv.chunks(piece * 3 * hidden_size);
            let mut patches = ImagePatchKv::new(shape, rows);
            pieces.clone().for_each(|piece| patches.extend(piece));
            let mut out = vec![f32::NAN; rows * hidden_size];
            for (qkv, out) in pieces.zip(out.chunks_mut(piece * hidden_size)) {
                patches.attend(isa, qkv, out);
            }
            out
        };

        let whole = run(Isa::Portable, rows);
        let mut expected = vec![0.0; rows * hidden_size];
        super::super::bidirectional(Isa::best(), shape, &qkv, &[rows], &mut expected);
        assert_close(&whole, &expected);
        for isa in isas() {
            assert!(run(isa, 1) == whole && run(isa, 37) == whole, "{isa:?}");
        }
    }
}
