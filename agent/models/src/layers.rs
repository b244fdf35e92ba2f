//! The layers of decoders, and how they are read from a checkpoint.

mod deferred;
mod dry_run_weights;
mod input_magnitudes;
mod linear;
mod strips;

use std::ops::Range;
use std::sync::Arc;

use burn::tensor::Tensor;
use izar_common::chat::TokenId;
use izar_common::wire::agent::ActivationPrecision;
use izar_formats::model::config::{DecoderConfig, LayerSpec};
use izar_formats::model::weights::{MatrixReader, WeightSource};
use izar_kernels::sparse::SparseKvCache;
use izar_kernels::{
    AttentionMetadata, DeviceOps, DeviceStepRunner, GatedMlp, Linear, LinearInput,
    PackedWeightFormat, WeightRow, dry_run,
};
use izar_sizing::WeightStoragePolicy;
use rayon::prelude::*;

use super::importance::MatrixKey;
use super::quant_loss::QuantLossCheck;
use super::tensor_parallel::{TensorParallelGroup, channel_range};
use super::{Error, ModelOptions};
use deferred::DeferredEmbedding;
pub use deferred::DeferredLoader;
pub(crate) use deferred::{InputSquares, zero_linear};
use linear::LinearRole;
use strips::LazyRows;

/// The token embedding and the LM head, for this rank's shard of the vocabulary.
#[derive(Debug)]
pub struct EmbeddingAndLmHead {
    embedding: Linear,
    /// `None` if it is tied to the embedding.
    lm_head: Option<Linear>,
    /// Replaces `embedding` in a calibration.
    deferred_embedding: Option<DeferredEmbedding>,
    vocab_shard: AxisShard,
    tp_group: TensorParallelGroup,
}

impl EmbeddingAndLmHead {
    pub fn load(loader: &LayerLoader<'_>, embedding: &str, head: &str) -> Result<Self, Error> {
        let DecoderConfig {
            has_tied_embeddings,
            hidden_size,
            ..
        } = *loader.config;
        Self::load_with_dim(
            loader,
            embedding,
            (!has_tied_embeddings).then_some(head),
            hidden_size,
        )
    }

    /// Reads tables with `dim` numbers for each token.
    pub fn load_with_dim(
        loader: &LayerLoader<'_>,
        embedding: &str,
        head: Option<&str>,
        dim: usize,
    ) -> Result<Self, Error> {
        let config = loader.config;
        let tp_group = loader.options.tp_group.clone();
        let vocab_shard = AxisShard {
            range: tp_group.shard_channels(config.vocab_size)?,
            full_len: config.vocab_size,
        };
        if let Some(deferred) = loader.deferred {
            return Ok(Self {
                // As the LM head, it has one output: nobody reads the logits, which would take gigabytes.
                embedding: zero_linear(&loader.ops, 1, dim),
                lm_head: None,
                deferred_embedding: Some(DeferredEmbedding {
                    loader: deferred.clone(),
                    name: embedding.to_owned(),
                    dim,
                }),
                vocab_shard,
                tp_group,
            });
        }
        let table = |name: &str| loader.load_token_table(name, &vocab_shard, dim);
        Ok(Self {
            embedding: table(embedding)?,
            lm_head: head.map(table).transpose()?,
            deferred_embedding: None,
            vocab_shard,
            tp_group,
        })
    }

    /// Returns `[tokens, hidden]`. Within a step, pass its `metadata`. A GPU adds rows until they fill a bucket.
    pub fn embed(
        &self,
        ops: &DeviceOps,
        tokens: &[TokenId],
        metadata: Option<&AttentionMetadata>,
    ) -> Tensor<2> {
        if let Some(table) = &self.deferred_embedding {
            return table.embed(tokens);
        }
        self.embed_with(ops, |table, token_range| {
            table.embed_tokens(ops, tokens, metadata, token_range)
        })
    }

