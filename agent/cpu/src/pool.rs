//! The thread pool that all kernels share. There is one for each process, and starting and joining
//! an operation takes about a microsecond.
//!
//! A step of a small model consists of hundreds of short operations, and waking threads for each
//! would cost more than the work itself. So a thread without tasks spins for a moment before it
//! sleeps. During a step it finds the next operation while it spins; an idle process uses no CPU
//! time. It never matters which thread runs a task, because no two tasks write to the same memory.
//!
//! While other workers are busy, some threads stay asleep; see [`cores`].
//!
//! Training has a second pool, whose threads run at idle priority.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;
use std::time::{Duration, Instant};

use izar_common::priority;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;

use super::{cores, numa, scaling};

/// Rounds of spinning before a thread sleeps, about 50 µs. Longer than the pauses between the
/// operations of a step, and too short to show in the load of an idle machine.
const SPINS_BEFORE_SLEEP: u32 = 2_000;

/// Rounds of spinning before the caller yields its core while it waits for the last tasks. If there
/// are more threads than free cores, those tasks may need that core.
const SPINS_BEFORE_YIELD: u32 = 200;

/// After [`SPINS_BEFORE_YIELD`] yields as well, the caller of the idle-priority pool sleeps for this long. A thread
/// that was interrupted within a task only moves to a core on which nothing runs.
const IDLE_PRIORITY_WAIT_SLEEP: Duration = Duration::from_micros(20);

/// How often a busy pool checks for other busy workers, which takes a few microseconds.
const CORE_SHARE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The number of threads, and the CPUs they run on.
#[derive(Debug, Clone, Default)]
pub struct ThreadPoolConfig {
    /// Includes the caller's thread. 0 means one thread for each core.
    pub count: usize,
    /// The CPUs to bind the threads to, one each, as Linux numbers them. If empty, threads are not
    /// bound.
    pub cpus: Vec<u32>,
    /// Binds each thread to all of `cpus` instead, such as those of a NUMA node. GPUs need this too: the
    /// threads of their libraries inherit the CPUs of the thread that opens them, and would crowd on one.
    pub shares_cpus: bool,
}

impl ThreadPoolConfig {
    /// `count` threads that are not bound to CPUs.
    pub fn unpinned(count: usize) -> Self {
        Self {
            count,
            cpus: Vec::new(),
            shares_cpus: false,
        }
    }
    /// Binds the calling thread, which has this index in the pool, to its CPU, and its memory to the NUMA
    /// nodes of the pool.
    pub fn bind(&self, index: usize) {
        let Some(&cpu) = self.cpus.get(index) else {
            return;
        };
        let mut affinity = CpuSet::new();
        let thread_cpus = if self.shares_cpus {
            &self.cpus[..]
        } else {
            &[cpu]
        };
        let bound = thread_cpus
            .iter()
            .try_for_each(|cpu| affinity.set(*cpu as usize))
            .and_then(|()| sched_setaffinity(Pid::from_raw(0), &affinity));
        // Not an error: the results do not depend on the CPU.
        bound.unwrap_or_else(|error| log::warn!(cpu, error:%; "cannot bind a thread to its CPU"));

        static NUMA_NODES: LazyLock<Vec<numa::NumaNode>> = LazyLock::new(numa::nodes);
        if let Err(error) = numa::bind_memory(&NUMA_NODES, &self.cpus)
            && index == 0
        {
            log::info!(error:%; "cannot set a NUMA policy; memory comes from the node that first uses it");
        }
    }
}

type PoolTaskFn<'a> = dyn Fn(usize) + Sync + 'a;

/// An operation. The pointer is valid until all tasks of the operation are finished; see
/// [`ThreadPool::run`].
#[derive(Clone, Copy)]
struct ParallelOperation {
    /// The operation's number, which a thread needs to take one of its tasks.
    epoch: u32,
    task: *const PoolTaskFn<'static>,
    tasks: u32,
}

/// Threads that run the tasks of one operation after another.
pub struct ThreadPool {
    shared: &'static ThreadPoolShared,
    /// The caller holds the lock while its operation runs.
    caller: Mutex<PoolCallerState>,
    threads: usize,
    /// All threads but the caller's.
    helpers: Vec<Thread>,
    cpus: Vec<u32>,
}

struct PoolCallerState {
    /// The number of the last operation.
    epoch: u32,
    /// When to check the other workers' core claims again.
    next_share_poll: Instant,
}

