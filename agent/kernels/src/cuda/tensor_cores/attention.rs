//! Paged flash attention on tensor cores, for grouped, latent and sparse attention.
//!
//! A block takes a *tile*: the heads that share keys, for some neighbouring rows of one sequence. So
//! it reads each key once for all of them. Chunks of keys are dealt to a fixed number of *splits*,
//! which are merged in order. A tile with more than its share of a step's keys gets a block for each
//! split; otherwise one block does them all. Both give the same bits. The card decides, so one graph
//! serves every length.
//!
//! Sources: Dao 2023, "FlashAttention-2"; Dao et al. 2023, "Flash-Decoding".

use burn::tensor::DType;

use super::{PROCESSORS, Source};
use crate::cuda::attention::{Prior, Shape};
use crate::cuda::cache::{Cache, Keys};
use crate::cuda::card::{Buffer, grid};
use crate::cuda::check::{Subject, compare, seeded};
use crate::{Input, ledger, values};

const CHUNK: usize = 128;
/// The most numbers of a key, and of a value, that fit into the registers of a warp.
const WARP_WIDTH: usize = 144;
const WARP_RANK: usize = 128;

impl Cache {
    /// Whether the tensor cores compute this attention, and correctly.
    pub(in crate::cuda) fn suits_flash(&self, shape: Shape, run: usize) -> bool {
        let fits = shape.stride <= 4 * WARP_WIDTH && shape.rank <= 4 * WARP_RANK;
        let is_aligned = shape.width.is_multiple_of(8) && shape.rank.is_multiple_of(8);
        self.dtype != DType::F32
            && fits
            && is_aligned
            && self.card.trusts_tensor_cores(
                Subject::Attention(shape, self.dtype, run),
                format_args!("attention with {} heads of {}", shape.heads, shape.width),
                || self.check_flash(shape, run),
            )
    }

    /// Like [`Cache::attend_portably`].
    pub(in crate::cuda) fn flash(
        &self,
        shape: Shape,
        scale: f32,
        queries: &Buffer,
        keys: &Keys,
        prior: Option<&Prior>,
    ) -> (Buffer, Buffer) {
        // With narrow heads, only one warp of a block computes while decoding.
        let blocks = PROCESSORS * if shape.rank <= WARP_RANK { 2 } else { 1 };
        self.flash_in(blocks, shape, scale, queries, keys, prior)
    }

    /// Splits tiles until the work fills this many `blocks`.
    fn flash_in(
        &self,
        blocks: usize,
        shape: Shape,
        scale: f32,
        queries: &Buffer,
        keys: &Keys,
        prior: Option<&Prior>,
    ) -> (Buffer, Buffer) {
        let (card, rows, group) = (&self.card, keys.rows, shape.heads / shape.kv_heads);
        let warps = shape
            .width
            .div_ceil(WARP_WIDTH)
            .max(shape.rank.div_ceil(WARP_RANK))
            .next_power_of_two();
        // Rows with lists of their own cannot share a tile.
        let teams = if warps == 4 && (keys.run > 1 || group > 16) {
            2
        } else {
            4 / warps
        };
        let tile_heads = group.min(16 * teams);
        let per_task = shape.kv_heads * group.div_ceil(tile_heads);
        let splits = (128 / shape.kv_heads).max(16);
        // Lists of chosen keys are short.
        let chunk = if keys.run == 1 { CHUNK / 2 } else { CHUNK };
        let source = |name, threads| Source {
            file: include_str!("attention.cu"),
            name,
            threads,
            constants: vec![
                ("HALF", (self.dtype == DType::F16).into()),
                ("HEADS", shape.heads),
                ("KV_HEADS", shape.kv_heads),
                ("WIDTH", shape.width),
                ("RANK", shape.rank),
                ("VALUE", shape.value),
                ("STRIDE", shape.stride),
                ("RUN", keys.run),
                ("CHUNK", chunk),
                ("SPLITS", splits),
                ("WARPS", warps),
                ("TILE_HEADS", tile_heads),
                ("TILE_ROWS", 16 * teams / tile_heads),
            ],
        };

        // Fewer than `share` tiles can each have more than that part of all keys.
        let (partials, share) = (card.scratch(), blocks.div_ceil(per_task));
        let room = partials.bytes / (4 * shape.heads * (shape.rank / 2 + 8));
        let further =
            (rows.min(share) * (keys.most.div_ceil(chunk).clamp(1, splits) - 1)).min(room);
        let (tasks, places) = (card.growing(4 * (rows + further)), card.empty(rows));
        let (out, logits) = (
            card.empty(rows * shape.heads * shape.rank),
            card.empty(rows * shape.heads),
        );
        let before = [
            prior.map(|prior| &prior.logits),
            prior.and_then(|prior| prior.values.as_ref()),
        ];
        let sizes = [
            rows,
            rows + further,
            share,
            room,
            before[0].map_or(0, |logits| logits.bytes / 4),
            before[1].is_some().into(),
            scale.to_bits() as usize,
        ];
        // Any buffer stands in for an absent one.
        let ([earlier, earlier_values], table) =
            (before.map(|own| own.unwrap_or(queries)), &keys.table);
        keys.count(self.width * self.dtype.size());
        ledger::moved(queries.bytes, out.bytes);
        // SAFETY: the keys name only slots of this cache, no row has more than `most`, and `queries` has their rows.
        unsafe {
            source("flash_plan", 256).launch(
                card,
                grid(1, 1, 1),
                &[table],
                &[&tasks, &places],
                &sizes,
            );
            source("flash_attend", 32 * warps * teams).launch(
                card,
                grid((rows + further) * per_task, 1, 1),
                &[
                    queries,
                    &self.buffer,
                    table,
                    &tasks,
                    &places,
                    earlier,
                    earlier_values,
                ],
                &[&partials, &out, &logits],
                &sizes,
            );
            if further > 0 {
                source("flash_merge", 128).launch(
                    card,
                    grid(rows, shape.heads.div_ceil(4), shape.rank.div_ceil(64)),
                    &[&partials, table, &places, earlier, earlier_values],
                    &[&out, &logits],
                    &sizes,
                );
            }
        }
        (out, logits)
    }

