//! Runs a tuning job: sends one step after the other to a worker of the base model, and stores the
//! losses, checkpoints and at last the adapter.
//!
//! Each step follows from the job's seed and its number alone. So a job that continues from a checkpoint
//! ends with the same adapter as one that was never interrupted.

pub mod dataset;
pub mod plan;
pub mod slots;

use std::sync::Arc;
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::{DeploymentId, ItemId, NodeId, ProjectId};
use izar_common::tune::{Content, Order, Reply, Step};
use izar_consensus::raft::Raft;
use izar_formats::adapter::Adapter;
use izar_inference::adapters::{Adapters, Visit, unexpected};
use izar_inference::aside::aside;
use izar_inference::auth::Caller;
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use izar_inference::gate::{FileScreen, Screened};
use izar_inference::items::Items;
use izar_inference::keys::Keys;
use izar_inference::mandate::Mandate;
use izar_inference::memory::Charge;
use izar_inference::models::{self, Models, Served, Wanted};
use izar_inference::{Handles, Inference};
use izar_state::access::policy::Operation;
use izar_state::items::{Item, Kind, PART_BYTES, Training};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use plan::Plan;
use slots::Slots;

/// The most steps of a job. Their losses must fit into a label.
pub const STEP_LIMIT: usize = 20_000;

/// The most examples of a step.
pub const BATCH_LIMIT: usize = 1024;

/// The most jobs of a tenant that are queued or running at a site.
const JOB_LIMIT: usize = 100;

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
    /// What the project's word list found when the job began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub screened: Option<Screened>,
}

/// Checks and runs tuning jobs, and imports adapters.
pub struct Tuning {
    raft: Raft,
    inference: Arc<Inference>,
    adapters: Arc<Adapters>,
    items: Arc<Items>,
    keys: Arc<Keys>,
    models: Arc<Models>,
    budget: Arc<Budget>,
}

impl Tuning {
    pub fn new(handles: &Handles, raft: Raft) -> Arc<Self> {
        Arc::new(Self {
            raft,
            inference: handles.inference.clone(),
            adapters: handles.adapters.clone(),
            items: handles.items.clone(),
            keys: handles.keys.clone(),
            models: handles.models.clone(),
            budget: handles.budget.clone(),
        })
    }

    /// Finds a model that an adapter can be added to.
    pub fn base(&self, caller: &Caller, name: &str) -> Result<Served, Error> {
        let served = self.models.find(caller, name)?;
        let config = self.models.config();
        if config
            .routes
            .get(name)
            .is_some_and(|route| route.deployments().count() > 1)
        {
            let message = format!(
                "`{name}` leads to several models, and an adapter fits only one; name a deployment"
            );
            return Err(Error::invalid("model", message));
        }
        if served.adapter.is_some() {
            return Err(Error::invalid(
                "model",
                "an adapter cannot be tuned further; use its base model",
            ));
        }
        if !served.text.has_answers() {
            return Err(models::unsuited(
                &self.models.config(),
                caller,
                name,
                Wanted::Text,
            ));
        }
        if served.text.eos().is_empty() {
            let message =
                format!("the model `{name}` cannot be tuned: it has no token that ends an answer");
            return Err(Error::invalid("model", message));
        }
        Ok(served)
    }

    /// Begins to apply a project's word list to a training file, if it has a list.
    pub async fn screen(&self, project: &ProjectId) -> Result<Option<FileScreen>, Error> {
        self.inference.training_gate(project).await
    }

    /// Checks that the caller's tenant may queue another job.
    pub fn check_queue(&self, caller: &Caller) -> Result<(), Error> {
        let jobs = self.raft.state().read(|state| {
            state
                .backlog(Kind::Job.class(), &caller.tenant, JOB_LIMIT)
                .len()
        });
        if jobs < JOB_LIMIT {
            return Ok(());
        }
        Err(Error::QueueFull {
            reason: format!("the tenant is at its limit of {JOB_LIMIT} unfinished tuning jobs"),
            retry_after_s: 60,
        })
    }

