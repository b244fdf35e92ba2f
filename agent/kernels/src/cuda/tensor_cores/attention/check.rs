//! Compares FlashAttention with the portable kernel, which `self_test` has compared with the CPU.
//!
//! Short rows exercise the masks. Three long ones exercise what only long prompts reach: stages without a mask, the
//! later chunks of a KV split, and accumulators that are rescaled because a late key outweighs all before it. Their
//! block tables name the same few slots again and again, so the KV cache stays small.

use std::f32::consts::{LN_2, LOG2_E};

use burn::tensor::DType;

use super::layout::{AttentionPhase, FlashAttentionTiling};
use super::{FlashInputs, KvSplitPolicy};
use crate::cuda::attention::{AttentionShape, PriorKeysAttentionResult};
use crate::cuda::check::{compare, seeded_values};
use crate::cuda::gpu::GpuBuffer;
use crate::cuda::kv_cache::{BlockTable, GpuKvCache};
use crate::{LinearInput, values};

/// Keys that end with a chunk, and more keys that end within a stage.
const ATTENTION_CHECK_CHUNK_KEYS: usize = 256;
const ATTENTION_CHECK_SHORT_ROW_KEYS: usize = ATTENTION_CHECK_CHUNK_KEYS + 37;
const ATTENTION_CHECK_SHORT_ROW_COUNT: usize = 16;
/// The fewest keys of the longest row. It has more if no KV split would take a second chunk otherwise.
const ATTENTION_CHECK_MIN_LONG_ROW_KEYS: usize = 4200;
/// The last [`ATTENTION_CHECK_SHORT_ROW_KEYS`] keys of the longest row are larger by this factor. Otherwise they would vanish in its
/// average.
const ATTENTION_CHECK_TAIL_KEY_SCALE: f32 = 4.0;

impl GpuKvCache {
    pub(super) fn check_flash(
        &self,
        shape: AttentionShape,
        block_size: usize,
        phase: AttentionPhase,
    ) -> Result<(), String> {
        let gpu = &self.gpu;
        let tiling = FlashAttentionTiling::new(shape, block_size, phase, &gpu.library);
        let unscaled_keys = (tiling.kv_splits * tiling.chunk_keys)
            .max(ATTENTION_CHECK_MIN_LONG_ROW_KEYS - ATTENTION_CHECK_SHORT_ROW_KEYS);
        let (kv_cache, block_table) = self
            .fixture_with_long_rows(block_size, Some(unscaled_keys.next_multiple_of(block_size)));
        let heads = block_table.rows * shape.heads;
        // Both f16 and bf16 hold the scaled queries exactly, and ordinary logits deviate by 1 to 2.
        let numbers = |count, seed| {
            let mut numbers = seeded_values(count, seed);
            numbers
                .iter_mut()
                .for_each(|x| *x = (*x * 128.0).round() / 128.0);
            GpuBuffer::from_tensor(gpu.tensor(numbers, [count]))
        };
        let usual_scale = 3.0 * LOG2_E / (shape.key_dim as f32).sqrt();
        let scale = LN_2 * usual_scale.log2().ceil().exp2();
        let queries = numbers(heads * shape.key_dim, 2);
        let prior = PriorKeysAttentionResult {
            lse: numbers(heads, 3),
            values: Some(numbers(heads * shape.value_dim, 4)),
        };
        let read = |(out, lse)| {
            [
                values(gpu.wrap(out, [heads, shape.value_dim])),
                values(gpu.wrap(lse, [heads])),
            ]
        };
        let inputs = FlashInputs {
            shape,
            scale,
            queries: &queries,
            prior: Some(&prior),
            output_dtype: DType::F32,
        };
        let flash =
            |phase, policy| read(kv_cache.flash_attend_with(phase, policy, inputs, &block_table));

        let expected =
            read(kv_cache.attend_portable(shape, scale, &queries, &block_table, Some(&prior)));
        let unsplit = flash(phase, KvSplitPolicy::OneBlockPerTile);
        for (got, expected) in unsplit.iter().zip(&expected) {
            // The long rows differ in magnitude from the others, so each is compared alone.
            let width = got.len() / block_table.rows;
            let long_rows =
                (ATTENTION_CHECK_SHORT_ROW_COUNT..block_table.rows).map(|row| row..row + 1);
            for rows in std::iter::once(0..ATTENTION_CHECK_SHORT_ROW_COUNT).chain(long_rows) {
                let range = rows.start * width..rows.end * width;
                compare(&got[range.clone()], &expected[range], self.tolerance()).map_err(
                    |reason| match rows.start {
                        0 => reason,
                        _ => format!("in a long row, {reason}"),
                    },
                )?;
            }
        }
        // Every way to divide the work must give the bits of a decode step.
        for (phase, policy) in [
            (AttentionPhase::Decode, KvSplitPolicy::FillGpu),
            (phase, KvSplitPolicy::OneBlockPerKvSplit),
        ] {
            let split = flash(phase, policy);
            let mut parts = split.iter().zip(&unsplit);
            parts.try_for_each(|(split, unsplit)| compare(split, unsplit, 0.0))?;
        }
        Ok(())
    }

