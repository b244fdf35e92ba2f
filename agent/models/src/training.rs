//! Trains a LoRA adapter for a dense decoder, on the CPU.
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
use izar_common::tune::{TrainingExample, batches};
use izar_formats::adapter::{LoraAdapter, LoraPair};
use izar_formats::model::weights::WeightSource;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cpu::memory;
use izar_kernels::cpu::pack::PackedWeights;
use izar_kernels::cpu::small_matmul::MatrixView;
use izar_kernels::gradients::{
    self, FrozenFusedProjections, FrozenLinear, PackedSequences, TrainingThrottleHook,
};
use izar_kernels::{GqaShape, PackedWeightFormat, values};

use super::Error;
use super::adapter::{FusedMatmulPart, LoraBaseModel, LoraTargetShape};

/// Examples share a micro-batch up to this many tokens. More would take more memory, and hardly less time.
const MICRO_BATCH_TOKENS: usize = 512;

/// How much of the moments of the gradients each step keeps.
const ADAM_BETAS: [f32; 2] = [0.9, 0.999];
const ADAM_EPSILON: f32 = 1e-8;

/// The base model with frozen weights, through which gradients reach an adapter.
pub struct FrozenBaseModel {
    base: LoraBaseModel,
    isa: Isa,
    rope_frequencies: Vec<f32>,
    /// `None` if it is tied to the LM head.
    embedding: Option<PackedWeights>,
    layer_norms: Vec<DecoderLayerNorms>,
    /// In the order of [`LoraBaseModel::target_shapes`].
    projections: Vec<Arc<FrozenFusedProjections>>,
    final_norm: Arc<Vec<f32>>,
    lm_head: FrozenLinear,
    /// The most tokens that a micro-batch has had.
    longest_micro_batch: Cell<usize>,
}

/// What a [`FrozenBaseModel`] takes, in bytes.
pub struct TrainingMemoryEstimate {
    pub weight_bytes: u64,
    /// Only while it loads: the largest matrix as f32, and its transpose.
    pub loading_bytes: u64,
    pub activation_bytes: u64,
}

/// The weights of a layer's norms.
struct DecoderLayerNorms {
    attention: Arc<Vec<f32>>,
    /// The QK norms: the weights of all query heads, then of all key heads.
    qk: Option<Arc<Vec<f32>>>,
    mlp: Arc<Vec<f32>>,
}

/// An adapter in training, with the state of its optimizer.
#[derive(Debug, Clone, PartialEq)]
pub struct LoraTrainingState {
    pub adapter: LoraAdapter,
    /// Adam's moments: the moving means of the gradients and of their squares.
    moments: [LoraAdapter; 2],
}

/// A range of the bytes of a training checkpoint.
pub struct TrainingCheckpointChunk {
    /// The length of the whole checkpoint.
    pub total_len: usize,
    pub bytes: Vec<u8>,
}

impl FrozenBaseModel {
    /// About how much memory it takes to train on examples of this length, without the adapter.
    pub fn estimate_memory(base: &LoraBaseModel, tokens: usize) -> TrainingMemoryEstimate {
        let embedding_elements = base.config.vocab_size * base.config.hidden_size;
        let mut weights = embedding_elements
            + if base.config.has_tied_embeddings {
                0
            } else {
                embedding_elements / 2
            };
        let mut largest = embedding_elements;
        let mut activations_per_token = 0;
        for LoraTargetShape {
            inputs,
            projections,
        } in base.target_shapes()
        {
            let outputs: usize = projections.iter().map(|part| part.outputs).sum();
            weights += inputs * outputs;
            largest = largest.max(inputs * outputs);
            activations_per_token += inputs + outputs;
        }
        let logits = gradients::TRAINING_LOGIT_CHUNK_ROWS * base.config.vocab_size;
        TrainingMemoryEstimate {
            weight_bytes: 4 * weights as u64,
            loading_bytes: 8 * largest as u64,
            activation_bytes: 6
                * (activations_per_token * tokens.max(MICRO_BATCH_TOKENS) + logits) as u64,
        }
    }

