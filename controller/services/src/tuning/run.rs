//! A job while it has a slot: it finds a worker that can take all its steps, and sends them there.

use std::sync::Arc;
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::ItemId;
use izar_common::tune::{Content, Demand, Evaluation, Example, Order, Reply, Step, batches};
use izar_common::wire::Tagged;
use izar_inference::adapters::{Visit, unexpected};
use izar_inference::aside::aside;
use izar_inference::error::Error;
use izar_inference::models::Served;
use izar_state::items::{Item, Kind};
use tokio::time::Instant;

use super::slots::Slots;
use super::storage::{self, Claim};
use super::validation::Loss;
use super::{Data, Job, Log, Tuning, adapter};

/// The learning rate with a multiplier of 1.
const LEARNING_RATE: f32 = 5e-4;

/// The time until the first checkpoint. It doubles with each one, up to the second value.
pub const CHECKPOINT_AFTER: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(300)];

/// The shortest time between two reports of progress.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// A job has diverged if this many steps in a row have a mean loss above twice the first one, and above
/// what a model reaches that knows only how common each token is.
const DIVERGED_STEPS: usize = 5;
const DIVERGED_LOSS: f32 = 6.0;

/// How often in a row workers may fail without a new step.
const FRUITLESS: usize = 8;

/// The held-out tokens in one order. Another job on the same worker waits for no more than these.
const EVALUATION_TOKENS: usize = 2048;

/// Learning a token takes about as long as evaluating this many.
const LEARNING_COST: usize = 2;

pub(super) struct Runner<'a> {
    tuning: &'a Tuning,
    item: &'a Item,
    job: &'a Job,
    served: &'a Served,
    data: Data,
    turn: Turn<'a>,
    visit: Visit<'a>,
    claim: Option<Arc<Claim>>,
    /// The most steps that any run has taken, and the failures since then.
    furthest: usize,
    fruitless: usize,
}

/// When a job saves a checkpoint, and may then leave its slot to another.
pub struct Turn<'a> {
    pub slots: &'a Slots,
    pub keeps_slot_until: Instant,
    /// The time between checkpoints, which goes on growing in the job's next turn.
    pub interval: &'a mut Duration,
}

/// Why a job gives up its slot.
#[derive(PartialEq)]
pub enum End {
    /// Its adapter is stored.
    Trained,
    /// It has saved a checkpoint, and another tenant's job waits.
    Yielded,
}

/// A job on one worker.
struct Run {
    /// A former leader may still be using its own run on the same worker.
    name: ItemId,
    log: Log,
    began: Instant,
    reported: Instant,
    /// The work since it began, in evaluated tokens.
    work: usize,
}

impl<'a> Runner<'a> {
    pub fn new(
        tuning: &'a Tuning,
        item: &'a Item,
        job: &'a Job,
        served: &'a Served,
        data: Data,
        turn: Turn<'a>,
    ) -> Self {
        Self {
            tuning,
            item,
            job,
            served,
            data,
            turn,
            visit: Visit::new(&tuning.adapters, served, None).for_job(item),
            claim: None,
            furthest: 0,
            fruitless: 0,
        }
    }

    /// Runs on one worker after the other, as long as they fail.
    pub async fn persist(&mut self) -> Result<End, Error> {
        loop {
            match self.run().await {
                Err(Error::Interrupted { reason }) if self.fruitless >= FRUITLESS => {
                    return Err(Error::Failed { reason });
                }
                Err(error @ Error::Interrupted { .. }) => {
                    log::warn!(job:% = self.item.id, error:%; "a tuning job continues from its last checkpoint");
                    self.fruitless += 1;
                    *self.turn.interval = CHECKPOINT_AFTER[0];
                    let seat = self.visit.seat.take();
                    self.visit.avoid.extend(seat.map(|seat| seat.worker));
                    izar_inference::internal::pause(&error).await;
                }
                result => return result,
            }
        }
    }

    /// Takes the steps after the last checkpoint on one worker.
    async fn run(&mut self) -> Result<End, Error> {
        self.check().await?;
        let mut run = self.resume().await?;
        if run.log.steps.is_empty() {
            self.validate(&mut run, 0).await?;
        }

        let mut saved = Instant::now();
        for done in run.log.steps.len()..run.log.total {
            self.step(&mut run, done).await?;
            let is_due = saved.elapsed() >= *self.turn.interval && done + 1 < run.log.total;
            if is_due {
                run.log.saved = done + 1;
                let checkpoint = self.child(Kind::Checkpoint);
                self.visit
                    .save(run.name, Content::Checkpoint, checkpoint, &run.log)
                    .await?;
                saved = Instant::now();
                *self.turn.interval = CHECKPOINT_AFTER[1].min(2 * *self.turn.interval);
            }
            if is_due || run.is_report_due() {
                self.report(&mut run, 0).await?;
            }
            if is_due && saved >= self.turn.keeps_slot_until && self.turn.slots.are_scarce() {
                return Ok(End::Yielded);
            }
        }

        let mut result = self.child(Kind::Job);
        let training = Some(self.data.training.clone());
        result.kind = adapter(result.id, self.job.suffix.as_deref(), self.served, training);
        self.visit
            .save(run.name, Content::Adapter, result, &run.log)
            .await?;
        Ok(End::Trained)
    }

