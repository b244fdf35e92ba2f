//! Makes a thread give way to those that answer requests.
//!
//! A request passes through about ten threads. If long work occupies every processor at the same priority,
//! each of them waits for a time slice. Without privileges, a thread cannot get its priority back, and the
//! threads that it starts inherit it. So never call this on a thread of a shared pool.

use thread_priority::{
    NormalThreadSchedulePolicy as Policy, ThreadPriority, ThreadSchedulePolicy,
    set_thread_priority_and_policy, thread_native_id,
};

/// With this variable, no thread gives way. Tests set it, because they would starve each other's long work.
pub const EQUAL_PRIORITY: &str = "IZAR_TEST_EQUAL_PRIORITY";

/// Nice 10 on the library's scale, which runs from 0 (nice 19) to 99 (nice -20).
const NICE_10: u8 = 22;

/// Leaves this thread about a tenth of a processor that another one wants, so its work still ends.
pub fn lower() {
    let nice = NICE_10.try_into().expect("it is on the scale");
    set(Policy::Batch, ThreadPriority::Crossplatform(nice));
}

/// Leaves this thread only the time that no other one wants. Any other thread interrupts it at once.
pub fn idle() {
    set(Policy::Idle, ThreadPriority::Min);
}

fn set(policy: Policy, priority: ThreadPriority) {
    if std::env::var_os(EQUAL_PRIORITY).is_some() {
        return;
    }
    let policy = ThreadSchedulePolicy::Normal(policy);
    // A sandbox may forbid it, or the process may be nicer already. No result depends on it.
    if let Err(error) = set_thread_priority_and_policy(thread_native_id(), priority, policy) {
        log::debug!(error:%; "cannot lower the priority of a thread");
    }
}
