//! Estimates how well work scales to more threads than the machine has.
//!
//! While a thread [`record`]s, kernels plan for the given number of threads, but all tasks run on the recording thread.
//! Their CPU times, and the serial times between parallel operations, say how long the work would take at best. This is
//! a lower bound: it sees neither memory bandwidth nor contention.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use nix::libc;

/// Reading the CPU clock takes as long as a small task. Laps shorter than this use the wall clock instead: if the
/// thread had been descheduled, the lap would be longer.
const MIN_LAP_FOR_CPU_CLOCK: Duration = Duration::from_micros(300);

/// The preallocated capacity for the laps of a step, so that recording one allocates nothing.
const PREALLOCATED_SCALING_TRACE_LAPS: usize = 1 << 16;

/// A section of a step that is reported on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProfileSection {
    /// From queries and new keys to the weighted values, without the projections.
    Attention,
    /// The sparse-attention indexer: its projections, its scores and its top-k selection.
    Indexer,
    /// The router, the routed and shared experts, and their sum.
    Experts,
}

/// Attributes work to a [`ProfileSection`] until it is dropped. Sections do not nest.
pub struct ProfileSectionGuard(());

/// The assumed overhead of the thread pool itself.
#[derive(Debug, Clone, Copy)]
pub struct ThreadPoolOverhead {
    /// For starting and joining an operation.
    pub per_operation: Duration,
    /// For taking a task, on the thread that runs it.
    pub per_task: Duration,
}

/// The recorded times of some work, in order.
#[derive(Debug)]
pub struct ThreadScalingTrace {
    threads: usize,
    laps: Vec<ScalingTraceLap>,
}

/// Serial work on the caller's thread, or one parallel operation.
#[derive(Debug, Clone, Copy)]
pub struct ThreadScalingPhase {
    pub section: Option<ProfileSection>,
    /// 0 for serial work.
    pub tasks: usize,
    /// Its time on one thread, and on all threads.
    pub serial_time: Duration,
    pub parallel_time: Duration,
}

/// The time of one task, or of the serial work between two operations.
#[derive(Debug, Clone, Copy)]
struct ScalingTraceLap {
    section: Option<ProfileSection>,
    is_task: bool,
    time: Duration,
}

struct ScalingTraceRecorder {
    laps: Vec<ScalingTraceLap>,
    section: Option<ProfileSection>,
    /// Both clocks at the end of the last lap.
    wall: Instant,
    cpu: Duration,
}

thread_local! {
    static SCALING_TRACE_SIMULATED_THREADS: Cell<Option<usize>> = const { Cell::new(None) };
    static TRACE_RECORDER: RefCell<Option<ScalingTraceRecorder>> = const { RefCell::new(None) };
}

/// Runs `work` on this thread, divided as for a pool of `threads`.
pub fn record<T>(threads: usize, work: impl FnOnce() -> T) -> (T, ThreadScalingTrace) {
    SCALING_TRACE_SIMULATED_THREADS.set(Some(threads));
    TRACE_RECORDER.set(Some(ScalingTraceRecorder {
        laps: Vec::with_capacity(PREALLOCATED_SCALING_TRACE_LAPS),
        section: None,
        cpu: cpu_time(),
        wall: Instant::now(),
    }));
    let result = work();
    record_lap(false);
    SCALING_TRACE_SIMULATED_THREADS.set(None);
    let laps = TRACE_RECORDER.take().expect("recordings do not nest").laps;
    (result, ThreadScalingTrace { threads, laps })
}

/// The number of threads to plan for, while this thread records.
pub(crate) fn simulated_threads() -> Option<usize> {
    SCALING_TRACE_SIMULATED_THREADS.get()
}

/// Runs and records an operation.
pub(crate) fn record_operation(tasks: usize, task: &dyn Fn(usize)) {
    record_lap(false);
    for index in 0..tasks {
        task(index);
        record_lap(true);
    }
}