    /// All-reduces what `look_up` finds in each rank's shard of the table. It gets the shard, and the token ids of its
    /// rows.
    pub fn embed_with(
        &self,
        ops: &DeviceOps,
        look_up: impl FnOnce(&Linear, &Range<usize>) -> Tensor<2>,
    ) -> Tensor<2> {
        self.tp_group
            .all_reduce(ops, look_up(&self.embedding, &self.vocab_shard.range))
    }

    /// `x` is `[rows, hidden]`, after the final norm. Returns `[rows, vocabulary]`; see
    /// [`TensorParallelGroup::gather_columns`].
    pub fn logits(&self, ops: &DeviceOps, x: LinearInput) -> Tensor<2> {
        self.gather_logits(ops, self.shard_logits(x))
    }

    /// Like [`EmbeddingAndLmHead::logits`], for this rank's shard of the vocabulary alone.
    pub fn shard_logits(&self, x: LinearInput) -> Tensor<2> {
        self.output_layer().forward(x)
    }

    /// Like [`EmbeddingAndLmHead::logits`], added to the [`EmbeddingAndLmHead::shard_logits`] of another head.
    pub fn logits_add_shard(
        &self,
        ops: &DeviceOps,
        x: Tensor<2>,
        shard_logits: Tensor<2>,
    ) -> Tensor<2> {
        self.gather_logits(
            ops,
            self.output_layer().forward_add_residual(x, shard_logits),
        )
    }

    pub fn weight_bytes(&self) -> usize {
        self.embedding.bytes() + self.lm_head.as_ref().map_or(0, Linear::bytes)
    }

    fn output_layer(&self) -> &Linear {
        self.lm_head.as_ref().unwrap_or(&self.embedding)
    }

    fn gather_logits(&self, ops: &DeviceOps, shard_logits: Tensor<2>) -> Tensor<2> {
        let AxisShard { range, full_len } = &self.vocab_shard;
        if self.vocab_shard.is_full() {
            return shard_logits;
        }
        self.tp_group
            .gather_columns(ops, shard_logits, range.clone(), *full_len)
    }
}

/// The range of one axis of a weight matrix that this rank keeps.
#[derive(Debug, Clone)]
pub struct AxisShard {
    pub range: Range<usize>,
    pub full_len: usize,
}

impl AxisShard {
    pub fn full(full_len: usize) -> Self {
        Self {
            range: 0..full_len,
            full_len,
        }
    }

    /// The channels of a `range` of `total_heads`, each of which has `head_dim` channels.
    pub fn of_heads(range: &Range<usize>, total_heads: usize, head_dim: usize) -> Self {
        Self {
            range: channel_range(range, head_dim),
            full_len: total_heads * head_dim,
        }
    }

    fn is_full(&self) -> bool {
        self.range.len() == self.full_len
    }
}

/// Loads a decoder's layers from a checkpoint, and allocates their caches.
pub struct LayerLoader<'a> {
    pub config: &'a DecoderConfig,
    pub source: &'a WeightSource,
    pub options: &'a ModelOptions,
    pub storage: WeightStoragePolicy,
    pub ops: DeviceOps,
    /// Set in a calibration, whose linear layers read their weights only while they are used.
    pub deferred: Option<&'a Arc<DeferredLoader>>,
    /// The number of blocks in the KV cache.
    pub kv_blocks: usize,
    /// The number of recurrent states.
    pub state_slots: usize,
    /// The most tokens of a sequence.
    pub max_context: usize,
}

