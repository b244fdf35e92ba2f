//! The events of one job that its reader has not taken yet, and how far the job has come.
//!
//! It merges consecutive tokens and vectors, so it never holds more than one answer.

use std::sync::{Mutex, MutexGuard};

use izar_common::chat::{
    EmbeddingInputs, JobEvent, JobTask, MAX_EMBEDDING_DIMENSIONS, PriorityClass, TokenId,
    TokenLogprobs, WorkerJob,
};
use izar_common::draft::DraftTokenCounts;
use izar_common::probe;
use izar_common::wire::Extensible;
use izar_common::wire::faults::{CrashSuspectRequest, CrashSuspicionLevel, JobRequestIdentity};
use izar_common::wire::work::{JobProgress, JobStage, WorkerWork};
use izar_common::wire::worker::MAX_FAILURE_REASON_CHARS;
use tokio::sync::{Notify, OwnedSemaphorePermit};

/// These limits keep an event below 64 KiB. A token takes 5 bytes, or 200 with log-probabilities and all alternatives.
pub const MAX_TOKENS_PER_EVENT: usize = 4096;
pub const MAX_LOGPROBS_PER_EVENT: usize = 256;

/// Keeps an event of embeddings below 64 KiB, too. The longest vector has 32 KiB.
pub const MAX_VECTOR_BYTES_PER_EVENT: usize = 48 << 10;

#[derive(Debug)]
pub struct JobEventInbox {
    pending: Mutex<PendingJobOutput>,
    pub filled: Notify,
    /// Set if the job is watched.
    pub origin: Option<JobRequestIdentity>,
    /// The position at which the job came to this worker.
    start_position: u32,
    is_probe: bool,
    /// Somebody times the job, so its reader gets every token at once.
    pub is_timed: bool,
    has_grammar: bool,
}

/// Tokens or vectors that the reader has not taken yet, followed by the end if it has arrived.
#[derive(Debug)]
struct PendingJobOutput {
    /// Whether the job is for embeddings. If so, positions count inputs, otherwise tokens.
    is_embedding: bool,
    vectors: Vec<Vec<f32>>,
    tokens: Vec<TokenId>,
    /// One for each token if the job asks for log-probabilities, else empty.
    logprobs: Vec<TokenLogprobs>,
    drafted: DraftTokenCounts,
    cache_hit: Option<JobEvent>,
    /// Whether the job asks for log-probabilities.
    has_logprobs: bool,
    /// The position of the next token or vector from the worker, and the limit that no position may
    /// reach.
    next_position: u32,
    position_limit: u32,
    final_event: Option<JobEvent>,
    /// The stage that the worker has reported, until the reader takes it or there is output.
    new_stage: Option<JobStage>,
    is_waiting: bool,
    unread_tokens: u32,
    /// Keeps other suspects away until the job has enough outputs.
    isolation_permit: Option<OwnedSemaphorePermit>,
}

impl JobEventInbox {
    pub fn new(
        job: &WorkerJob,
        origin: Option<JobRequestIdentity>,
        isolation_permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let (next_position, position_limit) = match &job.task {
            JobTask::Tune(_) => (0, 0),
            JobTask::Answer
            | JobTask::Adapted(_)
            | JobTask::Illustrated(_)
            | JobTask::Transcribe(_) => (
                u32::try_from(job.delivered.len()).unwrap_or(u32::MAX),
                job.sampling
                    .max_tokens
                    .saturating_add(job.echoed_len() as u32),
            ),
            JobTask::Embed(EmbeddingInputs { lengths, delivered }) => {
                (*delivered, lengths.len() as u32)
            }
        };
        let pending = PendingJobOutput {
            is_embedding: matches!(job.task, JobTask::Embed(_)),
            vectors: Vec::new(),
            tokens: Vec::new(),
            logprobs: Vec::new(),
            drafted: DraftTokenCounts::NONE,
            cache_hit: None,
            has_logprobs: job.sampling.logprobs.is_some(),
            next_position,
            position_limit,
            final_event: None,
            new_stage: None,
            is_waiting: false,
            unread_tokens: (job.prompt.len() + job.delivered.len()) as u32,
            isolation_permit,
        };
        Self {
            pending: Mutex::new(pending),
            filled: Notify::new(),
            origin,
            start_position: next_position,
            is_probe: probe::is_probe(job),
            is_timed: probe::is_probe(job) || job.class == PriorityClass::Urgent,
            has_grammar: job.sampling.grammar.is_some(),
        }
    }

