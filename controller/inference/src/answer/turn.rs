//! The life of a turn: it waits, opens, generates and closes.
//!
//! Only [`Turn`] decides what comes next. The modules beside it each do one step and return.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future;
use izar_admin_types::Stage;
use izar_admin_types::trace::EventKind;
use izar_cluster::agents::{JobStream, NoPlace};
use izar_common::chat::Usage;
use izar_common::clock::wall_ms;
use izar_common::tasks;
use izar_state::filter::Hit;
use izar_state::sites::Replication;
use izar_state::turns::Outcome;

use super::client::Client;
use super::held;
use super::jobs::{refused, resume_all, start};
use super::outcome::{Ended, Totals};
use super::pump::pump;
use super::record::{self, NotOpened};
use super::repeat::{self, First};
use super::wait::{self, Supply};
use crate::admit::{Admitted, Claim};
use crate::error::Error;
use crate::outlet::Outlet;
use crate::queues::{Pass, Wait};
use crate::running::{self, Details, Listed};
use crate::trace;
use crate::{Inference, evidence, guards};

/// Pause before another attempt to place a job that no worker had room for. It is long enough for
/// another job to end, and clients hardly notice it.
const PLACE_AGAIN: Duration = Duration::from_millis(20);

/// A request from its admission until its end is recorded.
pub struct Turn {
    inference: Arc<Inference>,
    request: Box<Admitted>,
    client: Client,
    listed: Listed,
    /// Becomes `Here` as soon as this task's opening is committed, or may still be.
    recorder: Recorder,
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

impl Turn {
    /// The task of a turn.
    pub async fn run(inference: Arc<Inference>, request: Box<Admitted>, client: Client) {
        let _running = inference.metrics.running_requests.hold();
        let mut turn = Self {
            listed: list(&inference, &request),
            inference,
            request,
            client,
            recorder: Recorder::Elsewhere,
        };

        let answering = async {
            let opened = turn.open().await;
            turn.trace_opening(opened.as_ref().err());
            match opened {
                Ok((jobs, supply)) => turn.generate(jobs, supply).await,
                Err(ended) => (ended, Totals::default()),
            }
        };
        // Also after a panic, the client gets an error, and the turn gives back its quota.
        let (ended, totals) = tasks::attempt("answer", answering)
            .await
            .unwrap_or_else(|panicked| (Ended::Failed(panicked.into()), Totals::default()));
        turn.close(ended, totals).await;
    }

    /// Waits for room, records the opening, and returns the jobs of the choices.
    async fn open(&mut self) -> Result<(Vec<JobStream>, Supply), Ended> {
        if self.request.answer_guard().is_none() {
            held::check_same(&self.inference, &self.request, None)?;
        }
        let supply = wait::wait(
            &self.inference,
            &mut self.request,
            &self.listed,
            &mut self.client,
        )
        .await?;
        if repeat::reads_along(&self.request) {
            Box::pin(repeat::confirm_caller(&self.inference, &self.request)).await?;
        }
        if let Supply::Tape(_) | Supply::Hosted = supply {
            if !repeat::reads_along(&self.request) {
                Box::pin(self.record_opening()).await?;
            }
            return Ok((Vec::new(), supply));
        }

        let jobs = match &self.request.claim {
            Claim::Begin { .. } => self.begin().await?,
            Claim::Resume(_) => self.take_over().await?,
            Claim::Repeat(first) => {
                match repeat::find(&self.inference, &self.request, first).await? {
                    First::Readable(jobs) => jobs,
                    First::Abandoned => self.take_over().await?,
                }
            }
        };
        Ok((jobs, supply))
    }

