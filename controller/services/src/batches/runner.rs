//! Takes batches from their creation to their end, whenever this controller leads.
//!
//! Every step begins with what is stored. So a new leader needs no hand-over, and after a passing error
//! the batch simply begins again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::tasks;
use izar_inference::error::{Error, fallible};
use izar_inference::internal;
use izar_state::State;
use izar_state::items::{Item, Kind};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::input::{self, Input};
use super::job::{Job, Shares};
use super::line::{self, Outcome};
use super::results::{Results, Saver};
use super::stored::{self, Stop};
use super::{Batches, output};

/// The shortest and the longest time between two looks for new batches.
const LOOK: Duration = Duration::from_millis(100);
const LOOK_ANYWAY: Duration = Duration::from_secs(10);

/// How often a batch checks whether it must stop.
const WATCH: Duration = Duration::from_millis(500);

/// The pause after an error that needs an operator, such as a full disk.
const STUCK_PAUSE: Duration = Duration::from_secs(30);

/// The bytes of a batch's requests that run or wait for a permit, unless one alone has more.
const WINDOW_BYTES: usize = 4 << 20;

/// Works until it is dropped.
pub async fn run(batches: Arc<Batches>) {
    let shares = Shares::new(batches.limits.batch_lines);
    let mut applied = batches.raft.applied();
    let mut running = BTreeMap::new();
    let mut seen = None;
    loop {
        let leads = batches.raft.leadership().borrow().here;
        batches.raft.state().read(|state: &State| {
            let now = (leads, state.items_version(), state.is_partner_lost());
            if seen.replace(now) == Some(now) {
                return;
            }
            let mut before = std::mem::take(&mut running);
            for item in state.unfinished_batches().take_while(|_| leads) {
                let task = before.remove(&item.id).unwrap_or_else(|| {
                    let parts = (batches.clone(), item.clone(), shares.clone());
                    AbortOnDropHandle::new(tokio::spawn(tasks::restarting(
                        "batch-output",
                        parts,
                        |(batches, item, shares)| complete(batches, item, shares),
                    )))
                });
                running.insert(item.id, task);
            }
        });
        sleep(LOOK).await;
        if running.is_empty() && matches!(timeout(LOOK_ANYWAY, applied.changed()).await, Ok(Err(_)))
        {
            return;
        }
    }
}

/// Works until the batch has an end. `run` drops the task if the batch is erased.
async fn complete(batches: Arc<Batches>, item: Item, shares: Shares) {
    while let Err(error) = Box::pin(attempt(&batches, &item, &shares)).await {
        // A client's cancellation or deletion may have come first.
        if error.row().repeatable
            || matches!(error, Error::Invalid { .. } | Error::UnknownItem { .. })
        {
            internal::pause(&error).await;
        } else {
            log::warn!(batch:% = item.id, error:%; "a batch cannot store its output");
            sleep(STUCK_PAUSE).await;
        }
    }
}

