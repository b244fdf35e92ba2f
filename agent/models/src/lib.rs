//! The interface of a language model to the engine, and how a model is loaded.
//!
//! A step is a ragged batch: chunks of prompts and single tokens of running answers are computed
//! together. Each chunk has a table of the cache blocks that hold its sequence. The planner owns
//! these tables; a model knows only blocks, not sequences. `izar_formats::model` reads the model
//! files. Encoders, which make embeddings, have neither a cache nor this interface: see [`encoder`].
//! Nor has [`whisper`], which transcribes speech. [`adapter`] serves LoRA adapters, and [`training`]
//! trains them.
//!
//! A language model is a list of layer specifications, which its family reads from the checkpoint
//! (`izar_formats::model::config::family`). [`decoder`] computes the lists on one residual
//! stream, and [`v4`] those with hyper-connections. A new kind of block is a file beside `attention`.
//! What a layer keeps for a sequence outside of the cache's blocks belongs in [`state`].
//!
//! This crate owns layers and what they keep for a sequence. It computes through `izar-kernels`, may
//! use the crates in `common`, and knows no jobs. Only [`v4`] has code of its own for cards.
#![forbid(unsafe_code)]

pub mod adapter;
pub mod attention;
mod biased;
pub mod decoder;
pub mod draft;
pub mod encoder;
pub mod experts;
pub mod group;
pub mod images;
pub mod layers;
pub mod memory;
mod recurrent;
mod rotary;
mod rounding;
mod slots;
pub mod sparse;
pub mod state;
pub mod training;
pub mod v4;
mod vision;
mod warm_up;
pub mod whisper;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use izar_common::chat::Token;
use izar_common::manifest::{Kind, Manifest, VISION_SUFFIX};
use izar_common::seal::DataKey;
use izar_common::wire::agent::{Activations, CACHE_BYTES, Device, EngineOptions, Kernels, Quant};
use izar_formats::model::config::draft::Draft;
use izar_formats::model::config::{Attention, Config, Residual};
use izar_formats::model::weights::Source;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::self_test::Shapes;
use izar_kernels::startup;
use izar_kernels::{CacheFormat, Format, Logits, Ops, Span, TOKENS};
use serde::{Deserialize, Serialize};

use group::Group;
use images::{ChunkImages, Tower};
use layers::Loading;
use state::{StateChange, StateUse};
pub use warm_up::WarmUp;

/// Counts the layers that this process has begun. A step of a large model takes minutes, and this shows that
/// it is not hung.
pub static LAYERS: AtomicU64 = AtomicU64::new(0);

/// The most rows in a step of an encoder or a vision tower.
const CHUNK: usize = 512;

/// For which of a chunk's tokens the logits are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wants {
    /// For none: the middle of a prompt.
    Nothing,
    /// For the last one, to draw the next token.
    Last,
    /// For all of them, to score a prompt.
    All,
}

/// The part of a step that belongs to one sequence: the next tokens that are not in the cache yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Chunk {
    /// How many tokens of the sequence are already in the cache.
    pub start: usize,
    /// How many of the batch's tokens belong to this chunk; at least 1.
    pub tokens: usize,
    pub wants: Wants,
    /// The blocks of positions 0, 16, 32, … up to the last token. No other chunk uses the blocks
    /// that this one writes.
    pub blocks: Vec<u32>,
    pub state: StateUse,
    pub images: ChunkImages,
    /// The processes of a split model get it apart from the batch, and only once.
    #[serde(skip)]
    pub adapter: Option<adapter::Lora>,
}

/// The input of a step: its tokens, chunk after chunk, and the changes to the cache before it.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Batch {
    /// Blocks to clear, because they pass to another tenant.
    pub cleared: Vec<u32>,
    /// Blocks to copy, as `(from, to)`, after the clearing.
    pub copied: Vec<(u32, u32)>,
    pub states: Vec<StateChange>,
    pub tokens: Vec<Token>,
    pub chunks: Vec<Chunk>,
    /// Set in a batch for the draft layers alone: its depth in their round. See [`draft`].
    pub draft: Option<usize>,
}

