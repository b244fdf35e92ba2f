//! Lowers a thread's scheduling priority, so that it yields to the threads that serve requests.
//!
//! A request passes through about ten threads. If long work occupies every processor at the same priority,
//! each of them waits for a time slice. Without privileges, a thread cannot get its priority back, and the
//! threads that it starts inherit it. So never call this on a thread of a shared pool.

use thread_priority::{
    NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy,
    set_thread_priority_and_policy, thread_native_id,
};

/// If this environment variable is set, no priority is lowered. Tests set it, because they would starve each other's
/// long work.
pub const EQUAL_THREAD_PRIORITY_ENV: &str = "IZAR_TEST_EQUAL_PRIORITY";

/// Nice 10 on the library's scale, which runs from 0 (nice 19) to 99 (nice -20).
const NICE_10_PRIORITY: u8 = 22;

/// Leaves this thread about a tenth of a contended processor, so its work still ends.
pub fn lower() {
    let nice = NICE_10_PRIORITY.try_into().expect("it is on the scale");
    set_priority(
        NormalThreadSchedulePolicy::Batch,
        ThreadPriority::Crossplatform(nice),
    );
}

/// Runs this thread only while the processor is otherwise idle. Any other thread preempts it at once.
pub fn lower_to_idle() {
    set_priority(NormalThreadSchedulePolicy::Idle, ThreadPriority::Min);
}

fn set_priority(policy: NormalThreadSchedulePolicy, priority: ThreadPriority) {
    if std::env::var_os(EQUAL_THREAD_PRIORITY_ENV).is_some() {
        return;
    }
    let policy = ThreadSchedulePolicy::Normal(policy);
    // A sandbox may forbid it, or the process may be nicer already. No result depends on it.
    if let Err(error) = set_thread_priority_and_policy(thread_native_id(), priority, policy) {
        log::debug!(error:%; "cannot lower the priority of a thread");
    }
}
