//! Reads an adapter's file part by part, so that the whole file is never in memory.

use std::collections::{BTreeMap, VecDeque};

use izar_common::id::Hash;
use izar_common::tune::RANK_LIMIT;

use super::{A, B, Error, PREFIX, Pair, bad, base_of, header_of, numbers};
use crate::safetensors::{self, Tensor};

/// An adapter of which the header has been read.
#[derive(Debug)]
pub struct Arriving {
    /// See [`super::Adapter::base`].
    pub base: Option<Hash>,
    /// By the names of layers.
    pub shapes: BTreeMap<String, Shape>,
    /// Those that are incomplete, in the order of the file.
    tensors: VecDeque<Tensor>,
    /// What has arrived of the first of them.
    data: Vec<u8>,
    /// Matrices that wait for the other one of their layer.
    halves: BTreeMap<String, Vec<f32>>,
    received: usize,
}

/// The sizes of a [`Pair`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    pub rank: usize,
    pub inputs: usize,
    pub outputs: usize,
}

impl Arriving {
    /// Reads the header from the `beginning` of a file of `total` bytes. Push the beginning afterwards.
    pub fn new(beginning: &[u8], total: usize) -> Result<Self, Error> {
        let tensors = safetensors::header::read(beginning, total as u64).map_err(Error::File)?;
        Ok(Self {
            base: header_of(beginning).and_then(base_of),
            shapes: shapes(tensors.iter())?,
            tensors: tensors.into(),
            data: Vec::new(),
            halves: BTreeMap::new(),
            received: 0,
        })
    }

    /// Takes the file's next bytes, and returns the layers that they complete.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<(String, Pair)>, Error> {
        let start = self.received;
        self.received += bytes.len();
        let within = |offset: u64| (offset as usize).saturating_sub(start).min(bytes.len());
        let mut pairs = Vec::new();
        while let Some(tensor) = self.tensors.front() {
            let own = within(tensor.offset)..within(tensor.offset + tensor.bytes);
            self.data.extend_from_slice(&bytes[own]);
            if self.data.len() < tensor.bytes as usize {
                break;
            }
            let values = numbers(tensor, &self.data)?;
            let layer = layer_of(&tensor.name)?.to_owned();
            if let Some(other) = self.halves.remove(&layer) {
                let rank = self.shapes[&layer].rank;
                let (a, b) = match tensor.name.ends_with(A) {
                    true => (values, other),
                    false => (other, values),
                };
                pairs.push((layer, Pair { rank, a, b }));
            } else {
                self.halves.insert(layer, values);
            }
            self.data.clear();
            self.tensors.pop_front();
        }
        Ok(pairs)
    }

    /// How many bytes were pushed.
    pub fn received(&self) -> usize {
        self.received
    }

    pub fn is_whole(&self) -> bool {
        self.tensors.is_empty()
    }
}

/// Checks that the tensors are those of plain LoRA, and returns the shape of each layer.
pub(super) fn shapes<'a>(
    tensors: impl Iterator<Item = &'a Tensor>,
) -> Result<BTreeMap<String, Shape>, Error> {
    let by_name: BTreeMap<&str, &Tensor> = tensors.map(|one| (&one.name[..], one)).collect();
    let sizes = |name: &str| match by_name.get(name).map(|tensor| &tensor.shape[..]) {
        Some(&[rows @ (1..), columns @ (1..)]) => Ok([rows as usize, columns as usize]),
        Some(&[0]) => Err(bad(
            name,
            "is empty; with DeepSpeed or FSDP, gather the weights before saving",
        )),
        Some(_) => Err(bad(name, "is not a matrix")),
        None => Err(bad(name, "is missing")),
    };
    let mut shapes = BTreeMap::new();
    for tensor in by_name.keys() {
        let layer = layer_of(tensor)?;
        let [rank, inputs] = sizes(&format!("{PREFIX}{layer}{A}"))?;
        let name = format!("{PREFIX}{layer}{B}");
        let [outputs, columns] = sizes(&name)?;
        if columns != rank {
            return Err(bad(&name, "must have the rank of its A"));
        }
        if rank > RANK_LIMIT {
            return Err(bad(&name, "has too high a rank; train with at most 128"));
        }
        let shape = Shape {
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

/// The layer that a tensor adapts. A refusal names the trainer's option that has added the tensor.
fn layer_of(tensor: &str) -> Result<&str, Error> {
    let name = tensor.strip_prefix(PREFIX).unwrap_or_default();
    let reason = match name.strip_suffix(A).or_else(|| name.strip_suffix(B)) {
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
    Err(bad(tensor, reason))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::{Arriving, Error, Pair};
    use crate::adapter::Adapter;

    fn in_parts(file: &[u8], part_bytes: usize) -> Result<Adapter, Error> {
        let mut arriving = Arriving::new(file, file.len())?;
        let mut pairs = std::collections::BTreeMap::new();
        for part in file.chunks(part_bytes) {
            assert!(!arriving.is_whole());
            pairs.extend(arriving.push(part)?);
        }
        assert!(arriving.is_whole());
        let base = arriving.base;
        Ok(Adapter { base, pairs })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parts_of_any_size_give_what_the_whole_file_gives(
            part_bytes in 1..300_usize,
            damage in proptest::collection::vec(any::<(prop::sample::Index, u8)>(), 0..3),
        ) {
            let pairs = ["up", "down"].map(|layer| (layer.to_owned(), Pair::initial(layer, 3, 9, 7)));
            let mut file = Adapter { base: None, pairs: pairs.into() }.to_bytes();
            for (at, byte) in damage {
                let at = at.index(file.len());
                file[at] = byte;
            }
            let read = in_parts(&file, part_bytes).ok();
            prop_assert_eq!(read, Adapter::from_bytes(file).ok());
        }
    }
}