struct ThreadPoolShared {
    /// The number of the current operation (high half) and of its next task (low half). A thread
    /// that comes late fails to take a task of a finished operation, so it does no harm and nothing
    /// has to wait for it.
    ticket: AtomicU64,
    /// How many tasks of the current operation are finished.
    finished_tasks: AtomicU32,
    /// Threads with this index or a higher one are parked.
    usable_threads: AtomicUsize,
    operation: Mutex<Option<ParallelOperation>>,
    panicked: AtomicBool,
    sleepers: Mutex<usize>,
    wake: Condvar,
}

// SAFETY: the pointer in `ParallelOperation` refers to a closure that is `Sync`, and is used only while its owner
// waits in `run`.
unsafe impl Send for ParallelOperation {}

thread_local! {
    /// Whether this thread is running a task. Operations inside a task run only on this thread.
    static IS_INSIDE_TASK: Cell<bool> = const { Cell::new(false) };
    /// Whether this thread's operations run in [`IDLE_PRIORITY_POOL`].
    static USES_IDLE_POOL: Cell<bool> = const { Cell::new(false) };
}

static THREAD_POOL: OnceLock<ThreadPool> = OnceLock::new();
static IDLE_PRIORITY_POOL: OnceLock<ThreadPool> = OnceLock::new();

/// Starts the process's pool. Does not bind the calling thread, because another thread may run the
/// operations.
///
/// Only the first call has an effect.
pub fn start(threads: &ThreadPoolConfig) {
    THREAD_POOL.get_or_init(|| ThreadPool::new(threads));
}

/// From now on, the calling thread and its operations run at idle priority: they only get time that no other thread
/// wants.
pub fn use_idle_priority() {
    // Threads inherit their priority, so the order matters.
    let pool = THREAD_POOL.get_or_init(|| ThreadPool::new(&ThreadPoolConfig::default()));
    priority::lower_to_idle();
    IDLE_PRIORITY_POOL.get_or_init(|| {
        ThreadPool::new(&ThreadPoolConfig {
            count: pool.threads,
            cpus: pool.cpus.clone(),
            shares_cpus: true,
        })
    });
    USES_IDLE_POOL.set(true);
}

/// Runs `task(0)` to `task(tasks - 1)` on all threads, and returns when all are finished.
pub fn run(tasks: usize, task: &PoolTaskFn<'_>) {
    if scaling::simulated_threads().is_some() {
        if tasks <= 1 || IS_INSIDE_TASK.replace(true) {
            return (0..tasks).for_each(task);
        }
        scaling::record_operation(tasks, task);
        return IS_INSIDE_TASK.set(false);
    }
    let pool = if USES_IDLE_POOL.get() {
        &IDLE_PRIORITY_POOL
    } else {
        &THREAD_POOL
    };
    pool.get_or_init(|| ThreadPool::new(&ThreadPoolConfig::default()))
        .run(tasks, task);
}

/// The number of threads that an operation should plan for: those of the process's pool, or 1 inside a task.
pub fn threads() -> usize {
    if IS_INSIDE_TASK.get() {
        return 1;
    }
    scaling::simulated_threads().unwrap_or_else(|| {
        THREAD_POOL
            .get_or_init(|| ThreadPool::new(&ThreadPoolConfig::default()))
            .threads
    })
}

/// Divides `items` into at most four ranges per thread, each with at least `min_items` items, and runs `task(from, to)`
/// for each.
///
/// There are more ranges than threads, so that the others can do the work of a thread that starts
/// late.
pub fn for_each_range(items: usize, min_items: usize, task: impl Fn(usize, usize) + Sync) {
    let ranges = (threads() * 4).min(items / min_items.max(1)).max(1);
    run(ranges, &|i| {
        task(i * items / ranges, (i + 1) * items / ranges)
    });
}

/// Runs `task` on every item, on all threads.
pub fn for_each<T: Send>(items: &mut [T], task: impl Fn(usize, &mut T) + Sync) {
    let parts = DisjointSlice::new(items);
    run(parts.count, &|i| {
        // SAFETY: each item belongs to one task.
        task(i, &mut unsafe { parts.slice_mut(i, 1) }[0]);
    });
}

/// Turns every item into another, on all threads.
pub fn map<T: Send, U: Send>(
    items: impl Iterator<Item = T>,
    task: impl Fn(T) -> U + Sync,
) -> Vec<U> {
    let mut slots: Vec<_> = items.map(|item| (Some(item), None)).collect();
    for_each(&mut slots, |_, (item, result)| {
        *result = item.take().map(&task)
    });
    slots.into_iter().filter_map(|(_, result)| result).collect()
}

