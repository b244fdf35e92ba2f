//! Serves LoRA adapters: each sequence of a batch can have its own.
//!
//! An adapter adds to the rows of its own sequences, after the base model's matmul. So a sequence's result is the same
//! to the last bit in any batch, and sequences without an adapter are not affected at all.

mod loader;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use burn::tensor::Tensor;
use izar_common::blob;
use izar_common::id::Hash;
use izar_formats::adapter::LoraAdapter;
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::weights::WeightSource;
use izar_kernels::{DeviceOps, GatedMlp, Linear, LinearInput, LoraWeights};

use super::{Error, ForwardBatch};
pub use loader::LoraLoader;

/// A matmul of a decoder layer that LoRA can adapt.
#[derive(Debug, Clone, Copy)]
pub enum LoraTarget {
    Qkv,
    Output,
    GateUp,
    Down,
}

/// The shape of the matmul of a [`LoraTarget`].
pub struct LoraTargetShape {
    pub inputs: usize,
    /// The projections that the matmul fuses, in the order of their outputs.
    pub projections: Vec<FusedMatmulPart>,
}

/// One of the projections that a matmul fuses.
pub struct FusedMatmulPart {
    /// The name of its tensors, without `.weight` or `.bias`.
    pub name: String,
    pub outputs: usize,
}

/// A model that can have adapters.
#[derive(Debug, Clone)]
pub struct LoraBaseModel {
    pub config: DecoderConfig,
    /// The hash of the last norm's weights. Further training changes them, but quantization does not.
    pub fingerprint: Hash,
}

/// An adapter, ready to be served. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LoadedLora(Arc<Mutex<LoraShardsByRank>>);

/// Identifies a [`LoadedLora`] without keeping it in memory.
pub struct WeakLoadedLora(Weak<Mutex<LoraShardsByRank>>);

/// An adapter's shards, by tensor-parallel rank.
type LoraShardsByRank = BTreeMap<usize, Arc<LoraShard>>;

/// One rank's shard of an adapter: the LoRA matrices of each matmul, in the order of the forward pass.
#[derive(Debug, Default)]
pub struct LoraShard(Vec<Vec<LoraWeights>>);

/// The adapter of each row in a step. Empty if no row has one.
#[derive(Debug, Default)]
pub struct RowAdapters(Vec<Option<Arc<LoraShard>>>);

/// The adapters of a step at one layer.
#[derive(Clone, Copy)]
pub struct LayerAdapters<'a> {
    row_adapters: &'a RowAdapters,
    layer: usize,
}

impl LoraTarget {
    pub const ALL: [Self; 4] = [Self::Qkv, Self::Output, Self::GateUp, Self::Down];

    /// Returns the shape of the target's matmul in a layer.
    pub fn shape(self, config: &DecoderConfig, layer: usize) -> LoraTargetShape {
        let spec = &config.layers[layer];
        let hidden = config.hidden_size;
        let intermediate = spec.intermediate_size();
        let [q_dim, kv_dim] = [spec.heads, spec.kv_heads()].map(|count| count * spec.head_dim());
        let (inputs, block, projections): (_, _, &[_]) = match self {
            Self::Qkv => (
                hidden,
                "self_attn",
                &[("q", q_dim), ("k", kv_dim), ("v", kv_dim)],
            ),
            Self::Output => (q_dim, "self_attn", &[("o", hidden)]),
            Self::GateUp => (
                hidden,
                "mlp",
                &[("gate", intermediate), ("up", intermediate)],
            ),
            Self::Down => (intermediate, "mlp", &[("down", hidden)]),
        };
        let named = |(part, outputs): &(&str, usize)| FusedMatmulPart {
            name: format!("model.layers.{layer}.{block}.{part}_proj"),
            outputs: *outputs,
        };
        LoraTargetShape {
            inputs,
            projections: projections.iter().map(named).collect(),
        }
    }

    /// The target's index among the matmuls of all layers.
    fn matmul_index(self, layer: usize) -> usize {
        layer * Self::ALL.len() + self as usize
    }
}

impl LoraBaseModel {
    pub fn from_weights(source: &WeightSource) -> Result<Self, Error> {
        let config = source.config()?;
        if !config.supports_adapters() {
            return Err(Error::InvalidOptions(format!(
                "adapters work with dense Llama and Qwen models, such as DeepSeek-R1's distillations, but not with {}",
                config.family.name()
            )));
        }
        let norm = source.read_f32(&config, "model.norm.weight", &[config.hidden_size])?;
        let bytes: Vec<u8> = norm.iter().flat_map(|x| x.to_le_bytes()).collect();
        let fingerprint = blob::hash(&bytes);
        Ok(Self {
            config,
            fingerprint,
        })
    }

    /// Checks that an adapter was made for this model.
    pub fn check_adapter(&self, adapter: &LoraAdapter) -> Result<(), String> {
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
        let mismatch = |reason: &str| {
            Err(format!(
                "the adapter was trained for another base model: {reason}"
            ))
        };
        if trained_for.is_some_and(|base| base != self.fingerprint) {
            return mismatch("the weights differ");
        }
        for LoraTargetShape {
            inputs,
            projections,
        } in self.target_shapes()
        {
            for FusedMatmulPart { name, outputs } in projections {
                let found = shapes.remove(&name[..]);
                if let Some(found) = found.filter(|found| *found != [outputs, inputs]) {
                    return mismatch(&format!(
                        "`{name}` has the shape {found:?} there, and {:?} here",
                        [outputs, inputs]
                    ));
                }
            }
        }
        match shapes.keys().next() {
            Some(name) => mismatch(&format!(
                "this one has no layer `{name:.200}` that can be adapted"
            )),
            None => Ok(()),
        }
    }

