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
//! Training has a second pool, whose threads only get idle time.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;
use std::time::{Duration, Instant};

use izar_common::priority;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;

use super::{cores, division, numa};

/// Rounds of spinning before a thread sleeps, about 50 µs. Longer than the pauses between the
/// operations of a step, and too short to show in the load of an idle machine.
const SPINS: u32 = 2_000;

/// Rounds of spinning before the caller yields its core while it waits for the last tasks. If there
/// are more threads than free cores, those tasks may need that core.
const WAITS: u32 = 200;

/// After as many yields again, the caller of the idle pool sleeps for this long. A thread that was
/// interrupted within a task only moves to a core on which nothing runs.
const NAP: Duration = Duration::from_micros(20);

/// How often a busy pool looks for other busy workers, which takes a few microseconds.
const SHARE_INTERVAL: Duration = Duration::from_millis(2);

/// The number of threads, and the CPUs they run on.
#[derive(Debug, Clone, Default)]
pub struct Threads {
    /// Includes the caller's thread. 0 means one thread for each core.
    pub count: usize,
    /// The CPUs to bind the threads to, one each, as Linux numbers them. If empty, threads are not
    /// bound.
    pub cpus: Vec<u32>,
    /// Binds each thread to all of `cpus` instead, such as those of a NUMA node. Cards need this too: the
    /// threads of their libraries inherit the CPUs of the thread that opens them, and would crowd on one.
    pub shares_cpus: bool,
}

impl Threads {
    /// `count` threads that are not bound to CPUs.
    pub fn any(count: usize) -> Self {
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
        let mut only = CpuSet::new();
        let own = if self.shares_cpus {
            &self.cpus[..]
        } else {
            &[cpu]
        };
        let bound = own
            .iter()
            .try_for_each(|cpu| only.set(*cpu as usize))
            .and_then(|()| sched_setaffinity(Pid::from_raw(0), &only));
        // Not an error: the results do not depend on the CPU.
        bound.unwrap_or_else(|error| log::warn!(cpu, error:%; "cannot bind a thread to its CPU"));

        static NODES: LazyLock<Vec<numa::Node>> = LazyLock::new(numa::nodes);
        if let Err(error) = numa::follow(&NODES, &self.cpus)
            && index == 0
        {
            log::info!(error:%; "cannot set a NUMA policy; memory comes from the node that first uses it");
        }
    }
}

type Task<'a> = dyn Fn(usize) + Sync + 'a;

/// An operation. The pointer is valid until all tasks of the operation are finished; see
/// [`Pool::run`].
#[derive(Clone, Copy)]
struct Job {
    /// The operation's number, which a thread needs to take one of its tasks.
    epoch: u32,
    task: *const Task<'static>,
    tasks: u32,
}

/// Threads that run the tasks of one operation after another.
pub struct Pool {
    shared: &'static Shared,
    /// The caller holds the lock while its operation runs.
    turn: Mutex<Turn>,
    threads: usize,
    /// All threads but the caller's.
    helpers: Vec<Thread>,
    cpus: Vec<u32>,
}

struct Turn {
    /// The number of the last operation.
    epoch: u32,
    /// When to look at the other workers again.
    share_due: Instant,
}

struct Shared {
    /// The number of the current operation (high half) and of its next task (low half). A thread
    /// that comes late fails to take a task of a finished operation, so it does no harm and nothing
    /// has to wait for it.
    ticket: AtomicU64,
    /// How many tasks of the current operation are finished.
    done: AtomicU32,
    /// Threads with this index or a higher one are parked.
    usable: AtomicUsize,
    job: Mutex<Option<Job>>,
    panicked: AtomicBool,
    sleepers: Mutex<usize>,
    wake: Condvar,
}

// SAFETY: the pointer in `Job` refers to a closure that is `Sync`, and is used only while its owner
// waits in `run`.
unsafe impl Send for Job {}

thread_local! {
    /// Whether this thread is running a task. Operations inside a task run only on this thread.
    static INSIDE: Cell<bool> = const { Cell::new(false) };
    /// Whether this thread's operations run in [`IDLE_POOL`].
    static IS_IDLE: Cell<bool> = const { Cell::new(false) };
}

