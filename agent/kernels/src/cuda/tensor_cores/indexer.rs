//! The scores of sparse attention's indexer, on tensor cores.

use burn::tensor::DType;

use super::{PROCESSORS, Source};
use crate::cuda::cache::{Cache, Keys};
use crate::cuda::card::{Buffer, grid};
use crate::cuda::check::{Subject, compare, seeded};
use crate::values;

/// The most tiles of 16 by 16 numbers of a row's queries that fit into the registers of a warp.
const TILES: usize = 32;
/// With fewer keys, a block would mostly read queries.
const KEYS: usize = 256;
/// The keys that a block takes at a time.
const STAGE: usize = 64;

impl Cache {
    /// Whether the tensor cores compute these scores, and correctly.
    pub(in crate::cuda) fn suits_tensor_scores(&self, heads: usize, run: usize) -> bool {
        self.dtype != DType::F32
            && self.width.is_multiple_of(4)
            && heads.div_ceil(16) * self.width.div_ceil(16) <= TILES
            && self.card.trusts_tensor_cores(
                Subject::Indexer([heads, self.width], self.dtype, run),
                format_args!("an indexer with {heads} heads of {}", self.width),
                || self.check_scores(heads, run),
            )
    }

    /// Like [`Cache::score_portably`].
    pub(in crate::cuda) fn score_on_tensor_cores(
        &self,
        queries: &Buffer,
        weights: &Buffer,
        keys: &Keys,
        scores: &Buffer,
    ) {
        let most = keys.most.max(1);
        let source = Source {
            file: include_str!("indexer.cu"),
            name: "index_keys",
            threads: 128,
            constants: vec![
                ("HALF", (self.dtype == DType::F16).into()),
                ("HEADS", weights.bytes / 4 / keys.rows),
                ("WIDTH", self.width),
                ("RUN", keys.run),
            ],
        };
        let read = [queries, weights, &self.buffer, &keys.table];
        // SAFETY: the keys name only slots of this cache, and no row has more than `most`.
        unsafe {
            source.launch(
                &self.card,
                grid(parts(keys.rows, most), keys.rows, 1),
                &read,
                &[scores],
                &[most],
            )
        }
    }

    /// Compares with the portable kernel, which `self_test` has compared with the CPU.
    fn check_scores(&self, heads: usize, run: usize) -> Result<(), String> {
        let (card, (cache, keys)) = (&self.card, self.sample(run));
        let numbers = |width, seed| {
            Buffer::of(card.tensor(seeded(keys.rows * width, seed), [keys.rows, width]))
        };
        let (queries, weights) = (numbers(heads * self.width, 2), numbers(heads, 3));
        let [got, expected] = [Self::score_on_tensor_cores, Self::score_portably].map(|score| {
            let scores = numbers(keys.most, 4);
            score(&cache, &queries, &weights, &keys, &scores);
            values(card.wrap(scores, [keys.rows, keys.most]))
        });
        compare(&got, &expected, self.tolerance())
    }
}

/// The blocks that share a row's keys. If they can, all blocks together fill their waves to 85 %.
fn parts(rows: usize, most: usize) -> usize {
    let enough = most.div_ceil(KEYS).min((8 * PROCESSORS).div_ceil(rows));
    let is_balanced = |parts: &usize| {
        let blocks = parts * rows;
        100 * blocks >= 85 * blocks.next_multiple_of(PROCESSORS)
    };
    (enough..=most.div_ceil(STAGE))
        .find(is_balanced)
        .unwrap_or(enough)
}
