//! The checks themselves, which only a build for cards has.

mod attention;
pub(super) mod encoder;
mod recurrent;
pub(super) mod survey;
mod windowed;

use std::mem::discriminant;

use burn::tensor::Tensor;
use izar_common::wire::agent::Device;
use izar_formats::model::config::{self, LayerSpec};

use super::Shapes;
use crate::cpu::isa::Isa;
use crate::cuda::check::{attempt, compare, seeded};
use crate::cuda::{self, Card};
use crate::dry_run::excuse;
use crate::experts::{Experts, Router};
use crate::startup;
use crate::{Draw, Edit, Format, Heads, Linear, Mlp, Ops, Path, Row, values};

/// The tolerance of sums in f32, relative to the largest result.
const ROUNDING: f32 = 2e-4;

/// The card and the CPU side by side.
struct Check<'a> {
    shapes: &'a Shapes,
    layer: &'a LayerSpec,
    ops: &'a Ops,
    card: &'a Card,
    cpu: Ops,
}

/// The error says which number is wrong.
type Verdict = Result<(), String>;

type Run = fn(&Check<'_>) -> Verdict;

impl Shapes {
    /// Runs one check for each item. `ops` has a card.
    pub(super) fn check<'a>(
        &'a self,
        device: Device,
        ops: &'a Ops,
    ) -> impl Iterator<Item = Result<(), cuda::Error>> {
        self.plan().into_iter().map(move |(what, layer, run)| {
            let ops = &ops.without_tensor_cores();
            let check = Check {
                shapes: self,
                layer,
                ops,
                card: ops.card().expect("only cards are checked"),
                cpu: Ops::cpu(Path::Kernels(Isa::best())),
            };
            let _step = startup::step(device, &format!("checking {what}"));
            let verdict = attempt(|| excuse(run(&check)).map(|()| check.card.release_memory()));
            cuda::save_kernels();
            let what = what.to_owned();
            verdict
                .flatten()
                .map_err(|why| cuda::Error::Wrong { device, what, why })
        })
    }

    /// One check for each distinct shape of a block, with its name and a layer that has that shape.
    fn plan(&self) -> Vec<(&'static str, &LayerSpec, Run)> {
        let mut checks: Vec<(_, _, Run)> = Vec::new();
        for layer in self.distinct(|layer| Some(discriminant(&layer.attention))) {
            checks.push(("a layer", layer, |check| check.layer()));
        }
        let attention = |layer: &LayerSpec| {
            let sizes = [
                layer.heads,
                layer.head_dim(),
                layer.rotary_dim(),
                layer.entry_width(),
            ];
            Some((discriminant(&layer.attention), sizes, layer.qk_norm))
        };
        for layer in self.distinct(attention) {
            let what = match layer.attention {
                config::Attention::Grouped { .. } => "grouped attention",
                config::Attention::Latent(_) => "latent attention",
                config::Attention::Windowed(_) => "windowed attention",
                config::Attention::Recurrent(_) => "recurrent attention",
            };
            checks.push((what, layer, |check| check.attention()));
        }
        for layer in self.distinct(|layer| layer.output_gate.then_some(())) {
            checks.push(("the gates", layer, |check| check.gates()));
        }
        for layer in self.distinct(|layer| Some((layer.indexer?, ratio(layer)))) {
            checks.push(("the indexer", layer, |check| check.sparse()));
        }
        for layer in self.distinct(|layer| layer.windowed()?.candidates) {
            checks.push(("the candidates", layer, |check| check.candidates()));
        }
        for layer in self.distinct(|layer| Some(ratio(layer)).filter(|ratio| *ratio > 1)) {
            checks.push(("the compressor", layer, |check| check.compressor()));
        }
        if self.streams.is_some() {
            checks.push(("the streams", &self.layers[0], |check| check.streams()));
        }
        for layer in self.distinct(|layer| layer.experts().copied()) {
            checks.push(("the experts", layer, |check| check.experts()));
        }
        checks.push(("sampling", &self.layers[0], |check| check.sampling()));
        checks
    }

    /// The first layer with each `key`, among those that have one.
    fn distinct<K: PartialEq>(&self, key: impl Fn(&LayerSpec) -> Option<K>) -> Vec<&LayerSpec> {
        let mut found: Vec<&LayerSpec> = Vec::new();
        for layer in self.layers.iter().filter(|layer| key(layer).is_some()) {
            if found.iter().all(|other| key(other) != key(layer)) {
                found.push(layer);
            }
        }
        found
    }
}

