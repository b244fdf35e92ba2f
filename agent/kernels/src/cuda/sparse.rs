//! The indexer of sparse attention: scores every key of a row, and chooses the best.
//!
//! The choice needs no sorting. It finds the score of the last chosen key bit by bit, by counting
//! the keys that reach it. Among equal scores the lowest position wins, as on the CPU.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::Candidates;

use super::cache::{Cache, Keys, key_count, slot};
use super::card::{Buffer, Card, LOWEST, element, grid};
use super::nvidia::{claim_registers, converge};
use super::rows::{WIDE, cube_sum, share};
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
        #[cfg(feature = "reference-choices")]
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

    let mut border = 0u32;
    let bits = select(wanted < count, 32u32, 0u32);
    for bit in 0..bits {
        let tried = border | (0x8000_0000u32 >> bit);
        let reached = reaching(scores, row * width, count, tried, &mut shared, lanes);
        border = select(reached >= wanted as f32, tried, border);
    }
    let above = reaching(scores, row * width, count, border + 1, &mut shared, lanes);

    let mut ties_left = wanted as f32 - above;
    let mut written = 0.0f32;
    for begin in range_stepped(0usize, count, CUBE_DIM as usize) {
        let key = begin + UNIT_POS as usize;
        let rank = select(
            key < count,
            ordered(scores[row * width + key.min(count - 1)]),
            0,
        );
        let (earlier_ties, ties) = count_before(rank == border, &mut shared, lanes);
        let is_chosen = rank > border || (rank == border && earlier_ties < ties_left);
        let (earlier, all) = count_before(is_chosen, &mut shared, lanes);
        if is_chosen {
            chosen[list + (written + earlier) as usize] = slot(table, row, key, run) as u32;
        }
        ties_left -= ties;
        written += all;
    }
}

/// Counts the scores whose [`ordered`] bits are at least `least`.
#[cube]
fn reaching(
    scores: &[f32],
    start: usize,
    count: usize,
    least: u32,
    shared: &mut [f32],
    #[comptime] lanes: usize,
) -> f32 {
    let mut reached = 0.0f32;
    for key in range_stepped(UNIT_POS as usize, count, CUBE_DIM as usize) {
        reached += f32::cast_from(ordered(scores[start + key]) >= least);
    }
    cube_sum(reached, shared, lanes)
}

/// Returns how many earlier threads of the cube are marked, and how many in all.
#[cube]
fn count_before(is_marked: bool, shared: &mut [f32], #[comptime] lanes: usize) -> (f32, f32) {
    let mark = f32::cast_from(is_marked);
    converge();
    let mut earlier = plane_exclusive_sum(mark);
    share(plane_sum(mark), shared, lanes);
    let mut all = 0.0f32;
    #[unroll]
    for plane in 0..WIDE {
        earlier += select(plane < UNIT_POS as usize / lanes, shared[plane], 0.0);
        all += shared[plane];
    }
    (earlier, all)
}

/// Bits that have the order of the scores, and are never 0. Both zeros are equal, and NaN is last.
#[cube]
fn ordered(score: f32) -> u32 {
    let bits = u32::reinterpret(select(score > LOWEST, score, LOWEST));
    select(bits > 0x8000_0000, bits ^ 0xffff_ffff, bits | 0x8000_0000)
}
