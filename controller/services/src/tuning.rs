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
use izar_common::tune::TrainingExample;
use izar_consensus::raft::RaftHandle;
use izar_inference::adapters::{AdapterTransferService, unexpected_response};
use izar_inference::auth::ApiCaller;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::error::Error;
use izar_inference::gate::{TrainingFileWordFilter, TrainingFileWordFilterHits};
use izar_inference::items::ProjectItemStore;
use izar_inference::job_authorization::BackgroundJobAuthorization;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_inference::memory::MemoryReservation;
use izar_inference::models::{self, ModelResolver, ModelTask, ResolvedModel};
use izar_inference::permits::KeyedSemaphore;
use izar_inference::{InferenceHandles, InferenceService};
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::{AdapterProvenance, ItemKind, ProjectItem};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use plan::TrainingExampleSchedule;
use run::{
    TUNING_CHECKPOINT_INTERVAL_RANGE, TuningJobRunner, TuningTimeSlice, TuningTimeSliceOutcome,
};
use slots::TuningJobSlots;
use storage::TuningStorageClaimRegistry;
use validation::{TuningValidationSummary, ValidationSet};

/// The most steps of a job. Their losses must fit into a label.
pub const MAX_TRAINING_STEPS: usize = 20_000;

/// The most examples of a step.
pub const MAX_TRAINING_BATCH_SIZE: usize = 1024;

/// The most jobs of a tenant that are queued or running at a site.
const MAX_TUNING_JOBS_PER_TENANT: usize = 100;

/// The model and the hyperparameters of a tuning job: the label of a [`ItemKind::Job`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TuningJobSpec {
    pub model: DeploymentId,
    pub suffix: Option<String>,
    pub seed: u64,
    pub epochs: usize,
    pub batch: usize,
    pub multiplier: f32,
    pub rank: u32,
    pub metadata: Option<std::collections::BTreeMap<String, String>>,
    /// The file does not own the job, because the adapter holds no traces of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub validation_file: Option<ItemId>,
}

/// What a job has done: the label of its [`ItemKind::Progress`], its [`ItemKind::Checkpoint`] and its adapter.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TuningJobProgress {
    /// How many steps the job will take.
    pub total: usize,
    /// The time of each step in Unix seconds, and its loss.
    pub steps: Vec<(u64, f32)>,
    /// Each start of the job on a worker: the steps before it, its time, and the agent.
    pub starts: Vec<(usize, u64, NodeId)>,
    /// The number of steps in its last checkpoint.
    pub saved: usize,
    /// What the project's word list found when the job began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub screened: Option<TrainingFileWordFilterHits>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub validation: Option<TuningValidationSummary>,
    /// How long the rest will take at the speed so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_s: Option<u64>,
}

/// Checks and runs tuning jobs, and imports adapters.
pub struct TuningService {
    raft: RaftHandle,
    inference: Arc<InferenceService>,
    adapters: Arc<AdapterTransferService>,
    items: Arc<ProjectItemStore>,
    keys: Arc<ApiKeyAuthenticator>,
    models: Arc<ModelResolver>,
    budget: Arc<MemoryAndThreadBudget>,
    import_permits: KeyedSemaphore<TenantId>,
    storage_claims: TuningStorageClaimRegistry,
}

/// The tokenized examples of a file.
struct TokenizedDataset {
    examples: Vec<TrainingExample>,
    file_findings: Option<TrainingFileWordFilterHits>,
    memory: MemoryReservation,
}

/// What a job keeps in memory while it has a slot.
struct PreparedTuningJob {
    plan: TrainingExampleSchedule,
    validation_set: Option<ValidationSet>,
    provenance: AdapterProvenance,
    file_findings: Option<TrainingFileWordFilterHits>,
    /// Covers the plan.
    _memory: MemoryReservation,
}

impl TuningService {
    pub fn new(handles: &InferenceHandles, raft: RaftHandle) -> Arc<Self> {
        Arc::new(Self {
            raft,
            inference: handles.inference.clone(),
            adapters: handles.adapters.clone(),
            items: handles.items.clone(),
            keys: handles.keys.clone(),
            models: handles.models.clone(),
            budget: handles.budget.clone(),
            storage_claims: TuningStorageClaimRegistry::default(),
            import_permits: KeyedSemaphore::new(import::MAX_CONCURRENT_ADAPTER_IMPORTS),
        })
    }

    /// Finds a model that an adapter can be added to.
    pub fn find_base_model(&self, caller: &ApiCaller, name: &str) -> Result<ResolvedModel, Error> {
        let model = self.models.resolve(caller, name)?;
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
        if model.adapter.is_some() {
            return Err(Error::invalid(
                "model",
                "an adapter cannot be tuned further; use its base model",
            ));
        }
        if !model.tokenizer.generates_text() {
            return Err(models::unsuitable_model_error(
                &self.models.config(),
                caller,
                name,
                ModelTask::Text,
            ));
        }
        if model.tokenizer.eos().is_empty() {
            let message =
                format!("the model `{name}` cannot be tuned: it has no token that ends an answer");
            return Err(Error::invalid("model", message));
        }
        Ok(model)
    }

