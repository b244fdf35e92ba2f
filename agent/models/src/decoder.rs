//! The decoder with one residual stream. It builds each layer from its specification: grouped,
//! latent or recurrent attention, then a dense feed-forward block or experts.
//!
//! All tokens of a step pass through the linear layers together. Attention treats each token with
//! the blocks of its own sequence. Checked against `tests/golden`, with a tolerance of 1e-4 of the
//! largest logit.

mod mtp;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_formats::model::config::draft::{self, Draft};
use izar_formats::model::config::{self, Config, LayerSpec};
use izar_kernels::experts::Experts;
use izar_kernels::recurrent::{Route, Routes};
use izar_kernels::{Format, Input, Linear, Logits, Mlp, Ops, Plan, Steps};
use rayon::prelude::*;

use super::adapter::{Adapted, Rows};
use super::attention::{Attention, Shared};
use super::group::Group;
use super::images::ImageRows;
use super::layers::{Loading, Vocabulary};
use super::rotary::Rotary;
use super::slots::Slots;
use super::{Batch, CausalLm, Error, LAYERS, experts};

/// With recurrent states, a step of up to this many rows is never aborted. It is short, and keeping the
/// old states would slow down decoding.
const SHORT_ROWS: usize = 8;

#[derive(Debug)]
enum FeedForward {
    Dense(Mlp),
    Experts(Experts),
}

/// An expert that every token uses, with a weight of its own.
#[derive(Debug)]
struct GatedExpert {
    mlp: Mlp,
    gate: Linear,
}

#[derive(Debug)]
struct Layer {
    epsilon: f32,
    group: Group,
    attention_norm: Tensor<1>,
    attention: Attention,
    mlp_norm: Tensor<1>,
    feed_forward: FeedForward,
    gated_expert: Option<GatedExpert>,
}

/// A loaded decoder and the cache of its sequences.
struct Decoder {
    config: Config,
    rotary: Rotary,
    network: Network,
    steps: Steps,
    /// Its place in a split model.
    rank: usize,
    /// Only with recurrent layers.
    slots: Option<Slots>,
}

struct Network {
    ops: Ops,
    epsilon: f32,
    vocabulary: Vocabulary,
    layers: Vec<Layer>,
    norm: Tensor<1>,
    routes: Routes,
    /// Whether a step ends after the last layer, and returns its rows in place of logits.
    returns_hidden: bool,
}

/// Reads the weights, and allocates the cache.
pub fn load(loading: &Loading<'_>, draft: Option<&Draft>) -> Result<Box<dyn CausalLm>, Error> {
    Ok(match draft.map(|draft| (draft, &draft.kind)) {
        None => Box::new(Decoder::load(loading)?),
        Some((draft, draft::Kind::Joined(parts))) => {
            Box::new(mtp::Drafting::load(loading, draft, parts)?)
        }
        Some(_) => unreachable!("other draft layers come with hyper-connections"),
    })
}

impl Decoder {
    fn load(loading: &Loading<'_>) -> Result<Self, Error> {
        let config = loading.config;
        let vocabulary = Vocabulary::load(loading, "model.embed_tokens", "lm_head")?;
        let layer = |(index, spec)| Layer::load(loading, &format!("model.layers.{index}"), spec);
        let layers = config
            .layers
            .par_iter()
            .enumerate()
            .map(layer)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            rotary: Rotary::load(loading)?,
            network: Network {
                ops: loading.ops.clone(),
                epsilon: config.norm_epsilon,
                vocabulary,
                layers,
                norm: loading.vector("model.norm.weight", config.hidden)?,
                routes: Routes::new(&loading.ops),
                returns_hidden: false,
            },
            slots: (loading.slots > 0).then(|| Slots::new(loading.slots)),
            config: config.clone(),
            steps: loading.steps(),
            rank: loading.options.group.rank(),
        })
    }
}

