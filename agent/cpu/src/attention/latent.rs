//! Latent attention over a paged cache, `[blocks, TOKENS, width]`. The row of a position is the key of all
//! heads, and its first part is their value.
//!
//! A context is cut into segments at fixed positions. Each has its own softmax, and their results are
//! merged from first to last. So threads can share the context of a single token, and the bits do not
//! depend on whether they do. Source: Dao et al. 2023, "Flash-Decoding for long-context inference".

mod segment;

use super::shared_keys::{BAND, Band, ZEROS, finish, pair_up, times};
use super::{Span, Stored, TOKENS, owners, store_row};
use crate::division::Part;
use crate::isa::{Isa, LANES, Lanes, Simd, dispatch};
use crate::memory::{Line, Scratch};
use crate::pool::{self, Parts};
use crate::rows::exp;
use segment::{GROUP, SEGMENT, Segment};

/// With this many tasks for each thread, little time is lost in waiting for the last one.
const TASKS: usize = 8;

/// Groups are shared together until they have this many segments for each thread, whose results take memory.
const ROUND: usize = 8;

/// Fewest bands of segments that a thread merges.
const MERGED: usize = 64;

/// The shape of latent attention, in which every head reads the same row of each position.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Latent {
    pub heads: usize,
    /// The width of a stored row: the latent vector, then the rotated key.
    pub width: usize,
    /// How many of a row's first numbers are its value.
    pub rank: usize,
    /// The factor for all scores.
    pub scale: f32,
}

impl Latent {
    /// The size of a block, in numbers.
    pub fn block(&self) -> usize {
        self.stored() * TOKENS
    }
    fn bands(&self) -> usize {
        self.rank.div_ceil(BAND * LANES)
    }
    fn stored(&self) -> usize {
        self.width.next_multiple_of(LANES)
    }
}

/// Stores the rows of new positions, and computes attention. `queries` is `[rows, heads, width]`,
/// `new` is `[rows, width]`, and `out` is `[rows, heads, rank]`.
pub fn latent<T: Stored>(
    isa: Isa,
    shape: Latent,
    queries: &[f32],
    new: &[f32],
    spans: &[Span],
    cache: &mut [T],
    out: &mut [f32],
) {
    let _part = Part::Attention.enter();
    let rows = new.len() / shape.width;
    assert_eq!(
        queries.len(),
        rows * shape.heads * shape.width,
        "a query for each head"
    );
    assert_eq!(
        out.len(),
        rows * shape.heads * shape.rank,
        "a result for each row"
    );
    let (owner, stored) = (owners(rows, spans), shape.stored());
    for row in 0..rows {
        let (block, token) = spans[owner[row]].slot(row);
        let to = &mut cache[(block * TOKENS + token) * stored..][..stored];
        dispatch!(isa, simd => store_row(simd, &new[row * shape.width..][..shape.width], to));
    }

    let mut tiles = Vec::with_capacity(rows * shape.heads.div_ceil(LANES));
    let rows = queries
        .chunks(shape.heads * shape.width)
        .zip(out.chunks_mut(shape.heads * shape.rank));
    for (row, (queries, out)) in rows.enumerate() {
        let span = &spans[owner[row]];
        let heads = queries
            .chunks(LANES * shape.width)
            .zip(out.chunks_mut(LANES * shape.rank));
        tiles.extend(heads.map(|(queries, out)| Tile {
            queries,
            blocks: &span.blocks,
            visible: span.start + row - span.rows.start + 1,
            out: Parts::new(out),
        }));
    }
    Attention { isa, shape, cache }.divide(&tiles);
}

struct Attention<'a, T> {
    isa: Isa,
    shape: Latent,
    cache: &'a [T],
}

/// Up to [`LANES`] heads of one token. A group is adjacent tiles of one sequence, which read keys together.
struct Tile<'a> {
    /// `[heads, width]`.
    queries: &'a [f32],
    blocks: &'a [u32],
    /// How many positions it attends to.
    visible: usize,
    /// `[heads, rank]`.
    out: Parts<'a, f32>,
}

/// The softmax of a tile over the segments so far.
#[derive(Clone, Copy, Default)]
struct Merged {
    /// For each head, the largest score, and the sum of the weights relative to it.
    largest: Lanes,
    weight: Lanes,
    /// The factors for the earlier segments and for the last one; `None` after the first.
    factors: Option<[Lanes; 2]>,
}

