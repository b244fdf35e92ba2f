//! Keeps the state the same on all controllers of a site, and durable: Raft, the sealed texts, and the
//! return of a member that lost its disk.
//!
//! Uses `izar-state`, `izar-disk`, `izar-config` and `izar-admin-types`. It knows no agents, no requests
//! and no backups: its caller says how a copy of the state is encoded (`rejoin::Codec`).
#![forbid(unsafe_code)]

pub mod members;
pub mod mend;
pub mod pieces;
pub mod raft;
pub mod rejoin;
pub mod scrub;
pub mod texts;

pub use izar_disk as store;
