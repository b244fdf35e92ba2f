//! A worker that supervises another engine: vLLM, SGLang or llama.cpp.
//!
//! To its agent, it is like any worker. It starts the engine as its child, or attaches a running one, and
//! turns each job into one HTTP stream. Only token ids go in and out, so templates, tool calls, filters and
//! quotas stay with the controller. On any failure it ends all its processes and exits; the agent restarts it.
//!
//! An engine is checked, not trusted: `capabilities` finds out what it can do before it serves, and `job` checks each
//! answer.
//!
//! `dialect` has a file for each kind of engine. Uses only the crates in `common`.
#![forbid(unsafe_code)]

mod capabilities;
mod dialect;
pub mod exit_cause;
mod files;
mod group;
mod http;
mod job;
mod launch;
mod metrics;
pub mod prefix_cache;
pub mod processes;
pub mod progress;
pub mod settings;
mod slots;
mod thinking;
pub mod worker;
