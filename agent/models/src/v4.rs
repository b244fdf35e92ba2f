//! The decoder of DeepSeek-V4 and V4.1.
//!
//! A token is several residual `streams`. Its `attention` sees a window of recent tokens, and entries that
//! a `compressor` builds from all earlier ones. Entries live in the paged cache; a sequence's other state
//! is in `windows`. V4.1 shares entries between layers and adds an n-gram memory (`engram`).
//!
//! On a CPU, activations are plain vectors; `card` computes with the same weights on a card. Checked
//! against `tests/golden`, with a tolerance of 1e-4 of the largest logit. The caches are not rounded to
//! the FP8 and FP4 used in training.
//!
//! # Why there are two forward passes
//!
//! They share the weights, their loading, the rows of a step, the entries and the logic of drafts. The
//! rest differs in more than its kernels:
//!
//! - The host keeps windows as shared rows in f32, and commits them after the step, so it can stop at any
//!   layer. A card writes pages in place, in the cache's format, through tables that are planned beforehand.
//! - The host compresses only the groups that end, and skips the indexer while all entries fit. A card
//!   replays graphs, so it must launch the same kernels at every position.
//! - The host drops a prompt's early rows after the attention of each late layer. A card must upload its
//!   tables again to do so. It drops them at most twice, and keeps one row to see whether a kernel failed.
//! - The host normalizes a block's input as it folds the streams. A card does so inside the next product.
//!
//! Only the order of the blocks is the same, and a trait to share it would be longer than either loop.
//! So a change to the model belongs in both passes; `tests/gpu/run sparse` compares them.

mod attention;
#[cfg(feature = "gpu")]
mod card;
mod compressor;
mod engram;
mod mtp;
mod streams;
mod vector;
mod windows;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use izar_common::chat::Token;
use izar_formats::model::config::draft::Draft;
use izar_formats::model::config::family::deepseek_v4::V4;
use izar_formats::model::config::{Config, HyperConnections, LayerSpec, Scaling, Windowed};
use izar_kernels::experts::Experts;
use izar_kernels::host::Angles;
use izar_kernels::{Logits, Ops, values};
use rayon::prelude::*;

use super::group::Group;
use super::images::ImageRows;
use super::layers::{Loading, Vocabulary};
use super::state::States;
use super::{Batch, CausalLm, Chunk, Error, LAYERS, Wants, experts};
use attention::Attention;
use compressor::Compressed;
use engram::Memory;
use mtp::{Drafting, Taps};
use streams::{Mixer, Streams};
use vector::Vector;
use windows::{Update, Window};

/// Reads the weights, and allocates the cache. A card also needs room for this many `checkpoints`.
#[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
pub fn load(
    loading: &Loading<'_>,
    shape: HyperConnections,
    checkpoints: usize,
    draft: Option<&Draft>,
) -> Result<Box<dyn CausalLm>, Error> {
    let layers = draft
        .map(|draft| mtp::Layers::load(loading, shape, draft))
        .transpose()?;
    let model = Decoder::load(loading, shape, layers.as_ref().map(mtp::Layers::taps))?;
    #[cfg(feature = "gpu")]
    if let Some(card) = loading.ops.card() {
        let mut model = card::OnCard::new(loading, card, model, checkpoints);
        let layers = layers.map(|layers| model.adopt(layers));
        return Ok(Drafting::around(model, layers));
    }
    Ok(Drafting::around(model, layers))
}

/// A loaded model, with the caches and windows of its sequences.
struct Decoder {
    config: Config,
    shape: HyperConnections,
    ops: Ops,
    group: Group,
    /// For layers with only a window, and for the others.
    frequencies: [Vec<f32>; 2],
    vocabulary: Vocabulary,
    layers: Vec<Layer>,
    memory: Option<Memory>,
    /// Folds the streams at the end. V4.1 has none.
    mixer: Option<Mixer>,
    norm: Vector,
    windows: States<Window>,
    /// Only with draft layers.
    taps: Option<Taps>,
}

struct Layer {
    /// For the attention, then for the experts.
    mixers: [Mixer; 2],
    norms: [Vector; 2],
    compressed: Option<Compressed>,
    attention: Attention,
    experts: Experts,
}

/// What the parts of the model share during a step.
struct Step<'a> {
    ops: &'a Ops,
    epsilon: f32,
    rows: Vec<Row<'a>>,
    windows: Update<'a>,
}

