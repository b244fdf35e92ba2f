//! The draft layer of DeepSeek-V3, GLM-5 and Qwen3.5, around a decoder that returns its hidden rows.
//!
//! At position `p`, the layer reads the decoder's output at `p` and the token at `p + 1`, and predicts the
//! token after that. For further proposals it reads its own output. A sequence's state is its last hidden
//! row, which waits for the next token.
//!
//! The last key of a block thus depends on a token of the next block, which sequences that share the
//! block may not share. So the layer has two blocks for each of the decoder's: see [`own`] and [`before`].
//!
//! Hidden rows pass through host memory. Checked against `tests/golden/drafts`, with a tolerance of 1e-4
//! of the largest logit.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;

use burn::tensor::Tensor;
use izar_formats::model::config::draft::{Draft, Joined};
use izar_kernels::host::rms_norm;
use izar_kernels::{Linear, Logits, Steps, TOKENS, values};

use super::{Decoder, Layer, Network};
use crate::attention::Shared;
use crate::layers::{Cut, Loading};
use crate::state::States;
use crate::{Batch, CausalLm, Chunk, Error, Wants};

/// A decoder with its draft layer.
pub struct Drafting {
    decoder: Decoder,
    decoder_norm: Vec<f32>,
    embedding_norm: Vec<f32>,
    hidden_norm: Vec<f32>,
    projection: Linear,
    layer: Layer,
    output_norm: Vec<f32>,
    steps: Steps,
    /// The decoder's last output for each sequence, normalized.
    states: States<Vec<f32>>,
    /// The layer's own last output for each sequence of a round, normalized.
    round: HashMap<u64, Vec<f32>>,
}

impl Drafting {
    /// Reads the weights, and allocates the caches.
    pub fn load(loading: &Loading<'_>, draft: &Draft, parts: &Joined) -> Result<Self, Error> {
        let hidden = loading.config.hidden;
        let norm = |name: &str| loading.rows(&format!("{name}.weight"), &[hidden]);
        let doubled = Loading {
            blocks: 2 * loading.blocks,
            ops: loading.ops.clone(),
            ..*loading
        };
        let mut decoder = Decoder::load(loading)?;
        decoder.network.returns_hidden = true;
        Ok(Self {
            decoder,
            decoder_norm: norm("model.norm")?,
            embedding_norm: norm(&parts.embedding_norm)?,
            hidden_norm: norm(&parts.hidden_norm)?,
            projection: loading.projection(
                &parts.projection,
                Cut::whole(hidden),
                Cut::whole(2 * hidden),
            )?,
            layer: Layer::load(&doubled, &draft.names[0], &draft.layer)?,
            output_norm: norm(&parts.output_norm)?,
            steps: Steps::new(&loading.ops, None, None),
            states: States::default(),
            round: HashMap::new(),
        })
    }

    /// Takes the decoder's output for a step, `[rows, hidden]`.
    fn follow(&mut self, batch: &Batch, mut output: Vec<f32>) {
        let width = self.decoder.config.hidden;
        rms_norm(
            &mut output,
            &self.decoder_norm,
            self.decoder.network.epsilon,
        );
        let (mut rest, mut earlier) = (&output[..], Vec::with_capacity(output.len()));
        for chunk in &batch.chunks {
            let own;
            (own, rest) = rest.split_at(chunk.tokens * width);
            earlier.extend_from_slice(&self.states.before(&chunk.state, chunk.start));
            earlier.extend_from_slice(&own[..own.len() - width]);

            let end = chunk.start + chunk.tokens;
            let last = |length: usize| own[(length - 1 - chunk.start) * width..][..width].to_vec();
            let kept = chunk.state.ends(end).map(last).collect();
            self.states.commit(&chunk.state, end, last(end), kept);
        }
        // Only the keys and values matter.
        if !earlier.is_empty() {
            let x = self.attend(batch, earlier);
            self.decoder.network.ops.finish(x);
        }
    }

    fn propose(&mut self, batch: &Batch, depth: usize) -> Logits {
        let mut earlier = Vec::new();
        for chunk in &batch.chunks {
            match depth {
                0 => earlier.extend_from_slice(&self.states.before(&chunk.state, chunk.start)),
                _ => earlier.extend_from_slice(&self.round[&chunk.state.sequence]),
            }
        }
        let x = self.attend(batch, earlier);

        let (network, width) = (&self.decoder.network, self.decoder.config.hidden);
        let mut output = values(self.layer.feed_forward(&network.ops, x, None));
        rms_norm(&mut output, &self.output_norm, network.epsilon);
        let sequences = batch.chunks.iter().map(|chunk| chunk.state.sequence);
        self.round = sequences
            .zip(output.chunks_exact(width).map(<[f32]>::to_vec))
            .collect();
        let x = network.ops.rows(output, width);
        let logits = network.vocabulary.logits(&network.ops, x.into());
        Logits::of(&network.ops, logits, batch.chunks.len())
    }

