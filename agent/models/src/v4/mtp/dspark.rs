//! DSpark computes the logits of a block of tokens in one pass, from the last token and some noise tokens.
//! Its windows hold keys made from the decoder's streams. A row cannot see what is drawn from the row before
//! it, so a Markov head adds the effect of that token afterwards.

use std::collections::HashMap;

use burn::tensor::Tensor;
use izar_common::chat::Token;
use izar_formats::model::config::draft::Block;
use izar_kernels::Linear;
use izar_kernels::host::rms_norm;

use super::{Round, Stack, Target};
use crate::layers::{Cut, Loading, Vocabulary};
use crate::state::States;
use crate::v4::streams::Streams;
use crate::v4::windows::{Update, Window};
use crate::v4::{Decoder, Row};
use crate::{Batch, Error};

pub struct DSpark {
    pub shape: Block,
    projection: Linear,
    norm: Vec<f32>,
    markov: Vocabulary,
    round: Option<Blocks>,
}

/// The blocks of a round.
struct Blocks {
    /// For this process's part of the vocabulary, without the Markov head.
    logits: Tensor<2>,
    /// The first row of each sequence.
    starts: HashMap<u64, usize>,
}

impl DSpark {
    pub fn load(loading: &Loading<'_>, name: &str, shape: &Block) -> Result<Self, Error> {
        let hidden = loading.config.hidden;
        let [embedding, head] = &shape.markov_names;
        Ok(Self {
            shape: shape.clone(),
            projection: loading.projection(
                &format!("{name}.main_proj"),
                Cut::whole(hidden),
                Cut::whole(shape.taps.len() * hidden),
            )?,
            norm: loading.rows(&format!("{name}.main_norm.weight"), &[hidden])?,
            markov: Vocabulary::of_width(loading, embedding, Some(head), shape.markov_rank)?,
            round: None,
        })
    }

    /// Takes the means of the decoder's streams for some `rows` of a step.
    pub fn follow(
        &self,
        model: &Decoder,
        stack: &Stack,
        windows: &mut Update<'_>,
        rows: &[Row<'_>],
        tapped: &[f32],
    ) {
        let (ops, epsilon) = (&model.ops, model.config.norm_epsilon);
        let mut x = self.projection.apply(ops, tapped);
        rms_norm(&mut x, &self.norm, epsilon);
        for attention in stack.layers.iter().map(|layer| &layer.attention) {
            let keys = attention.keys(ops, epsilon, rows, &x);
            windows.extend(rows, &keys, attention.window);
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
        assert!(depth < self.shape.tokens, "a round ends with its block");
        if depth == 0 {
            self.round = Some(self.blocks(target, stack, states, batch));
        }
        let Blocks { logits, starts } = self.round.as_ref().expect("a round begins at depth 0");
        let sequences = batch.chunks.iter().map(|chunk| chunk.state.sequence);
        let rows: Vec<_> = sequences.map(|id| starts[&id] + depth).collect();
        let ops = &target.decoder().ops;
        let before = self.markov.embed(ops, &batch.tokens, None);
        self.markov
            .logits_onto(ops, before, ops.select(logits.clone(), &rows))
    }

    pub fn bytes(&self) -> usize {
        self.projection.bytes() + self.markov.bytes()
    }

    fn blocks(
        &self,
        target: &impl Target,
        stack: &Stack,
        states: &States<Window>,
        batch: &Batch,
    ) -> Blocks {
        let model = target.decoder();
        let (mut rows, mut starts, mut own) = (Vec::new(), HashMap::new(), Vec::new());
        for (index, chunk) in batch.chunks.iter().enumerate() {
            starts.insert(chunk.state.sequence, rows.len());
            own.push(states.before(&chunk.state, chunk.start));
            let mut tokens = vec![self.shape.noise_token as Token; self.shape.tokens];
            tokens[0] = batch.tokens[index];
            let row = |(position, token)| model.row(token, index, position);
            rows.extend((chunk.start..).zip(tokens).map(row));
        }
        let windows = |layer: usize| own.iter().map(|state| &state[layer][..]).collect();
        let embeddings = model.embed(&rows);
        let round = Round {
            rows,
            streams: Streams::new(&model.ops, &model.config, &model.shape, &embeddings).values,
            windows: (0..stack.layers.len()).map(windows).collect(),
        };
        let (_, x) = target.run(stack, round);
        Blocks {
            logits: model.vocabulary.own_logits(x),
            starts,
        }
    }
}
