//! The indexer of sparse attention: scores every key of a row, and chooses the best.
//!
//! The choice needs no sorting. It reads the scores at most four times for that of the last chosen key
//! (see `radix`), and twice for the list. Among equal scores the lowest position wins, as on the CPU.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::Candidates;

use super::cache::{Cache, Keys, key_count, slot};
use super::card::{Buffer, Card, LOWEST, element, grid};
use super::nvidia::{claim_registers, converge};
use super::radix::{
    LOADS, after_digit, bin_of, crossing, is_undecided, of_thread, plane_part, planes_before,
};
use super::rows::{WIDE, share};
use crate::ledger;

/// Heads whose products with a key a thread computes at once.
const HEADS: usize = 8;

/// The most cubes that score the keys of one row; enough to fill an A100.
const CUBES: usize = 256;

impl Cache {
    /// Scores each key of each row: `Σ weight · relu(query · key)` over the heads. `queries` is
    /// `[rows, heads, width]` and `weights` is `[rows, heads]`. Returns `[rows, most keys]`, of which
    /// each row fills as many as it has keys.
    pub fn index_scores(&self, queries: Tensor<3>, weights: Tensor<2>, keys: &Keys) -> Tensor<2> {
        let (card, heads, most) = (&self.card, queries.dims()[1], keys.most.max(1));
        let (queries, scores) = (Buffer::of(queries), card.growing(keys.rows * most));
        keys.count(self.width * self.dtype.size());
        ledger::moved(queries.bytes, 0);
        let weights = Buffer::of(weights);
        match self.suits_tensor_scores(heads, keys.run) {
            true => self.score_on_tensor_cores(&queries, &weights, keys, &scores),
            false => self.score_portably(&queries, &weights, keys, &scores),
        }
        let scores = card.wrap(scores, [keys.rows, most]);
        #[cfg(feature = "cuda-tests")]
        let scores = super::choices::settle(card, crate::choices::Chooser::Indexer, scores);
        scores
    }

    pub(super) fn score_portably(
        &self,
        queries: &Buffer,
        weights: &Buffer,
        keys: &Keys,
        scores: &Buffer,
    ) {
        let (card, heads, most) = (&self.card, weights.bytes / 4 / keys.rows, keys.most.max(1));
        // SAFETY: the keys name only slots of this cache, and no row has more than `most`.
        unsafe {
            score::launch_unchecked(
                &card.client,
                grid(
                    most.div_ceil(card.cube().x as usize).min(CUBES),
                    keys.rows,
                    1,
                ),
                card.cube(),
                if self.width.is_multiple_of(4) { 4 } else { 1 },
                queries.arg(),
                weights.arg(),
                self.arg(),
                keys.table.arg(),
                scores.arg(),
                heads,
                self.width,
                most,
                keys.run,
                element(self.dtype),
            );
        }
    }
}

impl Card {
    /// Returns the `count` keys of each row with the largest scores, in their order.
    pub fn choose(&self, scores: Tensor<2>, keys: &Keys, count: usize) -> Keys {
        self.choose_blocks(scores, keys, count, 1)
    }

    /// [`crate::host::entries::candidates`] for each row.
    pub fn candidates(&self, scores: Tensor<2>, keys: &Keys, rule: Candidates) -> Keys {
        let shape @ [rows, width] = scores.dims();
        let best = self.growing(rows * width);
        keys.count(8);
        rank_blocks::launch(
            &self.client,
            self.grid_over([rows, width.min(CUBES * self.cube().x as usize)]),
            self.cube(),
            Buffer::of(scores).arg(),
            keys.table.arg(),
            best.arg(),
            width,
            rule.block_size,
        );
        self.choose_blocks(self.wrap(best, shape), keys, rule.blocks, rule.block_size)
    }

    /// The keys in a block of `size` must have one score, and an incomplete block the best.
    fn choose_blocks(&self, scores: Tensor<2>, keys: &Keys, blocks: usize, size: usize) -> Keys {
        let count = blocks.min(keys.most.div_ceil(size)) * size;
        let (width, most) = (scores.dims()[1], count.min(keys.most));
        let table = self.empty(keys.rows * (2 + most));
        keys.count(8);
        ledger::moved(0, table.bytes);
        choose::launch(
            &self.client,
            grid(keys.rows, 1, 1),
            CubeDim::new_1d((WIDE * self.lanes) as u32),
            Buffer::of(scores).arg(),
            keys.table.arg(),
            table.arg(),
            width,
            most,
            count,
            size,
            keys.run,
            self.lanes,
        );
        Keys {
            table,
            rows: keys.rows,
            run: 1,
            most,
        }
    }
}

#[cube(launch_unchecked)]
fn score<C: Float, V: Size>(
    queries: &[Vector<f32, V>],
    weights: &[f32],
    cache: &[Vector<C, V>],
    table: &[u32],
    scores: &mut [f32],
    heads: usize,
    width: usize,
    most: usize,
    #[comptime] run: usize,
    #[define(C)] _type: ElemType,
) {
    claim_registers();
    let row = CUBE_POS_Y as usize;
    let vectors = width / V::value();
    let threads = (CUBE_COUNT_X * CUBE_DIM) as usize;
    for key in range_stepped(ABSOLUTE_POS_X as usize, key_count(table, row), threads) {
        let start = slot(table, row, key, run) * vectors;
        let mut score = 0.0f32;
        for first in range_stepped(0usize, heads, HEADS) {
            let mut products = Array::<f32>::new(HEADS);
            #[unroll]
            for h in 0..HEADS {
                products[h] = 0.0;
            }
            for vector in 0..vectors {
                let numbers = Vector::<f32, V>::cast_from(cache[start + vector]);
                #[unroll]
                for h in 0..HEADS {
                    let query =
                        queries[(row * heads + (first + h).min(heads - 1)) * vectors + vector];
                    #[unroll]
                    for k in 0..V::value() {
                        products[h] = fma(query.extract(k), numbers.extract(k), products[h]);
                    }
                }
            }
            #[unroll]
            for h in 0..HEADS {
                if first + h < heads {
                    score = fma(
                        weights[row * heads + first + h],
                        products[h].max(0.0),
                        score,
                    );
                }
            }
        }
        scores[row * most + key] = score;
    }
}

