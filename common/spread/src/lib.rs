//! Spreads large model files in pieces: from all controllers at once, and between agents.
//!
//! A controller ([`Seed`]) hashes the pieces of a file while it checks the whole, and tells agents
//! about each other. An agent ([`Swarm`]) checks each piece against that list, and can pass it on at
//! once. So agents trust only controllers. Files travel as they are stored, encrypted or not.
//!
//! Nobody announces single pieces. An agent names the next ones that it lacks, and the source sends
//! the one that it has sent least often. Controllers are always among the sources, so agents that
//! cannot reach each other lose no time. This crate may use only `izar-common`.
#![forbid(unsafe_code)]

use std::io;
use std::sync::{Mutex, MutexGuard};

use izar_common::quic::bulk;

mod download;
mod fetch;
mod lists;
mod picker;
mod pieces;
pub mod protocol;
mod seed;
mod source;
mod stored;
mod swarm;
#[cfg(test)]
mod tests;
mod tracker;
mod upload;

pub use download::Received;
pub use fetch::{Error, Fetcher};
pub use pieces::is_spread;
pub use seed::Seed;
pub use swarm::{Settings, Swarm};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic while the lock is held")
}

/// Runs disk I/O or hashing on a thread of low priority.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    bulk::runtime()
        .spawn_blocking(|| izar_common::tasks::attempt_here("piece-file", work))
        .await?
        .map_err(std::io::Error::other)?
}
