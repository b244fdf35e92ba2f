//! Reads and checks model files, for the controller at import and for workers when they load.
//!
//! - `gguf`, `safetensors`, `pytorch`: the containers.
//! - `published`: which files of a downloaded folder count.
//! - `model`: a model's shape, and its weights by canonical names.
//! - `adapter`: LoRA adapters.
//!
//! Uses only `izar-common`. It computes nothing, and knows no prompts.
#![forbid(unsafe_code)]

pub mod adapter;
pub mod gguf;
pub mod model;
pub mod published;
mod pytorch;
pub mod safetensors;
mod source;
mod tensor;

pub use source::Location;
