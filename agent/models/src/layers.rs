//! The layers of decoders, and how they are read from a checkpoint.

mod blank;
mod input_sizes;
mod part;

use std::ops::Range;

use burn::tensor::Tensor;
use izar_common::chat::Token;
use izar_common::wire::agent::Activations;
use izar_formats::model::config::Config;
use izar_formats::model::weights::Source;
use izar_kernels::sparse::Entries;
use izar_kernels::{Format, Input, Linear, Mlp, Ops, Plan, Row, Steps, dry_run};
use izar_sizing::Storage;

use super::group::{Group, scaled};
use super::{Error, Options, rounding};
use part::Role;

/// The embedding and the output layer, for this process's part of the vocabulary.
#[derive(Debug)]
pub struct Vocabulary {
    embedding: Linear,
    /// `None` if it is the embedding.
    head: Option<Linear>,
    tokens: Cut,
    group: Group,
}

impl Vocabulary {
    pub fn load(loading: &Loading<'_>, embedding: &str, head: &str) -> Result<Self, Error> {
        let Config { tied, hidden, .. } = *loading.config;
        Self::of_width(loading, embedding, (!tied).then_some(head), hidden)
    }

    /// Reads tables with `width` numbers for each token.
    pub fn of_width(
        loading: &Loading<'_>,
        embedding: &str,
        head: Option<&str>,
        width: usize,
    ) -> Result<Self, Error> {
        let (config, group) = (loading.config, loading.options.group.clone());
        let tokens = Cut {
            kept: group.channels(config.vocabulary)?,
            of: config.vocabulary,
        };
        let table = |name: &str| loading.table(name, &tokens, width);
        Ok(Self {
            embedding: table(embedding)?,
            head: head.map(table).transpose()?,
            tokens,
            group,
        })
    }

    /// Returns `[tokens, hidden]`. Within a step, pass its `plan`. A card adds rows until they fill a bucket.
    pub fn embed(&self, ops: &Ops, tokens: &[Token], plan: Option<&Plan>) -> Tensor<2> {
        self.embed_with(ops, |table, kept| {
            table.embed_tokens(ops, tokens, plan, kept)
        })
    }

    /// Sums what each process finds in its part of the table, which has the rows of these tokens.
    pub fn embed_with(
        &self,
        ops: &Ops,
        look_up: impl FnOnce(&Linear, &Range<usize>) -> Tensor<2>,
    ) -> Tensor<2> {
        self.group
            .sum(ops, look_up(&self.embedding, &self.tokens.kept))
    }

    /// `x` is `[rows, hidden]`, after the last norm. Returns `[rows, vocabulary]`; see [`Group::gather`].
    pub fn logits(&self, ops: &Ops, x: Input) -> Tensor<2> {
        self.gather(ops, self.own_logits(x))
    }

    /// Like [`Vocabulary::logits`], for this process's tokens alone.
    pub fn own_logits(&self, x: Input) -> Tensor<2> {
        self.output().forward(x)
    }

    /// Like [`Vocabulary::logits`], added to the [`Vocabulary::own_logits`] of another vocabulary.
    pub fn logits_onto(&self, ops: &Ops, x: Tensor<2>, own: Tensor<2>) -> Tensor<2> {
        self.gather(ops, self.output().forward_onto(x, own))
    }

    pub fn bytes(&self) -> usize {
        self.embedding.bytes() + self.head.as_ref().map_or(0, Linear::bytes)
    }

    fn output(&self) -> &Linear {
        self.head.as_ref().unwrap_or(&self.embedding)
    }

    fn gather(&self, ops: &Ops, own: Tensor<2>) -> Tensor<2> {
        let Cut { kept, of } = &self.tokens;
        if self.tokens.is_whole() {
            return own;
        }
        self.group.gather(ops, own, kept.clone(), *of)
    }
}

/// The part of an axis of weights that this process keeps.
#[derive(Debug, Clone)]
pub struct Cut {
    pub kept: Range<usize>,
    pub of: usize,
}

impl Cut {
    pub fn whole(of: usize) -> Self {
        Self { kept: 0..of, of }
    }

    /// The channels of some of `count` heads, each of which is `width` wide.
    pub fn heads(kept: &Range<usize>, count: usize, width: usize) -> Self {
        Self {
            kept: scaled(kept, width),
            of: count * width,
        }
    }

    fn is_whole(&self) -> bool {
        self.kept.len() == self.of
    }
}

