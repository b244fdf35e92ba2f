//! A job that runs on an agent, as the stream of its events.
//!
//! No task runs behind it: the caller reads the agent's QUIC stream directly.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use izar_admin_types::trace::Decision;
use izar_common::chat::JobEvent;
use izar_common::id::{KeyId, NodeId, NumericsId, WorkerId};
use izar_common::image::Image;
use izar_common::quic::{self, Receiver, Sender};
use izar_common::wire;
use izar_common::wire::agent::Submit;
use izar_common::wire::faults::{Fingerprint, Loss, Origin, Suspicion};
use izar_common::wire::pixels::{self, Lacking};

use super::roster::Roster;

/// The events of a job. Dropping the stream cancels the job.
pub struct JobStream {
    pub agent: NodeId,
    pub worker: WorkerId,
    /// The numerics of the worker.
    pub numerics: Option<NumericsId>,
    /// Why it was placed there; `None` if another controller started the job.
    pub why: Option<Decision>,
    /// When it was sent to the worker.
    pub sent: Instant,
    /// `None` once the job has ended or its connection is lost.
    streams: Option<(Sender, Receiver)>,
    /// An event that is returned once, in place of those from the worker.
    instead: Option<Result<JobEvent, AgentLost>>,
    /// Counts the job as running until it ends.
    counted: Option<Counted>,
    pace: Option<Pace>,
    /// Its agent tells a lost worker from one that lives and has failed the job.
    pub is_watched: bool,
}

/// The request behind a job, by which it is remembered if its worker crashes.
#[derive(Debug)]
pub struct Watch {
    pub(super) request: Fingerprint,
    key: KeyId,
    /// The worker of its first choice.
    pub(super) first: OnceLock<WorkerId>,
    /// The only worker that may compute it, if an administrator has chosen one.
    pub chosen: Option<WorkerId>,
}

impl Watch {
    pub fn new(request: Fingerprint, key: KeyId) -> Self {
        Self {
            request,
            key,
            first: OnceLock::new(),
            chosen: None,
        }
    }

    pub(super) fn origin(&self, suspicion: Suspicion) -> Origin {
        Origin {
            request: self.request,
            key: self.key.clone(),
            suspicion,
        }
    }
}

/// Where a job has run.
#[derive(Debug, Clone)]
pub struct Seat {
    pub agent: NodeId,
    pub worker: WorkerId,
    pub(super) numerics: Option<NumericsId>,
}

/// The job's agent or worker is gone or cannot be reached, and why. The job may be placed again.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentLost(pub String);

/// Tokens since the last measurement of the pace, and its time. It starts with the first token,
/// because before that the prompt is computed.
struct Pace {
    tokens: u32,
    since: Instant,
}

/// Shortest time between two measurements of a job's pace.
const LOOK: Duration = Duration::from_millis(250);

/// Counts a job on its worker until it is dropped.
pub(super) struct Counted {
    pub roster: Arc<Roster>,
    pub agent: NodeId,
    pub worker: WorkerId,
    pub numerics: Option<NumericsId>,
    pub why: Option<Decision>,
    pub sent: Instant,
    /// Whether the job stays where it is even if its worker is slow.
    pub stays: bool,
    /// The tokens that the worker must read, until its first output.
    pub prompt: Option<u32>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        // Clients may give up on a worker that hangs, long before its agent does.
        if self.prompt.is_some() {
            self.roster.prompt_pace(self, 0);
        }
        self.roster.end(&self.agent, &self.worker);
    }
}

fn failed(reason: String, retryable: bool) -> JobEvent {
    JobEvent::Failed { reason, retryable }
}

impl JobStream {
    pub(super) fn running(counted: Counted, tx: Sender, rx: Receiver) -> Self {
        Self::placed(counted, Some((tx, rx)), None)
    }

    /// Creates the stream of a job that no worker can do.
    pub(super) fn refused(counted: Counted, reason: String) -> Self {
        Self::over(counted, Ok(failed(reason, false)))
    }

    /// Creates the stream of a job that did not reach its agent.
    pub(super) fn unreached(counted: Counted, reason: String) -> Self {
        Self::over(counted, Err(AgentLost(reason)))
    }

    fn over(counted: Counted, instead: Result<JobEvent, AgentLost>) -> Self {
        let mut stream = Self::placed(counted, None, Some(instead));
        stream.counted = None;
        stream
    }

    fn placed(
        mut counted: Counted,
        streams: Option<(Sender, Receiver)>,
        instead: Option<Result<JobEvent, AgentLost>>,
    ) -> Self {
        let (agent, worker, numerics) = (
            counted.agent.clone(),
            counted.worker.clone(),
            counted.numerics,
        );
        let why = counted.why.take();
        let sent = counted.sent;
        Self {
            agent,
            worker,
            numerics,
            why,
            sent,
            streams,
            instead,
            counted: Some(counted),
            pace: None,
            is_watched: false,
        }
    }

