//! Trains an adapter for a dense decoder, on the CPU.
//!
//! The base model is read again from its files, so the adapter does not depend on how a deployment
//! quantizes it. The optimizer is Adam, with PyTorch's defaults and gradients clipped to a norm of 1.
//! Checked against PEFT with `tests/golden/lora`.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::Tensor;
use izar_common::tune::{Example, batches};
use izar_formats::adapter::{Adapter, Pair};
use izar_formats::model::weights::Source;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cpu::memory;
use izar_kernels::cpu::pack::Packed;
use izar_kernels::cpu::small::View;
use izar_kernels::gradients::{self, Frozen, Pause, Projection, Sequences};
use izar_kernels::{Format, Grouped, values};

use super::Error;
use super::adapter::Base;

/// Examples share a pass up to this many tokens. More would take more memory, and hardly less time.
const PASS_TOKENS: usize = 512;

/// How much of the moments of the gradients each step keeps.
const DECAYS: [f32; 2] = [0.9, 0.999];
const EPSILON: f32 = 1e-8;

/// The frozen model.
pub struct Network {
    base: Base,
    isa: Isa,
    frequencies: Vec<f32>,
    /// `None` if it is the output layer.
    embedding: Option<Packed>,
    layers: Vec<Layer>,
    /// In the order of [`Base::sites`].
    projections: Vec<Arc<Projection>>,
    norm: Arc<Vec<f32>>,
    head: Frozen,
    /// The most tokens that a pass has had.
    longest_pass: Cell<usize>,
}

/// What a [`Network`] takes, in bytes.
pub struct Memory {
    pub weights: u64,
    /// Only while it loads: the largest matrix as f32, and its transpose.
    pub loading: u64,
    pub activations: u64,
}

/// The weights of a layer's norms.
struct Layer {
    attention: Arc<Vec<f32>>,
    /// Those of all query heads, then of all key heads.
    heads: Option<Arc<Vec<f32>>>,
    mlp: Arc<Vec<f32>>,
}

/// An adapter in training.
#[derive(Debug, Clone, PartialEq)]
pub struct Run {
    pub adapter: Adapter,
    /// The moving means of the gradients and of their squares.
    moments: [Adapter; 2],
}

impl Network {
    /// About how much memory it takes to train on examples of this length, without the adapter.
    pub fn memory(base: &Base, tokens: usize) -> Memory {
        let table = base.config.vocabulary * base.config.hidden;
        let mut weights = table + if base.config.tied { 0 } else { table / 2 };
        let mut largest = table;
        let mut row = 0;
        for (inputs, parts) in base.sites() {
            let outputs: usize = parts.iter().map(|(_, outputs)| outputs).sum();
            weights += inputs * outputs;
            largest = largest.max(inputs * outputs);
            row += inputs + outputs;
        }
        let logits = gradients::LOGIT_ROWS * base.config.vocabulary;
        Memory {
            weights: 4 * weights as u64,
            loading: 8 * largest as u64,
            activations: 6 * (row * tokens.max(PASS_TOKENS) + logits) as u64,
        }
    }

