//! Reads and checks model files, for the controller at import and for workers when they load.
//!
//! - `gguf`, `safetensors`, `pytorch`: the file formats.
//! - `hub_files`: which files of a downloaded folder are used.
//! - `model`: a model's config, and its weights by canonical names.
//! - `adapter`: LoRA adapters.
//!
//! Uses only `izar-common`. It computes nothing, and knows no prompts.
#![forbid(unsafe_code)]

pub mod adapter;
mod byte_source;
pub mod gguf;
pub mod hub_files;
pub mod model;
mod pytorch;
pub mod safetensors;
mod tensor;

pub use byte_source::ModelFileLocation;
