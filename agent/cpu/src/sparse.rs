//! Sparse attention over the keys that were selected for each token, and the indexer's scores that select them.
//!
//! Keys are gathered into panels of f32, `[vectors of channels, SPARSE_ATTENTION_KEYS_PER_PANEL]`. Each stage is one flat list of tasks
//! for all rows, so even a single token occupies many threads. A panel has its own softmax, and panels are added from
//! first to last, so the bits do not depend on the number of threads.

use half::f16;

use super::attention::shared_keys::{
    ATTENTION_VALUE_VECTORS_PER_PASS, ValueBandAccumulators, ZERO_VECTOR, accumulate_pv,
    accumulate_qk, finish_scores, pack_queries, softmax, update_max, write_normalized,
};
use super::attention::{KvElement, MlaShape};
use super::isa::{F32Lanes, Isa, LANES, Simd, dispatch};
use super::memory::{CacheAlignedF32Lanes, ScratchBuffer};
use super::pool::{self, DisjointSlice};
use super::rounding::zero_padded;
use super::rows::exp;

/// Keys in a panel.
const SPARSE_ATTENTION_KEYS_PER_PANEL: usize = 48;

/// The vectors that one tile has for each panel: its weights, followed by the result of their [`softmax`].
const SOFTMAX_SCRATCH_VECTORS_PER_PANEL: usize = SPARSE_ATTENTION_KEYS_PER_PANEL + 2;

/// Vectors of channels that a task gathers, if there are fewer panels than threads.
const VECTORS_PER_GATHER_TASK: usize = 8;

/// The maximum number of keys that a task of the indexer scores.
const MAX_KEYS_PER_INDEXER_TASK: usize = 16 * SPARSE_ATTENTION_KEYS_PER_PANEL;

/// A key in the element type of the KV cache.
#[derive(Debug, Clone, Copy)]
pub enum AttentionKeySlice<'a> {
    F16(&'a [f16]),
    F32(&'a [f32]),
}

/// The keys of some rows.
#[derive(Clone, Copy)]
pub struct SparseAttentionKeyAccessor<'a, 'b> {
    /// How many each row has.
    pub counts: &'b [usize],
    /// Returns a key by its row and its index in that row.
    pub get: &'b (dyn Fn(usize, usize) -> AttentionKeySlice<'a> + Sync),
}

/// One row's memory in [`attend`].
struct SparseAttentionRowScratch<'a> {
    /// `[tiles, channels]`.
    queries: &'a mut [CacheAlignedF32Lanes],
    /// `[panels, vectors, SPARSE_ATTENTION_KEYS_PER_PANEL]`.
    keys: &'a mut [CacheAlignedF32Lanes],
    /// `[panels, tiles, SOFTMAX_SCRATCH_VECTORS_PER_PANEL]`.
    weights: &'a mut [CacheAlignedF32Lanes],
}

/// What a task of the first stage reads: a panel of keys or a tile of queries.
enum SparseAttentionGatherTask<'a> {
    KeyPanel { row: usize, panel: usize },
    QueryTile(&'a [f32]),
}

/// See `DeviceOps::attend_selected`. `queries` is `[rows, heads, key_dim]`, and `out` is `[rows, heads, value_dim]`.
/// Without `queries`, they are in `out`, and the results replace them.
pub fn attend(
    isa: Isa,
    shape: MlaShape,
    queries: Option<&[f32]>,
    keys: SparseAttentionKeyAccessor<'_, '_>,
    sinks: Option<&[f32]>,
    out: &mut [f32],
) {
    let tiles = shape.heads.div_ceil(LANES);
    let vectors = shape.key_dim.div_ceil(LANES);
    let sizes = keys.counts.iter().map(|count| {
        let panels = count.div_ceil(SPARSE_ATTENTION_KEYS_PER_PANEL);
        [
            tiles * vectors * LANES,
            panels * vectors * SPARSE_ATTENTION_KEYS_PER_PANEL,
            panels * tiles * SOFTMAX_SCRATCH_VECTORS_PER_PANEL,
        ]
    });
    let mut scratch = ScratchBuffer::new(sizes.clone().flatten().sum());
    let mut rest = &mut scratch[..];
    let mut rows = Vec::new();
    for sizes in sizes {
        let [queries, keys, weights] =
            sizes.map(|size| rest.split_off_mut(..size).expect("the sizes add up"));
        rows.push(SparseAttentionRowScratch {
            queries,
            keys,
            weights,
        });
    }

    gather_all(isa, shape, queries.unwrap_or(out), keys, &mut rows);
    compute_weights(isa, shape, keys.counts, &mut rows);

    let out = DisjointSlice::new(out);
    let bands = shape
        .value_dim
        .div_ceil(ATTENTION_VALUE_VECTORS_PER_PASS * LANES);
    pool::run(rows.len() * bands * tiles, &|task| {
        let row = task / tiles / bands;
        let band = task / tiles % bands;
        let tile = task % tiles;
        let sinks = sinks.map_or([f32::NEG_INFINITY; LANES], |sinks| {
            zero_padded(&sinks[tile * LANES..])
        });
        let first = band * ATTENTION_VALUE_VECTORS_PER_PASS * LANES;
        let count = (shape.value_dim - first).min(ATTENTION_VALUE_VECTORS_PER_PASS * LANES);
        let heads = tile * LANES..shape.heads.min((tile + 1) * LANES);
        // SAFETY: a band of a head belongs to one task.
        let out = heads.map(|head| unsafe {
            out.slice_mut((row * shape.heads + head) * shape.value_dim + first, count)
        });
        dispatch!(isa, simd => {
            let (sums, weight_sum) = rows[row].accumulate_values(simd, shape, keys.counts[row], tile, band, sinks);
            write_normalized(simd, &sums, &weight_sum, out);
        });
    });
}

