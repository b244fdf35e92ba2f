//! The inputs of a step on a GPU, and where the layers find each of them.
//!
//! `row_floats` has the initial weights of the streams, both RoPE angles of the rows, and for each compression ratio
//! the angles of new entries; with draft layers, the weights of a mean follow. `block_tables` has, for each ratio, all
//! entries and the new one; then the recent tokens for each [`LookbackWindow`].

use burn::tensor::Tensor;
use izar_kernels::cuda::{BlockTable, GpuStepInputs, HostBlockTable, HostStepInputs};
use izar_kernels::host::RopeAngles;
use izar_kernels::sparse::SparseKvCache;
use izar_sizing::LookbackWindow;

use super::pages::{SlidingWindowPageAllocator, SlidingWindowPageTable};
use crate::ForwardBatch;
use crate::v4::{V4Decoder, V4TokenRow};

/// Where the tokens and the entries of a step lie.
pub struct V4GpuStepLayout<'a> {
    model: &'a V4Decoder,
    batch: &'a ForwardBatch,
    /// The most tokens of a sequence.
    max_context: usize,
    /// The model's compression ratios, in ascending order.
    compress_ratios: Vec<usize>,
    /// A page table for each chunk, in ascending order of the lookbacks.
    page_tables: Vec<(LookbackWindow, Vec<SlidingWindowPageTable>)>,
}

impl<'a> V4GpuStepLayout<'a> {
    pub fn new(
        model: &'a V4Decoder,
        batch: &'a ForwardBatch,
        pages: &mut SlidingWindowPageAllocator,
        max_context: usize,
    ) -> Self {
        let compress_ratios = model
            .layers
            .iter()
            .map(|layer| layer.attention.compress_ratio);
        let mut compress_ratios: Vec<_> = compress_ratios.filter(|ratio| *ratio > 0).collect();
        compress_ratios.sort_unstable();
        compress_ratios.dedup();
        Self {
            model,
            batch,
            max_context,
            compress_ratios,
            page_tables: pages.advance(&batch.chunks),
        }
    }

    /// A layout without entries and pages, for draft layers.
    pub fn for_draft(model: &'a V4Decoder, batch: &'a ForwardBatch) -> Self {
        Self {
            model,
            batch,
            max_context: 0,
            compress_ratios: Vec::new(),
            page_tables: Vec::new(),
        }
    }

    /// The inputs for some of the step's rows. None sees tokens before its [`V4GpuStepLayout::first_needed_position`],
    /// which have skipped the remaining layers.
    pub fn host_inputs(&self, rows: &[&V4TokenRow<'_>], field_tokens: usize) -> HostStepInputs {
        let per_row = |values_of: &dyn Fn(&V4TokenRow<'_>) -> Vec<f32>| {
            rows.iter().flat_map(|row| values_of(row)).collect()
        };
        let streams = self.model.hc_spec.streams;
        let mut first = vec![0.0; (2 + streams) * streams];
        first[0] = 1.0;
        let ends = self
            .batch
            .chunks
            .iter()
            .map(|chunk| chunk.start + chunk.token_count);
        let mut inputs = HostStepInputs {
            tokens: rows.iter().map(|row| row.token).collect(),
            row_floats: vec![
                first.repeat(rows.len()),
                per_row(&|row| row.angles[0].cos_sin()),
                per_row(&|row| row.angles[1].cos_sin()),
            ],
            block_tables: Vec::new(),
            positions: ends.sum(),
        };
        for &ratio in &self.compress_ratios {
            // An entry has the position of its group's first token.
            inputs.row_floats.push(per_row(&|row| {
                RopeAngles::new(
                    &self.model.rope_frequencies[1],
                    row.position / ratio * ratio,
                )
                .cos_sin()
            }));
            inputs.block_tables.extend(self.entry_tables(rows, ratio));
        }
        if self.model.taps.is_some() {
            let mean_weight = (streams as f32).recip();
            inputs
                .row_floats
                .push(vec![mean_weight; rows.len() * streams]);
        }
        for (lookback, page_tables) in &self.page_tables {
            let first = |row: &V4TokenRow<'_>| {
                self.first_needed_position(row, field_tokens)
                    .clamp(lookback.first_visible(row.position), row.position)
            };
            let mut table = HostBlockTable::new(1, lookback.max_tokens());
            for chunk_rows in rows.chunk_by(|a, b| a.chunk_index == b.chunk_index) {
                let start = first(chunk_rows[0]);
                let last = chunk_rows[chunk_rows.len() - 1];
                table.push(
                    (start..=last.position)
                        .map(|at| page_tables[last.chunk_index].slot(*lookback, at)),
                    chunk_rows
                        .iter()
                        .map(|row| (row.position + 1 - first(row), first(row) - start)),
                );
            }
            inputs.block_tables.push(table);
        }
        inputs
    }

