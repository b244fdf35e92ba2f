//! The decoder on a GPU. The host only lays out a step's inputs (`layout`), and never waits within it.
//!
//! Sliding windows and the tokens of unfinished compression groups stay on the GPU, in `pages`. A step writes only
//! slots of its own tokens, so it can be repeated to capture a CUDA graph, like that of any other model. [`super`] says
//! why this is a forward pass of its own.

mod attention;
mod layout;
mod mtp;
mod pages;

use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::Tensor;
use izar_formats::model::config::family::deepseek_v4::DEEPSEEK_V41;
use izar_kernels::cuda::{BlockTable, Gpu, GpuStepInputs};
use izar_kernels::{DeviceStepRunner, LinearInput, Logits};

use super::engram::EngramTable;
use super::mtp::HiddenStateTaps;
use super::streams::HyperConnectionMixer;
use super::vector::HostDeviceVector;
use super::windows::StepSlidingWindowUpdate;
use super::{V4Decoder, V4DecoderLayer, V4StepState, V4TokenRow, last_full_layer, receptive_field};
use crate::images::ImagePlaceholderRows;
use crate::layers::LayerLoader;
use crate::{CausalLm, ForwardBatch, LAYER_PROGRESS_COUNTER};
use attention::{GroupedOutputProjection, V4GpuLayerState};
use layout::V4GpuStepLayout;
use pages::SlidingWindowPageAllocator;

/// A model whose weights are on a GPU, with all else that the GPU keeps for it.
pub struct V4GpuDecoder {
    gpu: Gpu,
    model: V4Decoder,
    layer_states: Vec<V4GpuLayerState>,
    /// One for each draft layer.
    draft_outputs: Vec<GroupedOutputProjection>,
    /// `[streams * hidden]`: the weight of the norm before a mixer.
    ones: Tensor<1>,
    pages: SlidingWindowPageAllocator,
    step_runner: DeviceStepRunner,
    max_context: usize,
    weight_bytes: usize,
}

/// One forward pass through the layers.
struct V4GpuForward<'a> {
    gpu: &'a Gpu,
    model: &'a V4Decoder,
    ones: &'a Tensor<1>,
    layout: &'a V4GpuStepLayout<'a>,
    /// The rows that are still computed, and their inputs.
    rows: Vec<&'a V4TokenRow<'a>>,
    gpu_inputs: GpuStepInputs,
    /// `[rows, streams * hidden]`.
    streams: Tensor<2>,
    /// The hyper-connection weights from the last mixer.
    stream_weights: Tensor<2>,
    /// As in a [`V4TokenRow`].
    selected_entries: Option<BlockTable>,
    candidates: Option<BlockTable>,
    /// The stream means that draft layers read, one tensor for each tap.
    tapped: Vec<Tensor<2>>,
}

impl V4GpuDecoder {
    pub fn new(
        loader: &LayerLoader<'_>,
        gpu: &Gpu,
        mut model: V4Decoder,
        checkpoints: usize,
    ) -> Self {
        let weight_bytes = model.weight_bytes();
        let pages =
            SlidingWindowPageAllocator::new(loader.config, loader.options.max_batch, checkpoints);
        let layer_state =
            |layer| V4GpuLayerState::new(gpu, &pages, loader.options.kv_cache_format, layer);
        let width = model.hc_spec.streams * model.config.hidden_size;
        Self {
            gpu: gpu.clone(),
            layer_states: model.layers.iter_mut().map(layer_state).collect(),
            draft_outputs: Vec::new(),
            model,
            ones: gpu.tensor(vec![1.0; width], [width]),
            pages,
            step_runner: loader.new_step_runner(),
            max_context: loader.max_context,
            weight_bytes,
        }
    }

