//! Attention over a paged cache.
//!
//! The cache of a layer is a pool of blocks with [`TOKENS`] positions each. A sequence's block
//! table says which block holds its positions 16 i to 16 i + 15. New keys and values are first
//! stored and then read like all others, so it makes no difference, not even in the last bit,
//! whether a position was computed now or earlier. Queries that share keys are computed together,
//! but their results do not depend on each other: sums always run over the positions from first to
//! last, in `segments` that begin at fixed positions.
//!
//! Keys are stored as `[blocks, kv_heads, dim, TOKENS]`, so that a vector holds the scores of a
//! block, and values as `[blocks, kv_heads, TOKENS, dim]`. `latent` has a layout of its own.

mod encoder;
mod latent;
mod patches;
mod recall;
mod segments;
pub(crate) mod shared_keys;
mod tile;

use std::ops::Range;

use half::f16;

use super::division::Part;
use super::isa::{Isa, LANES, Lanes, Simd, dispatch};
use super::memory;
use super::pool::{self, Parts};
use super::rows::{norm, rotate};
pub use encoder::encode;
pub use latent::{Latent, latent};
pub use patches::Patches;
pub use recall::Recall;
use tile::{GroupedBlocks, Query};

/// Positions in a block. A vector holds the scores of one block.
pub const TOKENS: usize = LANES;

/// Most queries that are computed together, so that their scores stay in the fast caches.
const QUERIES: usize = 24;

/// Fewest numbers of queries, keys and values that a task prepares and stores.
const STORED: usize = 1024;

/// A number format of the cache.
pub trait Stored: Copy + Send + Sync + 'static {
    const ZERO: Self;
    fn widen<S: Simd>(simd: S, x: &[Self; LANES]) -> S::Vector;
    fn narrow<S: Simd>(simd: S, x: &Lanes) -> [Self; LANES];
}

impl Stored for f16 {
    const ZERO: Self = f16::ZERO;
    #[inline(always)]
    fn widen<S: Simd>(simd: S, x: &[Self; LANES]) -> S::Vector {
        simd.widen(x)
    }
    #[inline(always)]
    fn narrow<S: Simd>(simd: S, x: &Lanes) -> [Self; LANES] {
        simd.narrow(x)
    }
}

impl Stored for f32 {
    const ZERO: Self = 0.0;
    #[inline(always)]
    fn widen<S: Simd>(simd: S, x: &[Self; LANES]) -> S::Vector {
        simd.load(x)
    }
    #[inline(always)]
    fn narrow<S: Simd>(_simd: S, x: &Lanes) -> [Self; LANES] {
        *x
    }
}

/// The part of a step that belongs to one sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    /// Its rows in the step.
    pub rows: Range<usize>,
    /// Position of the first row.
    pub start: usize,
    /// The blocks of positions 0, 16, 32, … up to the last row.
    pub blocks: Vec<u32>,
}

impl Span {
    pub fn positions(&self) -> Range<usize> {
        self.start..self.start + self.rows.len()
    }

    fn slot(&self, row: usize) -> (usize, usize) {
        let position = self.start + row - self.rows.start;
        (self.blocks[position / TOKENS] as usize, position % TOKENS)
    }
}

/// The shape of grouped-query attention.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Grouped {
    pub heads: usize,
    pub kv_heads: usize,
    /// The width of a head, the same for queries, keys and values; even.
    pub dim: usize,
    /// The factor for all scores.
    pub scale: f32,
}

impl Grouped {
    /// The sizes of a block of keys and of values, in numbers.
    pub fn block(&self) -> (usize, usize) {
        (
            self.kv_heads * self.dim * TOKENS,
            self.kv_heads * self.value_width() * TOKENS,
        )
    }
    /// Values are stored in whole vectors.
    fn value_width(&self) -> usize {
        self.dim.next_multiple_of(LANES)
    }
    fn row(&self) -> usize {
        (self.heads + 2 * self.kv_heads) * self.dim
    }
}

/// The input of grouped-query attention.
#[derive(Debug, Clone, Copy)]
pub struct GroupedInput<'a> {
    /// `[rows, (heads + 2 * kv_heads) * dim]`: queries, keys, values.
    pub qkv: &'a [f32],
    /// The norms of queries and keys, `[dim]`, and their epsilon.
    pub norms: Option<(&'a [f32], &'a [f32], f32)>,
    /// The cosines and sines of each row's position, `[rows, pairs]`. Later channels are not rotated.
    pub cos: &'a [f32],
    pub sin: &'a [f32],
    pub spans: &'a [Span],
}

