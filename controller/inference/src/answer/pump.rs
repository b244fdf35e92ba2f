//! Passes tokens from the workers to the client, until every choice of a turn has ended.
//!
//! The choices are computed in parallel, each by its own job. If a worker fails, or is silent for
//! too long, its job is sent to another replica as soon as one is ready, and continues after the
//! last token that has arrived. All choices are polled in rotation, so a fast one cannot starve the
//! others.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt};
use izar_admin_types::Stage;
use izar_admin_types::trace::EventKind;
use izar_cluster::agents::{AgentLost, JobStream};
use izar_cluster::metrics::{Counter, Histogram};
use izar_common::chat::{Finish, Job, JobEvent, Task, Usage};
use izar_common::draft::Drafted;
use izar_common::id::{NumericsId, WorkerId};
use izar_common::wire::Tagged;
use izar_state::filter::Findings;
use izar_state::turns::Course;
use tokio::time::Instant;

use super::client::Client;
use super::jobs::{RETRY_PAUSE, job, place_again, supply, watch};
use super::outcome::{Ended, Totals};
use super::record;
use super::reservation::Reservation;
use super::wait::Supply;
use crate::Inference;
use crate::admit::Admitted;
use crate::cache::Recording;
use crate::contexts::Pieces;
use crate::error::Error;
use crate::evidence::Answered;
use crate::generation::{ATTEMPTS, End, Generation, Guard, Settings};
use crate::output::Ending;
use crate::reuse::Reuse;
use crate::running::Listed;

/// How many agents the record of a turn names.
const RECORDED_AGENTS: usize = 16;

