//! The interface of a language model to the engine, and how a model is loaded.
//!
//! A step is a ragged batch: prefill chunks and the single tokens of decoding sequences are computed together. Each
//! chunk has a block table with the KV blocks that hold its sequence. The batch scheduler owns these tables; a model
//! knows only blocks, not sequences. `izar_formats::model` reads the model files. Encoders, which make embeddings, have
//! neither a KV cache nor this interface: see [`encoder`]. Nor has [`whisper`], which transcribes speech. [`adapter`]
//! serves LoRA adapters, and [`training`] trains them. [`calibration`] measures a model for its rounding to four bits.
//!
//! A language model is a list of layer specifications, which its family reads from the checkpoint
//! (`izar_formats::model::config::family`). [`decoder`] computes the lists on one residual
//! stream, and [`v4`] those with hyper-connections. A new kind of block is a file beside `attention`.
//! What a layer keeps for a sequence outside of the cache's blocks belongs in [`state`].
//!
//! This crate owns layers and what they keep for a sequence. It computes through `izar-kernels`, may
//! use the crates in `common`, and knows no jobs. Only [`v4`] has code of its own for GPUs.
#![forbid(unsafe_code)]

pub mod adapter;
pub mod attention;
mod biased_layers;
pub mod calibration;
pub mod decoder;
pub mod draft;
pub mod encoder;
pub mod experts;
pub mod images;
mod importance;
pub mod layers;
pub mod memory;
pub mod ngram_tables;
mod quant_loss;
mod recurrent;
mod rotary;
pub mod sparse;
pub mod state;
mod state_slots;
pub mod tensor_parallel;
pub mod training;
pub mod v4;
mod vision;
mod warm_up;
pub mod whisper;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use izar_common::chat::TokenId;
use izar_common::manifest::{ModelFormat, ModelManifest, VISION_ARCHITECTURE_SUFFIX};
use izar_common::seal::DataKey;
use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, DEFAULT_KV_CACHE_BYTES, EngineOptions, KernelBackend,
    WeightQuantization,
};
use izar_formats::model::config::draft::DraftLayerConfig;
use izar_formats::model::config::{AttentionSpec, DecoderConfig, ResidualKind};
use izar_formats::model::weights::WeightSource;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::self_test::SelfTestShapes;
use izar_kernels::startup;
use izar_kernels::{
    BLOCK_TOKENS, DeviceOps, KvCacheFormat, Logits, PackedWeightFormat, SequenceSpan,
};
use serde::{Deserialize, Serialize};

use images::{ChunkImages, VisionTower};
use importance::ImportanceMatrix;
use layers::LayerLoader;
use ngram_tables::NgramTables;
use state::{ChunkSequenceStatePlan, SequenceStateChange};
use tensor_parallel::TensorParallelGroup;
pub use warm_up::WarmUpPlan;

/// Counts the layers that this process has begun. A step of a large model takes minutes, and this shows that
/// it is not hung.
pub static LAYER_PROGRESS_COUNTER: AtomicU64 = AtomicU64::new(0);

/// The most rows in a step of an encoder or a vision tower.
const MAX_ENCODER_STEP_ROWS: usize = 512;

/// For which of a chunk's tokens the logits are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogitsSelection {
    /// For none: the middle of a prompt.
    Nothing,
    /// For the last one, to sample the next token.
    Last,
    /// For all of them, to score a prompt.
    All,
}

/// The part of a step that belongs to one sequence: the next tokens that are not in the KV cache yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SequenceChunk {
    /// How many tokens of the sequence are already in the KV cache.
    pub start: usize,
    /// How many of the batch's tokens belong to this chunk; at least 1.
    #[serde(rename = "tokens")]
    pub token_count: usize,
    #[serde(rename = "wants")]
    pub logits_selection: LogitsSelection,
    /// The block table: the KV blocks of positions 0, 16, 32, … up to the last token. No other chunk uses the blocks
    /// that this one writes.
    #[serde(rename = "blocks")]
    pub block_table: Vec<u32>,
    pub state: ChunkSequenceStatePlan,
    pub images: ChunkImages,
    /// The ranks of a split model get the adapter apart from the batch, and only once.
    #[serde(skip)]
    pub adapter: Option<adapter::LoadedLora>,
}