    pub fn seat(&self) -> Seat {
        Seat {
            agent: self.agent.clone(),
            worker: self.worker.clone(),
            numerics: self.numerics,
        }
    }

    /// Sends the job, and the images that the agent lacks.
    pub(super) async fn submit(&mut self, submit: &Submit, origin: Option<Origin>) {
        let Some((tx, rx)) = &mut self.streams else {
            return;
        };
        tx.put(submit);
        if let Some(origin) = &origin {
            tx.put(origin);
            self.is_watched = true;
        }
        // If a write fails, reading fails too, and returns the reason.
        if tx.flush().await.is_err() {
            return;
        }
        match send_pixels(submit.job.task.images(), tx, rx).await {
            Ok(()) => quic::finish(tx),
            Err(error) => {
                self.cancel();
                let reason = format!("lost agent {}: {error}", self.agent);
                self.instead = Some(Err(AgentLost(reason)));
            }
        }
    }

    /// Waits for the next event. After the last event, or once the agent is lost, every further
    /// call returns a `Failed` that must not be retried. Cancellation-safe.
    pub async fn next(&mut self) -> Result<JobEvent, AgentLost> {
        let Some((_, rx)) = &mut self.streams else {
            return self
                .instead
                .take()
                .unwrap_or_else(|| Ok(failed("the job has ended".into(), false)));
        };
        match rx.next::<JobEvent>().await {
            Ok(Some(event)) if !event.is_last() => {
                if let Some(counted) = &mut self.counted
                    && let Some(tokens) = counted.prompt.take()
                {
                    counted.roster.prompt_pace(counted, tokens);
                }
                if let JobEvent::Tokens { tokens, .. } = &event
                    && let Some(reason) = self.paced(tokens.len() as u32)
                {
                    self.cancel();
                    self.instead = Some(Ok(failed(
                        format!("worker {} is slow: {reason}", self.worker),
                        true,
                    )));
                }
                Ok(event)
            }
            Ok(Some(last)) => {
                // The job ended by itself. Its sending side was finished with the submission, so
                // nothing is left to cancel.
                self.streams = None;
                self.end(last)
            }
            Ok(None) => {
                self.cancel();
                Ok(failed(
                    format!("agent {} ended the stream early", self.agent),
                    true,
                ))
            }
            Err(error) => {
                self.cancel();
                Err(AgentLost(format!("lost agent {}: {error}", self.agent)))
            }
        }
    }

    fn end(&mut self, last: JobEvent) -> Result<JobEvent, AgentLost> {
        let mut counted = self.counted.take().expect("a job with streams is counted");
        counted.prompt = None;
        match last {
            JobEvent::Lost(loss) => {
                let Loss { reason, crash } = loss.0;
                if let Some(crash) = crash {
                    counted.roster.crashed(&self.agent, crash.0);
                }
                return Err(AgentLost(reason));
            }
            // Otherwise short answers would never be measured.
            JobEvent::Done { .. } => {
                if let Some(Pace {
                    tokens: tokens @ 1..,
                    since,
                }) = self.pace
                {
                    counted.roster.pace(&counted, tokens, since.elapsed());
                }
            }
            _ => {}
        }
        Ok(last)
    }

    /// Counts tokens; returns the reason if the job should move to another worker.
    fn paced(&mut self, tokens: u32) -> Option<String> {
        let now = Instant::now();
        let Some(pace) = &mut self.pace else {
            self.pace = Some(Pace {
                tokens: 0,
                since: now,
            });
            return None;
        };
        pace.tokens += tokens;
        let took = now - pace.since;
        if took < LOOK {
            return None;
        }
        let tokens = std::mem::take(&mut pace.tokens);
        pace.since = now;
        let counted = self.counted.as_ref()?;
        counted.roster.pace(counted, tokens, took)
    }

    fn cancel(&mut self) {
        if let Some((mut tx, mut rx)) = self.streams.take() {
            quic::reset(&mut tx);
            quic::stop(&mut rx);
        }
        self.counted = None;
    }
}

async fn send_pixels(
    images: &[Image],
    tx: &mut Sender,
    rx: &mut Receiver,
) -> Result<(), wire::Error> {
    if images.is_empty() {
        return Ok(());
    }
    let Lacking(indexes) = rx.expect().await?;
    for (index, image) in (0..).zip(images) {
        if indexes.contains(&index) {
            for part in pixels::parts(image) {
                tx.send(&part).await?;
            }
        }
    }
    Ok(())
}

impl Drop for JobStream {
    fn drop(&mut self) {
        self.cancel();
    }
}
