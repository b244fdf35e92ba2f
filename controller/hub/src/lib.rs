//! Downloads models from Hugging Face, its mirrors and ModelScope.
//!
//! A pull has two steps. [`DownloadPlan::fetch`] chooses the files, and checks the model's configuration without its
//! weights. [`DownloadPlan::download`] then downloads the files to a [`DownloadDestination`]: a local
//! [`DownloadFolder`], or a controller. Whatever a hub sends is untrusted input.
//!
//! The crate `hf-hub` is not used, because it knows only one of the hubs. Every call blocks. Uses only
//! the crates of `common`.
#![forbid(unsafe_code)]

mod address;
pub mod checksums;
mod connection;
mod download;
mod folder;
mod local;
mod names;
mod plan;
mod repository;
mod retry;
mod select;
mod settings;

pub use address::is_address;
pub use checksums::File;
pub use download::{DownloadDestination, MAX_PIECE_BYTES};
pub use folder::DownloadFolder;
pub use local::resolve_local_path;
pub use names::{HubModelRef, ModelFilePath};
pub use plan::{DownloadPlan, ModelPullOptions};
pub use retry::is_unreachable;
pub use select::{MAX_MODEL_FILES, find_gguf, is_configuration, is_for_external_engines};
pub use settings::{HubProtocol, HubSettings, HubSite};