    pub fn to_suspect(&self) -> Option<CrashSuspectRequest> {
        let mut origin = self.origin.clone()?;
        let outputs = self.lock().next_position - self.start_position;
        // It has passed its last chance, so this crash does not prove its guilt.
        if outputs >= origin.suspicion.isolated_outputs() {
            origin.suspicion = origin.suspicion.min(CrashSuspicionLevel::Likely);
        }
        Some(CrashSuspectRequest { origin, outputs })
    }

    pub fn end_isolation(&self) {
        self.lock().isolation_permit = None;
    }

    /// Adds what is left of this job to a worker's work.
    pub fn add_remaining_work(&self, work: &mut WorkerWork) {
        let pending = self.lock();
        work.requests += u32::from(!self.is_probe);
        work.structured_requests += u32::from(self.has_grammar);
        work.unread_tokens += u64::from(pending.unread_tokens);
        if !pending.is_waiting {
            work.reading_tokens += u64::from(pending.unread_tokens);
        }
    }

    /// Records why the job has no output, and adds the tokens that were read to `totals`.
    pub fn push_progress(&self, progress: JobProgress, totals: &mut WorkerWork) {
        let mut pending = self.lock();
        pending.new_stage = Some(progress.stage);
        pending.is_waiting = progress.stage == JobStage::Waiting;
        let unread_before = std::mem::replace(&mut pending.unread_tokens, progress.unread_tokens);
        totals.read_tokens += u64::from(unread_before.saturating_sub(progress.unread_tokens));
        drop(pending);
        self.filled.notify_one();
    }

    /// Like [`JobEventInbox::push`], but adds the tokens that were read and written to `totals`, and leaves it to the
    /// caller to wake the reader.
    pub fn push_counted(&self, event: JobEvent, totals: &mut WorkerWork) -> bool {
        let outputs = match &event {
            JobEvent::Tokens { tokens, .. } => tokens.len() as u32,
            JobEvent::Embeddings { vectors, .. } => vectors.len() as u32,
            _ => return self.lock().add(event),
        };
        let mut pending = self.lock();
        let has_ended = pending.add(event);
        totals.written_tokens += u64::from(outputs);
        totals.read_tokens += u64::from(std::mem::take(&mut pending.unread_tokens));
        pending.new_stage = None;
        pending.is_waiting = false;
        let suspicion = self.origin.as_ref().map(|origin| origin.suspicion);
        if pending.next_position - self.start_position
            >= suspicion.unwrap_or_default().isolated_outputs()
        {
            pending.isolation_permit = None;
        }
        has_ended
    }

    fn lock(&self) -> MutexGuard<'_, PendingJobOutput> {
        self.pending
            .lock()
            .expect("no panic while the lock is held")
    }

    /// Adds an event, and wakes the reader.
    pub fn push(&self, event: JobEvent) {
        self.lock().add(event);
        self.filled.notify_one();
    }

    pub fn wake_if_it_has_tokens(&self) {
        if !self.lock().tokens.is_empty() {
            self.filled.notify_one();
        }
    }

    pub fn pop(&self) -> Option<JobEvent> {
        let mut pending = self.lock();
        if let Some(hit) = pending.cache_hit.take() {
            return Some(hit);
        }
        if !pending.vectors.is_empty() {
            return Some(pending.take_embeddings());
        }
        if let Some(drafted) = std::mem::take(&mut pending.drafted).non_zero() {
            return Some(JobEvent::Drafted(Extensible(drafted)));
        }
        if pending.tokens.is_empty() {
            let progress = pending.new_stage.take().map(JobEvent::Progress);
            return pending.final_event.take().or(progress);
        }
        let position = pending.next_position - pending.tokens.len() as u32;
        let max_tokens = if pending.has_logprobs {
            MAX_LOGPROBS_PER_EVENT
        } else {
            MAX_TOKENS_PER_EVENT
        };
        let count = pending.tokens.len().min(max_tokens);
        let rest = pending.tokens.split_off(count);
        let tokens = std::mem::replace(&mut pending.tokens, rest);
        let count = if pending.has_logprobs { count } else { 0 };
        let rest = pending.logprobs.split_off(count);
        let logprobs = std::mem::replace(&mut pending.logprobs, rest);
        Some(JobEvent::Tokens {
            position,
            tokens,
            logprobs,
        })
    }
}