    /// Chooses a worker, and checks the longest example against its memory and the checkpoints against storage.
    async fn check(&mut self) -> Result<(), Error> {
        let has_begun = !self
            .tuning
            .items
            .owned(self.item, &Kind::Progress)
            .is_empty();
        let held_out = self.data.held_out.iter().flat_map(|file| &file.examples);
        let examples = self.data.plan.all().iter().chain(held_out);
        let longest = examples.map(|example| example.tokens.len()).max();
        let order = Order::Check(Tagged(Demand {
            rank: self.job.rank,
            tokens: longest.unwrap_or(0) as u32,
            has_begun,
        }));
        let too_old = self.tuning.adapters.too_old_for(&order);
        self.visit.avoid.retain(|worker| !too_old.contains(worker));
        self.visit.avoid.extend_from_slice(&too_old);

        let reply = self.visit.order(order).await;
        let seat = self.visit.seat.as_ref();
        let old_seat = seat.filter(|seat| too_old.contains(&seat.worker));
        let verdict = match (reply, old_seat) {
            (Ok(Reply::Checked(verdict)), _) => verdict.0,
            (Ok(_), _) => return Err(unexpected()),
            (Err(error), None) => return Err(error),
            // Such a worker still checks each step.
            (Err(_), Some(_)) if self.data.held_out.is_none() => return Ok(()),
            (Err(_), Some(seat)) => {
                let reason = format!(
                    "agent {} is too old for a validation file; upgrade it, or leave the file out",
                    seat.agent
                );
                return Err(self.unsuited(reason, has_begun));
            }
        };
        if let Some(shortage) = verdict.shortage {
            let reason = format!(
                "{shortage}; use shorter examples or a smaller model, or give the agent more memory"
            );
            return Err(self.unsuited(reason, has_begun));
        }
        if self.claim.is_none() {
            let bytes =
                storage::peak_bytes(self.job, self.data.plan.steps(), verdict.checkpoint_bytes);
            self.claim =
                Some(storage::claim(self.tuning, &self.item.tenant, bytes, has_begun).await?);
        }
        Ok(())
    }

    /// The error for a worker that cannot take the job. Once others were tried too, a new job fails. One
    /// that has begun has work to lose, so it waits as it would for a replica.
    fn unsuited(&self, reason: String, has_begun: bool) -> Error {
        if self.fruitless < FRUITLESS {
            Error::Interrupted { reason }
        } else if has_begun {
            Error::NoReplica { reason }
        } else {
            Error::invalid("model", reason)
        }
    }

    /// Gives the worker the last checkpoint, if there is one.
    async fn resume(&mut self) -> Result<Run, Error> {
        let name = ItemId::random(wall_ms());
        let mut log = Log {
            total: self.data.plan.steps(),
            screened: self.data.screened.clone(),
            validation: self.data.held_out.as_ref().map(|file| file.summary.clone()),
            ..Log::default()
        };
        if let Some(checkpoint) = self.tuning.items.owned(self.item, &Kind::Checkpoint).pop() {
            log = self.tuning.items.label(&checkpoint).await?;
            self.visit
                .supply(name, Content::Checkpoint, &checkpoint)
                .await?;
        }
        if let Some(seat) = &self.visit.seat {
            log.starts
                .push((log.steps.len(), wall_ms() / 1000, seat.agent.clone()));
        }
        Ok(Run {
            name,
            log,
            began: Instant::now(),
            reported: Instant::now(),
            work: 0,
        })
    }

    /// Takes a step. It is logged together with its validation loss, so its event never changes.
    async fn step(&mut self, run: &mut Run, done: usize) -> Result<(), Error> {
        // The rate rises during the first twentieth of the steps, and then falls to zero.
        let (number, total) = (done as f32 + 1.0, self.data.plan.steps() as f32);
        let share = (20.0 * number / total).min(1.0 - done as f32 / total);
        let step = Step {
            run: run.name,
            number: done as u32 + 1,
            rank: self.job.rank,
            learning_rate: LEARNING_RATE * self.job.multiplier * share,
            // The slots limit how many jobs shuffle at once.
            examples: aside(|| self.data.plan.examples(done)),
        };
        run.work += LEARNING_COST * tokens(&step.examples);
        let loss = loss_of(self.visit.order(Order::Train(step)).await?)?;
        if loss.is_finite() {
            self.validate(run, done + 1).await?;
        }
        if done >= self.furthest {
            (self.furthest, self.fruitless) = (done + 1, 0);
        }
        run.log.steps.push((wall_ms() / 1000, loss));
        check_converges(&run.log.steps)
    }

