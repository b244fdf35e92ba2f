//! Notices every launch, copy and sum that a card's driver has refused.
//!
//! CubeCL only marks the buffers that the work would have written, and the next kernel or graph that writes
//! any part of one removes the mark. That happens to caches, stacked experts, joined logits, and within Burn's
//! own operations. But CubeCL also logs each failure, and watching that log costs a launch nothing.
//! `tests/gpu/run refusals` fails if an upgrade changes those records.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::ThreadId;

use super::Error;

/// The cause of each card's first refusal, by CubeCL's thread for that card. It stays, because a cache may
/// now be wrong.
static CAUSES: Mutex<Vec<(ThreadId, String)>> = Mutex::new(Vec::new());

/// Fails if any work has been refused. Call it after reading a step's results, and before using them.
pub fn check() -> Result<(), Error> {
    match causes().first() {
        Some((_, cause)) => Err(Error::Refused(cause.clone())),
        None => Ok(()),
    }
}

#[cfg(feature = "gpu")]
pub(super) fn watch() {
    izar_common::logging::watch(|record| {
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

/// Runs the check of a kernel or a graph. If it fails, the caller falls back or gives up, so what this card
/// has refused during it is forgotten. Earlier refusals stay, and so do those of other cards.
#[cfg(feature = "gpu")]
pub(super) fn trial<T>(
    card: &super::Card,
    check: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    // This also waits until the queued work has reached the driver.
    let card_thread = || card.directly(|| std::thread::current().id());
    let had_refusal = has_refusal(card_thread());
    let result = check();
    if result.is_err() && !had_refusal {
        let own = card_thread();
        causes().retain(|(thread, _)| *thread != own);
    }
    result
}

#[cfg(feature = "gpu")]
fn has_refusal(card_thread: ThreadId) -> bool {
    causes().iter().any(|(thread, _)| *thread == card_thread)
}

fn causes() -> MutexGuard<'static, Vec<(ThreadId, String)>> {
    CAUSES.lock().unwrap_or_else(PoisonError::into_inner)
}
