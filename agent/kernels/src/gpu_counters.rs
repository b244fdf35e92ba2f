//! GPU counters, which `--ledger` prints: the kernels, bytes and host syncs of this process on its GPUs.
//!
//! A decode step is as fast as the GPU reads memory, unless the host makes the GPU wait. These
//! counts show both without a GPU. CubeCL reports every kernel, also Burn's own. Bytes are stated
//! by our kernels as they are launched: each buffer counts once, as if the GPU's caches were
//! perfect. Experts and sparse attention count the most that they can read. Of a split model, only
//! the first GPU counts.

use std::cell::Cell;
use std::ops::{AddAssign, Sub};
use std::sync::{Mutex, PoisonError};

use serde::Serialize;

static TOTAL_GPU_COUNTERS: Mutex<Option<GpuCounters>> = Mutex::new(None);
static LAST_STEP_GPU_COUNTERS: Mutex<Option<GpuCounters>> = Mutex::new(None);
static LAST_LAUNCHED_KERNEL: Mutex<Option<&str>> = Mutex::new(None);

thread_local!(static IS_THREAD_EXCLUDED_FROM_LEDGER: Cell<bool> = const { Cell::new(false) });

/// Counts since the start of the process, or between two moments.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct GpuCounters {
    pub steps: u64,
    /// The tokens in the KV cache of each step's sequences, including the new ones.
    pub positions: u64,
    /// Kernels that ran, in graphs or alone.
    pub kernels: u64,
    /// Calls that started kernels. A graph needs one for all of its kernels.
    pub launches: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// How often the host waited for the GPU.
    pub syncs: u64,
    /// How often the threads of a split model's GPUs waited for each other.
    pub barriers: u64,
    /// Bytes that were copied to the host.
    pub returned_bytes: u64,
    /// Bytes that attention reads for each position of a step's sequences. A graph serves any
    /// length, so its steps turn this into `read_bytes`.
    #[serde(skip)]
    pub position_bytes: u64,
}

/// Returns the counts so far.
pub fn total() -> GpuCounters {
    let total = TOTAL_GPU_COUNTERS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    total.unwrap_or_default()
}

/// Returns the counts of the last step that has ended.
pub fn last_step() -> GpuCounters {
    let last = LAST_STEP_GPU_COUNTERS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    last.unwrap_or_default()
}

/// Counts what `compute` does as one step.
pub fn measure_step<T>(positions: usize, compute: impl FnOnce() -> T) -> T {
    let before = total();
    let result = compute();
    update(|total| {
        total.steps += 1;
        total.positions += positions as u64;
    });
    *LAST_STEP_GPU_COUNTERS
        .lock()
        .unwrap_or_else(PoisonError::into_inner) = Some(total() - before);
    result
}

/// Sets whether the work of the calling thread is left out of the counts.
pub fn ignore_thread(is_ignored: bool) {
    IS_THREAD_EXCLUDED_FROM_LEDGER.set(is_ignored);
}

pub fn is_thread_ignored() -> bool {
    IS_THREAD_EXCLUDED_FROM_LEDGER.get()
}

/// Changes the counts.
pub fn update(change: impl FnOnce(&mut GpuCounters)) {
    if IS_THREAD_EXCLUDED_FROM_LEDGER.get() {
        return;
    }
    let mut total = TOTAL_GPU_COUNTERS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    change(total.get_or_insert_default());
}

/// Counts the launch of a kernel, and keeps its name.
pub fn record_launch(kernel: &'static str) {
    *LAST_LAUNCHED_KERNEL
        .lock()
        .unwrap_or_else(PoisonError::into_inner) = Some(kernel);
    update(|total| {
        total.kernels += 1;
        total.launches += 1;
    });
}

/// The kernel that this process has launched last.
pub fn last_kernel() -> Option<&'static str> {
    let path = (*LAST_LAUNCHED_KERNEL
        .lock()
        .unwrap_or_else(PoisonError::into_inner))?;
    // CubeCL names its kernels by their Rust type.
    let path = path.split('<').next()?;
    path.rsplit("::").nth(1).or(Some(path))
}

/// Counts the memory traffic of a kernel.
pub fn record_traffic(read_bytes: usize, written_bytes: usize) {
    update(|total| {
        total.read_bytes += read_bytes as u64;
        total.written_bytes += written_bytes as u64;
    });
}

/// Counts a wait for the GPU that returns these bytes.
pub fn record_sync(returned_bytes: usize) {
    update(|total| {
        total.syncs += 1;
        total.returned_bytes += returned_bytes as u64;
    });
}

impl GpuCounters {
    fn combine(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            steps: with(self.steps, other.steps),
            positions: with(self.positions, other.positions),
            kernels: with(self.kernels, other.kernels),
            launches: with(self.launches, other.launches),
            read_bytes: with(self.read_bytes, other.read_bytes),
            written_bytes: with(self.written_bytes, other.written_bytes),
            syncs: with(self.syncs, other.syncs),
            barriers: with(self.barriers, other.barriers),
            returned_bytes: with(self.returned_bytes, other.returned_bytes),
            position_bytes: with(self.position_bytes, other.position_bytes),
        }
    }
}

impl AddAssign for GpuCounters {
    fn add_assign(&mut self, other: Self) {
        *self = self.combine(other, u64::saturating_add);
    }
}

impl Sub for GpuCounters {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }
}
