//! The memory of a model's weights in each format, and the share of it that one part of a split has.

use std::collections::{BTreeMap, HashMap};

use izar_common::wire::agent::Quant;
use izar_formats::model::config::{Attention, Config};
use izar_formats::model::weights::{Entry, Source};
use serde_json::Value;

const QUANTS: [Quant; 6] = [
    Quant::F32,
    Quant::F16,
    Quant::Int16,
    Quant::Int8,
    Quant::Int4,
    Quant::Native,
];

/// The small projections that stay in f32: routers, and what controls a recurrent state.
const UNROUNDED: [&str; 4] = [
    ".gate.weight",
    ".shared_expert_gate.weight",
    ".in_proj_a.weight",
    ".in_proj_b.weight",
];

/// Quantized weights share a scale among this many inputs, and a split keeps them together.
const GROUP: usize = 32;

/// The CPU's kernels pad a matrix to a multiple of this many outputs.
const LANES: usize = 16;

/// Bits of a weight in memory, with its share of the scales.
const INT16_BITS: f64 = 16.25;
const INT8_BITS: f64 = 8.5;
const INT4_BITS: f64 = 5.0;
const FP4_BITS: f64 = 4.25;

/// The bytes in each of [`QUANTS`], summed over the tensors that a split divides in the same way.
#[derive(Debug, Clone, PartialEq)]
pub struct Weights(BTreeMap<Division, [u64; QUANTS.len()]>);

/// A tensor consists of equal units, such as heads or experts. A split keeps groups of them together
/// if there are enough groups; see `izar_models::group`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Division {
    groups: usize,
    units: usize,
}

/// What is known about the formats in a model's files.
pub enum Checkpoint {
    /// The bits of each tensor's weights on a card, and the width of an FP8 tile, to which rows are padded.
    Tensors(HashMap<String, f64>, Option<usize>),
    /// Its tensors have other names, so `bits` is their average.
    Gguf { bits: f64, is_int4: bool },
    /// The bits that `config.json` implies.
    Declared {
        floats: f64,
        layers: f64,
        experts: f64,
        tile: Option<usize>,
    },
}

impl Weights {
    pub fn new(config: &Config, checkpoint: &Checkpoint) -> Self {
        let mut sums = BTreeMap::<_, [u64; QUANTS.len()]>::new();
        for tensor in config.tensors() {
            let name = &tensor.name;
            let is_projection =
                name.ends_with(".weight") && !UNROUNDED.iter().any(|end| name.ends_with(end));
            let (division, bytes) = match tensor.shape[..] {
                [outputs, inputs] if is_projection => (
                    Division::of(config, name, outputs, inputs),
                    QUANTS.map(|quant| matrix_bytes(checkpoint, name, quant, outputs, inputs)),
                ),
                // Routers, norms and the like stay in f32.
                _ => {
                    let bytes = 4 * tensor.shape.iter().product::<usize>() as u64;
                    (Division::COPIED, QUANTS.map(|_| bytes))
                }
            };
            for (sum, bytes) in sums.entry(division).or_default().iter_mut().zip(bytes) {
                *sum += bytes;
            }
        }
        Self(sums)
    }

    /// The memory of the largest of `split` parts.
    pub fn bytes(&self, quant: Quant, split: usize) -> u64 {
        let column = QUANTS.iter().position(|known| *known == quant);
        let column = column.expect("every format is listed");
        let parts = self
            .0
            .iter()
            .map(|(division, bytes)| bytes[column] as f64 * division.largest_share(split));
        parts.sum::<f64>().ceil() as u64
    }
}

fn matrix_bytes(
    checkpoint: &Checkpoint,
    name: &str,
    quant: Quant,
    outputs: usize,
    inputs: usize,
) -> u64 {
    let bits = match quant {
        Quant::F32 => 32.0,
        Quant::F16 => 16.0,
        Quant::Int16 => INT16_BITS,
        Quant::Int4 if name.contains("layers.") => INT4_BITS,
        // The embedding and the output layer are not rounded to 4 bits.
        Quant::Int4 | Quant::Int8 => INT8_BITS,
        // Latent attention rearranges this matrix, and stores it in f16.
        Quant::Native if name.contains(".kv_b_proj.") => 16.0,
        Quant::Native => checkpoint.native_bits(name),
    };
    let inputs = match (quant, checkpoint) {
        (
            Quant::Native,
            Checkpoint::Tensors(_, Some(width))
            | Checkpoint::Declared {
                tile: Some(width), ..
            },
        ) if bits < 16.0 && bits == fp8_bits(*width as u64) => inputs.next_multiple_of(*width),
        _ if bits < 16.0 => inputs.next_multiple_of(GROUP),
        _ => inputs,
    };
    ((outputs.next_multiple_of(LANES) * inputs) as f64 * bits / 8.0).ceil() as u64
}

impl Division {
    /// Every part has the whole tensor.
    const COPIED: Self = Self::even(1);

    const fn even(units: usize) -> Self {
        Self {
            groups: units,
            units,
        }
    }