    /// Measures the held-out loss after this many steps, if they are none or have just completed an epoch.
    async fn validate(&mut self, run: &mut Run, step: usize) -> Result<(), Error> {
        let Some(file) = self.job.validation_file else {
            return Ok(());
        };
        if self
            .tuning
            .items
            .find(&self.item.project, file, |_| true)
            .is_err()
        {
            self.data.held_out = None;
        }
        let Some(held_out) = &self.data.held_out else {
            let validation = run.log.validation.get_or_insert_default();
            validation.deleted_after.get_or_insert(step);
            return Ok(());
        };
        let epoch = self.data.plan.epochs_after(step);
        if step > 0 && epoch == self.data.plan.epochs_after(step - 1) {
            return Ok(());
        }

        let work_before = run.work;
        let mut sum = 0.0;
        for examples in batches(&held_out.examples, EVALUATION_TOKENS) {
            let order = Order::Evaluate(Tagged(Evaluation {
                run: (step > 0).then_some(run.name),
                examples: examples.to_vec(),
            }));
            let mean = loss_of(self.visit.order(order).await?)?;
            sum += f64::from(mean) * predicted(examples);
            run.work += tokens(examples);
            if run.is_report_due() {
                let evaluated = run.work - work_before;
                self.report(run, evaluated).await?;
            }
        }
        let value = (sum / predicted(&held_out.examples)) as f32;
        if !value.is_finite() {
            let message =
                "the validation loss diverged; start again with a lower learning_rate_multiplier";
            return Err(Error::invalid("learning_rate_multiplier", message));
        }
        let validation = run.log.validation.get_or_insert_default();
        validation.losses.push(Loss { step, epoch, value });
        Ok(())
    }

    /// Stores the log with a new estimate. `evaluated` counts the tokens of a measurement that is under way.
    async fn report(&self, run: &mut Run, evaluated: usize) -> Result<(), Error> {
        let log = &mut run.log;
        let steps = log.total - log.steps.len();
        let mut rest = LEARNING_COST * self.data.training.tokens as usize * steps / log.total;
        if let (Some(file), Some(validation)) = (&self.data.held_out, &log.validation) {
            let measurements = 1 + self.job.epochs.min(log.total);
            let measured = validation.losses.len() * file.tokens + evaluated;
            rest += (measurements * file.tokens).saturating_sub(measured);
        }
        let pace = run.began.elapsed().as_secs_f64() / run.work as f64;
        log.remaining_s = Some((pace * rest as f64).ceil() as u64);

        let progress = self.child(Kind::Progress);
        self.tuning.items.put(progress, &run.log, &[]).await?;
        run.reported = Instant::now();
        Ok(())
    }

    fn child(&self, kind: Kind) -> Item {
        self.tuning.items.child(self.item, kind)
    }
}

impl Run {
    /// A long log is written less often.
    fn is_report_due(&self) -> bool {
        self.reported.elapsed() >= REPORT_EVERY * (1 + self.log.steps.len() as u32 / 1000)
    }
}

fn loss_of(reply: Reply) -> Result<f32, Error> {
    match reply {
        Reply::Trained { loss } => Ok(loss),
        _ => Err(unexpected()),
    }
}

fn tokens(examples: &[Example]) -> usize {
    examples.iter().map(|example| example.tokens.len()).sum()
}

fn predicted(examples: &[Example]) -> f64 {
    examples.iter().map(Example::predicted).sum::<usize>() as f64
}

fn check_converges(steps: &[(u64, f32)]) -> Result<(), Error> {
    let (first, recent) = (
        steps[0].1,
        &steps[steps.len().saturating_sub(DIVERGED_STEPS)..],
    );
    let mean = recent.iter().map(|(_, loss)| loss).sum::<f32>() / recent.len() as f32;
    if mean.is_finite() && mean <= DIVERGED_LOSS.max(2.0 * first) {
        return Ok(());
    }
    let message = format!(
        "the loss diverged: it went from {first:.2} to {mean:.2} in {} steps; start again with a lower learning_rate_multiplier",
        steps.len()
    );
    Err(Error::invalid("learning_rate_multiplier", message))
}
