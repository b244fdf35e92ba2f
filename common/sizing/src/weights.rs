//! The memory of a model's weights in each format, and the shard of it that one rank of a split has.

use std::collections::{BTreeMap, HashMap, HashSet};

use izar_common::wire::agent::{ComputeDevice, WeightQuantization};
use izar_formats::model::config::draft::DraftLayerConfig;
use izar_formats::model::config::quantization::{
    DeclaredQuantFormat, QuantMethod, QuantizationConfig,
};
use izar_formats::model::config::{AttentionSpec, DecoderConfig, LayerSpec, TensorSpec};
use izar_formats::model::quantized::{GroupScaleFormat, QuantScheme};
use izar_formats::model::weights::{TensorSummary, WeightSource};
use serde_json::Value;

use super::experts::ExpertWidth;
use super::storage::{
    CheckpointPrecision, INT4_BITS_PER_WEIGHT, INT8_BITS_PER_WEIGHT, WeightStoragePolicy,
};

/// The small projections that stay in f32: routers, and what controls a recurrent state.
const UNQUANTIZED_TENSOR_SUFFIXES: [&str; 4] = [
    ".gate.weight",
    ".shared_expert_gate.weight",
    ".in_proj_a.weight",
    ".in_proj_b.weight",
];

/// Quantized weights share a scale among this many inputs, and a split keeps them together.
const QUANT_GROUP_SIZE: usize = 32;

/// The CPU's kernels pad a matrix to a multiple of this many outputs.
const CPU_MATRIX_ROW_PADDING_MULTIPLE: usize = 16;

/// Bits of a weight in memory, with its share of the scales.
pub const INT16_BITS_PER_WEIGHT: f64 = 16.25;
const FP4_BITS_PER_WEIGHT: f64 = 4.25;

/// The tensors of a model, summed up to compute their memory.
#[derive(Debug, Clone, PartialEq)]
pub struct WeightFootprint {
    pub precision: CheckpointPrecision,
    /// How many matrices there are of each kind.
    matrices: BTreeMap<MatrixSizingSpec, u64>,
    /// Routers, norms and the like stay in f32, and every rank has them.
    other_bytes: u64,
}

/// Everything that decides the memory of a matrix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MatrixSizingSpec {
    role: MatrixRole,
    sharding: TensorSharding,
    /// Set for a matrix of a routed expert. It replaces `sharding` if a split divides the width.
    expert_axis: Option<ExpertWidthAxis>,
    outputs: usize,
    inputs: usize,
    scheme: Option<QuantScheme>,
    /// The bits of a row in `native`, if it has no scheme.
    native_row_bits: u64,
}

/// The axis of a matrix that runs along an expert's width.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ExpertWidthAxis {
    width: ExpertWidth,
    /// Whether that axis is the inputs, as in the down projection.
    is_inputs: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MatrixRole {
    Embedding,
    /// A matrix of a routed expert.
    RoutedExpert,
    /// MLA's `kv_b_proj`, from which other matrices are derived.
    MlaKvProjection,
    /// The last matrix of a block. Tensor parallelism shards its inputs.
    RowParallel,
    Other,
}

/// A sharded tensor consists of equal units, such as heads or experts. A split keeps groups of them on one rank
/// if there are enough groups; see `izar_models::tensor_parallel`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TensorSharding {
    groups: usize,
    units: usize,
}

/// What is known about the formats in a model's files.
pub enum CheckpointWeightBits<'a> {
    /// The bits of each tensor's weights on a GPU, and the width of an FP8 tile, to which rows are padded.
    FromHeaders(&'a WeightSource, HashMap<String, f64>, Option<usize>),
    /// The bits that `config.json` implies.
    FromConfig {
        float_bits: f64,
        layer_bits: f64,
        expert_bits: f64,
        tile_width: Option<usize>,
        /// How layers are quantized, unless they are `ignored`.
        rule: Option<DeclaredQuantFormat>,
        ignored: HashSet<String>,
    },
}

impl WeightFootprint {
    pub fn new(config: &DecoderConfig, formats: &CheckpointWeightBits<'_>) -> Self {
        let precision =
            CheckpointPrecision::of(config, |name, shape| formats.scheme(config, name, shape));
        let layer_of = |name: &str| {
            let number: usize = name.split('.').find_map(|word| word.parse().ok())?;
            config.layers.get(number).copied()
        };
        Self::from_tensors(config, formats, precision, config.tensors(), layer_of)
    }

    /// The weights of this decoder's draft layers.
    pub fn for_draft_layers(
        &self,
        config: &DecoderConfig,
        draft: &DraftLayerConfig,
        formats: &CheckpointWeightBits<'_>,
    ) -> Self {
        let tensors = draft.tensors(config);
        let layer_of = |_: &str| Some(draft.layer);
        Self::from_tensors(config, formats, self.precision, tensors, layer_of)
    }