    pub fn load(base: Base, source: &Source, pause: &Pause) -> Result<Self, Error> {
        let (config, isa) = (&base.config, Isa::best());
        let read = |name: &str, shape: &[usize]| source.rows(config, name, shape);
        let mut projections = Vec::new();
        for (at, (inputs, parts)) in base.sites().enumerate() {
            let mut weights = Vec::new();
            let mut bias = (at % 4 == 0 && config.layers[at / 4].qkv_bias).then(Vec::new);
            for (name, outputs) in &parts {
                weights.extend(read(&format!("{name}.weight"), &[*outputs, inputs])?);
                if let Some(bias) = &mut bias {
                    bias.extend(read(&format!("{name}.bias"), &[*outputs])?);
                }
            }
            projections.push(Arc::new(Projection {
                frozen: Frozen::new(isa, &weights, inputs, bias, pause.clone()),
                widths: parts.iter().map(|(_, outputs)| *outputs).collect(),
            }));
        }

        let mut layers = Vec::new();
        for (layer, spec) in config.layers.iter().enumerate() {
            let norm =
                |part: &str, width| read(&format!("model.layers.{layer}.{part}.weight"), &[width]);
            let heads = || {
                let queries = norm("self_attn.q_norm", spec.head_dim())?.repeat(spec.heads);
                let keys = norm("self_attn.k_norm", spec.head_dim())?.repeat(spec.kv_heads());
                Ok::<_, Error>(Arc::new([queries, keys].concat()))
            };
            layers.push(Layer {
                attention: norm("input_layernorm", config.hidden)?.into(),
                heads: spec.qk_norm.then(heads).transpose()?,
                mlp: norm("post_attention_layernorm", config.hidden)?.into(),
            });
        }

        let mut frequencies = config.rope_frequencies();
        let divisors = source.rope_divisors(frequencies.len())?.unwrap_or_default();
        frequencies
            .iter_mut()
            .zip(divisors)
            .for_each(|(f, d)| *f /= d);

        let shape = [config.vocabulary, config.hidden];
        let (mut table, mut embedding) = (read("model.embed_tokens.weight", &shape)?, None);
        if !config.tied {
            embedding = Some(Packed::from_rows(Format::Int16, &table, shape[0], shape[1]));
            table = read("lm_head.weight", &shape)?;
        }
        Ok(Self {
            head: Frozen::new(isa, &table, config.hidden, None, pause.clone()),
            norm: read("model.norm.weight", &[config.hidden])?.into(),
            base,
            isa,
            frequencies,
            embedding,
            layers,
            projections,
            longest_pass: Cell::new(0),
        })
    }

    /// Returns the mean loss of the examples' predicted tokens, and its gradient in the shape of the
    /// adapter. Each example must have such a token. Returns `None` soon after `stop` is set.
    pub fn gradient(
        &self,
        adapter: &Adapter,
        examples: &[Example],
        stop: &AtomicBool,
    ) -> Option<(f32, Adapter)> {
        let share = 1.0 / examples.iter().map(Example::predicted).sum::<usize>() as f32;
        let (mut loss, mut sum) = (0.0, zeros(adapter));
        for pass in batches(examples, PASS_TOKENS) {
            if stop.load(Relaxed) {
                return None;
            }
            self.reuse_memory(pass.iter().map(|example| example.tokens.len()).sum());
            let leaves = self.leaves(adapter).into_iter();
            let leaves: Vec<_> = leaves.map(|pair| pair.map(Tensor::require_grad)).collect();
            let total = self.loss(&leaves, pass);
            let mut gradients = total.backward();
            loss += share * values(total)[0];
            for (leaves, (_, parts)) in leaves.into_iter().zip(self.base.sites()) {
                let width = leaves[1].dims()[1];
                let [a, b] = leaves.map(|leaf| {
                    values(
                        leaf.grad_remove(&mut gradients)
                            .expect("every leaf is used"),
                    )
                });
                let (mut a, mut first) = (&a[..], 0);
                for (name, outputs) in parts {
                    let pair = sum.pairs.get_mut(&name).expect("a run adapts every layer");
                    let own = a
                        .split_off(..pair.a.len())
                        .expect("each layer has its rows");
                    izar_kernels::host::add_scaled(&mut pair.a, share, own);
                    let own = View::new(&b, width).columns(first..first + outputs);
                    izar_kernels::host::add_scaled(&mut pair.b, share, &own.transposed().to_vec());
                    first += outputs;
                }
            }
        }
        Some((loss, sum))
    }

    /// Like [`Network::gradient`], but returns only the loss, and so keeps no activations.
    pub fn evaluate(
        &self,
        adapter: &Adapter,
        examples: &[Example],
        stop: &AtomicBool,
    ) -> Option<f32> {
        let leaves = self.leaves(adapter);
        let mut sum = 0.0;
        for pass in batches(examples, PASS_TOKENS) {
            if stop.load(Relaxed) {
                return None;
            }
            sum += values(self.loss(&leaves, pass))[0];
        }
        Some(sum / examples.iter().map(Example::predicted).sum::<usize>() as f32)
    }

