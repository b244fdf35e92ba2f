//! Answers an admitted request: waits until there is room, records that the turn begins, has
//! workers compute the answer, passes it on, and records how the turn ended.
//!
//! Each turn runs in a task of its own. A client that disconnects cancels the computation but not
//! the record. The opening is recorded while the job is already on its way to a worker, and no byte
//! of the answer leaves before the opening is committed.

mod client;
mod pump;
mod record;
mod repeat;
mod wait;

pub use record::check_begin;

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::{self, FutureExt, MaybeDone};
use izar_common::chat::{Finish, Job, Usage};
use izar_common::clock::wall_ms;
use izar_common::id::NumericsId;
use tokio::sync::oneshot;

use super::Gateway;
use super::admit::{Admitted, Claim};
use super::contexts::Pieces;
use super::dialect::{Answer, Ending, Events, OTHER_EVENTS};
use super::error::Error;
use super::evidence;
use super::outlet::{OutletBody, outlet};
use super::queues::{Pass, Wait};
use super::running::{self, Details, Listed, Stage};
use super::trace::{self, EventKind};
use crate::agents::{JobStream, NoPlace};
use crate::cache::{Player, Recording};
use crate::filter::Hit;
use crate::state::sites::Replication;
use crate::state::turns::{Course, Outcome};
use client::Client;
use pump::pump;
use record::{record_begin, record_end, try_record_end};

/// Pause before another attempt to place a job that no worker had room for. It is long enough for
/// another job to end, and clients hardly notice it.
const PLACE_AGAIN: Duration = Duration::from_millis(20);

/// Runs a request and returns its whole answer.
pub async fn whole(gateway: &Gateway, request: Box<Admitted>) -> Result<Answer, Error> {
    let (sender, answer) = oneshot::channel();
    let client = Client::whole(sender, request.choices);
    gateway.tasks.spawn(run(gateway.clone(), request, client));
    answer.await.unwrap_or_else(|_| Err(aborted()))
}

/// Runs a request and returns the body of its streamed answer, once that has begun.
pub async fn stream(
    gateway: &Gateway,
    request: Box<Admitted>,
    events: Box<dyn Events>,
) -> Result<OutletBody, Error> {
    let (head, begun) = oneshot::channel();
    // The whole answer fits into the buffer, so a slow client never slows down a worker.
    let events_of_choice = request.sampling.max_tokens as usize + OTHER_EVENTS;
    let (outlet, body) = outlet(
        request.choices as usize * events_of_choice,
        request.memory.another(),
    );
    let silence = gateway.limits.stream_silence();
    let client = Client::stream(head, outlet, events, request.cursor.clone(), silence);
    gateway.tasks.spawn(run(gateway.clone(), request, client));
    begun.await.unwrap_or_else(|_| Err(aborted()))?;
    Ok(body)
}

/// The error if the task of a turn panics.
fn aborted() -> Error {
    Error::Failed {
        reason: "internal error; the server's log has the details".into(),
    }
}

/// How a turn ended. Neither the client nor the record has this yet.
#[derive(Debug)]
enum Ended {
    /// All choices have ended. `choice` was the last one, and the client has not received its
    /// `ending` yet. `recorded` summarizes all of them.
    Finished {
        choice: u32,
        ending: Ending,
        recorded: Finish,
        inexact: bool,
        numerics: Option<NumericsId>,
        /// The answer, if it is to be stored.
        pieces: Pieces,
    },
    /// The client left.
    Gone,
    Failed(Error),
}

/// What the choices of a turn have used together, and how they came about.
#[derive(Debug, Clone, Default)]
struct Totals {
    usage: Usage,
    course: Box<Course>,
    /// The choices as JSON, if the project keeps full texts.
    text: Option<String>,
}

/// Where the tokens of a turn come from.
enum Supply {
    /// Workers compute them, and the cache may record them.
    Workers(Option<Recording>),
    /// The cache has them, or gets them from an equal request. A prompt that the word filter has stopped
    /// has an empty tape.
    Tape(Player),
}

