//! A job while it has a slot: it finds a worker that can take all its steps, and sends them there.

use std::sync::Arc;
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::ItemId;
use izar_common::tune::{
    FineTuningWorkerRequest, FineTuningWorkerResponse, LossEvaluationBatch, TrainingExample,
    TrainingMemoryQuery, TrainingStepRequest, TuningUploadKind, batches,
};
use izar_common::wire::Extensible;
use izar_inference::adapters::{TuningWorkerSession, unexpected_response};
use izar_inference::error::Error;
use izar_inference::models::ResolvedModel;
use izar_inference::offload::offload;
use izar_state::items::{ItemKind, ProjectItem};
use tokio::time::Instant;

use super::slots::TuningJobSlots;
use super::storage::{self, TuningStorageClaim};
use super::validation::ValidationLoss;
use super::{
    PreparedTuningJob, TuningJobProgress, TuningJobSpec, TuningService, adapter_item_kind,
};

/// The learning rate with a multiplier of 1.
const BASE_LEARNING_RATE: f32 = 5e-4;

/// The time until the first checkpoint. It doubles with each one, up to the second value.
pub const TUNING_CHECKPOINT_INTERVAL_RANGE: [Duration; 2] =
    [Duration::from_secs(5), Duration::from_secs(300)];

/// The shortest time between two reports of progress.
const MIN_TUNING_PROGRESS_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A job has diverged if this many steps in a row have a mean loss above twice the first one, and above
/// what a model reaches that knows only how common each token is.
const DIVERGENCE_WINDOW_STEPS: usize = 5;
const DIVERGENCE_LOSS_THRESHOLD: f32 = 6.0;

/// How often in a row workers may fail without a new step.
const MAX_TUNING_FAILURES_WITHOUT_PROGRESS: usize = 8;

/// The most validation tokens in one request to the worker. Another job on the same worker waits for no more than
/// these.
const EVALUATION_BATCH_TOKENS: usize = 2048;

/// Training on a token takes about as long as evaluating this many.
const TRAIN_TO_EVAL_COST_RATIO: usize = 2;

pub(super) struct TuningJobRunner<'a> {
    tuning: &'a TuningService,
    item: &'a ProjectItem,
    job: &'a TuningJobSpec,
    model: &'a ResolvedModel,
    prepared: PreparedTuningJob,
    time_slice: TuningTimeSlice<'a>,
    session: TuningWorkerSession<'a>,
    storage_claim: Option<Arc<TuningStorageClaim>>,
    /// The most steps that any run has taken, and the failures since then.
    furthest_step: usize,
    failures_without_progress: usize,
}

/// When a job saves a checkpoint, and may then leave its slot to another.
pub struct TuningTimeSlice<'a> {
    pub slots: &'a TuningJobSlots,
    pub keeps_slot_until: Instant,
    /// The time between checkpoints, which goes on growing in the job's next time slice.
    pub checkpoint_interval: &'a mut Duration,
}

/// Why a job gives up its slot.
#[derive(PartialEq)]
pub enum TuningTimeSliceOutcome {
    /// Its adapter is stored.
    Trained,
    /// It has saved a checkpoint, and another tenant's job waits.
    Yielded,
}

/// A job's run on one worker.
struct TrainingRun {
    /// A former leader may still be using its own run on the same worker.
    id: ItemId,
    log: TuningJobProgress,
    began: Instant,
    last_report: Instant,
    /// The work since the run began, in evaluated tokens.
    work_tokens: usize,
}

impl<'a> TuningJobRunner<'a> {
    pub fn new(
        tuning: &'a TuningService,
        item: &'a ProjectItem,
        job: &'a TuningJobSpec,
        model: &'a ResolvedModel,
        prepared: PreparedTuningJob,
        time_slice: TuningTimeSlice<'a>,
    ) -> Self {
        Self {
            tuning,
            item,
            job,
            model,
            prepared,
            time_slice,
            session: TuningWorkerSession::new(&tuning.adapters, model, None).for_job(item),
            storage_claim: None,
            furthest_step: 0,
            failures_without_progress: 0,
        }
    }

