//! Comparing a GPU's results with the CPU's, and what happens if they differ.
//!
//! Matmuls, CUDA graphs and all work on tensor cores are checked just before the first use of each shape. That is
//! nearly always during the warm-up. `crate::self_test` checks the other kernels.

use std::cell::Cell;
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, Once, PoisonError};

use burn::tensor::DType;

use super::attention::AttentionShape;
use super::matmul_check::MatmulSignature;
use super::{Error, Gpu, launch_errors};
use crate::startup::{self, ModelStartupEvent};
use crate::{dry_run, gpu_counters};

/// The most characters of a panic's message in a reason. CubeCL appends sources and backtraces.
const MAX_PANIC_CHARS: usize = 240;

/// Whether a GPU of this process has stopped using its tensor cores.
pub(super) static ARE_TENSOR_CORES_DISABLED: AtomicBool = AtomicBool::new(false);
/// Skips all checks, for benchmarks whose results nobody reads.
#[cfg(feature = "cuda-tests")]
pub static SKIP_KERNEL_CHECKS: AtomicBool = AtomicBool::new(false);

/// A kernel with its sizes. Those that read a KV cache also name its dtype and the block size of its block table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum KernelCheckKey {
    Matrix(MatmulSignature),
    InputPermutation(usize),
    SwiGlu,
    /// The outputs and the inputs of the projection, and the size of a head.
    Rope([usize; 3], DType),
    /// The flag is set for the tiles of a prefill.
    Attention(AttentionShape, DType, usize, bool),
    Indexer([usize; 2], DType, usize),
}

/// Whether a GPU may use its tensor cores, and which kernels have passed their check on it.
#[derive(Debug)]
pub(super) struct KernelCheckState {
    uses_tensor_cores: AtomicBool,
    /// At most a few thousand: the shapes of a model's matrices, times the sizes of steps.
    passed: Mutex<HashSet<KernelCheckKey>>,
}

impl KernelCheckState {
    pub fn new(tensor_cores: bool) -> Self {
        Self {
            uses_tensor_cores: tensor_cores.into(),
            passed: Mutex::default(),
        }
    }
}

impl Gpu {
    /// False after a fall-back.
    pub fn uses_tensor_cores(&self) -> bool {
        self.checks.uses_tensor_cores.load(Relaxed)
    }

    /// The same GPU with its portable kernels.
    pub fn without_tensor_cores(&self) -> Self {
        let mut gpu = self.clone();
        gpu.checks = KernelCheckState::new(false).into();
        gpu
    }

    /// Returns whether the tensor cores are in use and pass `check`. If they fail, the GPU stops using them.
    pub(super) fn verify_tensor_cores(
        &self,
        key: KernelCheckKey,
        description: std::fmt::Arguments<'_>,
        check: impl FnOnce() -> Result<(), String>,
    ) -> bool {
        if self.uses_tensor_cores()
            && let Err(reason) = self.check_once(key, check)
        {
            self.checks.uses_tensor_cores.store(false, Relaxed);
            ARE_TENSOR_CORES_DISABLED.store(true, Relaxed);
            self.report_fall_back(
                "portable kernels replace the tensor cores",
                &format!("{description} failed its check: {reason}"),
            );
        }
        self.uses_tensor_cores()
    }

    /// Reports a fall-back: its `change`, and the `reason` for it.
    pub(super) fn report_fall_back(&self, change: &str, reason: &str) {
        startup::report(ModelStartupEvent::FellBack(format!(
            "{}: {change}, because {reason}",
            self.device_name
        )));
    }

    /// Runs `check` unless the kernel with this `key` has passed it before.
    pub(super) fn check_once(
        &self,
        key: KernelCheckKey,
        check: impl FnOnce() -> Result<(), String>,
    ) -> Result<(), String> {
        let passed = || {
            self.checks
                .passed
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        #[cfg(feature = "cuda-tests")]
        if SKIP_KERNEL_CHECKS.load(Relaxed) {
            return Ok(());
        }
        if passed().contains(&key) {
            return Ok(());
        }
        let before = gpu_counters::total();
        launch_errors::forget_if_check_fails(self, || {
            dry_run::ignore_failure(catch_kernel_panic(check)?)
        })?;
        gpu_counters::update(|total| *total = before);
        passed().insert(key);
        super::save_kernel_cache();
        Ok(())
    }

    /// Unwinds out of the step, as all faults of a GPU do. [`super::catch_gpu_errors`] returns the error.
    pub(super) fn abort_step(&self, subject: String, reason: String) -> ! {
        let device = self.device_name;
        resume_unwind(Box::new(Error::CheckFailed {
            device,
            subject,
            reason,
        }))
    }
}

/// Numbers between -1 and 1 that depend only on their seed and their index.
pub fn seeded_values(count: usize, seed: u32) -> Vec<f32> {
    let number = |index: usize| {
        // The finalizer of MurmurHash3.
        let mut bits = (index as u32).wrapping_add(seed.wrapping_mul(0x9e37_79b9));
        bits = (bits ^ bits >> 16).wrapping_mul(0x85eb_ca6b);
        bits = (bits ^ bits >> 13).wrapping_mul(0xc2b2_ae35);
        (bits ^ bits >> 16) as i32 as f32 / 2_f32.powi(31)
    };
    (0..count).map(number).collect()
}

/// Names the first number that is off by more than `tolerance` times the largest expected one.
pub fn compare(got: &[f32], expected: &[f32], tolerance: f32) -> Result<(), String> {
    if dry_run::is_on() {
        return Ok(());
    }
    assert_eq!(got.len(), expected.len(), "both sides compute the same");
    let bound = tolerance * expected.iter().fold(0.0, |largest, x| x.abs().max(largest));
    let is_near = |at: usize| (got[at] - expected[at]).abs() <= bound;
    match (0..got.len()).find(|at| !is_near(*at)) {
        Some(at) => Err(format!(
            "number {at} is {:?}, not {:?}",
            got[at], expected[at]
        )),
        None => Ok(()),
    }
}

/// Turns the panic of a kernel that does not compile or run into a short reason.
pub fn catch_kernel_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_quietly(run).map_err(|panic| {
        if let Some(Error::CheckFailed {
            subject, reason, ..
        }) = panic.downcast_ref()
        {
            return format!("{subject}: {reason}");
        }
        root_cause(&super::panic_message(panic.as_ref()))
    })
}

/// Shortens one of CubeCL's errors.
pub(super) fn root_cause(message: &str) -> String {
    // Nested errors have their line breaks escaped.
    let message = message.replace("\\n", " ");
    // CubeCL names the root cause last.
    let cause = message.rsplit("Caused by:").next().unwrap_or_default();
    let words = cause
        .split_whitespace()
        .take_while(|word| !["Backtrace:", "[Source]"].contains(word));
    let words: Vec<_> = words.collect();
    words.join(" ").chars().take(MAX_PANIC_CHARS).collect()
}

/// Catches a panic without printing it, because that would look like a crash.
fn catch_quietly<T>(run: impl FnOnce() -> T) -> std::thread::Result<T> {
    thread_local!(static SUPPRESS_PANIC_OUTPUT: Cell<bool> = const { Cell::new(false) });
    static PANIC_HOOK_ONCE: Once = Once::new();
    PANIC_HOOK_ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if SUPPRESS_PANIC_OUTPUT.get() {
                log::debug!(panic:%; "a kernel failed during its check")
            } else {
                print(panic)
            }
        }));
    });
    let was_quiet = SUPPRESS_PANIC_OUTPUT.replace(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    SUPPRESS_PANIC_OUTPUT.set(was_quiet);
    result
}