impl PendingJobOutput {
    /// Adds an event and returns whether it was the last. Tokens or vectors that do not continue the
    /// answer fail the job.
    fn add(&mut self, event: JobEvent) -> bool {
        let final_event = match event {
            JobEvent::Tokens {
                position,
                tokens,
                logprobs,
            } => {
                let logprobs_match =
                    logprobs.len() == if self.has_logprobs { tokens.len() } else { 0 };
                if !self.is_embedding && self.accepts(position, tokens.len()) && logprobs_match {
                    self.next_position += tokens.len() as u32;
                    self.tokens.extend(tokens);
                    self.logprobs.extend(logprobs);
                    None
                } else {
                    Some(invalid_output_failure("tokens"))
                }
            }
            JobEvent::Embeddings { first, vectors } => {
                let dimensions_fit = vectors
                    .iter()
                    .all(|vector| vector.len() <= MAX_EMBEDDING_DIMENSIONS);
                if self.is_embedding && self.accepts(first, vectors.len()) && dimensions_fit {
                    self.next_position += vectors.len() as u32;
                    self.vectors.extend(vectors);
                    None
                } else {
                    Some(invalid_output_failure("embeddings"))
                }
            }
            JobEvent::Drafted(drafted) => {
                self.drafted += *drafted;
                None
            }
            hit @ JobEvent::CacheHit(_) => {
                self.cache_hit = Some(hit);
                None
            }
            // Workers report progress in frames of their own.
            JobEvent::Progress(_) => None,
            JobEvent::Failed { reason, retryable } => Some(JobEvent::Failed {
                reason: reason.chars().take(MAX_FAILURE_REASON_CHARS).collect(),
                retryable,
            }),
            JobEvent::Refused { reason } => Some(JobEvent::Refused {
                reason: reason.chars().take(MAX_FAILURE_REASON_CHARS).collect(),
            }),
            done @ (JobEvent::Done { .. } | JobEvent::Tuned(_) | JobEvent::Lost(_)) => Some(done),
        };
        let has_ended = final_event.is_some();
        if has_ended {
            self.final_event = final_event;
        }
        has_ended
    }

    /// Whether this many tokens or vectors may come next.
    fn accepts(&self, position: u32, count: usize) -> bool {
        let capacity = self.position_limit.saturating_sub(self.next_position) as usize;
        position == self.next_position && count <= capacity
    }

    /// Takes as many vectors as fit into an event.
    fn take_embeddings(&mut self) -> JobEvent {
        let first = self.next_position - self.vectors.len() as u32;
        let vector_bytes = 4 * self.vectors[0].len().max(1);
        let count = (MAX_VECTOR_BYTES_PER_EVENT / vector_bytes).min(self.vectors.len());
        let rest = self.vectors.split_off(count);
        JobEvent::Embeddings {
            first,
            vectors: std::mem::replace(&mut self.vectors, rest),
        }
    }
}

/// The final event of a job whose worker sent output that does not continue the answer.
fn invalid_output_failure(output_kind: &str) -> JobEvent {
    JobEvent::Failed {
        reason: format!("the worker sent {output_kind} that do not continue the answer"),
        retryable: true,
    }
}