    /// A small KV cache like this one, with seeded numbers in blocks that run backwards. Its rows see several chunks or
    /// a few keys, and all but the first belong to one sequence.
    pub(in crate::cuda::tensor_cores) fn seeded_fixture(
        &self,
        block_size: usize,
    ) -> (Self, BlockTable) {
        self.fixture_with_long_rows(block_size, None)
    }

    /// The tolerance, relative to the largest result. Queries and softmax weights are rounded like the keys.
    pub(in crate::cuda::tensor_cores) fn tolerance(&self) -> f32 {
        if self.dtype == DType::F16 {
            2e-3
        } else {
            1.5e-2
        }
    }

    /// Like [`GpuKvCache::seeded_fixture`]. With `unscaled_keys`, three long rows follow. The first must mask the
    /// enlarged keys that its neighbour sees. The last is a sequence of its own, and sees most of them without a mask.
    fn fixture_with_long_rows(
        &self,
        block_size: usize,
        unscaled_keys: Option<usize>,
    ) -> (Self, BlockTable) {
        let gpu = &self.gpu;
        let items = ATTENTION_CHECK_SHORT_ROW_KEYS.div_ceil(block_size) + 1;
        let mut numbers = seeded_values(2 * items * block_size * self.slot_len, 1);
        numbers[items * block_size * self.slot_len..]
            .iter_mut()
            .for_each(|x| *x *= ATTENTION_CHECK_TAIL_KEY_SCALE);
        let stored = gpu.tensor(numbers, [2 * items * block_size, self.slot_len]);
        let mut kv_cache = Self::from_tensor(gpu, stored.clone());
        kv_cache.buffer = gpu.norm_and_cast(LinearInput::from(stored), self.dtype);
        kv_cache.dtype = self.dtype;

        // Each row's number of keys, and the items of the list that it skips.
        let mut rows = vec![
            (ATTENTION_CHECK_SHORT_ROW_KEYS, 0),
            (ATTENTION_CHECK_CHUNK_KEYS, 1),
            (ATTENTION_CHECK_CHUNK_KEYS + 1, 1),
        ];
        rows.extend((1..=ATTENTION_CHECK_SHORT_ROW_COUNT - rows.len()).map(|count| (count, 1)));
        if let Some(unscaled_keys) = unscaled_keys {
            rows.extend([
                (unscaled_keys - 2 * block_size - 3, 2),
                (unscaled_keys + 37, 2),
                (unscaled_keys + ATTENTION_CHECK_SHORT_ROW_KEYS, 0),
            ]);
        }
        let unscaled_items =
            unscaled_keys.map_or(items, |unscaled_keys| unscaled_keys / block_size);
        let list = (0..items).rev().cycle().take(unscaled_items);
        let table = rows
            .iter()
            .flat_map(|(count, skipped)| [*count, 2 * rows.len() + skipped])
            .chain(list)
            .chain(items..2 * items);
        let table = gpu.upload_words(table.map(|word| word as u32).collect());
        let max_keys = unscaled_keys.unwrap_or(0) + ATTENTION_CHECK_SHORT_ROW_KEYS;
        (
            kv_cache,
            BlockTable::new(table, rows.len(), block_size, max_keys),
        )
    }
}