/// See `Ops::index_scores`. `queries` is `[rows, heads, head_dim]`, and `weights` is `[rows, heads]`. `out` has the
/// scores of one row after another.
pub fn index_scores(
    isa: Isa,
    queries: &[f32],
    weights: &[f32],
    keys: SparseAttentionKeyAccessor<'_, '_>,
    mut out: &mut [f32],
) {
    let heads = weights.len() / keys.counts.len();
    let head_dim = queries.len() / weights.len();
    let channels = head_dim.next_multiple_of(LANES);
    let size = heads.div_ceil(LANES) * channels;
    let mut packed_queries = ScratchBuffer::new(keys.counts.len() * size);
    pool::for_each_chunk(&mut packed_queries, LANES, |vector, packed_queries| {
        let row = vector * LANES / size;
        let line = vector * LANES % size;
        let row_queries = &queries[row * heads * head_dim..][..heads * head_dim];
        let tile = &row_queries[line / channels * LANES * head_dim..];
        pack_queries(tile, head_dim, line % channels, packed_queries);
    });

    // Equally many tasks for each thread, and at least two, so that others can relieve a slow one. The end
    // of each row may add one.
    let task_count = out
        .len()
        .div_ceil(MAX_KEYS_PER_INDEXER_TASK)
        .next_multiple_of(2 * pool::threads());
    let task_count = (task_count + 1).saturating_sub(keys.counts.len()).max(1);
    let keys_per_task = out
        .len()
        .div_ceil(task_count)
        .next_multiple_of(SPARSE_ATTENTION_KEYS_PER_PANEL / 4)
        .max(SPARSE_ATTENTION_KEYS_PER_PANEL);
    let mut tasks = Vec::with_capacity(task_count + keys.counts.len());
    for (row, count) in keys.counts.iter().enumerate() {
        let scores = out.split_off_mut(..*count).expect("each key has a score");
        tasks.extend(
            scores
                .chunks_mut(keys_per_task)
                .enumerate()
                .map(|(at, out)| (row, at * keys_per_task, out)),
        );
    }
    pool::for_each(&mut tasks, |_, (row, first, out)| {
        let mut panel = ScratchBuffer::new(channels / LANES * SPARSE_ATTENTION_KEYS_PER_PANEL);
        let packed_queries = &packed_queries[*row * size..][..size];
        let weights = &weights[*row * heads..][..heads];
        for (first, out) in (*first..)
            .step_by(SPARSE_ATTENTION_KEYS_PER_PANEL)
            .zip(out.chunks_mut(SPARSE_ATTENTION_KEYS_PER_PANEL))
        {
            gather_keys(isa, keys, *row, first..first + out.len(), 0, &mut panel);
            dispatch!(isa, simd => index_panel(simd, isa, packed_queries, weights, &panel, out));
        }
    });
}

impl SparseAttentionKeyAccessor<'_, '_> {
    /// The keys of a row in f32, `[count, key_dim]`.
    pub fn to_f32(&self, row: usize) -> Vec<f32> {
        let mut all = Vec::new();
        for key in 0..self.counts[row] {
            match (self.get)(row, key) {
                AttentionKeySlice::F16(key) => all.extend(key.iter().map(|x| x.to_f32())),
                AttentionKeySlice::F32(key) => all.extend(key),
            }
        }
        all
    }
}

