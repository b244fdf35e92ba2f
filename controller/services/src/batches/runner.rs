//! Takes batches from their creation to their end, whenever this controller leads.
//!
//! Every step begins with what is stored. So a new leader needs no hand-over, and after a transient error the batch
//! simply begins again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use izar_cluster::sites::gate::SiteAdmissionGate;
use izar_common::clock::wall_ms;
use izar_common::tasks;
use izar_inference::error::{Error, catch_panic};
use izar_inference::internal;
use izar_state::ReplicatedState;
use izar_state::items::{ItemKind, ProjectItem};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::input::{self, BatchInputReader};
use super::job::{RunningBatch, SharedBatchSemaphores};
use super::labels::{self, BatchStopReason};
use super::line::{self, BatchOutputLine};
use super::results::{BatchResultWriter, SavedBatchResults};
use super::{BatchService, output};

/// The shortest and the longest time between two polls for new batches.
const MIN_BATCH_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_BATCH_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// How often a batch checks whether it must stop.
const BATCH_STOP_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The backoff after an error that needs an operator, such as a full disk.
const BATCH_PERSISTENT_ERROR_BACKOFF: Duration = Duration::from_secs(30);

/// The bytes of a batch's requests that run or wait for a permit, unless one alone has more.
const MAX_BATCH_IN_FLIGHT_BYTES: usize = 4 << 20;

/// The time over which a resumed batch starts its first lines. A new leader resumes all batches while clients retry
/// their requests, which should not meet a burst of lines.
const RESUMED_BATCH_RAMP_UP: Duration = Duration::from_secs(2);

/// Runs the unfinished batches whenever this controller leads, until the future is dropped.
pub async fn run(batches: Arc<BatchService>) {
    let permits = SharedBatchSemaphores::new(batches.limits.batch_lines);
    let mut applied = batches.raft.watch_applied_index();
    let mut running = BTreeMap::new();
    let mut last_seen = None;
    loop {
        let is_leader = batches.raft.leadership().borrow().is_leader;
        batches.raft.state().read(|state: &ReplicatedState| {
            let current = (
                is_leader,
                state.items_version(),
                state.is_partner_lost(),
                state.site_admission(),
            );
            if last_seen.replace(current) == Some(current) {
                return;
            }
            let mut previous_tasks = std::mem::take(&mut running);
            for item in state.unfinished_batches().take_while(|_| is_leader) {
                let task = previous_tasks.remove(&item.id).unwrap_or_else(|| {
                    let task_args = (batches.clone(), item.clone(), permits.clone());
                    AbortOnDropHandle::new(tokio::spawn(tasks::restarting(
                        "batch-output",
                        task_args,
                        |(batches, item, permits)| run_with_retries(batches, item, permits),
                    )))
                });
                running.insert(item.id, task);
            }
        });
        sleep(MIN_BATCH_POLL_INTERVAL).await;
        if running.is_empty()
            && matches!(
                timeout(MAX_BATCH_POLL_INTERVAL, applied.changed()).await,
                Ok(Err(_))
            )
        {
            return;
        }
    }
}

/// Retries until the batch has ended. `run` drops the task if the batch is erased.
async fn run_with_retries(
    batches: Arc<BatchService>,
    item: ProjectItem,
    permits: SharedBatchSemaphores,
) {
    while let Err(error) = Box::pin(attempt(&batches, &item, &permits)).await {
        // A client's cancellation or deletion may have come first.
        if error.http_spec().is_retryable
            || matches!(error, Error::Invalid { .. } | Error::UnknownItem { .. })
        {
            internal::wait_retry_after(&error).await;
        } else {
            log::warn!(batch:% = item.id, error:%; "a batch cannot store its output");
            sleep(BATCH_PERSISTENT_ERROR_BACKOFF).await;
        }
    }
}

