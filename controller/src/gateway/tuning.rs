//! Runs a tuning job: sends one step after the other to a worker of the base model, and stores the
//! losses, checkpoints and at last the adapter.
//!
//! Each step follows from the job's seed and its number alone. So a job that continues from a checkpoint
//! ends with the same adapter as one that was never interrupted.

pub mod dataset;

use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::{DeploymentId, ItemId, NodeId};
use izar_common::tune::{Adapter, Content, Order, Reply, Step};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::adapters::{Visit, unexpected};
use super::admit::compute;
use super::auth::Caller;
use super::error::Error;
use super::models::{self, Served, Wanted};
use super::{Gateway, items};
use crate::state::items::{Item, Kind, PART_BYTES, Training};

/// The most steps of a job. Their losses must fit into a label.
pub const STEP_LIMIT: usize = 20_000;

/// The learning rate with a multiplier of 1.
const LEARNING_RATE: f32 = 5e-4;

/// The time until the first checkpoint. It doubles with each one, up to the second value.
const CHECKPOINT_AFTER: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(300)];

/// The shortest time between two reports of progress.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// A job has diverged if this many steps in a row have a mean loss above twice the first one, and above
/// what a model reaches that knows only how common each token is.
const DIVERGED_STEPS: usize = 5;
const DIVERGED_LOSS: f32 = 6.0;

/// How often in a row workers may fail without a new step.
const FRUITLESS: usize = 8;

/// The label of a [`Kind::Job`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Job {
    pub model: DeploymentId,
    pub suffix: Option<String>,
    pub seed: u64,
    pub epochs: usize,
    pub batch: usize,
    pub multiplier: f32,
    pub rank: u32,
    pub metadata: Option<std::collections::BTreeMap<String, String>>,
}

/// What a job has done: the label of its [`Kind::Progress`], its [`Kind::Checkpoint`] and its adapter.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Log {
    /// How many steps it will take.
    pub total: usize,
    /// The time of each step in Unix seconds, and its loss.
    pub steps: Vec<(u64, f32)>,
    /// Where it ran: after how many steps it began there, and when.
    pub starts: Vec<(usize, u64, NodeId)>,
    /// The number of steps in its last checkpoint.
    pub saved: usize,
}

/// Finds a model that an adapter can be added to.
pub fn base(gateway: &Gateway, caller: &Caller, name: &str) -> Result<Served, Error> {
    let served = models::find(gateway, caller, name)?;
    if served.adapter.is_some() {
        return Err(Error::invalid(
            "model",
            "an adapter cannot be tuned further; use its base model",
        ));
    }
    if !served.text.has_answers() || served.text.eos().is_empty() {
        return Err(models::unsuited(&gateway.config(), name, Wanted::Text));
    }
    Ok(served)
}

/// Checks an adapter that was trained elsewhere on a worker of its base model, and stores it.
pub async fn import(
    gateway: &Gateway,
    caller: &Caller,
    model: &str,
    suffix: Option<&str>,
    file: Vec<u8>,
) -> Result<Item, Error> {
    let served = base(gateway, caller, model)?;
    let read = compute(gateway, &caller.key.id, None, move || {
        Adapter::from_bytes(file).map(|weights| (weights.to_bytes(), weights))
    });
    let (content, mut weights) = read
        .await?
        .ok_or_else(unexpected)?
        .map_err(|error| Error::invalid("file", error.to_string()))?;

    let mut item = items::new(gateway, caller, Kind::Job, Vec::new());
    item.kind = adapter(item.id, suffix, &served, None);
    let mut visit = Visit::new(gateway, &served, None);
    for (at, part) in content.chunks(PART_BYTES).enumerate() {
        // From now on, it is refused if the deployment gets other weights.
        weights.base = visit
            .put(
                item.id,
                Content::Adapter,
                at * PART_BYTES,
                content.len(),
                part.to_vec(),
            )
            .await?;
    }
    drop(content);
    let written = compute(gateway, &caller.key.id, None, move || weights.to_bytes());
    let content = written.await?.ok_or_else(unexpected)?;
    items::put(gateway, item, &Log::default(), &content).await
}

fn adapter(id: ItemId, suffix: Option<&str>, base: &Served, training: Option<Training>) -> Kind {
    Kind::Adapter {
        name: models::adapter_name(id, suffix),
        base: base.deployment.clone(),
        training,
    }
}

