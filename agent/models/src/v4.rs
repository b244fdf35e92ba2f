//! The decoder of DeepSeek-V4 and V4.1.
//!
//! A token's hidden state is several residual `streams`. Its `attention` sees a sliding window of recent tokens, and
//! entries that a `compressor` builds from all earlier ones. Entries live in the paged KV cache; a sequence's other
//! state is in `windows`. V4.1 shares entries between layers and adds an n-gram memory (`engram`).
//!
//! On a CPU, activations are plain vectors; `gpu` computes with the same weights on a GPU. Checked
//! against `tests/golden`, with a tolerance of 1e-4 of the largest logit. The caches are not rounded to
//! the FP8 and FP4 used in training.
//!
//! # Why there are two forward passes
//!
//! They share the weights, their loading, the rows of a step, the entries and the logic of drafts. The
//! rest differs in more than its kernels:
//!
//! - The host keeps windows as shared rows in f32, and commits them after the step, so it can stop at any
//!   layer. A GPU writes pages in place, in the cache's format, through tables that are planned beforehand.
//! - The host compresses only the groups that end, and skips the indexer while all entries fit. A GPU
//!   replays graphs, so it must launch the same kernels at every position.
//! - The host drops a prompt's early rows after the attention of each late layer. A GPU must upload its
//!   tables again to do so. It drops them at most twice, and keeps one row to see whether a kernel failed.
//! - The host normalizes a block's input as it reads the streams. A GPU does so inside the next matmul.
//!
//! Only the order of the blocks is the same, and a trait to share it would be longer than either loop.
//! So a change to the model belongs in both passes; `tests/gpu/run sparse` compares them.

mod attention;
mod compressor;
mod engram;
#[cfg(feature = "gpu")]
mod gpu;
mod mtp;
mod streams;
mod vector;
mod windows;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use izar_common::chat::TokenId;
use izar_formats::model::config::draft::DraftLayerConfig;
use izar_formats::model::config::family::deepseek_v4::DEEPSEEK_V4;
use izar_formats::model::config::{
    DecoderConfig, HyperConnectionSpec, LayerSpec, RopeScaling, WindowedAttentionSpec,
};
use izar_kernels::experts::MoeLayer;
use izar_kernels::host::RopeAngles;
use izar_kernels::{DeviceOps, Logits, values};

use super::images::ImagePlaceholderRows;
use super::layers::{EmbeddingAndLmHead, LayerLoader};
use super::state::SequenceStateStore;
use super::tensor_parallel::TensorParallelGroup;
use super::{
    CausalLm, Error, ForwardBatch, LAYER_PROGRESS_COUNTER, LogitsSelection, SequenceChunk, experts,
};
use attention::V4Attention;
use compressor::KvCompressorAndCaches;
use engram::EngramMemory;
use mtp::{HiddenStateTaps, V4DecoderWithDraft};
use streams::{HyperConnectionMixer, ResidualStreams};
use vector::HostDeviceVector;
use windows::{SequenceLookbackRows, StepSlidingWindowUpdate};

/// Reads the weights, and allocates the KV cache. A GPU also needs memory for this many state `checkpoints`.
#[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
pub fn load(
    loader: &LayerLoader<'_>,
    hc_spec: HyperConnectionSpec,
    checkpoints: usize,
    draft: Option<&DraftLayerConfig>,
) -> Result<Box<dyn CausalLm>, Error> {
    let draft_module = draft
        .map(|draft| mtp::V4DraftModule::load(loader, hc_spec, draft))
        .transpose()?;
    let model = V4Decoder::load(
        loader,
        hc_spec,
        draft_module.as_ref().map(mtp::V4DraftModule::taps),
    )?;
    #[cfg(feature = "gpu")]
    if let Some(gpu) = loader.ops.gpu() {
        let mut model = gpu::V4GpuDecoder::new(loader, gpu, model, checkpoints);
        let draft_module = draft_module.map(|draft_module| model.prepare_draft(draft_module));
        return Ok(V4DecoderWithDraft::wrap(model, draft_module));
    }
    Ok(V4DecoderWithDraft::wrap(model, draft_module))
}

