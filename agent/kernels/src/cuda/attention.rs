//! Attention over a paged cache: the portable kernel for grouped, latent and sparse attention, in
//! prefill and in decoding.
//!
//! A plane takes a few heads of one row, and reads its keys in tiles: first each thread scores one
//! key, then each sums some columns of the tile's values. The tiles are dealt to [`SPLITS`] partial
//! softmaxes, which are merged in order. With few rows, each split has a plane of its own and a
//! second kernel merges them; with many, one plane does it all. Both give the same bits.
//!
//! Sources: Milakov and Gimelshein 2018 (online softmax); Dao et al. 2023 (Flash-Decoding).

use burn::tensor::Tensor;
use cubecl::prelude::*;

use super::cache::{Cache, Keys, key_count, slot};
use super::card::{Buffer, LOWEST, PLANES, element, grid};
use super::nvidia::{claim_registers, converge};
use super::step::Plan;
use crate::{Grouped, HeadNorms, Latent, ledger};

/// Enough to give each processor of an A100 several planes, with one row and 32 heads.
const SPLITS: usize = 32;

/// With more partial results than this, there are enough rows to fill the card without splits.
const PARTIAL_BYTES: usize = 32 << 20;

/// With more heads than this in a step, a plane takes several, which share each key that it reads.
const FEW_HEADS: usize = 128;

/// The most sums that a thread keeps. More would not fit into its registers twice.
const SUMS: usize = 32;

