//! The thread that owns the model: loads it and computes its steps. For a language model, it also
//! draws the tokens.
//!
//! Faults of a device appear as panics, so the thread catches them. The model is then dropped and
//! never used again, and the planner gets the outcome `Broken`. Kernels and sampling share the
//! process's thread pool (`izar_kernels::cpu::pool`). Burn's own operations use another pool, to which this
//! thread belongs. Between steps all threads sleep.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

use izar_common::chat::{Logprobs, Token};
use izar_kernels::cpu::pool::{self, Threads};
use izar_kernels::cuda::panic_message;
use izar_kernels::ledger;
use izar_models::images::Tower;
use izar_models::{CausalLm, Error, Loaded};

use super::batch::{Drawn, Score, Scored, Step};
use super::images::{Encoded, Encoder};
use super::sampler::{self, Drawer, Failure};
use super::sequence::SequenceId;

/// Most steps that wait for the executor: the current one, and one planned ahead.
const STEPS: usize = 2;

/// Most outcomes that wait for the planner: of the load, of two steps, and of a failure.
const OUTCOMES: usize = 4;

/// What the executor reports. `F` are the facts about a loaded model, and `R` are the results of a
/// step.
#[derive(Debug, PartialEq)]
pub enum Outcome<F = Facts, R = (Results, Option<Encoded>)> {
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
}

/// The log-probabilities and the drawn tokens of a step, in the step's order.
pub type Results = (Vec<Scored>, Vec<Drawn>);