    /// Lets a pass use the memory of earlier ones. If it is longer than all of them, their memory would
    /// not fit, and is freed.
    fn reuse_memory(&self, tokens: usize) {
        if tokens > self.longest_pass.get() {
            self.longest_pass.set(tokens);
            memory::keep(Self::memory(&self.base, tokens).activations as usize);
        }
    }

    /// The matrices of each projection, in the form that [`gradients::project`] takes.
    fn leaves(&self, adapter: &Adapter) -> Vec<[Tensor<2>; 2]> {
        let site = |(inputs, parts): (usize, Vec<(String, usize)>)| {
            let pairs: Vec<&Pair> = parts.iter().map(|(name, _)| &adapter.pairs[name]).collect();
            let a = pairs.iter().flat_map(|pair| &pair.a).copied().collect();
            let b: Vec<f32> = pairs.iter().flat_map(|pair| &pair.b).copied().collect();
            let (rank, outputs) = (pairs[0].rank, b.len() / pairs[0].rank);
            let b = View::new(&b, rank).transposed().to_vec();
            [gradients::input(a, inputs), gradients::input(b, outputs)]
        };
        self.base.sites().map(site).collect()
    }

    /// The forward pass. Returns the sum of the losses.
    fn loss(&self, leaves: &[[Tensor<2>; 2]], examples: &[Example]) -> Tensor<2> {
        let (config, isa) = (&self.base.config, self.isa);
        let (hidden, epsilon) = (config.hidden, config.norm_epsilon);
        let table = self.embedding.as_ref().unwrap_or(self.head.weights());
        let (mut x, mut rows, mut targets) = (Vec::new(), Vec::new(), Vec::new());
        for Example { tokens, prompt } in examples {
            let first = x.len() / hidden;
            // The last token predicts nothing.
            rows.push(first..first + tokens.len() - 1);
            x.resize((first + tokens.len() - 1) * hidden, 0.0);
            for (row, token) in x[first * hidden..].chunks_exact_mut(hidden).zip(tokens) {
                table.row(*token as usize, row);
            }
            targets.extend(
                (first..)
                    .zip(tokens[1..].iter().copied())
                    .skip(*prompt as usize - 1),
            );
        }
        let sequences = Arc::new(Sequences::new(
            rows,
            &self.frequencies,
            config.rope_magnitude(),
        ));
        // `Base` has checked that all layers are alike.
        let spec = &config.layers[0];
        let shape = Grouped {
            heads: spec.heads,
            kv_heads: spec.kv_heads(),
            dim: spec.head_dim(),
            scale: config.score_scale(spec),
        };

        let mut sites = self.projections.iter().zip(leaves);
        let mut project = |x| {
            let (projection, [a, b]) = sites.next().expect("a layer has four sites");
            gradients::project(projection, x, a.clone(), b.clone())
        };
        let mut x = gradients::input(x, hidden);
        for layer in &self.layers {
            let mut qkv = project(gradients::rms_norm(
                x.clone(),
                &layer.attention,
                hidden,
                epsilon,
            ));
            if let Some(weights) = &layer.heads {
                qkv = gradients::rms_norm(qkv, weights, shape.dim, epsilon);
            }
            x = gradients::add(project(gradients::attend(isa, shape, qkv, &sequences)), x);
            let gate_up = project(gradients::rms_norm(x.clone(), &layer.mlp, hidden, epsilon));
            x = gradients::add(project(gradients::swiglu(isa, gate_up)), x);
        }
        let x = gradients::rms_norm(x, &self.norm, hidden, epsilon);
        gradients::cross_entropy(&self.head, x, &targets)
    }
}

impl Run {
    /// About the size of a run, and of its checkpoint.
    pub fn bytes(base: &Base, rank: usize) -> usize {
        let site = |(inputs, parts): (usize, Vec<(String, usize)>)| {
            parts
                .iter()
                .map(|(_, outputs)| inputs + outputs)
                .sum::<usize>()
        };
        3 * size_of::<f32>() * rank * base.sites().map(site).sum::<usize>()
    }