    pub fn load(
        base: LoraBaseModel,
        source: &WeightSource,
        throttle: &TrainingThrottleHook,
    ) -> Result<Self, Error> {
        let config = &base.config;
        let isa = Isa::best();
        let read = |name: &str, shape: &[usize]| source.read_f32(config, name, shape);
        let mut projections = Vec::new();
        for (at, shape) in base.target_shapes().enumerate() {
            let inputs = shape.inputs;
            let mut weights = Vec::new();
            let mut bias = (at % 4 == 0 && config.layers[at / 4].qkv_bias).then(Vec::new);
            for FusedMatmulPart { name, outputs } in &shape.projections {
                weights.extend(read(&format!("{name}.weight"), &[*outputs, inputs])?);
                if let Some(bias) = &mut bias {
                    bias.extend(read(&format!("{name}.bias"), &[*outputs])?);
                }
            }
            projections.push(Arc::new(FrozenFusedProjections {
                frozen: FrozenLinear::new(isa, &weights, inputs, bias, throttle.clone()),
                widths: shape.projections.iter().map(|part| part.outputs).collect(),
            }));
        }

        let mut layer_norms = Vec::new();
        for (layer, spec) in config.layers.iter().enumerate() {
            let norm =
                |part: &str, width| read(&format!("model.layers.{layer}.{part}.weight"), &[width]);
            let heads = || {
                let queries = norm("self_attn.q_norm", spec.head_dim())?.repeat(spec.heads);
                let keys = norm("self_attn.k_norm", spec.head_dim())?.repeat(spec.kv_heads());
                Ok::<_, Error>(Arc::new([queries, keys].concat()))
            };
            layer_norms.push(DecoderLayerNorms {
                attention: norm("input_layernorm", config.hidden_size)?.into(),
                qk: spec.qk_norm.then(heads).transpose()?,
                mlp: norm("post_attention_layernorm", config.hidden_size)?.into(),
            });
        }

        let mut rope_frequencies = config.rope_frequencies();
        let divisors = source
            .rope_divisors(rope_frequencies.len())?
            .unwrap_or_default();
        rope_frequencies
            .iter_mut()
            .zip(divisors)
            .for_each(|(f, d)| *f /= d);

        let shape = [config.vocab_size, config.hidden_size];
        let mut table = read("model.embed_tokens.weight", &shape)?;
        let mut embedding = None;
        if !config.has_tied_embeddings {
            embedding = Some(PackedWeights::from_rows(
                PackedWeightFormat::Int16,
                &table,
                shape[0],
                shape[1],
            ));
            table = read("lm_head.weight", &shape)?;
        }
        Ok(Self {
            lm_head: FrozenLinear::new(isa, &table, config.hidden_size, None, throttle.clone()),
            final_norm: read("model.norm.weight", &[config.hidden_size])?.into(),
            base,
            isa,
            rope_frequencies,
            embedding,
            layer_norms,
            projections,
            longest_micro_batch: Cell::new(0),
        })
    }

    /// Returns the mean loss of the examples' predicted tokens, and its gradient in the shape of the
    /// adapter. Each example must have such a token. Returns `None` soon after `abort_flag` is set.
    pub fn gradient(
        &self,
        adapter: &LoraAdapter,
        examples: &[TrainingExample],
        abort_flag: &AtomicBool,
    ) -> Option<(f32, LoraAdapter)> {
        let token_weight = 1.0
            / examples
                .iter()
                .map(TrainingExample::predicted_tokens)
                .sum::<usize>() as f32;
        let mut loss = 0.0;
        let mut gradient_sum = zeros_like(adapter);
        for micro_batch in batches(examples, MICRO_BATCH_TOKENS) {
            if abort_flag.load(Relaxed) {
                return None;
            }
            self.reuse_memory(micro_batch.iter().map(|example| example.tokens.len()).sum());
            let leaves = self.lora_leaves(adapter).into_iter();
            let leaves: Vec<_> = leaves.map(|pair| pair.map(Tensor::require_grad)).collect();
            let loss_sum = self.forward_loss(&leaves, micro_batch);
            let mut gradients = loss_sum.backward();
            loss += token_weight * values(loss_sum)[0];
            for (leaves, shape) in leaves.into_iter().zip(self.base.target_shapes()) {
                let total_outputs = leaves[1].dims()[1];
                let [a, b] = leaves.map(|leaf| {
                    values(
                        leaf.grad_remove(&mut gradients)
                            .expect("every leaf is used"),
                    )
                });
                let mut a = &a[..];
                let mut first = 0;
                for FusedMatmulPart { name, outputs } in shape.projections {
                    let pair = gradient_sum
                        .pairs
                        .get_mut(&name)
                        .expect("a run adapts every layer");
                    let part_gradient = a
                        .split_off(..pair.a.len())
                        .expect("each layer has its rows");
                    izar_kernels::host::add_scaled(&mut pair.a, token_weight, part_gradient);
                    let part_gradient =
                        MatrixView::new(&b, total_outputs).columns(first..first + outputs);
                    izar_kernels::host::add_scaled(
                        &mut pair.b,
                        token_weight,
                        &part_gradient.transposed().to_vec(),
                    );
                    first += outputs;
                }
            }
        }
        Some((loss, gradient_sum))
    }