    /// Compares with the portable kernel, which `self_test` has compared with the CPU.
    fn check_flash(&self, shape: Shape, run: usize) -> Result<(), String> {
        let (card, (cache, keys)) = (&self.card, self.sample(run));
        let heads = keys.rows * shape.heads;
        let numbers = |count, seed| Buffer::of(card.tensor(seeded(count, seed), [count]));
        let (queries, scale) = (
            numbers(heads * shape.width, 2),
            3.0 / (shape.width as f32).sqrt(),
        );
        let prior = Prior {
            logits: numbers(heads, 3),
            values: Some(numbers(heads * shape.rank, 4)),
        };
        let read = |(out, logits)| {
            [
                values(card.wrap(out, [heads, shape.rank])),
                values(card.wrap(logits, [heads])),
            ]
        };
        let expected = read(cache.attend_portably(shape, scale, &queries, &keys, Some(&prior)));
        let [whole, split] = [0, 1 << 20].map(|blocks| {
            read(cache.flash_in(blocks, shape, scale, &queries, &keys, Some(&prior)))
        });
        for part in 0..2 {
            compare(&whole[part], &expected[part], self.tolerance())?;
            compare(&split[part], &whole[part], 0.0)?;
        }
        Ok(())
    }

    /// A small cache like this one, with seeded numbers in blocks that run backwards. Its rows see several
    /// chunks or a few keys, and all but the first belong to one sequence.
    pub(super) fn sample(&self, run: usize) -> (Self, Keys) {
        let (card, counts) = (
            &self.card,
            [CHUNK + 37, CHUNK, CHUNK + 1].into_iter().chain(1..=13),
        );
        let (rows, items) = (counts.clone().count(), (CHUNK + 37).div_ceil(run) + 1);
        let stored = card.tensor(
            seeded(items * run * self.width, 1),
            [items * run, self.width],
        );
        let mut cache = Self::of(card, stored.clone());
        (cache.buffer, cache.dtype) = (card.rounded(Input::from(stored), self.dtype), self.dtype);
        let heads = counts
            .enumerate()
            .flat_map(|(row, count)| [count, 2 * rows + row.min(1)]);
        let table = card.words(
            heads
                .chain((0..items).rev())
                .map(|word| word as u32)
                .collect(),
        );
        (
            cache,
            Keys {
                table,
                rows,
                run,
                most: CHUNK + 37,
            },
        )
    }

    /// Relative to the largest result. Queries and weights are rounded like the keys.
    pub(super) fn tolerance(&self) -> f32 {
        if self.dtype == DType::F16 {
            2e-3
        } else {
            1.5e-2
        }
    }
}
