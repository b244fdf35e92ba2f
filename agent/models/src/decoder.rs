//! The decoder with one residual stream. It builds each layer from its specification: GQA, MLA or recurrent attention,
//! then a dense MLP or a mixture of experts (MoE).
//!
//! All tokens of a step pass through the linear layers together. In attention, each token reads the KV blocks of its
//! own sequence. Checked against `tests/golden`, with a tolerance of 1e-4 of the largest logit.

mod mtp;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_formats::model::config::draft::{self, DraftLayerConfig};
use izar_formats::model::config::{self, DecoderConfig, LayerSpec};
use izar_kernels::cuda::PendingTokens;
use izar_kernels::experts::MoeLayer;
use izar_kernels::recurrent::{RecurrentStateSlots, StateSlotTable};
use izar_kernels::{
    AttentionMetadata, DeviceOps, DeviceStepRunner, GatedMlp, Linear, LinearInput, Logits,
    PackedWeightFormat,
};

use super::adapter::{LayerAdapters, RowAdapters};
use super::attention::{AttentionStepState, DecoderAttention};
use super::images::ImagePlaceholderRows;
use super::layers::{EmbeddingAndLmHead, LayerLoader};
use super::rotary::RotaryEmbedding;
use super::state_slots::StateSlotAllocator;
use super::tensor_parallel::TensorParallelGroup;
use super::{CausalLm, Error, ForwardBatch, LAYER_PROGRESS_COUNTER, experts};

/// With recurrent states, a step of up to this many rows is never aborted. It is short, and keeping the
/// old states would slow down decoding.
const MAX_UNABORTABLE_ROWS: usize = 8;

#[derive(Debug)]
enum FeedForwardBlock {
    Dense(GatedMlp),
    Moe(MoeLayer),
}

/// A shared expert: every token uses it, scaled by a gate of its own.
#[derive(Debug)]
struct GatedSharedExpert {
    mlp: GatedMlp,
    gate: Linear,
}

#[derive(Debug)]
struct DecoderLayer {
    norm_epsilon: f32,
    tp_group: TensorParallelGroup,
    attention_norm: Tensor<1>,
    attention: DecoderAttention,
    mlp_norm: Tensor<1>,
    feed_forward: FeedForwardBlock,
    gated_shared_expert: Option<GatedSharedExpert>,
}

/// A loaded decoder and the KV cache of its sequences.
struct DecoderModel {
    config: DecoderConfig,
    rope: RotaryEmbedding,
    stack: DecoderStack,
    step_runner: DeviceStepRunner,
    /// Its tensor-parallel rank.
    rank: usize,
    /// Only with recurrent layers.
    state_slots: Option<StateSlotAllocator>,
}

struct DecoderStack {
    ops: DeviceOps,
    norm_epsilon: f32,
    embeddings: EmbeddingAndLmHead,
    layers: Vec<DecoderLayer>,
    final_norm: Tensor<1>,
    slot_table: StateSlotTable,
    /// Whether a step ends after the last layer, and returns its hidden states in place of logits.
    returns_hidden_states: bool,
}

/// Reads the weights, and allocates the KV cache.
pub fn load(
    loader: &LayerLoader<'_>,
    draft: Option<&DraftLayerConfig>,
) -> Result<Box<dyn CausalLm>, Error> {
    Ok(match draft.map(|draft| (draft, &draft.kind)) {
        None => Box::new(DecoderModel::load(loader)?),
        Some((draft, draft::DraftLayerKind::Mtp(tensor_names))) => {
            Box::new(mtp::DecoderWithMtp::load(loader, draft, tensor_names)?)
        }
        // Only models with hyper-connections have other kinds, and `v4` loads those instead of this decoder.
        Some(_) => unreachable!("other draft layers come with hyper-connections"),
    })
}

