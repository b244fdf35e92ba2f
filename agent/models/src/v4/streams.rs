//! Residual streams. A block reads a weighted sum of a token's streams. Its result is added to each stream,
//! while a doubly stochastic matrix mixes them. All these weights depend on the token.
//!
//! Source: Xie et al. 2025, "mHC: Manifold-Constrained Hyper-Connections".

use izar_formats::model::config::family::deepseek_v4::V41;
use izar_formats::model::config::{Config, HyperConnections};
use izar_kernels::cpu::memory::{room, spare};
use izar_kernels::cpu::pool;
use izar_kernels::host::streams::Weights;
use izar_kernels::host::{add_scaled, inverse_rms, rms_norm};
use izar_kernels::{Format, Linear, Ops};

use super::vector::Vector;
use crate::Error;
use crate::group::Group;
use crate::layers::Loading;

/// Computes the weights around a block from the streams.
pub struct Mixer {
    pub function: Linear,
    /// For each output.
    pub scales: Vector,
    pub bases: Vector,
}

/// The streams of a step's rows.
pub struct Streams<'a> {
    ops: &'a Ops,
    config: &'a Config,
    shape: &'a HyperConnections,
    /// `[rows, streams, hidden]`.
    pub values: Vec<f32>,
    /// From the last mixer.
    weights: Vec<Weights>,
}

impl Mixer {
    /// `parts` are the sizes of the outputs that share a scale; the first is the number of streams.
    pub fn load(loading: &Loading<'_>, name: &str, parts: &[usize]) -> Result<Self, Error> {
        let (outputs, inputs) = (parts.iter().sum(), parts[0] * loading.config.hidden);
        let function = loading.rows(&format!("{name}_fn"), &[outputs, inputs])?;
        let scales = loading.rows(&format!("{name}_scale"), &[parts.len()])?;
        let scales = scales
            .iter()
            .zip(parts)
            .flat_map(|(scale, size)| vec![*scale; *size]);
        Ok(Self {
            function: loading.linear_of(Format::F32, &function, outputs, inputs),
            scales: Vector::new(loading, scales.collect()),
            bases: Vector::load(loading, &format!("{name}_base"), &[outputs])?,
        })
    }

    pub fn bytes(&self) -> usize {
        self.function.bytes()
    }
}

impl<'a> Streams<'a> {
    /// Every stream begins as the token's embedding.
    pub fn new(
        ops: &'a Ops,
        config: &'a Config,
        shape: &'a HyperConnections,
        embeddings: &[f32],
    ) -> Self {
        let rows = embeddings.chunks_exact(config.hidden);
        let streams: Vec<_> = rows.flat_map(|row| vec![row; shape.streams]).collect();
        Self::of(ops, config, shape, streams.concat())
    }

    /// Begins with any `values`.
    pub fn of(
        ops: &'a Ops,
        config: &'a Config,
        shape: &'a HyperConnections,
        values: Vec<f32>,
    ) -> Self {
        // V4.1's first block reads the first stream alone.
        let weights = vec![Weights::first(); values.len() / (shape.streams * config.hidden)];
        Self {
            ops,
            config,
            shape,
            values,
            weights,
        }
    }

    /// Returns the normalized input of a block, `[rows, hidden]`.
    pub fn fold(&mut self, mixer: Option<&Mixer>, norm: &[f32]) -> Vec<f32> {
        let new = mixer.map(|mixer| self.weigh(mixer)).unwrap_or_default();
        let old = std::mem::replace(&mut self.weights, new);
        // In V4.1, a block reads with the weights of the block before it.
        let weights = if *self.config.family == V41 {
            &old
        } else {
            &self.weights
        };
        let mut x = room(weights.len() * norm.len());
        pool::chunks(&mut x, norm.len(), |row, x| {
            weights[row].fold(self.row(row), x);
            rms_norm(x, norm, self.config.norm_epsilon);
        });
        x
    }

    /// Takes this process's part of a block's result, `[rows, hidden]`.
    pub fn spread(&mut self, group: &Group, mut result: Vec<f32>) {
        group.all_reduce(&mut result);
        let (streams, hidden, weights) = (self.shape.streams, self.config.hidden, &self.weights);
        pool::chunks(&mut self.values, streams * hidden, |row, new| {
            weights[row].spread(new, &result[row * hidden..][..hidden]);
        });
        spare(result);
    }

    pub fn retain(&mut self, is_needed: impl Fn(usize) -> bool) {
        let kept = (0..self.weights.len()).filter(|row| is_needed(*row));
        let (values, weights): (Vec<_>, _) = kept
            .map(|row| (self.row(row), self.weights[row].clone()))
            .unzip();
        (self.values, self.weights) = (values.concat(), weights);
    }

    /// The streams of one row.
    pub fn row(&self, row: usize) -> &[f32] {
        let width = self.shape.streams * self.config.hidden;
        &self.values[row * width..][..width]
    }

    /// The mean of a row's streams, `[hidden]`.
    pub fn mean(&self, row: usize) -> Vec<f32> {
        let mut mean = vec![0.0; self.config.hidden];
        for stream in self.row(row).chunks_exact(self.config.hidden) {
            add_scaled(&mut mean, (self.shape.streams as f32).recip(), stream);
        }
        mean
    }

    fn weigh(&self, mixer: &Mixer) -> Vec<Weights> {
        let (products, outputs) = (
            mixer.function.apply(self.ops, &self.values),
            mixer.bases.len(),
        );
        let mut weights = vec![Weights::default(); self.weights.len()];
        pool::each(&mut weights, |row, weights| {
            let scale = inverse_rms(self.row(row), self.config.norm_epsilon);
            let logit = |i| products[row * outputs + i] * scale * mixer.scales[i] + mixer.bases[i];
            let logits: Vec<f32> = (0..outputs).map(logit).collect();
            *weights = Weights::new(&logits, self.shape);
        });
        spare(products);
        weights
    }
}