    /// Computes the layer's attention for each token of the batch that has a row before it. `earlier` are
    /// those rows.
    fn attend(&mut self, batch: &Batch, earlier: Vec<f32>) -> Tensor<2> {
        let (shifted, finished) = shift(batch);
        let x = self.join(&shifted, earlier);
        let Network { ops, routes, .. } = &self.decoder.network;
        let (plan, layer) = (self.decoder.rotary.plan(ops, &shifted), &mut self.layer);
        layer.attention.prepare(&shifted, &[]);
        let x = self.steps.run(&plan, &shifted.tokens, false, &mut |plan| {
            let mut step = Shared {
                plan,
                routes,
                choice: None,
            };
            Some(layer.attend(ops, x.clone(), &mut step, None))
        });
        layer.attention.prepare(&finished, &[]);
        x.expect("the layer has a result")
    }

    /// Returns the layer's input. The placeholders of images count as zeros.
    fn join(&self, shifted: &Batch, mut earlier: Vec<f32>) -> Tensor<2> {
        let (network, width) = (&self.decoder.network, self.decoder.config.hidden);
        let ops = &network.ops;
        let mut embeddings = values(network.vocabulary.embed(ops, &shifted.tokens, None));
        rms_norm(&mut embeddings, &self.embedding_norm, network.epsilon);
        rms_norm(&mut earlier, &self.hidden_norm, network.epsilon);
        let pairs = embeddings.chunks(width).zip(earlier.chunks(width));
        let halves: Vec<_> = pairs.flat_map(<[_; 2]>::from).collect();
        self.projection
            .forward(ops.rows(halves.concat(), 2 * width))
    }
}

impl CausalLm for Drafting {
    fn forward(&mut self, batch: &Batch) -> Logits {
        self.forward_unless(batch, &AtomicBool::new(false))
            .expect("it is never stopped")
    }

    fn forward_unless(&mut self, batch: &Batch, stop: &AtomicBool) -> Option<Logits> {
        if let Some(depth) = batch.draft {
            return Some(self.propose(batch, depth));
        }
        self.states.apply(&batch.states);
        self.layer.attention.prepare(&doubled(batch), &[]);
        let mut whole = batch.clone();
        for chunk in &mut whole.chunks {
            chunk.wants = Wants::All;
        }
        let output = self.decoder.forward_unless(&whole, stop)?;
        let rows: Vec<_> = output.rows().collect();
        self.follow(batch, rows.concat());

        let Decoder {
            config, network, ..
        } = &self.decoder;
        let wanted: Vec<_> = batch.wanted().into_iter().map(|row| rows[row]).collect();
        if wanted.is_empty() {
            return Some(Logits::new(Vec::new(), config.vocabulary));
        }
        let logits = network.logits(network.ops.rows(wanted.concat(), config.hidden));
        Some(Logits::of(&network.ops, logits, wanted.len()))
    }

    fn weight_bytes(&self) -> usize {
        self.decoder.weight_bytes() + self.projection.bytes() + self.layer.bytes()
    }
}

/// The layer's block with the keys that follow from a block's tokens: all but the last.
fn own(block: u32) -> u32 {
    2 * block
}

/// The layer's block with all keys of the block before this one.
fn before(block: u32) -> u32 {
    2 * block + 1
}

/// The clearing and copying that precede a step, for the layer's blocks.
fn doubled(batch: &Batch) -> Batch {
    let both = |block: u32| [own(block), before(block)];
    let copy = |&(from, to): &(u32, u32)| both(from).into_iter().zip(both(to));
    Batch {
        cleared: batch.cleared.iter().copied().flat_map(both).collect(),
        copied: batch.copied.iter().flat_map(copy).collect(),
        ..Batch::default()
    }
}

/// Returns the layer's step for a batch, in which each token is one position earlier, and the copies that
/// follow that step.
fn shift(batch: &Batch) -> (Batch, Batch) {
    let (mut shifted, mut finished) = (Batch::default(), Batch::default());
    let mut rest = &batch.tokens[..];
    for chunk in &batch.chunks {
        let Chunk { start, blocks, .. } = chunk;
        let tokens;
        (tokens, rest) = rest.split_at(chunk.tokens);
        let tokens = &tokens[usize::from(*start == 0)..];
        if tokens.is_empty() {
            continue;
        }

        let first = start.saturating_sub(1);
        if let [open, next, ..] = blocks[first / TOKENS..] {
            shifted.copied.push((own(open), before(next)));
        }
        let filled = blocks[start / TOKENS..].windows(2);
        finished
            .copied
            .extend(filled.map(|pair| (before(pair[1]), own(pair[0]))));
        let mut table: Vec<_> = blocks[1..].iter().copied().map(before).collect();
        table.push(own(blocks[blocks.len() - 1]));
        shifted.push(first, tokens, Wants::All, &table);
        let added = shifted.chunks.last_mut().expect("it was just added");
        added.images.places.clone_from(&chunk.images.places);
    }
    (shifted, finished)
}