impl Ended {
    fn outcome(&self, totals: &Totals) -> Outcome {
        let (usage, course) = (totals.usage, totals.course.clone());
        match self {
            Ended::Finished {
                recorded,
                inexact,
                numerics,
                ..
            } => Outcome::Finished {
                finish: *recorded,
                usage,
                inexact: *inexact,
                numerics: *numerics,
                course,
            },
            Ended::Gone => Outcome::Cancelled { usage, course },
            Ended::Failed(error) => Outcome::Failed {
                reason: error.to_string(),
                status: error.row().status.as_u16(),
                usage,
                course,
            },
        }
    }

    /// The name in metrics and in `izar turns list`.
    fn name(&self) -> &'static str {
        match self {
            Ended::Finished { .. } => "finished",
            Ended::Gone => "cancelled",
            Ended::Failed(_) => "failed",
        }
    }
}

/// Which task records the end of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recorder {
    /// This one.
    Here,
    /// The task of an earlier request, which runs the same turn; or none, because the turn never
    /// began.
    Elsewhere,
    /// The task that has resumed the turn on this same controller.
    Resumed,
}

/// A turn that has begun: the jobs of its choices, and who records its end.
type Begun = (Vec<JobStream>, Recorder);

/// Why a turn did not begin.
struct Stopped {
    ended: Ended,
    /// Its opening is recorded, or may still be, so its end must be recorded as well.
    recorded: bool,
}

impl Stopped {
    fn failed(error: Error, recorded: bool) -> Self {
        Self {
            ended: Ended::Failed(error),
            recorded,
        }
    }
}

/// The task of a turn.
async fn run(gateway: Gateway, mut request: Box<Admitted>, mut client: Client) {
    let _running = gateway.metrics.running_requests.hold();
    let listed = list(&gateway, &request);

    let begun = match wait::wait(&gateway, &mut request, &listed, &mut client).await {
        Ok(supply) => {
            let begun = match supply {
                Supply::Workers(_) => begin(&gateway, &request, &mut client).await,
                Supply::Tape(_) => Box::pin(begin_without_jobs(&gateway, &request)).await,
            };
            begun.map(|begun| (begun, supply))
        }
        Err(ended) => Err(Stopped {
            ended,
            recorded: false,
        }),
    };
    if let Some(wait) = request.wait.filter(Wait::waited) {
        listed.note(EventKind::Waited {
            class: wait.class,
            ahead: wait.ahead,
            waited_ms: wait.waited_ms,
        });
    }

    let ((ended, totals), recorder) = match begun {
        Ok(((jobs, recorder), supply)) => match check_answerable(&gateway, &request).await {
            Ok(()) => (
                pump(&gateway, &request, &listed, jobs, supply, &mut client).await,
                recorder,
            ),
            Err(error) => ((Ended::Failed(error), Totals::default()), recorder),
        },
        Err(Stopped { ended, recorded }) => {
            if let Ended::Failed(error) = &ended {
                listed.note(EventKind::Refused {
                    code: error.row().code.to_owned(),
                    reason: trace::reason(&error.to_string()),
                });
            }
            let recorder = match recorded {
                true => Recorder::Here,
                false => Recorder::Elsewhere,
            };
            ((ended, Totals::default()), recorder)
        }
    };
    if let Some(pass) = request.pass.take() {
        match &ended {
            Ended::Finished { .. } => pass.finish(Some(totals.usage)),
            Ended::Failed(_) => pass.finish(None),
            Ended::Gone => {}
        }
    }
    end(&gateway, request, client, listed, ended, totals, recorder).await;
}

