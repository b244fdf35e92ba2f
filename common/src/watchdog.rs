//! Detects hanging loops: each loop sets a deadline for its next heartbeat, and one thread checks the deadlines.
//!
//! The service manager ends a process that does not report in time that it is alive. A timer could keep reporting while
//! everything else hangs; here the process reports only while every loop meets its deadline. A loop that waits for work
//! or for the network has no deadline meanwhile. A process has one watchdog, just as it has one log, so this is global.
//! `/healthz` reports the same loops. A heartbeat costs one atomic store. This module never ends the process itself.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use crate::{events, tasks};

/// Divisors of the watchdog's timeout. They give how often the loops are checked, how late a loop may be before it
/// counts as hanging (under load everything is late), and how often idle loops send a heartbeat.
const CHECKS_PER_WATCHDOG_TIMEOUT: u32 = 6;
const WATCHDOG_GRACE_PERIOD_DIVISOR: u32 = 3;
const HEARTBEATS_PER_WATCHDOG_TIMEOUT: u32 = 12;

/// The deadline of a loop that waits for others.
const NO_WATCHDOG_DEADLINE: u64 = u64::MAX;

static WATCHDOG_CLOCK_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
static WATCHED_LOOPS: Mutex<Vec<Weak<WatchdogLoopDeadline>>> = Mutex::new(Vec::new());
/// The watchdog's timeout, once there is a watchdog.
static WATCHDOG_TIMEOUT: OnceLock<Duration> = OnceLock::new();

#[derive(Debug)]
struct WatchdogLoopDeadline {
    name: String,
    /// When the loop's next heartbeat is due, in milliseconds since the process started.
    due_ms: AtomicU64,
}

/// A [`WatchdogLoopDeadline`] at the time of a check.
struct WatchdogDeadlineSnapshot {
    name: String,
    due_ms: u64,
}

/// A loop that is later than allowed.
#[derive(Debug, PartialEq, Eq)]
struct WatchdogOverdueLoop {
    name: String,
    late_ms: u64,
}

/// A loop's handle to the watchdog. Dropping it means that the loop has ended, and removes its deadline.
#[derive(Debug)]
pub struct WatchdogHandle(Arc<WatchdogLoopDeadline>);

impl WatchdogHandle {
    /// Creates a handle. The loop has no deadline at first.
    pub fn new(name: impl Into<String>) -> Self {
        let deadline = Arc::new(WatchdogLoopDeadline {
            name: name.into(),
            due_ms: AtomicU64::new(NO_WATCHDOG_DEADLINE),
        });
        lock_loops().push(Arc::downgrade(&deadline));
        Self(deadline)
    }

    /// Sends a heartbeat, and sets the deadline of the next one to `timeout` from now.
    pub fn set_deadline(&self, timeout: Duration) {
        self.0
            .due_ms
            .store(now_ms().saturating_add(millis(timeout)), Relaxed);
    }

    /// Makes the next heartbeat due at once: the loop starts work that takes no noticeable time.
    pub fn begin_work(&self) {
        self.set_deadline(Duration::ZERO);
    }

    /// Removes the deadline while the loop waits for others.
    pub fn clear_deadline(&self) {
        self.0.due_ms.store(NO_WATCHDOG_DEADLINE, Relaxed);
    }

    /// Sets the deadline of the next heartbeat, and sleeps until then. For loops that wait for work, so that idle ones
    /// are checked as well. Waits forever without a watchdog. Cancellation-safe.
    pub async fn heartbeat(&self) {
        match WATCHDOG_TIMEOUT.get() {
            Some(timeout) => {
                self.set_deadline(*timeout / HEARTBEATS_PER_WATCHDOG_TIMEOUT);
                tokio::time::sleep(*timeout / HEARTBEATS_PER_WATCHDOG_TIMEOUT).await;
            }
            None => std::future::pending().await,
        }
    }
}

/// Starts a thread that checks all loops for as long as the process runs. While every loop meets its deadline, it calls
/// `on_healthy` several times within `timeout`. A second call does nothing.
pub fn start(timeout: Duration, on_healthy: impl Fn() + Send + 'static) {
    if WATCHDOG_TIMEOUT.set(timeout).is_err() {
        return;
    }
    let check = move || {
        let mut hanging = Vec::new();
        loop {
            let late = late_loops(
                &loop_deadlines(),
                now_ms(),
                millis(timeout / WATCHDOG_GRACE_PERIOD_DIVISOR),
            );
            log_changes(&late, &mut hanging);
            if late.is_empty() {
                on_healthy();
            }
            sleep_past_suspension(timeout / CHECKS_PER_WATCHDOG_TIMEOUT);
        }
    };
    tasks::thread("watchdog", check).expect("the system has room for a thread");
}