    /// Returns the logits of the output rows, if there are any.
    fn forward_step(&mut self, batch: &ForwardBatch) -> Option<Logits> {
        let model = &self.model;
        // The host's own windows hold only the last tokens, for the n-gram memory.
        let mut step = V4StepState {
            ops: &self.model.ops,
            norm_epsilon: model.config.norm_epsilon,
            rows: model.token_rows(batch),
            windows: StepSlidingWindowUpdate::begin(&model.windows, batch),
        };
        let lookup = model
            .engram
            .as_ref()
            .map(|engram| engram.find_rows(&mut step));
        let layout = V4GpuStepLayout::new(model, batch, &mut self.pages, self.max_context);
        let rows: Vec<_> = step.rows.iter().collect();
        let mut inputs = layout.host_inputs(&rows, usize::MAX);
        let mut engram_inputs = vec![None; model.layers.len()];
        if let Some(lookup) = &lookup {
            let layers = lookup.read_for_gpu(model.layers.len());
            for (input, layer) in engram_inputs.iter_mut().zip(layers) {
                if let Some((table, numbers)) = layer {
                    *input = Some((table, inputs.row_floats.len()));
                    inputs.row_floats.push(numbers);
                }
            }
        }

        let images = ImagePlaceholderRows::for_batch(batch);
        let can_use_graph = images.is_empty() && rows.iter().all(|row| row.is_output);
        let mut compute = |gpu_inputs: &GpuStepInputs| {
            let x = model
                .embeddings
                .embed_with(&model.ops, |table, token_range| {
                    table.on_gpu().embed(&gpu_inputs.tokens, token_range.start)
                });
            let x = images.replace_embeddings(&model.ops, x);
            let pass = V4GpuForward {
                gpu: &self.gpu,
                model,
                ones: &self.ones,
                layout: &layout,
                rows: rows.clone(),
                gpu_inputs: gpu_inputs.clone(),
                streams: self.gpu.expand_streams(x, model.hc_spec.streams),
                stream_weights: V4GpuStepLayout::first_stream_weights(gpu_inputs),
                selected_entries: None,
                candidates: None,
                tapped: Vec::new(),
            };
            pass.run(&self.layer_states, &engram_inputs)
        };
        let logits =
            self.step_runner
                .on_gpu()
                .run_with_inputs(&inputs, can_use_graph, &mut compute);
        let output_rows = rows.iter().filter(|row| row.is_output).count();
        step.windows.commit(&mut self.model.windows);
        Some(Logits::from_tensor(&self.model.ops, logits?, output_rows))
    }
}

impl CausalLm for V4GpuDecoder {
    fn forward(&mut self, batch: &ForwardBatch) -> Logits {
        self.model.prepare_cache(batch);
        self.pages.apply(&batch.state_changes);
        if !batch.chunks.is_empty()
            && let Some(logits) = self.forward_step(batch)
        {
            return logits;
        }
        Logits::new(Vec::new(), self.model.config.vocab_size)
    }

    fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }
}

