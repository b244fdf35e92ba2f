//! Replicates the state to all controllers of a site and makes it durable: Raft, the store of sealed texts, and the
//! rejoin of a member that lost its disk. `raft` describes the path of one command.
//!
//! Uses `izar-state`, `izar-disk`, `izar-config` and `izar-admin-types`. It knows no agents, no requests and no
//! backups: its caller says how a snapshot is encoded (`rejoin::SnapshotCodec`).
#![forbid(unsafe_code)]

pub mod chunk_pipe;
pub mod members;
pub mod raft;
pub mod rejoin;
pub mod scrub;
pub mod text_repair;
pub mod texts;

pub use izar_disk as store;
