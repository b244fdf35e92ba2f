//! Model files as a decoder or an encoder needs them: the model's config, and its weights by canonical names.
//!
//! Both daemons use this module. At import, a controller refuses whatever a worker could not load,
//! with the same message; only the values of the weights are checked by the worker alone. Nothing
//! is computed here.

mod classes;
pub mod config;
pub mod encoder;
mod extra_layers;
pub mod gguf;
pub mod minifloat;
pub mod quantized;
pub mod vision;
pub mod weights;
pub mod whisper;

/// Why model files cannot be used. Each error names the file, and the tensor or key.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{file} cannot be used")]
    Gguf {
        file: String,
        source: crate::gguf::Error,
    },
    #[error("{file} cannot be used")]
    Safetensors {
        file: String,
        source: crate::safetensors::Error,
    },
    #[error("cannot read {file}")]
    Read {
        file: String,
        source: std::io::Error,
    },
    #[error("the tokenizer of {file} cannot be used")]
    Tokenizer {
        file: String,
        source: crate::gguf::Error,
    },
    #[error("{file}: {reason}")]
    Format { file: String, reason: String },
    #[error("{file}: key `{key}` {reason}")]
    Key {
        file: String,
        key: String,
        reason: String,
    },
    #[error("{file}: tensor `{tensor}` {reason}")]
    Tensor {
        file: String,
        tensor: String,
        reason: String,
    },
    #[error("the model has no file `{0}`")]
    NoFile(String),
}
