//! The test harness for the stories: starts the whole system as real processes and observes it from
//! outside.
//!
//! - `cluster` runs `izar dev`, and `far` adds an agent to it whose link can be cut.
//! - `nodes` runs daemons with their own certificates and configurations; `gpus` simulates their GPUs.
//! - `client` sends requests over HTTPS, `openai` does so through the real packages, `cli` runs `izar`.
//! - `relay` forwards and records traffic; `manager`, `journal` and `store` replace systemd, journald
//!   and an S3-compatible store.
//! - `prerequisites` installs packages, and reports what a machine cannot run.
//! - `tiny` is a model whose answers are the same every time, and `hold` stops the echo model's
//!   answers at a token.
//! - `ports` reserves ports among all tests on the machine.
//! - `logs` turns every warning that a story does not expect into a failure, and `waiting` waits for
//!   conditions.
//!
//! Nothing here knows how a daemon works inside.
#![forbid(unsafe_code)]

pub mod binaries;
pub mod cli;
pub mod client;
pub mod cluster;
pub mod far;
pub mod gpus;
pub mod hold;
pub mod journal;
pub mod logs;
pub mod manager;
pub mod nodes;
pub mod openai;
pub mod ports;
pub mod prerequisites;
pub mod process;
pub mod program;
pub mod python;
pub mod relay;
pub mod store;
pub mod tiny;
pub mod waiting;

use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

static MACHINE: RwLock<()> = RwLock::new(());

/// Reserves the machine for one story that measures time or load, or computes for seconds.
pub fn exclusive() -> RwLockWriteGuard<'static, ()> {
    MACHINE.write().unwrap_or_else(PoisonError::into_inner)
}

/// Shares the machine with other stories that mostly wait. As many run at once as the test runner
/// has threads.
pub fn shared() -> RwLockReadGuard<'static, ()> {
    MACHINE.read().unwrap_or_else(PoisonError::into_inner)
}
