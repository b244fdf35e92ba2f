//! The kept answer of one job. The job's task writes it, and each controller that wants the answer holds a reader.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use izar_common::chat::{JobEvent, TokenId, TokenLogprobs, WorkerJob};
use izar_common::id::{NumericsId, WorkerId};
use izar_common::quic::ReaderDeparture;
use izar_common::wire::Extensible;
use izar_common::wire::agent::JOB_TAKEOVER_GRACE_PERIOD;
use izar_common::wire::faults::{JOB_UNREAD_REASON, WorkerLostNotice};
use izar_common::wire::work::JobStage;
use tokio::sync::Notify;

use super::TurnUse;

/// Memory of an answer without its tokens.
const BUFFERED_ANSWER_OVERHEAD_BYTES: usize = 1000;

/// Memory of a token's log-probability without its alternatives, which take 8 bytes each.
const LOGPROB_OVERHEAD_BYTES: usize = 32;

/// The same limit as that of a worker's inbox for tokens with log-probabilities.
const MAX_TOKENS_PER_REPLAYED_EVENT: usize = 256;

/// The worker that computes an answer.
#[derive(Debug, Clone)]
pub struct AnswerWorker {
    pub id: WorkerId,
    /// The numerics id of the whole answer; [`NumericsId::NOT_REPRODUCIBLE`] if another worker with a
    /// different id computed the beginning.
    pub numerics: Option<NumericsId>,
    pub is_external: bool,
}

/// Adds a job's events to its answer. Dropping it before the last event marks the job as stopped.
pub struct AnswerWriter {
    answer: Arc<BufferedAnswer>,
    turn: TurnUse,
}

/// Reads an answer, and keeps its job running. Dropping it is like [`ReaderDeparture::Released`].
pub struct AnswerReader {
    answer: Arc<BufferedAnswer>,
    turn: TurnUse,
    departure: ReaderDeparture,
    /// How many tokens and changes it has seen.
    position: usize,
    version: u64,
    has_cache_hit: bool,
}

pub(super) struct BufferedAnswer {
    worker: AnswerWorker,
    /// Whether the answer is known from its beginning. If not, no token is kept.
    is_whole: bool,
    /// Whether a new job can continue after its tokens. An external engine cannot start a grammar in its middle.
    can_continue: bool,
    state: Mutex<AnswerState>,
    /// Notifies the readers that wait for an event.
    appended: Notify,
    /// Notifies the writer when [`AnswerWriter::stops_at`] may have changed.
    readers_changed: Notify,
}

#[derive(Default)]
struct AnswerState {
    tokens: Vec<TokenId>,
    /// Empty, or one for each token.
    logprobs: Vec<TokenLogprobs>,
    /// Set while the job has no output, although its worker makes progress.
    stage: Option<JobStage>,
    cache_hit: Option<JobEvent>,
    final_event: Option<JobEvent>,
    /// Counts the events.
    version: u64,
    readers: u32,
    /// When and how the last reader has left. `None` while there is one.
    unread: Option<(Instant, ReaderDeparture)>,
    is_superseded: bool,
}

impl AnswerWriter {
    pub(super) fn new(answer: Arc<BufferedAnswer>, turn: TurnUse) -> Self {
        Self { answer, turn }
    }

    pub fn push(&self, event: &JobEvent) {
        let mut state = self.answer.lock();
        state.version += 1;
        state.stage = None;
        match event {
            _ if !self.answer.is_whole => {}
            JobEvent::Progress(stage) => state.stage = Some(*stage),
            JobEvent::CacheHit(_) => state.cache_hit = Some(event.clone()),
            JobEvent::Embeddings { .. } | JobEvent::Drafted(_) => {}
            JobEvent::Tokens {
                tokens, logprobs, ..
            } => {
                state.tokens.extend_from_slice(tokens);
                state.logprobs.extend_from_slice(logprobs);
            }
            end => state.final_event = Some(end.clone()),
        }
        drop(state);
        self.answer.appended.notify_waiters();
    }

    /// Since when nobody has read the answer.
    pub fn unread_since(&self) -> Option<Instant> {
        self.answer.lock().unread.map(|(since, _)| since)
    }

    /// When the job must stop, unless a reader comes first. `None` while it has a reader.
    pub fn stops_at(&self) -> Option<Instant> {
        let state = self.answer.lock();
        let (since, departure) = state.unread?;
        let may_be_taken_over =
            departure == ReaderDeparture::Detached && self.answer.is_whole && !state.is_superseded;
        Some(if may_be_taken_over {
            since + JOB_TAKEOVER_GRACE_PERIOD
        } else {
            since
        })
    }

    /// Waits until the job must stop.
    pub async fn until_unwanted(&self) {
        loop {
            let changed = self.answer.readers_changed.notified();
            match self.stops_at() {
                None => changed.await,
                Some(at) if at <= self.turn.buffer.now() => return,
                Some(at) => drop(tokio::time::timeout_at(at.into(), changed).await),
            }
        }
    }
}