    /// Begins to apply a project's word list to a training file, if it has a list.
    pub async fn training_file_filter(
        &self,
        project: &ProjectId,
    ) -> Result<Option<TrainingFileWordFilter>, Error> {
        self.inference.training_file_filter(project).await
    }

    /// Checks that the caller's tenant may queue another job.
    pub fn check_queue_limit(&self, caller: &ApiCaller) -> Result<(), Error> {
        let jobs = self.raft.state().read(|state| {
            state
                .backlog(
                    ItemKind::Job.category(),
                    &caller.tenant,
                    MAX_TUNING_JOBS_PER_TENANT,
                )
                .len()
        });
        if jobs < MAX_TUNING_JOBS_PER_TENANT {
            return Ok(());
        }
        Err(Error::QueueFull {
            reason: format!(
                "the tenant is at its limit of {MAX_TUNING_JOBS_PER_TENANT} unfinished tuning jobs"
            ),
            retry_after_s: 60,
        })
    }

    /// Trains until the job has its adapter.
    pub async fn train(&self, slots: &TuningJobSlots, item: &ProjectItem) -> Result<(), Error> {
        let job: TuningJobSpec = self.items.read_label(item).await?;
        let authorization = BackgroundJobAuthorization {
            key: item.key.clone(),
            operation: ApiOperationScope::Tuning,
            model: job.model.clone(),
        };
        let training = async {
            let mut checkpoint_interval = TUNING_CHECKPOINT_INTERVAL_RANGE[0];
            loop {
                let _slot = slots.acquire().await;
                let began = Instant::now();
                let model = self.find_base_model(
                    &authorization.authorized_caller(&self.keys)?,
                    job.model.as_str(),
                )?;
                let prepared = self.prepare(item, &job, &model).await?;
                let time_slice = TuningTimeSlice {
                    slots,
                    // A job with a large file must not spend most of its time slices on tokenizing it again.
                    keeps_slot_until: began + 2 * began.elapsed(),
                    checkpoint_interval: &mut checkpoint_interval,
                };
                let mut runner =
                    TuningJobRunner::new(self, item, &job, &model, prepared, time_slice);
                if runner.run_with_failover().await? == TuningTimeSliceOutcome::Trained {
                    return Ok(());
                }
            }
        };
        authorization
            .run_while_authorized(&self.keys, Box::pin(training))
            .await
    }

    /// Tokenizes a job's files.
    async fn prepare(
        &self,
        item: &ProjectItem,
        job: &TuningJobSpec,
        model: &ResolvedModel,
    ) -> Result<PreparedTuningJob, Error> {
        let file = self.items.find(&item.project, item.owners[0], |_| true)?;
        let ItemKind::File { digest } = file.kind else {
            return Err(unexpected_response());
        };
        let training_set = self.tokenize_file(item, file.id, model).await?;
        let validation_set = match job.validation_file {
            None => None,
            Some(file) => match self.tokenize_file(item, file, model).await {
                // The runner reports that it was deleted.
                Err(Error::UnknownItem { .. }) => None,
                encoded => Some(encoded.map_err(validation::attribute_to_validation_file)?),
            },
        };

        let job = job.clone();
        let revision = model.revision;
        let build = move || {
            let validation_set = validation_set
                .map(|file| ValidationSet::new(file, &training_set.examples))
                .transpose()?;
            let plan = TrainingExampleSchedule::new(training_set.examples, &job)?;
            let (examples, tokens) = plan.example_and_token_counts();
            Ok(PreparedTuningJob {
                plan,
                validation_set,
                provenance: AdapterProvenance {
                    revision,
                    digest,
                    examples,
                    tokens,
                },
                file_findings: training_set.file_findings,
                _memory: training_set.memory,
            })
        };
        let threads = &self.budget.pools.file_processing;
        threads.run_at_low_priority(&item.tenant, build).await
    }

    async fn tokenize_file(
        &self,
        job: &ProjectItem,
        file: ItemId,
        model: &ResolvedModel,
    ) -> Result<TokenizedDataset, Error> {
        let file = self.items.find(&job.project, file, |_| true)?;
        let mut memory = self.budget.new_reservation(&job.tenant, &job.key);
        memory.grow_for_file(file.bytes as usize)?;
        let content = self.items.read_content(&file).await?;

        let mut file_filter = self.training_file_filter(&job.project).await?;
        let model = model.clone();
        let encode = move || {
            let examples = dataset::tokenize(&content, &model, file_filter.as_mut(), &mut memory)?;
            memory.shrink(file.bytes as usize);
            Ok(TokenizedDataset {
                examples,
                file_findings: file_filter.map(TrainingFileWordFilter::finish),
                memory,
            })
        };
        let threads = &self.budget.pools.file_processing;
        threads.run_at_low_priority(&job.tenant, encode).await
    }
}

fn adapter_item_kind(
    id: ItemId,
    suffix: Option<&str>,
    base: &ResolvedModel,
    training: Option<AdapterProvenance>,
) -> ItemKind {
    ItemKind::Adapter {
        name: models::adapter_name(id, suffix),
        base: base.deployment.clone(),
        training,
    }
}