/// A loaded model, with the caches and windows of its sequences.
struct V4Decoder {
    config: DecoderConfig,
    hc_spec: HyperConnectionSpec,
    ops: DeviceOps,
    tp_group: TensorParallelGroup,
    /// For layers with only a sliding window, and for the others.
    rope_frequencies: [Vec<f32>; 2],
    embeddings: EmbeddingAndLmHead,
    layers: Vec<V4DecoderLayer>,
    engram: Option<EngramMemory>,
    /// Combines the residual streams after the last layer. V4.1 has none.
    final_mixer: Option<HyperConnectionMixer>,
    final_norm: HostDeviceVector,
    windows: SequenceStateStore<SequenceLookbackRows>,
    /// Only with draft layers.
    taps: Option<HiddenStateTaps>,
}

struct V4DecoderLayer {
    /// For the attention, then for the experts.
    mixers: [HyperConnectionMixer; 2],
    norms: [HostDeviceVector; 2],
    compressed_kv: Option<KvCompressorAndCaches>,
    attention: V4Attention,
    moe: MoeLayer,
}

/// What the parts of the model share during a step.
struct V4StepState<'a> {
    ops: &'a DeviceOps,
    norm_epsilon: f32,
    rows: Vec<V4TokenRow<'a>>,
    windows: StepSlidingWindowUpdate<'a>,
}

/// One token of a step.
struct V4TokenRow<'a> {
    token: TokenId,
    chunk_index: usize,
    position: usize,
    block_table: &'a [u32],
    is_output: bool,
    /// The RoPE angles for layers with only a sliding window, and for the others.
    angles: [RopeAngles; 2],
    /// The entries that the last indexer has selected; `None` means all.
    selected_entries: Option<Vec<usize>>,
    /// The blocks of entries that later indexers may select from; `None` means all.
    candidates: Option<IndexerCandidateBlocks>,
    /// The means of its streams that draft layers read, on a CPU.
    tapped: Vec<f32>,
}

/// Blocks of compressed KV entries.
struct IndexerCandidateBlocks {
    indexes: Vec<usize>,
    /// The number of entries in a block.
    block_size: usize,
}

impl V4Decoder {
    fn load(
        loader: &LayerLoader<'_>,
        hc_spec: HyperConnectionSpec,
        taps: Option<HiddenStateTaps>,
    ) -> Result<Self, Error> {
        let config = loader.config;
        let has_mixer = *config.family == DEEPSEEK_V4;
        Ok(Self {
            config: config.clone(),
            hc_spec,
            ops: loader.ops.clone(),
            tp_group: loader.options.tp_group.clone(),
            rope_frequencies: rope_frequencies(config),
            embeddings: EmbeddingAndLmHead::load(loader, "embed", "head")?,
            layers: loader.load_layers(|index, spec| {
                V4DecoderLayer::load(loader, hc_spec, &format!("layers.{index}"), spec)
            })?,
            engram: config
                .engram
                .as_ref()
                .map(|engram| EngramMemory::load(loader, engram, hc_spec.streams))
                .transpose()?,
            final_mixer: has_mixer
                .then(|| HyperConnectionMixer::load(loader, "hc_head", &[hc_spec.streams]))
                .transpose()?,
            final_norm: HostDeviceVector::load(loader, "norm.weight", &[config.hidden_size])?,
            windows: SequenceStateStore::default(),
            taps,
        })
    }

    /// Applies the changes to states and KV blocks that precede a step.
    fn prepare_cache(&mut self, batch: &ForwardBatch) {
        self.windows.apply(&batch.state_changes);
        for compressed in self
            .layers
            .iter_mut()
            .flat_map(|layer| &mut layer.compressed_kv)
        {
            compressed.prepare_blocks(batch);
        }
    }

