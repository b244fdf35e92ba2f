//! Reads a trainer's file as if it had the form of [`Adapter::to_bytes`](super::Adapter::to_bytes), one
//! part at a time. Only the header stays in memory.

use std::collections::BTreeMap;
use std::path::Path;

use izar_common::id::Hash;
use izar_common::seal::DataKey;
use izar_common::tune::{BYTE_LIMIT, PART_BYTES};

use super::arriving::shapes;
use super::settings::Settings;
use super::{A, B, Error, PREFIX, base_of, header, numbers};
use crate::safetensors::{self, File, Tensor};
use crate::source::{Location, Source};

/// The longest header. All linear layers of a 405B model need a quarter of this.
const HEADER_LIMIT: u64 = 1 << 20;

/// An adapter whose names and shapes are checked. Its numbers are checked when they are read.
pub struct Converted {
    file: File,
    header: Vec<u8>,
    /// By the names of layers.
    layers: BTreeMap<String, [Matrix; 2]>,
}

struct Matrix {
    tensor: Tensor,
    shape: [usize; 2],
    factor: f32,
}

impl Converted {
    /// Opens a safetensors file, which is sealed if there is a key.
    pub fn open(location: impl Into<Location>, key: Option<&DataKey>) -> Result<Self, Error> {
        let location = location.into();
        let (source, length) = Source::open(location.clone(), key).map_err(Error::Read)?;
        let start = source.read(0, length.min(8)).map_err(Error::Read)?;
        let header_bytes = <[u8; 8]>::try_from(start).map_or(0, u64::from_le_bytes);
        if header_bytes > HEADER_LIMIT {
            let reason =
                format!("not a safetensors file, or its header has more than {HEADER_LIMIT} bytes");
            return Err(Error::File(safetensors::Error::Corrupt(reason)));
        }
        let file = File::open(location, key).map_err(Error::File)?;
        let text = source.read(8, header_bytes).map_err(Error::Read)?;
        Self::new(file, base_of(&text))
    }

    /// Opens a file that `torch.save` has written. None of its code is run.
    pub fn open_pytorch(path: &Path) -> Result<Self, Error> {
        let file = File::open_pytorch(path, None).map_err(Error::File)?;
        Self::new(file, None)
    }

    /// Applies the trainer's scaling. Without that, `lora_alpha` is taken to be twice the rank.
    pub fn scale(&mut self, settings: &Settings) -> Result<(), Error> {
        for (layer, [a, b]) in &mut self.layers {
            b.factor = settings.factor(layer, a.shape[0])?;
        }
        Ok(())
    }

    /// Sets [`Adapter::base`](super::Adapter::base), which changes the length.
    pub fn set_base(&mut self, base: Option<Hash>) -> Result<(), Error> {
        let layers = self.layers.iter();
        self.header = header(
            base,
            layers.map(|(name, [a, b])| (name, [a.shape, b.shape])),
        );
        match self.bytes() {
            ..=BYTE_LIMIT => Ok(()),
            bytes => Err(Error::Large {
                mib: bytes.div_ceil(1 << 20),
            }),
        }
    }

    /// The name and the rank of each layer.
    pub fn ranks(&self) -> impl Iterator<Item = (&str, usize)> {
        let layers = self.layers.iter();
        layers.map(|(name, [a, _])| (name.as_str(), a.shape[0]))
    }

    /// The length of the converted file.
    pub fn bytes(&self) -> usize {
        let matrices = self.layers.values().flatten();
        self.header.len() + matrices.map(Matrix::bytes).sum::<usize>()
    }

    /// How many parts it has. All but the last have [`PART_BYTES`].
    pub fn parts(&self) -> usize {
        self.bytes().div_ceil(PART_BYTES)
    }

    /// Reads a part, counting from 0. Blocks on the disk.
    pub fn part(&self, index: usize) -> Result<Vec<u8>, Error> {
        // What the part has of a piece of the converted file, relative to that piece.
        let overlap = |start: usize, bytes: usize| {
            [index, index + 1].map(|part| (part * PART_BYTES).saturating_sub(start).min(bytes))
        };
        let mut part = Vec::with_capacity(PART_BYTES);
        let [from, to] = overlap(0, self.header.len());
        part.extend_from_slice(&self.header[from..to]);

        let mut start = self.header.len();
        for matrix in self.layers.values().flatten() {
            // The header is padded, so no part ends within a number.
            let [from, to] = overlap(start, matrix.bytes()).map(|byte| byte as u64 / 4);
            start += matrix.bytes();
            if from == to {
                continue;
            }
            let stored = self.file.elements(&matrix.tensor, from..to);
            let values = numbers(&matrix.tensor, &stored.map_err(Error::Read)?)?;
            let scaled = values.iter().map(|value| value * matrix.factor);
            part.extend(scaled.flat_map(f32::to_le_bytes));
        }
        Ok(part)
    }

    fn new(file: File, base: Option<Hash>) -> Result<Self, Error> {
        let mut layers = BTreeMap::new();
        for (layer, shape) in shapes(file.tensors())? {
            let matrix = |ending: &str, shape: [usize; 2]| {
                let tensor = file.tensor(&format!("{PREFIX}{layer}{ending}"));
                Matrix {
                    tensor: tensor.expect("its shape was found").clone(),
                    shape,
                    factor: 1.0,
                }
            };
            let a = matrix(A, [shape.rank, shape.inputs]);
            let b = matrix(B, [shape.outputs, shape.rank]);
            layers.insert(layer, [a, b]);
        }
        let mut converted = Self {
            file,
            header: Vec::new(),
            layers,
        };
        converted.set_base(base)?;
        Ok(converted)
    }
}

impl Matrix {
    fn bytes(&self) -> usize {
        4 * self.shape[0] * self.shape[1]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::{Adapter, Pair};
    use super::*;

    fn adapter(inputs: usize, b: f32) -> Adapter {
        let pair = |layer: &str| {
            let mut pair = Pair::initial(layer, 2, 5, inputs);
            pair.b.fill(b);
            (layer.to_owned(), pair)
        };
        Adapter {
            base: Some(Hash([7; 32])),
            pairs: ["q_proj", "v_proj"].map(pair).into(),
        }
    }

    fn convert(bytes: &[u8], settings: &[u8]) -> Result<Vec<u8>, Error> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        let mut converted = Converted::open(file.path(), None)?;
        converted.scale(&Settings::parse(&String::from_utf8_lossy(settings))?)?;
        let parts = (0..converted.parts()).map(|index| converted.part(index));
        let whole = parts.collect::<Result<Vec<_>, _>>()?.concat();
        assert_eq!(whole.len(), converted.bytes());
        Ok(whole)
    }

    const HALVING: &[u8] = br#"{"peft_type":"LORA","lora_alpha":2,"alpha_pattern":{"^q_proj":2}}"#;

    #[test]
    fn the_parts_add_up_to_the_scaled_adapter() {
        let converted = convert(&adapter(140_001, 3.0).to_bytes(), HALVING).unwrap();
        assert!(converted.len() > 2 * PART_BYTES);
        assert!(converted == adapter(140_001, 1.5).to_bytes());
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
                prop_assert!(Adapter::from_bytes(converted).is_ok());
            }
            prop_assert!(convert(&file[..at % file.len()], HALVING).is_err());
        }
    }
}
