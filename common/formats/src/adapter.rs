//! A LoRA adapter, in the form of PEFT's `adapter_model.safetensors`.
//!
//! An adapted layer computes `W x + LORA_SCALE * B A x`. Source: Hu et al. 2021.

pub mod convert;
pub mod peft_config;
pub mod streaming;

use std::collections::BTreeMap;

use half::{bf16, f16};
use izar_common::blob;
use izar_common::id::Hash;
use serde::Deserialize;
use serde_json::json;

use crate::safetensors::{self, CheckpointTensor, Dtype};
use streaming::AdapterStreamParser;

/// PEFT's `lora_alpha / r`. An adapter with another factor is converted when it is imported.
pub const LORA_SCALE: f32 = 2.0;

/// The memory for adapters on a GPU. A served weight takes 2 bytes, so this holds an f32 file of 1 GiB.
pub const GPU_ADAPTER_POOL_BYTES: usize = 512 << 20;

/// What PEFT puts before the name of a layer.
const PEFT_NAME_PREFIX: &str = "base_model.model.";
const LORA_A_SUFFIX: &str = ".lora_A.weight";
const LORA_B_SUFFIX: &str = ".lora_B.weight";

/// The key of [`LoraAdapter::base`] in the file's metadata.
const BASE_MODEL_METADATA_KEY: &str = "izar_base";

/// The LoRA matrices of all adapted layers of a model.
#[derive(Debug, Clone, PartialEq)]
pub struct LoraAdapter {
    /// Identifies the base model that the adapter was trained for, in any quantization. `None` if another program
    /// trained it.
    pub base: Option<Hash>,
    /// The A and B matrices by layer name, such as `model.layers.0.self_attn.q_proj`.
    pub pairs: BTreeMap<String, LoraPair>,
}

/// The A and B matrices that adapt one layer.
#[derive(Debug, Clone, PartialEq)]
pub struct LoraPair {
    pub rank: usize,
    /// `[rank, inputs]`.
    pub a: Vec<f32>,
    /// `[outputs, rank]`.
    pub b: Vec<f32>,
}

/// Why a file is not a usable adapter.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the adapter's file is not usable: {0}")]
    File(safetensors::Error),
    #[error("the adapter's tensor `{name:.200}` {reason}")]
    Tensor { name: String, reason: &'static str },
    #[error("the adapter has no tensors")]
    Empty,
    #[error(
        "the adapter has {mib} MiB as f32, and the limit is 1024; train with a lower rank, or merge it into its base model"
    )]
    TooLarge { mib: usize },
    #[error("adapter_config.json: {0}")]
    PeftConfig(String),
    #[error("cannot read the adapter: {0}")]
    Read(std::io::Error),
}

impl LoraAdapter {
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, Error> {
        let mut parser = AdapterStreamParser::new(&bytes, bytes.len())?;
        let pairs = parser.push(&bytes)?.into_iter().collect();
        let base = parser.base;
        Ok(Self { base, pairs })
    }

    /// Serializes the adapter as f32 safetensors. Adapters of the same shape have the same length.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut file = self.header();
        file.reserve_exact(self.matrices().map(size_of_val).sum());
        for values in self.matrices() {
            file.extend(values.iter().flat_map(|value| value.to_le_bytes()));
        }
        file
    }

    /// The safetensors header, which precedes the [`Self::matrices`] in the file.
    pub fn header(&self) -> Vec<u8> {
        let shapes = |pair: &LoraPair| [[pair.rank, pair.inputs()], [pair.outputs(), pair.rank]];
        let layers = self.pairs.iter();
        write_header(self.base, layers.map(|(name, pair)| (name, shapes(pair))))
    }

    /// All matrices, in file order.
    pub fn matrices(&self) -> impl Iterator<Item = &[f32]> {
        self.pairs
            .values()
            .flat_map(|pair| [&pair.a[..], &pair.b[..]])
    }

    /// All weights, in a fixed order.
    pub fn weights(&self) -> impl Iterator<Item = &f32> {
        (self.pairs.values()).flat_map(|pair| pair.a.iter().chain(&pair.b))
    }

    /// See [`LoraAdapter::weights`].
    pub fn weights_mut(&mut self) -> impl Iterator<Item = &mut f32> {
        (self.pairs.values_mut()).flat_map(|pair| pair.a.iter_mut().chain(&mut pair.b))
    }
}