    /// Records a new turn and places its jobs at the same time.
    async fn begin(&mut self) -> Result<Vec<JobStream>, Ended> {
        let Self {
            inference,
            request,
            client,
            recorder,
            ..
        } = self;
        let mut jobs = loop {
            let mut jobs: Vec<_> = (0..request.work.choices)
                .map(|choice| start(inference, request, choice))
                .map(|submitted| future::maybe_done(Box::pin(submitted)))
                .collect();
            let Some(no_place) = refused(&mut jobs).await else {
                break jobs;
            };
            let may_wait = request.held.pass.as_ref().is_some_and(Pass::may_wait);
            let passes = match no_place {
                NoPlace::AllFull { .. } => true,
                NoPlace::Spared { is_awaited, .. } => is_awaited,
                _ => false,
            };
            if !(may_wait && passes) {
                return Err(Ended::Failed(no_place.into()));
            }
            drop(jobs);
            // Another controller was faster and filled the worker, or a suspect waits for a second replica.
            // This request keeps its position and tries again before later ones.
            tokio::select! {
                () = tokio::time::sleep(PLACE_AGAIN) => {}
                () = client.gone() => return Err(Ended::Gone),
                () = inference.kill.cancelled() => return Err(Error::Stopping.into()),
            }
        };
        inference
            .metrics
            .admission_seconds
            .observe(request.ctx.at.elapsed());
        if let Some(pass) = &request.held.pass {
            pass.placed();
        }

        let (opened, _) = tokio::join!(
            record::record_begin(inference, request),
            future::join_all(&mut jobs)
        );
        recorder.note(opened)?;
        let placed: Result<_, NoPlace> = jobs
            .iter_mut()
            .map(|job| {
                Pin::new(job)
                    .take_output()
                    .expect("all jobs were waited for")
            })
            .collect();
        placed.map_err(|no_place| Ended::Failed(no_place.into()))
    }

    /// Makes this controller responsible for a turn and continues its answer.
    async fn take_over(&mut self) -> Result<Vec<JobStream>, Error> {
        if record::is_foreign(&self.inference, self.request.ctx.turn) {
            return Box::pin(self.adopt()).await;
        }
        self.record_opening().await?;
        resume_all(&self.inference, &self.request).await
    }

    /// Continues a turn of the other site. Its tokens are not here, so the answer is computed from the start,
    /// and with other numerics it might not match what the client has.
    async fn adopt(&mut self) -> Result<Vec<JobStream>, Error> {
        let placed = resume_all(&self.inference, &self.request).await?;
        let cursor = &self.request.delivery.cursor;
        let has_begun = cursor.events.iter().any(|events| *events > 0);
        if has_begun && placed.iter().any(|job| job.numerics != cursor.numerics) {
            return Err(Error::UnknownStream);
        }
        self.record_opening().await?;
        Ok(placed)
    }

    async fn record_opening(&mut self) -> Result<(), Error> {
        let opened = record::record_begin(&self.inference, &self.request).await;
        self.recorder.note(opened)
    }

    /// Notes for `izar explain` how long the turn waited, and why it did not open.
    fn trace_opening(&self, ended: Option<&Ended>) {
        if let Some(wait) = self.request.held.wait.filter(Wait::waited) {
            self.listed.note(EventKind::Waited {
                class: wait.class,
                ahead: wait.ahead,
                waited_ms: wait.waited_ms,
            });
        }
        if let Some(Ended::Failed(error)) = ended {
            self.listed.note(EventKind::Refused {
                code: error.row().code.to_owned(),
                reason: trace::reason(&error.to_string()),
            });
        }
    }

    /// Passes the answer on, up to its last event.
    async fn generate(&mut self, jobs: Vec<JobStream>, supply: Supply) -> (Ended, Totals) {
        if let Err(error) = self.check_answerable().await {
            return (error.into(), Totals::default());
        }
        if self.request.answer_guard().is_some() {
            let (request, client) = (&mut self.request, &mut self.client);
            let held = held::hold(&self.inference, request, &self.listed, jobs, supply, client);
            return Box::pin(held).await;
        }
        pump(
            &self.inference,
            &self.request,
            &self.listed,
            jobs,
            supply,
            &mut self.client,
        )
        .await
    }

    /// Records a turn's body and waits for the other site, if these are wanted. Only then is a blocked prompt
    /// rejected, so that it is on record like any other.
    async fn check_answerable(&self) -> Result<(), Error> {
        let Self {
            inference, request, ..
        } = self;
        let turn = request.ctx.turn;
        if let Some(body) = request
            .record
            .asked
            .text
            .as_ref()
            .filter(|_| request.is_new())
        {
            evidence::record_text(inference, &request.caller, turn, false, body).await?;
        }
        record::replicate(inference, turn, request.replication()).await?;
        request.blocked().map_or(Ok(()), Err)
    }