async fn attempt(
    batches: &Arc<BatchService>,
    item: &ProjectItem,
    permits: &SharedBatchSemaphores,
) -> Result<(), Error> {
    batches.raft.read_index().await?;
    let batch = Arc::new(RunningBatch {
        service: batches.clone(),
        item: item.clone(),
        spec: batches.items.read_label(item).await?,
        permits: permits.clone(),
        attempts: TaskTracker::new(),
    });
    if !is_stopped(&batch) {
        let stop = match catch_panic("batch", run_until_stopped(&batch)).await {
            Ok(stop) => stop,
            Err(error) if error.http_spec().is_retryable => return Err(error),
            Err(error) => Some(error.into()),
        };
        if let Some(stop) = stop.filter(|_| !is_stopped(&batch)) {
            batches
                .items
                .put(
                    batches.items.new_child_item(item, ItemKind::BatchStop),
                    &stop,
                    &[],
                )
                .await?;
        }
    }
    if let Some(stop) = labels::read_marker(batches, item, ItemKind::BatchStop).await? {
        match list_unanswered(&batch, &stop.label).await {
            // Without the input file or without free storage, the client still gets the answers.
            Ok(()) | Err(Error::UnknownItem { .. } | Error::StorageFull { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    batches.site_gate.wait_until_open().await;
    let _finishing = batches.site_gate.track_work();
    output::finish_batch(&batch).await
}

/// Runs requests until all have a result, or the batch must stop.
async fn run_until_stopped(batch: &Arc<RunningBatch>) -> Result<Option<BatchStopReason>, Error> {
    let results = SavedBatchResults::load(batch).await?;
    if results.progress.is_complete() {
        return Ok(None);
    }
    let mut result_writer = BatchResultWriter::new(batch, &results);
    let SavedBatchResults {
        has_result, saves, ..
    } = results;
    drop(saves);
    let stop = tokio::select! {
        biased;
        stop = wait_for_stop(batch) => stop.map(Some),
        stop = answer_all(batch, has_result, &mut result_writer) => stop,
    };
    result_writer.save().await?;
    stop
}

/// Returns as soon as no line may run any more, not even those that have begun.
async fn wait_for_stop(batch: &RunningBatch) -> Result<BatchStopReason, Error> {
    loop {
        if is_stopped(batch) {
            return Ok(BatchStopReason::Cancelled);
        }
        let state = batch.service.raft.state();
        if state.read(|state| state.has_deadline_passed(batch.spec.expires_ms, wall_ms())) {
            return Ok(BatchStopReason::Expired);
        }
        batch.caller()?;
        input::find_input_file(batch)?;
        sleep(BATCH_STOP_CHECK_INTERVAL).await;
    }
}

fn is_stopped(batch: &RunningBatch) -> bool {
    let state = batch.service.raft.state();
    state.read(|state| {
        state
            .batch_marker(&batch.item, &ItemKind::BatchStop)
            .is_some()
    })
}

/// Validates the file if necessary, and runs its requests. `has_result` is empty until the file has been validated.
async fn answer_all(
    batch: &Arc<RunningBatch>,
    mut has_result: Vec<bool>,
    result_writer: &mut BatchResultWriter<'_>,
) -> Result<Option<BatchStopReason>, Error> {
    if has_result.is_empty() {
        let _file_permit = batch.acquire_file_permit().await;
        let (total, errors) = BatchInputReader::open(batch)?.validate().await?;
        if !errors.is_empty() {
            return Ok(Some(BatchStopReason::Failed(errors)));
        }
        result_writer.begin(total).await?;
        has_result = vec![false; total];
    }
    let _run_permit = batch.acquire_run_permit().await;
    let (sender, output_lines) = mpsc::channel(1);
    tokio::try_join!(
        run_lines(batch, has_result, sender),
        save_results(output_lines, result_writer, &batch.service.site_gate)
    )?;
    Ok(None)
}

/// Answers each request without a result in a task of its own. Dropping the future cancels them.
async fn run_lines(
    batch: &Arc<RunningBatch>,
    has_result: Vec<bool>,
    output_lines: mpsc::Sender<Result<BatchOutputLine, Error>>,
) -> Result<(), Error> {
    let mut tasks = JoinSet::new();
    let started = start_lines(&mut tasks, batch, has_result, output_lines).await;
    // Also after an error: these lines may hold the memory that the next one lacked.
    while let Some(ended) = tasks.join_next().await {
        ended.map_err(|_| tasks::TaskPanicked)?;
    }
    started
}

async fn start_lines(
    tasks: &mut JoinSet<()>,
    batch: &Arc<RunningBatch>,
    has_result: Vec<bool>,
    output_lines: mpsc::Sender<Result<BatchOutputLine, Error>>,
) -> Result<(), Error> {
    let shared_batch = batch.clone();
    let (earlier_turns, has_result) = batch
        .offload(move || (line::earlier_turns(&shared_batch, &has_result), has_result))
        .await?;
    let in_flight_bytes = Arc::new(Semaphore::new(MAX_BATCH_IN_FLIGHT_BYTES));
    // Short requests count as this many bytes, which limits their number. Starting twice as many as can run keeps the
    // tenant queued for its next permit.
    let concurrency = batch.max_concurrent_lines();
    let min_weight = MAX_BATCH_IN_FLIGHT_BYTES.div_ceil(2 * concurrency as usize);
    let is_resumed = has_result.contains(&true);
    let began = Instant::now();
    let mut ramp = (0..concurrency).map(|line| began + RESUMED_BATCH_RAMP_UP * line / concurrency);

    let mut input = BatchInputReader::open(batch)?;
    while let Some(mut requests) = input.next_requests().await? {
        requests.retain(|request| !has_result[usize::from(request.index)]);
        for request in requests {
            if is_resumed && let Some(start) = ramp.next() {
                sleep_until(start).await;
            }
            let weight = request
                .body
                .len()
                .clamp(min_weight, MAX_BATCH_IN_FLIGHT_BYTES) as u32;
            let permit = in_flight_bytes.clone().acquire_many_owned(weight).await;
            let envelope_memory = batch
                .wait_for_memory(line::MAX_BATCH_OUTPUT_ENVELOPE_BYTES)
                .await?;
            let memory = batch.wait_for_memory(request.body.len()).await?;
            let batch = batch.clone();
            let output_lines = output_lines.clone();
            let earlier_turn = earlier_turns.get(&request.index).copied();
            tasks.spawn(tasks::reporting_panic("batch-line", async move {
                let _ = output_lines
                    .send(
                        line::run_with_retries(&batch, request, earlier_turn, envelope_memory)
                            .await,
                    )
                    .await;
                drop((permit, memory));
            }));
            while let Some(ended) = tasks.try_join_next() {
                ended.map_err(|_| tasks::TaskPanicked)?;
            }
        }
    }
    Ok(())
}

async fn save_results(
    mut output_lines: mpsc::Receiver<Result<BatchOutputLine, Error>>,
    result_writer: &mut BatchResultWriter<'_>,
    gate: &SiteAdmissionGate,
) -> Result<(), Error> {
    while let Some(first) = output_lines.recv().await {
        let _unsaved = gate.track_work();
        let save_deadline = Instant::now() + result_writer.save_interval();
        result_writer.push(first?).await?;
        while let Ok(Some(output_line)) = timeout_at(save_deadline, output_lines.recv()).await {
            result_writer.push(output_line?).await?;
        }
        result_writer.save().await?;
    }
    Ok(())
}

/// Gives each request of a stopped batch that has no result a line in the error file.
async fn list_unanswered(batch: &RunningBatch, stop: &BatchStopReason) -> Result<(), Error> {
    let _listing_permit = batch.acquire_listing_permit().await;
    let results = SavedBatchResults::load(batch).await?;
    if !results.has_result.contains(&false) {
        return Ok(());
    }
    let mut result_writer = BatchResultWriter::new(batch, &results);
    let mut input = BatchInputReader::open(batch)?;
    while let Some(mut requests) = input.next_requests().await? {
        requests.retain(|request| !results.has_result[usize::from(request.index)]);
        for request in requests {
            result_writer
                .push(line::unanswered_line(batch, &request, stop)?)
                .await?;
            tokio::task::coop::consume_budget().await;
        }
    }
    result_writer.save().await
}