async fn attempt(batches: &Arc<Batches>, item: &Item, shares: &Shares) -> Result<(), Error> {
    batches.raft.read_index().await?;
    let job = Arc::new(Job {
        batches: batches.clone(),
        item: item.clone(),
        order: batches.items.label(item).await?,
        shares: shares.clone(),
        attempts: TaskTracker::new(),
    });
    if !is_stopped(&job) {
        let stop = match fallible("batch", work(&job)).await {
            Ok(stop) => stop,
            Err(error) if error.row().repeatable => return Err(error),
            Err(error) => Some(error.into()),
        };
        if let Some(stop) = stop.filter(|_| !is_stopped(&job)) {
            batches
                .items
                .put(batches.items.child(item, Kind::BatchStop), &stop, &[])
                .await?;
        }
    }
    if let Some((_, stop)) = stored::mark(batches, item, Kind::BatchStop).await? {
        match list_unanswered(&job, &stop).await {
            // Without the input file or without room, the client still gets the answers.
            Ok(()) | Err(Error::UnknownItem { .. } | Error::StorageFull { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    output::end(&job).await
}

/// Has requests answered until all have a result, or the batch must stop.
async fn work(job: &Arc<Job>) -> Result<Option<Stop>, Error> {
    let results = Results::load(job).await?;
    if results.progress.is_complete() {
        return Ok(None);
    }
    let mut saver = Saver::new(job, &results);
    let Results { is_done, saves, .. } = results;
    drop(saves);
    let stop = tokio::select! {
        biased;
        stop = watch(job) => stop.map(Some),
        stop = answer_all(job, is_done, &mut saver) => stop,
    };
    saver.save().await?;
    stop
}

/// Returns as soon as no line may run any more, not even those that have begun.
async fn watch(job: &Job) -> Result<Stop, Error> {
    loop {
        if is_stopped(job) {
            return Ok(Stop::Cancelled);
        }
        let state = job.batches.raft.state();
        if state.read(|state| state.has_passed(job.order.expires_ms, wall_ms())) {
            return Ok(Stop::Expired);
        }
        job.caller()?;
        input::file(job)?;
        sleep(WATCH).await;
    }
}

fn is_stopped(job: &Job) -> bool {
    let state = job.batches.raft.state();
    state.read(|state| state.batch_mark(&job.item, &Kind::BatchStop).is_some())
}

/// `is_done` is empty until the file has been checked.
async fn answer_all(
    job: &Arc<Job>,
    mut is_done: Vec<bool>,
    saver: &mut Saver<'_>,
) -> Result<Option<Stop>, Error> {
    if is_done.is_empty() {
        let _files = job.wait_for_files().await;
        let (total, faults) = Input::open(job)?.check().await?;
        if !faults.is_empty() {
            return Ok(Some(Stop::Failed(faults)));
        }
        saver.begin(total).await?;
        is_done = vec![false; total];
    }
    let _running = job.wait_to_run().await;
    let (sender, outcomes) = mpsc::channel(1);
    tokio::try_join!(run_lines(job, is_done, sender), collect(outcomes, saver))?;
    Ok(None)
}

/// Answers each request without a result in a task of its own. Dropping the future cancels them.
async fn run_lines(
    job: &Arc<Job>,
    is_done: Vec<bool>,
    outcomes: mpsc::Sender<Result<Outcome, Error>>,
) -> Result<(), Error> {
    let mut tasks = JoinSet::new();
    let started = start_lines(&mut tasks, job, is_done, outcomes).await;
    // Also after an error: these lines may hold the memory that the next one lacked.
    while let Some(ended) = tasks.join_next().await {
        ended.map_err(|_| tasks::Panicked)?;
    }
    started
}

async fn start_lines(
    tasks: &mut JoinSet<()>,
    job: &Arc<Job>,
    is_done: Vec<bool>,
    outcomes: mpsc::Sender<Result<Outcome, Error>>,
) -> Result<(), Error> {
    let searcher = job.clone();
    let (earlier, is_done) = job
        .compute(move || (line::earlier_turns(&searcher, &is_done), is_done))
        .await?;
    let window = Arc::new(Semaphore::new(WINDOW_BYTES));
    // Short requests count as this much, which limits their number. Twice as many as can run keep the
    // tenant in line for its next permit.
    let least = WINDOW_BYTES.div_ceil(2 * job.lines_at_once() as usize);

    let mut input = Input::open(job)?;
    while let Some(mut requests) = input.read().await? {
        requests.retain(|request| !is_done[usize::from(request.index)]);
        for request in requests {
            let weight = request.body.len().clamp(least, WINDOW_BYTES) as u32;
            let place = window.clone().acquire_many_owned(weight).await;
            let frame = job.wait_for_memory(line::FRAME_BYTES).await?;
            let memory = job.wait_for_memory(request.body.len()).await?;
            let (job, outcomes) = (job.clone(), outcomes.clone());
            let earlier = earlier.get(&request.index).copied();
            tasks.spawn(tasks::job("batch-line", async move {
                let _ = outcomes
                    .send(line::answer(&job, request, earlier, frame).await)
                    .await;
                drop((place, memory));
            }));
            while let Some(ended) = tasks.try_join_next() {
                ended.map_err(|_| tasks::Panicked)?;
            }
        }
    }
    Ok(())
}

async fn collect(
    mut outcomes: mpsc::Receiver<Result<Outcome, Error>>,
    saver: &mut Saver<'_>,
) -> Result<(), Error> {
    while let Some(first) = outcomes.recv().await {
        let due = Instant::now() + saver.pause();
        saver.push(first?).await?;
        while let Ok(Some(outcome)) = timeout_at(due, outcomes.recv()).await {
            saver.push(outcome?).await?;
        }
        saver.save().await?;
    }
    Ok(())
}

/// Gives each request of a stopped batch that has no result a line in the error file.
async fn list_unanswered(job: &Job, stop: &Stop) -> Result<(), Error> {
    let _listing = job.wait_to_list().await;
    let results = Results::load(job).await?;
    if !results.is_done.contains(&false) {
        return Ok(());
    }
    let mut saver = Saver::new(job, &results);
    let mut input = Input::open(job)?;
    while let Some(mut requests) = input.read().await? {
        requests.retain(|request| !results.is_done[usize::from(request.index)]);
        for request in requests {
            saver.push(line::unanswered(job, &request, stop)?).await?;
            tokio::task::coop::consume_budget().await;
        }
    }
    saver.save().await
}