/// Normalizes and rotates queries and keys, stores keys and values, and computes attention. `out`
/// is `[rows, heads * dim]`.
///
/// Cost: O(rows * context) multiply-adds for each head.
pub fn grouped<T: Stored>(
    isa: Isa,
    shape: Grouped,
    input: GroupedInput<'_>,
    keys: &mut [T],
    values: &mut [T],
    out: &mut [f32],
) {
    let _part = Part::Attention.enter();
    let rows = input.qkv.len() / shape.row();
    let width = shape.heads * shape.dim;
    assert!(
        shape.dim.is_multiple_of(2) && shape.heads.is_multiple_of(shape.kv_heads),
        "heads are in groups"
    );
    assert_eq!(out.len(), rows * width, "a result for each row");
    assert!(
        input.cos.len() <= rows * shape.dim / 2,
        "a pair for each angle"
    );
    let owner = owners(rows, input.spans);
    let mut queries = memory::room(rows * width);
    let parts = (
        Parts::new(&mut queries),
        Parts::new(keys),
        Parts::new(values),
    );
    let group = shape.heads / shape.kv_heads;
    let least = STORED.div_ceil(shape.row() / shape.kv_heads);
    pool::split(rows * shape.kv_heads, least, |from, to| {
        let mut key = vec![0.0; shape.dim];
        for at in from..to {
            let (row, head) = (at / shape.kv_heads, at % shape.kv_heads);
            let slot = input.spans[owner[row]].slot(row);
            // SAFETY: each row of the step has its own queries and its own slot in the cache,
            // because the planner never assigns a slot twice. One task handles each key head of a row.
            let queries = unsafe { parts.0.part(at * group * shape.dim, group * shape.dim) };
            dispatch!(isa, simd => store(simd, &shape, &input, (row, head), slot, queries, &mut key, &parts.1, &parts.2));
        }
    });
    let tiles = tiles(input.spans, shape.kv_heads, (QUERIES / group).max(1));
    let (keys, values) = (&*keys, &*values);
    let out = Parts::new(out);
    let make = |index: usize| {
        let Tile {
            span,
            rows,
            kv_head,
        } = &tiles[index];
        let (rows, span) = (rows.clone(), &input.spans[*span]);
        let picked: Vec<Query<'_>> = rows
            .flat_map(|row| (0..group).map(move |g| (row, kv_head * group + g)))
            .map(|(row, head)| {
                let at = row * width + head * shape.dim;
                let visible = span.start + row - span.rows.start + 1;
                // SAFETY: a head of a row belongs to one tile, which is made once.
                let out = unsafe { out.part(at, shape.dim) };
                Query::new(&queries[at..at + shape.dim], visible, out)
            })
            .collect();
        let source = GroupedBlocks {
            keys,
            values,
            table: &span.blocks,
            heads: shape.kv_heads,
            head: *kv_head,
            dim: shape.dim,
            value_width: shape.value_width(),
        };
        segments::Tile {
            source,
            queries: picked,
        }
    };
    let length = |tile: &Tile| {
        let span = &input.spans[tile.span];
        span.start + tile.rows.end - span.rows.start
    };
    segments::attend(
        isa,
        shape.dim,
        &Vec::from_iter(tiles.iter().map(length)),
        &make,
    );
    memory::spare(queries);
}

/// Returns the index of each row's span.
fn owners(rows: usize, spans: &[Span]) -> Vec<usize> {
    let mut owner = vec![0; rows];
    spans
        .iter()
        .enumerate()
        .for_each(|(index, span)| owner[span.rows.clone()].fill(index));
    assert_eq!(
        spans.iter().map(|s| s.rows.len()).sum::<usize>(),
        rows,
        "spans cover the rows"
    );
    owner
}

/// Queries of adjacent rows that read the same keys.
struct Tile {
    span: usize,
    rows: Range<usize>,
    kv_head: usize,
}

