//! Attention among the patches of an image: thousands of queries see the same keys, and both arrive in
//! pieces.
//!
//! The lanes of a vector are different queries, so each number of a key or value is read once for
//! sixteen of them, and a head may have any width. Keys are taken in runs, whose weights stay in the
//! fastest cache. A query's result does not depend on the others, nor on the instruction set.
//!
//! Source: Milakov and Gimelshein 2018, for the softmax that is corrected as it goes.

use super::super::isa::{Isa, LANES, Lanes, Simd, dispatch};
use super::super::pool::{self, Parts};
use super::super::rows::exp;
use super::Grouped;

/// The keys in a run.
const RUN: usize = 96;

/// The vectors of queries that read a run while it is in the cache.
const VECTORS: usize = 2;

/// The keys and values of a layer.
#[derive(Debug)]
pub struct Patches {
    shape: Grouped,
    count: usize,
    heads: Vec<Head>,
}

#[derive(Debug, Clone, Default)]
struct Head {
    /// `[count, dim]`
    keys: Vec<f32>,
    /// `[runs, dim, RUN]`
    values: Vec<f32>,
}

/// Sixteen queries of one head, and what they have seen so far.
struct Queries {
    /// Scaled, `[dim]`.
    queries: Vec<Lanes>,
    /// The weighted values, `[dim]`.
    sums: Vec<Lanes>,
    /// Weights are relative to this score.
    largest: Lanes,
    total: Lanes,
}

impl Patches {
    /// Has room for `count` patches.
    pub fn new(shape: Grouped, count: usize) -> Self {
        let head = |_| Head {
            keys: Vec::with_capacity(count * shape.dim),
            values: Vec::with_capacity(count.next_multiple_of(RUN) * shape.dim),
        };
        Self {
            shape,
            count: 0,
            heads: (0..shape.heads).map(head).collect(),
        }
    }

    /// Adds the keys and values of `qkv`, `[rows, 3, heads, dim]`.
    pub fn extend(&mut self, qkv: &[f32]) {
        let (dim, first) = (self.shape.dim, self.count);
        let width = self.shape.heads * dim;
        self.count += qkv.len() / (3 * width);
        let room = self.count.next_multiple_of(RUN) * dim;
        pool::each(&mut self.heads, |index, head| {
            head.values.resize(room, 0.0);
            for (at, row) in (first..).zip(qkv.chunks_exact(3 * width)) {
                let part = |kind: usize| &row[kind * width + index * dim..][..dim];
                head.keys.extend_from_slice(part(1));
                let run = head.values[at / RUN * RUN * dim..].as_chunks_mut::<RUN>().0;
                for (channel, value) in run.iter_mut().zip(part(2)) {
                    channel[at % RUN] = *value;
                }
            }
        });
    }

    /// Attends the queries of `qkv` to all keys. `out` is `[rows, heads, dim]`.
    pub fn attend(&self, isa: Isa, qkv: &[f32], out: &mut [f32]) {
        let Grouped {
            heads, dim, scale, ..
        } = self.shape;
        let (width, rows) = (heads * dim, out.len() / (heads * dim));
        assert_eq!(qkv.len(), 3 * out.len(), "a result for each row");
        let tasks = rows.div_ceil(VECTORS * LANES);
        let out = Parts::new(out);
        pool::run(heads * tasks, &|task| {
            let (head, first) = (task / tasks, task % tasks * VECTORS * LANES);
            let rows = first..rows.min(first + VECTORS * LANES);
            let mut all: Vec<_> = rows
                .clone()
                .step_by(LANES)
                .map(|_| Queries::new(dim))
                .collect();
            for (at, row) in rows.clone().enumerate() {
                let query = &qkv[3 * row * width + head * dim..][..dim];
                for (lanes, number) in all[at / LANES].queries.iter_mut().zip(query) {
                    lanes[at % LANES] = number * scale;
                }
            }

            dispatch!(isa, simd => self.heads[head].show(simd, dim, &mut all));

            for (at, row) in rows.enumerate() {
                let (seen, lane) = (&all[at / LANES], at % LANES);
                let share = 1.0 / seen.total[lane];
                // SAFETY: a head of a row belongs to one task, and is taken once.
                let out = unsafe { out.part(row * width + head * dim, dim) };
                for (out, sum) in out.iter_mut().zip(&seen.sums) {
                    *out = sum[lane] * share;
                }
            }
        });
    }
}