/// Fills the key panels and the packed queries of all rows.
fn gather_all(
    isa: Isa,
    shape: MlaShape,
    queries: &[f32],
    keys: SparseAttentionKeyAccessor<'_, '_>,
    rows: &mut [SparseAttentionRowScratch<'_>],
) {
    let vectors = shape.key_dim.div_ceil(LANES);
    let panels: usize = keys
        .counts
        .iter()
        .map(|count| count.div_ceil(SPARSE_ATTENTION_KEYS_PER_PANEL))
        .sum();
    let band = if panels < pool::threads() {
        VECTORS_PER_GATHER_TASK
    } else {
        vectors
    };
    let sources = panels + rows.len() * shape.heads.div_ceil(LANES);
    let mut tasks = Vec::with_capacity(sources * vectors.div_ceil(band));
    let queries = queries.chunks(shape.heads * shape.key_dim);
    for (row, (scratch, queries)) in rows.iter_mut().zip(queries).enumerate() {
        for (panel, lines) in scratch
            .keys
            .chunks_mut(vectors * SPARSE_ATTENTION_KEYS_PER_PANEL)
            .enumerate()
        {
            let bands = lines
                .chunks_mut(band * SPARSE_ATTENTION_KEYS_PER_PANEL)
                .enumerate();
            tasks.extend(bands.map(|(at, lines)| {
                (
                    SparseAttentionGatherTask::KeyPanel { row, panel },
                    at,
                    lines,
                )
            }));
        }
        let tiles = queries.chunks(LANES * shape.key_dim);
        for (tile, lines) in tiles.zip(scratch.queries.chunks_mut(vectors * LANES)) {
            let bands = lines.chunks_mut(band * LANES).enumerate();
            tasks.extend(
                bands.map(|(at, lines)| (SparseAttentionGatherTask::QueryTile(tile), at, lines)),
            );
        }
    }
    pool::for_each(&mut tasks, |_, (source, at, lines)| {
        let channel = *at * band * LANES;
        match *source {
            SparseAttentionGatherTask::KeyPanel { row, panel } => {
                let key_range = panel * SPARSE_ATTENTION_KEYS_PER_PANEL
                    ..keys.counts[row].min((panel + 1) * SPARSE_ATTENTION_KEYS_PER_PANEL);
                gather_keys(isa, keys, row, key_range, channel, lines);
            }
            SparseAttentionGatherTask::QueryTile(tile) => {
                pack_queries(tile, shape.key_dim, channel, lines);
            }
        }
    });
}

/// Computes the softmax weights of each panel for each tile.
fn compute_weights(
    isa: Isa,
    shape: MlaShape,
    counts: &[usize],
    rows: &mut [SparseAttentionRowScratch<'_>],
) {
    let vectors = shape.key_dim.div_ceil(LANES);
    let mut tasks = Vec::with_capacity(
        rows.iter()
            .map(|row| row.weights.len() / SOFTMAX_SCRATCH_VECTORS_PER_PANEL)
            .sum(),
    );
    for (row, count) in rows.iter_mut().zip(counts) {
        let mut weights = row.weights.chunks_mut(SOFTMAX_SCRATCH_VECTORS_PER_PANEL);
        for (panel, keys) in row
            .keys
            .chunks(vectors * SPARSE_ATTENTION_KEYS_PER_PANEL)
            .enumerate()
        {
            let count = SPARSE_ATTENTION_KEYS_PER_PANEL
                .min(count - panel * SPARSE_ATTENTION_KEYS_PER_PANEL);
            let tiles = row.queries.chunks(vectors * LANES).zip(&mut weights);
            tasks.extend(tiles.map(|(queries, weights)| (queries, keys, count, weights)));
        }
    }
    pool::for_each(&mut tasks, |_, (queries, keys, count, weights)| {
        compute_scores(isa, queries, keys, shape.scale, &mut weights[..*count]);
        dispatch!(isa, _simd => {
            let sums = softmax(&mut weights[..*count]);
            weights[SPARSE_ATTENTION_KEYS_PER_PANEL..].copy_from_slice(&sums);
        });
    });
}

impl SparseAttentionRowScratch<'_> {
    /// The weighted values of a tile in a band of channels, and the sum of the weights.
    #[inline(always)]
    fn accumulate_values<S: Simd>(
        &self,
        simd: S,
        shape: MlaShape,
        count: usize,
        tile: usize,
        band: usize,
        sinks: F32Lanes,
    ) -> (ValueBandAccumulators, F32Lanes) {
        let tiles = shape.heads.div_ceil(LANES);
        let vectors = shape.key_dim.div_ceil(LANES);
        let weights = self
            .weights
            .as_chunks::<SOFTMAX_SCRATCH_VECTORS_PER_PANEL>()
            .0;
        let panels = self
            .keys
            .as_chunks::<SPARSE_ATTENTION_KEYS_PER_PANEL>()
            .0
            .chunks(vectors);
        let mut max_score = sinks;
        for panel in 0..panels.len() {
            update_max(
                &mut max_score,
                &weights[panel * tiles + tile][SPARSE_ATTENTION_KEYS_PER_PANEL].0,
            );
        }

        let mut weight_sum = [0.0; LANES];
        for head in 0..LANES {
            weight_sum[head] = exp(sinks[head] - max_score[head]);
        }
        let mut sums = [[ZERO_VECTOR; ATTENTION_VALUE_VECTORS_PER_PASS]; LANES];
        let mut scaled = [ZERO_VECTOR; SPARSE_ATTENTION_KEYS_PER_PANEL];
        for (panel, keys) in panels.enumerate() {
            let [weights @ .., panel_max, panel_sum] = &weights[panel * tiles + tile];
            let mut factors = [0.0; LANES];
            for head in 0..LANES {
                factors[head] = exp(panel_max.0[head] - max_score[head]);
                weight_sum[head] += factors[head] * panel_sum.0[head];
            }
            let scaled = &mut scaled[..SPARSE_ATTENTION_KEYS_PER_PANEL
                .min(count - panel * SPARSE_ATTENTION_KEYS_PER_PANEL)];
            for (scaled, weights) in scaled.iter_mut().zip(weights) {
                let product =
                    simd.mul_add(simd.load(&weights.0), simd.load(&factors), simd.splat(0.0));
                simd.store(product, &mut scaled.0);
            }
            // The last vector stands in for a missing one.
            let values = std::array::from_fn(|at| {
                &keys[(band * ATTENTION_VALUE_VECTORS_PER_PASS + at).min(vectors - 1)][..]
            });
            accumulate_pv(simd, scaled, values, &mut sums);
        }
        (sums, weight_sum)
    }
}

/// Fills a panel, or its vectors from a `channel` on, with some keys of a row.
fn gather_keys(
    isa: Isa,
    keys: SparseAttentionKeyAccessor<'_, '_>,
    row: usize,
    key_range: std::ops::Range<usize>,
    channel: usize,
    panel: &mut [CacheAlignedF32Lanes],
) {
    let panel = panel.as_chunks_mut::<SPARSE_ATTENTION_KEYS_PER_PANEL>().0;
    let mut cached_keys = [AttentionKeySlice::F32(&[]); SPARSE_ATTENTION_KEYS_PER_PANEL];
    let cached_keys = &mut cached_keys[..key_range.len()];
    dispatch!(isa, simd => {
        for (key, number) in cached_keys.iter_mut().zip(key_range) {
            *key = (keys.get)(row, number);
            if let AttentionKeySlice::F16(key) = key {
                for at in (0..panel.len().min(VECTORS_PER_GATHER_TASK)).step_by(2) {
                    simd.prefetch_l1(key.as_ptr().wrapping_add(channel + at * LANES));
                }
            }
        }
        for (column, key) in cached_keys.iter().enumerate() {
            match key {
                AttentionKeySlice::F16(key) => widen_key(simd, &key[channel..], column, panel),
                AttentionKeySlice::F32(key) => widen_key(simd, &key[channel..], column, panel),
            }
        }
    });
}

#[inline(always)]
fn widen_key<S: Simd, T: KvElement>(
    simd: S,
    key: &[T],
    column: usize,
    panel: &mut [[CacheAlignedF32Lanes; SPARSE_ATTENTION_KEYS_PER_PANEL]],
) {
    let (vectors, tail) = key.as_chunks();
    for (vector, lines) in vectors.iter().zip(&mut *panel) {
        simd.store(T::widen(simd, vector), &mut lines[column].0);
    }
    if let Some(lines) = panel.get_mut(vectors.len()) {
        let mut last = [T::ZERO; LANES];
        last[..tail.len()].copy_from_slice(tail);
        simd.store(T::widen(simd, &last), &mut lines[column].0);
    }
}

#[inline(always)]
fn index_panel<S: Simd>(
    simd: S,
    isa: Isa,
    queries: &[CacheAlignedF32Lanes],
    weights: &[f32],
    panel: &[CacheAlignedF32Lanes],
    out: &mut [f32],
) {
    let mut products = [ZERO_VECTOR; SPARSE_ATTENTION_KEYS_PER_PANEL];
    let mut sums = [ZERO_VECTOR; SPARSE_ATTENTION_KEYS_PER_PANEL];
    let products = &mut products[..out.len()];
    for (queries, weights) in queries
        .chunks(panel.len() / SPARSE_ATTENTION_KEYS_PER_PANEL * LANES)
        .zip(weights.chunks(LANES))
    {
        compute_scores(isa, queries, panel, 1.0, products);
        let weights = simd.load(&zero_padded(weights));
        for (sum, products) in sums.iter_mut().zip(&*products) {
            let mut positive = ZERO_VECTOR.0;
            update_max(&mut positive, &products.0);
            simd.store(
                simd.mul_add(weights, simd.load(&positive), simd.load(&sum.0)),
                &mut sum.0,
            );
        }
    }
    // Each round halves the lanes of a key.
    for round in 1..=LANES.ilog2() {
        for at in 0..SPARSE_ATTENTION_KEYS_PER_PANEL >> round {
            simd.store(simd.pairwise_add(&sums.as_chunks().0[at]), &mut sums[at].0);
        }
    }
    for (out, scores) in out.chunks_mut(LANES).zip(&sums) {
        out.copy_from_slice(&scores.0[..out.len()]);
    }
}

/// Multiplies a tile of queries by the first keys of a panel.
fn compute_scores(
    isa: Isa,
    queries: &[CacheAlignedF32Lanes],
    panel: &[CacheAlignedF32Lanes],
    factor: f32,
    out: &mut [CacheAlignedF32Lanes],
) {
    dispatch!(isa, simd => {
        let mut sums = [[ZERO_VECTOR; 2]; SPARSE_ATTENTION_KEYS_PER_PANEL];
        accumulate_qk(simd, queries, panel.as_chunks().0, out.len(), &mut sums, |_| ());
        finish_scores(simd, &sums, factor, out);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scaling;
    use crate::tests::{isas, numbers};

    /// No size is a whole number of vectors, and a key is gathered in two bands.
    const SHAPE: MlaShape = MlaShape {
        heads: 19,
        key_dim: 136,
        value_dim: 70,
        scale: 0.2,
    };
    const COUNTS: [usize; 3] = [
        2 * SPARSE_ATTENTION_KEYS_PER_PANEL + 7,
        1,
        SPARSE_ATTENTION_KEYS_PER_PANEL,
    ];

    /// The attention and the index scores of some rows.
    fn run(isa: Isa, rows: std::ops::Range<usize>) -> [Vec<f32>; 2] {
        let wide = numbers(200 * SHAPE.key_dim, 1);
        let narrow: Vec<_> = wide.iter().map(|x| f16::from_f32(*x)).collect();
        let keys = SparseAttentionKeyAccessor {
            counts: &COUNTS[rows.clone()],
            get: &|row, key| {
                let at = (rows.start + row + key) * SHAPE.key_dim;
                match key {
                    ..5 => AttentionKeySlice::F32(&wide[at..][..SHAPE.key_dim]),
                    _ => AttentionKeySlice::F16(&narrow[at..][..SHAPE.key_dim]),
                }
            },
        };
        let own = |width| numbers(rows.end * width, 2).split_off(rows.start * width);
        let queries = own(SHAPE.heads * SHAPE.key_dim);
        let sinks = numbers(SHAPE.heads, 3);
        let mut out = vec![f32::NAN; rows.len() * SHAPE.heads * SHAPE.value_dim];
        attend(isa, SHAPE, Some(&queries), keys, Some(&sinks), &mut out);
        let mut scores = vec![f32::NAN; keys.counts.iter().sum()];
        index_scores(isa, &queries, &own(SHAPE.heads), keys, &mut scores);
        [out, scores]
    }

    #[test]
    fn batches_threads_and_instruction_sets_give_the_same_bits() {
        let alone = [0..1, 1..2, 2..3].map(|row| run(Isa::best(), row));
        let expected = [0, 1].map(|part| alone.each_ref().map(|row| &row[part][..]).concat());
        for isa in isas() {
            for threads in [1, 3, 64] {
                let (together, _) = scaling::record(threads, || run(isa, 0..3));
                assert!(together == expected, "{isa:?}, {threads} threads");
            }
        }
    }
}
