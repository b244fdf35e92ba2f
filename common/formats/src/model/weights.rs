//! Reads weights by their canonical names, as f32 rows or as they are quantized, from any supported file
//! format.
//!
//! Canonical names and row orders are those of Hugging Face checkpoints. Each tensor is read only
//! when it is requested, so that loading never holds the file and the model at the same time.
//! Callers state the expected shape, which is checked. Values that are not finite are refused,
//! because they would ruin every answer.

mod canonical;
mod container;
mod folder;
mod packed;
mod stored;

use std::path::{Path, PathBuf};

use izar_common::chat::Token;
use izar_common::manifest::{Kind, Manifest};
use izar_common::seal::DataKey;

use super::Error;
use super::config::draft::Draft;
use super::config::{Config, Engram, Wanted};
use super::encoder::Encoder;
use super::quantized::{Quantized, Scheme};
use super::vision::Vision;
use super::whisper::Whisper;
use crate::gguf::{self, GgmlType};
use crate::published;
use crate::safetensors::INDEX;
use crate::source::Location;
use container::Container;
pub use folder::Folder;
pub use stored::{Number, Raw, Stored};

/// A folder without any of these does not say how to scale images, and is served as text.
/// DeepSeek's families need none.
const PROCESSOR_FILES: [&str; 2] = ["preprocessor_config.json", "processor_config.json"];

/// The files with a model's weights and configuration.
pub enum Source {
    Gguf { name: String, file: gguf::File },
    Safetensors(Folder),
}

/// A matrix in ggml's blocks, with its rows in canonical order.
///
/// Each row consists of `columns / kind.block_elements()` blocks. Every scale and minimum is
/// finite.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocks {
    /// Q4_0, Q4_1 or Q8_0.
    pub kind: GgmlType,
    pub bytes: Vec<u8>,
}

/// A tensor as `inspect` prints it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub name: String,
    pub kind: String,
    /// The parameters in it. Scales and zero points are none.
    pub elements: u64,
    pub bytes: u64,
}

impl Source {
    /// Opens an imported model. `paths` are those of the manifest's files, in the same order, and `key`
    /// decrypts them if they are encrypted.
    pub fn of(
        manifest: &Manifest,
        paths: &[impl Into<Location> + Clone],
        key: Option<&DataKey>,
    ) -> Result<Self, Error> {
        let names = manifest.files.iter().map(|file| file.name.as_str());
        let named: Vec<_> = names.zip(paths.iter().cloned().map(Into::into)).collect();
        match manifest.kind {
            Kind::Gguf => Self::gguf(named.first().map_or("*.gguf", |(name, _)| name), paths, key),
            Kind::Safetensors | Kind::Echo { .. } => {
                let mut folder = Folder::open(&named, key)?;
                folder.reads_images = manifest.has_vision();
                Ok(Self::Safetensors(folder))
            }
        }
    }

    /// Opens a model in one or several GGUF files, given in order. Errors call it `name`.
    fn gguf(
        name: &str,
        paths: &[impl Into<Location> + Clone],
        key: Option<&DataKey>,
    ) -> Result<Self, Error> {
        let file = gguf::File::open_all(paths, key).map_err(|source| Error::Gguf {
            file: name.to_owned(),
            source,
        })?;
        Ok(Self::Gguf {
            name: name.to_owned(),
            file,
        })
    }