impl Head {
    #[inline(always)]
    fn show<S: Simd>(&self, simd: S, dim: usize, all: &mut [Queries]) {
        let mut weights = [[0.0; LANES]; RUN];
        let runs = self.keys.chunks(RUN * dim);
        for (keys, values) in runs.zip(self.values.chunks(RUN * dim)) {
            let weights = &mut weights[..keys.len() / dim];
            for queries in &mut *all {
                weights.fill([0.0; LANES]);
                add_product(simd, keys, dim, &queries.queries, weights);
                queries.weigh(weights);
                add_product(simd, values, RUN, weights, &mut queries.sums);
            }
        }
    }
}

impl Queries {
    fn new(dim: usize) -> Self {
        Self {
            queries: vec![[0.0; LANES]; dim],
            sums: vec![[0.0; LANES]; dim],
            largest: [f32::NEG_INFINITY; LANES],
            total: [0.0; LANES],
        }
    }

    /// Turns the scores of a run into weights, and scales what came before to match them.
    #[inline(always)]
    fn weigh(&mut self, scores: &mut [Lanes]) {
        let mut largest = self.largest;
        for scores in &*scores {
            for (largest, score) in largest.iter_mut().zip(scores) {
                *largest = if *score > *largest { *score } else { *largest };
            }
        }
        let (mut fade, mut total) = ([0.0; LANES], self.total);
        for i in 0..LANES {
            fade[i] = exp(self.largest[i] - largest[i]);
            total[i] *= fade[i];
        }
        for sums in &mut self.sums {
            for (sum, fade) in sums.iter_mut().zip(fade) {
                *sum *= fade;
            }
        }
        for scores in scores {
            for i in 0..LANES {
                scores[i] = exp(scores[i] - largest[i]);
                total[i] += scores[i];
            }
        }
        (self.largest, self.total) = (largest, total);
    }
}

/// `out[m] += Σ a[m * stride + k] * b[k]`, in the order of `k`.
#[inline(always)]
fn add_product<S: Simd>(simd: S, a: &[f32], stride: usize, b: &[Lanes], out: &mut [Lanes]) {
    let mut done = 0;
    if const { S::SUMS >= 16 } {
        done += add_rows::<S, 8>(simd, a, stride, b, out);
    } else if const { S::SUMS > 1 } {
        done += add_rows::<S, 6>(simd, a, stride, b, out);
        done += add_rows::<S, 4>(simd, &a[done * stride..], stride, b, &mut out[done..]);
    }
    add_rows::<S, 1>(simd, &a[done * stride..], stride, b, &mut out[done..]);
}

/// [`add_product`] for `M` rows at once. Returns how many rows that covers.
#[inline(always)]
fn add_rows<S: Simd, const M: usize>(
    simd: S,
    a: &[f32],
    stride: usize,
    b: &[Lanes],
    out: &mut [Lanes],
) -> usize {
    let (groups, _) = out.as_chunks_mut::<M>();
    for (group, out) in groups.iter_mut().enumerate() {
        let (mut rows, mut sums) = ([a; M], [simd.splat(0.0); M]);
        for m in 0..M {
            rows[m] = &a[(group * M + m) * stride..][..b.len()];
            sums[m] = simd.load(&out[m]);
        }
        for (k, b) in b.iter().enumerate() {
            let b = simd.load(b);
            for (sum, row) in sums.iter_mut().zip(rows) {
                *sum = simd.fused(simd.splat(row[k]), b, *sum);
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
    use super::super::super::tests::{close, isas, numbers};
    use super::*;

    #[test]
    fn any_pieces_and_instruction_sets_give_the_bits_of_plain_attention() {
        let shape = Grouped {
            heads: 2,
            kv_heads: 2,
            dim: 23,
            scale: 2.0,
        };
        let (rows, width) = (2 * RUN + 11, 46);
        let qkv = numbers(rows * 3 * width, 1);
        let run = |isa: Isa, piece: usize| {
            let pieces = qkv.chunks(piece * 3 * width);
            let mut patches = Patches::new(shape, rows);
            pieces.clone().for_each(|piece| patches.extend(piece));
            let mut out = vec![f32::NAN; rows * width];
            for (qkv, out) in pieces.zip(out.chunks_mut(piece * width)) {
                patches.attend(isa, qkv, out);
            }
            out
        };

        let whole = run(Isa::Portable, rows);
        let mut expected = vec![0.0; rows * width];
        super::super::encode(Isa::best(), shape, &qkv, &[rows], &mut expected);
        close(&whole, &expected);
        for isa in isas() {
            assert!(run(isa, 1) == whole && run(isa, 37) == whole, "{isa:?}");
        }
    }
}
