//! Attention over a paged KV cache.
//!
//! The KV cache of a layer is a pool of blocks with [`BLOCK_TOKENS`] positions each. A sequence's block table says
//! which block holds its positions 16 i to 16 i + 15. New keys and values are first stored and then read like all
//! others, so it makes no difference, not even in the last bit, whether a position was computed now or earlier. Queries
//! that share keys are computed together, but their results do not depend on each other: sums always run over the
//! positions from first to last, in KV splits that begin at fixed positions (see `kv_splits`).
//!
//! Keys are stored as `[blocks, kv_heads, head_dim, BLOCK_TOKENS]`, so that a vector holds the scores of a block, and
//! values as `[blocks, kv_heads, BLOCK_TOKENS, head_dim]`. `mla` has a layout of its own.

mod encoder;
mod kv_splits;
mod mla;
mod patches;
pub(crate) mod shared_keys;
mod tile;
mod unpaged;

use std::ops::Range;

use half::f16;

use super::isa::{F32Lanes, Isa, LANES, Simd, dispatch};
use super::memory;
use super::pool::{self, DisjointSlice};
use super::rows::{apply_rope, rms_norm_row};
use super::scaling::ProfileSection;
pub use encoder::bidirectional;
pub use mla::{MlaInput, MlaShape, paged_mla};
pub use patches::ImagePatchKv;
use tile::{HeadQuery, PagedKvHead};
pub use unpaged::UnpagedKvCache;

/// Tokens in a KV cache block. One SIMD vector holds the scores of one block.
pub const BLOCK_TOKENS: usize = LANES;

/// The maximum number of queries in a tile, so that their scores stay in the fast CPU caches.
const MAX_TILE_QUERIES: usize = 24;

/// The minimum number of QKV elements that one task prepares and stores.
const MIN_QKV_ELEMENTS_PER_TASK: usize = 1024;

/// An element type of the KV cache.
pub trait KvElement: Copy + Send + Sync + 'static {
    const ZERO: Self;
    fn widen<S: Simd>(simd: S, x: &[Self; LANES]) -> S::RegisterVector;
    fn narrow<S: Simd>(simd: S, x: &F32Lanes) -> [Self; LANES];
}

impl KvElement for f16 {
    const ZERO: Self = f16::ZERO;
    #[inline(always)]
    fn widen<S: Simd>(simd: S, x: &[Self; LANES]) -> S::RegisterVector {
        simd.widen(x)
    }
    #[inline(always)]
    fn narrow<S: Simd>(simd: S, x: &F32Lanes) -> [Self; LANES] {
        simd.narrow(x)
    }
}

impl KvElement for f32 {
    const ZERO: Self = 0.0;
    #[inline(always)]
    fn widen<S: Simd>(simd: S, x: &[Self; LANES]) -> S::RegisterVector {
        simd.load(x)
    }
    #[inline(always)]
    fn narrow<S: Simd>(_simd: S, x: &F32Lanes) -> [Self; LANES] {
        *x
    }
}

/// The part of a step that belongs to one sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SequenceSpan {
    /// Its rows in the step.
    pub rows: Range<usize>,
    /// Position of the first row.
    pub start_position: usize,
    /// The KV cache blocks of positions 0, 16, 32, … up to the last row.
    pub block_table: Vec<u32>,
}

/// Where the KV cache stores a token.
#[derive(Clone, Copy)]
struct KvSlot {
    block: usize,
    /// The token's index in the block.
    offset: usize,
}

impl SequenceSpan {
    pub fn positions(&self) -> Range<usize> {
        self.start_position..self.start_position + self.rows.len()
    }

    fn kv_slot(&self, row: usize) -> KvSlot {
        let position = self.start_position + row - self.rows.start;
        KvSlot {
            block: self.block_table[position / BLOCK_TOKENS] as usize,
            offset: position % BLOCK_TOKENS,
        }
    }
}

/// The shape of grouped-query attention (GQA).
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct GqaShape {
    pub heads: usize,
    pub kv_heads: usize,
    /// The same for queries, keys and values. It must be even.
    pub head_dim: usize,
    /// The softmax scale, applied to all scores.
    pub scale: f32,
}

