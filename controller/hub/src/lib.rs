//! Downloads models from Hugging Face, its mirrors and ModelScope.
//!
//! A pull has two steps. [`Outline::fetch`] chooses the files, and checks the model's configuration
//! without its weights. [`Outline::download`] then brings the files to a [`Destination`]: a local
//! [`Folder`], or a controller. Whatever a hub says is untrusted input.
//!
//! The crate `hf-hub` is not used, because it knows only one of the hubs. Every call blocks. Uses only
//! the crates of `common`.
#![forbid(unsafe_code)]

mod connection;
mod download;
mod folder;
mod local;
mod names;
mod outline;
mod repository;
mod retry;
mod select;
mod settings;
pub mod sums;

pub use download::{Destination, PIECE_BYTES};
pub use folder::Folder;
pub use local::locate;
pub use names::{FilePath, Reference};
pub use outline::{Outline, Purpose};
pub use select::{FILE_LIMIT, gguf_in, is_configuration, is_for_engines};
pub use settings::{Hub, Settings};
pub use sums::File;