impl Batch {
    /// Adds the next tokens of a sequence. Its first block identifies its state.
    pub fn push(&mut self, start: usize, tokens: &[Token], wants: Wants, blocks: &[u32]) {
        assert!(!tokens.is_empty(), "a chunk has tokens");
        let blocks = blocks[..(start + tokens.len()).div_ceil(TOKENS)].to_vec();
        self.tokens.extend_from_slice(tokens);
        self.chunks.push(Chunk {
            start,
            tokens: tokens.len(),
            wants,
            state: StateUse {
                sequence: blocks[0].into(),
                ..StateUse::default()
            },
            blocks,
            images: ChunkImages::default(),
            adapter: None,
        });
    }
    /// The rows, positions and blocks of each chunk.
    pub fn spans(&self) -> Vec<Span> {
        let mut rows = 0;
        let span = |chunk: &Chunk| {
            rows += chunk.tokens;
            izar_kernels::span(rows - chunk.tokens..rows, chunk.start, chunk.blocks.clone())
        };
        self.chunks.iter().map(span).collect()
    }

    /// Returns the indices of the batch's tokens whose logits are needed, in order.
    pub fn wanted(&self) -> Vec<usize> {
        let mut wanted = Vec::new();
        let mut end = 0;
        for chunk in &self.chunks {
            let start = end;
            end += chunk.tokens;
            match chunk.wants {
                Wants::Nothing => {}
                Wants::Last => wanted.push(end - 1),
                Wants::All => wanted.extend(start..end),
            }
        }
        wanted
    }
}

/// A causal language model with its cache, owned by one thread.
pub trait CausalLm: Send {
    /// Computes a step: clears and copies blocks of the cache, adds each chunk's tokens to it, and
    /// returns the requested logits.
    ///
    /// Panics if a block does not exist, which would be a bug in the planner.
    fn forward(&mut self, batch: &Batch) -> Logits;
    /// Like `forward`, but returns `None` soon after `stop` is set. Blocks have then been cleared
    /// and copied. Other writes to the cache are incomplete, and computing the same tokens again
    /// repairs them. Models that cannot stop may ignore `stop`.
    fn forward_unless(&mut self, batch: &Batch, stop: &AtomicBool) -> Option<Logits> {
        let _ = stop;
        Some(self.forward(batch))
    }
    /// Frees what other processes hold of the adapters that were dropped. A step does that too.
    fn release_adapters(&mut self) {}
    /// The memory of the weights, in bytes.
    fn weight_bytes(&self) -> usize;
}

/// How a model is stored and computed.
#[derive(Debug, Clone)]
pub struct Options {
    pub device: Device,
    /// The format of the weights.
    pub format: Format,
    /// On a card: whether tensors keep the checkpoint's format if it has kernels, instead of f16.
    pub is_native: bool,
    /// Whether routed experts are stored in int4. `format` is then int8.
    pub int4_experts: bool,
    /// On a card: whether tensor cores are used, which round activations to 16 bits.
    pub tensor_cores: bool,
    /// On a card: whether small steps are replayed as graphs.
    pub graphs: bool,
    /// The memory that a sum over cards takes in a graph, as measured.
    pub graph_sum_bytes: u64,
    /// The precision of activations for integer weights, if kernels are used.
    pub activations: Activations,
    /// Chooses the backend, together with `device`.
    pub path: izar_kernels::Path,
    /// The format of keys and values.
    pub cache: CacheFormat,
    /// Memory for keys and values, in bytes. 0 means what is left of an NVIDIA card.
    pub cache_bytes: u64,
    /// Maximum number of tokens in prompt and answer together. 0 means the model's own limit, or
    /// what the cache can hold if that is less.
    pub max_context: usize,
    /// The most sequences in a step.
    pub max_batch: usize,
    /// Decides which part of the model this process computes.
    pub group: Group,
    /// Whether steps have proposed tokens, from any source.
    pub drafts: bool,
    /// Whether the checkpoint's draft layers are loaded.
    pub draft_layers: bool,
    /// The draft model, for which memory must be left.
    pub draft_model: Option<Arc<izar_sizing::Footprint>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            device: Device::Cpu,
            format: Format::Int4,
            is_native: false,
            int4_experts: false,
            tensor_cores: false,
            graphs: true,
            graph_sum_bytes: 0,
            activations: Activations::Auto,
            path: izar_kernels::Path::Kernels(Isa::best()),
            cache: CacheFormat::F16,
            cache_bytes: CACHE_BYTES,
            max_context: 0,
            max_batch: 32,
            group: Group::default(),
            drafts: false,
            draft_layers: false,
            draft_model: None,
        }
    }
}