static POOL: OnceLock<Pool> = OnceLock::new();
static IDLE_POOL: OnceLock<Pool> = OnceLock::new();

/// Starts the process's pool. Does not bind the calling thread, because another thread may run the
/// operations.
///
/// Only the first call has an effect.
pub fn start(threads: &Threads) {
    POOL.get_or_init(|| Pool::new(threads));
}

/// From now on, the calling thread and its operations only get time that no other thread wants.
pub fn use_idle_time() {
    // Threads inherit their priority, so the order matters.
    let pool = POOL.get_or_init(|| Pool::new(&Threads::default()));
    priority::idle();
    IDLE_POOL.get_or_init(|| {
        Pool::new(&Threads {
            count: pool.threads,
            cpus: pool.cpus.clone(),
            shares_cpus: true,
        })
    });
    IS_IDLE.set(true);
}

/// Runs `task(0)` to `task(tasks - 1)` on all threads, and returns when all are finished.
pub fn run(tasks: usize, task: &Task<'_>) {
    if division::threads().is_some() {
        if tasks <= 1 || INSIDE.replace(true) {
            return (0..tasks).for_each(task);
        }
        division::run(tasks, task);
        return INSIDE.set(false);
    }
    let pool = if IS_IDLE.get() { &IDLE_POOL } else { &POOL };
    pool.get_or_init(|| Pool::new(&Threads::default()))
        .run(tasks, task);
}

/// The number of threads that an operation should plan for: those of the process's pool, or 1 inside a task.
pub fn threads() -> usize {
    if INSIDE.get() {
        return 1;
    }
    division::threads()
        .unwrap_or_else(|| POOL.get_or_init(|| Pool::new(&Threads::default())).threads)
}

/// Splits `items` into at most four ranges per thread, each with at least `least` items, and runs
/// `task(from, to)` for each.
///
/// There are more ranges than threads, so that the others can do the work of a thread that starts
/// late.
pub fn split(items: usize, least: usize, task: impl Fn(usize, usize) + Sync) {
    let runs = (threads() * 4).min(items / least.max(1)).max(1);
    run(runs, &|i| task(i * items / runs, (i + 1) * items / runs));
}

/// Runs `one` on every item, on all threads.
pub fn each<T: Send>(items: &mut [T], one: impl Fn(usize, &mut T) + Sync) {
    let parts = Parts::new(items);
    run(parts.count, &|i| {
        // SAFETY: each item belongs to one task.
        one(i, &mut unsafe { parts.part(i, 1) }[0]);
    });
}

/// Turns every item into another, on all threads.
pub fn map<T: Send, U: Send>(
    items: impl Iterator<Item = T>,
    one: impl Fn(T) -> U + Sync,
) -> Vec<U> {
    let mut slots: Vec<_> = items.map(|item| (Some(item), None)).collect();
    each(&mut slots, |_, (item, result)| {
        *result = item.take().map(&one)
    });
    slots.into_iter().filter_map(|(_, result)| result).collect()
}

/// Runs `one` on every chunk of `width` items, on all threads.
pub fn chunks<T: Send>(items: &mut [T], width: usize, one: impl Fn(usize, &mut [T]) + Sync) {
    each(
        &mut items.chunks_mut(width).collect::<Vec<_>>(),
        |i, chunk| one(i, chunk),
    );
}

/// Runs `some` on runs of rows, each `width` items wide, with the number of the run's first row.
///
/// Many rows are a task each. Few are taken a handful at a time, and the operations inside `some` use all
/// threads. Either way, no more rows are in progress than there are threads, which limits their memory.
pub fn batches<T: Send>(items: &mut [T], width: usize, some: impl Fn(usize, &mut [T]) + Sync) {
    if items.len() / width >= 4 * threads() {
        return chunks(items, width, some);
    }
    let rows = threads().div_ceil(4);
    for (batch, items) in items.chunks_mut(rows * width).enumerate() {
        some(batch * rows, items);
    }
}

