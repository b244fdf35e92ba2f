//! Adapters while they are served: each sequence of a batch can have its own.
//!
//! An adapter adds to the rows of its own sequences, after the shared product. So a sequence's result is
//! the same to the last bit in any batch, and sequences without an adapter are not affected at all.

use std::sync::Arc;

use burn::tensor::Tensor;
use half::f16;
use izar_common::blob;
use izar_common::id::Hash;
use izar_formats::adapter::Adapter;
use izar_formats::model::config::{Attention, Config};
use izar_formats::model::weights::Source;
use izar_kernels::{Input, Linear, LowRank, Mlp, Ops};

use super::{Batch, Error};

/// A product in a layer of the decoder.
#[derive(Debug, Clone, Copy)]
pub enum Site {
    Qkv,
    Output,
    GateUp,
    Down,
}

/// A model that can have adapters.
#[derive(Debug, Clone)]
pub struct Base {
    pub config: Config,
    /// The hash of the last norm's weights. Further training changes them, but quantization does not.
    pub fingerprint: Hash,
}

/// An adapter, ready to be served. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Lora(Arc<Vec<[Vec<LowRank>; 4]>>);

/// The adapter of each row in a step. Empty if no row has one.
#[derive(Debug, Default)]
pub struct Rows(Vec<Option<Lora>>);

/// The adapters of a step at one layer.
#[derive(Clone, Copy)]
pub struct Adapted<'a> {
    rows: &'a Rows,
    layer: usize,
}

impl Site {
    pub const ALL: [Self; 4] = [Self::Qkv, Self::Output, Self::GateUp, Self::Down];

    /// Returns the number of inputs, and the name and the number of outputs of each of its layers.
    pub fn shape(self, config: &Config, layer: usize) -> (usize, Vec<(String, usize)>) {
        let spec = &config.layers[layer];
        let hidden = config.hidden;
        let inner = spec.intermediate();
        let [heads, kv] = [spec.heads, spec.kv_heads()].map(|count| count * spec.head_dim());
        let (inputs, block, parts): (_, _, &[_]) = match self {
            Self::Qkv => (hidden, "self_attn", &[("q", heads), ("k", kv), ("v", kv)]),
            Self::Output => (heads, "self_attn", &[("o", hidden)]),
            Self::GateUp => (hidden, "mlp", &[("gate", inner), ("up", inner)]),
            Self::Down => (inner, "mlp", &[("down", hidden)]),
        };
        let named = |(part, outputs): &(&str, usize)| {
            (
                format!("model.layers.{layer}.{block}.{part}_proj"),
                *outputs,
            )
        };
        (inputs, parts.iter().map(named).collect())
    }
}

impl Base {
    pub fn of(source: &Source) -> Result<Self, Error> {
        let config = source.config()?;
        let first = &config.layers[0];
        let is_dense =
            matches!(first.attention, Attention::Grouped { .. }) && first.experts().is_none();
        if !is_dense || config.layers.iter().any(|layer| layer != first) {
            return Err(Error::Options(format!(
                "adapters work with dense Llama and Qwen models, such as DeepSeek-R1's distillations, but not with {}",
                config.family.name()
            )));
        }
        let norm = source.rows(&config, "model.norm.weight", &[config.hidden])?;
        let bytes: Vec<u8> = norm.iter().flat_map(|x| x.to_le_bytes()).collect();
        let fingerprint = blob::hash(&bytes);
        Ok(Self {
            config,
            fingerprint,
        })
    }