/// The context for reading layers.
pub struct Loading<'a> {
    pub config: &'a Config,
    pub source: &'a Source,
    pub options: &'a Options,
    pub storage: Storage,
    pub ops: Ops,
    /// The number of blocks in the cache.
    pub blocks: usize,
    /// The number of recurrent states.
    pub slots: usize,
    /// The most tokens of a sequence.
    pub context: usize,
}

impl Loading<'_> {
    /// Reads a tensor as f32 numbers.
    pub fn rows(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        if dry_run::is_on() {
            return Ok(vec![0.0; shape.iter().product()]);
        }
        Ok(self.source.rows(self.config, name, shape)?)
    }
    pub fn vector(&self, name: &str, width: usize) -> Result<Tensor<1>, Error> {
        Ok(self.ops.tensor(self.rows(name, &[width])?, [width]))
    }

    /// Warns if `format` loses much of the matrix `name`, whose `weights` are `[outputs, inputs]`.
    pub(crate) fn check_rounding(
        &self,
        name: &str,
        format: Format,
        weights: &[f32],
        inputs: usize,
    ) {
        let sizes = || self.input_sizes(name, inputs);
        rounding::check(&self.ops, name, format, weights, inputs, sizes);
    }

    /// What runs the model's steps.
    pub fn steps(&self) -> Steps {
        let context = self.options.graphs.then_some(self.context);
        Steps::new(&self.ops, context, self.options.group.link())
    }

    /// Allocates a cache with an entry of `width` numbers for every `ratio` tokens.
    pub fn entries(&self, ratio: usize, width: usize) -> Entries {
        Entries::new(&self.ops, self.options.cache, self.blocks, ratio, width)
    }

    /// Creates a linear layer from weights `[outputs, inputs]`.
    pub fn linear_of(&self, format: Format, rows: &[f32], outputs: usize, inputs: usize) -> Linear {
        self.ops.linear(
            format,
            outputs,
            inputs,
            |output| Row::F32(&rows[output * inputs..][..inputs]),
            None,
            1 + usize::from(self.options.activations == Activations::Int16),
        )
    }

    /// Reads several projections of the same input as one layer. Their outputs follow each other.
    pub fn linear(
        &self,
        format: Format,
        projections: &[(&str, usize)],
        inputs: usize,
        biased: bool,
    ) -> Result<Linear, Error> {
        let whole: Vec<_> = projections
            .iter()
            .map(|(name, outputs)| (*name, Cut::whole(*outputs)))
            .collect();
        self.cut(format, &whole, &Cut::whole(inputs), biased)
    }

    /// Reads one projection without a bias, in the deployment's format.
    pub fn projection(&self, name: &str, outputs: Cut, inputs: Cut) -> Result<Linear, Error> {
        self.cut(self.options.format, &[(name, outputs)], &inputs, false)
    }

    /// Like [`Loading::linear`], for a part of the outputs or inputs.
    pub fn cut(
        &self,
        format: Format,
        projections: &[(&str, Cut)],
        inputs: &Cut,
        biased: bool,
    ) -> Result<Linear, Error> {
        let role = match format == self.options.format {
            true => Role::Projection,
            false => Role::Fixed(format),
        };
        self.layer(role, projections, inputs, biased)
    }

    /// Reads a table with a row for each token: the embedding or the output layer.
    fn table(&self, name: &str, tokens: &Cut, width: usize) -> Result<Linear, Error> {
        let inputs = Cut::whole(width);
        self.layer(Role::Table, &[(name, tokens.clone())], &inputs, false)
    }

    /// Reads this process's part of a feed-forward block that every token uses.
    pub fn dense(&self, name: &str, intermediate: usize, limit: Option<f32>) -> Result<Mlp, Error> {
        let role = limit.map_or(Role::Projection, |_| Role::Limited);
        self.block(
            role,
            name,
            Cut {
                kept: self.options.group.channels(intermediate)?,
                of: intermediate,
            },
            limit,
        )
    }

    /// Reads the feed-forward block of a routed expert.
    pub fn mlp(&self, name: &str, inner: Cut, limit: Option<f32>) -> Result<Mlp, Error> {
        self.block(Role::Routed, name, inner, limit)
    }

    fn block(&self, role: Role, name: &str, inner: Cut, limit: Option<f32>) -> Result<Mlp, Error> {
        let hidden = Cut::whole(self.config.hidden);
        let [gate, up, down] = self
            .config
            .family
            .layout
            .mlp_names
            .map(|part| format!("{name}.{part}"));
        Ok(Mlp {
            gate_up: self.layer(
                role,
                &[(&gate, inner.clone()), (&up, inner.clone())],
                &hidden,
                false,
            )?,
            down: self.layer(role, &[(&down, hidden)], &inner, false)?,
            limit,
        })
    }
}