/// Records a turn's body and waits for the other site, if these are wanted. Only then is a blocked prompt
/// rejected, so that it is on record like any other.
async fn check_answerable(gateway: &Gateway, request: &Admitted) -> Result<(), Error> {
    let turn = request.arrival.turn;
    if let Some(body) = request.asked.text.as_ref().filter(|_| request.is_new()) {
        evidence::record_text(gateway, &request.caller, turn, false, body).await?;
    }
    record::replicate(gateway, turn, request.replication()).await?;
    request.blocked().map_or(Ok(()), Err)
}

/// Puts the turn on the list of running requests.
fn list(gateway: &Gateway, request: &Admitted) -> Listed {
    let details = Details {
        turn: request.arrival.turn,
        key: request.caller.key.id.clone(),
        deployment: request.served.deployment.clone(),
        stream: request.stream,
        prompt_tokens: request.prompt.len() as u32,
        // The time in its record. For a turn that is resumed here: now.
        started_ms: if request.is_new() {
            request.arrival.turn.ms()
        } else {
            wall_ms()
        },
    };
    // A request that only reads what an earlier one computes is not listed: the turn already is.
    let listed = match repeat::reads_along(request) {
        false => gateway.list.begin(details),
        true => running::List::unlisted(details),
    };
    if !request.is_new() {
        listed.note(EventKind::Resumed);
    }
    listed.omitted(request.omitted.entries());
    listed
}

/// Tells the client and the record that a turn has ended.
async fn end(
    gateway: &Gateway,
    mut request: Box<Admitted>,
    client: Client,
    listed: Listed,
    mut ended: Ended,
    mut totals: Totals,
    recorder: Recorder,
) {
    let usage = totals.usage;
    listed.enter(Stage::Closing);
    let closing = Instant::now();
    let recorder = match recorder {
        Recorder::Here if !listed.is_current() => Recorder::Resumed,
        recorder => recorder,
    };
    totals.course.total_ms = request.arrival.at.elapsed().as_millis() as u32;
    if let Some(text) = totals.text.take().filter(|_| recorder == Recorder::Here) {
        let (caller, turn) = (&request.caller, request.arrival.turn);
        let recorded = evidence::record_text(gateway, caller, turn, true, text.as_bytes()).await;
        if let (Err(error), Ended::Finished { .. }) = (recorded, &ended) {
            ended = Ended::Failed(error);
        }
    }
    let replication = request.replication();
    // A client that sees the end of its answer can rely on the turn being in its context.
    let mut recorded = false;
    let (outcome, is_stored) = (ended.outcome(&totals), request.pending.is_some());
    if let (Some(pending), Ended::Finished { pieces, ending, .. }) =
        (request.pending.take(), &mut ended)
    {
        let stored = pending.finish(std::mem::take(pieces), ending, usage);
        match record::append(gateway, &request, &stored, outcome).await {
            Ok(()) => recorded = true,
            Err(error) => ended = Ended::Failed(error),
        }
    }
    let (outcome, name) = (ended.outcome(&totals), ended.name());
    if !recorded && recorder == Recorder::Here && is_awaited(gateway, &request, &ended, is_stored) {
        recorded = try_record_end(gateway, &request, &outcome).await;
    }

    if replication != Replication::Async && matches!(ended, Ended::Finished { .. }) {
        if recorder == Recorder::Elsewhere {
            Box::pin(repeat::settle(gateway, &request, outcome.clone())).await;
        }
        if let Err(error) = record::replicate_end(gateway, request.arrival.turn, replication).await
        {
            ended = Ended::Failed(error);
        }
    }
    listed.note(EventKind::Ended {
        outcome: name.to_owned(),
        tokens: usage.completion_tokens,
    });
    // The key's place is free before the client knows that its answer has ended.
    request.permit = None;
    let unsent = match ended {
        Ended::Finished { choice, ending, .. } => {
            let unsent = client.finish(choice, ending, usage);
            gateway.metrics.ending_seconds.observe(closing.elapsed());
            unsent
        }
        Ended::Gone => None,
        Ended::Failed(error) => {
            log::debug!(turn:% = request.arrival.turn, error:%; "a turn failed");
            if client.has_status() {
                gateway.metrics.failed_streams.add(1);
            }
            client.fail(error)
        }
    };
    if request.stream {
        let label = request.arrival.label;
        gateway
            .metrics
            .request_seconds
            .with(&[label.dialect, label.route])
            .observe(request.arrival.at.elapsed());
    }

    match recorder {
        Recorder::Here => {
            gateway.metrics.turns.with(&[name]).add(1);
            count_hits(gateway, &request, &totals.course.hits);
            if !recorded {
                record_end(gateway, &request, outcome).await;
            }
        }
        Recorder::Elsewhere => repeat::settle(gateway, &request, outcome).await,
        Recorder::Resumed => {}
    }
    drop((listed, request));
    if let Some(unsent) = unsent {
        unsent.drain(gateway.limits.write_stall()).await;
    }
}