impl Pool {
    fn new(places: &Threads) -> Self {
        let threads = if places.count == 0 {
            cores::count()
        } else {
            places.count
        };
        let shared: &'static Shared = Box::leak(Box::new(Shared {
            ticket: AtomicU64::new(0),
            done: AtomicU32::new(0),
            usable: AtomicUsize::new(threads),
            job: Mutex::new(None),
            panicked: AtomicBool::new(false),
            sleepers: Mutex::new(0),
            wake: Condvar::new(),
        }));
        let mut helpers = Vec::new();
        for index in 1..threads {
            let places = places.clone();
            let work = move || {
                places.bind(index);
                INSIDE.set(true);
                shared.help(index)
            };
            let helper = std::thread::Builder::new()
                .name(format!("kernel-{index}"))
                .spawn(work)
                .expect("a thread can be started");
            helpers.push(helper.thread().clone());
        }
        Self {
            shared,
            turn: Mutex::new(Turn {
                epoch: 0,
                share_due: Instant::now(),
            }),
            helpers,
            threads,
            cpus: places.cpus.clone(),
        }
    }

    fn run(&self, tasks: usize, task: &Task<'_>) {
        // An operation inside a task, or one of a second caller, runs only on its own thread.
        let alone = tasks <= 1 || self.threads <= 1 || INSIDE.get();
        let turn = if alone {
            None
        } else {
            self.turn.try_lock().ok()
        };
        let Some(mut turn) = turn else {
            return (0..tasks).for_each(task);
        };
        let now = Instant::now();
        if now >= turn.share_due {
            turn.share_due = now + SHARE_INTERVAL;
            self.limit(cores::usable(self.threads));
        }
        turn.epoch = turn.epoch.wrapping_add(1);
        let shared = self.shared;
        // SAFETY: only the lifetime is changed. The closure is called only for tasks taken from the
        // current operation's ticket, and this function does not return, not even with a panic,
        // before all of them are finished.
        let task = unsafe { std::mem::transmute::<*const Task<'_>, *const Task<'static>>(task) };
        let job = Job {
            epoch: turn.epoch,
            task,
            tasks: u32::try_from(tasks).expect("tasks are counted in 32 bits"),
        };
        *lock(&shared.job) = Some(job);
        shared.done.store(0, Ordering::Relaxed);
        shared
            .ticket
            .store(u64::from(job.epoch) << 32, Ordering::SeqCst);
        if *lock(&shared.sleepers) > 0 {
            shared.wake.notify_all();
        }
        INSIDE.set(true);
        shared.work_on(job);
        INSIDE.set(false);
        let mut waits = 0_u32;
        while shared.done.load(Ordering::Acquire) < job.tasks {
            waits += 1;
            if waits > 2 * WAITS && IS_IDLE.get() {
                std::thread::sleep(NAP)
            } else if waits > WAITS {
                std::thread::yield_now()
            } else {
                std::hint::spin_loop()
            }
        }
        let panicked = shared.panicked.swap(false, Ordering::Relaxed);
        drop(turn);
        assert!(!panicked, "a kernel panicked");
    }

    /// Lets only this many threads take part in operations, including the caller's.
    fn limit(&self, usable: usize) {
        let before = self.shared.usable.swap(usable, Ordering::SeqCst);
        for index in before..usable {
            self.helpers[index - 1].unpark();
        }
    }
}

impl Shared {
    /// Takes and runs tasks of an operation until none is left.
    fn work_on(&self, job: Job) {
        let first = u64::from(job.epoch) << 32;
        let mut ticket = self.ticket.load(Ordering::Acquire);
        while (first..first + u64::from(job.tasks)).contains(&ticket) {
            match self.ticket.compare_exchange_weak(
                ticket,
                ticket + 1,
                Ordering::AcqRel,
                Ordering::Acquire,
            ) {
                Ok(_) => {
                    // SAFETY: the task is taken and not finished, so the owner of the closure is
                    // waiting; see `Pool::run`.
                    let task = || unsafe { (*job.task)((ticket - first) as usize) };
                    if catch_unwind(AssertUnwindSafe(task)).is_err() {
                        self.panicked.store(true, Ordering::Relaxed);
                    }
                    self.done.fetch_add(1, Ordering::Release);
                    ticket = self.ticket.load(Ordering::Acquire);
                }
                Err(now) => ticket = now,
            }
        }
    }

