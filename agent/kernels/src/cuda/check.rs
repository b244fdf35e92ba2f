//! Comparing a card's results with the CPU's, and what happens if they differ.
//!
//! Products, graphs and all work on tensor cores are checked just before the first use of each shape.
//! That is nearly always during the warm-up. `crate::self_test` has the other kernels.

use std::cell::Cell;
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, Once, PoisonError};

use burn::tensor::DType;

use super::attention::Shape;
use super::product_check::Kind;
use super::{Card, Error, refusals};
use crate::startup::{self, Event};
use crate::{dry_run, ledger};

/// The most characters of a panic's message in a reason. CubeCL appends sources and backtraces.
const PANIC_CHARS: usize = 240;

/// Whether a card of this process has stopped using its tensor cores.
pub(super) static HAS_FALLEN_BACK: AtomicBool = AtomicBool::new(false);
/// For a simulated card that only counts, and computes no true results.
#[cfg(feature = "cuda-tests")]
pub static TRUSTS_ALL: AtomicBool = AtomicBool::new(false);

/// A kernel with its sizes. Those with a cache name its type, and the slots in a run of its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Subject {
    Matrix(Kind),
    Order(usize),
    Attention(Shape, DType, usize),
    Indexer([usize; 2], DType, usize),
}

/// What a card may use, and what has been checked on it.
#[derive(Debug)]
pub(super) struct Trust {
    tensor_cores: AtomicBool,
    /// At most a few thousand: the shapes of a model's matrices, times the sizes of steps.
    checked: Mutex<HashSet<Subject>>,
}

impl Trust {
    pub fn new(tensor_cores: bool) -> Self {
        Self {
            tensor_cores: tensor_cores.into(),
            checked: Mutex::default(),
        }
    }
}

impl Card {
    /// False after a fall-back.
    pub fn uses_tensor_cores(&self) -> bool {
        self.trust.tensor_cores.load(Relaxed)
    }

    /// The same card with its portable kernels.
    pub fn without_tensor_cores(&self) -> Self {
        let mut card = self.clone();
        card.trust = Trust::new(false).into();
        card
    }

    /// Returns whether the tensor cores are in use and pass `check`. If they fail, the card stops using them.
    pub(super) fn trusts_tensor_cores(
        &self,
        subject: Subject,
        what: std::fmt::Arguments<'_>,
        check: impl FnOnce() -> Result<(), String>,
    ) -> bool {
        if self.uses_tensor_cores()
            && let Err(why) = self.check_once(subject, check)
        {
            self.trust.tensor_cores.store(false, Relaxed);
            HAS_FALLEN_BACK.store(true, Relaxed);
            self.fall_back(
                "portable kernels replace the tensor cores",
                &format!("{what} failed its check: {why}"),
            );
        }
        self.uses_tensor_cores()
    }

    /// Reports that `what` is no longer used.
    pub(super) fn fall_back(&self, what: &str, why: &str) {
        startup::report(Event::FellBack(format!(
            "{}: {what}, because {why}",
            self.name
        )));
    }

    /// Runs `check` if its subject is new.
    pub(super) fn check_once(
        &self,
        kind: Subject,
        check: impl FnOnce() -> Result<(), String>,
    ) -> Result<(), String> {
        let checked = || {
            self.trust
                .checked
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        #[cfg(feature = "cuda-tests")]
        if TRUSTS_ALL.load(Relaxed) {
            return Ok(());
        }
        if checked().contains(&kind) {
            return Ok(());
        }
        let before = ledger::total();
        refusals::trial(self, || dry_run::excuse(attempt(check)?))?;
        ledger::count(|total| *total = before);
        checked().insert(kind);
        super::save_kernels();
        Ok(())
    }

    /// Leaves the step, as all faults of a card do. [`super::checked`] returns the error.
    pub(super) fn refuse(&self, what: String, why: String) -> ! {
        let device = self.name;
        resume_unwind(Box::new(Error::Wrong { device, what, why }))
    }
}

/// Numbers between -1 and 1 that depend only on their seed and their index.
pub fn seeded(count: usize, seed: u32) -> Vec<f32> {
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
    let bound = tolerance * expected.iter().fold(0.0, |most, x| x.abs().max(most));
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
pub fn attempt<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_quietly(run).map_err(|panic| {
        if let Some(Error::Wrong { what, why, .. }) = panic.downcast_ref() {
            return format!("{what}: {why}");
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
    words.join(" ").chars().take(PANIC_CHARS).collect()
}

/// Catches a panic without printing it, because that would look like a crash.
fn catch_quietly<T>(run: impl FnOnce() -> T) -> std::thread::Result<T> {
    thread_local!(static IS_QUIET: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| match IS_QUIET.get() {
            true => log::debug!(panic:%; "a kernel failed during its check"),
            false => print(panic),
        }));
    });
    let was_quiet = IS_QUIET.replace(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    IS_QUIET.set(was_quiet);
    result
}
