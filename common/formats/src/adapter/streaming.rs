//! Parses an adapter's file as its bytes arrive, so that the whole file is never in memory.

use std::collections::{BTreeMap, VecDeque};

use izar_common::id::Hash;
use izar_common::tune::MAX_LORA_RANK;

use super::{
    Error, LORA_A_SUFFIX, LORA_B_SUFFIX, LoraPair, PEFT_NAME_PREFIX, base_model_of, decode_weights,
    header_json, tensor_error,
};
use crate::safetensors::{self, CheckpointTensor};

/// An incremental parser for an adapter's file. It has already read the header.
#[derive(Debug)]
pub struct AdapterStreamParser {
    /// See [`super::LoraAdapter::base`].
    pub base: Option<Hash>,
    /// The shapes by layer name.
    pub shapes: BTreeMap<String, LoraShape>,
    /// The tensors that have not fully arrived, in file order.
    pending_tensors: VecDeque<CheckpointTensor>,
    /// The bytes received so far of the first pending tensor.
    buffer: Vec<u8>,
    /// The A or B matrices whose partner has not arrived yet, by layer name.
    unpaired: BTreeMap<String, Vec<f32>>,
    received_bytes: usize,
}

/// The sizes of a [`LoraPair`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoraShape {
    pub rank: usize,
    pub inputs: usize,
    pub outputs: usize,
}

impl AdapterStreamParser {
    /// Reads the header from the `beginning` of a file of `total_bytes`. The caller must push `beginning` afterwards.
    pub fn new(beginning: &[u8], total_bytes: usize) -> Result<Self, Error> {
        let tensors =
            safetensors::header::read(beginning, total_bytes as u64).map_err(Error::File)?;
        Ok(Self {
            base: header_json(beginning).and_then(base_model_of),
            shapes: check_shapes(tensors.iter())?,
            pending_tensors: tensors.into(),
            buffer: Vec::new(),
            unpaired: BTreeMap::new(),
            received_bytes: 0,
        })
    }

    /// Takes the file's next bytes, and returns the layers that they complete.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<(String, LoraPair)>, Error> {
        let start = self.received_bytes;
        self.received_bytes += bytes.len();
        let position = |offset: u64| (offset as usize).saturating_sub(start).min(bytes.len());
        let mut pairs = Vec::new();
        while let Some(tensor) = self.pending_tensors.front() {
            let range = position(tensor.offset)..position(tensor.offset + tensor.bytes);
            self.buffer.extend_from_slice(&bytes[range]);
            if self.buffer.len() < tensor.bytes as usize {
                break;
            }
            let values = decode_weights(tensor, &self.buffer)?;
            let layer = layer_of(&tensor.name)?.to_owned();
            if let Some(other) = self.unpaired.remove(&layer) {
                let rank = self.shapes[&layer].rank;
                let (a, b) = if tensor.name.ends_with(LORA_A_SUFFIX) {
                    (values, other)
                } else {
                    (other, values)
                };
                pairs.push((layer, LoraPair { rank, a, b }));
            } else {
                self.unpaired.insert(layer, values);
            }
            self.buffer.clear();
            self.pending_tensors.pop_front();
        }
        Ok(pairs)
    }

    /// How many bytes were pushed.
    pub fn received_bytes(&self) -> usize {
        self.received_bytes
    }

    pub fn is_complete(&self) -> bool {
        self.pending_tensors.is_empty()
    }
}