    /// Tells the queue, the client and the record that the turn has ended.
    async fn close(mut self, mut ended: Ended, mut totals: Totals) {
        match (self.request.held.pass.take(), &ended) {
            (Some(pass), Ended::Finished { .. }) => pass.finish(Some(totals.usage)),
            (Some(pass), Ended::Failed(_)) => pass.finish(None),
            _ => {}
        }
        self.listed.enter(Stage::Closing);
        let closing = Instant::now();
        if self.recorder == Recorder::Here && !self.listed.is_current() {
            self.recorder = Recorder::Resumed;
        }
        totals.course.total_ms = self.request.ctx.at.elapsed().as_millis() as u32;
        let has_output = totals.usage.completion_tokens > 0;
        if !has_output && ended.is_our_failure() && self.request.work.outgoing.is_none() {
            totals.usage = Usage::default();
        }

        // A tenant's setting applies only while the request still has its exchange.
        let replication = self.request.replication();
        let is_recorded = self.record_before_last_event(&mut ended, &mut totals).await;
        // The record stands even if the other site does not confirm it.
        let outcome = ended.outcome(&totals);
        let name = ended.name();
        if let Err(error) = self.replicate_end(&outcome, replication).await {
            ended = error.into();
        }
        self.listed.note(EventKind::Ended {
            outcome: name.to_owned(),
            tokens: totals.usage.completion_tokens,
        });

        // The key's place is free before the client knows that its answer has ended.
        self.request.held.permit = None;
        let Self {
            inference, request, ..
        } = self;
        let is_passed_on = request.may_pass_on()
            && matches!(&ended, Ended::Failed(error) if crate::routes::lets_pass(error));
        let unsent = send_last_event(
            &inference,
            &request,
            self.client,
            ended,
            totals.usage,
            closing,
        );

        match self.recorder {
            Recorder::Here => {
                inference.metrics.turns.with(&[name]).add(1);
                count_hits(&inference, &request, &totals.course.hits);
                count_route(&inference, &request, &outcome, is_passed_on);
                if !is_recorded {
                    record::record_end(&inference, request.ctx.turn, outcome).await;
                }
            }
            Recorder::Elsewhere => repeat::settle(&inference, &request, outcome).await,
            Recorder::Resumed => {}
        }
        drop((self.listed, request));
        if let Some(unsent) = unsent {
            unsent.drain(inference.limits.write_stall()).await;
        }
    }

    /// Records what a client may rely on once it has the whole answer; a failure to do so fails the turn.
    /// Returns whether that included the turn's end.
    async fn record_before_last_event(&mut self, ended: &mut Ended, totals: &mut Totals) -> bool {
        let records = self.recorder == Recorder::Here;
        let Self {
            inference, request, ..
        } = self;
        if let Some(text) = totals.text.take().filter(|_| records) {
            let recorded = evidence::record_text(
                inference,
                &request.caller,
                request.ctx.turn,
                true,
                text.as_bytes(),
            )
            .await;
            if let (Err(error), Ended::Finished { .. }) = (recorded, &ended) {
                *ended = error.into();
            }
        }

        let is_stored = request.record.pending.is_some();
        let outcome = ended.outcome(totals);
        if let (Some(pending), Ended::Finished { pieces, ending, .. }) =
            (request.record.pending.take(), &mut *ended)
        {
            let link = pending.link;
            let stored = pending.finish(std::mem::take(pieces), ending, totals.usage);
            match record::append(inference, request, link, stored, outcome).await {
                Ok(()) => return true,
                Err(error) => *ended = error.into(),
            }
        }
        records
            && is_awaited(inference, request, ended, is_stored)
            && record::try_record_end(inference, request.ctx.turn, &ended.outcome(totals)).await
    }