    /// `layer_of` finds the layer that a tensor belongs to.
    fn from_tensors(
        config: &DecoderConfig,
        formats: &CheckpointWeightBits<'_>,
        precision: CheckpointPrecision,
        tensors: Vec<TensorSpec>,
        layer_of: impl Fn(&str) -> Option<LayerSpec>,
    ) -> Self {
        let mut weights = Self {
            precision,
            matrices: BTreeMap::new(),
            other_bytes: 0,
        };
        let [_, _, down] = config.family.layout.mlp_names;
        let mut expert_widths = HashMap::new();
        let mut expert_axis = |name: &str| {
            let (block, _) = name.split_once(".experts.")?;
            let layer = layer_of(name)?;
            let spec = layer.moe()?;
            let width = expert_widths.entry(block.to_owned()).or_insert_with(|| {
                ExpertWidth::of(config, block, spec, |name, shape| {
                    formats.scheme(config, name, shape)
                })
            });
            Some(ExpertWidthAxis {
                width: *width,
                is_inputs: name.rsplit('.').nth(1) == Some(down),
            })
        };
        for tensor in tensors {
            let name = &tensor.name;
            let is_projection = name.ends_with(".weight")
                && !UNQUANTIZED_TENSOR_SUFFIXES
                    .iter()
                    .any(|end| name.ends_with(end));
            match tensor.shape[..] {
                [outputs, inputs] if is_projection => {
                    let matrix = MatrixSizingSpec {
                        role: MatrixRole::of(name),
                        expert_axis: expert_axis(name),
                        sharding: TensorSharding::of(layer_of(name), name, outputs, inputs),
                        outputs,
                        inputs,
                        scheme: formats.scheme(config, name, [outputs, inputs]),
                        native_row_bits: formats.native_row_bits(name, inputs),
                    };
                    *weights.matrices.entry(matrix).or_default() += 1;
                }
                _ => weights.other_bytes += 4 * tensor.shape.iter().product::<usize>() as u64,
            }
        }
        weights
    }

    /// The memory of the largest of `split` shards.
    pub fn bytes(&self, quant: WeightQuantization, device: ComputeDevice, split: usize) -> u64 {
        let storage = WeightStoragePolicy::from_precision(self.precision, quant, device);
        let bits = self
            .matrices
            .iter()
            .map(|(matrix, count)| *count as f64 * matrix.bits(storage, device, split));
        self.other_bytes + (bits.sum::<f64>() / 8.0).ceil() as u64
    }

    /// The memory of all routed experts.
    pub fn routed_expert_bytes(&self, quant: WeightQuantization, device: ComputeDevice) -> u64 {
        let storage = WeightStoragePolicy::from_precision(self.precision, quant, device);
        let routed = self
            .matrices
            .iter()
            .filter(|(matrix, _)| matrix.role == MatrixRole::RoutedExpert);
        let bits = routed.map(|(matrix, count)| *count as f64 * matrix.bits(storage, device, 1));
        (bits.sum::<f64>() / 8.0) as u64
    }

    /// The number of inputs of all matrices that are rounded to int4.
    pub fn int4_inputs(&self, storage: WeightStoragePolicy) -> u64 {
        self.matrices
            .iter()
            .filter(|(matrix, _)| matrix.is_rounded_to_int4(storage))
            .map(|(matrix, count)| count * matrix.inputs as u64)
            .sum()
    }

    /// The number of weights in the layers' largest dense matrix, and in the largest one of a routed expert.
    pub fn largest_layer_matrices(&self) -> (u64, u64) {
        let largest = |is_routed: bool| {
            let weights = self
                .matrices
                .keys()
                .filter(|matrix| matrix.role != MatrixRole::Embedding)
                .filter(|matrix| (matrix.role == MatrixRole::RoutedExpert) == is_routed)
                .map(|matrix| matrix.outputs as u64 * matrix.inputs as u64);
            weights.max().unwrap_or(0)
        };
        (largest(false), largest(true))
    }
}

impl MatrixSizingSpec {
    fn is_rounded_to_int4(self, storage: WeightStoragePolicy) -> bool {
        let storage = match self.role {
            MatrixRole::Embedding => storage.for_embeddings(),
            MatrixRole::RoutedExpert => storage.for_routed_experts(),
            MatrixRole::MlaKvProjection => {
                return storage.mla_derived_quant() == WeightQuantization::Int4;
            }
            MatrixRole::RowParallel | MatrixRole::Other => storage,
        };
        let is_kept = self
            .scheme
            .is_some_and(|scheme| storage.keeps_scheme(scheme, self.inputs));
        !is_kept && storage.fallback_quant() == WeightQuantization::Int4
    }