    /// Opens a GGUF file or a folder.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let name = path
            .file_name()
            .unwrap_or(path.as_os_str())
            .to_string_lossy()
            .into_owned();
        if !path.is_dir() {
            let parts = gguf::parts(path).map_err(|source| Error::Gguf {
                file: name.clone(),
                source,
            })?;
            return Self::gguf(&name, &parts, None);
        }
        let read = |source| Error::Read {
            file: name.clone(),
            source,
        };
        let mut paths: Vec<PathBuf> = Vec::new();
        for entry in std::fs::read_dir(path).map_err(read)? {
            paths.push(entry.map_err(read)?.path());
        }
        paths.sort();
        let mut named: Vec<(&str, Location)> = paths
            .iter()
            .filter_map(|p| Some((p.file_name()?.to_str()?, p.into())))
            .collect();
        let names: Vec<_> = named.iter().map(|(name, _)| *name).collect();
        if !names.contains(&INDEX) {
            let chosen = published::weights(&names);
            named.retain(|(name, _)| !published::is_weights(name) || chosen.contains(name));
        }
        let mut folder = Folder::open(&named, None)?;
        folder.reads_images = PROCESSOR_FILES.iter().any(|name| names.contains(name))
            || folder
                .config()
                .is_ok_and(|config| !config.family.layout.needs_processor);
        Ok(Self::Safetensors(folder))
    }

    /// Reads the model's shape.
    pub fn config(&self) -> Result<Config, Error> {
        match self {
            Self::Gguf { name, file } => Config::from_gguf(name, file),
            Self::Safetensors(folder) => folder.config(),
        }
    }

    /// Checks, without reading weights, that every tensor that the decoder needs exists and has a
    /// supported shape and format. Returns the model's shape.
    pub fn check(&self) -> Result<Config, Error> {
        let config = self.config()?;
        self.check_tensors(&config, config.tensors())?;
        self.rope_divisors(config.rotary_dim() / 2)?;
        if let Some(engram) = &config.engram {
            self.ngram_tables(engram)?;
            self.token_classes(engram)?;
        }
        Ok(config)
    }

    /// Reads the shape of the draft layers, and checks their tensors like [`Source::check`]. Fails if
    /// there are none.
    pub fn check_draft(&self, config: &Config) -> Result<Draft, Error> {
        let folder = match self {
            Self::Safetensors(folder) => folder,
            Self::Gguf { name, .. } => {
                return Err(Error::Format {
                    file: name.clone(),
                    reason: "draft layers are not read from GGUF; import the safetensors folder"
                        .into(),
                });
            }
        };
        let (file, text) = folder.config_file()?;
        let draft = Draft::from_json(file, text, config)?;
        let tensors = draft.tensors(config);
        if !tensors.iter().any(|tensor| folder.has(&tensor.name)) {
            return Err(Error::Format {
                file: file.to_owned(),
                reason: format!(
                    "it announces draft layers, but the checkpoint has no tensors `{}.*`",
                    draft.names[0]
                ),
            });
        }
        self.check_tensors(config, tensors)?;
        Ok(draft)
    }

    pub(super) fn check_tensors(&self, config: &Config, all: Vec<Wanted>) -> Result<(), Error> {
        for wanted in all {
            match self {
                Self::Gguf { name, file } => {
                    Container { name, file }.check(config, &wanted.name, &wanted.shape)?
                }
                Self::Safetensors(folder) => {
                    if folder.packed(&wanted.name, &wanted.shape)?.is_none() {
                        folder.check(&wanted.name, &wanted.shape)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads and checks the scales, zero points and groups of a folder's quantized matrices.
    pub fn check_factors(&self, all: &[Wanted]) -> Result<(), Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(());
        };
        for wanted in all {
            if let Some(packed) = folder.packed(&wanted.name, &wanted.shape)? {
                packed.check_factors()?;
            }
        }
        Ok(())
    }

    /// Like `check`, for encoders. Returns `None` if the model is a decoder.
    pub fn check_encoder(&self) -> Result<Option<Encoder>, Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(None);
        };
        let Some(encoder) = folder.encoder()? else {
            return Ok(None);
        };
        for wanted in encoder.tensors() {
            folder.check(&folder.encoder_name(&wanted.name), &wanted.shape)?;
        }
        Ok(Some(encoder))
    }

    /// Like `check`, for Whisper. Returns `None` for any other model.
    pub fn check_whisper(&self) -> Result<Option<Whisper>, Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(None);
        };
        let whisper = folder.whisper()?;
        for wanted in whisper.iter().flat_map(Whisper::tensors) {
            folder.check(&wanted.name, &wanted.shape)?;
        }
        Ok(whisper)
    }

    /// Like `check`, for the vision layers of a decoder. Returns `None` if it is served as text.
    pub fn check_vision(&self) -> Result<Option<Vision>, Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(None);
        };
        let vision = folder.vision()?;
        let of_decoder = vision.iter().flat_map(Vision::decoder_tensors);
        for wanted in vision.iter().flat_map(Vision::tensors).chain(of_decoder) {
            if folder.packed(&wanted.name, &wanted.shape)?.is_none() {
                folder.check(&wanted.name, &wanted.shape)?;
            }
        }
        Ok(vision)
    }

    /// The tokens that end an answer.
    pub fn eos(&self) -> Result<Vec<Token>, Error> {
        let mut eos = match self {
            Self::Gguf { name, file } => {
                gguf::vocabulary::ends(file).map_err(|source| Error::Text {
                    file: name.clone(),
                    source,
                })?
            }
            Self::Safetensors(folder) => folder.eos()?,
        };
        eos.sort_unstable();
        eos.dedup();
        Ok(eos)
    }

    /// Whether a tensor with this name exists.
    pub fn has(&self, name: &str) -> bool {
        match self {
            Self::Gguf { name: of, file } => Container { name: of, file }.has(name),
            Self::Safetensors(folder) => folder.has(name),
        }
    }

    /// Reads the tensor with this name and shape, row by row.
    pub fn rows(&self, config: &Config, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        let values = match self {
            Self::Gguf { name: of, file } => {
                Container { name: of, file }.rows(config, name, shape)?
            }
            Self::Safetensors(folder) => {
                let mut values = folder.rows(name, shape)?;
                (config.family.layout.folder_values)(name, &mut values);
                values
            }
        };
        self.finite(name, values)
    }

    /// Like `rows`, for encoders and Whisper.
    pub fn encoder_rows(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        match self {
            Self::Safetensors(folder) => {
                let name = folder.encoder_name(name);
                self.finite(&name, folder.rows(&name, shape)?)
            }
            Self::Gguf { .. } => Err(self.bad(
                name,
                "belongs to an encoder, which GGUF is not supported for".into(),
            )),
        }
    }

    fn finite(&self, name: &str, values: Vec<f32>) -> Result<Vec<f32>, Error> {
        match not_finite(&values) {
            Some(at) => Err(self.bad(name, format!("contains {} at element {at}", values[at]))),
            None => Ok(values),
        }
    }

    /// Reads a matrix in the blocks in which it is stored, so that its scales and integers can be
    /// used exactly. Returns `None` if it is not stored as Q4_0, Q4_1 or Q8_0; use [`Source::rows`]
    /// then.
    pub fn blocks(
        &self,
        config: &Config,
        name: &str,
        shape: &[usize],
    ) -> Result<Option<Blocks>, Error> {
        let Self::Gguf { name: of, file } = self else {
            return Ok(None);
        };
        Container { name: of, file }.blocks(config, name, shape)
    }

    /// How a matrix is quantized. Returns `None` for floats, for DeepSeek's FP8 and FP4, and for what
    /// [`Source::check`] refuses.
    pub fn scheme(&self, config: &Config, name: &str, shape: [usize; 2]) -> Option<Scheme> {
        match self {
            Self::Gguf { name: of, file } => Container { name: of, file }.scheme(config, name),
            Self::Safetensors(folder) => Some(folder.packed(name, &shape).ok()??.scheme()),
        }
    }

    /// Reads a matrix that has a [scheme](Source::scheme), unless [`Source::blocks`] does.
    pub fn quantized(
        &self,
        config: &Config,
        name: &str,
        shape: [usize; 2],
    ) -> Result<Option<Quantized>, Error> {
        let matrix = match self {
            Self::Gguf { name: of, file } => {
                Container { name: of, file }.quantized(config, name, shape)?
            }
            Self::Safetensors(folder) => folder
                .packed(name, &shape)?
                .map(|packed| packed.read())
                .transpose()?,
        };
        match matrix {
            Some(matrix) if !matrix.is_finite() => {
                Err(self.bad(name, "has a scale or a weight that is not finite".into()))
            }
            matrix => Ok(matrix),
        }
    }

    /// Reads a matrix without converting it. Returns `None` if it is not in a safetensors file, or has
    /// a number that [`Source::rows`] would refuse; use that then.
    pub fn raw(&self, name: &str, shape: [usize; 2]) -> Result<Option<Raw>, Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(None);
        };
        let raw = folder.check(name, &shape)?.raw(shape[0]);
        raw.map_err(|source| Error::Read {
            file: folder.file_of(name).to_owned(),
            source,
        })
    }

    /// Opens the n-gram tables without reading them.
    pub fn ngram_tables(&self, engram: &Engram) -> Result<Vec<Stored>, Error> {
        match self {
            Self::Gguf { name, file } => Container { name, file }.ngram_tables(engram),
            Self::Safetensors(folder) => {
                let names = engram
                    .tables
                    .iter()
                    .map(|table| format!("layers.{}.engram.embed.weight", table.layer));
                names
                    .zip(engram.sizes())
                    .map(|(name, rows)| folder.check(&name, &[rows, engram.dim]))
                    .collect()
            }
        }
    }

    /// The class of each token in the n-gram memory.
    pub fn token_classes(&self, engram: &Engram) -> Result<Vec<u32>, Error> {
        let classes = match self {
            Self::Safetensors(folder) => folder.token_classes()?,
            Self::Gguf { file, .. } => {
                let list = file
                    .meta("deepseek41.engram.token_map")
                    .and_then(gguf::Value::as_array);
                list.into_iter()
                    .flatten()
                    .filter_map(|class| Some(class.as_u64()? as u32))
                    .collect()
            }
        };
        let found = classes.iter().max().map_or(0, |last| *last as usize + 1);
        if found != engram.classes || engram.pad >= classes.len() {
            let reason = format!(
                "it does not match the n-gram memory ({found} token classes, {} expected); use the model's own tokenizer",
                engram.classes
            );
            return Err(Error::Format {
                file: "the tokenizer".into(),
                reason,
            });
        }
        Ok(classes)
    }

    /// Reads the divisors of rotary frequencies, which some GGUF files contain (Llama 3.1).
    pub fn rope_divisors(&self, pairs: usize) -> Result<Option<Vec<f32>>, Error> {
        const DIVISORS: &str = "rope_freqs.weight";
        let Self::Gguf { name, file } = self else {
            return Ok(None);
        };
        if file.tensor(DIVISORS).is_none() {
            return Ok(None);
        }
        let values = Container { name, file }.values(DIVISORS, &[pairs])?;
        let good = values.iter().all(|v| v.is_finite() && *v > 0.0);
        if good {
            Ok(Some(values))
        } else {
            Err(self.bad(DIVISORS, "contains a value that is not positive".into()))
        }
    }

    /// All tensors, as they are stored.
    pub fn entries(&self) -> Vec<Entry> {
        match self {
            Self::Gguf { file, .. } => {
                let entry = |t: &gguf::Tensor| {
                    let (name, kind) = (t.name.clone(), t.ggml_type.to_string());
                    Entry {
                        name,
                        kind,
                        elements: t.elements(),
                        bytes: t.bytes,
                    }
                };
                file.tensors().map(entry).collect()
            }
            Self::Safetensors(folder) => folder.entries(),
        }
    }

    /// An error about a tensor.
    pub fn bad(&self, tensor: &str, reason: String) -> Error {
        let file = match self {
            Self::Gguf { name, .. } => name.clone(),
            Self::Safetensors(folder) => folder.file_of(tensor).to_owned(),
        };
        Error::Tensor {
            file,
            tensor: tensor.to_owned(),
            reason,
        }
    }
}

/// The position of the first value that is not finite. Checks larger pieces first, which is enough
/// for a valid model.
fn not_finite(values: &[f32]) -> Option<usize> {
    const PIECE: usize = 4096;
    // In infinities and NaNs all bits of the exponent are set, so it is greater than any finite
    // one's.
    let good = |piece: &[f32]| {
        piece
            .iter()
            .fold(0, |most, v| most.max(v.to_bits() & 0x7fff_ffff))
            < f32::INFINITY.to_bits()
    };
    let piece = values.chunks(PIECE).position(|piece| !good(piece))?;
    let inside = values[piece * PIECE..]
        .iter()
        .position(|v| !v.is_finite())?;
    Some(piece * PIECE + inside)
}

#[cfg(test)]
mod tests;
