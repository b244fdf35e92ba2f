//! Decides which worker runs where (`planner`), which request is next (`queue`), which worker gets it
//! (`routing`), and what to do about faulty GPUs (`gpus`, `repairs`), from the state and the agents'
//! reports (`fleet`). `sizing` chooses a deployment's precision, split and cache, `scaling` its number of
//! replicas, and `idle` when it is unloaded.
//!
//! Uses `izar-state`, `izar-sizing` and `izar-admin-types`.
//! Pure: no I/O and no threads; the time and seeds are arguments.
#![forbid(unsafe_code)]

pub mod cards;
pub mod copies;
pub mod disks;
pub mod fixture;
pub mod fleet;
pub mod gpus;
pub mod idle;
mod no_place;
mod offload;
pub mod paces;
pub mod planner;
pub mod planted;
pub mod prefixes;
pub mod queue;
pub mod repairs;
pub mod restarts;
pub mod room;
pub mod routing;
pub mod scaling;
pub mod sick;
pub mod sizing;
pub mod suspects;
pub mod takeovers;