/// The input of a forward pass: its tokens, chunk after chunk, and the changes to the KV cache before it.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ForwardBatch {
    /// Blocks to clear, because they pass to another tenant.
    #[serde(rename = "cleared")]
    pub blocks_to_clear: Vec<u32>,
    /// Blocks to copy, as `(from, to)`, after the clearing.
    #[serde(rename = "copied")]
    pub block_copies: Vec<(u32, u32)>,
    /// Changes to the per-sequence states outside of the KV cache, applied before the step.
    #[serde(rename = "states")]
    pub state_changes: Vec<SequenceStateChange>,
    pub tokens: Vec<TokenId>,
    pub chunks: Vec<SequenceChunk>,
    /// Set in a batch that runs only the draft layers, to propose one more draft token for each chunk: the number of
    /// draft tokens that were proposed before it, from 0. See [`draft`].
    #[serde(rename = "draft")]
    pub draft_depth: Option<usize>,
}

impl ForwardBatch {
    /// Adds the next tokens of a sequence. `state.sequence` defaults to the number of its first block; the engine
    /// replaces that with the sequence's id.
    pub fn push(
        &mut self,
        start: usize,
        tokens: &[TokenId],
        logits_selection: LogitsSelection,
        block_table: &[u32],
    ) {
        assert!(!tokens.is_empty(), "a chunk has tokens");
        let block_table = block_table[..(start + tokens.len()).div_ceil(BLOCK_TOKENS)].to_vec();
        self.tokens.extend_from_slice(tokens);
        self.chunks.push(SequenceChunk {
            start,
            token_count: tokens.len(),
            logits_selection,
            state: ChunkSequenceStatePlan {
                sequence: block_table[0].into(),
                ..ChunkSequenceStatePlan::default()
            },
            block_table,
            images: ChunkImages::default(),
            adapter: None,
        });
    }
    /// The rows, positions and blocks of each chunk.
    pub fn spans(&self) -> Vec<SequenceSpan> {
        let mut rows = 0;
        let span = |chunk: &SequenceChunk| {
            rows += chunk.token_count;
            izar_kernels::sequence_span(
                rows - chunk.token_count..rows,
                chunk.start,
                chunk.block_table.clone(),
            )
        };
        self.chunks.iter().map(span).collect()
    }

    /// Returns the indices of the batch's tokens whose logits are needed, in order.
    pub fn logit_rows(&self) -> Vec<usize> {
        let mut rows = Vec::new();
        let mut end = 0;
        for chunk in &self.chunks {
            let start = end;
            end += chunk.token_count;
            match chunk.logits_selection {
                LogitsSelection::Nothing => {}
                LogitsSelection::Last => rows.push(end - 1),
                LogitsSelection::All => rows.extend(start..end),
            }
        }
        rows
    }
}

/// A causal language model with its KV cache, owned by one thread.
pub trait CausalLm: Send {
    /// Computes a step: clears and copies KV blocks, adds each chunk's tokens to the KV cache, and returns the
    /// requested logits.
    ///
    /// Panics if a block does not exist, which would be a bug in the batch scheduler.
    fn forward(&mut self, batch: &ForwardBatch) -> Logits;
    /// Like `forward`, but returns `None` soon after `abort_flag` is set. Blocks have then been cleared and copied.
    /// Other writes to the cache are incomplete, and computing the same tokens again repairs them. Models that cannot
    /// abort may ignore `abort_flag`.
    fn forward_abortable(
        &mut self,
        batch: &ForwardBatch,
        abort_flag: &AtomicBool,
    ) -> Option<Logits> {
        let _ = abort_flag;
        Some(self.forward(batch))
    }
    /// Like `forward`, for a decode step whose tokens a GPU is still sampling. If the model needs them on the host, it
    /// does nothing and returns `None`.
    fn forward_ahead(
        &mut self,
        _batch: &ForwardBatch,
        _tokens: izar_kernels::cuda::PendingTokens,
    ) -> Option<Logits> {
        None
    }
    /// Frees what other processes hold of the adapters that were dropped. A step does that too.
    fn release_adapters(&mut self) {}
    /// The memory of the weights, in bytes.
    fn weight_bytes(&self) -> usize;
}