impl LoraPair {
    /// The matrices before training: B is zero, and A is uniform within 1 / sqrt(inputs), as in PEFT.
    /// A depends only on the arguments, so that adapters which were trained apart can be averaged.
    pub fn initial(layer: &str, rank: usize, outputs: usize, inputs: usize) -> Self {
        let mut state = blob::hash(layer.as_bytes()).short();
        let bound = 1.0 / (inputs as f32).sqrt();
        let uniform = || {
            // Knuth's MMIX generator. That of a library could change with its version.
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            ((state >> 40) as f32 / (1 << 23) as f32 - 1.0) * bound
        };
        Self {
            rank,
            a: std::iter::repeat_with(uniform)
                .take(rank * inputs)
                .collect(),
            b: vec![0.0; outputs * rank],
        }
    }

    pub fn inputs(&self) -> usize {
        self.a.len() / self.rank
    }

    pub fn outputs(&self) -> usize {
        self.b.len() / self.rank
    }
}

/// The header of a file that has the A and the B of each layer with these shapes, as f32.
fn write_header<'a>(
    base: Option<Hash>,
    layers: impl Iterator<Item = (&'a String, [[usize; 2]; 2])>,
) -> Vec<u8> {
    let mut header = json!({"__metadata__": {"format": "pt"}});
    if let Some(base) = base {
        header["__metadata__"][BASE_MODEL_METADATA_KEY] = base.to_string().into();
    }
    let mut end = 0;
    for (layer, [a, b]) in layers {
        for (suffix, shape) in [(LORA_A_SUFFIX, a), (LORA_B_SUFFIX, b)] {
            let begin = end;
            end += 4 * shape[0] * shape[1];
            header[format!("{PEFT_NAME_PREFIX}{layer}{suffix}")] =
                json!({"dtype": "F32", "shape": shape, "data_offsets": [begin, end]});
        }
    }
    let mut header = header.to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    [&(header.len() as u64).to_le_bytes()[..], &header].concat()
}

fn decode_weights(tensor: &CheckpointTensor, data: &[u8]) -> Result<Vec<f32>, Error> {
    let name = &tensor.name;
    let words = data.as_chunks().0.iter();
    let halves = data.as_chunks().0.iter();
    let values: Vec<f32> = match tensor.dtype {
        Dtype::F32 => words.map(|word| f32::from_le_bytes(*word)).collect(),
        Dtype::F16 => halves.map(|h| f16::from_le_bytes(*h).into()).collect(),
        Dtype::BF16 => halves.map(|h| bf16::from_le_bytes(*h).into()).collect(),
        _ => return Err(tensor_error(name, "is not stored as F32, F16 or BF16")),
    };
    if !values.iter().all(|value| value.is_finite()) {
        return Err(tensor_error(name, "contains a value that is not finite"));
    }
    Ok(values)
}

fn header_json(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?)
}

fn base_model_of(header: &[u8]) -> Option<Hash> {
    // A tree of JSON values could take a hundred times the header's size.
    #[derive(Deserialize)]
    struct Header {
        #[serde(rename = "__metadata__")]
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    struct Metadata {
        izar_base: String,
    }
    let header: Header = serde_json::from_slice(header).ok()?;
    header.metadata.izar_base.parse().ok()
}

fn tensor_error(name: &str, reason: &'static str) -> Error {
    let name = name.to_owned();
    Error::Tensor { name, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn adapter() -> LoraAdapter {
        let layer = "model.layers.0.mlp.up_proj";
        LoraAdapter {
            base: Some(Hash([7; 32])),
            pairs: [(layer.to_owned(), LoraPair::initial(layer, 2, 5, 4))].into(),
        }
    }

    #[test]
    fn an_adapter_is_read_as_it_was_written() {
        assert_eq!(
            LoraAdapter::from_bytes(adapter().to_bytes()).unwrap(),
            adapter()
        );
    }

    #[test]
    fn a_weight_that_is_not_finite_is_refused_by_name() {
        let mut broken = adapter();
        *broken.weights_mut().last().unwrap() = f32::NAN;
        let error = LoraAdapter::from_bytes(broken.to_bytes()).unwrap_err();
        assert!(error.to_string().contains("up_proj.lora_B"), "{error}");
    }
}
