//! Keeps the state the same on all controllers of a site, and durable: Raft, the sealed texts, backups,
//! migration, and the return of a member that lost its disk.
//!
//! Uses `izar-state` and `izar-disk`. It knows no agents and no requests.
#![forbid(unsafe_code)]

pub mod backup;
mod format0;
pub mod members;
pub mod mend;
pub mod migrate;
pub mod raft;
pub mod rejoin;
pub mod scrub;
pub mod texts;

pub use izar_disk as store;
