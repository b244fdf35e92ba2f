//! Converts a trainer's adapter file to the format of [`LoraAdapter::to_bytes`](super::LoraAdapter::to_bytes), one part
//! at a time. Only the header stays in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use izar_common::id::Hash;
use izar_common::seal::DataKey;
use izar_common::tune::{MAX_ADAPTER_BYTES, MAX_ADAPTER_PART_BYTES};

use super::peft_config::PeftConfig;
use super::streaming::check_shapes;
use super::{
    Error, LORA_A_SUFFIX, LORA_B_SUFFIX, PEFT_NAME_PREFIX, base_model_of, decode_weights,
    write_header,
};
use crate::byte_source::{ByteSource, ModelFileLocation};
use crate::safetensors::{self, CheckpointTensor, SafetensorsFile};

/// The longest header. All linear layers of a 405B model need a quarter of this.
const MAX_ADAPTER_HEADER_BYTES: u64 = 1 << 20;

/// A trainer's adapter whose names and shapes are checked. Its weights are converted and checked when they are read.
pub struct AdapterConverter {
    file: SafetensorsFile,
    header: Vec<u8>,
    base: Option<Hash>,
    /// The A and B matrices by layer name.
    layers: BTreeMap<String, [ScaledLoraMatrix; 2]>,
}

struct ScaledLoraMatrix {
    tensor: CheckpointTensor,
    shape: [usize; 2],
    factor: f32,
}

impl AdapterConverter {
    /// Opens a safetensors file, which is sealed if there is a key.
    pub fn open(
        location: impl Into<ModelFileLocation>,
        key: Option<&DataKey>,
    ) -> Result<Self, Error> {
        let location = location.into();
        let (source, length) = ByteSource::open(location.clone(), key).map_err(Error::Read)?;
        let start = source.read(0, length.min(8)).map_err(Error::Read)?;
        let header_bytes = <[u8; 8]>::try_from(start).map_or(0, u64::from_le_bytes);
        if header_bytes > MAX_ADAPTER_HEADER_BYTES {
            let reason = format!(
                "not a safetensors file, or its header has more than {MAX_ADAPTER_HEADER_BYTES} bytes"
            );
            return Err(Error::File(safetensors::Error::Corrupt(reason)));
        }
        let file = SafetensorsFile::open(location, key).map_err(Error::File)?;
        let text = source.read(8, header_bytes).map_err(Error::Read)?;
        Self::new(file, base_model_of(&text))
    }

    /// Opens a file that `torch.save` has written. None of its code is run.
    pub fn open_pytorch(path: &Path) -> Result<Self, Error> {
        let file = SafetensorsFile::open_pytorch(path, None).map_err(Error::File)?;
        Self::new(file, None)
    }

    /// Applies the trainer's scaling. Until this is called, `lora_alpha` is assumed to be twice the rank.
    pub fn apply_scaling(&mut self, peft_config: &PeftConfig) -> Result<(), Error> {
        for (layer, [a, b]) in &mut self.layers {
            b.factor = peft_config.scale_factor(layer, a.shape[0])?;
        }
        Ok(())
    }

    /// The fingerprint of the base model, which only Izar's own exports have.
    pub fn base(&self) -> Option<Hash> {
        self.base
    }

    /// Sets [`LoraAdapter::base`](super::Adapter::base), which changes the length.
    pub fn set_base(&mut self, base: Option<Hash>) -> Result<(), Error> {
        self.base = base;
        let layers = self.layers.iter();
        self.header = write_header(
            base,
            layers.map(|(name, [a, b])| (name, [a.shape, b.shape])),
        );
        match self.bytes() {
            ..=MAX_ADAPTER_BYTES => Ok(()),
            bytes => Err(Error::TooLarge {
                mib: bytes.div_ceil(1 << 20),
            }),
        }
    }