    /// Waits until the other site has a finished turn, if that is wanted.
    async fn replicate_end(
        &self,
        outcome: &Outcome,
        replication: Replication,
    ) -> Result<(), Error> {
        if replication == Replication::Async || !matches!(outcome, Outcome::Finished { .. }) {
            return Ok(());
        }
        if self.recorder == Recorder::Elsewhere {
            Box::pin(repeat::settle(
                &self.inference,
                &self.request,
                outcome.clone(),
            ))
            .await;
        }
        record::replicate_end(&self.inference, self.request.ctx.turn, replication).await
    }
}

impl Recorder {
    /// Takes in the result of recording an opening.
    fn note(&mut self, opened: Result<(), NotOpened>) -> Result<(), Error> {
        if opened
            .as_ref()
            .err()
            .is_none_or(|failure| failure.may_commit)
        {
            *self = Self::Here;
        }
        opened.map_err(|failure| failure.error)
    }
}

/// Ends the client's answer. Returns its buffer if that may hold unsent events.
fn send_last_event(
    inference: &Inference,
    request: &Admitted,
    client: Client,
    ended: Ended,
    usage: Usage,
    closing: Instant,
) -> Option<Outlet> {
    let metrics = &inference.metrics;
    let unsent = match ended {
        Ended::Finished { choice, ending, .. } => {
            let unsent = client.finish(choice, ending, usage);
            metrics.ending_seconds.observe(closing.elapsed());
            unsent
        }
        Ended::Gone => None,
        Ended::Failed(error) => {
            log::debug!(turn:% = request.ctx.turn, error:%; "a turn failed");
            if client.has_status() {
                metrics.failed_streams.add(1);
            }
            client.fail(error)
        }
    };
    if request.delivery.stream {
        let label = request.ctx.label;
        metrics
            .request_seconds
            .with(&[label.dialect, label.route])
            .observe(request.ctx.at.elapsed());
    }
    unsent
}

/// Puts the turn on the list of running requests.
fn list(inference: &Inference, request: &Admitted) -> Listed {
    let details = Details {
        turn: request.ctx.turn,
        key: request.caller.key.id.clone(),
        deployment: request.served.deployment.clone(),
        stream: request.delivery.stream,
        prompt_tokens: request.work.prompt.len() as u32,
        // The time in its record. For a turn that is resumed here: now.
        started_ms: if request.is_new() {
            request.ctx.turn.ms()
        } else {
            wall_ms()
        },
    };
    // A request that only reads what an earlier one computes is not listed: the turn already is.
    let listed = match repeat::reads_along(request) {
        false => inference.turns.running.begin(details),
        true => running::List::unlisted(details),
    };
    if !request.is_new() {
        listed.note(EventKind::Resumed);
    }
    listed.omitted(request.delivery.omitted.entries());
    listed
}

fn count_route(inference: &Inference, request: &Admitted, outcome: &Outcome, is_passed_on: bool) {
    let Some(routed) = &request.served.routed else {
        return;
    };
    let name = match outcome {
        Outcome::Finished { .. } => "finished",
        Outcome::Cancelled { .. } => "cancelled",
        Outcome::Failed { .. } if is_passed_on => "passed_on",
        Outcome::Failed { status: 429, .. } if request.served.hosted.is_some() => "failed",
        Outcome::Failed { status: ..500, .. } => "refused",
        Outcome::Failed { .. } | Outcome::Abandoned => "failed",
    };
    routed.count(&inference.metrics, name);
    if let Some(ms) = outcome.course().and_then(|course| course.first_token_ms) {
        let labels = [routed.route.as_str(), routed.model.as_str()];
        let times = inference.metrics.route_first_token_seconds.with(&labels);
        times.observe(Duration::from_millis(ms.into()));
    }
}

fn count_hits(inference: &Inference, request: &Admitted, output: &[Hit]) {
    let Some(screening) = &request.delivery.screening else {
        return;
    };
    for (side, hits) in [("input", &screening.hits()[..]), ("output", output)] {
        for hit in hits
            .iter()
            .filter(|hit| !hit.category.starts_with(guards::CATEGORY))
        {
            let counter = inference
                .metrics
                .filter_hits
                .with(&[side, hit.verdict.as_str()]);
            counter.add(hit.count.into());
        }
    }
}

/// Whether the client's next request depends on this end being recorded. A repeated request must
/// know what computed the answer; others need the turn's place in a quota, or its context.
fn is_awaited(inference: &Inference, request: &Admitted, ended: &Ended, is_stored: bool) -> bool {
    let is_replicated = request.replication() != Replication::Async
        && !inference.provisional.holds(request.ctx.turn);
    let policies = request.caller.policies();
    let holds_place = policies
        .iter()
        .any(|policy| policy.concurrent_requests.is_some());
    match ended {
        Ended::Finished { .. } => holds_place || request.claim.repeatable() || is_replicated,
        Ended::Gone | Ended::Failed(Error::Unavailable { .. }) => false,
        // The request may go on to another model, with the same quota and idempotency key.
        Ended::Failed(Error::Provider { .. }) => true,
        Ended::Failed(_) => holds_place || is_stored,
    }
}