/// One token of a step.
struct Row<'a> {
    token: Token,
    chunk: usize,
    position: usize,
    blocks: &'a [u32],
    is_wanted: bool,
    /// For layers with only a window, and for the others.
    angles: [Angles; 2],
    /// The entries that the last indexer has chosen; `None` means all.
    chosen: Option<Vec<usize>>,
    /// The blocks of entries that later indexers may choose from, and their size; `None` means all.
    candidates: Option<(Vec<usize>, usize)>,
    /// The means of its streams that draft layers read, on a CPU.
    tapped: Vec<f32>,
}

impl Decoder {
    fn load(
        loading: &Loading<'_>,
        shape: HyperConnections,
        taps: Option<Taps>,
    ) -> Result<Self, Error> {
        let config = loading.config;
        let layer = |(index, spec)| Layer::load(loading, shape, &format!("layers.{index}"), spec);
        let layers = config.layers.par_iter().enumerate().map(layer);
        let has_mixer = *config.family == V4;
        Ok(Self {
            config: config.clone(),
            shape,
            ops: loading.ops.clone(),
            group: loading.options.group.clone(),
            frequencies: frequencies(config),
            vocabulary: Vocabulary::load(loading, "embed", "head")?,
            layers: layers.collect::<Result<_, _>>()?,
            memory: config
                .engram
                .as_ref()
                .map(|engram| Memory::load(loading, engram, shape.streams))
                .transpose()?,
            mixer: has_mixer
                .then(|| Mixer::load(loading, "hc_head", &[shape.streams]))
                .transpose()?,
            norm: Vector::load(loading, "norm.weight", &[config.hidden])?,
            windows: States::default(),
            taps,
        })
    }

    /// Applies the changes to states and blocks that precede a step.
    fn prepare(&mut self, batch: &Batch) {
        self.windows.apply(&batch.states);
        for compressed in self
            .layers
            .iter_mut()
            .flat_map(|layer| &mut layer.compressed)
        {
            compressed.prepare(batch);
        }
    }

    fn rows<'a>(&self, batch: &'a Batch) -> Vec<Row<'a>> {
        let mut rows = Vec::with_capacity(batch.tokens.len());
        for (index, chunk) in batch.chunks.iter().enumerate() {
            for position in chunk.start..chunk.start + chunk.tokens {
                rows.push(Row {
                    blocks: &chunk.blocks,
                    is_wanted: match self.taps {
                        Some(_) => position >= chunk.state.needed_from,
                        None => is_wanted(chunk, position),
                    },
                    ..self.row(batch.tokens[rows.len()], index, position)
                });
            }
        }
        rows
    }

    /// A wanted row without blocks.
    fn row<'a>(&self, token: Token, chunk: usize, position: usize) -> Row<'a> {
        Row {
            token,
            chunk,
            position,
            blocks: &[],
            is_wanted: true,
            angles: self
                .frequencies
                .each_ref()
                .map(|frequencies| Angles::new(frequencies, position)),
            chosen: None,
            candidates: None,
            tapped: Vec::new(),
        }
    }

    /// The last layer that every token of a prompt must reach.
    fn last_full_layer(&self) -> usize {
        let source = self
            .layers
            .iter()
            .rposition(|layer| layer.compressed.is_some());
        let memories = self.config.engram.iter().flat_map(|engram| &engram.tables);
        memories
            .map(|table| table.layer)
            .chain(source)
            .max()
            .unwrap_or(0)
    }
}

impl Layer {
    fn load(
        loading: &Loading<'_>,
        shape: HyperConnections,
        name: &str,
        spec: &LayerSpec,
    ) -> Result<Self, Error> {
        let (name, streams) = (|part| format!("{name}.{part}"), shape.streams);
        let mixer =
            |part| Mixer::load(loading, &name(part), &[streams, streams, streams * streams]);
        let norm = |part| Vector::load(loading, &name(part), &[loading.config.hidden]);
        let rule = spec.experts().expect("every layer of V4 has experts");
        Ok(Self {
            mixers: [mixer("hc_attn")?, mixer("hc_ffn")?],
            norms: [norm("attn_norm.weight")?, norm("ffn_norm.weight")?],
            compressed: Compressed::load(loading, &name("attn"), spec)?,
            attention: Attention::load(loading, &name("attn"), spec)?,
            experts: experts::load(loading, &name("ffn"), rule)?,
        })
    }

    fn bytes(&self) -> usize {
        let compressed = self.compressed.as_ref().map_or(0, Compressed::bytes);
        2 * self.mixers[0].bytes() + compressed + self.attention.bytes() + self.experts.bytes()
    }
}