impl GqaShape {
    /// The number of elements in a block of keys, and in a block of values.
    pub fn block_lens(&self) -> (usize, usize) {
        (
            self.kv_heads * self.head_dim * BLOCK_TOKENS,
            self.kv_heads * self.padded_value_dim() * BLOCK_TOKENS,
        )
    }
    /// Values are padded to whole SIMD vectors.
    fn padded_value_dim(&self) -> usize {
        self.head_dim.next_multiple_of(LANES)
    }
    fn qkv_dim(&self) -> usize {
        (self.heads + 2 * self.kv_heads) * self.head_dim
    }
}

/// The input of grouped-query attention.
#[derive(Debug, Clone, Copy)]
pub struct GqaInput<'a> {
    /// `[rows, (heads + 2 * kv_heads) * head_dim]`: queries, keys, values.
    pub qkv: &'a [f32],
    pub norms: Option<QkNormsView<'a>>,
    /// The RoPE cosines and sines of each row's position, `[rows, pairs]`. Later channels are not rotated.
    pub cos: &'a [f32],
    pub sin: &'a [f32],
    pub spans: &'a [SequenceSpan],
}

/// A borrowed [`crate::QkNorms`]: the RMSNorm weights of queries and keys, each `[head_dim]`.
#[derive(Debug, Clone, Copy)]
pub struct QkNormsView<'a> {
    pub q: &'a [f32],
    pub k: &'a [f32],
    pub epsilon: f32,
}

/// Applies QK norm and RoPE, writes keys and values to the KV cache, and computes GQA. `out` is
/// `[rows, heads * head_dim]`.
///
/// Cost: O(rows * context) multiply-adds for each head.
pub fn paged_gqa<T: KvElement>(
    isa: Isa,
    shape: GqaShape,
    input: GqaInput<'_>,
    keys: &mut [T],
    values: &mut [T],
    out: &mut [f32],
) {
    let _section = ProfileSection::Attention.enter();
    let rows = input.qkv.len() / shape.qkv_dim();
    let out_dim = shape.heads * shape.head_dim;
    assert!(
        shape.head_dim.is_multiple_of(2) && shape.heads.is_multiple_of(shape.kv_heads),
        "heads are in groups"
    );
    assert_eq!(out.len(), rows * out_dim, "a result for each row");
    assert!(
        input.cos.len() <= rows * shape.head_dim / 2,
        "a pair for each angle"
    );
    let span_of_row = span_indexes(rows, input.spans);
    let mut queries = memory::take_buffer(rows * out_dim);
    let query_parts = DisjointSlice::new(&mut queries);
    let key_parts = DisjointSlice::new(keys);
    let value_parts = DisjointSlice::new(values);
    let group_size = shape.heads / shape.kv_heads;
    let min_heads_per_task = MIN_QKV_ELEMENTS_PER_TASK.div_ceil(shape.qkv_dim() / shape.kv_heads);
    pool::for_each_range(rows * shape.kv_heads, min_heads_per_task, |from, to| {
        let mut key = vec![0.0; shape.head_dim];
        for at in from..to {
            let row = at / shape.kv_heads;
            let head = at % shape.kv_heads;
            let slot = input.spans[span_of_row[row]].kv_slot(row);
            // SAFETY: each row of the step has its own queries and its own slot in the KV cache, because the batch
            // scheduler never assigns a slot twice. One task handles each KV head of a row.
            let queries = unsafe {
                query_parts.slice_mut(
                    at * group_size * shape.head_dim,
                    group_size * shape.head_dim,
                )
            };
            dispatch!(isa, simd => store_kv_head(
                simd, &shape, &input, row, head, slot, queries, &mut key, &key_parts, &value_parts
            ));
        }
    });
    let tiles = plan_tiles(
        input.spans,
        shape.kv_heads,
        (MAX_TILE_QUERIES / group_size).max(1),
    );
    let keys = &*keys;
    let values = &*values;
    let out = DisjointSlice::new(out);
    let make_tile = |index: usize| {
        let GqaTileQueryRange {
            span,
            rows,
            kv_head,
        } = &tiles[index];
        let rows = rows.clone();
        let span = &input.spans[*span];
        let tile_queries: Vec<HeadQuery<'_>> = rows
            .flat_map(|row| (0..group_size).map(move |g| (row, kv_head * group_size + g)))
            .map(|(row, head)| {
                let at = row * out_dim + head * shape.head_dim;
                let kv_len = span.start_position + row - span.rows.start + 1;
                // SAFETY: a head of a row belongs to one tile, which is made once.
                let out = unsafe { out.slice_mut(at, shape.head_dim) };
                HeadQuery::new(&queries[at..at + shape.head_dim], kv_len, out)
            })
            .collect();
        let kv = PagedKvHead {
            keys,
            values,
            block_table: &span.block_table,
            kv_heads: shape.kv_heads,
            kv_head: *kv_head,
            head_dim: shape.head_dim,
            padded_value_dim: shape.padded_value_dim(),
        };
        kv_splits::GqaTile {
            kv,
            queries: tile_queries,
        }
    };
    let tile_kv_len = |tile: &GqaTileQueryRange| {
        let span = &input.spans[tile.span];
        span.start_position + tile.rows.end - span.rows.start
    };
    kv_splits::attend(
        isa,
        shape.head_dim,
        &Vec::from_iter(tiles.iter().map(tile_kv_len)),
        &make_tile,
    );
    memory::recycle_buffer(queries);
}