impl Check<'_> {
    /// Runs one computation on both sides.
    fn both(&self, tolerance: f32, run: impl Fn(&Ops) -> Vec<f32>) -> Verdict {
        compare(&run(self.ops), &run(&self.cpu), tolerance)
    }

    /// A first product, so that a broken card is refused early, and the operations that move rows.
    fn layer(&self) -> Verdict {
        let Shapes { hidden, format, .. } = *self.shapes;
        let run = |ops: &Ops| {
            let last = ops.select(tensor(ops, [3, hidden], 1), &[2]);
            let zeros = match ops.card() {
                Some(card) => card.zeros([1, 64]),
                None => Tensor::zeros([1, 64], ops.device()),
            };
            values(linear(ops, format, [64, hidden], 2).forward_onto(last, zeros))
        };
        // The CPU's kernels would round the input for integer weights.
        compare(&run(self.ops), &run(&Ops::cpu(Path::Reference)), ROUNDING)?;
        // Adapters and weights in act-order apply a norm with a kernel of its own.
        self.both(ROUNDING, |ops| {
            let parts = [crate::LowRank::new(
                2..8,
                &seeded(3 * hidden, 4),
                &seeded(18, 5),
            )];
            let x = ops.normed(tensor(ops, [2, hidden], 6), &tensor(ops, [hidden], 8), 1e-6);
            values(ops.swiglu(ops.add_low_rank(x, tensor(ops, [2, 8], 7), &[(1..2, &parts)])))
        })?;
        if !matches!(
            self.layer.attention,
            config::Attention::Latent(_) | config::Attention::Windowed(_)
        ) {
            return Ok(());
        }
        self.both(ROUNDING, |ops| {
            let heads = (0..3).map(|seed| linear(ops, Format::F32, [8, 8], seed));
            values(Heads::new(heads.collect()).forward(tensor(ops, [1, 3, 8], 4), 8))
        })
    }

    /// Routing by the model's own rule, to small experts.
    fn experts(&self) -> Verdict {
        const WIDTH: usize = 8;
        let rule = self.layer.experts().expect("the layer has experts");
        let bias = rule
            .bias_name()
            .filter(|_| !rule.is_hashed)
            .map(|_| seeded(rule.count, 1));
        let fixed: Vec<u32> = (0..2 * rule.per_token)
            .map(|at| (at % rule.count) as u32)
            .collect();
        let run = |ops: &Ops| {
            let expert = |index: usize| Mlp {
                gate_up: linear(ops, Format::F32, [2 * WIDTH, WIDTH], 2 * index as u32),
                down: linear(ops, Format::F32, [WIDTH, WIDTH], 2 * index as u32 + 1),
                limit: None,
            };
            let router = Router {
                rule: *rule,
                gate: linear(ops, Format::F32, [rule.count, WIDTH], u32::MAX),
                bias: bias.clone(),
                table: rule.is_hashed.then(|| fixed.clone()),
            };
            let experts = (0..rule.count).map(expert).map(Ok);
            let layer = Experts::new(ops, router, 0, experts, None, |why| why.to_string())
                .expect("the experts are small and alike");
            // An expert gets one row, a few, or many.
            let step = |each: usize| {
                let rows = (each * rule.count / rule.per_token).clamp(1, self.shapes.rows);
                let tokens: Vec<_> = (0..rows as u32).map(|row| row % 2).collect();
                layer.forward(ops, seeded(rows * WIDTH, 5), &tokens)
            };
            [0, 2, 5].map(step)
        };
        for (got, expected) in run(self.ops).iter().zip(run(&self.cpu)) {
            // Among many rows, two experts can be so close that rounding decides between them.
            let ties = got.len() / WIDTH / 16;
            let rows = got.chunks(WIDTH).zip(expected.chunks(WIDTH));
            let mut wrong =
                rows.filter_map(|(got, expected)| compare(got, expected, ROUNDING).err());
            wrong.nth(ties).map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Draws with known answers. Three tokens have the probabilities 0.2, 0.3 and 0.5.
    fn sampling(&self) -> Verdict {
        let vocabulary = self.shapes.vocabulary;
        let tokens @ [low, middle, high] = [0, vocabulary / 2, vocabulary - 1];
        let mut logits = seeded(vocabulary, 1);
        for (token, probability) in tokens.into_iter().zip([0.2_f32, 0.3, 0.5]) {
            logits[token] = 30.0 + probability.ln();
        }
        let at = |at| Draw {
            temperature: 1.0,
            top_p: 1.0,
            at,
            ..Draw::default()
        };
        let penalty = Edit {
            token: high as u32,
            bias: 0.0,
            repetition: 2.0,
            penalty: 1.0,
        };
        let (draws, expected): (Vec<_>, Vec<_>) = [
            (Draw::default(), high),
            (
                Draw {
                    edits: vec![penalty],
                    ..Draw::default()
                },
                middle,
            ),
            (
                Draw {
                    mask: Some(vec![1]),
                    ..Draw::default()
                },
                low,
            ),
            (at(0.19), low),
            (at(0.21), middle),
            (
                Draw {
                    top_k: 2,
                    ..at(0.1)
                },
                middle,
            ),
            (
                Draw {
                    top_p: 0.4,
                    ..at(0.1)
                },
                high,
            ),
            (
                Draw {
                    min_p: 0.5,
                    ..at(0.1)
                },
                middle,
            ),
        ]
        .into_iter()
        .map(|(draw, token)| (draw, token as f32))
        .unzip();
        let drawn = self
            .card
            .draw(self.card.tensor(logits, [1, vocabulary]), &draws);
        let drawn: Vec<_> = drawn
            .iter()
            .map(|token| token.map_or(f32::NAN, |token| token as f32))
            .collect();
        compare(&drawn, &expected, 0.0)
    }
}

/// The tokens for each entry of a layer's cache.
fn ratio(layer: &LayerSpec) -> usize {
    layer
        .windowed()
        .map_or(1, |sizes| sizes.compression.ratio.max(1))
}

/// A tensor of seeded numbers.
fn tensor<const D: usize>(ops: &Ops, shape: [usize; D], seed: u32) -> Tensor<D> {
    ops.tensor(seeded(shape.iter().product(), seed), shape)
}

/// A layer with seeded weights.
fn linear(ops: &Ops, format: Format, [outputs, inputs]: [usize; 2], seed: u32) -> Linear {
    let weights = seeded(outputs * inputs, seed);
    let row = |output: usize| Row::F32(&weights[output * inputs..][..inputs]);
    ops.linear(format, outputs, inputs, row, None, 1)
}