    fn token_rows<'a>(&self, batch: &'a ForwardBatch) -> Vec<V4TokenRow<'a>> {
        let mut rows = Vec::with_capacity(batch.tokens.len());
        for (index, chunk) in batch.chunks.iter().enumerate() {
            for position in chunk.start..chunk.start + chunk.token_count {
                rows.push(V4TokenRow {
                    block_table: &chunk.block_table,
                    is_output: match self.taps {
                        Some(_) => position >= chunk.state.needed_from,
                        None => needs_logits(chunk, position),
                    },
                    ..self.new_row(batch.tokens[rows.len()], index, position)
                });
            }
        }
        rows
    }

    /// An output row without a block table.
    fn new_row<'a>(&self, token: TokenId, chunk_index: usize, position: usize) -> V4TokenRow<'a> {
        V4TokenRow {
            token,
            chunk_index,
            position,
            block_table: &[],
            is_output: true,
            angles: self
                .rope_frequencies
                .each_ref()
                .map(|frequencies| RopeAngles::new(frequencies, position)),
            selected_entries: None,
            candidates: None,
            tapped: Vec::new(),
        }
    }
}

impl V4DecoderLayer {
    fn load(
        loader: &LayerLoader<'_>,
        hc_spec: HyperConnectionSpec,
        name: &str,
        spec: &LayerSpec,
    ) -> Result<Self, Error> {
        let name = |part| format!("{name}.{part}");
        let streams = hc_spec.streams;
        let mixer = |part| {
            HyperConnectionMixer::load(loader, &name(part), &[streams, streams, streams * streams])
        };
        let norm = |part| HostDeviceVector::load(loader, &name(part), &[loader.config.hidden_size]);
        let moe_spec = spec.moe().expect("every layer of V4 has experts");
        Ok(Self {
            mixers: [mixer("hc_attn")?, mixer("hc_ffn")?],
            norms: [norm("attn_norm.weight")?, norm("ffn_norm.weight")?],
            compressed_kv: KvCompressorAndCaches::load(loader, &name("attn"), spec)?,
            attention: V4Attention::load(loader, &name("attn"), spec)?,
            moe: experts::load(loader, &name("ffn"), moe_spec)?,
        })
    }

    fn weight_bytes(&self) -> usize {
        let compressed = self
            .compressed_kv
            .as_ref()
            .map_or(0, KvCompressorAndCaches::weight_bytes);
        2 * self.mixers[0].weight_bytes()
            + compressed
            + self.attention.weight_bytes()
            + self.moe.bytes()
    }
}

impl V4StepState<'_> {
    /// Drops the rows that are no longer needed.
    fn retain_rows(
        &mut self,
        streams: &mut ResidualStreams<'_>,
        is_needed: impl Fn(&V4TokenRow<'_>) -> bool,
    ) {
        if !self.rows.iter().all(&is_needed) {
            streams.retain_rows(|row| is_needed(&self.rows[row]));
            self.rows.retain(is_needed);
        }
    }
}

impl CausalLm for V4Decoder {
    fn forward(&mut self, batch: &ForwardBatch) -> Logits {
        self.forward_abortable(batch, &AtomicBool::new(false))
            .expect("it is never stopped")
    }

