//! Draft layers on a GPU. Their windows come from host memory in every round, and a round is never a CUDA graph.

use std::sync::Arc;

use burn::tensor::Tensor;
use izar_kernels::LinearInput;
use izar_kernels::cuda::{GpuKvCache, HostBlockTable};

use super::attention::GroupedOutputProjection;
use super::layout::V4GpuStepLayout;
use super::{V4GpuDecoder, V4GpuForward};
use crate::ForwardBatch;
use crate::v4::V4Decoder;
use crate::v4::mtp::{DraftLayerStack, DraftStackInput, DraftTargetModel, V4DraftModule};

impl V4GpuDecoder {
    /// Prepares the draft layers for this GPU.
    pub fn prepare_draft(&mut self, mut draft: V4DraftModule) -> V4DraftModule {
        for layer in &mut draft.stack.layers {
            self.draft_outputs
                .push(GroupedOutputProjection::take_from(&mut layer.attention));
        }
        draft
    }

    /// Copies the keys of all windows to the GPU, one after the other.
    fn upload_windows(&self, windows: &[&[Arc<[f32]>]], key_dim: usize) -> GpuKvCache {
        let mut keys = windows.concat().concat();
        // The allocator needs few sizes, and none of them is 0.
        let count = (keys.len() / key_dim).next_power_of_two();
        keys.resize(count * key_dim, 0.0);
        GpuKvCache::from_tensor(&self.gpu, self.gpu.tensor(keys, [count, key_dim]))
    }
}

impl DraftTargetModel for V4GpuDecoder {
    fn decoder(&self) -> &V4Decoder {
        &self.model
    }

    fn lm_head_input(&self, x: Tensor<2>) -> LinearInput {
        let model = &self.model;
        model
            .ops
            .normed_input(x, &model.final_norm.tensor, model.config.norm_epsilon)
    }

    fn forward_draft(
        &self,
        stack: &DraftLayerStack,
        input: DraftStackInput<'_>,
    ) -> (Tensor<2>, LinearInput) {
        let model = &self.model;
        let no_batch = ForwardBatch::default();
        let layout = V4GpuStepLayout::for_draft(model, &no_batch);
        let rows: Vec<_> = input.rows.iter().collect();
        let mut inputs = layout.host_inputs(&rows, 0);
        // A chunk has equally many keys in each layer.
        let blocks = rows.chunk_by(|a, b| a.chunk_index == b.chunk_index);
        let sizes: Vec<_> = blocks.map(|block| block.len()).collect();
        inputs.block_tables = vec![
            consecutive_block_table(&sizes, sizes.iter().copied()),
            consecutive_block_table(&sizes, input.windows[0].iter().map(|keys| keys.len())),
        ];
        let gpu_inputs = inputs.upload(&self.gpu);
        let width = model.hc_spec.streams * model.config.hidden_size;
        let mut pass = V4GpuForward {
            gpu: &self.gpu,
            model,
            ones: &self.ones,
            layout: &layout,
            rows,
            streams: model.ops.padded_tensor(input.streams, width),
            stream_weights: V4GpuStepLayout::first_stream_weights(&gpu_inputs),
            gpu_inputs,
            selected_entries: None,
            candidates: None,
            tapped: Vec::new(),
        };

        let outputs = stack.layers.iter().zip(&self.draft_outputs);
        for ((layer, output), windows) in outputs.zip(&input.windows) {
            let windows = self.upload_windows(windows, layer.attention.shape.key_dim);
            let x = pass.read_streams(Some(&layer.mixers[0]));
            let x = pass.normed_input(x, &layer.norms[0]);
            let result = pass.attend_draft(&layer.attention, output, x, &windows);
            pass.write_streams(result);
            pass.forward_moe(layer);
        }
        let x = pass.read_streams(stack.final_mixer.as_ref());
        let x = pass.normed_input(x, &stack.final_norm);
        (pass.streams, x)
    }
}

/// Gives the `rows` of each chunk its own `keys`, whose slots follow those of the chunk before.
fn consecutive_block_table(rows: &[usize], keys: impl Iterator<Item = usize>) -> HostBlockTable {
    let mut table = HostBlockTable::new(1, 0);
    let mut start = 0;
    for (&rows, count) in rows.iter().zip(keys) {
        let end = start + count as u32;
        table.push(start..end, vec![(count, 0); rows]);
        start = end;
    }
    table
}