    /// Runs on one worker after the other, as long as they fail.
    pub async fn run_with_failover(&mut self) -> Result<TuningTimeSliceOutcome, Error> {
        loop {
            match self.run_on_worker().await {
                Err(Error::Interrupted { reason })
                    if self.failures_without_progress >= MAX_TUNING_FAILURES_WITHOUT_PROGRESS =>
                {
                    return Err(Error::Failed { reason });
                }
                Err(error @ Error::Interrupted { .. }) => {
                    log::warn!(job:% = self.item.id, error:%; "a tuning job continues from its last checkpoint");
                    self.failures_without_progress += 1;
                    *self.time_slice.checkpoint_interval = TUNING_CHECKPOINT_INTERVAL_RANGE[0];
                    let location = self.session.location.take();
                    self.session
                        .avoided_workers
                        .extend(location.map(|location| location.worker));
                    izar_inference::internal::wait_retry_after(&error).await;
                }
                result => return result,
            }
        }
    }

    /// Takes the steps after the last checkpoint on one worker.
    async fn run_on_worker(&mut self) -> Result<TuningTimeSliceOutcome, Error> {
        self.check_capacity().await?;
        let mut run = self.resume().await?;
        if run.log.steps.is_empty() {
            self.validate(&mut run, 0).await?;
        }

        let mut last_checkpoint = Instant::now();
        for completed_steps in run.log.steps.len()..run.log.total {
            self.train_step(&mut run, completed_steps).await?;
            let is_checkpoint_due = last_checkpoint.elapsed()
                >= *self.time_slice.checkpoint_interval
                && completed_steps + 1 < run.log.total;
            if is_checkpoint_due {
                run.log.saved = completed_steps + 1;
                let checkpoint = self.child_item(ItemKind::Checkpoint);
                self.session
                    .save(run.id, TuningUploadKind::Checkpoint, checkpoint, &run.log)
                    .await?;
                last_checkpoint = Instant::now();
                *self.time_slice.checkpoint_interval = TUNING_CHECKPOINT_INTERVAL_RANGE[1]
                    .min(2 * *self.time_slice.checkpoint_interval);
            }
            if is_checkpoint_due || run.is_report_due() {
                self.report_progress(&mut run, 0).await?;
            }
            if is_checkpoint_due
                && last_checkpoint >= self.time_slice.keeps_slot_until
                && self.time_slice.slots.has_waiting_job()
            {
                return Ok(TuningTimeSliceOutcome::Yielded);
            }
        }

        let mut result = self.child_item(ItemKind::Job);
        let provenance = Some(self.prepared.provenance.clone());
        result.kind = adapter_item_kind(
            result.id,
            self.job.suffix.as_deref(),
            self.model,
            provenance,
        );
        self.session
            .save(run.id, TuningUploadKind::Adapter, result, &run.log)
            .await?;
        Ok(TuningTimeSliceOutcome::Trained)
    }

    /// Chooses a worker, and checks the longest example against its memory and the checkpoints against storage.
    async fn check_capacity(&mut self) -> Result<(), Error> {
        let has_begun = !self
            .tuning
            .items
            .owned_items(self.item, &ItemKind::Progress)
            .is_empty();
        let validation_examples = self
            .prepared
            .validation_set
            .iter()
            .flat_map(|file| &file.examples);
        let examples = self
            .prepared
            .plan
            .all_examples()
            .iter()
            .chain(validation_examples);
        let longest = examples.map(|example| example.tokens.len()).max();
        let request = FineTuningWorkerRequest::Check(Extensible(TrainingMemoryQuery {
            rank: self.job.rank,
            tokens: longest.unwrap_or(0) as u32,
            has_begun,
        }));
        let FineTuningWorkerResponse::Checked(Extensible(fit)) = self.session.call(request).await?
        else {
            return Err(unexpected_response());
        };
        if let Some(shortage) = fit.shortage {
            let reason = format!(
                "{shortage}; use shorter examples or a smaller model, or give the agent more memory"
            );
            return Err(self.unsuitable_worker_error(reason, has_begun));
        }
        if self.storage_claim.is_none() {
            let bytes = storage::peak_bytes(
                self.job,
                self.prepared.plan.step_count(),
                fit.checkpoint_bytes,
            );
            self.storage_claim =
                Some(storage::claim(self.tuning, &self.item.tenant, bytes, has_begun).await?);
        }
        Ok(())
    }