/// How a model is stored and computed.
#[derive(Debug, Clone)]
pub struct ModelOptions {
    pub device: ComputeDevice,
    pub weight_format: PackedWeightFormat,
    /// On a GPU: whether tensors keep the checkpoint's format if it has kernels, instead of f16.
    pub keeps_native_format: bool,
    /// Whether routed experts are stored in int4. `weight_format` is then int8.
    pub int4_experts: bool,
    /// Weights the rounding to four bits. It must be a result of [`calibration::run`] for this very checkpoint, so a
    /// draft model does not share it. `None` rounds as if all inputs mattered equally.
    pub importance: Option<Arc<ImportanceMatrix>>,
    /// Whether loading fails if rounding loses too much of a matrix. Otherwise it warns.
    pub limits_rounding_loss: bool,
    /// On a GPU: whether tensor cores are used, which round activations to 16 bits.
    pub uses_tensor_cores: bool,
    /// On a GPU: whether small steps are replayed as CUDA graphs.
    pub uses_cuda_graphs: bool,
    /// The memory that one all-reduce takes in a CUDA graph, as measured.
    pub graph_all_reduce_bytes: u64,
    /// The precision of activations for integer weights, if kernels are used.
    pub activations: ActivationPrecision,
    /// Chooses the backend, together with `device`.
    pub kernel_choice: izar_kernels::BackendPreference,
    /// The format of keys and values.
    pub kv_cache_format: KvCacheFormat,
    /// Memory for keys and values, in bytes. 0 means what is left of an NVIDIA GPU.
    pub kv_cache_bytes: u64,
    /// Maximum number of tokens in prompt and answer together. 0 means the model's own limit, or
    /// what the cache can hold if that is less.
    pub max_context: usize,
    /// The most sequences in a step.
    pub max_batch: usize,
    /// Decides which shard of the model this process computes.
    pub tp_group: TensorParallelGroup,
    /// Whether steps have draft tokens, from any source.
    pub has_draft_tokens: bool,
    /// Whether the checkpoint's draft layers are loaded.
    pub loads_draft_layers: bool,
    /// The draft model, for which memory must be left.
    pub draft_model: Option<Arc<izar_sizing::ModelFootprint>>,
    /// Where V4.1 keeps its n-gram tables, for the caller to load and share. With `None`, it reads them from disk.
    pub ngram_tables: Option<Arc<NgramTables>>,
}

impl Default for ModelOptions {
    fn default() -> Self {
        Self {
            device: ComputeDevice::Cpu,
            weight_format: PackedWeightFormat::Int4,
            keeps_native_format: false,
            int4_experts: false,
            importance: None,
            limits_rounding_loss: false,
            uses_tensor_cores: false,
            uses_cuda_graphs: true,
            graph_all_reduce_bytes: 0,
            activations: ActivationPrecision::Auto,
            kernel_choice: izar_kernels::BackendPreference::Kernels(Isa::best()),
            kv_cache_format: KvCacheFormat::F16,
            kv_cache_bytes: DEFAULT_KV_CACHE_BYTES,
            max_context: 0,
            max_batch: 32,
            tp_group: TensorParallelGroup::default(),
            has_draft_tokens: false,
            loads_draft_layers: false,
            draft_model: None,
            ngram_tables: None,
        }
    }
}