/// Runs `task` on every chunk of `chunk_len` items, on all threads.
pub fn for_each_chunk<T: Send>(
    items: &mut [T],
    chunk_len: usize,
    task: impl Fn(usize, &mut [T]) + Sync,
) {
    for_each(
        &mut items.chunks_mut(chunk_len).collect::<Vec<_>>(),
        |i, chunk| task(i, chunk),
    );
}

/// Runs `task` on batches of rows, each row `row_len` items long, with the index of the batch's first row.
///
/// With many rows, each is a task. A few rows are processed a handful at a time, and the operations inside `task` use
/// all threads. Either way, no more rows are in progress than there are threads, which limits their memory.
pub fn for_each_batch<T: Send>(
    items: &mut [T],
    row_len: usize,
    task: impl Fn(usize, &mut [T]) + Sync,
) {
    if items.len() / row_len >= 4 * threads() {
        return for_each_chunk(items, row_len, task);
    }
    let rows = threads().div_ceil(4);
    for (batch, items) in items.chunks_mut(rows * row_len).enumerate() {
        task(batch * rows, items);
    }
}

impl ThreadPool {
    fn new(config: &ThreadPoolConfig) -> Self {
        let threads = if config.count == 0 {
            cores::count()
        } else {
            config.count
        };
        let shared: &'static ThreadPoolShared = Box::leak(Box::new(ThreadPoolShared {
            ticket: AtomicU64::new(0),
            finished_tasks: AtomicU32::new(0),
            usable_threads: AtomicUsize::new(threads),
            operation: Mutex::new(None),
            panicked: AtomicBool::new(false),
            sleepers: Mutex::new(0),
            wake: Condvar::new(),
        }));
        let mut helpers = Vec::new();
        for index in 1..threads {
            let config = config.clone();
            let work = move || {
                config.bind(index);
                IS_INSIDE_TASK.set(true);
                shared.thread_loop(index)
            };
            let helper = std::thread::Builder::new()
                .name(format!("kernel-{index}"))
                .spawn(work)
                .expect("a thread can be started");
            helpers.push(helper.thread().clone());
        }
        Self {
            shared,
            caller: Mutex::new(PoolCallerState {
                epoch: 0,
                next_share_poll: Instant::now(),
            }),
            helpers,
            threads,
            cpus: config.cpus.clone(),
        }
    }

    fn run(&self, tasks: usize, task: &PoolTaskFn<'_>) {
        // An operation inside a task, or one of a second caller, runs only on its own thread.
        let is_serial = tasks <= 1 || self.threads <= 1 || IS_INSIDE_TASK.get();
        let caller = if is_serial {
            None
        } else {
            self.caller.try_lock().ok()
        };
        let Some(mut caller) = caller else {
            return (0..tasks).for_each(task);
        };
        let now = Instant::now();
        if now >= caller.next_share_poll {
            caller.next_share_poll = now + CORE_SHARE_POLL_INTERVAL;
            self.set_usable_threads(cores::usable_threads(self.threads));
        }
        caller.epoch = caller.epoch.wrapping_add(1);
        let shared = self.shared;
        // SAFETY: only the lifetime is changed. The closure is called only for tasks taken from the
        // current operation's ticket, and this function does not return, not even with a panic,
        // before all of them are finished.
        let task = unsafe {
            std::mem::transmute::<*const PoolTaskFn<'_>, *const PoolTaskFn<'static>>(task)
        };
        let operation = ParallelOperation {
            epoch: caller.epoch,
            task,
            tasks: u32::try_from(tasks).expect("tasks are counted in 32 bits"),
        };
        *lock(&shared.operation) = Some(operation);
        shared.finished_tasks.store(0, Ordering::Relaxed);
        shared
            .ticket
            .store(u64::from(operation.epoch) << 32, Ordering::SeqCst);
        if *lock(&shared.sleepers) > 0 {
            shared.wake.notify_all();
        }
        IS_INSIDE_TASK.set(true);
        shared.run_tasks(operation);
        IS_INSIDE_TASK.set(false);
        let mut waits = 0_u32;
        while shared.finished_tasks.load(Ordering::Acquire) < operation.tasks {
            waits += 1;
            if waits > 2 * SPINS_BEFORE_YIELD && USES_IDLE_POOL.get() {
                std::thread::sleep(IDLE_PRIORITY_WAIT_SLEEP)
            } else if waits > SPINS_BEFORE_YIELD {
                std::thread::yield_now()
            } else {
                std::hint::spin_loop()
            }
        }
        let panicked = shared.panicked.swap(false, Ordering::Relaxed);
        drop(caller);
        assert!(!panicked, "a kernel panicked");
    }

    /// Lets only this many threads take part in operations, including the caller's.
    fn set_usable_threads(&self, usable: usize) {
        let before = self.shared.usable_threads.swap(usable, Ordering::SeqCst);
        for index in before..usable {
            self.helpers[index - 1].unpark();
        }
    }
}