impl Drop for AnswerWriter {
    fn drop(&mut self) {
        if self.answer.lock().final_event.is_none() {
            self.push(&JobEvent::Lost(Box::new(Extensible(WorkerLostNotice {
                reason: JOB_UNREAD_REASON.to_owned(),
                crash: None,
            }))));
        }
    }
}

impl AnswerReader {
    pub(super) fn new(answer: Arc<BufferedAnswer>, turn: TurnUse) -> Self {
        let mut state = answer.lock();
        state.readers += 1;
        state.unread = None;
        drop(state);
        Self {
            answer,
            turn,
            departure: ReaderDeparture::Released,
            position: 0,
            version: 0,
            has_cache_hit: false,
        }
    }

    pub fn worker(&self) -> &AnswerWorker {
        &self.answer.worker
    }

    /// Returns the next event if the job has had it. The last event is returned again and again.
    pub fn try_next_event(&mut self) -> Option<JobEvent> {
        let state = self.answer.lock();
        if state.cache_hit.is_some() && !std::mem::replace(&mut self.has_cache_hit, true) {
            return state.cache_hit.clone();
        }
        let start = self.position;
        self.position = (start + MAX_TOKENS_PER_REPLAYED_EVENT).min(state.tokens.len());
        if start < self.position {
            let logprobs = state.logprobs.get(start..self.position);
            return Some(JobEvent::Tokens {
                position: start as u32,
                tokens: state.tokens[start..self.position].to_vec(),
                logprobs: logprobs.unwrap_or_default().to_vec(),
            });
        }
        let is_new = std::mem::replace(&mut self.version, state.version) != state.version;
        let progress = state.stage.filter(|_| is_new).map(JobEvent::Progress);
        state.final_event.clone().or(progress)
    }

    /// Waits for the next event. Cancellation-safe.
    pub async fn next_event(&mut self) -> JobEvent {
        let answer = self.answer.clone();
        loop {
            let appended = answer.appended.notified();
            if let Some(event) = self.try_next_event() {
                return event;
            }
            appended.await;
        }
    }

    pub fn leave(mut self, departure: ReaderDeparture) {
        self.departure = departure;
    }
}

impl Drop for AnswerReader {
    fn drop(&mut self) {
        let mut state = self.answer.lock();
        state.readers -= 1;
        if state.readers == 0 {
            state.unread = Some((self.turn.buffer.now(), self.departure));
            self.answer.readers_changed.notify_one();
        }
    }
}

impl BufferedAnswer {
    /// A job that continues an answer brings the tokens so far, but not their log-probabilities; only an `older` attempt
    /// on this agent has those. Embeddings are not kept, because they are large and quickly computed again.
    pub fn new(job: &WorkerJob, mut worker: AnswerWorker, older: Option<&Self>) -> Self {
        if !job.delivered.is_empty() && job.numerics != worker.numerics {
            worker.numerics = Some(NumericsId::NOT_REPRODUCIBLE);
        }
        let logprobs = if job.sampling.logprobs.is_none() || job.delivered.is_empty() {
            Some(Vec::new())
        } else {
            older.and_then(|older| older.logprobs_of(&job.delivered))
        };
        let mut state = AnswerState::default();
        let is_whole = job.task.is_answer() && logprobs.is_some();
        if is_whole {
            state.tokens.clone_from(&job.delivered);
            state.logprobs = logprobs.unwrap_or_default();
        }
        Self {
            can_continue: !(worker.is_external && job.sampling.grammar.is_some()),
            worker,
            is_whole,
            state: Mutex::new(state),
            appended: Notify::new(),
            readers_changed: Notify::new(),
        }
    }

    /// Whether a new reader gets something that it can use.
    pub fn is_replayable(&self) -> bool {
        let state = self.lock();
        match state.final_event {
            Some(JobEvent::Failed { .. }) => false,
            Some(JobEvent::Lost(_)) => self.can_continue && !state.tokens.is_empty(),
            _ => self.is_whole,
        }
    }

    /// Whether no controller is likely to miss it.
    pub fn is_delivered(&self) -> bool {
        let is_received = {
            let state = self.lock();
            matches!(state.final_event, Some(JobEvent::Done { .. }))
                && matches!(state.unread, Some((_, ReaderDeparture::Released)))
        };
        is_received || !self.is_replayable()
    }

    pub fn supersede(&self) {
        self.lock().is_superseded = true;
        self.readers_changed.notify_one();
    }

    pub fn bytes(&self) -> usize {
        let state = self.lock();
        let logprob_bytes: usize = (state.logprobs.iter())
            .map(|logprobs| LOGPROB_OVERHEAD_BYTES + 8 * logprobs.top.len())
            .sum();
        BUFFERED_ANSWER_OVERHEAD_BYTES + 4 * state.tokens.len() + logprob_bytes
    }

    /// The log-probabilities of `tokens`, if the answer begins with them.
    fn logprobs_of(&self, tokens: &[TokenId]) -> Option<Vec<TokenLogprobs>> {
        let state = self.lock();
        let logprobs = state.logprobs.get(..tokens.len())?;
        state.tokens.starts_with(tokens).then(|| logprobs.to_vec())
    }

    fn lock(&self) -> MutexGuard<'_, AnswerState> {
        self.state.lock().expect("no panic while the lock is held")
    }
}