impl ModelOptions {
    /// Converts the options of a deployment.
    pub fn from_engine_options(options: &EngineOptions) -> Result<Self, Error> {
        options.check().map_err(Error::InvalidOptions)?;
        let forced = |isa: Isa| {
            if isa.is_available() {
                Ok(izar_kernels::BackendPreference::Kernels(isa))
            } else {
                Err(Error::UnsupportedKernels(isa.name()))
            }
        };
        Ok(Self {
            device: options.device,
            activations: options.activations,
            keeps_native_format: options.quant == WeightQuantization::Native,
            int4_experts: options.quant == WeightQuantization::Int4Experts,
            importance: None,
            limits_rounding_loss: options.limits_rounding_loss,
            uses_tensor_cores: options.device != ComputeDevice::Cpu
                && options.kernels == KernelBackend::Auto
                && options.quant != WeightQuantization::F32,
            uses_cuda_graphs: startup::allows_graphs()
                .map_err(|error| Error::InvalidOptions(error.to_string()))?,
            graph_all_reduce_bytes: 0,
            weight_format: packed_format_of(options.quant),
            kernel_choice: match options.kernels {
                KernelBackend::Auto => izar_kernels::BackendPreference::Kernels(Isa::best()),
                KernelBackend::Reference => izar_kernels::BackendPreference::Reference,
                KernelBackend::Portable => forced(Isa::Portable)?,
                KernelBackend::Avx2 => forced(Isa::Avx2)?,
                KernelBackend::Avx512 => forced(Isa::Avx512)?,
            },
            kv_cache_format: options.cache.into(),
            kv_cache_bytes: options.kv_cache_budget(),
            max_context: options.max_context as usize,
            max_batch: options.max_batch as usize,
            tp_group: TensorParallelGroup::default(),
            has_draft_tokens: options.draft.is_some(),
            loads_draft_layers: options.uses_draft_layers(),
            draft_model: None,
            ngram_tables: None,
        })
    }
    /// The checkpoint's draft layers, if they are used.
    fn draft_layer_config(
        &self,
        config: &DecoderConfig,
        source: &WeightSource,
    ) -> Result<Option<DraftLayerConfig>, Error> {
        let draft = self.loads_draft_layers.then(|| source.check_draft(config));
        Ok(draft.transpose()?)
    }
    /// Like `device_ops`, for the first use of a device, which has a timeout.
    fn open_device(&self) -> Result<DeviceOps, Error> {
        let _step = startup::begin_stage(self.device, "opening the card");
        self.device_ops()
    }
    pub(crate) fn device_ops(&self) -> Result<DeviceOps, Error> {
        DeviceOps::open(self.device, self.kernel_choice, self.uses_tensor_cores)
            .map_err(Error::Device)
    }
}

/// A loaded model, and what the batch scheduler must know about it.
pub struct LoadedModel {
    pub model: Box<dyn CausalLm>,
    /// Set if the model reads images.
    pub vision_tower: Option<Arc<dyn VisionTower>>,
    /// Maximum number of tokens in prompt and answer together.
    pub max_context: usize,
    pub vocab_size: usize,
    /// Tokens that end an answer.
    pub eos_tokens: Vec<TokenId>,
    /// The number of blocks in the KV cache.
    pub kv_blocks: usize,
    /// How many state checkpoints fit into the cache's memory, if the model has state.
    pub max_state_checkpoints: Option<usize>,
    /// How many more tokens of a prompt pass through the upper layers for a checkpoint within it.
    pub checkpoint_cost_tokens: usize,
    pub warm_up: WarmUpPlan,
    /// Whether the next step is scheduled while one runs. That keeps a GPU busy, but a new job may wait one step
    /// longer, which is too long on a CPU.
    pub can_schedule_ahead: bool,
    /// The most tokens that its draft layers propose in a round; 0 if none are loaded.
    pub max_draft_tokens: usize,
    /// Whether each draft token takes the state slot of a sequence.
    pub is_recurrent: bool,
}