/// Passes on tokens until every choice has ended, and retries failed jobs. Returns how the turn
/// ended.
pub async fn pump(
    inference: &Inference,
    request: &Admitted,
    listed: &Listed,
    streams: Vec<JobStream>,
    supply: Supply,
    client: &mut Client,
) -> (Ended, Totals) {
    if let Supply::Hosted = supply {
        return Box::pin(super::hosted::relay(inference, request, listed, client)).await;
    }
    let mut pump = Pump::new(inference, request, listed, streams, supply);
    client.computed_by(pump.numerics());
    let silence = inference.limits.worker_silence();
    let mut killed = pin!(inference.kill.cancelled());
    let mut tick = pin!(tokio::time::sleep_until(pump.next_tick(client, silence)));
    let mut reservation = Reservation::of(request);
    let mut rotation = 0;
    loop {
        // Polls a different choice first each time.
        rotation += 1;
        let (at, happened) = tokio::select! {
            biased;
            next = poll_fn(|cx| pump.poll(rotation, cx)) => next,
            () = client.gone(), if !pump.is_client_gone => {
                pump.is_client_gone = true;
                if !pump.has_readers() {
                    return (Ended::Gone, pump.totals());
                }
                continue;
            }
            () = &mut killed => return (Ended::Failed(Error::Stopping), pump.totals()),
            () = &mut tick => {
                let now = Instant::now();
                let silent = |(at, branch): (usize, &Branch<'_>)| Some((at, branch.silent(silence, now)?));
                match pump.branches.iter().enumerate().find_map(silent) {
                    Some((at, event)) => (at, Happened::Event(Ok(event))),
                    None => {
                        tick.as_mut().reset(pump.next_tick(client, silence));
                        continue;
                    }
                }
            }
        };
        if request.caller.has_quota() && record::is_given_up(inference, request.ctx.turn) {
            let reason = "another connection to the same answer has ended it, or it was abandoned"
                .to_owned();
            return (Ended::Failed(Error::Interrupted { reason }), pump.totals());
        }
        match (&mut reservation, &happened) {
            (Some(reservation), Happened::Event(Ok(JobEvent::Tokens { .. }))) => {
                reservation.note_event()
            }
            (Some(reservation), Happened::Placed(Ok(_))) => {
                if let Err(error) = Box::pin(reservation.confirm(inference, request.ctx.turn)).await
                {
                    return (Ended::Failed(error), pump.totals());
                }
            }
            _ => {}
        }
        let ended = match happened {
            Happened::Event(event) => pump.event(at, event, client),
            Happened::Placed(placed) => pump.placed(at, placed, client),
        };
        if pump.is_client_gone && (ended.is_some() || !pump.has_readers()) {
            return (Ended::Gone, pump.totals());
        }
        if let Some(ended) = ended {
            return (ended, pump.totals());
        }
        if tick.is_elapsed() || std::mem::take(&mut pump.moving) {
            tick.as_mut().reset(pump.next_tick(client, silence));
        }
    }
}

/// Measures the tokens of a turn.
struct Gauges {
    between: Histogram,
    completion: Counter,
    /// Whether the first token of any choice has arrived.
    begun: bool,
    /// The same, until `Pump::event` has noted it for `izar explain`.
    just_begun: bool,
    /// When the first job was sent. `None` once a token has arrived.
    sent: Option<std::time::Instant>,
}

impl Gauges {
    fn new(inference: &Inference, request: &Admitted, sent: Option<std::time::Instant>) -> Self {
        let deployment = request.served.deployment.as_str();
        let tokens = &inference.metrics.tokens;
        tokens
            .with(&["prompt", deployment])
            .add(request.work.prompt.len() as u64);
        Self {
            between: inference.metrics.between_tokens_seconds.with(&[deployment]),
            completion: tokens.with(&["completion", deployment]),
            begun: false,
            just_begun: false,
            sent,
        }
    }

    /// Counts the new tokens of an event. `tokens` is the total of its choice so far.
    fn event(
        &mut self,
        inference: &Inference,
        request: &Admitted,
        branch: &mut Branch<'_>,
        tokens: u32,
        now: Instant,
    ) {
        let vectors = branch.generation.vectors.len();
        if tokens > branch.tokens || vectors > branch.vectors {
            branch.failed.clear();
            if !self.begun {
                let first = inference
                    .metrics
                    .first_token_seconds
                    .with(&[request.served.deployment.as_str()]);
                first.observe(now - request.ctx.at);
                if let Some(sent) = self.sent.take() {
                    inference
                        .metrics
                        .worker_first_token_seconds
                        .observe(now.into_std() - sent);
                }
                (self.begun, self.just_begun) = (true, true);
                if let Some(pass) = &request.held.pass {
                    pass.first_token(now.into_std());
                }
            }
            if branch.tokens > 0 {
                self.between.observe(now - branch.last);
            }
            self.completion.add(u64::from(tokens - branch.tokens));
        }
        (branch.tokens, branch.vectors, branch.last) = (tokens, vectors, now);
    }
}

/// One choice of a turn.
struct Branch<'a> {
    choice: u32,
    source: Source<'a>,
    generation: Generation,
    /// Set if a word list applies to the answer.
    guard: Option<Guard>,
    answered: Answered,
    /// When its last event arrived, or its job was placed.
    last: Instant,
    /// How many tokens or vectors of the answer have arrived.
    tokens: u32,
    vectors: usize,
    /// Identifies what has computed the part that the client has, and computes the rest.
    numerics: Option<NumericsId>,
    /// The client has received a part of it in an earlier stream.
    resumed: bool,
    /// Workers that have failed since the last token.
    failed: Vec<WorkerId>,
    /// The first workers that answered it with an error, or not at all, although they lived.
    erred: Vec<WorkerId>,
    /// The workers that have lacked its adapter, once for each time.
    supplied: Vec<WorkerId>,
}

/// Where a choice's events come from.
enum Source<'a> {
    Worker(Box<JobStream>),
    Tape(BoxStream<'static, JobEvent>),
    /// Its job failed and is being sent to another worker.
    Placing(Pin<Box<dyn Future<Output = Result<Box<JobStream>, Error>> + Send + 'a>>),
    Ended,
}

/// What happened to a choice.
enum Happened {
    Event(Result<JobEvent, AgentLost>),
    Placed(Result<Box<JobStream>, Error>),
}

impl Branch<'_> {
    /// Sets what computes the choice from now on. Returns whether that changes an answer that has
    /// already begun, so that it may differ from one that was never interrupted.
    fn computed_by(&mut self, numerics: Option<NumericsId>) -> bool {
        let begun = self.resumed || self.tokens > 0 || self.vectors > 0;
        let inexact = begun && !NumericsId::continues(self.numerics, numerics);
        self.numerics = if inexact {
            Some(NumericsId::SEVERAL)
        } else {
            numerics
        };
        inexact
    }

    /// Polls for the next event. Each call creates a new future, which is fine because
    /// `JobStream::next` is cancellation-safe.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Happened> {
        match &mut self.source {
            Source::Worker(stream) => pin!(stream.next()).poll(cx).map(Happened::Event),
            Source::Tape(events) => events.poll_next_unpin(cx).map(|event| {
                let lost =
                    || AgentLost("the equal request that computed the answer has ended".to_owned());
                Happened::Event(event.ok_or_else(lost))
            }),
            Source::Placing(placing) => placing.as_mut().poll(cx).map(Happened::Placed),
            Source::Ended => Poll::Pending,
        }
    }

    fn runs(&self) -> bool {
        !matches!(self.source, Source::Ended)
    }

    /// Returns a failure if the worker has been silent for too long.
    fn silent(&self, silence: Duration, now: Instant) -> Option<JobEvent> {
        let Source::Worker(stream) = &self.source else {
            return None;
        };
        let reason = || {
            format!(
                "worker {} sent nothing for {} ms",
                stream.worker,
                silence.as_millis()
            )
        };
        (self.last + silence <= now).then(|| JobEvent::Failed {
            reason: reason(),
            retryable: true,
        })
    }
}

