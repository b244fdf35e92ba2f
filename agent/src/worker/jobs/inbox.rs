//! The events of one job that its reader has not taken yet.
//!
//! It merges consecutive tokens and vectors, so it never holds more than one answer.

use std::sync::{Mutex, MutexGuard};

use izar_common::chat::{DIMENSIONS, Inputs, Job, JobEvent, Logprobs, Task, Token};
use izar_common::draft::Drafted;
use izar_common::wire::Tagged;
use izar_common::wire::faults::{Origin, Suspect};
use izar_common::wire::worker::REASON;
use tokio::sync::Notify;

/// Most tokens in one event, so that it stays below 64 KiB. A token takes 5 bytes, or 200
/// with log-probabilities and all alternatives.
pub const TOKENS_PER_EVENT: usize = 4096;
pub const LOGPROBS_PER_EVENT: usize = 256;

/// Most bytes of vectors in one event, for the same reason. The longest vector has 32 KiB.
pub const VECTOR_BYTES_PER_EVENT: usize = 48 << 10;

#[derive(Debug)]
pub struct Inbox {
    waiting: Mutex<Waiting>,
    pub filled: Notify,
    /// Set if the job is watched.
    pub origin: Option<Origin>,
    /// The position at which it came to this worker.
    first: u32,
}

/// Tokens or vectors that the reader has not taken yet, followed by the end if it has arrived.
#[derive(Debug)]
struct Waiting {
    /// Whether the job is for embeddings. If so, positions count inputs, otherwise tokens.
    embeds: bool,
    vectors: Vec<Vec<f32>>,
    tokens: Vec<Token>,
    /// One for each token if the job asks for log-probabilities, else empty.
    logprobs: Vec<Logprobs>,
    drafted: Drafted,
    /// Whether the job asks for log-probabilities.
    scored: bool,
    /// The position of the next token or vector from the worker, and the limit that no position may
    /// reach.
    next: u32,
    limit: u32,
    end: Option<JobEvent>,
}

impl Inbox {
    pub fn new(job: &Job, origin: Option<Origin>) -> Self {
        let (next, limit) = match &job.task {
            Task::Tune(_) => (0, 0),
            Task::Answer | Task::Adapted(_) | Task::Illustrated(_) | Task::Transcribe(_) => (
                u32::try_from(job.delivered.len()).unwrap_or(u32::MAX),
                job.sampling.max_tokens.saturating_add(job.echoed() as u32),
            ),
            Task::Embed(Inputs { lengths, delivered }) => (*delivered, lengths.len() as u32),
        };
        let waiting = Waiting {
            embeds: matches!(job.task, Task::Embed(_)),
            vectors: Vec::new(),
            tokens: Vec::new(),
            logprobs: Vec::new(),
            drafted: Drafted::NONE,
            scored: job.sampling.logprobs.is_some(),
            next,
            limit,
            end: None,
        };
        Self {
            waiting: Mutex::new(waiting),
            filled: Notify::new(),
            origin,
            first: next,
        }
    }

    pub fn suspect(&self) -> Option<Suspect> {
        Some(Suspect {
            origin: self.origin.clone()?,
            outputs: self.waiting().next - self.first,
        })
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting
            .lock()
            .expect("no panic while the lock is held")
    }

    /// Adds an event and returns whether it was the last. Tokens or vectors that do not continue the
    /// answer fail the job.
    pub fn push(&self, event: JobEvent) -> bool {
        let mut waiting = self.waiting();
        let end = match event {
            JobEvent::Tokens {
                position,
                tokens,
                logprobs,
            } => {
                let complete = logprobs.len() == if waiting.scored { tokens.len() } else { 0 };
                if !waiting.embeds && waiting.continues(position, tokens.len()) && complete {
                    waiting.next += tokens.len() as u32;
                    waiting.tokens.extend(tokens);
                    waiting.logprobs.extend(logprobs);
                    None
                } else {
                    Some(astray("tokens"))
                }
            }
            JobEvent::Embeddings { first, vectors } => {
                let short = vectors.iter().all(|vector| vector.len() <= DIMENSIONS);
                if waiting.embeds && waiting.continues(first, vectors.len()) && short {
                    waiting.next += vectors.len() as u32;
                    waiting.vectors.extend(vectors);
                    None
                } else {
                    Some(astray("embeddings"))
                }
            }
            JobEvent::Drafted(drafted) => {
                waiting.drafted += *drafted;
                None
            }
            JobEvent::Failed { reason, retryable } => Some(JobEvent::Failed {
                reason: reason.chars().take(REASON).collect(),
                retryable,
            }),
            JobEvent::Refused { reason } => Some(JobEvent::Refused {
                reason: reason.chars().take(REASON).collect(),
            }),
            done @ (JobEvent::Done { .. } | JobEvent::Tuned(_) | JobEvent::Lost(_)) => Some(done),
        };
        let ended = end.is_some();
        if ended {
            waiting.end = end;
        }
        drop(waiting);
        self.filled.notify_one();
        ended
    }

    pub fn pop(&self) -> Option<JobEvent> {
        let mut waiting = self.waiting();
        if !waiting.vectors.is_empty() {
            return Some(waiting.embeddings());
        }
        if let Some(drafted) = std::mem::take(&mut waiting.drafted).any() {
            return Some(JobEvent::Drafted(Tagged(drafted)));
        }
        if waiting.tokens.is_empty() {
            return waiting.end.take();
        }
        let position = waiting.next - waiting.tokens.len() as u32;
        let most = if waiting.scored {
            LOGPROBS_PER_EVENT
        } else {
            TOKENS_PER_EVENT
        };
        let cut = waiting.tokens.len().min(most);
        let rest = waiting.tokens.split_off(cut);
        let tokens = std::mem::replace(&mut waiting.tokens, rest);
        let cut = if waiting.scored { cut } else { 0 };
        let rest = waiting.logprobs.split_off(cut);
        let logprobs = std::mem::replace(&mut waiting.logprobs, rest);
        Some(JobEvent::Tokens {
            position,
            tokens,
            logprobs,
        })
    }
}

impl Waiting {
    /// Whether this many tokens or vectors may come next.
    fn continues(&self, position: u32, count: usize) -> bool {
        let room = self.limit.saturating_sub(self.next) as usize;
        position == self.next && count <= room
    }

    /// Takes as many vectors as fit into an event.
    fn embeddings(&mut self) -> JobEvent {
        let first = self.next - self.vectors.len() as u32;
        let each = 4 * self.vectors[0].len().max(1);
        let cut = (VECTOR_BYTES_PER_EVENT / each).min(self.vectors.len());
        let rest = self.vectors.split_off(cut);
        JobEvent::Embeddings {
            first,
            vectors: std::mem::replace(&mut self.vectors, rest),
        }
    }
}

/// The end of a job whose worker sent something that the job cannot have.
fn astray(what: &str) -> JobEvent {
    JobEvent::Failed {
        reason: format!("the worker sent {what} that do not continue the answer"),
        retryable: true,
    }
}