/// The names of the loops that hang now. Empty before [`start`].
pub fn hanging_loops() -> Vec<String> {
    let Some(timeout) = WATCHDOG_TIMEOUT.get() else {
        return Vec::new();
    };
    let late = late_loops(
        &loop_deadlines(),
        now_ms(),
        millis(*timeout / WATCHDOG_GRACE_PERIOD_DIVISOR),
    );
    late.into_iter().map(|late| late.name).collect()
}

/// Sends heartbeats for the async runtime itself. Runs until it is dropped, and does nothing without a watchdog.
pub async fn watch_runtime() {
    let watchdog = WatchdogHandle::new("runtime");
    loop {
        watchdog.heartbeat().await;
    }
}

/// Sleeps, and again if the whole process was suspended meanwhile, so that its loops can send a heartbeat first.
fn sleep_past_suspension(time: Duration) {
    let started = Instant::now();
    std::thread::sleep(time);
    if started.elapsed() > 2 * time {
        std::thread::sleep(time / CHECKS_PER_WATCHDOG_TIMEOUT);
    }
}

/// Logs each loop once when it starts to hang, and once when it continues.
fn log_changes(late: &[WatchdogOverdueLoop], hanging: &mut Vec<String>) {
    hanging.retain(|name| {
        let is_still_late = late.iter().any(|other| other.name == *name);
        if !is_still_late {
            log::info!(loop_name = name.as_str(); "a loop continues");
        }
        is_still_late
    });
    for WatchdogOverdueLoop { name, late_ms } in late {
        if !hanging.contains(name) {
            log::error!(message_id = events::WATCHDOG_STARVES, loop_name = name.as_str(), late_ms = *late_ms; "a loop hangs, the watchdog is not fed");
            hanging.push(name.clone());
        }
    }
}

/// The loops that are later than allowed, and by how many milliseconds.
fn late_loops(
    deadlines: &[WatchdogDeadlineSnapshot],
    now_ms: u64,
    grace_ms: u64,
) -> Vec<WatchdogOverdueLoop> {
    let overdue = |due: u64| now_ms.checked_sub(due).filter(|late| *late > grace_ms);
    deadlines
        .iter()
        .filter_map(|deadline| {
            Some(WatchdogOverdueLoop {
                name: deadline.name.clone(),
                late_ms: overdue(deadline.due_ms)?,
            })
        })
        .collect()
}

fn loop_deadlines() -> Vec<WatchdogDeadlineSnapshot> {
    let mut loops = lock_loops();
    loops.retain(|deadline| deadline.strong_count() > 0);
    let alive = loops.iter().filter_map(Weak::upgrade);
    alive
        .map(|deadline| WatchdogDeadlineSnapshot {
            name: deadline.name.clone(),
            due_ms: deadline.due_ms.load(Relaxed),
        })
        .collect()
}

fn lock_loops() -> MutexGuard<'static, Vec<Weak<WatchdogLoopDeadline>>> {
    // No panic can leave the list half changed.
    WATCHED_LOOPS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn now_ms() -> u64 {
    millis(WATCHDOG_CLOCK_ORIGIN.elapsed())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(NO_WATCHDOG_DEADLINE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(deadlines: &[(&str, u64)], now_ms: u64, expected: &[(&str, u64)]) {
        let snapshot = |&(name, due_ms): &(&str, u64)| WatchdogDeadlineSnapshot {
            name: name.to_owned(),
            due_ms,
        };
        let late_loop = |&(name, late_ms): &(&str, u64)| WatchdogOverdueLoop {
            name: name.to_owned(),
            late_ms,
        };
        let deadlines: Vec<_> = deadlines.iter().map(snapshot).collect();
        let expected: Vec<_> = expected.iter().map(late_loop).collect();
        assert_eq!(late_loops(&deadlines, now_ms, 100), expected);
    }

    #[test]
    fn a_loop_is_late_after_the_allowed_delay_and_never_while_it_rests() {
        check(&[], 1_000, &[]);
        check(&[("raft", 950), ("link", NO_WATCHDOG_DEADLINE)], 1_000, &[]);
        check(
            &[("raft", 900), ("link", 899), ("net", 5_000)],
            1_000,
            &[("link", 101)],
        );
        check(
            &[("raft", NO_WATCHDOG_DEADLINE)],
            NO_WATCHDOG_DEADLINE - 1,
            &[],
        );
    }

    #[test]
    fn a_loop_that_ended_is_never_late() {
        let watchdog = WatchdogHandle::new("short-lived");
        watchdog.begin_work();
        let of_ours = || {
            loop_deadlines()
                .into_iter()
                .filter(|deadline| deadline.name == "short-lived")
                .count()
        };
        assert_eq!(of_ours(), 1);
        drop(watchdog);
        assert_eq!(of_ours(), 0);
    }
}