/// A handle to the thread, which ends after its current step when the handle is dropped. `S` is a
/// step; for the others see [`Outcome`].
pub struct Executor<S = Step, F = Facts, R = (Results, Option<Encoded>)> {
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
        let load = move || {
            let (mut model, tower, facts) = load_warm(load)?;
            let mut encoder = tower.map(Encoder::new);
            let mut drawers = HashMap::new();
            let mut last_tokens = HashMap::new();
            let one = move |mut step: Step, stop: &AtomicBool| {
                if step.is_ahead {
                    step.follow(&last_tokens);
                }
                let (order, has_tokens) = (step.encode.take(), !step.batch.chunks.is_empty());
                let begun = Instant::now();
                let ends = step
                    .batch
                    .chunks
                    .iter()
                    .map(|chunk| chunk.start + chunk.tokens);
                let (scored, drawn) = match ends.sum() {
                    0 => compute(model.as_mut(), &mut drawers, step, stop),
                    positions => ledger::step(positions, || {
                        compute(model.as_mut(), &mut drawers, step, stop)
                    }),
                }?;
                let token = |(id, drawn): &Drawn| Some((*id, drawn.as_ref().ok()?.token));
                last_tokens.clear();
                last_tokens.extend(drawn.iter().filter_map(token));
                let encoded = order.zip(encoder.as_mut()).and_then(|(order, encoder)| {
                    encoder.advance(order, has_tokens.then(|| begun.elapsed()), stop)
                });
                Some(((scored, drawn), encoded))
            };
            Ok((one, facts))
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
    let loaded = guarded(|| pool.install(load));
    let loaded =
        loaded.map_err(|panic| Outcome::Unloadable(format!("loading panicked: {panic}")))?;
    let (mut compute, facts) =
        loaded.map_err(|error| Outcome::Unloadable(format!("{:#}", anyhow::Error::new(error))))?;
    say(Outcome::Loaded(facts));
    while let Ok(step) = steps.recv() {
        let begun = Instant::now();
        let results = guarded(|| pool.install(|| compute(step, stop)));
        say(match results.map_err(Outcome::Broken)? {
            Some(results) => Outcome::Stepped {
                results,
                seconds: begun.elapsed().as_secs_f64(),
            },
            None => Outcome::Aborted,
        });
    }
    Ok(())
}

type Warm = (Box<dyn CausalLm>, Option<Arc<dyn Tower>>, Facts);

/// Loads a model and computes a few steps of different sizes, so that no request pays for what is
/// set up at first use.
fn load_warm(load: impl FnOnce() -> Result<Loaded, Error>) -> Result<Warm, Error> {
    let Loaded {
        mut model,
        tower,
        context,
        vocabulary,
        eos,
        blocks,
        checkpoints,
        warm_up,
        plans_ahead,
    } = load()?;
    warm_up.run(model.as_mut(), vocabulary)?;
    ledger::count(|total| *total = ledger::Ledger::default());
    let weight_bytes =
        model.weight_bytes() + tower.as_ref().map_or(0, |tower| tower.weight_bytes());
    let reads_images = tower.is_some();
    Ok((
        model,
        tower,
        Facts {
            weight_bytes,
            context,
            vocabulary,
            eos,
            blocks,
            checkpoints,
            plans_ahead,
            reads_images,
        },
    ))
}

/// The drawer of each open answer.
type Drawers = HashMap<SequenceId, Drawer>;

/// Computes a step, its log-probabilities and its tokens. Returns `None` if the step is aborted.
fn compute(
    model: &mut dyn CausalLm,
    drawers: &mut Drawers,
    step: Step,
    stop: &AtomicBool,
) -> Option<Results> {
    step.closed
        .iter()
        .for_each(|sequence| drop(drawers.remove(sequence)));
    drawers.extend(step.opened);
    if step.batch.chunks.is_empty() {
        return Some(Results::default());
    }
    let logits = model.forward_unless(&step.batch, stop)?;
    #[cfg(feature = "gpu")]
    if let Some((card, on_card)) = logits.on_card() {
        let draw = |orders: &[_]| card.draw(on_card.clone(), orders);
        return Some(draw_on_card(
            &logits,
            on_card.dims()[1],
            drawers,
            (&step.scores, &step.draws),
            draw,
        ));
    }
    let mut rows: Vec<&[f32]> = logits.rows().collect();
    let scored = score(&step.scores, &mut rows);
    assert_eq!(
        rows.len(),
        step.draws.len(),
        "a step requests exactly the rows that it scores and draws from"
    );
    let mut take = |id: &SequenceId| {
        drawers
            .remove(id)
            .expect("an answer was opened before it draws")
    };
    let mut drawing: Vec<(Drawer, Option<_>)> =
        step.draws.iter().map(|id| (take(id), None)).collect();
    pool::each(&mut drawing, |i, (drawer, drawn)| {
        *drawn = Some(draw(drawer, rows[i]))
    });
    let (drawing, drawn): (Vec<_>, Vec<_>) = drawing
        .into_iter()
        .map(|(drawer, drawn)| (drawer, drawn.expect("every row is drawn from")))
        .unzip();
    drawers.extend(step.draws.iter().copied().zip(drawing));
    Some((scored, step.draws.into_iter().zip(drawn).collect()))
}

/// Like the end of [`compute`]. The logits reach the host only if somebody wants log-probabilities.
#[cfg(feature = "gpu")]
fn draw_on_card(
    logits: &izar_kernels::Logits,
    vocabulary: usize,
    drawers: &mut Drawers,
    (scores, draws): (&[Score], &[SequenceId]),
    draw: impl FnOnce(&[izar_kernels::cuda::Draw]) -> Vec<Option<Token>>,
) -> Results {
    const OPENED: &str = "an answer was opened before it draws";
    let is_scored = |row: &usize| {
        let has = |score: &Score| (score.row..score.row + score.tokens.len()).contains(row);
        scores.iter().any(has)
    };
    let rows = (0..).filter(|row| !is_scored(row));
    let order = |(id, row)| drawers.get_mut(id).expect(OPENED).order(row, vocabulary);
    let orders: Vec<_> = draws.iter().zip(rows).map(order).collect();
    let valid: Vec<_> = orders.iter().flatten().cloned().collect();
    let mut tokens = if valid.is_empty() {
        Vec::new()
    } else {
        draw(&valid)
    }
    .into_iter();

    let accept = |(id, order): (&SequenceId, Option<izar_kernels::cuda::Draw>)| {
        let drawer = drawers.get_mut(id).expect(OPENED);
        let drawn = order.and_then(|order| {
            let row = || logits.rows().nth(order.row).expect("the step has this row");
            drawer.accept(tokens.next().flatten(), row)
        });
        (*id, drawn.ok_or_else(|| failure(drawer)))
    };
    let drawn = draws.iter().zip(orders).map(accept).collect();
    match scores {
        [] => (Vec::new(), drawn),
        _ => (score(scores, &mut logits.rows().collect()), drawn),
    }
}

/// Computes the log-probabilities of known tokens, and removes their rows, so that only rows to
/// draw from remain.
fn score(scores: &[Score], rows: &mut Vec<&[f32]>) -> Vec<Scored> {
    let mut asked = Vec::new();
    // From the end, so that the earlier rows keep their indexes.
    for score in scores.iter().rev() {
        let own = rows.drain(score.row..score.row + score.tokens.len());
        let one = |(row, token): (_, &Token)| (row, *token, score.count, None);
        asked.push(own.zip(&score.tokens).map(one).collect::<Vec<_>>());
    }
    let mut each: Vec<_> = asked.into_iter().rev().flatten().collect();
    pool::each(&mut each, |_, (row, token, count, found)| {
        *found = sampler::score(row, *token, *count)
    });
    let mut found: Vec<Option<Logprobs>> = each.into_iter().map(|(.., found)| found).collect();
    let take = |score: &Score| {
        let logprobs: Option<_> = found.drain(..score.tokens.len()).collect();
        (score.sequence, logprobs.ok_or_else(Failure::no_number))
    };
    scores.iter().map(take).collect()
}

fn draw(drawer: &mut Drawer, row: &[f32]) -> Result<super::sampler::Drawn, Failure> {
    drawer.draw(row).ok_or_else(|| failure(drawer))
}

fn failure(drawer: &Drawer) -> Failure {
    let failure = drawer.failure();
    failure.expect("a failed draw has a reason").clone()
}

/// Runs a closure and turns a panic into its message.
pub(super) fn guarded<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    // Unwind safety: only the model may be left half changed, and it is dropped after a panic.
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| panic_message(panic.as_ref()))
}
