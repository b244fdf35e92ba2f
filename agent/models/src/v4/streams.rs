//! The residual streams of hyper-connections. A block reads a weighted sum of a token's streams. Its result is added to
//! each stream, while a doubly stochastic matrix mixes them. All these weights depend on the token.
//!
//! Source: Xie et al. 2025, "mHC: Manifold-Constrained Hyper-Connections".

use izar_formats::model::config::family::deepseek_v4::DEEPSEEK_V41;
use izar_formats::model::config::{DecoderConfig, HyperConnectionSpec};
use izar_kernels::cpu::memory::{recycle_buffer, take_buffer};
use izar_kernels::cpu::pool;
use izar_kernels::host::streams::HyperConnectionWeights;
use izar_kernels::host::{add_scaled, inverse_rms, rms_norm};
use izar_kernels::{DeviceOps, Linear, PackedWeightFormat};

use super::vector::HostDeviceVector;
use crate::Error;
use crate::layers::LayerLoader;
use crate::tensor_parallel::TensorParallelGroup;

/// Computes from the streams the weights with which a block reads, writes and mixes them.
pub struct HyperConnectionMixer {
    pub projection: Linear,
    /// For each output.
    pub scales: HostDeviceVector,
    pub biases: HostDeviceVector,
}

/// The streams of a step's rows.
pub struct ResidualStreams<'a> {
    ops: &'a DeviceOps,
    config: &'a DecoderConfig,
    hc_spec: &'a HyperConnectionSpec,
    /// `[rows, streams, hidden]`.
    pub values: Vec<f32>,
    /// From the last mixer.
    weights: Vec<HyperConnectionWeights>,
}

impl HyperConnectionMixer {
    /// `parts` are the sizes of the outputs that share a scale; the first is the number of streams.
    pub fn load(loader: &LayerLoader<'_>, name: &str, parts: &[usize]) -> Result<Self, Error> {
        let outputs = parts.iter().sum();
        let inputs = parts[0] * loader.config.hidden_size;
        let function = loader.read_f32(&format!("{name}_fn"), &[outputs, inputs])?;
        let scales = loader.read_f32(&format!("{name}_scale"), &[parts.len()])?;
        let scales = scales
            .iter()
            .zip(parts)
            .flat_map(|(scale, size)| vec![*scale; *size]);
        Ok(Self {
            projection: loader.pack_linear(
                PackedWeightFormat::F32,
                &function,
                outputs,
                inputs,
                None,
            ),
            scales: HostDeviceVector::new(loader, scales.collect()),
            biases: HostDeviceVector::load(loader, &format!("{name}_base"), &[outputs])?,
        })
    }

    pub fn weight_bytes(&self) -> usize {
        self.projection.bytes()
    }
}

impl<'a> ResidualStreams<'a> {
    /// Every stream begins as the token's embedding.
    pub fn from_embeddings(
        ops: &'a DeviceOps,
        config: &'a DecoderConfig,
        shape: &'a HyperConnectionSpec,
        embeddings: &[f32],
    ) -> Self {
        let rows = embeddings.chunks_exact(config.hidden_size);
        let streams: Vec<_> = rows.flat_map(|row| vec![row; shape.streams]).collect();
        Self::from_values(ops, config, shape, streams.concat())
    }

    /// Begins with any `values`.
    pub fn from_values(
        ops: &'a DeviceOps,
        config: &'a DecoderConfig,
        hc_spec: &'a HyperConnectionSpec,
        values: Vec<f32>,
    ) -> Self {
        // V4.1's first block reads the first stream alone.
        let weights = vec![
            HyperConnectionWeights::first_stream_only();
            values.len() / (hc_spec.streams * config.hidden_size)
        ];
        Self {
            ops,
            config,
            hc_spec,
            values,
            weights,
        }
    }

    /// Returns the normalized input of a block, `[rows, hidden]`.
    pub fn read(&mut self, mixer: Option<&HyperConnectionMixer>, norm: &[f32]) -> Vec<f32> {
        let new_weights = mixer
            .map(|mixer| self.compute_weights(mixer))
            .unwrap_or_default();
        let previous_weights = std::mem::replace(&mut self.weights, new_weights);
        // In V4.1, a block reads with the weights of the block before it.
        let weights = if *self.config.family == DEEPSEEK_V41 {
            &previous_weights
        } else {
            &self.weights
        };
        let mut x = take_buffer(weights.len() * norm.len());
        pool::for_each_chunk(&mut x, norm.len(), |row, x| {
            weights[row].read_streams(self.row(row), x);
            rms_norm(x, norm, self.config.norm_epsilon);
        });
        x
    }

    /// All-reduces this rank's part of a block's result, `[rows, hidden]`, and adds it to the streams.
    pub fn write(&mut self, tp_group: &TensorParallelGroup, mut result: Vec<f32>) {
        tp_group.all_reduce_in_place(&mut result);
        let streams = self.hc_spec.streams;
        let hidden = self.config.hidden_size;
        let weights = &self.weights;
        pool::for_each_chunk(&mut self.values, streams * hidden, |row, new| {
            weights[row].write_streams(new, &result[row * hidden..][..hidden]);
        });
        recycle_buffer(result);
    }

    pub fn retain_rows(&mut self, is_needed: impl Fn(usize) -> bool) {
        let kept = (0..self.weights.len()).filter(|row| is_needed(*row));
        let (values, weights): (Vec<_>, _) = kept
            .map(|row| (self.row(row), self.weights[row].clone()))
            .unzip();
        self.values = values.concat();
        self.weights = weights;
    }

    /// The streams of one row.
    pub fn row(&self, row: usize) -> &[f32] {
        let width = self.hc_spec.streams * self.config.hidden_size;
        &self.values[row * width..][..width]
    }

    /// The mean of a row's streams, `[hidden]`.
    pub fn mean(&self, row: usize) -> Vec<f32> {
        let mut mean = vec![0.0; self.config.hidden_size];
        for stream in self.row(row).chunks_exact(self.config.hidden_size) {
            add_scaled(&mut mean, (self.hc_spec.streams as f32).recip(), stream);
        }
        mean
    }

    fn compute_weights(&self, mixer: &HyperConnectionMixer) -> Vec<HyperConnectionWeights> {
        let projected = mixer.projection.forward_on_host(self.ops, &self.values);
        let outputs = mixer.biases.len();
        let mut weights = vec![HyperConnectionWeights::default(); self.weights.len()];
        pool::for_each(&mut weights, |row, weights| {
            let scale = inverse_rms(self.row(row), self.config.norm_epsilon);
            let logit =
                |i| projected[row * outputs + i] * scale * mixer.scales[i] + mixer.biases[i];
            let logits: Vec<f32> = (0..outputs).map(logit).collect();
            *weights = HyperConnectionWeights::new(&logits, self.hc_spec);
        });
        recycle_buffer(projected);
        weights
    }
}
