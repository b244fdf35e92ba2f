//! Notices every launch, copy and all-reduce that a GPU's driver has refused.
//!
//! CubeCL only marks the buffers that the work would have written, and the next kernel or graph that writes any part of
//! one removes the mark. That happens to KV caches, stacked experts, gathered logits, and within Burn's own operations.
//! But CubeCL also logs each failure, and watching that log costs a launch nothing. `tests/gpu/run refusals` fails if
//! an upgrade changes those records.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::ThreadId;

use super::Error;

/// The cause of each GPU's first refusal, by CubeCL's thread for that GPU. It stays, because a KV cache may now be
/// wrong.
static FIRST_DRIVER_REFUSAL_BY_GPU: Mutex<Vec<(ThreadId, String)>> = Mutex::new(Vec::new());

/// Fails if any work has been refused. Call it after reading a step's results, and before using them.
pub fn check() -> Result<(), Error> {
    match causes().first() {
        Some((_, cause)) => Err(Error::DriverRefused(cause.clone())),
        None => Ok(()),
    }
}

#[cfg(feature = "gpu")]
pub(super) fn watch_log() {
    izar_common::logging::set_warning_hook(|record| {
        let is_refusal = match record.target() {
            "cubecl_runtime::logging::server" => true,
            "cubecl_runtime::client" => record.level() == log::Level::Error,
            // Queued work has panicked, and nobody waits for it.
            "cubecl_common::device::handle::channel::task" => true,
            _ => false,
        };
        let thread = std::thread::current().id();
        if is_refusal && !has_refusal(thread) {
            let cause = super::check::root_cause(&record.args().to_string());
            causes().push((thread, cause));
        }
    });
}

/// Runs the check of a kernel or a graph. If it fails, the caller falls back or gives up, so what this GPU
/// has refused during it is forgotten. Earlier refusals stay, and so do those of other GPUs.
#[cfg(feature = "gpu")]
pub(super) fn forget_if_check_fails<T>(
    gpu: &super::Gpu,
    check: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    // This also waits until the queued work has reached the driver.
    let gpu_thread = || gpu.run_on_gpu_thread(|| std::thread::current().id());
    let had_refusal = has_refusal(gpu_thread());
    let result = check();
    if result.is_err() && !had_refusal {
        let this_gpu_thread = gpu_thread();
        causes().retain(|(thread, _)| *thread != this_gpu_thread);
    }
    result
}

#[cfg(feature = "gpu")]
fn has_refusal(gpu_thread: ThreadId) -> bool {
    causes().iter().any(|(thread, _)| *thread == gpu_thread)
}

fn causes() -> MutexGuard<'static, Vec<(ThreadId, String)>> {
    FIRST_DRIVER_REFUSAL_BY_GPU
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}