    /// The name and the rank of each layer.
    pub fn ranks(&self) -> impl Iterator<Item = (&str, usize)> {
        let layers = self.layers.iter();
        layers.map(|(name, [a, _])| (name.as_str(), a.shape[0]))
    }

    /// The number of adapted decoder layers, if they are the first ones without a gap.
    pub fn leading_layer_count(&self) -> Option<usize> {
        let index_of = |name: &String| {
            let (index, _) = name.strip_prefix("model.layers.")?.split_once('.')?;
            index.parse::<usize>().ok()
        };
        let indexes: BTreeSet<usize> = self.layers.keys().filter_map(index_of).collect();
        (*indexes.last()? == indexes.len() - 1).then_some(indexes.len())
    }

    /// Whether the adapter changes its model at all. Blocks on the disk, usually only for the start of one layer.
    pub fn has_effect(&self) -> Result<bool, Error> {
        for [a, b] in self.layers.values() {
            if !self.is_zero(b)? && !self.is_zero(a)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The length of the converted file.
    pub fn bytes(&self) -> usize {
        let matrices = self.layers.values().flatten();
        self.header.len() + matrices.map(ScaledLoraMatrix::bytes).sum::<usize>()
    }

    /// The number of parts in the converted file. All but the last have [`MAX_ADAPTER_PART_BYTES`].
    pub fn part_count(&self) -> usize {
        self.bytes().div_ceil(MAX_ADAPTER_PART_BYTES)
    }

    /// Reads a part, counting from 0. Blocks on the disk.
    pub fn read_part(&self, index: usize) -> Result<Vec<u8>, Error> {
        // The overlap of this part with a byte range of the converted file, relative to the start of that range.
        let overlap = |start: usize, bytes: usize| {
            [index, index + 1].map(|part| {
                (part * MAX_ADAPTER_PART_BYTES)
                    .saturating_sub(start)
                    .min(bytes)
            })
        };
        let mut part = Vec::with_capacity(MAX_ADAPTER_PART_BYTES);
        let [from, to] = overlap(0, self.header.len());
        part.extend_from_slice(&self.header[from..to]);

        let mut start = self.header.len();
        for matrix in self.layers.values().flatten() {
            // The header is padded, so no part ends in the middle of an f32.
            let [from, to] = overlap(start, matrix.bytes()).map(|byte| byte as u64 / 4);
            start += matrix.bytes();
            if from == to {
                continue;
            }
            let raw_bytes = self.file.read_elements(&matrix.tensor, from..to);
            let values = decode_weights(&matrix.tensor, &raw_bytes.map_err(Error::Read)?)?;
            let scaled = values.iter().map(|value| value * matrix.factor);
            part.extend(scaled.flat_map(f32::to_le_bytes));
        }
        Ok(part)
    }

    fn is_zero(&self, matrix: &ScaledLoraMatrix) -> Result<bool, Error> {
        const STEP: usize = MAX_ADAPTER_PART_BYTES / 4;
        let elements = matrix.bytes() / 4;
        for from in (0..elements).step_by(STEP) {
            let to = elements.min(from + STEP);
            let raw_bytes = self
                .file
                .read_elements(&matrix.tensor, from as u64..to as u64);
            let values = decode_weights(&matrix.tensor, &raw_bytes.map_err(Error::Read)?)?;
            if values.iter().any(|value| value * matrix.factor != 0.0) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn new(file: SafetensorsFile, base: Option<Hash>) -> Result<Self, Error> {
        let mut layers = BTreeMap::new();
        for (layer, shape) in check_shapes(file.tensors())? {
            let matrix = |suffix: &str, shape: [usize; 2]| {
                let tensor = file.tensor(&format!("{PEFT_NAME_PREFIX}{layer}{suffix}"));
                ScaledLoraMatrix {
                    tensor: tensor.expect("its shape was found").clone(),
                    shape,
                    factor: 1.0,
                }
            };
            let a = matrix(LORA_A_SUFFIX, [shape.rank, shape.inputs]);
            let b = matrix(LORA_B_SUFFIX, [shape.outputs, shape.rank]);
            layers.insert(layer, [a, b]);
        }
        let mut converter = Self {
            file,
            header: Vec::new(),
            base,
            layers,
        };
        converter.set_base(base)?;
        Ok(converter)
    }
}

impl ScaledLoraMatrix {
    fn bytes(&self) -> usize {
        4 * self.shape[0] * self.shape[1]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::{LoraAdapter, LoraPair};
    use super::*;

    fn adapter(inputs: usize, b: f32) -> LoraAdapter {
        let pair = |layer: &str| {
            let mut pair = LoraPair::initial(layer, 2, 5, inputs);
            pair.b.fill(b);
            (layer.to_owned(), pair)
        };
        LoraAdapter {
            base: Some(Hash([7; 32])),
            pairs: ["q_proj", "v_proj"].map(pair).into(),
        }
    }

    fn convert(bytes: &[u8], settings: &[u8]) -> Result<Vec<u8>, Error> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        let mut converter = AdapterConverter::open(file.path(), None)?;
        converter.apply_scaling(&PeftConfig::parse(&String::from_utf8_lossy(settings))?)?;
        let parts = (0..converter.part_count()).map(|index| converter.read_part(index));
        let whole = parts.collect::<Result<Vec<_>, _>>()?.concat();
        assert_eq!(whole.len(), converter.bytes());
        Ok(whole)
    }

    const HALVING: &[u8] = br#"{"peft_type":"LORA","lora_alpha":2,"alpha_pattern":{"^q_proj":2}}"#;

    #[test]
    fn the_parts_add_up_to_the_scaled_adapter() {
        let converted = convert(&adapter(140_001, 3.0).to_bytes(), HALVING).unwrap();
        assert!(converted.len() > 2 * MAX_ADAPTER_PART_BYTES);
        assert!(converted == adapter(140_001, 1.5).to_bytes());
    }

    fn open(adapter: &LoraAdapter) -> AdapterConverter {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, adapter.to_bytes()).unwrap();
        let location = ModelFileLocation::Open(std::sync::Arc::new(file.into_file()));
        AdapterConverter::open(location, None).unwrap()
    }

    #[test]
    fn an_untrained_adapter_or_an_alpha_of_zero_has_no_effect() {
        assert!(!open(&adapter(4, 0.0)).has_effect().unwrap());
        let mut trained = open(&adapter(4, 1.0));
        assert!(trained.has_effect().unwrap());
        let settings = PeftConfig::parse(r#"{"peft_type":"LORA","lora_alpha":0}"#).unwrap();
        trained.apply_scaling(&settings).unwrap();
        assert!(!trained.has_effect().unwrap());
    }

    #[test]
    fn only_the_first_layers_without_a_gap_are_counted() {
        for (indexes, expected) in [([0, 1], Some(2)), ([0, 2], None), ([10, 11], None)] {
            let pair = |index: usize| {
                let name = format!("model.layers.{index}.mlp.up_proj");
                (name, LoraPair::initial("", 2, 5, 4))
            };
            let pairs = indexes.map(pair).into();
            let converter = open(&LoraAdapter { base: None, pairs });
            assert_eq!(converter.leading_layer_count(), expected);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn damaged_files_are_refused_or_give_an_adapter(at in any::<usize>(), byte in any::<u8>()) {
            let mut both = [HALVING, &adapter(20, 1.0).to_bytes()[..]].concat();
            let at = at % both.len();
            both[at] = byte;
            let (settings, file) = both.split_at(HALVING.len());
            if let Ok(converted) = convert(file, settings) {
                prop_assert!(LoraAdapter::from_bytes(converted).is_ok());
            }
            prop_assert!(convert(&file[..at % file.len()], HALVING).is_err());
        }
    }
}