/// A turn while its choices are computed.
struct Pump<'a> {
    inference: &'a Inference,
    request: &'a Admitted,
    listed: &'a Listed,
    branches: Vec<Branch<'a>>,
    gauges: Gauges,
    /// `Length` if at least one choice reached `max_tokens`.
    finish: Finish,
    /// A choice continued with different numerics than it had begun with.
    inexact: bool,
    /// A choice has just lost its worker, so the client needs keep-alives more often.
    moving: bool,
    /// The answer so far, if it is to be stored.
    pieces: Pieces,
    /// Set if the answer is to be cached. It then has one choice.
    recording: Option<Recording>,
    /// The answer then goes on only while equal requests read it.
    is_client_gone: bool,
    /// Times, agents and moves so far.
    course: Course,
}

impl<'a> Pump<'a> {
    fn new(
        inference: &'a Inference,
        request: &'a Admitted,
        listed: &'a Listed,
        streams: Vec<JobStream>,
        supply: Supply,
    ) -> Self {
        let settings = settings(request);
        let sent = streams.iter().map(|stream| stream.sent).min();
        let mut course = Course::default();
        streams
            .iter()
            .for_each(|stream| note_agent(&mut course, stream));
        let from_worker = |(choice, stream): (u32, JobStream)| {
            listed.placed(choice, &stream.agent, &stream.worker, stream.why.as_ref());
            (stream.numerics, Source::Worker(Box::new(stream)))
        };
        let (sources, recording): (Vec<_>, _) = match supply {
            Supply::Workers(recording) => {
                ((0..).zip(streams).map(from_worker).collect(), recording)
            }
            Supply::Hosted => unreachable!("it has no tokens"),
            Supply::Tape(player) => {
                let source = |_| {
                    (
                        player.numerics(),
                        Source::Tape(player.clone().events(settings.prompt_tokens)),
                    )
                };
                ((0..request.work.choices).map(source).collect(), None)
            }
        };

        let mut inexact = false;
        let branch = |(choice, (by, source))| {
            let begun_by = request.delivery.cursor.numerics;
            let mut branch = Branch {
                choice,
                source,
                generation: Generation::new(request.served.text.clone(), settings.clone()),
                guard: request.delivery.screening.as_ref().and_then(Guard::new),
                answered: Answered::new(&request.caller),
                last: Instant::now(),
                tokens: 0,
                vectors: 0,
                numerics: begun_by,
                resumed: begun_by.is_some() && request.delivery.cursor.events[choice as usize] > 0,
                failed: Vec::new(),
                erred: Vec::new(),
                supplied: Vec::new(),
            };
            inexact |= branch.computed_by(by);
            branch
        };
        let branches = (0..).zip(sources).map(branch).collect();
        Self {
            inference,
            request,
            listed,
            branches,
            gauges: Gauges::new(inference, request, sent),
            finish: Finish::Stop,
            inexact,
            moving: false,
            pieces: Pieces::default(),
            recording,
            is_client_gone: false,
            course,
        }
    }

    /// Polls all choices for the next event, beginning with the one that `rotation` selects.
    fn poll(&mut self, rotation: usize, cx: &mut Context<'_>) -> Poll<(usize, Happened)> {
        let count = self.branches.len();
        for at in (0..count).map(|i| (i + rotation) % count) {
            if let Poll::Ready(happened) = self.branches[at].poll(cx) {
                return Poll::Ready((at, happened));
            }
        }
        Poll::Pending
    }