/// Returns the index of each row's span.
fn span_indexes(rows: usize, spans: &[SequenceSpan]) -> Vec<usize> {
    let mut span_of_row = vec![0; rows];
    spans
        .iter()
        .enumerate()
        .for_each(|(index, span)| span_of_row[span.rows.clone()].fill(index));
    assert_eq!(
        spans.iter().map(|s| s.rows.len()).sum::<usize>(),
        rows,
        "spans cover the rows"
    );
    span_of_row
}

/// Describes a tile: the queries of adjacent rows that read the same KV head.
struct GqaTileQueryRange {
    span: usize,
    rows: Range<usize>,
    kv_head: usize,
}

fn plan_tiles(
    spans: &[SequenceSpan],
    kv_heads: usize,
    rows_per_tile: usize,
) -> Vec<GqaTileQueryRange> {
    let mut tiles = Vec::new();
    for (index, span) in spans.iter().enumerate() {
        // Head by head, so that a head's keys and values are still in the CPU caches for its next tile.
        for kv_head in 0..kv_heads {
            tiles.extend(span.rows.clone().step_by(rows_per_tile).rev().map(|from| {
                GqaTileQueryRange {
                    span: index,
                    rows: from..(from + rows_per_tile).min(span.rows.end),
                    kv_head,
                }
            }));
        }
    }
    // Longest first, so that no thread works alone on a long tile at the end.
    tiles.sort_by_key(|tile| std::cmp::Reverse(spans[tile.span].positions().end));
    tiles
}

/// Writes one KV head of a row to the KV cache, and prepares its group of queries. `key` is scratch space for one head.
#[inline(always)]
#[expect(clippy::too_many_arguments, reason = "what one head needs")]
fn store_kv_head<S: Simd, T: KvElement>(
    simd: S,
    shape: &GqaShape,
    input: &GqaInput<'_>,
    row: usize,
    head: usize,
    KvSlot { block, offset }: KvSlot,
    queries: &mut [f32],
    key: &mut [f32],
    keys: &DisjointSlice<'_, T>,
    values: &DisjointSlice<'_, T>,
) {
    let rows = input.qkv.len() / shape.qkv_dim();
    let head_dim = shape.head_dim;
    let rope_pairs = input.cos.len() / rows;
    let cos = &input.cos[row * rope_pairs..][..rope_pairs];
    let sin = &input.sin[row * rope_pairs..][..rope_pairs];
    let (q, kv) =
        input.qkv[row * shape.qkv_dim()..][..shape.qkv_dim()].split_at(shape.heads * head_dim);
    let (k, v) = kv.split_at(shape.kv_heads * head_dim);

    let group = q[head * queries.len()..].chunks_exact(head_dim);
    for (from, to) in group.zip(queries.chunks_exact_mut(head_dim)) {
        let query_norm = input.norms.map(|norms| (norms.q, norms.epsilon));
        norm_and_rope(from, query_norm, cos, sin, to);
        to.iter_mut().for_each(|x| *x *= shape.scale);
    }
    let key_norm = input.norms.map(|norms| (norms.k, norms.epsilon));
    norm_and_rope(&k[head * head_dim..][..head_dim], key_norm, cos, sin, key);
    // The keys of a block's tokens are interleaved, so other rows may write between the elements of
    // this one. That is why each element is written separately, and never through a slice.
    let first = (block * shape.kv_heads + head) * head_dim * BLOCK_TOKENS + offset;
    for (d, chunk) in key.chunks(LANES).enumerate() {
        let mut lanes = [0.0; LANES];
        lanes[..chunk.len()].copy_from_slice(chunk);
        let stored = T::narrow(simd, &lanes);
        for (i, &stored) in stored[..chunk.len()].iter().enumerate() {
            // SAFETY: only this head of this row writes this element.
            let to = unsafe { keys.slice_mut(first + (d * LANES + i) * BLOCK_TOKENS, 1) };
            to[0] = stored;
        }
    }
    let padded_value_dim = shape.padded_value_dim();
    let first = ((block * shape.kv_heads + head) * BLOCK_TOKENS + offset) * padded_value_dim;
    // SAFETY: only this head of this row writes this range.
    let to = unsafe { values.slice_mut(first, padded_value_dim) };
    store_row(simd, &v[head * head_dim..][..head_dim], to);
}