    fn of(config: &Config, name: &str, outputs: usize, inputs: usize) -> Self {
        let channels = |width: usize| Self::even(width.div_ceil(GROUP));
        let number = name.split('.').find_map(|word| word.parse::<usize>().ok());
        let Some(layer) = number.and_then(|number| config.layers.get(number)) else {
            return channels(outputs);
        };
        if let Some(experts) = layer.experts().filter(|_| name.contains(".experts.")) {
            return Self::even(experts.count);
        }
        let groups = match layer.attention {
            Attention::Latent(_) => 1,
            _ => layer.head_groups(),
        };
        match name.rsplit('.').nth(1).unwrap_or_default() {
            _ if name.contains(".indexer.") => Self::COPIED,
            "gate_proj" | "up_proj" | "w1" | "w3" => channels(outputs),
            "down_proj" | "w2" => channels(inputs),
            "k_proj" | "v_proj" | "in_proj_qkv" | "wo_b" => Self::even(groups),
            "q_proj" | "q_b_proj" | "kv_b_proj" | "o_proj" | "wq_b" | "wo_a" | "in_proj_z"
            | "out_proj" => Self {
                groups,
                units: layer.heads,
            },
            _ => Self::COPIED,
        }
    }

    fn largest_share(self, split: usize) -> f64 {
        largest_part(self.groups, self.units, split) as f64 / self.units as f64
    }
}

/// The units in the largest part of a [`Division`].
pub fn largest_part(groups: usize, units: usize, split: usize) -> usize {
    let each = units / groups;
    match groups >= split {
        true => each * groups.div_ceil(split),
        false => each.div_ceil(split / groups),
    }
}

impl Checkpoint {
    pub fn read(source: &Source) -> Self {
        let Source::Safetensors(folder) = source else {
            return Self::gguf(source.entries());
        };
        let bits = |entry: Entry| {
            let bits = match (&entry.kind[..], folder.tile()) {
                ("F32", _) => 32.0,
                ("F8_E4M3", Some([_, width])) => fp8_bits(width as u64),
                ("F4_E2M1", _) => FP4_BITS,
                _ => 16.0,
            };
            (entry.name, bits)
        };
        Self::Tensors(
            source.entries().into_iter().map(bits).collect(),
            folder.tile().map(|[_, width]| width),
        )
    }

    fn gguf(mut entries: Vec<Entry>) -> Self {
        // N-gram tables stay on disk.
        entries.retain(|entry| !entry.name.starts_with("per_layer_token_embd."));
        let bits = |entry: &Entry| match &entry.kind[..] {
            "Q4_0" | "Q4_1" => INT4_BITS,
            "Q8_0" => INT8_BITS,
            _ => 16.0,
        };
        let total: f64 = entries
            .iter()
            .map(|entry| entry.elements as f64 * bits(entry))
            .sum();
        let elements: f64 = entries.iter().map(|entry| entry.elements as f64).sum();
        // Norms and routers are in f32.
        let is_projection = |entry: &&Entry| entry.name.starts_with("blk.") && entry.kind != "F32";
        let mut projections = entries.iter().filter(is_projection).peekable();
        Self::Gguf {
            bits: total / elements.max(1.0),
            is_int4: projections.peek().is_some()
                && projections.all(|entry| bits(entry) == INT4_BITS),
        }
    }

    /// Reads a `config.json` that has been checked.
    pub fn declared(text: &[u8]) -> Self {
        let json: Value = serde_json::from_slice(text).unwrap_or_default();
        let quantization = &json["quantization_config"];
        let says = |key: &str, word: &str| {
            [&json, &json["text_config"], quantization]
                .iter()
                .any(|keys| keys[key] == word)
        };
        let is_f32 = says("dtype", "float32") || says("torch_dtype", "float32");
        let floats = if is_f32 { 32.0 } else { 16.0 };
        let tile = quantization["weight_block_size"][1]
            .as_u64()
            .filter(|&width| width > 0);
        let layers = tile.map_or(floats, fp8_bits);
        let experts = if says("expert_dtype", "fp4") {
            FP4_BITS
        } else {
            layers
        };
        Self::Declared {
            floats,
            layers,
            experts,
            tile: tile.map(|width| width as usize),
        }
    }

    fn native_bits(&self, name: &str) -> f64 {
        let stays_float = || {
            !name.contains("layers.")
                || name.contains(".compressor.")
                || name.contains(".weights_proj.")
        };
        match self {
            Self::Tensors(bits, _) => bits.get(name).copied().unwrap_or(16.0),
            Self::Gguf { bits, .. } => *bits,
            Self::Declared { experts, .. } if name.contains(".experts.") => *experts,
            Self::Declared { floats, .. } if stays_float() => *floats,
            Self::Declared { layers, .. } => *layers,
        }
    }
}

/// A card has an f32 scale for each row of a tile, and converts tiles that its kernels cannot read.
fn fp8_bits(tile_width: u64) -> f64 {
    match tile_width > 0 && tile_width.is_multiple_of(8) {
        true => 8.0 + 32.0 / tile_width as f64,
        false => 16.0,
    }
}
