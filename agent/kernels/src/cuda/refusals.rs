//! Notices every launch, copy and sum that a card's driver has refused.
//!
//! CubeCL only marks the buffers that the work would have written, and the next kernel or graph that writes
//! any part of one removes the mark. That happens to caches, stacked experts, joined logits, and within Burn's
//! own operations. But CubeCL also logs each failure, and watching that log costs a launch nothing.
//! `tests/gpu/run refusals` fails if an upgrade changes those records.

use std::sync::{Mutex, MutexGuard, PoisonError};

use super::Error;

/// The cause of the first refusal on any card of this process. It stays, because a cache may now be wrong.
static FIRST: Mutex<Option<String>> = Mutex::new(None);

/// Fails if any work has been refused. Call it after reading a step's results, and before using them.
pub fn check() -> Result<(), Error> {
    first().clone().map(Error::Refused).map_or(Ok(()), Err)
}

#[cfg(feature = "gpu")]
pub(super) fn watch() {
    izar_common::logging::watch(|record| {
        let is_refusal = match record.target() {
            "cubecl_runtime::logging::server" => true,
            "cubecl_runtime::client" => record.level() == log::Level::Error,
            _ => false,
        };
        if is_refusal {
            first().get_or_insert_with(|| super::check::root_cause(&record.args().to_string()));
        }
    });
}

/// For a fast path that has failed its check: a slower one does its work again.
#[cfg(feature = "gpu")]
pub(super) fn forget() {
    *first() = None;
}

fn first() -> MutexGuard<'static, Option<String>> {
    FIRST.lock().unwrap_or_else(PoisonError::into_inner)
}
