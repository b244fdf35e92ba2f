//! Draft layers on a card. Their windows come from host memory in every round, and a round is no graph.

use std::sync::Arc;

use burn::tensor::Tensor;
use izar_kernels::Input;
use izar_kernels::cuda::{Cache, Table};

use super::attention::Output;
use super::plan::Plan;
use super::{OnCard, Pass};
use crate::Batch;
use crate::v4::Decoder;
use crate::v4::mtp::{Layers, Round, Stack, Target};

impl OnCard {
    /// Prepares the draft layers for this card.
    pub fn adopt(&mut self, mut draft: Layers) -> Layers {
        for layer in &mut draft.stack.layers {
            self.draft_outputs.push(Output::take(&mut layer.attention));
        }
        draft
    }

    /// Copies the keys of all windows to the card, one after the other.
    fn upload(&self, windows: &[&[Arc<[f32]>]], width: usize) -> Cache {
        let mut keys = windows.concat().concat();
        // The allocator needs few sizes, and none of them is 0.
        let count = (keys.len() / width).next_power_of_two();
        keys.resize(count * width, 0.0);
        Cache::of(&self.card, self.card.tensor(keys, [count, width]))
    }
}

impl Target for OnCard {
    fn decoder(&self) -> &Decoder {
        &self.model
    }

    fn finish(&self, x: Tensor<2>) -> Input {
        let model = &self.model;
        model
            .ops
            .normed(x, &model.norm.tensor, model.config.norm_epsilon)
    }

    fn run(&self, stack: &Stack, round: Round<'_>) -> (Tensor<2>, Input) {
        let (model, no_batch) = (&self.model, Batch::default());
        let plan = Plan::bare(model, &no_batch);
        let rows: Vec<_> = round.rows.iter().collect();
        let mut inputs = plan.inputs(&rows, 0);
        // A chunk has equally many keys in each layer.
        let blocks = rows.chunk_by(|a, b| a.chunk == b.chunk);
        let sizes: Vec<_> = blocks.map(|block| block.len()).collect();
        inputs.tables = vec![
            consecutive(&sizes, sizes.iter().copied()),
            consecutive(&sizes, round.windows[0].iter().map(|keys| keys.len())),
        ];
        let staged = inputs.stage(&self.card);
        let width = model.shape.streams * model.config.hidden;
        let mut pass = Pass {
            card: &self.card,
            model,
            ones: &self.ones,
            plan: &plan,
            rows,
            streams: model.ops.rows(round.streams, width),
            weights: Plan::first_weights(&staged),
            staged,
            chosen: None,
            candidates: None,
            tapped: Vec::new(),
        };

        let outputs = stack.layers.iter().zip(&self.draft_outputs);
        for ((layer, output), windows) in outputs.zip(&round.windows) {
            let windows = self.upload(windows, layer.attention.shape.width);
            let x = pass.fold(Some(&layer.mixers[0]));
            let x = pass.normed(x, &layer.norms[0]);
            let result = pass.attend_block(&layer.attention, output, x, &windows);
            pass.spread(result);
            pass.feed_forward(layer);
        }
        let x = pass.fold(stack.mixer.as_ref());
        let x = pass.normed(x, &stack.norm);
        (pass.streams, x)
    }
}

/// Gives the `rows` of each chunk its own `keys`, whose slots follow those of the chunk before.
fn consecutive(rows: &[usize], keys: impl Iterator<Item = usize>) -> Table {
    let (mut table, mut start) = (Table::new(1, 0), 0);
    for (&rows, count) in rows.iter().zip(keys) {
        let end = start + count as u32;
        table.push(start..end, vec![(count, 0); rows]);
        start = end;
    }
    table
}