impl ProfileSection {
    /// Has no effect unless the thread records.
    pub fn enter(self) -> ProfileSectionGuard {
        switch_section(Some(self));
        ProfileSectionGuard(())
    }
}

impl Drop for ProfileSectionGuard {
    fn drop(&mut self) {
        switch_section(None);
    }
}

impl ThreadScalingTrace {
    /// Keeps the shorter time of each lap, since a busy machine only adds to them. If `rerun` was divided into
    /// different tasks, as happens after allocating memory, it replaces this trace.
    pub fn merge_rerun(&mut self, mut rerun: Self) {
        let kind = |lap: &ScalingTraceLap| (lap.section, lap.is_task);
        if self.laps.iter().map(kind).eq(rerun.laps.iter().map(kind)) {
            for (rerun, earlier) in rerun.laps.iter_mut().zip(&self.laps) {
                rerun.time = rerun.time.min(earlier.time);
            }
        }
        *self = rerun;
    }

    /// Simulates the run on all threads. As in the thread pool, each task goes to the first thread that is free.
    pub fn simulate(&self, overhead: ThreadPoolOverhead) -> Vec<ThreadScalingPhase> {
        let phase = |laps: &[ScalingTraceLap]| {
            let serial_time = laps.iter().map(|lap| lap.time).sum();
            let mut phase = ThreadScalingPhase {
                section: laps[0].section,
                tasks: 0,
                serial_time,
                parallel_time: serial_time,
            };
            if laps[0].is_task {
                let mut ends =
                    BinaryHeap::from(vec![Reverse(overhead.per_operation); self.threads]);
                for lap in laps {
                    ends.peek_mut().expect("there is a thread").0 += overhead.per_task + lap.time;
                }
                phase.tasks = laps.len();
                phase.parallel_time = ends.iter().map(|end| end.0).max().unwrap_or_default();
            }
            phase
        };
        let operations = self.laps.chunk_by(|a, b| a.is_task && b.is_task);
        operations.map(phase).collect()
    }
}

fn switch_section(section: Option<ProfileSection>) {
    record_lap(false);
    TRACE_RECORDER.with_borrow_mut(|recorder| {
        if let Some(recorder) = recorder {
            recorder.section = section;
        }
    });
}

fn record_lap(is_task: bool) {
    TRACE_RECORDER.with_borrow_mut(|recorder| {
        let Some(recorder) = recorder else { return };
        let mut time = recorder.wall.elapsed();
        if time < MIN_LAP_FOR_CPU_CLOCK {
            recorder.cpu += time;
        } else {
            let cpu = cpu_time();
            time = cpu.saturating_sub(recorder.cpu).min(time);
            recorder.cpu = cpu;
        }
        let section = recorder.section;
        recorder.laps.push(ScalingTraceLap {
            section,
            is_task,
            time,
        });
        recorder.wall = Instant::now();
    });
}

fn cpu_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: Linux writes only `time`.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool;

    #[test]
    fn an_operation_lasts_as_long_as_its_busiest_thread() {
        let ((), mut trace) = record(4, || {
            let _part = ProfileSection::Experts.enter();
            pool::run(pool::threads() + 1, &|_| pool::run(3, &|_| ()));
        });
        for lap in &mut trace.laps {
            lap.time = Duration::from_secs(100);
        }
        let costs = ThreadPoolOverhead {
            per_operation: Duration::from_secs(10),
            per_task: Duration::from_secs(1),
        };
        let mut stretches = trace.simulate(costs);
        stretches.retain(|phase| phase.section == Some(ProfileSection::Experts));
        let figures = stretches.iter().map(|one| {
            (
                one.tasks,
                one.serial_time.as_secs(),
                one.parallel_time.as_secs(),
            )
        });
        assert_eq!(
            Vec::from_iter(figures),
            [(0, 100, 100), (5, 500, 212), (0, 100, 100)]
        );
    }
}