    /// Like [`FrozenBaseModel::gradient`], but returns only the loss, and so keeps no activations.
    pub fn evaluate(
        &self,
        adapter: &LoraAdapter,
        examples: &[TrainingExample],
        abort_flag: &AtomicBool,
    ) -> Option<f32> {
        let leaves = self.lora_leaves(adapter);
        let mut sum = 0.0;
        for micro_batch in batches(examples, MICRO_BATCH_TOKENS) {
            if abort_flag.load(Relaxed) {
                return None;
            }
            sum += values(self.forward_loss(&leaves, micro_batch))[0];
        }
        Some(
            sum / examples
                .iter()
                .map(TrainingExample::predicted_tokens)
                .sum::<usize>() as f32,
        )
    }

    /// Lets a micro-batch use the memory of earlier ones. If it is longer than all of them, their memory would not fit,
    /// and is freed.
    fn reuse_memory(&self, tokens: usize) {
        if tokens > self.longest_micro_batch.get() {
            self.longest_micro_batch.set(tokens);
            memory::set_reuse_budget(
                Self::estimate_memory(&self.base, tokens).activation_bytes as usize,
            );
        }
    }

    /// The LoRA matrices of each projection as autodiff leaves, in the form that [`gradients::project_with_lora`]
    /// takes.
    fn lora_leaves(&self, adapter: &LoraAdapter) -> Vec<[Tensor<2>; 2]> {
        let leaves_of = |shape: LoraTargetShape| {
            let pairs: Vec<&LoraPair> = shape
                .projections
                .iter()
                .map(|part| &adapter.pairs[&part.name])
                .collect();
            let a = pairs.iter().flat_map(|pair| &pair.a).copied().collect();
            let b: Vec<f32> = pairs.iter().flat_map(|pair| &pair.b).copied().collect();
            let rank = pairs[0].rank;
            let outputs = b.len() / rank;
            let b = MatrixView::new(&b, rank).transposed().to_vec();
            [
                gradients::input(a, shape.inputs),
                gradients::input(b, outputs),
            ]
        };
        self.base.target_shapes().map(leaves_of).collect()
    }

    /// The forward pass. Returns the sum of the losses.
    fn forward_loss(&self, leaves: &[[Tensor<2>; 2]], examples: &[TrainingExample]) -> Tensor<2> {
        let config = &self.base.config;
        let isa = self.isa;
        let hidden = config.hidden_size;
        let epsilon = config.norm_epsilon;
        let table = self.embedding.as_ref().unwrap_or(self.lm_head.weights());
        let mut x = Vec::new();
        let mut rows = Vec::new();
        let mut targets = Vec::new();
        for TrainingExample { tokens, prompt } in examples {
            let first = x.len() / hidden;
            // The last token predicts nothing.
            rows.push(first..first + tokens.len() - 1);
            x.resize((first + tokens.len() - 1) * hidden, 0.0);
            for (row, token) in x[first * hidden..].chunks_exact_mut(hidden).zip(tokens) {
                table.unpack_row(*token as usize, row);
            }
            targets.extend(
                (first..)
                    .zip(tokens[1..].iter().copied())
                    .skip(*prompt as usize - 1),
            );
        }
        let sequences = Arc::new(PackedSequences::new(
            rows,
            &self.rope_frequencies,
            config.rope_attention_factor(),
        ));
        // `LoraBaseModel` has checked that all layers are alike.
        let spec = &config.layers[0];
        let shape = GqaShape {
            heads: spec.heads,
            kv_heads: spec.kv_heads(),
            head_dim: spec.head_dim(),
            scale: config.softmax_scale(spec),
        };

        let mut lora_targets = self.projections.iter().zip(leaves);
        let mut project = |x| {
            let (projection, [a, b]) = lora_targets.next().expect("a layer has four sites");
            gradients::project_with_lora(projection, x, a.clone(), b.clone())
        };
        let mut x = gradients::input(x, hidden);
        for layer in &self.layer_norms {
            let mut qkv = project(gradients::rms_norm(
                x.clone(),
                &layer.attention,
                hidden,
                epsilon,
            ));
            if let Some(weights) = &layer.qk {
                qkv = gradients::rms_norm(qkv, weights, shape.head_dim, epsilon);
            }
            x = gradients::add(project(gradients::attend(isa, shape, qkv, &sequences)), x);
            let gate_up = project(gradients::rms_norm(x.clone(), &layer.mlp, hidden, epsilon));
            x = gradients::add(project(gradients::swiglu(isa, gate_up)), x);
        }
        let x = gradients::rms_norm(x, &self.final_norm, hidden, epsilon);
        gradients::cross_entropy(&self.lm_head, x, &targets)
    }
}

