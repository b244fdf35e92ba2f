//! A dry run, in which simulated GPUs count memory and launches but compute nothing; see `tests/gpu/full_size.py`.
//!
//! Everything is allocated, compiled and launched as usual, checks included. But weights are neither
//! converted nor copied, and n-gram tables and their rows are only counted. Wrong numbers fail no check.
//! Only a build for tests can begin one.

#[cfg(feature = "cuda-tests")]
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

#[cfg(feature = "cuda-tests")]
static IS_DRY_RUN: AtomicBool = AtomicBool::new(false);

/// Makes the rest of this process a dry run.
#[cfg(feature = "cuda-tests")]
pub fn begin() {
    IS_DRY_RUN.store(true, Relaxed);
}

#[inline]
pub fn is_on() -> bool {
    #[cfg(feature = "cuda-tests")]
    return IS_DRY_RUN.load(Relaxed);
    #[cfg(not(feature = "cuda-tests"))]
    false
}

/// Lets a check of numbers pass in a dry run.
pub fn ignore_failure(result: Result<(), String>) -> Result<(), String> {
    if is_on() { Ok(()) } else { result }
}

/// How long a step has taken. A dry run must get the largest chunks, however slow its machine is.
pub fn step_duration(begun: Instant) -> Duration {
    if is_on() {
        Duration::from_millis(1)
    } else {
        begun.elapsed()
    }
}