fn count_hits(gateway: &Gateway, request: &Admitted, output: &[Hit]) {
    let Some(screening) = &request.screening else {
        return;
    };
    for (side, hits) in [("input", &screening.hits()[..]), ("output", output)] {
        for hit in hits {
            let counter = gateway
                .metrics
                .filter_hits
                .with(&[side, hit.verdict.as_str()]);
            counter.add(hit.count.into());
        }
    }
}

/// Whether the client's next request depends on this end being recorded. A repeated request must
/// know what computed the answer; others need the turn's place in a quota, or its context.
fn is_awaited(gateway: &Gateway, request: &Admitted, ended: &Ended, is_stored: bool) -> bool {
    let is_replicated = request.replication() != Replication::Async
        && !gateway.provisional.holds(request.arrival.turn);
    let policies = request.caller.policies();
    let holds_place = policies
        .iter()
        .any(|policy| policy.concurrent_requests.is_some());
    match ended {
        Ended::Finished { .. } => holds_place || request.claim.repeatable() || is_replicated,
        Ended::Gone | Ended::Failed(Error::Unavailable { .. }) => false,
        Ended::Failed(_) => holds_place || is_stored,
    }
}

/// Records the turn and places its jobs at the same time.
async fn begin(
    gateway: &Gateway,
    request: &Admitted,
    client: &mut Client,
) -> Result<Begun, Stopped> {
    match &request.claim {
        Claim::Begin { .. } => {}
        Claim::Resume(_) => return take_over(gateway, request).await,
        Claim::Repeat(first) => return repeat::begin(gateway, request, first).await,
    }
    let mut jobs = loop {
        let mut jobs: Vec<_> = (0..request.choices)
            .map(|choice| gateway.agents.submit(job(gateway, request, choice, 0)))
            .map(|submitted| future::maybe_done(Box::pin(submitted)))
            .collect();
        let Some(no_place) = refused(&mut jobs).await else {
            break jobs;
        };
        let may_wait = request.pass.as_ref().is_some_and(Pass::may_wait);
        if !(may_wait && matches!(no_place, NoPlace::AllFull { .. })) {
            return Err(Stopped::failed(no_place.into(), false));
        }
        drop(jobs);
        // Another controller was faster and filled the worker. This request keeps its position and
        // tries again before later ones.
        tokio::select! {
            () = tokio::time::sleep(PLACE_AGAIN) => {}
            () = client.gone() => return Err(Stopped { ended: Ended::Gone, recorded: false }),
            () = gateway.kill.cancelled() => return Err(Stopped::failed(Error::Stopping, false)),
        }
    };
    gateway
        .metrics
        .admission_seconds
        .observe(request.arrival.at.elapsed());
    if let Some(pass) = &request.pass {
        pass.placed();
    }

    let (opened, _) = tokio::join!(record_begin(gateway, request), future::join_all(&mut jobs));
    opened?;
    let placed: Result<_, NoPlace> = jobs
        .iter_mut()
        .map(|job| {
            Pin::new(job)
                .take_output()
                .expect("all jobs were waited for")
        })
        .collect();
    let placed = placed.map_err(|no_place| Stopped::failed(no_place.into(), true))?;
    Ok((placed, Recorder::Here))
}