    /// Begins with an adapter that changes nothing, for every projection.
    pub fn new(base: &Base, rank: usize) -> Self {
        let pairs = base.sites().flat_map(|(inputs, parts)| {
            parts.into_iter().map(move |(name, outputs)| {
                let pair = Pair::initial(&name, rank, outputs, inputs);
                (name, pair)
            })
        });
        let adapter = Adapter {
            base: Some(base.fingerprint),
            pairs: pairs.collect(),
        };
        Self {
            moments: [zeros(&adapter), zeros(&adapter)],
            adapter,
        }
    }

    /// The length of its [checkpoint](izar_common::tune::Content::Checkpoint), and the `wanted` bytes.
    /// Writing all of it at once would keep the worker from its requests.
    pub fn checkpoint(&self, wanted: Range<usize>) -> (usize, Vec<u8>) {
        let (mut total, mut part) = (0, Vec::new());
        // Passes over the next bytes, and returns which of them are wanted.
        let mut advance = |bytes: usize| {
            let [from, to] =
                [wanted.start, wanted.end].map(|at| at.saturating_sub(total).min(bytes));
            total += bytes;
            from..to
        };
        // The moments have the shape of the adapter.
        let header = self.adapter.header();
        for adapter in [&self.adapter, &self.moments[0], &self.moments[1]] {
            part.extend(&header[advance(header.len())]);
            for matrix in adapter.matrices() {
                let range = advance(size_of_val(matrix));
                let numbers = &matrix[range.start / 4..range.end.div_ceil(4)];
                let bytes: Vec<_> = numbers.iter().map(|x| x.to_le_bytes()).collect();
                part.extend(&bytes.as_flattened()[range.start % 4..][..range.len()]);
            }
        }
        (total, part)
    }

    pub fn from_checkpoint(base: &Base, bytes: &[u8]) -> Result<Self, String> {
        let third = |at: usize| {
            let bytes = bytes[at * bytes.len() / 3..(at + 1) * bytes.len() / 3].to_vec();
            let adapter = Adapter::from_bytes(bytes).map_err(|error| error.to_string())?;
            base.check(&adapter).map(|()| adapter)
        };
        Ok(Self {
            adapter: third(0)?,
            moments: [third(1)?, third(2)?],
        })
    }

    /// Takes the step with this number, from 1. Returns false if the gradient is not finite.
    pub fn update(&mut self, gradient: &Adapter, number: u32, learning_rate: f32) -> bool {
        let norm = gradient
            .numbers()
            .map(|x| f64::from(*x).powi(2))
            .sum::<f64>()
            .sqrt() as f32;
        if !norm.is_finite() {
            return false;
        }
        let clip = 1.0 / norm.max(1.0);
        let [early, late] = DECAYS.map(|decay| 1.0 / (1.0 - decay.powf(number as f32)));
        let [first, second] = self
            .moments
            .each_mut()
            .map(|moment| moment.pairs.values_mut());
        let pairs = self.adapter.pairs.values_mut().zip(gradient.pairs.values());
        for ((own, gradient), (first, second)) in pairs.zip(first.zip(second)) {
            let a = (&mut own.a, &gradient.a, &mut first.a, &mut second.a);
            let b = (&mut own.b, &gradient.b, &mut first.b, &mut second.b);
            for (weights, gradient, first, second) in [a, b] {
                let moments = first.iter_mut().zip(second.iter_mut());
                for ((weight, slope), (mean, square)) in
                    weights.iter_mut().zip(gradient).zip(moments)
                {
                    let slope = slope * clip;
                    *mean += (1.0 - DECAYS[0]) * (slope - *mean);
                    *square += (1.0 - DECAYS[1]) * (slope * slope - *square);
                    *weight -= learning_rate * *mean * early / ((*square * late).sqrt() + EPSILON);
                }
            }
        }
        true
    }
}

fn zeros(like: &Adapter) -> Adapter {
    let mut zeros = like.clone();
    zeros.numbers_mut().for_each(|x| *x = 0.0);
    zeros
}
