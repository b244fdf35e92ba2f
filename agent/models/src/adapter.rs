//! Adapters while they are served: each sequence of a batch can have its own.
//!
//! An adapter adds to the rows of its own sequences, after the shared product. So a sequence's result is
//! the same to the last bit in any batch, and sequences without an adapter are not affected at all.

mod loading;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use burn::tensor::Tensor;
use izar_common::blob;
use izar_common::id::Hash;
use izar_formats::adapter::Adapter;
use izar_formats::model::config::Config;
use izar_formats::model::weights::Source;
use izar_kernels::{Input, Linear, LowRank, Mlp, Ops};

use super::{Batch, Error};
pub use loading::Loading;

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
pub struct Lora(Arc<Mutex<Shares>>);

/// Identifies a [`Lora`] without keeping it in memory.
pub struct WeakLora(Weak<Mutex<Shares>>);

/// By the ranks of a split model's members.
type Shares = BTreeMap<usize, Arc<Share>>;

/// What one member computes of an adapter: the matrices of each product, in the order of a step.
#[derive(Debug, Default)]
pub struct Share(Vec<Vec<LowRank>>);

/// The adapter of each row in a step. Empty if no row has one.
#[derive(Debug, Default)]
pub struct Rows(Vec<Option<Arc<Share>>>);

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

    /// Its index among the products of all layers.
    fn product(self, layer: usize) -> usize {
        layer * Self::ALL.len() + self as usize
    }
}

impl Base {
    pub fn of(source: &Source) -> Result<Self, Error> {
        let config = source.config()?;
        if !config.takes_adapters() {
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
        let pairs = adapter.pairs.iter();
        let shapes = pairs.map(|(name, pair)| (&name[..], [pair.outputs(), pair.inputs()]));
        self.check_shapes(adapter.base, shapes.collect())
    }

    /// `shapes` has the outputs and inputs of each adapted layer.
    fn check_shapes(
        &self,
        trained_for: Option<Hash>,
        mut shapes: BTreeMap<&str, [usize; 2]>,
    ) -> Result<(), String> {
        let other = |reason: &str| {
            Err(format!(
                "the adapter was trained for another base model: {reason}"
            ))
        };
        if trained_for.is_some_and(|base| base != self.fingerprint) {
            return other("the weights differ");
        }
        for (inputs, parts) in self.sites() {
            for (name, outputs) in parts {
                let found = shapes.remove(&name[..]);
                if let Some(found) = found.filter(|found| *found != [outputs, inputs]) {
                    return other(&format!(
                        "`{name}` has the shape {found:?} there, and {:?} here",
                        [outputs, inputs]
                    ));
                }
            }
        }
        match shapes.keys().next() {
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
    /// For a model that is not split. See [`Loading`] for others.
    pub fn new(base: &Base, adapter: &Adapter) -> Result<Self, String> {
        let file = adapter.to_bytes();
        let lora = Loading::new(base, 1, &file, file.len())?.push(&file)?;
        Ok(lora.expect("the file is whole"))
    }

    /// An adapter with the shares of these ranks.
    pub fn of(shares: impl IntoIterator<Item = (usize, Share)>) -> Self {
        let shares = shares
            .into_iter()
            .map(|(rank, share)| (rank, Arc::new(share)));
        Self(Arc::new(Mutex::new(shares.collect())))
    }

    /// Removes a share, to move it to the process that computes it.
    pub fn take_share(&self, rank: usize) -> Arc<Share> {
        self.shares().remove(&rank).expect("a share moves once")
    }

    /// Whether anything else holds it, such as a sequence or a step.
    pub fn has_clones(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub fn downgrade(&self) -> WeakLora {
        WeakLora(Arc::downgrade(&self.0))
    }

    fn shares(&self) -> MutexGuard<'_, Shares> {
        self.0.lock().expect("a panic ends the worker")
    }
}

impl WeakLora {
    pub fn is(&self, lora: &Lora) -> bool {
        self.0.as_ptr() == Arc::as_ptr(&lora.0)
    }

    pub fn is_dropped(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl Share {
    pub fn add(&mut self, product: usize, matrices: LowRank) {
        self.0.resize_with(self.0.len().max(product + 1), Vec::new);
        self.0[product].push(matrices);
    }

    /// All that was added.
    pub fn matrices(&self) -> impl Iterator<Item = (usize, &LowRank)> {
        let products = self.0.iter().enumerate();
        products.flat_map(|(product, parts)| parts.iter().map(move |part| (product, part)))
    }
}

impl PartialEq for Lora {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Lora {}

impl Rows {
    /// For the member with this rank.
    pub fn of(batch: &Batch, rank: usize) -> Self {
        if batch.chunks.iter().all(|chunk| chunk.adapter.is_none()) {
            return Self::default();
        }
        let mut rows = Vec::new();
        for chunk in &batch.chunks {
            let share = chunk
                .adapter
                .as_ref()
                .map(|lora| lora.shares()[&rank].clone());
            rows.extend(std::iter::repeat_n(share, chunk.tokens));
        }
        Self(rows)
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
        let address = |row: &Option<Arc<Share>>| row.as_ref().map(Arc::as_ptr);
        for run in self.rows.0.chunk_by(|a, b| address(a) == address(b)) {
            end += run.len();
            if let Some(share) = &run[0]
                && let Some(parts) = share.0.get(site.product(self.layer))
            {
                runs.push((end - run.len()..end, &parts[..]));
            }
        }
        ops.add_low_rank(x, shared, &runs)
    }
}