fn tiles(spans: &[Span], kv_heads: usize, rows: usize) -> Vec<Tile> {
    let mut tiles = Vec::new();
    for (index, span) in spans.iter().enumerate() {
        // Head by head, so that a head's keys and values are still in the caches for its next tile.
        for kv_head in 0..kv_heads {
            tiles.extend(span.rows.clone().step_by(rows).rev().map(|from| Tile {
                span: index,
                rows: from..(from + rows).min(span.rows.end),
                kv_head,
            }));
        }
    }
    // Longest first, so that no thread works alone on a long tile at the end.
    tiles.sort_by_key(|tile| std::cmp::Reverse(spans[tile.span].positions().end));
    tiles
}

/// Stores a key head of a row with its value, and prepares its group of queries. `key` is room for one head.
#[inline(always)]
#[expect(clippy::too_many_arguments, reason = "what one head needs")]
fn store<S: Simd, T: Stored>(
    simd: S,
    shape: &Grouped,
    input: &GroupedInput<'_>,
    (row, head): (usize, usize),
    (block, token): (usize, usize),
    queries: &mut [f32],
    key: &mut [f32],
    keys: &Parts<'_, T>,
    values: &Parts<'_, T>,
) {
    let rows = input.qkv.len() / shape.row();
    let (dim, half) = (shape.dim, input.cos.len() / rows);
    let (cos, sin) = (
        &input.cos[row * half..][..half],
        &input.sin[row * half..][..half],
    );
    let (q, kv) = input.qkv[row * shape.row()..][..shape.row()].split_at(shape.heads * dim);
    let (k, v) = kv.split_at(shape.kv_heads * dim);

    let group = q[head * queries.len()..].chunks_exact(dim);
    for (from, to) in group.zip(queries.chunks_exact_mut(dim)) {
        turn_head(from, input.norms.map(|n| (n.0, n.2)), cos, sin, to);
        to.iter_mut().for_each(|x| *x *= shape.scale);
    }
    let key_norm = input.norms.map(|n| (n.1, n.2));
    turn_head(&k[head * dim..][..dim], key_norm, cos, sin, key);
    // The keys of a block's tokens are interleaved, so other rows may write between the elements of
    // this one. That is why each element is written separately, and never through a slice.
    let first = (block * shape.kv_heads + head) * dim * TOKENS + token;
    for (d, chunk) in key.chunks(LANES).enumerate() {
        let mut lanes = [0.0; LANES];
        lanes[..chunk.len()].copy_from_slice(chunk);
        let stored = T::narrow(simd, &lanes);
        for (i, &stored) in stored[..chunk.len()].iter().enumerate() {
            // SAFETY: only this head of this row writes this element.
            let to = unsafe { keys.part(first + (d * LANES + i) * TOKENS, 1) };
            to[0] = stored;
        }
    }
    let width = shape.value_width();
    let first = ((block * shape.kv_heads + head) * TOKENS + token) * width;
    // SAFETY: only this head of this row writes this range.
    let to = unsafe { values.part(first, width) };
    store_row(simd, &v[head * dim..][..dim], to);
}

/// Normalizes a head with a weight and an epsilon, if the model has them, and rotates it.
#[inline(always)]
fn turn_head(from: &[f32], by: Option<(&[f32], f32)>, cos: &[f32], sin: &[f32], to: &mut [f32]) {
    match by {
        Some((weight, epsilon)) => norm(from, weight, epsilon, to),
        None => to.copy_from_slice(from),
    }
    rotate(to, cos, sin, false);
}

