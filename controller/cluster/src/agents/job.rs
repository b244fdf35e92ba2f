//! A job that runs on an agent, as the stream of its events.
//!
//! No task runs behind it: the caller reads the agent's QUIC stream directly.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use izar_admin_types::trace::RoutingDecision;
use izar_common::chat::JobEvent;
use izar_common::id::{ApiKeyId, NodeId, NumericsId, WorkerId};
use izar_common::image::PreprocessedImage;
use izar_common::quic::{self, StreamReceiver, StreamSender};
use izar_common::wire;
use izar_common::wire::agent::SubmitJob;
use izar_common::wire::faults::{
    CrashSuspicionLevel, JobRequestIdentity, RequestRetryFingerprint, WorkerLostNotice,
};
use izar_common::wire::pixels::{self, MissingImages};
use izar_common::wire::work::{ExpectedCacheHit, PendingPrefill};

use super::pacing::PacedReceiver;
use super::registry::AgentRegistry;

/// The events of a job. Dropping the stream cancels the job, unless another controller reads it.
pub struct JobEventStream {
    pub agent: NodeId,
    pub worker: WorkerId,
    /// The numerics of the worker.
    pub numerics: Option<NumericsId>,
    /// Why routing chose this worker; `None` if another controller started the job.
    pub decision: Option<RoutingDecision>,
    /// When it was sent to the worker.
    pub sent_at: Instant,
    /// `None` once the job has ended or its connection is lost.
    streams: Option<(StreamSender, PacedReceiver)>,
    /// An event that is returned once, instead of further events from the worker.
    injected_event: Option<Result<JobEvent, JobLostError>>,
    /// Counts the job as running until it ends.
    in_flight: Option<InFlightJobGuard>,
    throughput: Option<JobThroughputWindow>,
    /// The first window of a resumed job has all its past tokens, so it says nothing about the worker's speed.
    is_replaying: bool,
    /// Whether the job was sent with a [`JobRequestIdentity`], which names its request in case the worker crashes. Its
    /// agent then distinguishes a lost worker from a live one that has failed the job.
    pub is_crash_watched: bool,
}

/// Identifies the request behind a job, so that a crash of its worker can be attributed to that request, and keeps the
/// request's jobs on one worker.
///
/// It is passive. The agent does the watching: a job that is sent with a [`JobRequestIdentity`] made from this is
/// *crash-watched*, and the agent reports it as a suspect if its worker crashes.
#[derive(Debug)]
pub struct RequestCrashAttribution {
    pub(super) fingerprint: RequestRetryFingerprint,
    key: ApiKeyId,
    /// The worker that got the request's first choice (of `n`).
    pub(super) first_worker: OnceLock<WorkerId>,
    /// The only worker that may run the request, if an administrator has pinned one.
    pub pinned_worker: Option<WorkerId>,
}

impl RequestCrashAttribution {
    pub fn new(fingerprint: RequestRetryFingerprint, key: ApiKeyId) -> Self {
        Self {
            fingerprint,
            key,
            first_worker: OnceLock::new(),
            pinned_worker: None,
        }
    }

    pub(super) fn origin(&self, suspicion: CrashSuspicionLevel) -> JobRequestIdentity {
        JobRequestIdentity {
            request: self.fingerprint,
            key: self.key.clone(),
            suspicion,
        }
    }
}

/// The agent and worker on which a job has run.
#[derive(Debug, Clone)]
pub struct JobLocation {
    pub agent: NodeId,
    pub worker: WorkerId,
    pub(super) numerics: Option<NumericsId>,
}

/// The job's agent or worker is gone, cannot be reached or is too slow, and why. The job may be placed again.
#[derive(Debug, Clone, PartialEq)]
pub struct JobLostError(pub String);

/// The tokens that a job has decoded since its throughput was last reported, and the time of that report. The first
/// window starts with the first token, so that it excludes the prefill.
struct JobThroughputWindow {
    tokens: u32,
    since: Instant,
}

/// The shortest time between two measurements of a job's throughput.
const MIN_THROUGHPUT_WINDOW: Duration = Duration::from_millis(250);

/// Counts a job as in flight on its worker until it is dropped.
pub(super) struct InFlightJobGuard {
    pub registry: Arc<AgentRegistry>,
    pub agent: NodeId,
    pub worker: WorkerId,
    pub numerics: Option<NumericsId>,
    pub decision: Option<RoutingDecision>,
    pub sent_at: Instant,
    /// Whether the job stays on its worker even if that is a straggler.
    pub is_sticky: bool,
    /// The uncached prompt tokens that the worker must prefill. `None` after its first output.
    pub prefill: Option<PendingPrefill>,
}