    /// The error for a worker that cannot take the job. Once others were tried too, a new job fails. One
    /// that has begun has work to lose, so it waits as it would for a replica.
    fn unsuitable_worker_error(&self, reason: String, has_begun: bool) -> Error {
        if self.failures_without_progress < MAX_TUNING_FAILURES_WITHOUT_PROGRESS {
            Error::Interrupted { reason }
        } else if has_begun {
            Error::NoReplica { reason }
        } else {
            Error::invalid("model", reason)
        }
    }

    /// Gives the worker the last checkpoint, if there is one.
    async fn resume(&mut self) -> Result<TrainingRun, Error> {
        let id = ItemId::random(wall_ms());
        let mut log = TuningJobProgress {
            total: self.prepared.plan.step_count(),
            screened: self.prepared.file_findings.clone(),
            validation: self
                .prepared
                .validation_set
                .as_ref()
                .map(|file| file.summary.clone()),
            ..TuningJobProgress::default()
        };
        if let Some(checkpoint) = self
            .tuning
            .items
            .owned_items(self.item, &ItemKind::Checkpoint)
            .pop()
        {
            log = self.tuning.items.read_label(&checkpoint).await?;
            self.session
                .send_item(id, TuningUploadKind::Checkpoint, &checkpoint)
                .await?;
        }
        if let Some(location) = &self.session.location {
            log.starts
                .push((log.steps.len(), wall_ms() / 1000, location.agent.clone()));
        }
        Ok(TrainingRun {
            id,
            log,
            began: Instant::now(),
            last_report: Instant::now(),
            work_tokens: 0,
        })
    }

    /// Runs a training step. It is logged together with its validation loss, so its event never changes.
    async fn train_step(
        &mut self,
        run: &mut TrainingRun,
        completed_steps: usize,
    ) -> Result<(), Error> {
        // The learning rate warms up during the first twentieth of the steps, and then decays to zero.
        let number = completed_steps as f32 + 1.0;
        let total = self.prepared.plan.step_count() as f32;
        let rate_factor = (20.0 * number / total).min(1.0 - completed_steps as f32 / total);
        let step = TrainingStepRequest {
            run: run.id,
            number: completed_steps as u32 + 1,
            rank: self.job.rank,
            learning_rate: BASE_LEARNING_RATE * self.job.multiplier * rate_factor,
            // The slots limit how many jobs shuffle at once.
            examples: offload(|| self.prepared.plan.examples_for_step(completed_steps)),
        };
        run.work_tokens += TRAIN_TO_EVAL_COST_RATIO * count_tokens(&step.examples);
        let loss = loss_of(
            self.session
                .call(FineTuningWorkerRequest::Train(step))
                .await?,
        )?;
        if loss.is_finite() {
            self.validate(run, completed_steps + 1).await?;
        }
        if completed_steps >= self.furthest_step {
            self.furthest_step = completed_steps + 1;
            self.failures_without_progress = 0;
        }
        run.log.steps.push((wall_ms() / 1000, loss));
        check_converges(&run.log.steps)
    }