/// Gives each key the best score in its block, and those of the newest block the best of all.
#[cube(launch)]
fn rank_blocks(scores: &[f32], table: &[u32], best: &mut [f32], width: usize, size: usize) {
    let row = CUBE_POS_Y as usize;
    let count = key_count(table, row);
    let threads = (CUBE_COUNT_X * CUBE_DIM) as usize;
    for key in range_stepped(ABSOLUTE_POS_X as usize, count, threads) {
        let first = key / size * size;
        let mut score = -LOWEST.runtime();
        if first + size < count {
            score = LOWEST;
            for other in key..key + size {
                score = score.max(scores[row * width + first + other % size]);
            }
        }
        best[row * width + key] = score;
    }
}

/// Writes the table of the chosen keys. Counts are floats, which are exact up to 16 million.
#[cube(launch)]
fn choose(
    scores: &[f32],
    table: &[u32],
    chosen: &mut [u32],
    width: usize,
    most: usize,
    room: usize,
    size: usize,
    #[comptime] run: usize,
    #[comptime] lanes: usize,
) {
    claim_registers();
    let mut shared = Shared::<[f32]>::new_slice(WIDE);
    let row = CUBE_POS_X as usize;
    let count = key_count(table, row);
    let wanted = count.min(room - (size - count % size) % size);
    let list = 2 * CUBE_COUNT_X as usize + row * most;
    if UNIT_POS == 0 {
        chosen[2 * row] = wanted as u32;
        chosen[2 * row + 1] = list as u32;
    }

    let (border, ties) = find_border(scores, row * width, count, wanted, &mut shared, lanes);

    // Each plane lists a part of the keys. First it counts them, for the places of the later planes.
    let length = plane_part(count);
    let (begin, lane) = (
        UNIT_POS as usize / lanes * length,
        UNIT_POS as usize % lanes,
    );
    let end = (begin + length).min(count);
    let mut above = 0.0f32;
    let mut tied = 0.0f32;
    for key in range_stepped(begin + lane, end, lanes) {
        let rank = ordered(scores[row * width + key]);
        above += f32::cast_from(rank > border);
        tied += f32::cast_from(rank == border);
    }
    converge();
    let (plane_above, plane_tied) = (plane_sum(above), plane_sum(tied));
    share(plane_above, &mut shared, lanes);
    above = planes_before(&shared, lanes);
    share(plane_tied, &mut shared, lanes);
    tied = planes_before(&shared, lanes);

    for first in range_stepped(begin, end, lanes) {
        let key = first + lane;
        let rank = ordered(scores[row * width + key.min(end - 1)]);
        let (is_above, is_tied) = (key < end && rank > border, key < end && rank == border);
        let (own_above, own_tied) = (f32::cast_from(is_above), f32::cast_from(is_tied));
        converge();
        let earlier_above = above + plane_exclusive_sum(own_above);
        let earlier_tied = tied + plane_exclusive_sum(own_tied);
        above += plane_sum(own_above);
        tied += plane_sum(own_tied);
        if is_above || (is_tied && earlier_tied < ties) {
            let place = (earlier_above + earlier_tied.min(ties)) as usize;
            chosen[list + place] = slot(table, row, key, run) as u32;
        }
    }
}

/// Returns the [`ordered`] bits above which all scores are chosen, and how many of those that have them.
#[cube]
fn find_border(
    scores: &[f32],
    start: usize,
    count: usize,
    wanted: usize,
    shared: &mut [f32],
    #[comptime] lanes: usize,
) -> (u32, f32) {
    let bins = Shared::<[Atomic<u32>]>::new_slice(comptime!(WIDE * lanes));
    let (own, step) = (bin_of(UNIT_POS) as usize, CUBE_DIM as usize);
    bins[own].store(0u32);
    sync_cube();

    let mut border = 0u32;
    let mut left = wanted as f32;
    let mut open = select(wanted < count, 32u32, 0u32);
    while open > 0u32 {
        let shift = after_digit(open, lanes);
        for first in range_stepped(UNIT_POS as usize, count, LOADS * step) {
            let mut loaded = Array::<f32>::new(LOADS);
            #[unroll]
            for load in 0..LOADS {
                loaded[load] = 0.0;
                if first + load * step < count {
                    loaded[load] = scores[start + first + load * step];
                }
            }
            #[unroll]
            for load in 0..LOADS {
                let rank = ordered(loaded[load]);
                if first + load * step < count && is_undecided(rank, border, open) {
                    bins[((rank - border) >> shift) as usize].fetch_add(1u32);
                }
            }
        }
        sync_cube();
        let members = f32::cast_from(bins[own].exchange(0u32));
        let (thread, before) = crossing(members, left, shared, lanes);
        border += bin_of(thread) << shift;
        left -= before;
        // If the whole bin is chosen, the other digits do not matter.
        open = select(of_thread(members, thread, shared) > left, shift, 0u32);
    }
    (border, left)
}

/// Bits that have the order of the scores, and are never 0. Both zeros are equal, and NaN is last.
#[cube]
fn ordered(score: f32) -> u32 {
    let bits = u32::reinterpret(select(score > LOWEST, score, LOWEST));
    select(bits > 0x8000_0000, bits ^ 0xffff_ffff, bits | 0x8000_0000)
}