/// Trains until the job has its adapter.
pub async fn train(gateway: &Gateway, caller: &Caller, item: &Item) -> Result<(), Error> {
    let job: Job = items::label(gateway, item).await?;
    let served = base(gateway, caller, job.model.as_str())?;
    let file = items::find(gateway, &item.project, item.owners[0], |_| true)?;
    let Kind::File { digest } = file.kind else {
        return Err(unexpected());
    };
    let (content, model) = (items::content(gateway, &file).await?, served.clone());
    let encoded = compute(gateway, &caller.key.id, None, move || {
        dataset::encode(&content, &model)
    });
    let examples = encoded.await?.ok_or_else(unexpected)??;

    let plan = dataset::Plan::new(examples, &job)?;
    let mut runner = Runner {
        gateway,
        item,
        job: &job,
        plan: &plan,
        visit: Visit::new(gateway, &served, None),
        furthest: 0,
        fruitless: 0,
    };
    let (log, content) = loop {
        match runner.run().await {
            Err(Error::Interrupted { reason }) if runner.fruitless >= FRUITLESS => {
                return Err(Error::Failed { reason });
            }
            Err(error @ Error::Interrupted { .. }) => {
                log::warn!(job:% = item.id, error:%; "a tuning job continues from its last checkpoint");
                runner.fruitless += 1;
                runner
                    .visit
                    .avoid
                    .extend(runner.visit.seat.take().map(|seat| seat.worker));
                super::errand::pause(&error).await;
            }
            result => break result?,
        }
    };

    let (examples, tokens) = plan.size();
    let training = Training {
        revision: served.revision,
        digest,
        examples,
        tokens,
    };
    let mut result = items::child(gateway, item, Kind::Job);
    result.kind = adapter(result.id, job.suffix.as_deref(), &served, Some(training));
    items::put(gateway, result, &log, &content).await.map(drop)
}

struct Runner<'a> {
    gateway: &'a Gateway,
    item: &'a Item,
    job: &'a Job,
    plan: &'a dataset::Plan,
    visit: Visit<'a>,
    /// The most steps that any run has taken, and the failures since then.
    furthest: usize,
    fruitless: usize,
}

impl Runner<'_> {
    /// Takes the steps after the last checkpoint on one worker. Returns the adapter.
    async fn run(&mut self) -> Result<(Log, Vec<u8>), Error> {
        // A former leader may still be using its own run on the same worker.
        let run = ItemId::random(wall_ms());
        let mut log = Log {
            total: self.plan.steps(),
            ..Log::default()
        };
        if let Some(checkpoint) = items::owned(self.gateway, self.item, &Kind::Checkpoint).pop() {
            log = items::label(self.gateway, &checkpoint).await?;
            self.visit
                .supply(run, Content::Checkpoint, &checkpoint)
                .await?;
        }

        let (first, mut interval) = (log.steps.len(), CHECKPOINT_AFTER[0]);
        let (mut saved, mut reported) = (Instant::now(), Instant::now());
        for done in first..log.total {
            let loss = self.step(run, done).await?;
            if done >= self.furthest {
                (self.furthest, self.fruitless) = (done + 1, 0);
            }
            let seat = self.visit.seat.as_ref().filter(|_| done == first);
            log.starts
                .extend(seat.map(|seat| (done, wall_ms() / 1000, seat.agent.clone())));
            log.steps.push((wall_ms() / 1000, loss));
            check_converges(&log.steps)?;

            let is_due = saved.elapsed() >= interval && done + 1 < log.total;
            if is_due {
                let content = self.visit.fetch(run, Content::Checkpoint).await?;
                log.saved = done + 1;
                self.store(Kind::Checkpoint, &log, &content).await?;
                (saved, interval) = (Instant::now(), CHECKPOINT_AFTER[1].min(2 * interval));
            }
            // A long log is written less often.
            if is_due || reported.elapsed() >= REPORT_EVERY * (1 + done as u32 / 1000) {
                self.store(Kind::Progress, &log, &[]).await?;
                reported = Instant::now();
            }
        }
        Ok((log, self.visit.fetch(run, Content::Adapter).await?))
    }

    async fn step(&mut self, run: ItemId, done: usize) -> Result<f32, Error> {
        // A job does not outlive the key that ordered it.
        Caller::of(&self.item.key, &self.gateway.config())?;
        // The rate rises during the first twentieth of the steps, and then falls to zero.
        let (number, total) = (done as f32 + 1.0, self.plan.steps() as f32);
        let share = (20.0 * number / total).min(1.0 - done as f32 / total);
        let step = Step {
            run,
            number: done as u32 + 1,
            rank: self.job.rank,
            learning_rate: LEARNING_RATE * self.job.multiplier * share,
            examples: self.plan.examples(done),
        };
        match self.visit.order(Order::Train(step)).await? {
            Reply::Trained { loss } => Ok(loss),
            _ => Err(unexpected()),
        }
    }

    async fn store(&self, kind: Kind, log: &Log, content: &[u8]) -> Result<Item, Error> {
        items::put(
            self.gateway,
            items::child(self.gateway, self.item, kind),
            log,
            content,
        )
        .await
    }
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