/// What attention has seen before, as if it were one more key.
pub struct Prior {
    /// The logarithm of its weight: `[rows, heads]`, or `[heads]` for all rows.
    pub(super) logits: Buffer,
    /// `[rows, heads, rank]`; `None` stands for zeros.
    pub(super) values: Option<Buffer>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Shape {
    pub(super) heads: usize,
    pub(super) kv_heads: usize,
    /// Numbers in a key, and in a value.
    pub(super) width: usize,
    pub(super) rank: usize,
    /// Where the value begins among the numbers of a key-value head, and how many those are.
    pub(super) value: usize,
    pub(super) stride: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Variant {
    shape: Shape,
    lanes: usize,
    run: usize,
    /// Heads for each plane.
    tile: usize,
    /// Numbers in a vector, and vectors of a value for each thread.
    size: usize,
    vectors: usize,
    is_split: bool,
}

impl Cache {
    /// See [`crate::Ops::attend`].
    pub fn attend_grouped(
        &mut self,
        grouped: Grouped,
        norms: Option<&HeadNorms>,
        qkv: Tensor<2>,
        plan: &Plan,
    ) -> Tensor<2> {
        let queries = self.put_grouped(grouped, norms, qkv, plan);
        self.attend_stored(grouped, &queries, &plan.keys)
    }

    /// Attends `queries`, `[rows, heads, dim]`, to any stored keys. Returns `[rows, heads * dim]`.
    pub(super) fn attend_stored(
        &self,
        grouped: Grouped,
        queries: &Buffer,
        keys: &Keys,
    ) -> Tensor<2> {
        let Grouped { heads, dim, .. } = grouped;
        let shape = Shape {
            heads,
            kv_heads: grouped.kv_heads,
            width: dim,
            rank: dim,
            value: dim,
            stride: 2 * dim,
        };
        let (out, _) = self.attend(shape, grouped.scale, queries, keys, None);
        self.card.wrap(out, [keys.rows, heads * dim])
    }

    /// Attends `queries`, `[rows, heads, width]`, to stored rows whose first `rank` numbers are the
    /// values. Returns `[rows, heads, rank]`.
    pub fn attend_latent(&self, shape: Latent, queries: Tensor<3>, keys: &Keys) -> Tensor<3> {
        let (out, _) = self.attend(shape.into(), shape.scale, &Buffer::of(queries), keys, None);
        self.card.wrap(out, [keys.rows, shape.heads, shape.rank])
    }

    /// Like [`Cache::attend_latent`], with one softmax over the keys in several caches. `sinks`,
    /// `[heads]`, are further logits that only enlarge its denominator.
    pub fn attend_all(
        shape: Latent,
        queries: Tensor<3>,
        sinks: Tensor<1>,
        sources: &[(&Self, Keys)],
    ) -> Tensor<3> {
        let (rows, queries) = (queries.dims()[0], Buffer::of(queries));
        let mut prior = Prior {
            logits: Buffer::of(sinks),
            values: None,
        };
        for (cache, keys) in sources {
            let (out, logits) =
                cache.attend(shape.into(), shape.scale, &queries, keys, Some(&prior));
            prior = Prior {
                logits,
                values: Some(out),
            };
        }
        let out = prior.values.expect("there is a source");
        sources[0].0.card.wrap(out, [rows, shape.heads, shape.rank])
    }

    /// Returns the result, and the logarithm of each softmax's denominator.
    fn attend(
        &self,
        shape: Shape,
        scale: f32,
        queries: &Buffer,
        keys: &Keys,
        prior: Option<&Prior>,
    ) -> (Buffer, Buffer) {
        match self.suits_flash(shape, keys.run) {
            true => self.flash(shape, scale, queries, keys, prior),
            false => self.attend_portably(shape, scale, queries, keys, prior),
        }
    }

    pub(super) fn attend_portably(
        &self,
        shape: Shape,
        scale: f32,
        queries: &Buffer,
        keys: &Keys,
        prior: Option<&Prior>,
    ) -> (Buffer, Buffer) {
        let (card, heads) = (&self.card, keys.rows * shape.heads);
        let variant = Variant::new(shape, keys, card.lanes);
        let (out, logits) = (card.empty(heads * shape.rank), card.empty(heads));
        let (splits, partials) = match variant.is_split {
            true => (SPLITS, card.empty(heads * SPLITS * (shape.rank + 2))),
            false => (1, out.clone()),
        };
        let prior_logits = || prior.map(|prior| prior.logits.arg()).into();
        let prior_values = || {
            prior
                .and_then(|prior| Some(prior.values.as_ref()?.arg()))
                .into()
        };

        keys.count(self.width * self.dtype.size());
        ledger::moved(queries.bytes, partials.bytes);
        // SAFETY: the keys name only slots of this cache, and `queries` has their rows.
        unsafe {
            attend::launch_unchecked(
                &card.client,
                grid(
                    (shape.heads / variant.tile * splits).div_ceil(PLANES),
                    keys.rows,
                    1,
                ),
                card.cube(),
                variant.size,
                queries.arg(),
                self.arg(),
                keys.table.arg(),
                prior_logits(),
                prior_values(),
                partials.arg(),
                logits.arg(),
                scale,
                variant,
                element(self.dtype),
            );
        }
        if variant.is_split {
            ledger::moved(partials.bytes, out.bytes);
            merge::launch(
                &card.client,
                grid(shape.heads, keys.rows, 1),
                card.cube(),
                partials.arg(),
                keys.table.arg(),
                prior_logits(),
                prior_values(),
                out.arg(),
                logits.arg(),
                shape.rank,
                card.lanes,
            );
        }
        (out, logits)
    }
}

/// The fewest rows that are computed without splits, and the fewest with several heads in a plane.
pub fn thresholds(heads: usize, rank: usize) -> [usize; 2] {
    [PARTIAL_BYTES / (4 * SPLITS * (rank + 2)), FEW_HEADS].map(|most| most / heads + 1)
}

impl From<Latent> for Shape {
    fn from(latent: Latent) -> Self {
        Self {
            heads: latent.heads,
            kv_heads: 1,
            width: latent.width,
            rank: latent.rank,
            value: 0,
            stride: latent.width,
        }
    }
}

impl Variant {
    fn new(shape: Shape, keys: &Keys, lanes: usize) -> Self {
        let [unsplit, shared] = thresholds(shape.heads, shape.rank);
        let is_aligned = shape.width.is_multiple_of(4) && shape.rank.is_multiple_of(4);
        let size = if is_aligned { 4 } else { 1 };
        let vectors = shape.rank.div_ceil(size * lanes);
        let most = match keys.rows < shared {
            true => 1,
            false => (SUMS / (vectors * size)).clamp(1, 8),
        };
        let group = shape.heads / shape.kv_heads;
        Self {
            shape,
            lanes,
            run: keys.run,
            tile: (1..=most)
                .rfind(|tile| group.is_multiple_of(*tile))
                .unwrap_or(1),
            size,
            vectors,
            is_split: keys.rows < unsplit,
        }
    }
}

/// A softmax over some keys, for each head of a plane.
#[derive(CubeType)]
struct Partial {
    /// The largest logit, to which the other two refer.
    largest: Array<f32>,
    /// The sum of the weights.
    total: Array<f32>,
    /// The weighted sums of this thread's columns, `[heads, vectors, size]`.
    sums: Array<f32>,
}

#[cube]
impl Partial {
    fn new(#[comptime] variant: Variant) -> Partial {
        let count = comptime!(variant.tile * variant.vectors * variant.size);
        let mut partial = Partial {
            largest: Array::new(variant.tile),
            total: Array::new(variant.tile),
            sums: Array::new(count),
        };
        #[unroll]
        for h in 0..variant.tile {
            partial.largest[h] = LOWEST;
            partial.total[h] = 0.0;
        }
        #[unroll]
        for i in 0..count {
            partial.sums[i] = 0.0;
        }
        partial
    }
}

/// Writes to `out`: the result, or `[rows, heads, SPLITS, rank + 2]` for [`merge`].
#[cube(launch_unchecked)]
fn attend<C: Float, V: Size>(
    queries: &[Vector<f32, V>],
    cache: &[Vector<C, V>],
    table: &[u32],
    prior_logits: ComptimeOption<&[f32]>,
    prior_values: ComptimeOption<&[f32]>,
    out: &mut [f32],
    logits: &mut [f32],
    scale: f32,
    #[comptime] variant: Variant,
    #[define(C)] _type: ElemType,
) {
    claim_registers();
    let shape = variant.shape;
    let each = comptime!(variant.vectors * variant.size);
    let tiles = comptime!(shape.heads / variant.tile);
    let row = CUBE_POS_Y as usize;
    let plane = ABSOLUTE_POS_X as usize / variant.lanes;
    let first = row * shape.heads + plane % tiles * variant.tile;
    let splits = key_count(table, row).div_ceil(variant.lanes).min(SPLITS);

    if variant.is_split {
        let split = plane / tiles;
        if split < splits {
            let part = scan(queries, cache, table, first, split, scale, variant);
            #[unroll]
            for h in 0..variant.tile {
                let start = ((first + h) * SPLITS + split) * (shape.rank + 2);
                out[start + shape.rank] = part.largest[h];
                out[start + shape.rank + 1] = part.total[h];
                #[unroll]
                for i in 0..each {
                    if column(i, variant) < shape.rank {
                        out[start + column(i, variant)] = part.sums[h * each + i];
                    }
                }
            }
        }
    } else if plane < tiles {
        let mut all = Partial::new(variant);
        #[unroll]
        for h in 0..variant.tile {
            let (largest, total) = prior_weight(prior_logits, first + h);
            all.largest[h] = largest;
            all.total[h] = total;
            #[unroll]
            for i in 0..each {
                let at = (first + h) * shape.rank + column(i, variant).min(shape.rank - 1);
                all.sums[h * each + i] = prior_value(prior_values, at);
            }
        }
        for split in 0..splits {
            let part = scan(queries, cache, table, first, split, scale, variant);
            #[unroll]
            for h in 0..variant.tile {
                let (largest, old, new) = factors(all.largest[h], part.largest[h]);
                all.largest[h] = largest;
                all.total[h] = fma(part.total[h], new, all.total[h] * old);
                #[unroll]
                for i in h * each..(h + 1) * each {
                    all.sums[i] = fma(part.sums[i], new, all.sums[i] * old);
                }
            }
        }
        #[unroll]
        for h in 0..variant.tile {
            logits[first + h] = all.largest[h] + all.total[h].ln();
            #[unroll]
            for i in 0..each {
                if column(i, variant) < shape.rank {
                    out[(first + h) * shape.rank + column(i, variant)] =
                        average(all.sums[h * each + i], all.total[h]);
                }
            }
        }
    }
}

/// Computes one split for a plane's heads. `first` counts the heads of all earlier rows too.
#[cube]
fn scan<C: Float, V: Size>(
    queries: &[Vector<f32, V>],
    cache: &[Vector<C, V>],
    table: &[u32],
    first: usize,
    split: usize,
    scale: f32,
    #[comptime] variant: Variant,
) -> Partial {
    let shape = variant.shape;
    let size = variant.size;
    let each = comptime!(variant.vectors * size);
    let lane = UNIT_POS as usize % variant.lanes;
    let row = first / shape.heads;
    let kv_head = first % shape.heads / comptime!(shape.heads / shape.kv_heads);
    let count = key_count(table, row);
    let mut part = Partial::new(variant);

    for begin in range_stepped(split * variant.lanes, count, SPLITS * variant.lanes) {
        let own = slot(table, row, (begin + lane).min(count - 1), variant.run);
        let key = (own * shape.kv_heads + kv_head) * comptime!(shape.stride / size);
        let mut weights = Array::<f32>::new(variant.tile);
        #[unroll]
        for h in 0..variant.tile {
            weights[h] = 0.0;
        }
        for vector in 0..comptime!(shape.width / size) {
            let numbers = Vector::<f32, V>::cast_from(cache[key + vector]);
            #[unroll]
            for h in 0..variant.tile {
                let query = queries[(first + h) * comptime!(shape.width / size) + vector];
                #[unroll]
                for k in 0..size {
                    weights[h] = fma(query.extract(k), numbers.extract(k), weights[h]);
                }
            }
        }

        #[unroll]
        for h in 0..variant.tile {
            converge();
            let logit = select(begin + lane < count, weights[h] * scale, LOWEST);
            let (largest, old, _) = factors(part.largest[h], plane_max(logit));
            weights[h] = (logit - largest).exp();
            part.largest[h] = largest;
            part.total[h] = fma(part.total[h], old, plane_sum(weights[h]));
            #[unroll]
            for i in h * each..(h + 1) * each {
                part.sums[i] *= old;
            }
        }

        converge();
        // Threads beyond the last key repeat it with a weight of 0.
        for other in 0..variant.lanes {
            let value =
                plane_shuffle(key as u32, other as u32) as usize + comptime!(shape.value / size);
            let mut shared = Array::<f32>::new(variant.tile);
            #[unroll]
            for h in 0..variant.tile {
                shared[h] = plane_shuffle(weights[h], other as u32);
            }
            #[unroll]
            for v in 0..variant.vectors {
                let vector = (v * variant.lanes + lane).min(comptime!(shape.rank / size - 1));
                let numbers = Vector::<f32, V>::cast_from(cache[value + vector]);
                #[unroll]
                for h in 0..variant.tile {
                    #[unroll]
                    for k in 0..size {
                        let i = h * each + v * size + k;
                        part.sums[i] = fma(shared[h], numbers.extract(k), part.sums[i]);
                    }
                }
            }
        }
    }
    part
}

/// A cube takes one head of one row.
#[cube(launch)]
fn merge(
    partials: &[f32],
    table: &[u32],
    prior_logits: ComptimeOption<&[f32]>,
    prior_values: ComptimeOption<&[f32]>,
    out: &mut [f32],
    logits: &mut [f32],
    rank: usize,
    #[comptime] lanes: usize,
) {
    let head = CUBE_POS;
    let splits = key_count(table, CUBE_POS_Y as usize)
        .div_ceil(lanes)
        .min(SPLITS);
    for column in range_stepped(UNIT_POS as usize, rank, CUBE_DIM as usize) {
        let prior = prior_weight(prior_logits, head);
        let mut largest = prior.0;
        let mut total = prior.1;
        let mut sum = prior_value(prior_values, head * rank + column);
        for split in 0..splits {
            let start = (head * SPLITS + split) * (rank + 2);
            let (larger, old, new) = factors(largest, partials[start + rank]);
            largest = larger;
            total = fma(partials[start + rank + 1], new, total * old);
            sum = fma(partials[start + column], new, sum * old);
        }
        out[head * rank + column] = average(sum, total);
        if column == 0 {
            logits[head] = largest + total.ln();
        }
    }
}

/// The column of a value that a thread's `i`th sum belongs to.
#[cube]
fn column(#[comptime] i: usize, #[comptime] variant: Variant) -> usize {
    let vector = comptime!(i / variant.size * variant.lanes) + UNIT_POS as usize % variant.lanes;
    vector * variant.size + comptime!(i % variant.size)
}

/// The larger of two logits, and the factors that refer the sums of each to it.
#[cube]
fn factors(old: f32, new: f32) -> (f32, f32, f32) {
    let largest = old.max(new);
    (largest, (old - largest).exp(), (new - largest).exp())
}

/// A row without keys gets zeros.
#[cube]
fn average(sum: f32, total: f32) -> f32 {
    select(total == 0.0, 0.0, sum / total)
}

/// The largest logit and the sum of the weights before the first key.
#[cube]
fn prior_weight(logits: ComptimeOption<&[f32]>, head: usize) -> (f32, f32) {
    let mut largest = LOWEST.runtime();
    let mut total = 0.0f32;
    #[comptime]
    if let ComptimeOption::Some(logits) = logits {
        largest = logits[head % logits.len()];
        total = 1.0;
    }
    (largest, total)
}

#[cube]
fn prior_value(values: ComptimeOption<&[f32]>, at: usize) -> f32 {
    let mut value = 0.0f32;
    #[comptime]
    if let ComptimeOption::Some(values) = values {
        value = values[at];
    }
    value
}