impl ThreadPoolShared {
    /// Takes and runs tasks of an operation until none is left.
    fn run_tasks(&self, operation: ParallelOperation) {
        let first = u64::from(operation.epoch) << 32;
        let mut ticket = self.ticket.load(Ordering::Acquire);
        while (first..first + u64::from(operation.tasks)).contains(&ticket) {
            match self.ticket.compare_exchange_weak(
                ticket,
                ticket + 1,
                Ordering::AcqRel,
                Ordering::Acquire,
            ) {
                Ok(_) => {
                    // SAFETY: the task is taken and not finished, so the owner of the closure is
                    // waiting; see `ThreadPool::run`.
                    let task = || unsafe { (*operation.task)((ticket - first) as usize) };
                    if catch_unwind(AssertUnwindSafe(task)).is_err() {
                        self.panicked.store(true, Ordering::Relaxed);
                    }
                    self.finished_tasks.fetch_add(1, Ordering::Release);
                    ticket = self.ticket.load(Ordering::Acquire);
                }
                Err(now) => ticket = now,
            }
        }
    }

    /// The loop of a pool thread: waits for an operation and runs its tasks.
    fn thread_loop(&self, index: usize) -> ! {
        let mut last_epoch = 0;
        loop {
            self.wait_for_operation(last_epoch);
            while index >= self.usable_threads.load(Ordering::Acquire) {
                std::thread::park();
            }
            let operation = lock(&self.operation).expect("a ticket is set after its job");
            last_epoch = operation.epoch;
            self.run_tasks(operation);
        }
    }

    /// Waits for an operation with a number other than `last_epoch`.
    fn wait_for_operation(&self, last_epoch: u32) {
        let has_new_operation = |order| (self.ticket.load(order) >> 32) as u32 != last_epoch;
        for _ in 0..SPINS_BEFORE_SLEEP {
            if has_new_operation(Ordering::Acquire) {
                return;
            }
            std::hint::spin_loop();
        }
        // A caller changes the ticket and then takes this lock. Checking the ticket under the lock
        // makes sure that no wake-up is lost.
        let mut sleepers = lock(&self.sleepers);
        *sleepers += 1;
        while !has_new_operation(Ordering::SeqCst) {
            sleepers = self
                .wake
                .wait(sleepers)
                .unwrap_or_else(PoisonError::into_inner);
        }
        *sleepers -= 1;
    }
}

/// Ignores poisoning, because nothing can panic while these locks are held.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A slice whose disjoint parts can be written by different tasks.
#[derive(Clone, Copy)]
pub struct DisjointSlice<'a, T> {
    start: *mut T,
    count: usize,
    lifetime: std::marker::PhantomData<&'a mut [T]>,
}

// SAFETY: access is only possible through `slice_mut`, whose callers guarantee that parts do not
// overlap.
unsafe impl<T: Send> Send for DisjointSlice<'_, T> {}
// SAFETY: as above.
unsafe impl<T: Send> Sync for DisjointSlice<'_, T> {}