    /// The [`LoraTarget::shape`] of every target, layer by layer.
    pub fn target_shapes(&self) -> impl Iterator<Item = LoraTargetShape> {
        (0..self.config.layers.len())
            .flat_map(|layer| LoraTarget::ALL.map(|target| target.shape(&self.config, layer)))
    }
}

impl LoadedLora {
    /// For a model that is not split. See [`LoraLoader`] for others.
    pub fn new(base: &LoraBaseModel, adapter: &LoraAdapter) -> Result<Self, String> {
        let file = adapter.to_bytes();
        let lora = LoraLoader::new(base, 1, &file, file.len())?.push(&file)?;
        Ok(lora.expect("the file is whole"))
    }

    /// An adapter with the shards of these ranks.
    pub fn from_shards(shards: impl IntoIterator<Item = (usize, LoraShard)>) -> Self {
        let shards = shards
            .into_iter()
            .map(|(rank, shard)| (rank, Arc::new(shard)));
        Self(Arc::new(Mutex::new(shards.collect())))
    }

    /// Removes a rank's shard, to move it to the process that computes it.
    pub fn take_shard(&self, rank: usize) -> Arc<LoraShard> {
        self.lock_shards()
            .remove(&rank)
            .expect("a shard moves once")
    }

    /// Whether anything else holds the adapter, such as a sequence or a step.
    pub fn has_clones(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub fn downgrade(&self) -> WeakLoadedLora {
        WeakLoadedLora(Arc::downgrade(&self.0))
    }

    fn lock_shards(&self) -> MutexGuard<'_, LoraShardsByRank> {
        self.0.lock().expect("a panic ends the worker")
    }
}

impl WeakLoadedLora {
    pub fn points_to(&self, lora: &LoadedLora) -> bool {
        self.0.as_ptr() == Arc::as_ptr(&lora.0)
    }

    pub fn is_dropped(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl LoraShard {
    pub fn add(&mut self, matmul_index: usize, matrices: LoraWeights) {
        self.0
            .resize_with(self.0.len().max(matmul_index + 1), Vec::new);
        self.0[matmul_index].push(matrices);
    }

    /// All matrices that were added, each with the index of its matmul.
    pub fn matrices(&self) -> impl Iterator<Item = (usize, &LoraWeights)> {
        let matmuls = self.0.iter().enumerate();
        matmuls.flat_map(|(matmul_index, projections)| {
            projections.iter().map(move |part| (matmul_index, part))
        })
    }
}

impl PartialEq for LoadedLora {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for LoadedLora {}

impl RowAdapters {
    /// The adapters of a batch's rows, for this tensor-parallel rank.
    pub fn for_batch(batch: &ForwardBatch, rank: usize) -> Self {
        if batch.chunks.iter().all(|chunk| chunk.adapter.is_none()) {
            return Self::default();
        }
        let mut rows = Vec::new();
        for chunk in &batch.chunks {
            let shard = chunk
                .adapter
                .as_ref()
                .map(|lora| lora.lock_shards()[&rank].clone());
            rows.extend(std::iter::repeat_n(shard, chunk.token_count));
        }
        Self(rows)
    }

    /// Keeps only these rows.
    pub fn select_rows(&mut self, rows: &[usize]) {
        self.0 = rows
            .iter()
            .filter_map(|row| self.0.get(*row).cloned())
            .collect();
    }

    /// `None` if the step has no adapters.
    pub fn for_layer(&self, layer: usize) -> Option<LayerAdapters<'_>> {
        (!self.0.is_empty()).then_some(LayerAdapters {
            row_adapters: self,
            layer,
        })
    }
}

impl LayerAdapters<'_> {
    /// Like [`GatedMlp::forward_add_residual`]. Models that can have adapters have no `swiglu_limit`.
    pub fn forward_mlp_add_residual(
        self,
        ops: &DeviceOps,
        mlp: &GatedMlp,
        x: LinearInput,
        residual: Tensor<2>,
    ) -> Tensor<2> {
        let activated = ops.swiglu(self.forward(ops, LoraTarget::GateUp, &mlp.gate_up, x, None));
        self.forward(
            ops,
            LoraTarget::Down,
            &mlp.down,
            activated.into(),
            Some(residual),
        )
    }

    /// Like [`Linear::forward`], or [`Linear::forward_add_residual`] if there is a `residual`.
    pub fn forward(
        self,
        ops: &DeviceOps,
        target: LoraTarget,
        linear: &Linear,
        x: LinearInput,
        residual: Option<Tensor<2>>,
    ) -> Tensor<2> {
        let base_output = match residual {
            Some(residual) => linear.forward_add_residual(x.clone().into_tensor(), residual),
            None => linear.forward(x.clone()),
        };
        let mut segments = Vec::new();
        let mut end = 0;
        let address = |row: &Option<Arc<LoraShard>>| row.as_ref().map(Arc::as_ptr);
        for run in self
            .row_adapters
            .0
            .chunk_by(|a, b| address(a) == address(b))
        {
            end += run.len();
            if let Some(shard) = &run[0]
                && let Some(projections) = shard.0.get(target.matmul_index(self.layer))
            {
                segments.push((end - run.len()..end, &projections[..]));
            }
        }
        ops.add_lora(x, base_output, &segments)
    }
}