    /// Checks that an adapter was made for this model.
    pub fn check(&self, adapter: &Adapter) -> Result<(), String> {
        let other = |reason: &str| {
            Err(format!(
                "the adapter was trained for another base model: {reason}"
            ))
        };
        if adapter.base.is_some_and(|base| base != self.fingerprint) {
            return other("the weights differ");
        }
        let mut unknown: std::collections::BTreeSet<_> = adapter.pairs.keys().collect();
        for (inputs, parts) in self.sites() {
            for (name, outputs) in parts {
                unknown.remove(&name);
                let found = adapter
                    .pairs
                    .get(&name)
                    .map(|pair| [pair.outputs(), pair.inputs()]);
                if let Some(found) = found.filter(|found| *found != [outputs, inputs]) {
                    return other(&format!(
                        "`{name}` has the shape {found:?} there, and {:?} here",
                        [outputs, inputs]
                    ));
                }
            }
        }
        match unknown.first() {
            Some(name) => other(&format!(
                "this one has no layer `{name:.200}` that can be adapted"
            )),
            None => Ok(()),
        }
    }

    /// The [`Site::shape`] of every site, layer by layer.
    pub fn sites(&self) -> impl Iterator<Item = (usize, Vec<(String, usize)>)> {
        (0..self.config.layers.len())
            .flat_map(|layer| Site::ALL.map(|site| site.shape(&self.config, layer)))
    }
}

impl Lora {
    pub fn new(base: &Base, adapter: &Adapter) -> Result<Self, String> {
        base.check(adapter)?;
        if adapter.numbers().any(|x| x.abs() > f16::MAX.to_f32()) {
            return Err(
                "the adapter has weights beyond 65504, so its training has diverged".to_owned(),
            );
        }
        let parts = |layer, site: Site| {
            let (mut parts, mut end) = (Vec::new(), 0);
            for (name, outputs) in site.shape(&base.config, layer).1 {
                end += outputs;
                let pair = adapter.pairs.get(&name);
                parts.extend(pair.map(|pair| LowRank::new(end - outputs..end, &pair.a, &pair.b)));
            }
            parts
        };
        let layers =
            (0..base.config.layers.len()).map(|layer| Site::ALL.map(|site| parts(layer, site)));
        Ok(Self(Arc::new(layers.collect())))
    }
}

impl PartialEq for Lora {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Lora {}

impl Rows {
    pub fn of(batch: &Batch) -> Self {
        if batch.chunks.iter().all(|chunk| chunk.adapter.is_none()) {
            return Self::default();
        }
        let chunks = batch.chunks.iter();
        Self(
            chunks
                .flat_map(|chunk| std::iter::repeat_n(chunk.adapter.clone(), chunk.tokens))
                .collect(),
        )
    }

    /// Keeps only these rows.
    pub fn select(&mut self, rows: &[usize]) {
        self.0 = rows
            .iter()
            .filter_map(|row| self.0.get(*row).cloned())
            .collect();
    }

    /// `None` if the step has no adapters.
    pub fn at(&self, layer: usize) -> Option<Adapted<'_>> {
        (!self.0.is_empty()).then_some(Adapted { rows: self, layer })
    }
}

impl Adapted<'_> {
    /// Like [`Mlp::forward_onto`]. Models that can have adapters have no `limit`.
    pub fn mlp_onto(self, ops: &Ops, mlp: &Mlp, x: Input, residual: Tensor<2>) -> Tensor<2> {
        let inner = ops.swiglu(self.forward(ops, Site::GateUp, &mlp.gate_up, x, None));
        self.forward(ops, Site::Down, &mlp.down, inner.into(), Some(residual))
    }

    /// Like [`Linear::forward`], or [`Linear::forward_onto`] if there is a `residual`.
    pub fn forward(
        self,
        ops: &Ops,
        site: Site,
        linear: &Linear,
        x: Input,
        residual: Option<Tensor<2>>,
    ) -> Tensor<2> {
        let shared = match residual {
            Some(residual) => linear.forward_onto(x.clone().into_tensor(), residual),
            None => linear.forward(x.clone()),
        };
        let mut runs = Vec::new();
        let mut end = 0;
        for run in self.rows.0.chunk_by(|a, b| a == b) {
            end += run.len();
            if let Some(lora) = &run[0] {
                runs.push((end - run.len()..end, &lora.0[self.layer][site as usize][..]));
            }
        }
        ops.add_low_rank(x, shared, &runs)
    }
}