impl Options {
    /// Converts the options of a deployment.
    pub fn of(options: &EngineOptions) -> Result<Self, Error> {
        options.check().map_err(Error::Options)?;
        let forced = |isa: Isa| match isa.available() {
            true => Ok(izar_kernels::Path::Kernels(isa)),
            false => Err(Error::Kernels(isa.name())),
        };
        Ok(Self {
            device: options.device,
            activations: options.activations,
            is_native: options.quant == Quant::Native,
            int4_experts: options.quant == Quant::Int4Experts,
            tensor_cores: options.device != Device::Cpu
                && options.kernels == Kernels::Auto
                && options.quant != Quant::F32,
            graphs: startup::allows_graphs().map_err(|error| Error::Options(error.to_string()))?,
            graph_sum_bytes: 0,
            format: format_of(options.quant),
            path: match options.kernels {
                Kernels::Auto => izar_kernels::Path::Kernels(Isa::best()),
                Kernels::Reference => izar_kernels::Path::Reference,
                Kernels::Portable => forced(Isa::Portable)?,
                Kernels::Avx2 => forced(Isa::Avx2)?,
                Kernels::Avx512 => forced(Isa::Avx512)?,
            },
            cache: options.cache.into(),
            cache_bytes: options.cache_budget(),
            max_context: options.max_context as usize,
            max_batch: options.max_batch as usize,
            group: Group::default(),
            drafts: options.draft.is_some(),
            draft_layers: options.uses_draft_layers(),
            draft_model: None,
        })
    }
    /// The checkpoint's draft layers, if they are used.
    fn draft_of(&self, config: &Config, source: &Source) -> Result<Option<Draft>, Error> {
        let draft = self.draft_layers.then(|| source.check_draft(config));
        Ok(draft.transpose()?)
    }
    /// Like `ops`, for the first use of a device, which has a deadline.
    fn open(&self) -> Result<Ops, Error> {
        let _step = startup::step(self.device, "opening the card");
        self.ops()
    }
    pub(crate) fn ops(&self) -> Result<Ops, Error> {
        Ops::open(self.device, self.path, self.tensor_cores).map_err(Error::Device)
    }
}

