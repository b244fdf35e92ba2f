//! Runs a tuning job: sends one step after the other to a worker of the base model, and stores the
//! losses, checkpoints and at last the adapter.
//!
//! Each step follows from the job's seed and its number alone. So a job that continues from a checkpoint
//! ends with the same adapter as one that was never interrupted.

pub mod dataset;
pub mod import;
pub mod plan;
mod run;
pub mod slots;
mod storage;
pub mod validation;

use std::sync::Arc;

use izar_common::id::{DeploymentId, ItemId, NodeId, ProjectId, TenantId};
use izar_common::tune::Example;
use izar_consensus::raft::Raft;
use izar_inference::adapters::{Adapters, unexpected};
use izar_inference::auth::Caller;
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use izar_inference::gate::{FileScreen, Screened};
use izar_inference::items::Items;
use izar_inference::keys::Keys;
use izar_inference::mandate::Mandate;
use izar_inference::memory::Charge;
use izar_inference::models::{self, Models, Served, Wanted};
use izar_inference::permits::Permits;
use izar_inference::{Handles, Inference};
use izar_state::access::policy::Operation;
use izar_state::items::{Item, Kind, Training};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use plan::Plan;
use run::{CHECKPOINT_AFTER, End, Runner, Turn};
use slots::Slots;
use storage::Claims;
use validation::{HeldOut, Validation};

/// The most steps of a job. Their losses must fit into a label.
pub const STEP_LIMIT: usize = 20_000;

/// The most examples of a step.
pub const BATCH_LIMIT: usize = 1024;

/// The most jobs of a tenant that are queued or running at a site.
const JOB_LIMIT: usize = 100;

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
    /// From feature level 4 on. It does not own the job, because the adapter holds no traces of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub validation_file: Option<ItemId>,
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub validation: Option<Validation>,
    /// How long the rest will take at the pace so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_s: Option<u64>,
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
    imports: Permits<TenantId>,
    claims: Claims,
}

/// The examples of a file.
struct Encoded {
    examples: Vec<Example>,
    screened: Option<Screened>,
    memory: Charge,
}

/// What a job keeps in memory while it has a slot.
struct Data {
    plan: Plan,
    held_out: Option<HeldOut>,
    training: Training,
    screened: Option<Screened>,
    /// Pays for the plan.
    _memory: Charge,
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
            claims: Claims::default(),
            imports: Permits::new(import::IMPORTS),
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
                let data = self.prepare(item, &job, &served).await?;
                let turn = Turn {
                    slots,
                    // A large file must not spend most of its turns on being encoded again.
                    keeps_slot_until: began + 2 * began.elapsed(),
                    interval: &mut interval,
                };
                let mut runner = Runner::new(self, item, &job, &served, data, turn);
                if runner.persist().await? == End::Trained {
                    return Ok(());
                }
            }
        };
        mandate.run(&self.keys, Box::pin(turns)).await
    }

    /// Encodes a job's files.
    async fn prepare(&self, item: &Item, job: &Job, served: &Served) -> Result<Data, Error> {
        let file = self.items.find(&item.project, item.owners[0], |_| true)?;
        let Kind::File { digest } = file.kind else {
            return Err(unexpected());
        };
        let learned = self.encode(item, file.id, served).await?;
        let held_out = match job.validation_file {
            None => None,
            Some(file) => match self.encode(item, file, served).await {
                // The runner reports that it was deleted.
                Err(Error::UnknownItem { .. }) => None,
                encoded => Some(encoded.map_err(validation::blame)?),
            },
        };

        let job = job.clone();
        let revision = served.revision;
        let join = move || {
            let held_out = held_out
                .map(|file| HeldOut::new(file, &learned.examples))
                .transpose()?;
            let plan = Plan::new(learned.examples, &job)?;
            let (examples, tokens) = plan.size();
            Ok(Data {
                plan,
                held_out,
                training: Training {
                    revision,
                    digest,
                    examples,
                    tokens,
                },
                screened: learned.screened,
                _memory: learned.memory,
            })
        };
        let threads = &self.budget.shares.bulk;
        threads.run_in_background(&item.tenant, join).await
    }

    async fn encode(&self, job: &Item, file: ItemId, served: &Served) -> Result<Encoded, Error> {
        let file = self.items.find(&job.project, file, |_| true)?;
        let mut memory = self.budget.open(&job.tenant, &job.key);
        memory.reserve(file.bytes as usize)?;
        let content = self.items.content(&file).await?;

        let mut screen = self.screen(&job.project).await?;
        let served = served.clone();
        let encode = move || {
            let examples = dataset::encode(&content, &served, screen.as_mut(), &mut memory)?;
            memory.shrink(file.bytes as usize);
            Ok(Encoded {
                examples,
                screened: screen.map(FileScreen::finish),
                memory,
            })
        };
        let threads = &self.budget.shares.bulk;
        threads.run_in_background(&job.tenant, encode).await
    }
}

fn adapter(id: ItemId, suffix: Option<&str>, base: &Served, training: Option<Training>) -> Kind {
    Kind::Adapter {
        name: models::adapter_name(id, suffix),
        base: base.deployment.clone(),
        training,
    }
}