/// Records a turn whose answer needs no worker.
async fn begin_without_jobs(gateway: &Gateway, request: &Admitted) -> Result<Begun, Stopped> {
    if repeat::reads_along(request) {
        return Ok((Vec::new(), Recorder::Elsewhere));
    }
    record_begin(gateway, request).await?;
    Ok((Vec::new(), Recorder::Here))
}

/// Polls each job once and returns the first refusal. Whether a worker has room is known without
/// waiting, and a request without a worker needs no record.
async fn refused<F>(jobs: &mut [MaybeDone<F>]) -> Option<NoPlace>
where
    F: Future<Output = Result<JobStream, NoPlace>> + Unpin,
{
    for job in jobs {
        let _ = poll_fn(|cx| Poll::Ready(job.poll_unpin(cx))).await;
        if matches!(job, MaybeDone::Done(Err(_))) {
            return Pin::new(job).take_output()?.err();
        }
    }
    None
}

/// Makes this controller responsible for a turn and continues its answer.
async fn take_over(gateway: &Gateway, request: &Admitted) -> Result<Begun, Stopped> {
    if record::is_foreign(gateway, request.arrival.turn) {
        return Box::pin(adopt(gateway, request)).await;
    }
    record_begin(gateway, request).await?;
    let resumed = (0..request.choices).map(|choice| resume(gateway, request, choice));
    let placed: Result<_, NoPlace> = future::join_all(resumed).await.into_iter().collect();
    let placed = placed.map_err(|no_place| Stopped::failed(no_place.into(), true))?;
    Ok((placed, Recorder::Here))
}

/// Continues a turn of the other site. Its tokens are not here, so the answer is computed from the start,
/// and with other numerics it might not match what the client has.
async fn adopt(gateway: &Gateway, request: &Admitted) -> Result<Begun, Stopped> {
    let resumed = (0..request.choices).map(|choice| resume(gateway, request, choice));
    let placed: Result<Vec<_>, NoPlace> = future::join_all(resumed).await.into_iter().collect();
    let placed = placed.map_err(|no_place| Stopped::failed(no_place.into(), false))?;
    let has_begun = request.cursor.events.iter().any(|events| *events > 0);
    if has_begun
        && placed
            .iter()
            .any(|job| job.numerics != request.cursor.numerics)
    {
        return Err(Stopped::failed(Error::UnknownStream, false));
    }

    record_begin(gateway, request).await?;
    Ok((placed, Recorder::Here))
}

/// Reads a choice from the agent that keeps its tokens. If no agent has them, a worker computes the
/// choice again from the start.
async fn resume(gateway: &Gateway, request: &Admitted, choice: u32) -> Result<JobStream, NoPlace> {
    match gateway.agents.attach(request.arrival.turn, choice).await {
        Some(stream) => Ok(stream),
        None => {
            gateway
                .agents
                .submit(job(gateway, request, choice, 0))
                .await
        }
    }
}

fn job(gateway: &Gateway, request: &Admitted, choice: u32, attempt: u32) -> Job {
    Job {
        turn: request.arrival.turn,
        choice,
        attempt,
        deployment: request.served.deployment.clone(),
        revision: request.served.revision,
        task: request.task.clone(),
        prompt: request.prompt.clone(),
        delivered: Vec::new(),
        sampling: request.sampling.clone(),
        cache_salt: request
            .served
            .cache_salt(gateway.pepper.cache_salt(&request.caller.tenant)),
        // A resumed stream continues with exactly the same tokens only on a worker with the same
        // numerics.
        numerics: request.cursor.numerics,
        class: request.arrival.urgency.class,
        capsule: request.capsule.clone(),
    }
}