    /// The first position of a row's sequence that matters to layers which see `field_tokens` positions back.
    pub fn first_needed_position(&self, row: &V4TokenRow<'_>, field_tokens: usize) -> usize {
        let needed = self.batch.chunks[row.chunk_index].state.needed_from;
        needed.saturating_sub(field_tokens)
    }

    /// Weights that read the first stream alone, as V4.1's first block does.
    pub fn first_stream_weights(gpu_inputs: &GpuStepInputs) -> Tensor<2> {
        gpu_inputs.row_floats[0].clone()
    }

    /// Weights that read the mean of the streams.
    pub fn mean_weights(&self, gpu_inputs: &GpuStepInputs) -> Tensor<2> {
        gpu_inputs.row_floats[3 + self.compress_ratios.len()].clone()
    }

    /// The RoPE angles of each row in a layer.
    pub fn angles(gpu_inputs: &GpuStepInputs, sees_entries: bool) -> Tensor<2> {
        gpu_inputs.row_floats[1 + usize::from(sees_entries)].clone()
    }

    /// All entries that each row can see.
    pub fn visible_entries<'s>(
        &self,
        gpu_inputs: &'s GpuStepInputs,
        ratio: usize,
    ) -> &'s BlockTable {
        &gpu_inputs.block_tables[2 * self.compress_ratios.partition_point(|other| *other < ratio)]
    }

    /// The slot and the RoPE angles of the entry that each row completes, if it does.
    pub fn new_entries<'s>(
        &self,
        gpu_inputs: &'s GpuStepInputs,
        ratio: usize,
    ) -> (&'s BlockTable, &'s Tensor<2>) {
        let index = self.compress_ratios.partition_point(|other| *other < ratio);
        (
            &gpu_inputs.block_tables[2 * index + 1],
            &gpu_inputs.row_floats[3 + index],
        )
    }

    /// The tokens that each row sees, up to its own.
    pub fn recent_tokens<'s>(
        &self,
        gpu_inputs: &'s GpuStepInputs,
        lookback: LookbackWindow,
    ) -> &'s BlockTable {
        let index = self
            .page_tables
            .partition_point(|(other, _)| *other < lookback);
        &gpu_inputs.block_tables[2 * self.compress_ratios.len() + index]
    }

    fn entry_tables(&self, rows: &[&V4TokenRow<'_>], ratio: usize) -> [HostBlockTable; 2] {
        let block_size = SparseKvCache::table_block_size(ratio);
        let count = |row: &V4TokenRow<'_>| (row.position + 1) / ratio;
        let mut visible = HostBlockTable::new(block_size, self.max_context / ratio);
        for chunk_rows in rows.chunk_by(|a, b| a.chunk_index == b.chunk_index) {
            let last = chunk_rows[chunk_rows.len() - 1];
            let counts = chunk_rows.iter().map(|row| (count(row), 0));
            let slot = |entry| SparseKvCache::slot(ratio, last.block_table, entry) as u32;
            match block_size {
                1 => visible.push((0..count(last)).map(slot), counts),
                _ => visible.push(last.block_table.iter().copied(), counts),
            }
        }
        let mut completed = HostBlockTable::new(1, 1);
        for row in rows {
            let is_end = (row.position + 1).is_multiple_of(ratio);
            let slot = || SparseKvCache::slot(ratio, row.block_table, row.position / ratio) as u32;
            completed.push(is_end.then(slot), [(usize::from(is_end), 0)]);
        }
        [visible, completed]
    }
}
