//! The draft layers of DeepSeek-V4 and V4.1, around a decoder that returns what they read: see [`Taps`].
//!
//! They are layers with nothing but a window. `next` proposes one token at a time, and `dspark` a block of
//! them. An ordinary step only makes their keys, which stay in host memory as part of the sequence's state.
//!
//! Checked against `tests/golden/drafts`, with a tolerance of 1e-4 of the largest logit.

mod dspark;
mod next;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use burn::tensor::Tensor;
use izar_formats::model::config::HyperConnections;
use izar_formats::model::config::draft::{self, Draft};
use izar_formats::model::config::family::deepseek_v4::V4;
use izar_kernels::{Input, Logits, values};

use super::streams::{Mixer, Streams};
use super::vector::Vector;
use super::windows::{Update, Window};
use super::{Decoder, Layer, Row, Step, is_wanted};
use crate::layers::Loading;
use crate::state::States;
use crate::{Batch, CausalLm, Error};
use dspark::DSpark;
use next::Next;

/// A decoder with its draft layers.
pub struct Drafting<T> {
    target: T,
    layers: Layers,
    states: States<Window>,
}

/// What draft layers read of a decoder. In place of logits, it returns this and then the input of its
/// output layer, for each row from `needed_from` on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Taps {
    /// The streams after the last layer.
    Streams,
    /// The mean of the streams after each of these numbers of layers.
    Means(Vec<usize>),
}

/// A decoder with [`Taps`], on its device.
pub trait Target: CausalLm {
    fn decoder(&self) -> &Decoder;
    /// Turns the end of the rows that it has returned into the input of the output layer.
    fn finish(&self, x: Tensor<2>) -> Input;
    /// Returns the streams after the draft layers, and their input to the output layer.
    fn run(&self, stack: &Stack, round: Round<'_>) -> (Tensor<2>, Input);
}

/// The draft layers of a model.
pub struct Layers {
    pub stack: Stack,
    kind: Kind,
    bytes: usize,
}

/// What both kinds have.
pub struct Stack {
    pub layers: Vec<Layer>,
    pub mixer: Option<Mixer>,
    pub norm: Vector,
}

enum Kind {
    Next(Box<Next>),
    DSpark(Box<DSpark>),
}

/// The input of a [`Stack`]. A row sees its chunk's window, and all rows of its chunk.
pub struct Round<'a> {
    pub rows: Vec<Row<'a>>,
    /// `[rows, streams, hidden]`.
    pub streams: Vec<f32>,
    /// For each layer, the keys before each chunk.
    pub windows: Vec<Vec<&'a [Arc<[f32]>]>>,
}

impl Layers {
    pub fn load(
        loading: &Loading<'_>,
        shape: HyperConnections,
        draft: &Draft,
    ) -> Result<Self, Error> {
        let (first, last) = (&draft.names[0], &draft.names[draft.names.len() - 1]);
        let layer = |name: &String| Layer::load(loading, shape, name, &draft.layer);
        let layers: Vec<_> = draft.names.iter().map(layer).collect::<Result<_, _>>()?;
        let kind = match &draft.kind {
            draft::Kind::Block(block) => Kind::DSpark(DSpark::load(loading, first, block)?.into()),
            _ => Kind::Next(Next::load(loading, first)?.into()),
        };
        let own_bytes = match &kind {
            Kind::Next(next) => next.bytes(),
            Kind::DSpark(dspark) => dspark.bytes(),
        };
        let config = loading.config;
        Ok(Self {
            bytes: own_bytes + layers.iter().map(Layer::bytes).sum::<usize>(),
            kind,
            stack: Stack {
                layers,
                mixer: (*config.family == V4)
                    .then(|| Mixer::load(loading, &format!("{last}.hc_head"), &[shape.streams]))
                    .transpose()?,
                norm: Vector::load(loading, &format!("{last}.norm.weight"), &[config.hidden])?,
            },
        })
    }

    pub fn taps(&self) -> Taps {
        match &self.kind {
            Kind::Next(_) => Taps::Streams,
            Kind::DSpark(dspark) => Taps::Means(dspark.shape.taps.clone()),
        }
    }
}

impl Taps {
    /// Whether the mean of the streams is read after this many layers.
    pub fn has_mean(&self, layers: usize) -> bool {
        matches!(self, Self::Means(taps) if taps.contains(&layers))
    }

    /// Adds to the `rows` what is read after this many layers.
    pub fn read(&self, layers: usize, streams: &Streams<'_>, rows: &mut [Row<'_>]) {
        if self.has_mean(layers) {
            for (index, row) in rows.iter_mut().enumerate() {
                row.tapped.extend(streams.mean(index));
            }
        }
    }

    /// Returns the result of a step. `x` is the input of the output layer.
    pub fn output(&self, streams: &Streams<'_>, rows: &[Row<'_>], x: &[f32]) -> Logits {
        let mut output = Vec::new();
        for (index, x) in x.chunks_exact(x.len() / rows.len()).enumerate() {
            output.extend_from_slice(match self {
                Self::Streams => streams.row(index),
                Self::Means(_) => &rows[index].tapped,
            });
            output.extend_from_slice(x);
        }
        let width = output.len() / rows.len();
        Logits::new(output, width)
    }
}