    /// The loop of a thread: waits for an operation and helps with it.
    fn help(&self, index: usize) -> ! {
        let mut seen = 0;
        loop {
            self.wait(seen);
            while index >= self.usable.load(Ordering::Acquire) {
                std::thread::park();
            }
            let job = lock(&self.job).expect("a ticket is set after its job");
            seen = job.epoch;
            self.work_on(job);
        }
    }

    /// Waits for an operation with a number other than `seen`.
    fn wait(&self, seen: u32) {
        let other = |order| (self.ticket.load(order) >> 32) as u32 != seen;
        for _ in 0..SPINS {
            if other(Ordering::Acquire) {
                return;
            }
            std::hint::spin_loop();
        }
        // A caller changes the ticket and then takes this lock. Checking the ticket under the lock
        // makes sure that no wake-up is lost.
        let mut sleepers = lock(&self.sleepers);
        *sleepers += 1;
        while !other(Ordering::SeqCst) {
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

/// A slice whose parts can be written by different tasks.
#[derive(Clone, Copy)]
pub struct Parts<'a, T> {
    first: *mut T,
    count: usize,
    life: std::marker::PhantomData<&'a mut [T]>,
}

// SAFETY: access is only possible through `part`, whose callers guarantee that parts do not
// overlap.
unsafe impl<T: Send> Send for Parts<'_, T> {}
// SAFETY: as above.
unsafe impl<T: Send> Sync for Parts<'_, T> {}

impl<'a, T> Parts<'a, T> {
    pub fn new(slice: &'a mut [T]) -> Self {
        Self {
            first: slice.as_mut_ptr(),
            count: slice.len(),
            life: std::marker::PhantomData,
        }
    }
    /// Returns a part of the slice.
    ///
    /// # Safety
    /// No two parts that exist at the same time may overlap.
    #[allow(clippy::mut_from_ref)]
    pub unsafe fn part(&self, from: usize, count: usize) -> &'a mut [T] {
        assert!(from + count <= self.count, "a part lies in its slice");
        // SAFETY: the part is inside the slice, which is borrowed for 'a, and the caller guarantees
        // that it is not aliased.
        unsafe { std::slice::from_raw_parts_mut(self.first.add(from), count) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_threads_of_a_card_inherit_all_of_its_cpus() {
        fn allowed() -> Vec<u32> {
            let set = nix::sched::sched_getaffinity(Pid::from_raw(0)).unwrap();
            let all = 0..CpuSet::count() as u32;
            all.filter(|cpu| set.is_set(*cpu as usize).unwrap())
                .collect()
        }
        let cpus = allowed();
        for (shares_cpus, expected) in [(false, &cpus[..1]), (true, &cpus[..])] {
            let threads = Threads {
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
            let pool = Pool::new(&Threads::any(threads));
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
        let pool = Pool::new(&Threads::any(3));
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
        let pool = Pool::new(&Threads::any(3));
        lock(&pool.turn).share_due += Duration::from_secs(3600);
        pool.limit(1);
        let caller = std::thread::current().id();
        pool.run(1000, &|_| {
            assert_eq!(std::thread::current().id(), caller);
        });
        pool.limit(3);
        let all = std::sync::Barrier::new(3);
        pool.run(3, &|_| _ = all.wait());
    }

    #[test]
    fn an_operation_inside_a_task_runs_on_its_thread() {
        let pool = Pool::new(&Threads::any(2));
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
        let pool = Pool::new(&Threads::any(2));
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
        let pool = Pool::new(&Threads::any(2));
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
            split(items, least, |from, to| {
                (from..to).for_each(|i| {
                    counts[i].fetch_add(1, Ordering::Relaxed);
                })
            });
            assert!(counts.iter().all(|c| c.load(Ordering::Relaxed) == 1));
        }
    }
}
