//! V4's first kind of draft layer. For a token, it reads the decoder's streams at the position before, and
//! predicts the next token. For further proposals it reads its own streams.

use std::collections::HashMap;
use std::sync::Arc;

use burn::tensor::Tensor;
use izar_kernels::host::rms_norm;
use izar_kernels::{Linear, values};

use super::{Round, Stack, Target};
use crate::layers::{Cut, Loading};
use crate::state::States;
use crate::v4::streams::Streams;
use crate::v4::windows::{Update, Window};
use crate::v4::{Decoder, Row};
use crate::{Batch, Error};

/// The parts of a sequence's state: its last streams, and the keys of the layer.
const STREAMS: usize = 0;
const KEYS: usize = 1;

pub struct Next {
    embedding: Projection,
    streams: Projection,
    /// The state of each sequence of a round, after its proposals so far.
    round: HashMap<u64, Window>,
}

struct Projection {
    norm: Vec<f32>,
    linear: Linear,
}

impl Next {
    pub fn load(loading: &Loading<'_>, name: &str) -> Result<Self, Error> {
        let hidden = loading.config.hidden;
        let whole = || Cut::whole(hidden);
        let projection = |input: &str| {
            Ok::<_, Error>(Projection {
                norm: loading.rows(&format!("{name}.{input}norm.weight"), &[hidden])?,
                linear: loading.projection(&format!("{name}.{input}_proj"), whole(), whole())?,
            })
        };
        Ok(Self {
            embedding: projection("e")?,
            streams: projection("h")?,
            round: HashMap::new(),
        })
    }

    /// Takes the decoder's streams for some `rows` of a step.
    pub fn follow(
        &self,
        model: &Decoder,
        stack: &Stack,
        windows: &mut Update<'_>,
        mut rows: Vec<Row<'_>>,
        tapped: &[f32],
    ) {
        let histories = windows.extend(&rows, tapped, 1);
        let mut earlier = Vec::with_capacity(tapped.len());
        rows.retain(|row| {
            let before = histories[row.chunk].last(1, row.position).first();
            before
                .inspect(|row| earlier.extend_from_slice(row))
                .is_some()
        });
        if !rows.is_empty() {
            let keys = keys(model, stack, &rows, self.input(model, &rows, earlier));
            windows.extend(&rows, &keys, stack.layers[0].attention.window - 1);
        }
    }

    /// Returns the logits of one depth of a round.
    pub fn propose(
        &mut self,
        target: &impl Target,
        stack: &Stack,
        states: &States<Window>,
        batch: &Batch,
        depth: usize,
    ) -> Tensor<2> {
        let model = target.decoder();
        let mut own = Vec::new();
        for chunk in &batch.chunks {
            let mut state = match depth {
                0 => Window::clone(&states.before(&chunk.state, chunk.start)),
                _ => self.round[&chunk.state.sequence].clone(),
            };
            // After a single token there are no keys yet.
            state.resize(KEYS + 1, Vec::new());
            own.push(state);
        }
        let earlier: Vec<_> = own.iter().map(|state| &state[STREAMS][0][..]).collect();
        let rows = model.rows(batch);
        let input = self.input(model, &rows, earlier.concat());
        let keys = keys(model, stack, &rows, input.clone());
        let round = Round {
            rows,
            streams: input,
            windows: vec![own.iter().map(|state| &state[KEYS][..]).collect()],
        };
        let (streams, x) = target.run(stack, round);

        let attention = &stack.layers[0].attention;
        let (width, streams) = (streams.dims()[1], values(streams));
        let new = streams
            .chunks(width)
            .zip(keys.chunks(attention.shape.width));
        for (state, (streams, key)) in own.iter_mut().zip(new) {
            state[STREAMS] = vec![Arc::from(streams)];
            state[KEYS].push(Arc::from(key));
            if state[KEYS].len() == attention.window {
                state[KEYS].remove(0);
            }
        }
        let sequences = batch.chunks.iter().map(|chunk| chunk.state.sequence);
        self.round = sequences.zip(own).collect();
        model.vocabulary.logits(&model.ops, x)
    }

    pub fn bytes(&self) -> usize {
        self.embedding.linear.bytes() + self.streams.linear.bytes()
    }

    /// Returns the layer's streams from those before each row. Both are `[rows, streams, hidden]`.
    fn input(&self, model: &Decoder, rows: &[Row<'_>], earlier: Vec<f32>) -> Vec<f32> {
        let embeddings = self.embedding.apply(model, model.embed(rows));
        let mut streams = self.streams.apply(model, earlier);
        let (hidden, count) = (model.config.hidden, model.shape.streams);
        for (index, stream) in streams.chunks_exact_mut(hidden).enumerate() {
            let embedding = &embeddings[index / count * hidden..][..hidden];
            stream.iter_mut().zip(embedding).for_each(|(x, e)| *x += e);
        }
        streams
    }
}

impl Projection {
    fn apply(&self, model: &Decoder, mut x: Vec<f32>) -> Vec<f32> {
        rms_norm(&mut x, &self.norm, model.config.norm_epsilon);
        self.linear.apply(&model.ops, &x)
    }
}

/// Returns the layer's key for each row of its `input`.
fn keys(model: &Decoder, stack: &Stack, rows: &[Row<'_>], input: Vec<f32>) -> Vec<f32> {
    let Decoder { ops, config, .. } = model;
    let layer = &stack.layers[0];
    let mut streams = Streams::of(ops, config, &model.shape, input);
    let x = streams.fold(Some(&layer.mixers[0]), &layer.norms[0]);
    layer.attention.keys(ops, config.norm_epsilon, rows, &x)
}