impl<'a, T> DisjointSlice<'a, T> {
    pub fn new(slice: &'a mut [T]) -> Self {
        Self {
            start: slice.as_mut_ptr(),
            count: slice.len(),
            lifetime: std::marker::PhantomData,
        }
    }
    /// Returns a part of the slice.
    ///
    /// # Safety
    /// No two parts that exist at the same time may overlap.
    #[allow(clippy::mut_from_ref)]
    pub unsafe fn slice_mut(&self, from: usize, count: usize) -> &'a mut [T] {
        assert!(from + count <= self.count, "a part lies in its slice");
        // SAFETY: the part is inside the slice, which is borrowed for 'a, and the caller guarantees
        // that it is not aliased.
        unsafe { std::slice::from_raw_parts_mut(self.start.add(from), count) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_threads_of_a_gpu_inherit_all_of_its_cpus() {
        fn allowed() -> Vec<u32> {
            let set = nix::sched::sched_getaffinity(Pid::from_raw(0)).unwrap();
            let all = 0..CpuSet::count() as u32;
            all.filter(|cpu| set.is_set(*cpu as usize).unwrap())
                .collect()
        }
        let cpus = allowed();
        for (shares_cpus, expected) in [(false, &cpus[..1]), (true, &cpus[..])] {
            let threads = ThreadPoolConfig {
                count: 1,
                cpus: cpus.clone(),
                shares_cpus,
            };
            threads.bind(0);
            assert_eq!(std::thread::spawn(allowed).join().unwrap(), expected);
        }
    }

    #[test]
    fn every_task_runs_once_whatever_the_number_of_threads() {
        for threads in [1, 2, 5] {
            let pool = ThreadPool::new(&ThreadPoolConfig::unpinned(threads));
            for tasks in [0, 1, 2, 7, 1000] {
                let counts: Vec<AtomicU64> = (0..tasks).map(|_| AtomicU64::new(0)).collect();
                pool.run(tasks, &|i| {
                    counts[i].fetch_add(1, Ordering::Relaxed);
                });
                assert!(
                    counts.iter().all(|c| c.load(Ordering::Relaxed) == 1),
                    "{threads} threads, {tasks} tasks"
                );
            }
        }
    }

    #[test]
    fn sleeping_threads_are_woken() {
        let pool = ThreadPool::new(&ThreadPoolConfig::unpinned(3));
        for _ in 0..3 {
            let slept = || *pool.shared.sleepers.lock().unwrap() == 2;
            while !slept() {
                std::thread::yield_now();
            }
            let done = AtomicU64::new(0);
            pool.run(64, &|_| {
                done.fetch_add(1, Ordering::Relaxed);
            });
            assert_eq!(done.load(Ordering::Relaxed), 64);
        }
    }

    #[test]
    fn threads_beyond_the_limit_rest_until_it_rises() {
        let pool = ThreadPool::new(&ThreadPoolConfig::unpinned(3));
        lock(&pool.caller).next_share_poll += Duration::from_secs(3600);
        pool.set_usable_threads(1);
        let caller = std::thread::current().id();
        pool.run(1000, &|_| {
            assert_eq!(std::thread::current().id(), caller);
        });
        pool.set_usable_threads(3);
        let all = std::sync::Barrier::new(3);
        pool.run(3, &|_| _ = all.wait());
    }

    #[test]
    fn an_operation_inside_a_task_runs_on_its_thread() {
        let pool = ThreadPool::new(&ThreadPoolConfig::unpinned(2));
        let sum = AtomicU64::new(0);
        pool.run(4, &|i| {
            pool.run(10, &|j| {
                sum.fetch_add((i * 10 + j) as u64, Ordering::Relaxed);
            })
        });
        assert_eq!(sum.load(Ordering::Relaxed), (0..40).sum::<u64>());
    }

    #[test]
    fn callers_side_by_side_all_finish() {
        let pool = ThreadPool::new(&ThreadPoolConfig::unpinned(2));
        let sum = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    (0..200).for_each(|_| {
                        pool.run(8, &|i| {
                            sum.fetch_add(i as u64, Ordering::Relaxed);
                        })
                    })
                });
            }
        });
        assert_eq!(sum.load(Ordering::Relaxed), 4 * 200 * 28);
    }

    #[test]
    fn a_panic_in_a_task_reaches_the_caller_and_the_pool_goes_on() {
        let pool = ThreadPool::new(&ThreadPoolConfig::unpinned(2));
        for bad in [0, 31] {
            let broken = catch_unwind(AssertUnwindSafe(|| {
                pool.run(32, &|i| {
                    assert!(i != bad, "broken");
                    std::thread::sleep(std::time::Duration::from_micros(50));
                });
            }));
            assert!(broken.is_err());
            let done = AtomicU64::new(0);
            pool.run(32, &|_| {
                done.fetch_add(1, Ordering::Relaxed);
            });
            assert_eq!(done.load(Ordering::Relaxed), 32);
        }
    }

    #[test]
    fn runs_cover_all_items_once() {
        for (items, least) in [(0, 1), (1, 1), (5, 2), (1000, 3), (1000, 5000)] {
            let counts: Vec<AtomicU64> = (0..items).map(|_| AtomicU64::new(0)).collect();
            for_each_range(items, least, |from, to| {
                (from..to).for_each(|i| {
                    counts[i].fetch_add(1, Ordering::Relaxed);
                })
            });
            assert!(counts.iter().all(|c| c.load(Ordering::Relaxed) == 1));
        }
    }
}