/// Why a model cannot be loaded. Each message names the file, tensor or key.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Files(#[from] izar_formats::model::Error),
    #[error(
        "cache_bytes: {budget} bytes hold the keys and values of {holds} tokens, but a sequence may have {context}: set \
         it to {needs}, or set a smaller max_context"
    )]
    KvCacheTooSmall {
        budget: u64,
        holds: usize,
        context: usize,
        needs: u64,
    },
    #[error("{0}")]
    InvalidOptions(String),
    #[error("device {device}: {reason}")]
    OutOfMemory {
        device: ComputeDevice,
        reason: String,
    },
    #[error("the model's results are not finite, so it cannot answer: {0}")]
    NotFinite(&'static str),
    #[error("{0}")]
    RoundingLoss(String),
    #[error("draft model {0}")]
    DraftModel(String, #[source] Box<Error>),
    #[error("calibration: {0}")]
    Calibration(String),
    #[error("split: {0}")]
    Split(String),
    #[error("kernels {0}: this processor does not support them; use auto")]
    UnsupportedKernels(&'static str),
    #[error(transparent)]
    Device(izar_kernels::cuda::Error),
    #[error("{what} is {manifest} in the model's manifest, but {files} in its files")]
    ManifestMismatch {
        what: &'static str,
        manifest: String,
        files: String,
    },
}

/// Loads a model. `files` are the paths of the manifest's files, in the same order. Not for the
/// echo model, which has none.
pub fn load(
    manifest: &ModelManifest,
    files: &[PathBuf],
    key: Option<&DataKey>,
    options: &ModelOptions,
) -> Result<LoadedModel, Error> {
    // Fail before reading gigabytes if the device cannot be used.
    if options.tp_group.is_single_rank() {
        options.open_device()?;
    }
    let source = WeightSource::from_manifest(manifest, files, key)?;
    let config = source.check()?;
    let mismatch = |what, manifest: &dyn ToString, files: &dyn ToString| {
        Err(Error::ManifestMismatch {
            what,
            manifest: manifest.to_string(),
            files: files.to_string(),
        })
    };
    let architecture = match manifest.kind {
        ModelFormat::Gguf => config.family.ggml_name(),
        ModelFormat::Safetensors | ModelFormat::Echo { .. } => config.family.name(),
    };
    let suffix = source
        .check_vision()?
        .map_or("", |_| VISION_ARCHITECTURE_SUFFIX);
    let architecture = format!("{architecture}{suffix}");
    if manifest.architecture != architecture {
        return mismatch("architecture", &manifest.architecture, &architecture);
    }
    // Models often have more rows than their tokenizer has tokens. The opposite is an error: some
    // tokens would have no row.
    if manifest.vocabulary as usize > config.vocab_size {
        return mismatch("vocabulary", &manifest.vocabulary, &config.vocab_size);
    }
    let eos_tokens = source.eos_tokens()?;
    // A split model checks all of its GPUs before it loads the first.
    if options.tp_group.is_single_rank() {
        self_test_device(&config, &source, options)?;
    }
    let _step = startup::begin_reading_weights(options.device);
    Ok(LoadedModel {
        eos_tokens,
        ..build(&config, &source, options)?
    })
}

/// Compares the kernels of a GPU with the CPU, in the shapes of its shard of a model. Other devices pass.
pub fn self_test_device(
    config: &DecoderConfig,
    source: &WeightSource,
    options: &ModelOptions,
) -> Result<(), Error> {
    let ops = options.device_ops()?;
    if !ops.has_gpu() {
        return Ok(());
    }
    let capacity = memory::kv_cache_capacity(config, source, options, &ops)?;
    let mut layers = config.layers.clone();
    for layer in &mut layers {
        let head_shard = options
            .tp_group
            .shard_heads(layer.head_groups(), layer.heads)?;
        if let AttentionSpec::Recurrent(spec) = &mut layer.attention {
            spec.key_heads =
                recurrent::shard_delta_net_heads(&options.tp_group, layer.heads, *spec)?
                    .groups
                    .len();
        }
        layer.heads = head_shard.heads.len();
        if let AttentionSpec::Gqa { kv_heads, .. } = &mut layer.attention {
            *kv_heads = head_shard.groups.len();
        }
    }
    let shapes = SelfTestShapes {
        hidden_size: config.hidden_size,
        vocab_size: config.vocab_size,
        layers,
        streams: match config.residual {
            ResidualKind::HyperConnections(shape) => Some(shape),
            ResidualKind::Single => None,
        },
        weight_format: options.weight_format,
        cache_format: options.kv_cache_format,
        kv_blocks: capacity.kv_blocks,
        max_context: capacity.max_context,
        max_rows: (memory::MAX_GPU_PREFILL_TOKENS + options.max_batch)
            .min(options.max_batch * capacity.max_context),
    };
    ops.self_test(options.device, &shapes)
        .map_err(Error::Device)?;
    // `ops` now owns the memory for adapters. That memory must be free again when the KV cache is sized.
    drop(ops);
    options.device_ops()?.release_memory();
    Ok(())
}

/// The format to which floats are converted.
fn packed_format_of(quant: WeightQuantization) -> PackedWeightFormat {
    match quant {
        WeightQuantization::F32 => PackedWeightFormat::F32,
        WeightQuantization::F16 | WeightQuantization::Native => PackedWeightFormat::F16,
        WeightQuantization::Int16 => PackedWeightFormat::Int16,
        WeightQuantization::Int8 | WeightQuantization::Int4Experts => PackedWeightFormat::Int8,
        WeightQuantization::Int4 => PackedWeightFormat::Int4,
    }
}

/// Builds the decoder for a configuration. Leaves `eos_tokens` empty.
pub fn build(
    config: &DecoderConfig,
    source: &WeightSource,
    options: &ModelOptions,
) -> Result<LoadedModel, Error> {
    let ops = options.device_ops()?;
    let memory::KvCacheCapacity {
        max_context,
        kv_blocks,
        max_state_checkpoints,
        state_slots,
    } = memory::kv_cache_capacity(config, source, options, &ops)?;
    let vision = source
        .check_vision()?
        .filter(|_| options.tp_group.is_first_rank());
    let vision_tower = vision.map(|vision| vision::load(&vision, source, &ops, options));
    let vision_tower = vision_tower.transpose()?;
    let loader = LayerLoader {
        storage: izar_sizing::WeightStoragePolicy::new(
            config,
            source,
            &memory::engine_options(options),
        ),
        config,
        source,
        options,
        ops,
        deferred: None,
        kv_blocks,
        state_slots,
        max_context,
    };
    let draft_layers = options.draft_layer_config(config, source)?;
    let draft_layers = draft_layers.as_ref();
    let model = match config.residual {
        ResidualKind::HyperConnections(shape) => {
            v4::load(&loader, shape, max_state_checkpoints, draft_layers)?
        }
        ResidualKind::Single => decoder::load(&loader, draft_layers)?,
    };
    loader.ops.release_memory();
    Ok(LoadedModel {
        model,
        vision_tower,
        max_state_checkpoints: (config.state_bytes().is_some() || draft_layers.is_some())
            .then_some(max_state_checkpoints),
        checkpoint_cost_tokens: match config.residual {
            ResidualKind::HyperConnections(_) => v4::checkpoint_cost_tokens(config),
            ResidualKind::Single => 0,
        },
        max_context,
        vocab_size: config.vocab_size,
        eos_tokens: Vec::new(),
        kv_blocks,
        warm_up: WarmUpPlan::new(options, max_context),
        can_schedule_ahead: options.device != ComputeDevice::Cpu,
        max_draft_tokens: draft_layers.map_or(0, |draft_layers| {
            draft_layers.max_tokens().min(draft::MAX_DRAFT_TOKENS)
        }),
        is_recurrent: state_slots > 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_rows_are_counted_across_chunks() {
        let mut batch = ForwardBatch::default();
        batch.push(0, &[1, 2, 3], LogitsSelection::Nothing, &[0]);
        batch.push(31, &[4], LogitsSelection::Last, &[1, 2, 9]);
        batch.push(0, &[5, 6], LogitsSelection::All, &[3]);
        batch.push(0, &[7, 8], LogitsSelection::Last, &[4]);
        assert_eq!(batch.logit_rows(), [3, 4, 5, 7]);
        assert_eq!(
            batch.chunks[1].block_table,
            [1, 2],
            "the table ends with the tokens"
        );
    }
}