impl InFlightJobGuard {
    /// Returns the tokens that the worker had to prefill, unless that has ended before.
    fn end_prefill(&mut self) -> Option<u32> {
        let prefill = self.prefill.take()?;
        (self.registry).end_prefill(&self.agent, &self.worker, prefill.turn);
        (prefill.tokens > 0).then_some(prefill.tokens)
    }
}

impl Drop for InFlightJobGuard {
    fn drop(&mut self) {
        // Report the prefill as stalled: clients may give up on a worker that hangs, long before its agent does.
        if self.end_prefill().is_some() {
            self.registry.record_prefill_rate(self, 0);
        }
        self.registry.end_job(&self.agent, &self.worker);
    }
}

fn failed_event(reason: String, retryable: bool) -> JobEvent {
    JobEvent::Failed { reason, retryable }
}

impl JobEventStream {
    pub(super) fn running(
        in_flight: InFlightJobGuard,
        tx: StreamSender,
        rx: StreamReceiver,
    ) -> Self {
        let rx = PacedReceiver::new(rx, in_flight.registry.pacer.clone());
        Self::new(in_flight, Some((tx, rx)), None)
    }

    /// Creates the stream of a job that another request has started.
    pub(super) fn resumed(
        in_flight: InFlightJobGuard,
        tx: StreamSender,
        rx: StreamReceiver,
    ) -> Self {
        let mut stream = Self::running(in_flight, tx, rx);
        stream.is_replaying = true;
        stream
    }

    /// Creates the stream of a job that no worker can do.
    pub(super) fn refused(in_flight: InFlightJobGuard, reason: String) -> Self {
        Self::already_ended(in_flight, Ok(failed_event(reason, false)))
    }

    /// Creates the stream of a job that did not reach its agent.
    pub(super) fn undelivered(in_flight: InFlightJobGuard, reason: String) -> Self {
        Self::already_ended(in_flight, Err(JobLostError(reason)))
    }

    fn already_ended(
        in_flight: InFlightJobGuard,
        injected_event: Result<JobEvent, JobLostError>,
    ) -> Self {
        let mut stream = Self::new(in_flight, None, Some(injected_event));
        stream.in_flight = None;
        stream
    }

    fn new(
        mut in_flight: InFlightJobGuard,
        streams: Option<(StreamSender, PacedReceiver)>,
        injected_event: Option<Result<JobEvent, JobLostError>>,
    ) -> Self {
        let agent = in_flight.agent.clone();
        let worker = in_flight.worker.clone();
        let numerics = in_flight.numerics;
        let decision = in_flight.decision.take();
        let sent_at = in_flight.sent_at;
        Self {
            agent,
            worker,
            numerics,
            decision,
            sent_at,
            streams,
            injected_event,
            in_flight: Some(in_flight),
            throughput: None,
            is_replaying: false,
            is_crash_watched: false,
        }
    }

    pub fn location(&self) -> JobLocation {
        JobLocation {
            agent: self.agent.clone(),
            worker: self.worker.clone(),
            numerics: self.numerics,
        }
    }

    /// Sends the job, and the images that the agent lacks.
    pub(super) async fn submit(&mut self, submit: &SubmitJob, origin: Option<JobRequestIdentity>) {
        let Some((tx, rx)) = &mut self.streams else {
            return;
        };
        tx.enqueue(submit);
        if let Some(origin) = &origin {
            tx.enqueue(origin);
            self.is_crash_watched = true;
            let tokens = (self.decision.as_ref()).map_or(0, |why| why.chosen.cached_tokens);
            tx.enqueue(&ExpectedCacheHit { tokens });
        }
        // If a write fails, reading fails too, and returns the reason.
        if tx.flush().await.is_err() {
            return;
        }
        match send_pixels(submit.job.task.images(), tx, &mut rx.stream).await {
            Ok(()) => quic::finish(tx),
            Err(error) => {
                self.cancel();
                let reason = format!("lost agent {}: {error}", self.agent);
                self.injected_event = Some(Err(JobLostError(reason)));
            }
        }
    }

    /// Waits for the next event. After the last event, or once the agent is lost, every further
    /// call returns a `Failed` that must not be retried. Cancellation-safe.
    pub async fn next(&mut self) -> Result<JobEvent, JobLostError> {
        loop {
            match self.next_or_progress().await {
                Ok(JobEvent::Progress(_) | JobEvent::CacheHit(_)) => {}
                event => return event,
            }
        }
    }