/// Checks that the tensors are those of plain LoRA, and returns the shape of each layer.
pub(super) fn check_shapes<'a>(
    tensors: impl Iterator<Item = &'a CheckpointTensor>,
) -> Result<BTreeMap<String, LoraShape>, Error> {
    let by_name: BTreeMap<&str, &CheckpointTensor> =
        tensors.map(|tensor| (&tensor.name[..], tensor)).collect();
    let sizes = |name: &str| match by_name.get(name).map(|tensor| &tensor.shape[..]) {
        Some(&[rows @ (1..), columns @ (1..)]) => Ok([rows as usize, columns as usize]),
        Some(&[0]) => Err(tensor_error(
            name,
            "is empty; with DeepSpeed or FSDP, gather the weights before saving",
        )),
        Some(_) => Err(tensor_error(name, "is not a matrix")),
        None => Err(tensor_error(name, "is missing")),
    };
    let mut shapes = BTreeMap::new();
    for tensor_name in by_name.keys() {
        let layer = layer_of(tensor_name)?;
        let [rank, inputs] = sizes(&format!("{PEFT_NAME_PREFIX}{layer}{LORA_A_SUFFIX}"))?;
        let name = format!("{PEFT_NAME_PREFIX}{layer}{LORA_B_SUFFIX}");
        let [outputs, columns] = sizes(&name)?;
        if columns != rank {
            return Err(tensor_error(&name, "must have the rank of its A"));
        }
        if rank > MAX_LORA_RANK {
            return Err(tensor_error(
                &name,
                "has too high a rank; train with at most 128",
            ));
        }
        let shape = LoraShape {
            rank,
            inputs,
            outputs,
        };
        shapes.insert(layer.to_owned(), shape);
    }
    if shapes.is_empty() {
        return Err(Error::Empty);
    }
    Ok(shapes)
}

/// The layer that a tensor adapts. An error names the trainer's option that added the tensor.
fn layer_of(tensor: &str) -> Result<&str, Error> {
    let name = tensor.strip_prefix(PEFT_NAME_PREFIX).unwrap_or_default();
    let reason = match name
        .strip_suffix(LORA_A_SUFFIX)
        .or_else(|| name.strip_suffix(LORA_B_SUFFIX))
    {
        _ if name.contains("lm_head") || name.contains("embed_tokens") => {
            "changes the embeddings or the output layer; leave them out of `target_modules` and `modules_to_save` (`additional_target`) and add no tokens, or merge the adapter into its base model"
        }
        Some(layer) => return Ok(layer),
        None if name.contains("lora_magnitude") => {
            "belongs to DoRA; train without `use_dora`, or merge the adapter into its base model"
        }
        None if name.ends_with(".bias") => {
            "is a bias; train without `bias` and `lora_bias`, or merge the adapter into its base model"
        }
        None if name.is_empty() || name.contains(".lora_") => {
            "is not a matrix of plain LoRA, as PEFT's `save_pretrained` names them"
        }
        None => {
            "is not a matrix of plain LoRA; train without `modules_to_save` (`additional_target`), or merge the adapter into its base model"
        }
    };
    Err(tensor_error(tensor, reason))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::{AdapterStreamParser, Error, LoraPair};
    use crate::adapter::LoraAdapter;

    fn in_parts(file: &[u8], part_bytes: usize) -> Result<LoraAdapter, Error> {
        let mut parser = AdapterStreamParser::new(file, file.len())?;
        let mut pairs = std::collections::BTreeMap::new();
        for part in file.chunks(part_bytes) {
            assert!(!parser.is_complete());
            pairs.extend(parser.push(part)?);
        }
        assert!(parser.is_complete());
        let base = parser.base;
        Ok(LoraAdapter { base, pairs })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parts_of_any_size_give_what_the_whole_file_gives(
            part_bytes in 1..300_usize,
            damage in proptest::collection::vec(any::<(prop::sample::Index, u8)>(), 0..3),
        ) {
            let pairs = ["up", "down"].map(|layer| (layer.to_owned(), LoraPair::initial(layer, 3, 9, 7)));
            let mut file = LoraAdapter { base: None, pairs: pairs.into() }.to_bytes();
            for (at, byte) in damage {
                let at = at.index(file.len());
                file[at] = byte;
            }
            let read = in_parts(&file, part_bytes).ok();
            prop_assert_eq!(read, LoraAdapter::from_bytes(file).ok());
        }
    }
}