/// A loaded model, and what the planner must know about it.
pub struct Loaded {
    pub model: Box<dyn CausalLm>,
    /// Set if the model reads images.
    pub tower: Option<Arc<dyn Tower>>,
    /// Maximum number of tokens in prompt and answer together.
    pub context: usize,
    pub vocabulary: usize,
    /// Tokens that end an answer.
    pub eos: Vec<Token>,
    /// The number of blocks in the cache.
    pub blocks: usize,
    /// How many checkpoints fit into the cache, if the model has state.
    pub checkpoints: Option<usize>,
    pub warm_up: WarmUp,
    /// Whether the next step is planned while one runs. That keeps a card busy, but a new job may wait
    /// one step longer, which is too long on a CPU.
    pub plans_ahead: bool,
    /// The most tokens that its draft layers propose in a round; 0 if none are loaded.
    pub draft_tokens: usize,
    /// Whether each tentative token takes the state slot of a sequence.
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
    Cache {
        budget: u64,
        holds: usize,
        context: usize,
        needs: u64,
    },
    #[error("{0}")]
    Options(String),
    #[error("device {device}: {reason}")]
    Memory { device: Device, reason: String },
    #[error("the model's results are not finite, so it cannot answer: {0}")]
    NotFinite(&'static str),
    #[error("draft model {0}")]
    Draft(String, #[source] Box<Error>),
    #[error("split: {0}")]
    Split(String),
    #[error("kernels {0}: this processor does not support them; use auto")]
    Kernels(&'static str),
    #[error(transparent)]
    Device(izar_kernels::cuda::Error),
    #[error("{what} is {manifest} in the model's manifest, but {files} in its files")]
    Manifest {
        what: &'static str,
        manifest: String,
        files: String,
    },
}

/// Loads a model. `files` are the paths of the manifest's files, in the same order. Not for the
/// echo model, which has none.
pub fn load(
    manifest: &Manifest,
    files: &[PathBuf],
    key: Option<&DataKey>,
    options: &Options,
) -> Result<Loaded, Error> {
    // Fail before reading gigabytes if the device cannot be used.
    if options.group.is_alone() {
        options.open()?;
    }
    let source = Source::of(manifest, files, key)?;
    let config = source.check()?;
    let refused = |what, manifest: &dyn ToString, files: &dyn ToString| {
        Err(Error::Manifest {
            what,
            manifest: manifest.to_string(),
            files: files.to_string(),
        })
    };
    let architecture = match manifest.kind {
        Kind::Gguf => config.family.ggml_name(),
        Kind::Safetensors | Kind::Echo { .. } => config.family.name(),
    };
    let suffix = source.check_vision()?.map_or("", |_| VISION_SUFFIX);
    let architecture = format!("{architecture}{suffix}");
    if manifest.architecture != architecture {
        return refused("architecture", &manifest.architecture, &architecture);
    }
    // Models often have more rows than their tokenizer has tokens. The opposite is an error: some
    // tokens would have no row.
    if manifest.vocabulary as usize > config.vocabulary {
        return refused("vocabulary", &manifest.vocabulary, &config.vocabulary);
    }
    let eos = source.eos()?;
    // A split model checks all of its cards before it loads the first.
    if options.group.is_alone() {
        check_device(&config, &source, options)?;
    }
    let _step = startup::reading_weights(options.device);
    Ok(Loaded {
        eos,
        ..build(&config, &source, options)?
    })
}

/// Compares the kernels of a card with the CPU, in the shapes of its part of a model. Other devices pass.
pub fn check_device(config: &Config, source: &Source, options: &Options) -> Result<(), Error> {
    let ops = options.ops()?;
    if !ops.has_card() {
        return Ok(());
    }
    let room = memory::room(config, source, options, &ops)?;
    let mut layers = config.layers.clone();
    for layer in &mut layers {
        let own = options.group.heads(layer.head_groups(), layer.heads)?;
        if let Attention::Recurrent(sizes) = &mut layer.attention {
            sizes.key_heads = recurrent::own_heads(&options.group, layer.heads, *sizes)?
                .groups
                .len();
        }
        layer.heads = own.heads.len();
        if let Attention::Grouped { kv_heads, .. } = &mut layer.attention {
            *kv_heads = own.groups.len();
        }
    }
    let shapes = Shapes {
        hidden: config.hidden,
        vocabulary: config.vocabulary,
        layers,
        streams: match config.residual {
            Residual::HyperConnections(shape) => Some(shape),
            Residual::Single => None,
        },
        format: options.format,
        cache: options.cache,
        blocks: room.blocks,
        context: room.context,
        rows: (memory::CARD_CHUNK + options.max_batch).min(options.max_batch * room.context),
    };
    ops.self_test(options.device, &shapes)
        .map_err(Error::Device)?;
    // These operations now own the memory for adapters. It must be free again when the cache is sized.
    drop(ops);
    options.ops()?.release_memory();
    Ok(())
}

/// The format to which floats are converted.
fn format_of(quant: Quant) -> Format {
    match quant {
        Quant::F32 => Format::F32,
        Quant::F16 | Quant::Native => Format::F16,
        Quant::Int16 => Format::Int16,
        Quant::Int8 | Quant::Int4Experts => Format::Int8,
        Quant::Int4 => Format::Int4,
    }
}

/// Builds the decoder for a configuration. Leaves `eos` empty.
pub fn build(config: &Config, source: &Source, options: &Options) -> Result<Loaded, Error> {
    let ops = options.ops()?;
    let memory::Room {
        context,
        blocks,
        checkpoints,
        slots,
    } = memory::room(config, source, options, &ops)?;
    let vision = source.check_vision()?.filter(|_| options.group.is_first());
    let tower = vision.map(|vision| vision::load(&vision, source, &ops, options));
    let tower = tower.transpose()?;
    let loading = Loading {
        storage: izar_sizing::Storage::new(config, source, &memory::engine(options)),
        config,
        source,
        options,
        ops,
        blocks,
        slots,
        context,
    };
    let layers = options.draft_of(config, source)?;
    let layers = layers.as_ref();
    let model = match config.residual {
        Residual::HyperConnections(shape) => v4::load(&loading, shape, checkpoints, layers)?,
        Residual::Single => decoder::load(&loading, layers)?,
    };
    loading.ops.release_memory();
    Ok(Loaded {
        model,
        tower,
        checkpoints: (config.state_bytes().is_some() || layers.is_some()).then_some(checkpoints),
        context,
        vocabulary: config.vocabulary,
        eos: Vec::new(),
        blocks,
        warm_up: WarmUp::new(options, context),
        plans_ahead: options.device != Device::Cpu,
        draft_tokens: layers.map_or(0, |layers| layers.most_tokens().min(draft::MOST_TOKENS)),
        is_recurrent: slots > 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_rows_are_counted_across_chunks() {
        let mut batch = Batch::default();
        batch.push(0, &[1, 2, 3], Wants::Nothing, &[0]);
        batch.push(31, &[4], Wants::Last, &[1, 2, 9]);
        batch.push(0, &[5, 6], Wants::All, &[3]);
        batch.push(0, &[7, 8], Wants::Last, &[4]);
        assert_eq!(batch.wanted(), [3, 4, 5, 7]);
        assert_eq!(
            batch.chunks[1].blocks,
            [1, 2],
            "the table ends with the tokens"
        );
    }
}