impl LayerLoader<'_> {
    /// Calls `load` with the index and the specification of each layer of the model.
    ///
    /// For a CPU, that is one layer after another, because all threads share each matrix. For GPUs, each thread takes
    /// layers of its own: the ranks of a split load at the same time, and only one of them could use the kernels' pool.
    pub(crate) fn load_layers<T: Send>(
        &self,
        load: impl Fn(usize, &LayerSpec) -> Result<T, Error> + Sync,
    ) -> Result<Vec<T>, Error> {
        let specs = &self.config.layers;
        let load_layer = |index: usize| load(index, &specs[index]);
        if self.ops.has_gpu() {
            (0..specs.len()).into_par_iter().map(load_layer).collect()
        } else {
            (0..specs.len()).map(load_layer).collect()
        }
    }

    /// Reads a tensor as f32 numbers.
    pub fn read_f32(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        if dry_run::is_on() {
            return Ok(vec![0.0; shape.iter().product()]);
        }
        Ok(self.source.read_f32(self.config, name, shape)?)
    }

    /// Reads some rows of a matrix as f32 numbers, on all threads.
    pub fn read_rows(
        &self,
        name: &str,
        rows: &AxisShard,
        row_len: usize,
    ) -> Result<Vec<f32>, Error> {
        if dry_run::is_on() {
            return Ok(vec![0.0; rows.range.len() * row_len]);
        }
        let reader = MatrixReader::open(self.source, self.config, name, [rows.full_len, row_len])?;
        let mut values = Vec::new();
        LazyRows::new(&reader, rows.range.clone(), 0..row_len, &mut values).finish()?;
        Ok(values)
    }

    pub fn load_vector(&self, name: &str, len: usize) -> Result<Tensor<1>, Error> {
        Ok(self.ops.tensor(self.read_f32(name, &[len])?, [len]))
    }

    /// The importance of each of these `inputs` of a matrix, if it is rounded to four bits and has been measured.
    pub(crate) fn importance(
        &self,
        format: PackedWeightFormat,
        key: &MatrixKey,
        inputs: &AxisShard,
    ) -> Option<Vec<f32>> {
        if format != PackedWeightFormat::Int4 {
            return None;
        }
        let matrix = self.options.importance.as_ref()?;
        let all = matrix.for_matrix(&key.name, key.first_output, inputs.full_len)?;
        Some(all[inputs.range.clone()].to_vec())
    }

    /// Checks whether quantization to `format` loses much of the matrix `name`, of which `weights` are some rows, with
    /// this shard of their `inputs` and its `importance`.
    pub(crate) fn check_quantization_loss(
        &self,
        name: &str,
        format: PackedWeightFormat,
        weights: &[f32],
        inputs: &AxisShard,
        importance: Option<&[f32]>,
    ) -> Result<(), Error> {
        // A calibration stores nothing.
        if self.deferred.is_some() {
            return Ok(());
        }
        let magnitudes = || self.input_magnitudes(name, inputs);
        let width = inputs.range.len();
        let loss_check = QuantLossCheck {
            ops: &self.ops,
            format,
            is_enforced: self.options.limits_rounding_loss,
        };
        loss_check.check(name, weights, width, importance, magnitudes)
    }

    /// Creates the runner of the model's steps, which may capture CUDA graphs.
    pub fn new_step_runner(&self) -> DeviceStepRunner {
        let limits = izar_kernels::GraphLimits {
            max_rows: izar_sizing::max_graph_rows(self.options.max_batch),
            max_context: self.max_context,
        };
        DeviceStepRunner::new(
            &self.ops,
            self.options.uses_cuda_graphs.then_some(limits),
            self.options.tp_group.communicator(),
        )
    }

    /// Allocates a KV cache with an entry of `dim` numbers for every `ratio` tokens.
    pub fn new_sparse_cache(&self, ratio: usize, dim: usize) -> SparseKvCache {
        SparseKvCache::new(
            &self.ops,
            self.options.kv_cache_format,
            self.kv_blocks,
            ratio,
            dim,
        )
    }

    /// Creates a linear layer from weights `[outputs, inputs]`. Only int4 takes an `importance`.
    pub fn pack_linear(
        &self,
        format: PackedWeightFormat,
        weights: &[f32],
        outputs: usize,
        inputs: usize,
        importance: Option<&[f32]>,
    ) -> Linear {
        self.ops.linear(
            format,
            outputs,
            inputs,
            |output| WeightRow::from_floats(&weights[output * inputs..][..inputs], importance),
            None,
            1 + usize::from(self.options.activations == ActivationPrecision::Int16),
        )
    }

    /// Reads several projections of the same input as one layer. Their outputs follow each other.
    pub fn load_linear(
        &self,
        format: PackedWeightFormat,
        projections: &[(&str, usize)],
        inputs: usize,
        has_bias: bool,
    ) -> Result<Linear, Error> {
        let unsharded: Vec<_> = projections
            .iter()
            .map(|(name, outputs)| (*name, AxisShard::full(*outputs)))
            .collect();
        self.load_sharded_linear(format, &unsharded, &AxisShard::full(inputs), has_bias)
    }

    /// Reads one projection without a bias, in the deployment's format.
    pub fn load_projection(
        &self,
        name: &str,
        outputs: AxisShard,
        inputs: AxisShard,
    ) -> Result<Linear, Error> {
        self.load_sharded_linear(
            self.options.weight_format,
            &[(name, outputs)],
            &inputs,
            false,
        )
    }

    /// Like [`LayerLoader::load_linear`], for a shard of the outputs or inputs.
    pub fn load_sharded_linear(
        &self,
        format: PackedWeightFormat,
        projections: &[(&str, AxisShard)],
        inputs: &AxisShard,
        has_bias: bool,
    ) -> Result<Linear, Error> {
        let role = if format == self.options.weight_format {
            LinearRole::Projection
        } else {
            LinearRole::FixedFormat(format)
        };
        self.load_fused_linear(role, projections, inputs, has_bias)
    }

    /// Reads a table with a row for each token: the embedding or the LM head.
    fn load_token_table(
        &self,
        name: &str,
        vocab_shard: &AxisShard,
        dim: usize,
    ) -> Result<Linear, Error> {
        let inputs = AxisShard::full(dim);
        self.load_fused_linear(
            LinearRole::TokenTable,
            &[(name, vocab_shard.clone())],
            &inputs,
            false,
        )
    }

    /// Reads this rank's shard of an MLP that every token uses.
    pub fn load_dense_mlp(
        &self,
        name: &str,
        intermediate_size: usize,
        swiglu_limit: Option<f32>,
    ) -> Result<GatedMlp, Error> {
        let role = swiglu_limit.map_or(LinearRole::Projection, |_| LinearRole::ClampedMlp);
        self.load_gated_mlp(
            role,
            name,
            AxisShard {
                range: self.options.tp_group.shard_channels(intermediate_size)?,
                full_len: intermediate_size,
            },
            swiglu_limit,
        )
    }

    /// Reads some channels of a routed expert's MLP.
    pub fn load_expert_mlp(
        &self,
        name: &str,
        intermediate: AxisShard,
        swiglu_limit: Option<f32>,
    ) -> Result<GatedMlp, Error> {
        self.load_gated_mlp(LinearRole::RoutedExpert, name, intermediate, swiglu_limit)
    }

    fn load_gated_mlp(
        &self,
        role: LinearRole,
        name: &str,
        intermediate: AxisShard,
        swiglu_limit: Option<f32>,
    ) -> Result<GatedMlp, Error> {
        let hidden = AxisShard::full(self.config.hidden_size);
        let [gate, up, down] = self
            .config
            .family
            .layout
            .mlp_names
            .map(|part| format!("{name}.{part}"));
        Ok(GatedMlp {
            gate_up: self.load_fused_linear(
                role,
                &[(&gate, intermediate.clone()), (&up, intermediate.clone())],
                &hidden,
                false,
            )?,
            down: self.load_fused_linear(role, &[(&down, hidden)], &intermediate, false)?,
            swiglu_limit,
        })
    }
}
