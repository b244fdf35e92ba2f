//! Runs a long computation at a low priority while its caller waits.
//!
//! The work gets a new thread, because a thread cannot get its priority back. That thread is outside of
//! the runtime, so the runtime's threads cannot inherit the priority either.

use std::thread;

use tokio::runtime::{Handle, RuntimeFlavor};

/// Parsing or writing this much JSON takes about a millisecond.
const JSON_THREAD_OFFLOAD_THRESHOLD_BYTES: usize = 256 << 10;

const OFFLOAD_THREAD_NAME: &str = "background";

/// Does work on this many bytes of JSON: with [`offload()`] if it takes long, and otherwise inline.
pub fn offload_if_large<T: Send>(bytes: usize, work: impl FnOnce() -> T + Send) -> T {
    if bytes > JSON_THREAD_OFFLOAD_THRESHOLD_BYTES {
        offload(work)
    } else {
        work()
    }
}

/// Runs `work` at a low priority. Meanwhile the runtime's other tasks move to another thread.
pub fn offload<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(|| run_on_new_thread(work)),
        // This includes work that is already offloaded.
        _ => work(),
    }
}

fn run_on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let mut work = Some(work);
    let mut run = || work.take().expect("it runs on one of two threads")();
    let joined = thread::scope(|scope| {
        let started = thread::Builder::new()
            .name(OFFLOAD_THREAD_NAME.into())
            .spawn_scoped(scope, || {
                izar_common::priority::lower();
                run()
            });
        started.map(|thread| thread.join())
    });
    match joined {
        Ok(Ok(output)) => output,
        Ok(Err(panic)) => std::panic::resume_unwind(panic),
        // The process is at its limit of threads.
        Err(_) => run(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn only_long_work_gets_a_thread_and_only_one() {
        let here = thread::current().id();
        assert_eq!(
            offload_if_large(JSON_THREAD_OFFLOAD_THRESHOLD_BYTES, thread::current).id(),
            here
        );

        let (outer, inner) = offload_if_large(JSON_THREAD_OFFLOAD_THRESHOLD_BYTES + 1, || {
            (thread::current(), offload(thread::current))
        });
        assert_eq!(
            (outer.name(), outer.id()),
            (Some(OFFLOAD_THREAD_NAME), inner.id())
        );

        let pooled = tokio::task::spawn_blocking(|| offload(thread::current));
        assert_eq!(pooled.await.unwrap().name(), Some(OFFLOAD_THREAD_NAME));
    }
}
