//! Decides which worker runs where (`planner`), which request is next (`queue`), which worker gets it (`routing`), and
//! what to do about faulty GPUs (`gpu_health`, `repairs`), from the state and the agents' reports (`fleet`). `sizing`
//! chooses a deployment's precision, split and KV cache size, `scaling` its number of replicas, and `idle` when it is
//! unloaded.
//!
//! Uses `izar-state`, `izar-sizing` and `izar-admin-types`.
//! Pure: no I/O and no threads; the time and seeds are arguments.
#![forbid(unsafe_code)]

pub mod capacity;
pub mod disks;
pub mod duplicates;
pub mod fixture;
pub mod fleet;
pub mod gpu_health;
pub mod gpu_inventory;
pub mod idle;
mod offload;
pub mod outliers;
pub mod planner;
pub mod planted;
pub mod prefix_cache;
pub mod queue;
pub mod repairs;
pub mod restarts;
pub mod routing;
mod routing_error;
pub mod scaling;
pub mod sizing;
pub mod stragglers;
pub mod suspects;
pub mod takeovers;
pub mod work;