impl LoraTrainingState {
    /// About the size of the training state, and of its checkpoint.
    pub fn estimate_bytes(base: &LoraBaseModel, rank: usize) -> usize {
        let channels_of = |shape: LoraTargetShape| {
            shape
                .projections
                .iter()
                .map(|part| shape.inputs + part.outputs)
                .sum::<usize>()
        };
        3 * size_of::<f32>() * rank * base.target_shapes().map(channels_of).sum::<usize>()
    }

    /// Begins with an adapter that changes nothing, for every projection.
    pub fn new(base: &LoraBaseModel, rank: usize) -> Self {
        let pairs = base.target_shapes().flat_map(|shape| {
            let inputs = shape.inputs;
            shape
                .projections
                .into_iter()
                .map(move |FusedMatmulPart { name, outputs }| {
                    let pair = LoraPair::initial(&name, rank, outputs, inputs);
                    (name, pair)
                })
        });
        let adapter = LoraAdapter {
            base: Some(base.fingerprint),
            pairs: pairs.collect(),
        };
        Self {
            moments: [zeros_like(&adapter), zeros_like(&adapter)],
            adapter,
        }
    }

    /// Returns `byte_range` of its [checkpoint](izar_common::tune::TuningUploadKind::Checkpoint). Writing all of it at
    /// once would keep the worker from its requests.
    pub fn checkpoint_range(&self, byte_range: Range<usize>) -> TrainingCheckpointChunk {
        let mut total = 0;
        let mut part = Vec::new();
        // Passes over the next bytes, and returns which of them lie in `byte_range`.
        let mut advance = |bytes: usize| {
            let [from, to] =
                [byte_range.start, byte_range.end].map(|at| at.saturating_sub(total).min(bytes));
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
        TrainingCheckpointChunk {
            total_len: total,
            bytes: part,
        }
    }

    pub fn from_checkpoint(base: &LoraBaseModel, bytes: &[u8]) -> Result<Self, String> {
        let read_third = |at: usize| {
            let bytes = bytes[at * bytes.len() / 3..(at + 1) * bytes.len() / 3].to_vec();
            let adapter = LoraAdapter::from_bytes(bytes).map_err(|error| error.to_string())?;
            base.check_adapter(&adapter).map(|()| adapter)
        };
        Ok(Self {
            adapter: read_third(0)?,
            moments: [read_third(1)?, read_third(2)?],
        })
    }

    /// Takes the Adam step with this number, from 1. Returns false if the gradient is not finite.
    pub fn optimizer_step(
        &mut self,
        gradient: &LoraAdapter,
        step_number: u32,
        learning_rate: f32,
    ) -> bool {
        let norm = gradient
            .weights()
            .map(|x| f64::from(*x).powi(2))
            .sum::<f64>()
            .sqrt() as f32;
        if !norm.is_finite() {
            return false;
        }
        let clip = 1.0 / norm.max(1.0);
        let [first_correction, second_correction] =
            ADAM_BETAS.map(|decay| 1.0 / (1.0 - decay.powf(step_number as f32)));
        let [first, second] = self
            .moments
            .each_mut()
            .map(|moment| moment.pairs.values_mut());
        let pairs = self.adapter.pairs.values_mut().zip(gradient.pairs.values());
        for ((pair, gradient), (first, second)) in pairs.zip(first.zip(second)) {
            let a = (&mut pair.a, &gradient.a, &mut first.a, &mut second.a);
            let b = (&mut pair.b, &gradient.b, &mut first.b, &mut second.b);
            for (weights, gradient, first, second) in [a, b] {
                let moments = first.iter_mut().zip(second.iter_mut());
                for ((weight, grad), (mean, square)) in
                    weights.iter_mut().zip(gradient).zip(moments)
                {
                    let grad = grad * clip;
                    *mean += (1.0 - ADAM_BETAS[0]) * (grad - *mean);
                    *square += (1.0 - ADAM_BETAS[1]) * (grad * grad - *square);
                    *weight -= learning_rate * *mean * first_correction
                        / ((*square * second_correction).sqrt() + ADAM_EPSILON);
                }
            }
        }
        true
    }
}

fn zeros_like(adapter: &LoraAdapter) -> LoraAdapter {
    let mut zeros = adapter.clone();
    zeros.weights_mut().for_each(|x| *x = 0.0);
    zeros
}