impl V4GpuForward<'_> {
    /// `engram_inputs` has the n-gram table of each layer, and the index of its rows among the inputs.
    fn run(
        mut self,
        layer_states: &[V4GpuLayerState],
        engram_inputs: &[Option<(&EngramTable, usize)>],
    ) -> Option<Tensor<2>> {
        let model = self.model;
        let layout = self.layout;
        let ops = &model.ops;
        let last_full_layer = last_full_layer(&model.config);
        let mut kv_source = None;
        for (index, (layer, layer_state)) in model.layers.iter().zip(layer_states).enumerate() {
            LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            if let Some((table, at)) = engram_inputs[index] {
                let memory = table
                    .projection
                    .forward(self.gpu_inputs.row_floats[at].clone());
                let gate = table.gate.tensor.clone();
                let epsilon = model.config.norm_epsilon;
                self.gpu
                    .add_memory(&mut self.streams, memory, gate, epsilon);
            }
            self.tap_stream_mean(index);
            let mut x = self.read_streams(Some(&layer.mixers[0]));
            if let Some(compressed) = &layer.compressed_kv {
                self.store_entries(
                    compressed,
                    layer_state,
                    self.normed_input(x.clone(), &layer.norms[0]),
                );
                kv_source = Some(compressed);
            }

            // As on a CPU, early rows of a prompt skip the remaining layers, unless that would lose an indexer's
            // selection.
            let mut is_needed = true;
            if index == last_full_layer
                && self.selected_entries.is_none()
                && self.candidates.is_none()
            {
                let field_tokens = receptive_field(&model.config.layers[index..]);
                let is_near = |row: &V4TokenRow<'_>| {
                    row.position >= layout.first_needed_position(row, field_tokens)
                };
                is_needed = self.retain_rows(Some(&mut x), field_tokens, is_near);
            }
            let x = self.normed_input(x, &layer.norms[0]);
            let result = self.attend(&layer.attention, layer_state, x, kv_source);
            self.write_streams(result);
            if index + 1 == model.layers.len() {
                is_needed = self.retain_rows(None, 0, |_| false);
            }
            if !is_needed {
                ops.wait_for(self.streams);
                return None;
            }
            self.forward_moe(layer);
        }
        self.tap_stream_mean(model.layers.len());
        let x = self.read_streams(model.final_mixer.as_ref());
        Some(match &model.taps {
            None => model
                .embeddings
                .logits(ops, self.normed_input(x, &model.final_norm)),
            Some(HiddenStateTaps::FinalStreams) => Tensor::cat(vec![self.streams, x], 1),
            Some(HiddenStateTaps::StreamMeans(_)) => {
                self.tapped.push(x);
                Tensor::cat(self.tapped, 1)
            }
        })
    }

    fn forward_moe(&mut self, layer: &V4DecoderLayer) {
        let x = self.read_streams(Some(&layer.mixers[1]));
        let x = self.normed_input(x, &layer.norms[1]);
        let result = layer
            .moe
            .forward_on_gpu(&self.model.ops, x, &self.gpu_inputs.tokens);
        self.write_streams(result);
    }

    /// Keeps the mean of the streams, if draft layers read it after this many layers.
    fn tap_stream_mean(&mut self, layers: usize) {
        let V4Decoder { taps, hc_spec, .. } = self.model;
        if taps.as_ref().is_some_and(|taps| taps.has_mean(layers)) {
            let streams = self.streams.clone();
            let weights = self.layout.mean_weights(&self.gpu_inputs);
            let mean = self.gpu.read_streams(streams, weights, hc_spec.streams);
            self.tapped.push(mean);
        }
    }

    /// Returns the input of a block before its norm, `[rows, hidden]`.
    fn read_streams(&mut self, mixer: Option<&HyperConnectionMixer>) -> Tensor<2> {
        let V4Decoder {
            ops,
            config,
            hc_spec,
            ..
        } = self.model;
        let previous_weights = self.stream_weights.clone();
        if let Some(mixer) = mixer {
            let normed = ops.normed_input(self.streams.clone(), self.ones, config.norm_epsilon);
            let terms = [&mixer.scales, &mixer.biases].map(|terms| terms.tensor.clone());
            self.stream_weights =
                self.gpu
                    .stream_weights(mixer.projection.forward(normed), terms, hc_spec);
        }
        // In V4.1, a block reads with the weights of the block before it.
        let weights = if *config.family == DEEPSEEK_V41 {
            previous_weights
        } else {
            self.stream_weights.clone()
        };
        self.gpu
            .read_streams(self.streams.clone(), weights, hc_spec.streams)
    }

    /// All-reduces this rank's part of a block's result, and adds it to the residual streams.
    fn write_streams(&mut self, mut result: Tensor<2>) {
        if let Some(communicator) = self
            .model
            .tp_group
            .communicator()
            .and_then(|link| link.communicator())
        {
            result = communicator.all_reduce_output(result, None);
        }
        self.gpu
            .write_streams(&mut self.streams, self.stream_weights.clone(), result);
    }

    /// Keeps the rows that are outputs or still needed, also in `x`, and returns whether there are any. If not, the
    /// last row stays, because only a result shows whether the kernels before it have failed.
    fn retain_rows(
        &mut self,
        x: Option<&mut Tensor<2>>,
        field_tokens: usize,
        is_needed: impl Fn(&V4TokenRow<'_>) -> bool,
    ) -> bool {
        let is_kept = |at: &usize| self.rows[*at].is_output || is_needed(self.rows[*at]);
        let mut kept_rows: Vec<_> = (0..self.rows.len()).filter(is_kept).collect();
        let has_rows = !kept_rows.is_empty();
        if !has_rows {
            kept_rows.push(self.rows.len() - 1);
        }
        if self.rows.iter().any(|row| !row.is_output) {
            if kept_rows.len() < self.rows.len() {
                let tensors = [&mut self.streams, &mut self.stream_weights].into_iter();
                for tensor in tensors.chain(&mut self.tapped).chain(x) {
                    *tensor = self.gpu.select_rows(tensor.clone(), &kept_rows);
                }
            }
            self.rows = kept_rows.into_iter().map(|at| self.rows[at]).collect();
            self.gpu_inputs = self
                .layout
                .host_inputs(&self.rows, field_tokens)
                .upload(self.gpu);
        }
        has_rows
    }

    fn normed_input(&self, x: Tensor<2>, norm: &HostDeviceVector) -> LinearInput {
        let epsilon = self.model.config.norm_epsilon;
        self.model.ops.normed_input(x, &norm.tensor, epsilon)
    }
}