    /// Identifies what has computed the answer: `SEVERAL` if the choices differ.
    fn numerics(&self) -> Option<NumericsId> {
        let first = self.branches[0].numerics;
        let one = self.branches.iter().all(|branch| branch.numerics == first);
        if one {
            first
        } else {
            Some(NumericsId::SEVERAL)
        }
    }

    /// The usage of all choices together. The prompt counts once. Of its tokens, only those count
    /// as cached that no choice had to compute: the first choice may fill the cache for the others.
    fn usage(&self) -> Usage {
        let cached_tokens = self
            .branches
            .iter()
            .filter_map(|branch| branch.generation.cached())
            .min()
            .unwrap_or(0);
        let completion_tokens = self
            .branches
            .iter()
            .map(|branch| branch.generation.usage().completion_tokens)
            .sum();
        let reasoning_tokens = self
            .branches
            .iter()
            .map(|branch| branch.generation.usage().reasoning_tokens)
            .sum();
        let mut drafted = Drafted::NONE;
        for branch in &self.branches {
            let usage = branch.generation.usage();
            drafted += usage.drafted.within(usage.completion_tokens);
        }
        let prompt_tokens = self.request.work.prompt.len() as u32;
        let is_hit = self
            .request
            .delivery
            .reuse
            .as_ref()
            .is_some_and(Reuse::is_hit);
        Usage {
            prompt_tokens,
            cached_tokens: if is_hit { prompt_tokens } else { cached_tokens },
            completion_tokens,
            reasoning_tokens,
            drafted,
            is_estimate: false,
        }
    }

    fn has_readers(&self) -> bool {
        self.recording.as_ref().is_some_and(Recording::has_readers)
    }

    fn totals(&self) -> Totals {
        let mut findings = Findings::default();
        for guard in self.branches.iter().flat_map(|branch| &branch.guard) {
            findings.add(guard.findings());
        }
        let screening = self.request.delivery.screening.as_ref();
        // Vectors are no text.
        let answered = self
            .branches
            .iter()
            .map(|branch| &branch.answered)
            .filter(|_| self.request.inputs() == 0);
        let texts: Vec<_> = answered.clone().filter_map(Answered::text).collect();
        Totals {
            usage: self.usage(),
            course: Box::new(Course {
                answers: answered
                    .map(|one| one.digest(self.inference, &self.request.caller))
                    .collect(),
                hits: screening.map_or_else(Vec::new, |screening| findings.hits(&screening.list)),
                ..self.course.clone()
            }),
            text: (!texts.is_empty()).then(|| serde_json::Value::from(texts).to_string()),
        }
    }

    /// When the next keep-alive is due, or the next worker will have been silent for too long.
    fn next_tick(&self, client: &mut Client, silence: Duration) -> Instant {
        let now = Instant::now();
        let working = self
            .branches
            .iter()
            .filter(|branch| matches!(branch.source, Source::Worker(_)));
        let worker = working.map(|branch| branch.last).min().unwrap_or(now) + silence;
        client.beat(now).map_or(worker, |client| client.min(worker))
    }

