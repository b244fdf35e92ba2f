//! Distributes large model files in pieces, much like BitTorrent: from all controllers at once, and between agents.
//!
//! A controller ([`ControllerSeeder`]) hashes the pieces of a file while it verifies the whole, and acts as the tracker
//! that tells agents about each other. An agent ([`AgentSwarm`]) checks each piece against that list of hashes, and can
//! pass it on at once. So agents trust only controllers. Files travel as they are stored, encrypted or not.
//!
//! Nobody announces single pieces. An agent names the next ones that it lacks, and the source sends
//! the one that it has sent least often. Controllers are always among the sources, so agents that
//! cannot reach each other lose no time. This crate may use only `izar-common`.
#![forbid(unsafe_code)]

use std::io;
use std::sync::{Mutex, MutexGuard};

use izar_common::quic::bulk;

mod complete_file;
mod download;
mod fetch;
mod lists;
mod picker;
mod pieces;
pub mod protocol;
mod seed;
mod source;
mod swarm;
#[cfg(test)]
mod tests;
mod tracker;
mod upload;

pub use download::DownloadedBytesBySource;
pub use fetch::{Error, ModelFileFetcher};
pub use pieces::is_sent_in_pieces;
pub use seed::ControllerSeeder;
pub use swarm::{AgentSwarm, SpreadSettings};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic while the lock is held")
}

/// Runs disk I/O or hashing on a thread of low priority.
async fn offload_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    bulk::runtime()
        .spawn_blocking(|| izar_common::tasks::catching_panic_blocking("piece-file", work))
        .await?
        .map_err(std::io::Error::other)?
}