/// Stores numbers, padded with zeros to whole vectors.
#[inline(always)]
fn store_row<S: Simd, T: Stored>(simd: S, from: &[f32], to: &mut [T]) {
    for (from, to) in from.chunks(LANES).zip(to.chunks_exact_mut(LANES)) {
        let mut lanes = [0.0; LANES];
        lanes[..from.len()].copy_from_slice(from);
        to.copy_from_slice(&T::narrow(simd, &lanes));
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{close, isas, numbers};
    use super::*;

    const SHAPE: Grouped = Grouped {
        heads: 6,
        kv_heads: 2,
        dim: 24,
        scale: 0.3,
    };
    /// The blocks are out of order, as in a pool with several sequences.
    fn table() -> Vec<u32> {
        (0..BLOCKS as u32).rev().collect()
    }
    const BLOCKS: usize = ROWS.div_ceil(TOKENS);
    const ROWS: usize = 2 * segments::length(SHAPE.dim) + 9;

    /// Computes a range of a sequence's rows.
    fn run<T: Stored>(isa: Isa, range: Range<usize>, keys: &mut [T], values: &mut [T]) -> Vec<f32> {
        let rows = range.len();
        let take =
            |all: Vec<f32>, width: usize| all[range.start * width..range.end * width].to_vec();
        let qkv = take(numbers(ROWS * SHAPE.row(), 1), SHAPE.row());
        let (cos, sin) = (
            take(numbers(ROWS * 12, 2), 12),
            take(numbers(ROWS * 12, 3), 12),
        );
        let spans = [Span {
            rows: 0..rows,
            start: range.start,
            blocks: table(),
        }];
        let (q_norm, k_norm) = (numbers(24, 4), numbers(24, 5));
        let norms = Some((&q_norm[..], &k_norm[..], 1e-5));
        let input = GroupedInput {
            qkv: &qkv,
            norms,
            cos: &cos,
            sin: &sin,
            spans: &spans,
        };
        let mut out = vec![f32::NAN; rows * 144];
        // The portable kernels would take seconds for the long steps.
        let isa = if rows > 200 { Isa::best() } else { isa };
        grouped(isa, SHAPE, input, keys, values, &mut out);
        out
    }
    fn caches<T: Stored>() -> (Vec<T>, Vec<T>) {
        let (keys, values) = SHAPE.block();
        (vec![T::ZERO; keys * BLOCKS], vec![T::ZERO; values * BLOCKS])
    }
    fn bits(x: &[f32]) -> Vec<u32> {
        x.iter().map(|x| x.to_bits()).collect()
    }
    fn check_pieces<T: Stored>() {
        let (mut keys, mut values) = caches::<T>();
        let whole = run(Isa::best(), 0..ROWS, &mut keys, &mut values);
        for isa in isas() {
            // Old numbers in reused blocks must not affect the result.
            let (mut keys, mut values) = (keys.clone(), values.clone());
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
            bits(&crate::division::record(threads, steps).0.concat())
        });
        assert!(one == some && one == many);
    }

    #[test]
    fn attention_is_a_softmax_over_what_came_before() {
        let shape = Grouped {
            heads: 2,
            kv_heads: 1,
            dim: 2,
            scale: 0.5,
        };
        let rows = ROWS;
        let qkv = numbers(rows * 8, 1);
        let (cos, sin) = (vec![1.0; rows], vec![0.0; rows]);
        let spans = [Span {
            rows: 0..rows,
            start: 0,
            blocks: table(),
        }];
        let input = GroupedInput {
            qkv: &qkv,
            norms: None,
            cos: &cos,
            sin: &sin,
            spans: &spans,
        };
        let (keys, values) = shape.block();
        let mut out = vec![0.0; rows * 4];
        grouped(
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
                close(&out[row * 4 + head * 2..][..2], &[mixed(0), mixed(1)]);
            }
        }
    }

    #[test]
    fn sequences_in_one_step_do_not_see_each_other() {
        let (mut keys, mut values) = caches::<f16>();
        let alone = run(Isa::best(), 0..20, &mut keys, &mut values);
        let qkv = [
            numbers(64 * SHAPE.row(), 1)[..20 * SHAPE.row()].to_vec(),
            numbers(5 * SHAPE.row(), 9),
        ]
        .concat();
        let (cos, sin) = (
            numbers(64 * 12, 2)[..25 * 12].to_vec(),
            numbers(64 * 12, 3)[..25 * 12].to_vec(),
        );
        let (q_norm, k_norm) = (numbers(24, 4), numbers(24, 5));
        let spans = [
            Span {
                rows: 0..20,
                start: 0,
                blocks: table(),
            },
            Span {
                rows: 20..25,
                start: 0,
                blocks: vec![3],
            },
        ];
        let norms = Some((&q_norm[..], &k_norm[..], 1e-5));
        let input = GroupedInput {
            qkv: &qkv,
            norms,
            cos: &cos,
            sin: &sin,
            spans: &spans,
        };
        let mut out = vec![0.0; 25 * 144];
        let (mut keys, mut values) = caches::<f16>();
        grouped(Isa::best(), SHAPE, input, &mut keys, &mut values, &mut out);
        assert_eq!(bits(&alone), bits(&out[..20 * 144]));
    }
}