    /// Handles an event of a choice. Returns how the turn ended, if it did.
    fn event(
        &mut self,
        at: usize,
        event: Result<JobEvent, AgentLost>,
        client: &mut Client,
    ) -> Option<Ended> {
        let now = Instant::now();
        if let (Ok(JobEvent::Tuned(_)), Source::Worker(stream)) =
            (&event, &self.branches[at].source)
        {
            let seat = stream.seat();
            let job = self.rest(at, 0);
            let branch = &mut self.branches[at];
            branch.supplied.push(seat.worker.clone());
            let tried = branch.supplied.clone();
            let supplied = supply(self.inference, self.request, seat, job, tried);
            branch.source = Source::Placing(Box::pin(supplied));
            return None;
        }
        if let Ok(JobEvent::Drafted(drafted)) = event {
            self.note_drafted(at, drafted);
            return None;
        }
        let branch = &mut self.branches[at];
        if let (Ok(JobEvent::Failed { .. }), Source::Worker(stream)) = (&event, &branch.source)
            && stream.is_watched
            && branch.erred.len() < ATTEMPTS as usize
        {
            branch.erred.push(stream.worker.clone());
        }
        let step = match (event, &mut branch.guard) {
            (Ok(event), Some(guard)) => guard.on(&mut branch.generation, event),
            (Ok(event), None) => branch.generation.on(event),
            (Err(AgentLost(reason)), _) => branch.generation.agent_lost(reason),
        };
        if let Some(recording) = &self.recording {
            recording.publish(branch.generation.delivered(), branch.numerics);
        }
        let tokens = branch.generation.usage().completion_tokens;
        self.gauges
            .event(self.inference, self.request, branch, tokens, now);
        step.shown
            .pieces()
            .for_each(|piece| branch.answered.push(piece));
        let choice = branch.choice;
        self.listed.tokens(self.usage().completion_tokens);
        if std::mem::take(&mut self.gauges.just_begun) {
            self.course.first_token_ms = Some((now - self.request.ctx.at).as_millis() as u32);
            self.listed.note(EventKind::FirstToken);
        }
        if !step.shown.is_empty() {
            self.listed.enter(Stage::Answering);
            if let Some(pending) = &self.request.record.pending {
                step.shown
                    .pieces()
                    .for_each(|piece| pending.collect(&mut self.pieces, piece));
            }
            self.is_client_gone =
                self.is_client_gone || client.text(choice, &step.shown, now).is_err();
        }
        match step.end? {
            End::Finished(finish) => self.finished(at, finish, client),
            End::Refused { reason } => Some(Ended::Failed(Error::Invalid {
                field: None,
                message: reason,
            })),
            End::Failed {
                reason,
                retryable: true,
            } => Some(Ended::Failed(Error::Interrupted { reason })),
            End::Failed { reason, .. } => Some(Ended::Failed(Error::Failed { reason })),
            End::Again { reason, attempt } => {
                if let Err(error) = self.rewind(at, attempt, client) {
                    return Some(Ended::Failed(error));
                }
                client.pause();
                self.moving = true;
                self.place_again(at, attempt, &reason);
                None
            }
        }
    }

    /// Counts proposed tokens. That is no token, so the time since the last one goes on.
    fn note_drafted(&mut self, at: usize, drafted: Tagged<Drafted>) {
        let deployment = self.request.served.deployment.as_str();
        for (outcome, count) in [
            ("accepted", drafted.accepted),
            ("rejected", drafted.rejected),
        ] {
            let tokens = &self.inference.metrics.draft_tokens;
            tokens.with(&[outcome, deployment]).add(count.into());
        }
        self.listed.drafted(*drafted);
        self.branches[at].generation.on(JobEvent::Drafted(drafted));
    }

    /// Ends a choice. Returns how the turn ended, if this was the last one.
    fn finished(&mut self, at: usize, finish: Finish, client: &mut Client) -> Option<Ended> {
        let branch = &mut self.branches[at];
        if let Source::Worker(stream) = &branch.source {
            let watch = watch(self.inference, self.request);
            self.inference
                .agents
                .finished(watch, &stream.worker, &branch.erred);
        }
        branch.source = Source::Ended;
        let choice = branch.choice;
        client.vectors(choice, branch.generation.vectors.take());
        if let Task::Transcribe(_) = self.request.work.task {
            client.tokens(choice, branch.generation.delivered());
        }
        let ending = match branch.guard.as_ref().is_some_and(Guard::has_ended) {
            true => Ending {
                filtered: true,
                ..finish.into()
            },
            false => Ending {
                calls: finish == Finish::Stop && branch.generation.has_calls(),
                stop: branch.generation.stop_string().map(str::to_owned),
                ..finish.into()
            },
        };
        if let Some(recording) = self.recording.take() {
            recording.finish(finish, branch.generation.usage().completion_tokens);
        }
        if finish == Finish::Length {
            self.finish = finish;
        }
        if !self.branches.iter().any(Branch::runs) {
            let deployment = self.request.served.deployment.as_str();
            let cached = u64::from(self.usage().cached_tokens);
            self.inference
                .metrics
                .cached_prompt_tokens
                .with(&[deployment])
                .add(cached);
            let (recorded, inexact, numerics) = (self.finish, self.inexact, self.numerics());
            return Some(Ended::Finished {
                choice,
                ending,
                recorded,
                inexact,
                numerics,
                pieces: std::mem::take(&mut self.pieces),
            });
        }
        client.ended(choice, ending).err().map(|_| Ended::Gone)
    }