    /// The memory of the largest of `split` shards.
    fn bits(self, storage: WeightStoragePolicy, device: ComputeDevice, split: usize) -> f64 {
        let Self { role, inputs, .. } = self;
        let storage = match role {
            MatrixRole::Embedding => storage.for_embeddings(),
            MatrixRole::RoutedExpert => storage.for_routed_experts(),
            _ => storage,
        };
        let (sharding, shards_inputs) = match self.expert_axis {
            Some(axis) if axis.width.is_divided(device, split) => {
                (TensorSharding::even(axis.width.blocks), axis.is_inputs)
            }
            _ => (self.sharding, role == MatrixRole::RowParallel),
        };
        let share = sharding.largest_share(split);
        let rows = self
            .outputs
            .next_multiple_of(CPU_MATRIX_ROW_PADDING_MULTIPLE) as f64;
        let kept_scheme = self
            .scheme
            .filter(|scheme| storage.keeps_scheme(*scheme, inputs));
        let quant = match (role, kept_scheme) {
            (MatrixRole::MlaKvProjection, _) => storage.mla_derived_quant(),
            (_, Some(scheme)) if shards_inputs => {
                let shard_inputs = (inputs as f64 * share).round().max(1.0) as usize;
                return rows * storage.row_bits(scheme, inputs, shard_inputs);
            }
            (_, Some(scheme)) => return share * rows * storage.row_bits(scheme, inputs, inputs),
            (_, None) => storage.fallback_quant(),
        };
        let padded = inputs.next_multiple_of(QUANT_GROUP_SIZE) as f64;
        let row_bits = match quant {
            WeightQuantization::Native if self.scheme.is_none() => self.native_row_bits as f64,
            WeightQuantization::F32 => 32.0 * inputs as f64,
            WeightQuantization::F16 | WeightQuantization::Native => 16.0 * inputs as f64,
            WeightQuantization::Int16 => INT16_BITS_PER_WEIGHT * inputs as f64,
            WeightQuantization::Int8 | WeightQuantization::Int4Experts => {
                INT8_BITS_PER_WEIGHT * padded
            }
            WeightQuantization::Int4 => INT4_BITS_PER_WEIGHT * padded,
        };
        share * rows * row_bits
    }
}

impl MatrixRole {
    fn of(name: &str) -> Self {
        match name.rsplit('.').nth(1).unwrap_or_default() {
            _ if is_embedding(name) => Self::Embedding,
            _ if name.contains(".experts.") => Self::RoutedExpert,
            "kv_b_proj" => Self::MlaKvProjection,
            "down_proj" | "w2" | "o_proj" | "out_proj" | "wo_b" => Self::RowParallel,
            _ => Self::Other,
        }
    }
}

impl TensorSharding {
    /// Every rank has the whole tensor.
    const REPLICATED: Self = Self::even(1);

    const fn even(units: usize) -> Self {
        Self {
            groups: units,
            units,
        }
    }

    fn of(layer: Option<LayerSpec>, name: &str, outputs: usize, inputs: usize) -> Self {
        let channels = |width: usize| Self::even(width.div_ceil(QUANT_GROUP_SIZE));
        let Some(layer) = layer.filter(|_| !is_embedding(name)) else {
            return channels(outputs);
        };
        if let Some(experts) = layer.moe().filter(|_| name.contains(".experts.")) {
            return Self::even(experts.count);
        }
        let groups = match layer.attention {
            AttentionSpec::Mla(_) => 1,
            _ => layer.head_groups(),
        };
        match name.rsplit('.').nth(1).unwrap_or_default() {
            _ if name.contains(".indexer.") => Self::REPLICATED,
            "gate_proj" | "up_proj" | "w1" | "w3" => channels(outputs),
            "down_proj" | "w2" => channels(inputs),
            "k_proj" | "v_proj" | "in_proj_qkv" | "wo_b" => Self::even(groups),
            "q_proj" | "q_b_proj" | "kv_b_proj" | "o_proj" | "wq_b" | "wo_a" | "in_proj_z"
            | "out_proj" => Self {
                groups,
                units: layer.heads,
            },
            _ => Self::REPLICATED,
        }
    }

    fn largest_share(self, split: usize) -> f64 {
        largest_shard(self.groups, self.units, split) as f64 / self.units as f64
    }
}

/// The number of units in the largest shard of a [`TensorSharding`].
pub fn largest_shard(groups: usize, units: usize, split: usize) -> usize {
    let per_group = units / groups;
    if groups >= split {
        per_group * groups.div_ceil(split)
    } else {
        per_group.div_ceil(split / groups)
    }
}

