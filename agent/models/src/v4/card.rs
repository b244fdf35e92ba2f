//! The decoder on a card. The host only plans a step (`plan`), and never waits within it.
//!
//! Windows and the tokens of unfinished groups stay on the card, in `pages`. A step writes only slots of
//! its own tokens, so it can be rehearsed for a graph like that of any other model. [`super`] says why this
//! is a pass of its own.

mod attention;
mod mtp;
mod pages;
mod plan;

use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::Tensor;
use izar_formats::model::config::family::deepseek_v4::V41;
use izar_kernels::cuda::{Card, Keys, Staged};
use izar_kernels::{Input, Logits, Steps};

use super::engram::Table;
use super::mtp::Taps;
use super::streams::Mixer;
use super::vector::Vector;
use super::windows::Update;
use super::{Decoder, Layer, Row, Step, reach};
use crate::images::ImageRows;
use crate::layers::Loading;
use crate::{Batch, CausalLm, LAYERS};
use attention::{Output, Resident};
use pages::Pages;
use plan::Plan;

/// A model whose weights are on a card, with all else that the card keeps for it.
pub struct OnCard {
    card: Card,
    model: Decoder,
    residents: Vec<Resident>,
    /// One for each draft layer.
    draft_outputs: Vec<Output>,
    /// `[streams * hidden]`: the weight of the norm before a mixer.
    ones: Tensor<1>,
    pages: Pages,
    steps: Steps,
    context: usize,
    weight_bytes: usize,
}

/// One run through the layers.
struct Pass<'a> {
    card: &'a Card,
    model: &'a Decoder,
    ones: &'a Tensor<1>,
    plan: &'a Plan<'a>,
    /// The rows that are still computed, and their inputs.
    rows: Vec<&'a Row<'a>>,
    staged: Staged,
    /// `[rows, streams * hidden]`.
    streams: Tensor<2>,
    /// From the last mixer.
    weights: Tensor<2>,
    /// As in a [`Row`].
    chosen: Option<Keys>,
    candidates: Option<Keys>,
    /// What draft layers read of the rows, piece by piece.
    tapped: Vec<Tensor<2>>,
}

impl OnCard {
    pub fn new(loading: &Loading<'_>, card: &Card, mut model: Decoder, checkpoints: usize) -> Self {
        let weight_bytes = model.weight_bytes();
        let pages = Pages::new(loading.config, loading.options.max_batch, checkpoints);
        let resident = |layer| Resident::new(card, &pages, loading.options.cache, layer);
        let width = model.shape.streams * model.config.hidden;
        Self {
            card: card.clone(),
            residents: model.layers.iter_mut().map(resident).collect(),
            draft_outputs: Vec::new(),
            model,
            ones: card.tensor(vec![1.0; width], [width]),
            pages,
            steps: loading.steps(),
            context: loading.context,
            weight_bytes,
        }
    }

    /// Returns the logits of the wanted rows, if there are any.
    fn step(&mut self, batch: &Batch) -> Option<Logits> {
        let model = &self.model;
        // The host's own windows hold only the last tokens, for the n-gram memory.
        let mut step = Step {
            ops: &self.model.ops,
            epsilon: model.config.norm_epsilon,
            rows: model.rows(batch),
            windows: Update::begin(&model.windows, batch),
        };
        let lookup = model
            .memory
            .as_ref()
            .map(|memory| memory.prefetch(&mut step));
        let plan = Plan::new(model, batch, &mut self.pages, self.context);
        let rows: Vec<_> = step.rows.iter().collect();
        let mut inputs = plan.inputs(&rows, usize::MAX);
        let read = |layer| {
            let (table, numbers) = lookup.as_ref()?.read(layer)?;
            inputs.numbers.push(numbers);
            Some((table, inputs.numbers.len() - 1))
        };
        let memories: Vec<_> = (0..model.layers.len()).map(read).collect();

        let images = ImageRows::of(batch);
        let is_regular = images.is_empty() && rows.iter().all(|row| row.is_wanted);
        let mut compute = |staged: &Staged| {
            let x = model.vocabulary.embed_with(&model.ops, |table, kept| {
                table.on_card().embed(&staged.tokens, kept.start)
            });
            let x = images.embed(&model.ops, x);
            let pass = Pass {
                card: &self.card,
                model,
                ones: &self.ones,
                plan: &plan,
                rows: rows.clone(),
                staged: staged.clone(),
                streams: self.card.begin_streams(x, model.shape.streams),
                weights: Plan::first_weights(staged),
                chosen: None,
                candidates: None,
                tapped: Vec::new(),
            };
            pass.run(&self.residents, &memories)
        };
        let logits = self
            .steps
            .on_card()
            .run_with(&inputs, is_regular, &mut compute);
        let wanted = rows.iter().filter(|row| row.is_wanted).count();
        step.windows.commit(&mut self.model.windows);
        Some(Logits::of(&self.model.ops, logits?, wanted))
    }
}

impl CausalLm for OnCard {
    fn forward(&mut self, batch: &Batch) -> Logits {
        self.model.prepare(batch);
        self.pages.apply(&batch.states);
        if !batch.chunks.is_empty()
            && let Some(logits) = self.step(batch)
        {
            return logits;
        }
        Logits::new(Vec::new(), self.model.config.vocabulary)
    }

    fn weight_bytes(&self) -> usize {
        self.weight_bytes
    }
}