impl DecoderModel {
    fn load(loader: &LayerLoader<'_>) -> Result<Self, Error> {
        let config = loader.config;
        let embeddings = EmbeddingAndLmHead::load(loader, "model.embed_tokens", "lm_head")?;
        let layers = loader.load_layers(|index, spec| {
            DecoderLayer::load(loader, &format!("model.layers.{index}"), spec)
        })?;
        Ok(Self {
            rope: RotaryEmbedding::load(loader)?,
            stack: DecoderStack {
                ops: loader.ops.clone(),
                norm_epsilon: config.norm_epsilon,
                embeddings,
                layers,
                final_norm: loader.load_vector("model.norm.weight", config.hidden_size)?,
                slot_table: StateSlotTable::new(&loader.ops),
                returns_hidden_states: false,
            },
            state_slots: (loader.state_slots > 0)
                .then(|| StateSlotAllocator::new(loader.state_slots)),
            config: config.clone(),
            step_runner: loader.new_step_runner(),
            rank: loader.options.tp_group.rank(),
        })
    }
}

impl DecoderLayer {
    fn load(loader: &LayerLoader<'_>, layer: &str, spec: &LayerSpec) -> Result<Self, Error> {
        let name = |part: &str| format!("{layer}.{part}");
        let config = loader.config;
        let mlp = name("mlp");
        Ok(Self {
            norm_epsilon: config.norm_epsilon,
            tp_group: loader.options.tp_group.clone(),
            attention_norm: loader
                .load_vector(&name("input_layernorm.weight"), config.hidden_size)?,
            attention: DecoderAttention::load(loader, layer, spec)?,
            mlp_norm: loader
                .load_vector(&name("post_attention_layernorm.weight"), config.hidden_size)?,
            feed_forward: match &spec.feed_forward {
                config::FeedForwardSpec::Moe(moe_spec) => {
                    FeedForwardBlock::Moe(experts::load(loader, &mlp, moe_spec)?)
                }
                config::FeedForwardSpec::Dense(intermediate_size) => FeedForwardBlock::Dense(
                    loader.load_dense_mlp(&mlp, *intermediate_size, None)?,
                ),
            },
            gated_shared_expert: spec
                .gated_expert_size
                .map(|intermediate_size| GatedSharedExpert::load(loader, &mlp, intermediate_size))
                .transpose()?,
        })
    }

    /// Adds the result of attention to `x`, `[rows, hidden]`.
    fn forward_attention(
        &mut self,
        ops: &DeviceOps,
        x: Tensor<2>,
        step: &mut AttentionStepState<'_>,
        adapters: Option<LayerAdapters<'_>>,
    ) -> Tensor<2> {
        let normed = ops.normed_input(x.clone(), &self.attention_norm, self.norm_epsilon);
        self.tp_group.all_reduce_add_residual(ops, x, |x| {
            self.attention
                .forward_add_residual(ops, normed, x, step, adapters)
        })
    }

    /// Adds the result of the feed-forward block to `x`.
    fn forward_mlp(
        &self,
        ops: &DeviceOps,
        x: Tensor<2>,
        adapters: Option<LayerAdapters<'_>>,
    ) -> Tensor<2> {
        let normed = ops.normed_input(x.clone(), &self.mlp_norm, self.norm_epsilon);
        self.tp_group
            .all_reduce_add_residual(ops, x, |x| match &self.feed_forward {
                FeedForwardBlock::Dense(mlp) => match adapters {
                    Some(adapters) => adapters.forward_mlp_add_residual(ops, mlp, normed, x),
                    None => mlp.forward_add_residual(ops, normed, x),
                },
                FeedForwardBlock::Moe(experts) => {
                    let x = match &self.gated_shared_expert {
                        Some(expert) => expert.forward_add_residual(ops, normed.clone(), x),
                        None => x,
                    };
                    experts.forward_add_residual(ops, normed, x)
                }
            })
    }

    fn weight_bytes(&self) -> usize {
        let feed_forward = match &self.feed_forward {
            FeedForwardBlock::Dense(mlp) => mlp.bytes(),
            FeedForwardBlock::Moe(experts) => experts.bytes(),
        };
        let gated = self
            .gated_shared_expert
            .as_ref()
            .map_or(0, GatedSharedExpert::weight_bytes);
        self.attention.weight_bytes() + feed_forward + gated
    }
}