impl<T: Target + 'static> Drafting<T> {
    /// Returns the decoder with its draft layers, if it has any.
    pub fn around(target: T, layers: Option<Layers>) -> Box<dyn CausalLm> {
        match layers {
            None => Box::new(target),
            Some(layers) => Box::new(Self {
                target,
                layers,
                states: States::default(),
            }),
        }
    }
}

impl<T: Target> CausalLm for Drafting<T> {
    fn forward(&mut self, batch: &Batch) -> Logits {
        self.forward_unless(batch, &AtomicBool::new(false))
            .expect("it is never stopped")
    }

    fn forward_unless(&mut self, batch: &Batch, stop: &AtomicBool) -> Option<Logits> {
        let Layers { stack, kind, .. } = &mut self.layers;
        if let Some(depth) = batch.draft {
            let (target, states) = (&self.target, &self.states);
            let logits = match kind {
                Kind::Next(next) => next.propose(target, stack, states, batch, depth),
                Kind::DSpark(dspark) => dspark.propose(target, stack, states, batch, depth),
            };
            let ops = &target.decoder().ops;
            return Some(Logits::of(ops, logits, batch.chunks.len()));
        }

        self.states.apply(&batch.states);
        // Wherever the decoder's state is needed, the draft layers need a window of its rows.
        let mut wider = batch.clone();
        let window = stack.layers[0].attention.window;
        for state in wider.chunks.iter_mut().map(|chunk| &mut chunk.state) {
            state.needed_from = state.needed_from.saturating_sub(window);
        }
        let output = self.target.forward_unless(&wider, stop)?;

        let model = self.target.decoder();
        let (ops, hidden) = (&model.ops, model.config.hidden);
        let mut rows = model.rows(&wider);
        rows.retain(|row| row.is_wanted);
        let (mut tapped, mut wanted) = (Vec::new(), Vec::new());
        for (row, numbers) in rows.iter().zip(output.rows()) {
            let (taps, x) = numbers.split_at(numbers.len() - hidden);
            tapped.extend_from_slice(taps);
            if is_wanted(&batch.chunks[row.chunk], row.position) {
                wanted.extend_from_slice(x);
            }
        }

        let mut windows = Update::begin(&self.states, batch);
        match kind {
            _ if rows.is_empty() => {}
            Kind::Next(next) => next.follow(model, stack, &mut windows, rows, &tapped),
            Kind::DSpark(dspark) => dspark.follow(model, stack, &mut windows, &rows, &tapped),
        }
        windows.commit(&mut self.states);
        Some(match wanted.len() / hidden {
            0 => Logits::new(Vec::new(), model.config.vocabulary),
            count => {
                let x = self.target.finish(ops.rows(wanted, hidden));
                Logits::of(ops, model.vocabulary.logits(ops, x), count)
            }
        })
    }

    fn weight_bytes(&self) -> usize {
        self.target.weight_bytes() + self.layers.bytes
    }
}

impl Decoder {
    /// Returns the embeddings of some rows in host memory.
    fn embed(&self, rows: &[Row<'_>]) -> Vec<f32> {
        let tokens: Vec<_> = rows.iter().map(|row| row.token).collect();
        let mut embeddings = values(self.vocabulary.embed(&self.ops, &tokens, None));
        embeddings.truncate(rows.len() * self.config.hidden);
        embeddings
    }
}

impl Target for Decoder {
    fn decoder(&self) -> &Decoder {
        self
    }

    fn finish(&self, x: Tensor<2>) -> Input {
        x.into()
    }

    fn run(&self, stack: &Stack, round: Round<'_>) -> (Tensor<2>, Input) {
        let (ops, hidden) = (&self.ops, self.config.hidden);
        let tokens: Vec<_> = round.rows.iter().map(|row| row.token).collect();
        let step = Step {
            ops,
            epsilon: self.config.norm_epsilon,
            rows: round.rows,
            windows: Update::default(),
        };
        let mut streams = Streams::of(ops, &self.config, &self.shape, round.streams);
        for (layer, windows) in stack.layers.iter().zip(&round.windows) {
            let x = streams.fold(Some(&layer.mixers[0]), &layer.norms[0]);
            let result = layer.attention.forward_block(&step, &x, windows);
            streams.spread(&self.group, result);
            let x = streams.fold(Some(&layer.mixers[1]), &layer.norms[1]);
            streams.spread(&self.group, layer.experts.forward(ops, x, &tokens));
        }
        let x = streams.fold(stack.mixer.as_ref(), &stack.norm);
        (
            ops.rows(streams.values, self.shape.streams * hidden),
            ops.rows(x, hidden).into(),
        )
    }
}