impl Step<'_> {
    /// Drops the rows that are no longer needed.
    fn retain(&mut self, streams: &mut Streams<'_>, is_needed: impl Fn(&Row<'_>) -> bool) {
        if !self.rows.iter().all(&is_needed) {
            streams.retain(|row| is_needed(&self.rows[row]));
            self.rows.retain(is_needed);
        }
    }
}

impl CausalLm for Decoder {
    fn forward(&mut self, batch: &Batch) -> Logits {
        self.forward_unless(batch, &AtomicBool::new(false))
            .expect("it is never stopped")
    }

    fn forward_unless(&mut self, batch: &Batch, stop: &AtomicBool) -> Option<Logits> {
        self.prepare(batch);
        let (ops, config, last_full) = (&self.ops, &self.config, self.last_full_layer());
        if batch.chunks.is_empty() {
            return Some(Logits::new(Vec::new(), config.vocabulary));
        }
        let mut step = Step {
            ops,
            epsilon: config.norm_epsilon,
            rows: self.rows(batch),
            windows: Update::begin(&self.windows, batch),
        };
        let lookup = self
            .memory
            .as_ref()
            .map(|memory| memory.prefetch(&mut step));
        let x = self.vocabulary.embed(ops, &batch.tokens, None);
        let x = values(ImageRows::of(batch).embed(ops, x));
        let mut streams = Streams::new(ops, config, &self.shape, &x);

        let mut source = None;
        for (index, layer) in self.layers.iter_mut().enumerate() {
            if stop.load(Relaxed) {
                return None;
            }
            LAYERS.fetch_add(1, Relaxed);
            if let Some(lookup) = &lookup {
                lookup.add(&step, index, &mut streams.values);
            }
            if let Some(taps) = &self.taps {
                taps.read(index, &streams, &mut step.rows);
            }
            let x = streams.fold(Some(&layer.mixers[0]), &layer.norms[0]);
            if let Some(compressed) = &mut layer.compressed {
                compressed.extend(&mut step, &x, &self.frequencies[1]);
                source = Some(&*compressed);
            }
            streams.spread(&self.group, layer.attention.forward(&mut step, x, source));

            // From here on, a token affects later ones only through windows, one window further in each
            // layer. In V4.1, most of a long prompt thus skips half of the model.
            if index >= last_full {
                let reach = reach(&config.layers[index + 1..]);
                step.retain(&mut streams, |row| {
                    row.position + reach >= batch.chunks[row.chunk].state.needed_from
                });
            }
            if index + 1 == config.layers.len() {
                step.retain(&mut streams, |row| row.is_wanted);
            }
            if step.rows.is_empty() {
                break;
            }
            let tokens: Vec<_> = step.rows.iter().map(|row| row.token).collect();
            let x = streams.fold(Some(&layer.mixers[1]), &layer.norms[1]);
            streams.spread(&self.group, layer.experts.forward(ops, x, &tokens));
        }

        step.windows.commit(&mut self.windows);
        Some(match step.rows.len() {
            0 => Logits::new(Vec::new(), config.vocabulary),
            rows => {
                let x = streams.fold(self.mixer.as_ref(), &self.norm);
                if let Some(taps) = &self.taps {
                    taps.read(config.layers.len(), &streams, &mut step.rows);
                    return Some(taps.output(&streams, &step.rows, &x));
                }
                let x = ops.tensor(x, [rows, config.hidden]);
                Logits::of(ops, self.vocabulary.logits(ops, x.into()), rows)
            }
        })
    }

    fn weight_bytes(&self) -> usize {
        self.vocabulary.bytes()
            + self.memory.as_ref().map_or(0, Memory::bytes)
            + self.layers.iter().map(Layer::bytes).sum::<usize>()
    }
}

/// Whether the logits of a position in the chunk are needed.
fn is_wanted(chunk: &Chunk, position: usize) -> bool {
    match chunk.wants {
        Wants::Nothing => false,
        Wants::Last => position + 1 == chunk.start + chunk.tokens,
        Wants::All => true,
    }
}

fn frequencies(config: &Config) -> [Vec<f32>; 2] {
    let sizes = windowed(&config.layers[0]);
    [
        Scaling::None.frequencies(config.rope_theta, sizes.rope_dim),
        config
            .rope_scaling
            .frequencies(sizes.compress_theta, sizes.rope_dim),
    ]
}

/// How many positions back these layers see through their windows.
fn reach(layers: &[LayerSpec]) -> usize {
    layers.iter().map(|layer| windowed(layer).window - 1).sum()
}

fn windowed(layer: &LayerSpec) -> &Windowed {
    layer.windowed().expect("every layer of V4 has a window")
}
