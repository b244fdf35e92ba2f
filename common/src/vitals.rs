//! Detects hanging loops: each loop promises when it will next report, and one thread checks that
//! it does.
//!
//! The service manager ends a process that does not report in time that it is alive. A timer could
//! keep reporting while everything else hangs; here the process reports only while every loop keeps
//! its promise. A loop that waits for work or for the network promises nothing meanwhile: it rests.
//! A process has one watchdog, just as it has one log, so this is global. `/healthz` reports the
//! same loops. A promise costs one atomic store. This module never ends the process itself.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use crate::{events, tasks};

/// Fractions of the watchdog's limit: how often the loops are checked, how late a loop may be
/// before it counts as hanging (under load everything is late), and how often idle loops report.
const CHECKS: u32 = 6;
const PATIENCE: u32 = 3;
const REPORTS: u32 = 12;

/// The due time of a loop that rests.
const NEVER: u64 = u64::MAX;

static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
static LOOPS: Mutex<Vec<Weak<Promise>>> = Mutex::new(Vec::new());
/// The watchdog's limit, once there is a watchdog.
static WATCHED: OnceLock<Duration> = OnceLock::new();

#[derive(Debug)]
struct Promise {
    name: String,
    /// When the loop must report next, in milliseconds since the process started.
    due_ms: AtomicU64,
}

/// A loop's handle. Dropping it means that the loop has ended, and ends its promise.
#[derive(Debug)]
pub struct Vital(Arc<Promise>);

impl Vital {
    /// Creates a handle; the loop rests at first.
    pub fn new(name: impl Into<String>) -> Self {
        let promise = Arc::new(Promise {
            name: name.into(),
            due_ms: AtomicU64::new(NEVER),
        });
        loops().push(Arc::downgrade(&promise));
        Self(promise)
    }

    /// Promises that the loop reports again within this time.
    pub fn promise(&self, within: Duration) {
        self.0
            .due_ms
            .store(now_ms().saturating_add(millis(within)), Relaxed);
    }

    /// Promises a report soon: the loop does something that takes no noticeable time.
    pub fn work(&self) {
        self.promise(Duration::ZERO);
    }

    /// Ends the promise while the loop waits for others.
    pub fn rest(&self) {
        self.0.due_ms.store(NEVER, Relaxed);
    }

    /// Waits until it is time to report again, and promises that report. For loops that wait for
    /// work, so that idle ones are checked as well. Waits forever without a watchdog.
    /// Cancellation-safe.
    pub async fn sign(&self) {
        match WATCHED.get() {
            Some(limit) => {
                self.promise(*limit / REPORTS);
                tokio::time::sleep(*limit / REPORTS).await;
            }
            None => std::future::pending().await,
        }
    }
}

/// Starts a thread that checks all loops for as long as the process runs. While every loop keeps
/// its promise, it calls `well` several times within `limit`. A second call does nothing.
pub fn watch(limit: Duration, well: impl Fn() + Send + 'static) {
    if WATCHED.set(limit).is_err() {
        return;
    }
    let check = move || {
        let mut hanging = Vec::new();
        loop {
            let late = late(&promises(), now_ms(), millis(limit / PATIENCE));
            log_changes(&late, &mut hanging);
            if late.is_empty() {
                well();
            }
            sleep_awake(limit / CHECKS);
        }
    };
    tasks::thread("watchdog", check).expect("the system has room for a thread");
}

/// The names of the loops that hang now. Empty before [`watch`].
pub fn hanging() -> Vec<String> {
    let Some(limit) = WATCHED.get() else {
        return Vec::new();
    };
    let late = late(&promises(), now_ms(), millis(*limit / PATIENCE));
    late.into_iter().map(|(name, _)| name).collect()
}

/// Reports for the runtime itself. Runs until it is dropped, and does nothing without a watchdog.
pub async fn runtime_turns() {
    let vital = Vital::new("runtime");
    loop {
        vital.sign().await;
    }
}

/// Sleeps, and again if the whole process was suspended meanwhile, so that its loops can report first.
fn sleep_awake(time: Duration) {
    let began = Instant::now();
    std::thread::sleep(time);
    if began.elapsed() > 2 * time {
        std::thread::sleep(time / CHECKS);
    }
}

/// Logs each loop once when it starts to hang, and once when it continues.
fn log_changes(late: &[(String, u64)], hanging: &mut Vec<String>) {
    hanging.retain(|name| {
        let still = late.iter().any(|(other, _)| other == name);
        if !still {
            log::info!(loop_name = name.as_str(); "a loop continues");
        }
        still
    });
    for (name, late_ms) in late {
        if !hanging.contains(name) {
            log::error!(message_id = events::WATCHDOG_STARVES, loop_name = name.as_str(), late_ms = *late_ms; "a loop hangs, the watchdog is not fed");
            hanging.push(name.clone());
        }
    }
}

/// The loops that are later than allowed, and by how many milliseconds.
fn late(promises: &[(String, u64)], now_ms: u64, patience_ms: u64) -> Vec<(String, u64)> {
    let overdue = |due: u64| now_ms.checked_sub(due).filter(|late| *late > patience_ms);
    promises
        .iter()
        .filter_map(|(name, due)| Some((name.clone(), overdue(*due)?)))
        .collect()
}

fn promises() -> Vec<(String, u64)> {
    let mut loops = loops();
    loops.retain(|promise| promise.strong_count() > 0);
    let there = loops.iter().filter_map(Weak::upgrade);
    there
        .map(|promise| (promise.name.clone(), promise.due_ms.load(Relaxed)))
        .collect()
}

fn loops() -> MutexGuard<'static, Vec<Weak<Promise>>> {
    // No panic can leave the list half changed.
    LOOPS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn now_ms() -> u64 {
    millis(BEGIN.elapsed())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(NEVER)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(promises: &[(&str, u64)], now_ms: u64, expected: &[(&str, u64)]) {
        let owned = |list: &[(&str, u64)]| -> Vec<_> {
            list.iter().map(|(n, ms)| ((*n).to_owned(), *ms)).collect()
        };
        assert_eq!(late(&owned(promises), now_ms, 100), owned(expected));
    }

    #[test]
    fn a_loop_is_late_after_the_allowed_delay_and_never_while_it_rests() {
        check(&[], 1_000, &[]);
        check(&[("raft", 950), ("link", NEVER)], 1_000, &[]);
        check(
            &[("raft", 900), ("link", 899), ("net", 5_000)],
            1_000,
            &[("link", 101)],
        );
        check(&[("raft", NEVER)], NEVER - 1, &[]);
    }

    #[test]
    fn a_loop_that_ended_is_never_late() {
        let vital = Vital::new("short-lived");
        vital.work();
        let of_ours = || {
            promises()
                .into_iter()
                .filter(|(name, _)| name == "short-lived")
                .count()
        };
        assert_eq!(of_ours(), 1);
        drop(vital);
        assert_eq!(of_ours(), 0);
    }
}