impl<'a> CheckpointWeightBits<'a> {
    pub fn read(source: &'a WeightSource) -> Self {
        let WeightSource::Safetensors(folder) = source else {
            // A GGUF matrix without a quantization scheme becomes f16.
            return Self::FromHeaders(source, HashMap::new(), None);
        };
        let bits = |summary: TensorSummary| {
            let bits = match (&summary.dtype[..], folder.fp8_tile()) {
                ("F32", _) => 32.0,
                ("F8_E4M3", Some([_, width])) => fp8_bits(width),
                ("F4_E2M1", _) => FP4_BITS_PER_WEIGHT,
                _ => 16.0,
            };
            (summary.name, bits)
        };
        Self::FromHeaders(
            source,
            source.tensor_summaries().into_iter().map(bits).collect(),
            folder.fp8_tile().map(|[_, width]| width),
        )
    }

    /// Reads a `config.json` that has been checked.
    pub fn from_config(text: &[u8]) -> Self {
        let json: Value =
            serde_json::from_str(izar_formats::hub_files::decode_text(text).unwrap_or_default())
                .unwrap_or_default();
        let quantization = &json["quantization_config"];
        let has_value = |key: &str, word: &str| {
            [&json, &json["text_config"], quantization]
                .iter()
                .any(|keys| keys[key] == word)
        };
        let is_f32 = has_value("dtype", "float32") || has_value("torch_dtype", "float32");
        let float_bits = if is_f32 { 32.0 } else { 16.0 };
        let declared = QuantizationConfig::from_json(text);
        let tile_width = declared
            .as_ref()
            .and_then(QuantizationConfig::fp8_tile)
            .map(|[_, width]| width);
        let layer_bits = tile_width.map_or(float_bits, fp8_bits);
        let expert_bits = if has_value("expert_dtype", "fp4") {
            FP4_BITS_PER_WEIGHT
        } else {
            layer_bits
        };
        Self::FromConfig {
            float_bits,
            layer_bits,
            expert_bits,
            tile_width,
            ignored: declared
                .iter()
                .flat_map(|declared| &declared.ignored)
                .map(|pattern| pattern_literal(pattern))
                .collect(),
            rule: declared
                .filter(|declared| declared.method != QuantMethod::Fp8)
                .map(|declared| declared.rules[0]),
        }
    }

    fn scheme(&self, config: &DecoderConfig, name: &str, shape: [usize; 2]) -> Option<QuantScheme> {
        let (rule, ignored) = match self {
            Self::FromHeaders(source, ..) => return source.scheme(config, name, shape),
            Self::FromConfig { rule, ignored, .. } => ((*rule)?, ignored),
        };
        let words: Vec<_> = name.split('.').collect();
        let mut phrases = (1..=words.len()).flat_map(|length| words.windows(length));
        let is_ignored = phrases.any(|phrase| ignored.contains(&phrase.join(".")));
        (name.contains("layers.") && !is_ignored)
            .then(|| rule.scheme(shape[1], GroupScaleFormat::HalfAndZeroPoint))
    }

    fn native_row_bits(&self, name: &str, inputs: usize) -> u64 {
        let bits = self.native_bits(name);
        let (Self::FromHeaders(_, _, tile_width) | Self::FromConfig { tile_width, .. }) = self;
        let unit = match tile_width {
            _ if bits >= 16.0 => 1,
            Some(width) if bits == fp8_bits(*width) => *width,
            _ => QUANT_GROUP_SIZE,
        };
        (inputs.next_multiple_of(unit) as f64 * bits).round() as u64
    }

    fn native_bits(&self, name: &str) -> f64 {
        let stays_float = || {
            is_embedding(name) || name.contains(".compressor.") || name.contains(".weights_proj.")
        };
        match self {
            Self::FromHeaders(_, bits, _) => bits.get(name).copied().unwrap_or(16.0),
            Self::FromConfig { expert_bits, .. } if name.contains(".experts.") => *expert_bits,
            Self::FromConfig { float_bits, .. } if stays_float() => *float_bits,
            Self::FromConfig { layer_bits, .. } => *layer_bits,
        }
    }
}

/// Whether a matrix has a row for each token, like the embedding and the LM head.
fn is_embedding(name: &str) -> bool {
    name.contains(".markov_head.") || !(name.contains("layers.") || name.starts_with("mtp."))
}

/// The part of a name that a pattern such as `re:.*self_attn.*` stands for. More elaborate ones then
/// match nothing, which is good enough for a plan.
fn pattern_literal(pattern: &str) -> String {
    let plain = pattern
        .trim_start_matches("re:")
        .replace('\\', "")
        .replace("language_model.", "");
    plain.trim_matches(['.', '*', '^', '$']).to_owned()
}

/// A GPU has an f32 scale for each row of a tile, and converts tiles that its kernels cannot read.
fn fp8_bits(tile_width: usize) -> f64 {
    if tile_width.is_multiple_of(8) {
        8.0 + 32.0 / tile_width as f64
    } else {
        16.0
    }
}