    fn forward_abortable(
        &mut self,
        batch: &ForwardBatch,
        abort_flag: &AtomicBool,
    ) -> Option<Logits> {
        self.prepare_cache(batch);
        let ops = &self.ops;
        let config = &self.config;
        let last_full_layer = last_full_layer(config);
        if batch.chunks.is_empty() {
            return Some(Logits::new(Vec::new(), config.vocab_size));
        }
        let mut step = V4StepState {
            ops,
            norm_epsilon: config.norm_epsilon,
            rows: self.token_rows(batch),
            windows: StepSlidingWindowUpdate::begin(&self.windows, batch),
        };
        let lookup = self
            .engram
            .as_ref()
            .map(|engram| engram.find_rows(&mut step));
        if let Some(lookup) = &lookup {
            lookup.prefetch(&self.tp_group);
        }
        let x = self.embeddings.embed(ops, &batch.tokens, None);
        let x = values(ImagePlaceholderRows::for_batch(batch).replace_embeddings(ops, x));
        let mut streams = ResidualStreams::from_embeddings(ops, config, &self.hc_spec, &x);

        let mut kv_source = None;
        for (index, layer) in self.layers.iter_mut().enumerate() {
            if abort_flag.load(Relaxed) {
                return None;
            }
            LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            if let Some(lookup) = &lookup {
                lookup.add_to_streams(&step, &self.tp_group, index, &mut streams.values);
            }
            if let Some(taps) = &self.taps {
                taps.tap_stream_means(index, &streams, &mut step.rows);
            }
            let x = streams.read(Some(&layer.mixers[0]), &layer.norms[0]);
            if let Some(compressed) = &mut layer.compressed_kv {
                compressed.store_entries(&mut step, &x, &self.rope_frequencies[1]);
                kv_source = Some(&*compressed);
            }
            streams.write(
                &self.tp_group,
                layer.attention.forward(&mut step, x, kv_source),
            );

            // From here on, a token affects later ones only through windows, one window further in each
            // layer. In V4.1, most of a long prompt thus skips half of the model.
            if index >= last_full_layer {
                let field_tokens = receptive_field(&config.layers[index + 1..]);
                step.retain_rows(&mut streams, |row| {
                    row.position + field_tokens >= batch.chunks[row.chunk_index].state.needed_from
                });
            }
            if index + 1 == config.layers.len() {
                step.retain_rows(&mut streams, |row| row.is_output);
            }
            if step.rows.is_empty() {
                break;
            }
            let tokens: Vec<_> = step.rows.iter().map(|row| row.token).collect();
            let x = streams.read(Some(&layer.mixers[1]), &layer.norms[1]);
            streams.write(&self.tp_group, layer.moe.forward(ops, x, &tokens));
        }

        step.windows.commit(&mut self.windows);
        Some(match step.rows.len() {
            0 => Logits::new(Vec::new(), config.vocab_size),
            rows => {
                let x = streams.read(self.final_mixer.as_ref(), &self.final_norm);
                if let Some(taps) = &self.taps {
                    taps.tap_stream_means(config.layers.len(), &streams, &mut step.rows);
                    return Some(taps.step_output(&streams, &step.rows, &x));
                }
                let x = ops.tensor(x, [rows, config.hidden_size]);
                Logits::from_tensor(ops, self.embeddings.logits(ops, x.into()), rows)
            }
        })
    }

    fn weight_bytes(&self) -> usize {
        self.embeddings.weight_bytes()
            + self.engram.as_ref().map_or(0, EngramMemory::weight_bytes)
            + self
                .layers
                .iter()
                .map(V4DecoderLayer::weight_bytes)
                .sum::<usize>()
    }
}

/// Whether the logits of a position in the chunk are needed.
fn needs_logits(chunk: &SequenceChunk, position: usize) -> bool {
    match chunk.logits_selection {
        LogitsSelection::Nothing => false,
        LogitsSelection::Last => position + 1 == chunk.start + chunk.token_count,
        LogitsSelection::All => true,
    }
}

fn rope_frequencies(config: &DecoderConfig) -> [Vec<f32>; 2] {
    let spec = windowed_spec(&config.layers[0]);
    [
        RopeScaling::None.frequencies(config.rope_theta, spec.rope_dim),
        config
            .rope_scaling
            .frequencies(spec.compress_rope_theta, spec.rope_dim),
    ]
}

/// How many tokens before a checkpoint must pass through upper layers that they would otherwise skip.
pub(crate) fn checkpoint_cost_tokens(config: &DecoderConfig) -> usize {
    receptive_field(&config.layers[last_full_layer(config) + 1..])
}

/// The last layer that every token of a prompt must reach.
fn last_full_layer(config: &DecoderConfig) -> usize {
    let last_compressor = config
        .layers
        .iter()
        .rposition(|layer| windowed_spec(layer).compression.compresses);
    let engram_tables = config.engram.iter().flat_map(|engram| &engram.tables);
    engram_tables
        .map(|table| table.layer)
        .chain(last_compressor)
        .max()
        .unwrap_or(0)
}

/// How many positions back these layers see through their sliding windows.
fn receptive_field(layers: &[LayerSpec]) -> usize {
    layers
        .iter()
        .map(|layer| windowed_spec(layer).window - 1)
        .sum()
}

fn windowed_spec(layer: &LayerSpec) -> &WindowedAttentionSpec {
    layer.windowed().expect("every layer of V4 has a window")
}