    /// Like [`JobEventStream::next`], but also returns [`JobEvent::Progress`] and [`JobEvent::CacheHit`].
    pub async fn next_or_progress(&mut self) -> Result<JobEvent, JobLostError> {
        let Some((_, rx)) = &mut self.streams else {
            return self
                .injected_event
                .take()
                .unwrap_or_else(|| Ok(failed_event("the job has ended".into(), false)));
        };
        let received = rx.next().await;
        if rx.is_held_up() {
            // The delay is this controller's, not the worker's.
            self.throughput = None;
        }
        match received {
            Ok(Some(progress @ JobEvent::Progress(_))) => {
                // The pause is explained, so it says nothing about the worker's speed.
                self.throughput = None;
                Ok(progress)
            }
            Ok(Some(event)) if !event.is_last() => {
                if let Some(in_flight) = &mut self.in_flight
                    && let Some(tokens) = in_flight.end_prefill()
                {
                    in_flight.registry.record_prefill_rate(in_flight, tokens);
                }
                if let JobEvent::Tokens { tokens, .. } = &event
                    && let Some(reason) = self.record_tokens(tokens.len() as u32)
                {
                    self.cancel();
                    // Not a failure, which would count against the worker again when the answer ends.
                    let reason = format!("worker {} is slow: {reason}", self.worker);
                    self.injected_event = Some(Err(JobLostError(reason)));
                }
                Ok(event)
            }
            Ok(Some(last)) => {
                // The job ended by itself. Its sending side was finished with the submission, so
                // nothing is left to cancel.
                self.streams = None;
                self.handle_last_event(last)
            }
            Ok(None) => {
                self.cancel();
                Ok(failed_event(
                    format!("agent {} ended the stream early", self.agent),
                    true,
                ))
            }
            Err(error) => {
                self.cancel();
                Err(JobLostError(format!("lost agent {}: {error}", self.agent)))
            }
        }
    }

    fn handle_last_event(&mut self, last: JobEvent) -> Result<JobEvent, JobLostError> {
        let mut in_flight = self
            .in_flight
            .take()
            .expect("a job with streams is counted");
        in_flight.end_prefill();
        match last {
            JobEvent::Lost(loss) => {
                let WorkerLostNotice { reason, crash } = loss.0;
                if let Some(crash) = crash {
                    in_flight.registry.record_crash(&self.agent, crash.0);
                }
                return Err(JobLostError(reason));
            }
            // Otherwise short answers would never be measured.
            JobEvent::Done { .. } if !self.is_replaying => {
                if let Some(JobThroughputWindow {
                    tokens: tokens @ 1..,
                    since,
                }) = self.throughput
                {
                    in_flight
                        .registry
                        .record_decode_rate(&in_flight, tokens, since.elapsed());
                }
            }
            _ => {}
        }
        Ok(last)
    }

    /// Records decoded tokens. Returns the reason if the job should move to another worker.
    fn record_tokens(&mut self, tokens: u32) -> Option<String> {
        let now = Instant::now();
        let Some(window) = &mut self.throughput else {
            self.throughput = Some(JobThroughputWindow {
                tokens: 0,
                since: now,
            });
            return None;
        };
        window.tokens += tokens;
        let elapsed = now - window.since;
        if elapsed < MIN_THROUGHPUT_WINDOW {
            return None;
        }
        let tokens = std::mem::take(&mut window.tokens);
        window.since = now;
        if std::mem::take(&mut self.is_replaying) {
            return None;
        }
        let in_flight = self.in_flight.as_ref()?;
        in_flight
            .registry
            .record_decode_rate(in_flight, tokens, elapsed)
    }

    /// Stops reading, but lets the job run on for a controller that resumes it.
    pub fn detach(&mut self) {
        if let Some((_, mut rx)) = self.streams.take() {
            quic::detach(&mut rx.stream);
        }
        self.in_flight = None;
    }

    fn cancel(&mut self) {
        if let Some((mut tx, mut rx)) = self.streams.take() {
            quic::reset(&mut tx);
            quic::stop(&mut rx.stream);
        }
        self.in_flight = None;
    }
}

async fn send_pixels(
    images: &[PreprocessedImage],
    tx: &mut StreamSender,
    rx: &mut StreamReceiver,
) -> Result<(), wire::Error> {
    if images.is_empty() {
        return Ok(());
    }
    let MissingImages(indexes) = rx.expect().await?;
    for (index, image) in (0..).zip(images) {
        if indexes.contains(&index) {
            for chunk in pixels::chunks(image) {
                tx.send(&chunk).await?;
            }
        }
    }
    Ok(())
}

impl Drop for JobEventStream {
    fn drop(&mut self) {
        self.cancel();
    }
}