    /// An external engine cannot start a grammar in its middle. So such a choice starts over, unless the
    /// client has seen a part of it.
    fn rewind(&mut self, at: usize, attempt: u32, client: &mut Client) -> Result<(), Error> {
        let request = self.request;
        let branch = &mut self.branches[at];
        if request.served.engine.external.is_none()
            || request.work.sampling.grammar.is_none()
            || branch.tokens == 0
        {
            return Ok(());
        }
        if attempt > ATTEMPTS || request.is_exact() || !client.take_back(branch.choice) {
            let reason =
                "its engine failed, and cannot continue structured output or a forced tool call"
                    .to_owned();
            return Err(Error::Interrupted { reason });
        }
        branch.generation.restart(settings(request));
        branch.guard = request.delivery.screening.as_ref().and_then(Guard::new);
        branch.answered = Answered::new(&request.caller);
        branch.tokens = 0;
        self.pieces = Pieces::default();
        self.recording = None;
        Ok(())
    }

    /// Sends the job of a choice to another worker, to continue after the last token.
    fn place_again(&mut self, at: usize, attempt: u32, reason: &str) {
        let (inference, request) = (self.inference, self.request);
        let branch = &mut self.branches[at];
        if let Source::Worker(stream) = &branch.source {
            log::debug!(turn:% = request.ctx.turn, worker:% = stream.worker, reason; "moving a job to another worker");
            self.listed.lost(branch.choice, &stream.worker, reason);
            branch.failed.push(stream.worker.clone());
        }
        inference.metrics.placed_again.add(1);
        if let Some(pass) = &request.held.pass {
            pass.disturbed();
        }
        let job = self.rest(at, attempt);
        let branch = &mut self.branches[at];
        let failures = branch.generation.fruitless() as usize;
        let pause = RETRY_PAUSE[(failures - 1).min(RETRY_PAUSE.len() - 1)];
        branch.source = Source::Placing(Box::pin(place_again(
            inference,
            request,
            job,
            branch.failed.clone(),
            pause,
        )));
    }

    /// The job for the rest of a choice.
    fn rest(&self, at: usize, attempt: u32) -> Job {
        let (inference, request, branch) = (self.inference, self.request, &self.branches[at]);
        let mut job = job(inference, request, branch.choice, attempt);
        job.delivered = branch.generation.delivered().to_vec();
        if let Task::Embed(inputs) = &mut job.task {
            inputs.delivered = branch.vectors as u32;
        }
        // A choice that has no tokens yet may start on any replica, whatever its numerics.
        job.numerics = branch.numerics.filter(|_| {
            let begun = !job.delivered.is_empty() || branch.vectors > 0;
            branch.resumed || begun || request.is_exact()
        });
        job
    }

    /// Continues a choice on its new worker. Fails the turn if there was none.
    fn placed(
        &mut self,
        at: usize,
        placed: Result<Box<JobStream>, Error>,
        client: &mut Client,
    ) -> Option<Ended> {
        let stream = match placed {
            Ok(stream) => stream,
            Err(error) => return Some(Ended::Failed(error)),
        };
        self.listed.placed(
            self.branches[at].choice,
            &stream.agent,
            &stream.worker,
            stream.why.as_ref(),
        );
        // A job that only had to wait for its adapter has not moved.
        self.course.moves += u32::from(stream.why.is_some());
        note_agent(&mut self.course, &stream);
        if self.request.is_exact() && stream.numerics != self.request.delivery.cursor.numerics {
            return Some(Ended::Failed(super::repeat::no_exact_replica()));
        }
        if self.branches[at].computed_by(stream.numerics) {
            // No worker could continue or repeat such an answer exactly.
            (self.inexact, self.recording) = (true, None);
            self.inference.metrics.inexact_moves.add(1);
        }
        client.computed_by(self.numerics());
        let branch = &mut self.branches[at];
        // The time limit for silence starts again.
        branch.last = Instant::now();
        branch.source = Source::Worker(stream);
        None
    }
}

fn settings(request: &Admitted) -> Settings {
    Settings {
        stops: request.delivery.stops.clone(),
        special: request.delivery.special.clone(),
        include_stop: request.work.sampling.include_stop,
        min_tokens: request.work.sampling.min_tokens,
        prompt_tokens: request.work.prompt.len() as u32,
        max_tokens: request.work.sampling.max_tokens,
        scored: request.work.sampling.logprobs.is_some(),
        continues: request.delivery.continues,
        echo: request.delivery.echo.clone(),
        reader: request.delivery.reader.clone(),
        vectors: request.inputs(),
        hides_reasoning: request.delivery.hides_reasoning,
        single_call: request.delivery.single_call,
    }
}

fn note_agent(course: &mut Course, stream: &JobStream) {
    if course.agents.len() < RECORDED_AGENTS && !course.agents.contains(&stream.agent) {
        course.agents.push(stream.agent.clone());
    }
}