impl GatedSharedExpert {
    fn load(
        loader: &LayerLoader<'_>,
        block: &str,
        intermediate_size: usize,
    ) -> Result<Self, Error> {
        let gate = format!("{block}.shared_expert_gate");
        Ok(Self {
            mlp: loader.load_dense_mlp(
                &format!("{block}.shared_expert"),
                intermediate_size,
                None,
            )?,
            gate: loader.load_linear(
                PackedWeightFormat::F32,
                &[(&gate, 1)],
                loader.config.hidden_size,
                false,
            )?,
        })
    }

    fn forward_add_residual(
        &self,
        ops: &DeviceOps,
        x: LinearInput,
        residual: Tensor<2>,
    ) -> Tensor<2> {
        // The down projection is linear, so the gate can scale its input instead of its output.
        let activated = self.mlp.gate_up.forward_swiglu(ops, x.clone(), None);
        let weighted = ops.gate_rows(activated, self.gate.forward(x));
        self.mlp.down.forward_add_residual(weighted, residual)
    }

    fn weight_bytes(&self) -> usize {
        self.mlp.bytes() + self.gate.bytes()
    }
}

/// The rows of a step, one for each token.
struct StepRows<'a> {
    count: usize,
    /// The indexes of the rows whose logits are needed.
    logit_rows: &'a [usize],
}

impl DecoderStack {
    /// Returns the logits of a step whose embeddings are `x`. Returns `None` if no row needs logits, or soon after
    /// `abort_flag` is set.
    fn forward(
        &mut self,
        mut x: Tensor<2>,
        metadata: &AttentionMetadata,
        step_rows: StepRows<'_>,
        mut adapters: RowAdapters,
        images: &ImagePlaceholderRows<'_>,
        abort_flag: &AtomicBool,
    ) -> Option<Tensor<2>> {
        let StepRows { count, logit_rows } = step_rows;
        let ops = &self.ops;
        let layer_count = self.layers.len();
        let mut step = AttentionStepState {
            metadata,
            slot_table: &self.slot_table,
            top_k_positions: None,
        };
        for (number, layer) in (1..).zip(&mut self.layers) {
            if abort_flag.load(Relaxed) {
                return None;
            }
            LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            x = layer.forward_attention(ops, x, &mut step, adapters.for_layer(number - 1));
            // After the last attention, nothing depends on rows whose logits are not needed.
            if number == layer_count && logit_rows.len() < count {
                if logit_rows.is_empty() {
                    ops.wait_for(x);
                    return None;
                }
                x = ops.select_rows(x, logit_rows);
                adapters.select_rows(logit_rows);
            }
            x = layer.forward_mlp(ops, x, adapters.for_layer(number - 1));
            x = images.add_deepstack_features(number, ops, x);
        }
        Some(if self.returns_hidden_states {
            x
        } else {
            self.logits(x)
        })
    }

    /// `x` is the hidden states after the last layer.
    fn logits(&self, x: Tensor<2>) -> Tensor<2> {
        let normed = self
            .ops
            .normed_input(x, &self.final_norm, self.norm_epsilon);
        self.embeddings.logits(&self.ops, normed)
    }
}

