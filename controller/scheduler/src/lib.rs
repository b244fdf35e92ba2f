//! Decides which worker runs where (`planner`), which request is next (`queue`), which worker gets it
//! (`routing`), and what to do about faulty GPUs (`gpus`), from the state and the agents' reports (`fleet`).
//!
//! Uses `izar-state`. Pure: no I/O and no threads; the time and seeds are arguments.
#![forbid(unsafe_code)]

pub mod fixture;
pub mod fleet;
pub mod gpus;
pub mod paces;
pub mod planner;
pub mod prefixes;
pub mod queue;
pub mod room;
pub mod routing;
pub mod takeovers;