    /// Checks an adapter that was trained elsewhere on a worker of its base model, and stores it.
    pub async fn import(
        &self,
        caller: &Caller,
        model: &str,
        suffix: Option<&str>,
        file: Vec<u8>,
    ) -> Result<Item, Error> {
        let served = self.base(caller, model)?;
        let mut memory = self.budget.open(&caller.tenant, &caller.key.id);
        memory.reserve(file.len())?;
        let read = self.budget.compute(&caller.key.id, None, move || {
            Adapter::read(file, |bytes| memory.reserve(bytes).map_err(Error::from))
                .map(|weights| (weights.to_bytes(), weights, memory))
        });
        let (content, mut weights, memory) = read.await?.ok_or_else(unexpected)??;

        let mut item = self.items.describe(caller, Kind::Job, Vec::new());
        item.kind = adapter(item.id, suffix, &served, None);
        let mut visit = Visit::new(&self.adapters, &served, None);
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
        let written = self
            .budget
            .compute(&caller.key.id, None, move || (weights.to_bytes(), memory));
        let (content, _memory) = written.await?.ok_or_else(unexpected)?;
        self.items.put(item, &Log::default(), &content).await
    }

    /// Trains until the job has its adapter.
    pub async fn train(&self, slots: &Slots, item: &Item) -> Result<(), Error> {
        let job: Job = self.items.label(item).await?;
        let mandate = Mandate {
            key: item.key.clone(),
            operation: Operation::Tuning,
            model: job.model.clone(),
        };
        let turns = async {
            let mut interval = CHECKPOINT_AFTER[0];
            loop {
                let _slot = slots.take().await;
                let began = Instant::now();
                let served = self.base(&mandate.caller(&self.keys)?, job.model.as_str())?;
                let (plan, training, screened, _memory) = self.prepare(item, &job, &served).await?;
                let mut runner = Runner {
                    tuning: self,
                    slots,
                    item,
                    job: &job,
                    served: &served,
                    plan,
                    training,
                    screened,
                    visit: Visit::new(&self.adapters, &served, None).for_job(item),
                    // A large file must not spend most of its turns on being encoded again.
                    keeps_slot_until: began + 2 * began.elapsed(),
                    interval: &mut interval,
                    furthest: 0,
                    fruitless: 0,
                };
                if runner.persist().await? == End::Trained {
                    return Ok(());
                }
            }
        };
        mandate.run(&self.keys, Box::pin(turns)).await
    }

    /// Encodes the training file. The charge pays for the plan.
    async fn prepare(
        &self,
        item: &Item,
        job: &Job,
        served: &Served,
    ) -> Result<(Plan, Training, Option<Screened>, Charge), Error> {
        let file = self.items.find(&item.project, item.owners[0], |_| true)?;
        let Kind::File { digest } = file.kind else {
            return Err(unexpected());
        };
        let mut memory = self.budget.open(&item.tenant, &item.key);
        memory.reserve(file.bytes as usize)?;
        let content = self.items.content(&file).await?;

        let mut screen = self.screen(&item.project).await?;
        let (job, served) = (job.clone(), served.clone());
        let encode = move || {
            let examples = dataset::encode(&content, &served, screen.as_mut(), &mut memory)?;
            let plan = Plan::new(examples, &job)?;
            memory.shrink(file.bytes as usize);
            let (examples, tokens) = plan.size();
            let training = Training {
                revision: served.revision,
                digest,
                examples,
                tokens,
            };
            Ok((plan, training, screen.map(FileScreen::finish), memory))
        };
        let threads = &self.budget.shares.bulk;
        threads.run_in_background(&item.tenant, encode).await
    }
}

fn adapter(id: ItemId, suffix: Option<&str>, base: &Served, training: Option<Training>) -> Kind {
    Kind::Adapter {
        name: models::adapter_name(id, suffix),
        base: base.deployment.clone(),
        training,
    }
}