impl Layer {
    fn load(loading: &Loading<'_>, layer: &str, spec: &LayerSpec) -> Result<Self, Error> {
        let name = |part: &str| format!("{layer}.{part}");
        let config = loading.config;
        let mlp = name("mlp");
        Ok(Self {
            epsilon: config.norm_epsilon,
            group: loading.options.group.clone(),
            attention_norm: loading.vector(&name("input_layernorm.weight"), config.hidden)?,
            attention: Attention::load(loading, layer, spec)?,
            mlp_norm: loading.vector(&name("post_attention_layernorm.weight"), config.hidden)?,
            feed_forward: match &spec.feed_forward {
                config::FeedForward::Experts(rule) => {
                    FeedForward::Experts(experts::load(loading, &mlp, rule)?)
                }
                config::FeedForward::Dense(width) => {
                    FeedForward::Dense(loading.dense(&mlp, *width, None)?)
                }
            },
            gated_expert: spec
                .gated_expert
                .map(|width| GatedExpert::load(loading, &mlp, width))
                .transpose()?,
        })
    }

    /// Adds the result of attention to `x`, `[rows, hidden]`.
    fn attend(
        &mut self,
        ops: &Ops,
        x: Tensor<2>,
        step: &mut Shared<'_>,
        adapted: Option<Adapted<'_>>,
    ) -> Tensor<2> {
        let normed = ops.normed(x.clone(), &self.attention_norm, self.epsilon);
        self.group.sum_onto(ops, x, |x| {
            self.attention.forward_onto(ops, normed, x, step, adapted)
        })
    }

    /// Adds the result of the feed-forward block to `x`.
    fn feed_forward(&self, ops: &Ops, x: Tensor<2>, adapted: Option<Adapted<'_>>) -> Tensor<2> {
        let normed = ops.normed(x.clone(), &self.mlp_norm, self.epsilon);
        self.group.sum_onto(ops, x, |x| match &self.feed_forward {
            FeedForward::Dense(mlp) => match adapted {
                Some(adapted) => adapted.mlp_onto(ops, mlp, normed, x),
                None => mlp.forward_onto(ops, normed, x),
            },
            FeedForward::Experts(experts) => {
                let x = match &self.gated_expert {
                    Some(expert) => expert.forward_onto(ops, normed.clone(), x),
                    None => x,
                };
                experts.forward_onto(ops, normed, x)
            }
        })
    }

    fn bytes(&self) -> usize {
        let feed_forward = match &self.feed_forward {
            FeedForward::Dense(mlp) => mlp.bytes(),
            FeedForward::Experts(experts) => experts.bytes(),
        };
        let gated = self.gated_expert.as_ref().map_or(0, GatedExpert::bytes);
        self.attention.bytes() + feed_forward + gated
    }
}

impl GatedExpert {
    fn load(loading: &Loading<'_>, block: &str, width: usize) -> Result<Self, Error> {
        let gate = format!("{block}.shared_expert_gate");
        Ok(Self {
            mlp: loading.dense(&format!("{block}.shared_expert"), width, None)?,
            gate: loading.linear(Format::F32, &[(&gate, 1)], loading.config.hidden, false)?,
        })
    }

    fn forward_onto(&self, ops: &Ops, x: Input, residual: Tensor<2>) -> Tensor<2> {
        // The last projection is linear, so the weight can come before it.
        let inner = self.mlp.gate_up.gated(ops, x.clone(), None);
        let weighted = ops.gate_rows(inner, self.gate.forward(x));
        self.mlp.down.forward_onto(weighted, residual)
    }

    fn bytes(&self) -> usize {
        self.mlp.bytes() + self.gate.bytes()
    }
}

impl Network {
    /// Returns the logits of the `wanted` rows of a step with `rows` tokens, whose embeddings are `x`.
    /// Returns `None` if no row is wanted, or soon after `stop` is set.
    fn compute(
        &mut self,
        mut x: Tensor<2>,
        plan: &Plan,
        (wanted, rows): (&[usize], usize),
        mut adapters: Rows,
        images: &ImageRows<'_>,
        stop: &AtomicBool,
    ) -> Option<Tensor<2>> {
        let (ops, last) = (&self.ops, self.layers.len());
        let mut step = Shared {
            plan,
            routes: &self.routes,
            choice: None,
        };
        for (number, layer) in (1..).zip(&mut self.layers) {
            if stop.load(Relaxed) {
                return None;
            }
            LAYERS.fetch_add(1, Relaxed);
            x = layer.attend(ops, x, &mut step, adapters.at(number - 1));
            // After the last attention, nothing depends on rows whose logits nobody wants.
            if number == last && wanted.len() < rows {
                if wanted.is_empty() {
                    ops.finish(x);
                    return None;
                }
                x = ops.select(x, wanted);
                adapters.select(wanted);
            }
            x = layer.feed_forward(ops, x, adapters.at(number - 1));
            x = images.add_after(number, ops, x);
        }
        Some(match self.returns_hidden {
            true => x,
            false => self.logits(x),
        })
    }