    /// Measures the validation loss after `step` steps, if that is 0 or has just completed an epoch.
    async fn validate(&mut self, run: &mut TrainingRun, step: usize) -> Result<(), Error> {
        let Some(file) = self.job.validation_file else {
            return Ok(());
        };
        if self
            .tuning
            .items
            .find(&self.item.project, file, |_| true)
            .is_err()
        {
            self.prepared.validation_set = None;
        }
        let Some(validation_set) = &self.prepared.validation_set else {
            let validation = run.log.validation.get_or_insert_default();
            validation.deleted_after.get_or_insert(step);
            return Ok(());
        };
        let epoch = self.prepared.plan.epochs_after(step);
        if step > 0 && epoch == self.prepared.plan.epochs_after(step - 1) {
            return Ok(());
        }

        let work_before = run.work_tokens;
        let mut sum = 0.0;
        for examples in batches(&validation_set.examples, EVALUATION_BATCH_TOKENS) {
            let request = FineTuningWorkerRequest::Evaluate(Extensible(LossEvaluationBatch {
                run: (step > 0).then_some(run.id),
                examples: examples.to_vec(),
            }));
            let mean = loss_of(self.session.call(request).await?)?;
            sum += f64::from(mean) * count_predicted_tokens(examples);
            run.work_tokens += count_tokens(examples);
            if run.is_report_due() {
                let evaluated = run.work_tokens - work_before;
                self.report_progress(run, evaluated).await?;
            }
        }
        let value = (sum / count_predicted_tokens(&validation_set.examples)) as f32;
        if !value.is_finite() {
            let message =
                "the validation loss diverged; start again with a lower learning_rate_multiplier";
            return Err(Error::invalid("learning_rate_multiplier", message));
        }
        let validation = run.log.validation.get_or_insert_default();
        validation
            .losses
            .push(ValidationLoss { step, epoch, value });
        Ok(())
    }

    /// Stores the log with a new estimate. `evaluated` counts the tokens of a measurement that is under way.
    async fn report_progress(&self, run: &mut TrainingRun, evaluated: usize) -> Result<(), Error> {
        let log = &mut run.log;
        let remaining_steps = log.total - log.steps.len();
        let mut remaining_tokens =
            TRAIN_TO_EVAL_COST_RATIO * self.prepared.provenance.tokens as usize * remaining_steps
                / log.total;
        if let (Some(file), Some(validation)) = (&self.prepared.validation_set, &log.validation) {
            let measurements = 1 + self.job.epochs.min(log.total);
            let measured = validation.losses.len() * file.tokens + evaluated;
            remaining_tokens += (measurements * file.tokens).saturating_sub(measured);
        }
        let seconds_per_token = run.began.elapsed().as_secs_f64() / run.work_tokens as f64;
        log.remaining_s = Some((seconds_per_token * remaining_tokens as f64).ceil() as u64);

        let progress = self.child_item(ItemKind::Progress);
        self.tuning.items.put(progress, &run.log, &[]).await?;
        run.last_report = Instant::now();
        Ok(())
    }

    fn child_item(&self, kind: ItemKind) -> ProjectItem {
        self.tuning.items.new_child_item(self.item, kind)
    }
}

impl TrainingRun {
    /// A long log is written less often.
    fn is_report_due(&self) -> bool {
        self.last_report.elapsed()
            >= MIN_TUNING_PROGRESS_REPORT_INTERVAL * (1 + self.log.steps.len() as u32 / 1000)
    }
}

fn loss_of(response: FineTuningWorkerResponse) -> Result<f32, Error> {
    match response {
        FineTuningWorkerResponse::Trained { loss } => Ok(loss),
        _ => Err(unexpected_response()),
    }
}

fn count_tokens(examples: &[TrainingExample]) -> usize {
    examples.iter().map(|example| example.tokens.len()).sum()
}

fn count_predicted_tokens(examples: &[TrainingExample]) -> f64 {
    examples
        .iter()
        .map(TrainingExample::predicted_tokens)
        .sum::<usize>() as f64
}

fn check_converges(steps: &[(u64, f32)]) -> Result<(), Error> {
    let first = steps[0].1;
    let recent = &steps[steps.len().saturating_sub(DIVERGENCE_WINDOW_STEPS)..];
    let mean = recent.iter().map(|(_, loss)| loss).sum::<f32>() / recent.len() as f32;
    if mean.is_finite() && mean <= DIVERGENCE_LOSS_THRESHOLD.max(2.0 * first) {
        return Ok(());
    }
    let message = format!(
        "the loss diverged: it went from {first:.2} to {mean:.2} in {} steps; start again with a lower learning_rate_multiplier",
        steps.len()
    );
    Err(Error::invalid("learning_rate_multiplier", message))
}
