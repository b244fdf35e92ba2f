//! Measures how well work divides among more threads than the machine has.
//!
//! While a thread [`record`]s, kernels plan for the given number of threads, but all tasks run on that one.
//! Their CPU times, and those between the operations, say how long the work would take at best. This is a
//! bound: it sees neither memory bandwidth nor contention.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use nix::libc;

/// Reading the CPU clock takes as long as a small task. Shorter laps than this use the wall clock instead:
/// losing the core takes longer.
const SHORT_LAP: Duration = Duration::from_micros(300);

/// Room for the laps of a step, so that recording one allocates nothing.
const LAPS: usize = 1 << 16;

/// A part of a step that is reported on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// From queries and new keys to the weighted values, without the projections.
    Attention,
    /// Its projections, its scores and its choice.
    Indexer,
    /// The router, the routed and shared experts, and their sum.
    Experts,
}

/// Attributes work to a [`Part`] until it is dropped. Parts do not nest.
pub struct Within(());

/// What the pool itself is assumed to cost.
#[derive(Debug, Clone, Copy)]
pub struct Costs {
    /// For starting and joining an operation.
    pub operation: Duration,
    /// For taking a task, on the thread that runs it.
    pub task: Duration,
}

/// The times of some work, in order.
#[derive(Debug)]
pub struct Trace {
    threads: usize,
    laps: Vec<Lap>,
}

/// Work on the caller's thread alone, or one operation.
#[derive(Debug, Clone, Copy)]
pub struct Stretch {
    pub part: Option<Part>,
    /// 0 between operations.
    pub tasks: usize,
    /// Its time on one thread, and on all.
    pub work: Duration,
    pub span: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Lap {
    part: Option<Part>,
    is_task: bool,
    time: Duration,
}

struct Recorder {
    laps: Vec<Lap>,
    part: Option<Part>,
    /// Both clocks at the end of the last lap.
    wall: Instant,
    cpu: Duration,
}

thread_local! {
    static THREADS: Cell<Option<usize>> = const { Cell::new(None) };
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
}

/// Runs `work` on this thread, divided as for a pool of `threads`.
pub fn record<T>(threads: usize, work: impl FnOnce() -> T) -> (T, Trace) {
    THREADS.set(Some(threads));
    RECORDER.set(Some(Recorder {
        laps: Vec::with_capacity(LAPS),
        part: None,
        cpu: cpu_time(),
        wall: Instant::now(),
    }));
    let result = work();
    lap(false);
    THREADS.set(None);
    let laps = RECORDER.take().expect("recordings do not nest").laps;
    (result, Trace { threads, laps })
}

/// The number of threads to plan for, while this thread records.
pub(crate) fn threads() -> Option<usize> {
    THREADS.get()
}

/// Runs and records an operation.
pub(crate) fn run(tasks: usize, task: &dyn Fn(usize)) {
    lap(false);
    for index in 0..tasks {
        task(index);
        lap(true);
    }
}

impl Part {
    /// Has no effect unless the thread records.
    pub fn enter(self) -> Within {
        switch(Some(self));
        Within(())
    }
}

impl Drop for Within {
    fn drop(&mut self) {
        switch(None);
    }
}

impl Trace {
    /// Keeps the shorter time of each lap, since a busy machine only adds to them. If the repetition was
    /// divided otherwise, as after allocating memory, it replaces this one.
    pub fn repeat(&mut self, mut again: Self) {
        let kind = |lap: &Lap| (lap.part, lap.is_task);
        if self.laps.iter().map(kind).eq(again.laps.iter().map(kind)) {
            for (again, earlier) in again.laps.iter_mut().zip(&self.laps) {
                again.time = again.time.min(earlier.time);
            }
        }
        *self = again;
    }

    /// As in the pool, each task goes to the first thread that is free.
    pub fn stretches(&self, costs: Costs) -> Vec<Stretch> {
        let stretch = |laps: &[Lap]| {
            let work = laps.iter().map(|lap| lap.time).sum();
            let mut stretch = Stretch {
                part: laps[0].part,
                tasks: 0,
                work,
                span: work,
            };
            if laps[0].is_task {
                let mut ends = BinaryHeap::from(vec![Reverse(costs.operation); self.threads]);
                for lap in laps {
                    ends.peek_mut().expect("there is a thread").0 += costs.task + lap.time;
                }
                stretch.tasks = laps.len();
                stretch.span = ends.iter().map(|end| end.0).max().unwrap_or_default();
            }
            stretch
        };
        let operations = self.laps.chunk_by(|a, b| a.is_task && b.is_task);
        operations.map(stretch).collect()
    }
}

fn switch(part: Option<Part>) {
    lap(false);
    RECORDER.with_borrow_mut(|recorder| {
        if let Some(recorder) = recorder {
            recorder.part = part;
        }
    });
}

fn lap(is_task: bool) {
    RECORDER.with_borrow_mut(|recorder| {
        let Some(recorder) = recorder else { return };
        let mut time = recorder.wall.elapsed();
        if time < SHORT_LAP {
            recorder.cpu += time;
        } else {
            let cpu = cpu_time();
            time = cpu.saturating_sub(recorder.cpu).min(time);
            recorder.cpu = cpu;
        }
        let part = recorder.part;
        recorder.laps.push(Lap {
            part,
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
            let _part = Part::Experts.enter();
            pool::run(pool::threads() + 1, &|_| pool::run(3, &|_| ()));
        });
        for lap in &mut trace.laps {
            lap.time = Duration::from_secs(100);
        }
        let costs = Costs {
            operation: Duration::from_secs(10),
            task: Duration::from_secs(1),
        };
        let mut stretches = trace.stretches(costs);
        stretches.retain(|stretch| stretch.part == Some(Part::Experts));
        let figures = stretches
            .iter()
            .map(|one| (one.tasks, one.work.as_secs(), one.span.as_secs()));
        assert_eq!(
            Vec::from_iter(figures),
            [(0, 100, 100), (5, 500, 212), (0, 100, 100)]
        );
    }
}
