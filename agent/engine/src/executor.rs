//! The thread that owns the model: loads it and computes its steps. For a language model, it also
//! draws the tokens.
//!
//! Faults of a device appear as panics, so the thread catches them. The model is then dropped and
//! never used again, and the planner gets the outcome `Broken`. Kernels and sampling share the
//! process's thread pool (`izar_kernels::cpu::pool`). Burn's own operations use another pool, to which this
//! thread belongs. Between steps all threads sleep.

mod stepper;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

use izar_common::chat::Token;
use izar_kernels::cpu::cores;
use izar_kernels::cpu::pool::{self, Threads};
use izar_kernels::cuda::{panic_message, refusals};
use izar_kernels::dry_run;
use izar_models::{Error, Loaded};

use super::draft::{Drafting, Report};
use super::images::Encoded;
pub use super::step::Drawers;
use super::step::{Drawn, Scored, Step};
use stepper::Stepper;

/// Most steps that wait for the executor: the current one, and one planned ahead.
const STEPS: usize = 2;

/// Most outcomes that wait for the planner: of the load, of two steps, and of a failure.
const OUTCOMES: usize = 4;

/// What the executor reports. `F` are the facts about a loaded model, and `R` are the results of a
/// step.
#[derive(Debug, PartialEq)]
pub enum Outcome<F = Facts, R = Computed> {
    Loaded(F),
    Unloadable(String),
    /// The results of a step, and its duration.
    Stepped {
        results: R,
        seconds: f64,
    },
    /// A step was aborted, as requested, without a result.
    Aborted,
    Broken(String),
}

/// What the planner must know about a language model.
#[derive(Debug, PartialEq)]
pub struct Facts {
    pub context: usize,
    pub vocabulary: usize,
    pub eos: Vec<Token>,
    pub blocks: usize,
    pub checkpoints: Option<usize>,
    pub weight_bytes: usize,
    pub plans_ahead: bool,
    pub reads_images: bool,
    pub drafts: bool,
    pub is_recurrent: bool,
}

/// The results of a language model's step.
#[derive(Debug, Default)]
pub struct Computed {
    pub scored: Vec<Scored>,
    /// One for each of the step's draws, then one more for each accepted proposal.
    pub drawn: Vec<Drawn>,
    pub encoded: Option<Encoded>,
    pub report: Option<Report>,
}

/// A handle to the thread, which ends after its current step when the handle is dropped. `S` is a
/// step; for the others see [`Outcome`].
pub struct Executor<S = Step, F = Facts, R = Computed> {
    steps: SyncSender<S>,
    outcomes: Receiver<Outcome<F, R>>,
    /// Set to abort the current step.
    stop: Arc<AtomicBool>,
}

impl Executor {
    /// Starts the thread for a language model.
    pub fn start(
        threads: Threads,
        load: impl FnOnce() -> Result<Loaded, Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        Self::start_drafting(threads, || Ok((load()?, None)), wake)
    }

    /// Like [`Executor::start`], for a model that may have a draft.
    pub fn start_drafting(
        threads: Threads,
        load: impl FnOnce() -> Result<(Loaded, Option<Drafting>), Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        let load = move || {
            let (loaded, drafting) = load()?;
            let (mut stepper, facts) = Stepper::warm(loaded, drafting)?;
            Ok((
                move |step, stop: &AtomicBool| stepper.step(step, stop),
                facts,
            ))
        };
        Self::run(threads, load, wake)
    }
}

impl<S, F, R> Executor<S, F, R>
where
    S: Send + 'static,
    F: Send + 'static,
    R: Send + 'static,
{
    /// Starts the thread. It first loads the model, as a function that computes a step, or returns
    /// `None` soon after its second argument is set. The thread calls `wake` after each outcome.
    pub fn run<C: FnMut(S, &AtomicBool) -> Option<R> + Send + 'static>(
        threads: Threads,
        load: impl FnOnce() -> Result<(C, F), Error> + Send + 'static,
        wake: impl Fn() + Send + 'static,
    ) -> anyhow::Result<Self> {
        let (steps, submitted) = sync_channel(STEPS);
        let (say, outcomes) = sync_channel(OUTCOMES);
        pool::start(&threads);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let run = move || {
            let say = |outcome| {
                // If the planner has ended, nobody needs the outcome, and the thread ends when no
                // more steps can come.
                let _ = say.send(outcome);
                wake();
            };
            if let Err(last) = work(&threads, load, &submitted, &stopped, &say) {
                say(last);
            }
        };
        std::thread::Builder::new()
            .name("executor".into())
            .spawn(run)?;
        Ok(Self {
            steps,
            outcomes,
            stop,
        })
    }
    /// Submits a step, which runs after those before it.
    pub fn submit(&self, step: S) {
        self.stop.store(false, Relaxed);
        // A broken executor has already reported that in its last outcome.
        let _ = self.steps.try_send(step);
    }
    /// Asks the executor to abort the current step. The step's outcome shows whether that was still
    /// possible.
    pub fn abort(&self) {
        self.stop.store(true, Relaxed);
    }
    /// Returns the next outcome, if there is one.
    pub fn poll(&self) -> Option<Outcome<F, R>> {
        self.outcomes.try_recv().ok()
    }
}

/// Loads the model and computes steps until the planner ends. An error is the last outcome to
/// report.
fn work<S: Send, F: Send, R: Send, C: FnMut(S, &AtomicBool) -> Option<R> + Send>(
    threads: &Threads,
    load: impl FnOnce() -> Result<(C, F), Error> + Send,
    steps: &Receiver<S>,
    stop: &AtomicBool,
    say: &impl Fn(Outcome<F, R>),
) -> Result<(), Outcome<F, R>> {
    // This thread belongs to the pool, so that a step starts at once, without waking another
    // thread.
    threads.bind(0);
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(threads.count)
        .thread_name(|i| format!("compute-{i}"));
    let bound = threads.clone();
    let pool = pool.start_handler(move |i| bound.bind(i));
    let pool = pool
        .use_current_thread()
        .build()
        .map_err(|error| Outcome::Unloadable(error.to_string()))?;
    let loaded = caught(|| pool.install(load));
    let loaded =
        loaded.map_err(|panic| Outcome::Unloadable(format!("loading panicked: {panic}")))?;
    let (mut compute, facts) =
        loaded.map_err(|error| Outcome::Unloadable(format!("{:#}", anyhow::Error::new(error))))?;
    refusals::check().map_err(|error| Outcome::Unloadable(error.to_string()))?;
    say(Outcome::Loaded(facts));
    while let Ok(step) = steps.recv() {
        let begun = Instant::now();
        let claim = cores::claim();
        let results = guarded(|| pool.install(|| compute(step, stop)));
        drop(claim);
        say(match results.map_err(Outcome::Broken)? {
            Some(results) => Outcome::Stepped {
                results,
                seconds: dry_run::duration(begun).as_secs_f64(),
            },
            None => Outcome::Aborted,
        });
    }
    Ok(())
}

/// Runs a closure and turns a panic, or work that a card has refused, into its message.
pub(super) fn guarded<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    let result = caught(run)?;
    refusals::check().map_err(|error| error.to_string())?;
    Ok(result)
}

fn caught<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    // Unwind safety: only the model may be left half changed, and it is dropped after a panic.
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| panic_message(panic.as_ref()))
}
