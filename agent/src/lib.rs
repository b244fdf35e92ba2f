//! The agent: runs models on one server and reports to the controllers.
//!
//! The agent process: `daemon` starts and stops its parts. `link` keeps a session with every controller. `reconcile`
//! compares the workers that should run with those that do, and `worker` supervises one process per replica. `gpu`
//! monitors the health of the GPUs, and `repairs` carries out the repairs that the leader orders.
//!
//! A worker process is the same program, running `izar-engine`. Only the commands compute here: `bench` measures the
//! engine, `inspect` describes a model, and `probe` runs known-answer tests on a device. This crate may use all others
//! in `agent` and `common`, but never the controller's. Development builds do not optimize it, so it has no hot loops.
//!
//! `repair_helper` is the only part that runs as root: a process for each request, which resets a
//! GPU, ends the processes that use it, or restarts the server. An agent stores nothing that must
//! survive it: the controllers send everything again.
#![forbid(unsafe_code)]

pub mod bench;
mod binding;
pub mod config;
pub mod config_report;
pub mod cuda_inventory;
pub mod daemon;
#[cfg(test)]
mod fixtures;
pub mod gpu;
mod incident_report;
pub mod inspect;
pub mod link;
pub mod probe;
pub mod reconcile;
pub mod repair_helper;
pub mod repairs;
mod threads;
pub mod worker;