impl DecoderModel {
    /// Like [`DecoderModel::forward_step`], and advances the recurrent states unless the step is aborted.
    fn forward_recurrent(
        &mut self,
        slots: &mut StateSlotAllocator,
        batch: &ForwardBatch,
        abort_flag: &AtomicBool,
    ) -> Option<Logits> {
        let rows = batch.tokens.len();
        let never_stop = AtomicBool::new(false);
        let update = slots.begin_step(
            batch,
            rows > MAX_UNABORTABLE_ROWS && !self.stack.ops.has_gpu(),
        );
        let must_capture =
            batch.logit_rows().len() == rows && self.step_runner.would_capture_graph(rows);
        let mut step = |chunk_slots: &[RecurrentStateSlots], abort_flag| {
            self.stack.slot_table.set(chunk_slots, rows);
            self.forward_step(batch, abort_flag)
        };
        if must_capture && !update.is_repeatable() {
            // Capturing a CUDA graph repeats the step, so it must not touch the states.
            step(&[], &never_stop);
        }
        let logits = step(
            &update.chunk_slots,
            if update.is_repeatable() {
                abort_flag
            } else {
                &never_stop
            },
        );
        match logits {
            Some(_) => slots.commit(update),
            None => slots.abort(update),
        }
        logits
    }

    /// Computes a step that has chunks. Returns `None` if it was aborted.
    fn forward_step(&mut self, batch: &ForwardBatch, abort_flag: &AtomicBool) -> Option<Logits> {
        let logit_rows = &batch.logit_rows()[..];
        let stack = &mut self.stack;
        let rows = batch.tokens.len();
        let metadata = self.rope.attention_metadata(&stack.ops, batch);
        let images = ImagePlaceholderRows::for_batch(batch);
        // On a GPU, launching takes so little time that there is nothing to stop.
        let never_stop = AtomicBool::new(false);
        let abort_flag = if stack.ops.has_gpu() {
            &never_stop
        } else {
            abort_flag
        };
        // A CUDA graph would keep the adapters and images of the step that it has captured.
        let can_use_graph = logit_rows.len() == rows
            && images.is_empty()
            && batch.chunks.iter().all(|chunk| chunk.adapter.is_none());
        let logits =
            self.step_runner
                .run(&metadata, &batch.tokens, can_use_graph, &mut |metadata| {
                    let x = stack
                        .embeddings
                        .embed(&stack.ops, &batch.tokens, Some(metadata));
                    let x = images.replace_embeddings(&stack.ops, x);
                    let adapters = RowAdapters::for_batch(batch, self.rank);
                    let step_rows = StepRows {
                        count: rows,
                        logit_rows,
                    };
                    stack.forward(x, metadata, step_rows, adapters, &images, abort_flag)
                });
        match logits {
            Some(logits) => Some(Logits::from_tensor(&stack.ops, logits, logit_rows.len())),
            None => {
                (!abort_flag.load(Relaxed)).then(|| Logits::new(Vec::new(), self.config.vocab_size))
            }
        }
    }
}

impl CausalLm for DecoderModel {
    fn forward(&mut self, batch: &ForwardBatch) -> Logits {
        self.forward_abortable(batch, &AtomicBool::new(false))
            .expect("it is never stopped")
    }
    fn forward_abortable(
        &mut self,
        batch: &ForwardBatch,
        abort_flag: &AtomicBool,
    ) -> Option<Logits> {
        let slot_copies = self
            .state_slots
            .as_mut()
            .map(|slots| slots.apply(&batch.state_changes));
        for layer in &mut self.stack.layers {
            layer
                .attention
                .prepare_cache(batch, slot_copies.as_deref().unwrap_or_default());
        }
        if batch.chunks.is_empty() {
            return Some(Logits::new(Vec::new(), self.config.vocab_size));
        }
        let Some(mut slots) = self.state_slots.take() else {
            return self.forward_step(batch, abort_flag);
        };
        let logits = self.forward_recurrent(&mut slots, batch, abort_flag);
        self.state_slots = Some(slots);
        logits
    }
    fn forward_ahead(&mut self, batch: &ForwardBatch, tokens: PendingTokens) -> Option<Logits> {
        if self.step_runner.would_capture_graph(batch.tokens.len()) {
            return None;
        }
        self.step_runner.feed_tokens(tokens);
        Some(self.forward(batch))
    }
    fn weight_bytes(&self) -> usize {
        let DecoderStack {
            embeddings, layers, ..
        } = &self.stack;
        embeddings.weight_bytes() + layers.iter().map(DecoderLayer::weight_bytes).sum::<usize>()
    }
}