impl<T: Stored> Attention<'_, T> {
    fn divide(&self, tiles: &[Tile<'_>]) {
        let threads = pool::threads();
        let share = tiles.iter().map(Tile::segments).sum::<usize>() / (TASKS * threads);
        let sequences = tiles.chunk_by(|a, b| std::ptr::eq(a.blocks, b.blocks));
        let groups = sequences.flat_map(|tiles| tiles.chunks(share.clamp(1, GROUP)).rev());
        // Threads share the segments of any group that would keep one of them busy for too long.
        let (long, short): (Vec<_>, Vec<_>) = groups.partition(|group| {
            threads > 1 && segments(group) > 1 && group.len() * segments(group) > share
        });

        let (mut first, mut tasks) = (0, 0);
        for (at, group) in long.iter().enumerate() {
            tasks += segments(group);
            if tasks >= ROUND * threads || at + 1 == long.len() {
                self.together(&long[first..=at]);
                (first, tasks) = (at + 1, 0);
            }
        }
        pool::run(short.len(), &|at| self.alone(short[at]));
    }

    /// Computes a group on this thread.
    fn alone(&self, group: &[Tile<'_>]) {
        let queries = self.queries(&[group]);
        let bands = self.shape.bands();
        let mut totals = Scratch::new(group.len() * bands * BAND * LANES);
        let totals: &mut [Band] = totals.as_chunks_mut().0.as_chunks_mut().0;
        let mut merged = [Merged::default(); GROUP];
        for number in 0..segments(group) {
            self.segment(group, number)
                .attend(&queries, &mut |tile, band, softmax, sums| {
                    dispatch!(self.isa, simd => {
                        if band == 0 {
                            merged[tile].advance(number, softmax);
                        }
                        let total = &mut totals[band * group.len() + tile];
                        merged[tile].add(simd, total, sums);
                        if number + 1 == group[tile].segments() {
                            group[tile].finish(simd, self.shape, band, total, &merged[tile]);
                        }
                    });
                });
        }
    }

    /// Computes the segments of some groups on all threads, and then merges them.
    fn together(&self, groups: &[&[Tile<'_>]]) {
        let queries = self.queries(groups);
        let bands = self.shape.bands();
        // The result of a tile in a segment: its softmax, then its bands.
        let record = 2 + bands * BAND * LANES;
        let size = |group: &&[Tile<'_>]| segments(group) * group.len() * record;
        let mut records = Scratch::new(groups.iter().map(size).sum());

        let (mut queries, mut rest) = (&queries[..], &mut records[..]);
        let mut tasks = Vec::new();
        for group in groups {
            let queries = queries
                .split_off(..group.len() * self.shape.stored())
                .expect("each tile has queries");
            let own = rest.split_off_mut(..size(group)).expect("the sizes add up");
            let segments = own.chunks_mut(group.len() * record).enumerate();
            tasks.extend(segments.map(|(number, records)| (group, queries, number, records)));
        }
        pool::each(&mut tasks, |_, (group, queries, number, records)| {
            self.segment(group, *number)
                .attend(queries, &mut |tile, band, softmax, sums| {
                    let record = &mut records[tile * record..];
                    record[..2].copy_from_slice(softmax);
                    record[2..].as_chunks_mut().0.as_chunks_mut().0[band] = *sums;
                });
        });

        let mut rest = &records[..];
        let mut tiles = Vec::new();
        for group in groups {
            let own = rest.split_off(..size(group)).expect("the sizes add up");
            let records = |at: usize| own[at * record..].chunks(group.len() * record);
            tiles.extend(
                group
                    .iter()
                    .enumerate()
                    .map(|(at, tile)| (tile, records(at))),
            );
        }
        pool::split(
            tiles.len() * bands,
            MERGED / segments(groups[0]),
            |from, to| {
                dispatch!(self.isa, simd => for at in from..to {
                    let ((tile, records), band) = (&tiles[at / bands], at % bands);
                    let (mut merged, mut total) = (Merged::default(), [[ZEROS; BAND]; LANES]);
                    for (number, record) in records.clone().take(tile.segments()).enumerate() {
                        merged.advance(number, &record.as_chunks().0[0]);
                        merged.add(simd, &mut total, &record[2..].as_chunks().0.as_chunks().0[band]);
                    }
                    tile.finish(simd, self.shape, band, &total, &merged);
                });
            },
        );
    }

    /// The queries of all tiles, as [`pair_up`] writes them.
    fn queries(&self, groups: &[&[Tile<'_>]]) -> Scratch {
        let tiles: Vec<_> = groups.iter().copied().flatten().collect();
        let mut queries = Scratch::new(tiles.len() * self.shape.stored());
        pool::chunks(&mut queries, self.shape.stored(), |tile, lines| {
            pair_up(tiles[tile].queries, self.shape.width, 0, lines);
        });
        queries
    }

    fn segment(&self, group: &[Tile<'_>], number: usize) -> Segment<'_, T> {
        let (first, stored) = (number * SEGMENT, self.shape.stored());
        let count = |tile: &Tile<'_>| tile.visible.saturating_sub(first).min(SEGMENT);
        let row = |position: usize| {
            let slot = group[0].blocks[position / TOKENS] as usize * TOKENS + position % TOKENS;
            self.cache[slot * stored..][..stored].as_chunks().0
        };
        Segment {
            isa: self.isa,
            shape: self.shape,
            rows: (first..first + group.last().map_or(0, count))
                .map(row)
                .collect(),
            counts: group.iter().map(count).collect(),
        }
    }
}

fn segments(group: &[Tile<'_>]) -> usize {
    group.last().map_or(0, Tile::segments)
}

impl Tile<'_> {
    fn segments(&self) -> usize {
        self.visible.div_ceil(SEGMENT)
    }

    #[inline(always)]
    fn finish<S: Simd>(&self, simd: S, shape: Latent, band: usize, total: &Band, merged: &Merged) {
        let first = band * BAND * LANES;
        let count = (shape.rank - first).min(BAND * LANES);
        let heads = 0..self.queries.len() / shape.width;
        // SAFETY: each band of a tile is finished once.
        let out = heads.map(|head| unsafe { self.out.part(head * shape.rank + first, count) });
        finish(simd, total, &merged.weight, out);
    }
}

impl Merged {
    /// Takes the softmax of the next segment.
    #[inline(always)]
    fn advance(&mut self, number: usize, [largest, weight]: &[Line; 2]) {
        if number == 0 {
            (self.largest, self.weight) = (largest.0, weight.0);
            return;
        }
        let [mut own, mut other] = [ZEROS.0; 2];
        for head in 0..LANES {
            let both = self.largest[head].max(largest.0[head]);
            own[head] = exp(self.largest[head] - both);
            other[head] = exp(largest.0[head] - both);
            self.weight[head] = self.weight[head] * own[head] + weight.0[head] * other[head];
            self.largest[head] = both;
        }
        self.factors = Some([own, other]);
    }

    /// Adds a band of that segment to the `total` of the earlier ones.
    #[inline(always)]
    fn add<S: Simd>(&self, simd: S, total: &mut Band, sums: &Band) {
        let Some([own, other]) = &self.factors else {
            *total = *sums;
            return;
        };
        for (head, (total, sums)) in total.iter_mut().zip(sums).enumerate() {
            for (total, sum) in total.iter_mut().zip(sums) {
                let earlier = times(simd, simd.load(&total.0), own[head]);
                simd.store(
                    simd.fused(simd.load(&sum.0), simd.splat(other[head]), earlier),
                    &mut total.0,
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use half::f16;

    use super::*;
    use crate::tests::{close, isas, numbers};

    /// No size is a whole number of vectors.
    const SHAPE: Latent = Latent {
        heads: 19,
        width: 104,
        rank: 40,
        scale: 0.1,
    };
    const ROWS: usize = 2 * SEGMENT + 5;
    const BLOCKS: usize = ROWS.div_ceil(TOKENS);

    fn rows(range: &Range<usize>, width: usize) -> Vec<f32> {
        numbers(range.end * width, width as _)[range.start * width..].to_vec()
    }

    /// Computes a sequence in steps with these ends. Its blocks are out of order, and full of `old`.
    fn run<T: Stored>(isa: Isa, ends: &[usize], old: T) -> Vec<f32> {
        let mut cache = vec![old; BLOCKS * SHAPE.block()];
        let (mut all, mut start) = (Vec::new(), 0);
        for &end in ends {
            let queries = rows(&(start..end), SHAPE.heads * SHAPE.width);
            let new = rows(&(start..end), SHAPE.width);
            let spans = [Span {
                rows: 0..end - start,
                start,
                blocks: (0..BLOCKS as u32).rev().collect(),
            }];
            let mut out = vec![f32::NAN; (end - start) * SHAPE.heads * SHAPE.rank];
            // The portable kernels would take seconds for the long steps.
            let isa = if end - start > 20 { Isa::best() } else { isa };
            latent(isa, SHAPE, &queries, &new, &spans, &mut cache, &mut out);
            all.extend(out);
            start = end;
        }
        all
    }

    #[test]
    fn pieces_threads_and_instruction_sets_give_the_same_bits() {
        let bits = |x: Vec<f32>| x.into_iter().map(f32::to_bits).collect::<Vec<_>>();
        let whole = bits(run(Isa::best(), &[ROWS], f16::ZERO));
        let ends = [15, 16, SEGMENT, SEGMENT + 1, ROWS - 7, ROWS - 1, ROWS];
        for isa in isas() {
            assert!(whole == bits(run(isa, &ends, f16::NAN)), "{isa:?}");
        }
        for threads in [1, 7, 64] {
            let (out, _) = crate::division::record(threads, || run(Isa::best(), &ends, f16::NAN));
            assert!(whole == bits(out), "{threads} threads");
        }
    }

    #[test]
    fn segments_add_up_to_one_softmax_over_the_first_part_of_rows() {
        let out = run(Isa::best(), &[ROWS], 0.0_f32);
        let queries = rows(&(0..ROWS), SHAPE.heads * SHAPE.width);
        let keys = rows(&(0..ROWS), SHAPE.width);
        for (index, query) in queries.chunks(SHAPE.width).enumerate().step_by(11) {
            let (mut sums, mut total) = ([0.0; SHAPE.rank], 0.0);
            for key in keys.chunks(SHAPE.width).take(index / SHAPE.heads + 1) {
                let score: f32 = query.iter().zip(key).map(|(q, k)| q * k).sum();
                let weight = f64::from(SHAPE.scale * score).exp();
                total += weight;
                for (sum, value) in sums.iter_mut().zip(key) {
                    *sum += weight * f64::from(*value);
                }
            }
            close(
                &out[index * SHAPE.rank..][..SHAPE.rank],
                &sums.map(|sum| (sum / total) as f32),
            );
        }
    }
}