/// A job while it has a slot.
struct Runner<'a> {
    tuning: &'a Tuning,
    slots: &'a Slots,
    item: &'a Item,
    job: &'a Job,
    served: &'a Served,
    plan: Plan,
    training: Training,
    screened: Option<Screened>,
    visit: Visit<'a>,
    keeps_slot_until: Instant,
    /// The time between checkpoints, which goes on growing in the job's next turn.
    interval: &'a mut Duration,
    /// The most steps that any run has taken, and the failures since then.
    furthest: usize,
    fruitless: usize,
}

/// Why a job gives up its slot.
#[derive(PartialEq)]
enum End {
    /// Its adapter is stored.
    Trained,
    /// It has saved a checkpoint, and another tenant's job waits.
    Yielded,
}

impl Runner<'_> {
    /// Runs on one worker after the other, as long as they fail.
    async fn persist(&mut self) -> Result<End, Error> {
        loop {
            match self.run().await {
                Err(Error::Interrupted { reason }) if self.fruitless >= FRUITLESS => {
                    return Err(Error::Failed { reason });
                }
                Err(error @ Error::Interrupted { .. }) => {
                    log::warn!(job:% = self.item.id, error:%; "a tuning job continues from its last checkpoint");
                    self.fruitless += 1;
                    *self.interval = CHECKPOINT_AFTER[0];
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
        // A former leader may still be using its own run on the same worker.
        let run = ItemId::random(wall_ms());
        let mut log = Log {
            total: self.plan.steps(),
            screened: self.screened.clone(),
            ..Log::default()
        };
        if let Some(checkpoint) = self.tuning.items.owned(self.item, &Kind::Checkpoint).pop() {
            log = self.tuning.items.label(&checkpoint).await?;
            self.visit
                .supply(run, Content::Checkpoint, &checkpoint)
                .await?;
        }

        let first = log.steps.len();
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

            let is_due = saved.elapsed() >= *self.interval && done + 1 < log.total;
            if is_due {
                log.saved = done + 1;
                let checkpoint = self.child(Kind::Checkpoint);
                self.visit
                    .save(run, Content::Checkpoint, checkpoint, &log)
                    .await?;
                saved = Instant::now();
                *self.interval = CHECKPOINT_AFTER[1].min(2 * *self.interval);
            }
            // A long log is written less often.
            if is_due || reported.elapsed() >= REPORT_EVERY * (1 + done as u32 / 1000) {
                self.tuning
                    .items
                    .put(self.child(Kind::Progress), &log, &[])
                    .await?;
                reported = Instant::now();
            }
            if is_due && saved >= self.keeps_slot_until && self.slots.are_scarce() {
                return Ok(End::Yielded);
            }
        }

        let mut result = self.child(Kind::Job);
        let training = Some(self.training.clone());
        result.kind = adapter(result.id, self.job.suffix.as_deref(), self.served, training);
        self.visit.save(run, Content::Adapter, result, &log).await?;
        Ok(End::Trained)
    }

    async fn step(&mut self, run: ItemId, done: usize) -> Result<f32, Error> {
        // The rate rises during the first twentieth of the steps, and then falls to zero.
        let (number, total) = (done as f32 + 1.0, self.plan.steps() as f32);
        let share = (20.0 * number / total).min(1.0 - done as f32 / total);
        let step = Step {
            run,
            number: done as u32 + 1,
            rank: self.job.rank,
            learning_rate: LEARNING_RATE * self.job.multiplier * share,
            // The slots limit how many jobs shuffle at once.
            examples: aside(|| self.plan.examples(done)),
        };
        match self.visit.order(Order::Train(step)).await? {
            Reply::Trained { loss } => Ok(loss),
            _ => Err(unexpected()),
        }
    }

    fn child(&self, kind: Kind) -> Item {
        self.tuning.items.child(self.item, kind)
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