/// Applies RMSNorm to a head, if the model has QK norm, and then RoPE.
#[inline(always)]
fn norm_and_rope(
    from: &[f32],
    qk_norm: Option<(&[f32], f32)>,
    cos: &[f32],
    sin: &[f32],
    to: &mut [f32],
) {
    match qk_norm {
        Some((weight, epsilon)) => rms_norm_row(from, weight, epsilon, to),
        None => to.copy_from_slice(from),
    }
    apply_rope(to, cos, sin, false);
}

/// Converts a row to the KV cache's element type, padded with zeros to whole vectors.
#[inline(always)]
fn store_row<S: Simd, T: KvElement>(simd: S, from: &[f32], to: &mut [T]) {
    for (from, to) in from.chunks(LANES).zip(to.as_chunks_mut::<LANES>().0) {
        let mut lanes = [0.0; LANES];
        lanes[..from.len()].copy_from_slice(from);
        to.copy_from_slice(&T::narrow(simd, &lanes));
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_close, isas, numbers};
    use super::*;

    const SHAPE: GqaShape = GqaShape {
        heads: 6,
        kv_heads: 2,
        head_dim: 24,
        scale: 0.3,
    };
    /// The blocks are out of order, as in a pool with several sequences.
    fn table() -> Vec<u32> {
        (0..BLOCKS as u32).rev().collect()
    }
    const BLOCKS: usize = ROWS.div_ceil(BLOCK_TOKENS);
    const ROWS: usize = 2 * kv_splits::kv_split_tokens(SHAPE.head_dim) + 9;

    /// Computes a range of a sequence's rows.
    fn run<T: KvElement>(
        isa: Isa,
        range: Range<usize>,
        keys: &mut [T],
        values: &mut [T],
    ) -> Vec<f32> {
        let rows = range.len();
        let take =
            |all: Vec<f32>, width: usize| all[range.start * width..range.end * width].to_vec();
        let qkv = take(numbers(ROWS * SHAPE.qkv_dim(), 1), SHAPE.qkv_dim());
        let cos = take(numbers(ROWS * 12, 2), 12);
        let sin = take(numbers(ROWS * 12, 3), 12);
        let spans = [SequenceSpan {
            rows: 0..rows,
            start_position: range.start,
            block_table: table(),
        }];
        let q_norm = numbers(24, 4);
        let k_norm = numbers(24, 5);
        let norms = Some(QkNormsView {
            q: &q_norm,
            k: &k_norm,
            epsilon: 1e-5,
        });
        let input = GqaInput {
            qkv: &qkv,
            norms,
            cos: &cos,
            sin: &sin,
            spans: &spans,
        };
        let mut out = vec![f32::NAN; rows * 144];
        // The portable kernels would take seconds for the long steps.
        let isa = if rows > 200 { Isa::best() } else { isa };
        paged_gqa(isa, SHAPE, input, keys, values, &mut out);
        out
    }
    fn caches<T: KvElement>() -> (Vec<T>, Vec<T>) {
        let (keys, values) = SHAPE.block_lens();
        (vec![T::ZERO; keys * BLOCKS], vec![T::ZERO; values * BLOCKS])
    }
    fn bits(x: &[f32]) -> Vec<u32> {
        x.iter().map(|x| x.to_bits()).collect()
    }
    fn check_pieces<T: KvElement>() {
        let (mut keys, mut values) = caches::<T>();
        let whole = run(Isa::best(), 0..ROWS, &mut keys, &mut values);
        for isa in isas() {
            // Old numbers in reused blocks must not affect the result.
            let mut keys = keys.clone();
            let mut values = values.clone();
            let pieces = [
                0..1,
                1..17,
                17..32,
                32..33,
                33..140,
                140..ROWS - 11,
                ROWS - 11..ROWS - 1,
                ROWS - 1..ROWS,
            ];
            let pieced: Vec<f32> = pieces
                .into_iter()
                .flat_map(|r| run(isa, r, &mut keys, &mut values))
                .collect();
            assert_eq!(bits(&whole), bits(&pieced), "{isa:?}");
        }
    }

    #[test]
    fn pieces_and_instruction_sets_give_the_same_bits() {
        check_pieces::<f32>();
        check_pieces::<f16>();
    }

    #[test]
    fn any_number_of_threads_gives_the_same_bits() {
        let [one, some, many] = [1, 5, 64].map(|threads| {
            let (mut keys, mut values) = caches::<f16>();
            let steps = || {
                [0..3, 3..ROWS - 1, ROWS - 1..ROWS]
                    .map(|rows| run(Isa::best(), rows, &mut keys, &mut values))
            };
            bits(&crate::scaling::record(threads, steps).0.concat())
        });
        assert!(one == some && one == many);
    }

    #[test]
    fn attention_is_a_softmax_over_what_came_before() {
        let shape = GqaShape {
            heads: 2,
            kv_heads: 1,
            head_dim: 2,
            scale: 0.5,
        };
        let rows = ROWS;
        let qkv = numbers(rows * 8, 1);
        let cos = vec![1.0; rows];
        let sin = vec![0.0; rows];
        let spans = [SequenceSpan {
            rows: 0..rows,
            start_position: 0,
            block_table: table(),
        }];
        let input = GqaInput {
            qkv: &qkv,
            norms: None,
            cos: &cos,
            sin: &sin,
            spans: &spans,
        };
        let (keys, values) = shape.block_lens();
        let mut out = vec![0.0; rows * 4];
        paged_gqa(
            Isa::best(),
            shape,
            input,
            &mut vec![0.0_f32; keys * BLOCKS],
            &mut vec![0.0_f32; values * BLOCKS],
            &mut out,
        );
        let part = |row: usize, at: usize| [qkv[row * 8 + at], qkv[row * 8 + at + 1]];
        for row in 0..rows {
            for head in 0..2 {
                let q = part(row, head * 2);
                let weight = |t: usize| (0.5 * (q[0] * part(t, 4)[0] + q[1] * part(t, 4)[1])).exp();
                let total: f32 = (0..=row).map(weight).sum();
                let mixed =
                    |i: usize| (0..=row).map(|t| weight(t) * part(t, 6)[i]).sum::<f32>() / total;
                assert_close(&out[row * 4 + head * 2..][..2], &[mixed(0), mixed(1)]);
            }
        }
    }

    #[test]
    fn sequences_in_one_step_do_not_see_each_other() {
        let (mut keys, mut values) = caches::<f16>();
        let alone = run(Isa::best(), 0..20, &mut keys, &mut values);
        let qkv = [
            numbers(64 * SHAPE.qkv_dim(), 1)[..20 * SHAPE.qkv_dim()].to_vec(),
            numbers(5 * SHAPE.qkv_dim(), 9),
        ]
        .concat();
        let cos = numbers(64 * 12, 2)[..25 * 12].to_vec();
        let sin = numbers(64 * 12, 3)[..25 * 12].to_vec();
        let q_norm = numbers(24, 4);
        let k_norm = numbers(24, 5);
        let spans = [
            SequenceSpan {
                rows: 0..20,
                start_position: 0,
                block_table: table(),
            },
            SequenceSpan {
                rows: 20..25,
                start_position: 0,
                block_table: vec![3],
            },
        ];
        let norms = Some(QkNormsView {
            q: &q_norm,
            k: &k_norm,
            epsilon: 1e-5,
        });
        let input = GqaInput {
            qkv: &qkv,
            norms,
            cos: &cos,
            sin: &sin,
            spans: &spans,
        };
        let mut out = vec![0.0; 25 * 144];
        let (mut keys, mut values) = caches::<f16>();
        paged_gqa(Isa::best(), SHAPE, input, &mut keys, &mut values, &mut out);
        assert_eq!(bits(&alone), bits(&out[..20 * 144]));
    }
}