impl Pass<'_> {
    /// `memories` has the n-gram table of each layer, and the index of its rows among the inputs.
    fn run(
        mut self,
        residents: &[Resident],
        memories: &[Option<(&Table, usize)>],
    ) -> Option<Tensor<2>> {
        let (model, plan) = (self.model, self.plan);
        let (ops, last_full) = (&model.ops, model.last_full_layer());
        let mut source = None;
        for (index, (layer, resident)) in model.layers.iter().zip(residents).enumerate() {
            LAYERS.fetch_add(1, Relaxed);
            if let Some((table, at)) = memories[index] {
                let memory = table.projection.forward(self.staged.numbers[at].clone());
                let (gate, epsilon) = (table.gate.tensor.clone(), model.config.norm_epsilon);
                self.card.remember(&mut self.streams, memory, gate, epsilon);
            }
            self.tap(index);
            let mut x = self.fold(Some(&layer.mixers[0]));
            if let Some(compressed) = &layer.compressed {
                self.extend(
                    compressed,
                    resident,
                    self.normed(x.clone(), &layer.norms[0]),
                );
                source = Some(compressed);
            }

            // As on a CPU, early rows of a prompt skip the rest, unless that would lose a choice.
            let mut is_needed = true;
            if index == last_full && self.chosen.is_none() && self.candidates.is_none() {
                let reach = reach(&model.config.layers[index..]);
                let is_near = |row: &Row<'_>| row.position >= plan.floor(row, reach);
                is_needed = self.retain(Some(&mut x), reach, is_near);
            }
            let x = self.normed(x, &layer.norms[0]);
            let result = self.attend(&layer.attention, resident, x, source);
            self.spread(result);
            if index + 1 == model.layers.len() {
                is_needed = self.retain(None, 0, |_| false);
            }
            if !is_needed {
                ops.finish(self.streams);
                return None;
            }
            self.feed_forward(layer);
        }
        self.tap(model.layers.len());
        let x = self.fold(model.mixer.as_ref());
        Some(match &model.taps {
            None => model.vocabulary.logits(ops, self.normed(x, &model.norm)),
            Some(Taps::Streams) => Tensor::cat(vec![self.streams, x], 1),
            Some(Taps::Means(_)) => {
                self.tapped.push(x);
                Tensor::cat(self.tapped, 1)
            }
        })
    }

    fn feed_forward(&mut self, layer: &Layer) {
        let x = self.fold(Some(&layer.mixers[1]));
        let x = self.normed(x, &layer.norms[1]);
        let result = layer
            .experts
            .forward_on_card(&self.model.ops, x, &self.staged.tokens);
        self.spread(result);
    }

    /// Keeps the mean of the streams, if draft layers read it after this many layers.
    fn tap(&mut self, layers: usize) {
        let Decoder { taps, shape, .. } = self.model;
        if taps.as_ref().is_some_and(|taps| taps.has_mean(layers)) {
            let (streams, weights) = (self.streams.clone(), self.plan.mean_weights(&self.staged));
            let mean = self.card.fold_streams(streams, weights, shape.streams);
            self.tapped.push(mean);
        }
    }

    /// Returns the input of a block before its norm, `[rows, hidden]`.
    fn fold(&mut self, mixer: Option<&Mixer>) -> Tensor<2> {
        let Decoder {
            ops, config, shape, ..
        } = self.model;
        let old = self.weights.clone();
        if let Some(mixer) = mixer {
            let normed = ops.normed(self.streams.clone(), self.ones, config.norm_epsilon);
            let terms = [&mixer.scales, &mixer.bases].map(|terms| terms.tensor.clone());
            self.weights = self
                .card
                .weigh_streams(mixer.function.forward(normed), terms, shape);
        }
        // In V4.1, a block reads with the weights of the block before it.
        let weights = match *config.family == V41 {
            true => old,
            false => self.weights.clone(),
        };
        self.card
            .fold_streams(self.streams.clone(), weights, shape.streams)
    }

    /// Takes this card's part of a block's result.
    fn spread(&mut self, mut result: Tensor<2>) {
        if let Some(ring) = self.model.group.link().and_then(|link| link.ring()) {
            result = ring.sum(result, None);
        }
        self.card
            .spread_streams(&mut self.streams, self.weights.clone(), result);
    }

    /// Keeps the rows that are wanted or needed, also in `x`, and returns whether there are any. If not,
    /// the last row stays, because only a result shows whether the kernels before it have failed.
    fn retain(
        &mut self,
        x: Option<&mut Tensor<2>>,
        reach: usize,
        is_needed: impl Fn(&Row<'_>) -> bool,
    ) -> bool {
        let is_kept = |at: &usize| self.rows[*at].is_wanted || is_needed(self.rows[*at]);
        let mut kept: Vec<_> = (0..self.rows.len()).filter(is_kept).collect();
        let has_rows = !kept.is_empty();
        if !has_rows {
            kept.push(self.rows.len() - 1);
        }
        if self.rows.iter().any(|row| !row.is_wanted) {
            if kept.len() < self.rows.len() {
                let own = [&mut self.streams, &mut self.weights].into_iter();
                for tensor in own.chain(&mut self.tapped).chain(x) {
                    *tensor = self.card.select(tensor.clone(), &kept);
                }
            }
            self.rows = kept.into_iter().map(|at| self.rows[at]).collect();
            self.staged = self.plan.inputs(&self.rows, reach).stage(self.card);
        }
        has_rows
    }

    fn normed(&self, x: Tensor<2>, norm: &Vector) -> Input {
        let epsilon = self.model.config.norm_epsilon;
        self.model.ops.normed(x, &norm.tensor, epsilon)
    }
}