    /// `x` is the result of the last layer.
    fn logits(&self, x: Tensor<2>) -> Tensor<2> {
        let normed = self.ops.normed(x, &self.norm, self.epsilon);
        self.vocabulary.logits(&self.ops, normed)
    }
}

impl Decoder {
    /// Like [`Decoder::step`], and advances the recurrent states unless the step is aborted.
    fn advance(&mut self, slots: &mut Slots, batch: &Batch, stop: &AtomicBool) -> Option<Logits> {
        let (rows, never) = (batch.tokens.len(), AtomicBool::new(false));
        let update = slots.begin(batch, rows > SHORT_ROWS && !self.network.ops.has_card());
        let must_record = batch.wanted().len() == rows && self.steps.would_repeat(rows);
        let mut step = |routes: &[Route], stop| {
            self.network.routes.set(routes, rows);
            self.step(batch, stop)
        };
        if must_record && !update.is_repeatable() {
            // Recording a graph repeats the step, so it must not touch the states.
            step(&[], &never);
        }
        let logits = step(
            &update.routes,
            if update.is_repeatable() { stop } else { &never },
        );
        match logits {
            Some(_) => slots.commit(update),
            None => slots.abort(update),
        }
        logits
    }

    /// Computes a step that has chunks. Returns `None` if it was aborted.
    fn step(&mut self, batch: &Batch, stop: &AtomicBool) -> Option<Logits> {
        let wanted = &batch.wanted()[..];
        let (network, rows) = (&mut self.network, batch.tokens.len());
        let plan = self.rotary.plan(&network.ops, batch);
        let images = ImageRows::of(batch);
        // On a card, launching takes so little time that there is nothing to stop.
        let never = AtomicBool::new(false);
        let stop = if network.ops.has_card() { &never } else { stop };
        // A graph would keep the adapters and images of the step that it has recorded.
        let is_regular = wanted.len() == rows
            && images.is_empty()
            && batch.chunks.iter().all(|chunk| chunk.adapter.is_none());
        let logits = self
            .steps
            .run(&plan, &batch.tokens, is_regular, &mut |plan| {
                let x = network
                    .vocabulary
                    .embed(&network.ops, &batch.tokens, Some(plan));
                let x = images.embed(&network.ops, x);
                let adapters = Rows::of(batch, self.rank);
                network.compute(x, plan, (wanted, rows), adapters, &images, stop)
            });
        match logits {
            Some(logits) => Some(Logits::of(&network.ops, logits, wanted.len())),
            None => (!stop.load(Relaxed)).then(|| Logits::new(Vec::new(), self.config.vocabulary)),
        }
    }
}

impl CausalLm for Decoder {
    fn forward(&mut self, batch: &Batch) -> Logits {
        self.forward_unless(batch, &AtomicBool::new(false))
            .expect("it is never stopped")
    }
    fn forward_unless(&mut self, batch: &Batch, stop: &AtomicBool) -> Option<Logits> {
        let copies = self.slots.as_mut().map(|slots| slots.apply(&batch.states));
        for layer in &mut self.network.layers {
            layer
                .attention
                .prepare(batch, copies.as_deref().unwrap_or_default());
        }
        if batch.chunks.is_empty() {
            return Some(Logits::new(Vec::new(), self.config.vocabulary));
        }
        let Some(mut slots) = self.slots.take() else {
            return self.step(batch, stop);
        };
        let logits = self.advance(&mut slots, batch, stop);
        self.slots = Some(slots);
        logits
    }
    fn weight_bytes(&self) -> usize {
        let Network {
            vocabulary, layers, ..
        } = &self.network;
        vocabulary.bytes() + layers.iter().map(Layer::bytes).sum::<usize>()
    }
}
