//! Buffers the answers of jobs for a while, so that a controller that takes over a turn can replay its answer from the
//! beginning. Also keeps the sealed requests that came with the jobs, for a controller that does not have the request.
//!
//! An answer is kept while its job runs and for [`JOB_TAKEOVER_GRACE_PERIOD`] after its end. If a controller dies, its jobs
//! also run on for that long. If a controller cancels a job, the answer is dropped but the sealed request is kept,
//! because the client may come back. Memory is bounded: the oldest answers are evicted first, and their turns must be
//! computed again. Nothing here must survive a restart.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use izar_common::chat::{JobEvent, TokenId, TokenLogprobs, WorkerJob};
use izar_common::id::{NumericsId, TurnId, WorkerId};
use izar_common::tune::FineTuningWorkerResponse;
use izar_common::wire::work::JobStage;
use tokio::sync::watch;

/// How long a job runs on without its controller, and how long its answer is kept after its end.
pub const JOB_TAKEOVER_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Memory for all answers. At 4 bytes a token, this holds everything that a server computes in
/// several minutes.
const MAX_REPLAY_BUFFER_BYTES: usize = 64 << 20;

/// Memory of an entry without its tokens.
const BUFFERED_ANSWER_OVERHEAD_BYTES: usize = 1000;

/// Memory of a token's log-probability without its alternatives, which take 8 bytes each.
const LOGPROB_OVERHEAD_BYTES: usize = 32;

/// The same limit as that of a worker's inbox for tokens with log-probabilities.
const MAX_TOKENS_PER_REPLAYED_EVENT: usize = 256;

type TurnChoiceKey = (TurnId, u32);

/// The answers and sealed requests of this agent's jobs; a handle, cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct AnswerReplayBuffer(Arc<Mutex<ReplayBufferState>>);

#[derive(Debug, Default)]
struct ReplayBufferState {
    entries: BTreeMap<TurnChoiceKey, Arc<ReplayBufferAnswer>>,
    /// Oldest first. Some entries may already have been replaced.
    eviction_order: VecDeque<(TurnChoiceKey, Arc<ReplayBufferAnswer>)>,
    bytes: usize,
}

/// The answer of one job.
#[derive(Debug)]
pub struct ReplayBufferAnswer {
    pub worker: WorkerId,
    /// The numerics id of the whole answer; [`NumericsId::NOT_REPRODUCIBLE`] if another worker with a
    /// different id computed the beginning.
    pub numerics: Option<NumericsId>,
    has_logprobs: bool,
    /// Whether the answer is known from its beginning.
    is_replayable: bool,
    log: Mutex<BufferedAnswerContent>,
    /// Notified of every change.
    changed: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct BufferedAnswerContent {
    tokens: Vec<TokenId>,
    logprobs: Vec<TokenLogprobs>,
    /// Set while the job has no output, although its worker makes progress.
    stage: Option<JobStage>,
    cache_hit: Option<JobEvent>,
    final_event: Option<JobEvent>,
    ended_at: Option<Instant>,
    sealed_request: Vec<u8>,
    bytes: usize,
    /// The answer was dropped; nothing is added any more.
    is_dropped: bool,
}

impl AnswerReplayBuffer {
    fn lock(&self) -> MutexGuard<'_, ReplayBufferState> {
        self.0.lock().expect("no panic while the lock is held")
    }

    /// Starts to buffer the answer of a job that `worker` computes, and takes the job's sealed request. A later attempt
    /// replaces an earlier one. If the beginning of the answer is incomplete, only the sealed request is kept: a
    /// resumed job brings the tokens so far, but not their log-probabilities. The same is true of embeddings, which are
    /// large and quickly computed again.
    pub fn start_answer(
        &self,
        job: &mut WorkerJob,
        worker: &WorkerId,
        numerics: Option<NumericsId>,
        now: Instant,
    ) -> Arc<ReplayBufferAnswer> {
        let has_logprobs = job.sampling.logprobs.is_some();
        let is_replayable = job.task.is_answer() && (!has_logprobs || job.delivered.is_empty());
        let numerics = if job.delivered.is_empty() || job.numerics == numerics {
            numerics
        } else {
            Some(NumericsId::NOT_REPRODUCIBLE)
        };
        let tokens = if is_replayable {
            job.delivered.clone()
        } else {
            Vec::new()
        };
        let sealed_request = std::mem::take(&mut job.sealed_request);
        let bytes = BUFFERED_ANSWER_OVERHEAD_BYTES + 4 * tokens.len() + sealed_request.len();
        let log = BufferedAnswerContent {
            tokens,
            sealed_request,
            bytes,
            ..BufferedAnswerContent::default()
        };
        let entry = Arc::new(ReplayBufferAnswer {
            worker: worker.clone(),
            numerics,
            has_logprobs,
            is_replayable,
            log: Mutex::new(log),
            changed: watch::Sender::new(()),
        });
        let key = (job.turn, job.choice);
        let mut state = self.lock();
        state.bytes += bytes;
        state.entries.insert(key, entry.clone());
        state.eviction_order.push_back((key, entry.clone()));
        state.evict(now);
        entry
    }

    /// Drops old answers even while no new job arrives, or an older one still runs. Their conversations
    /// may have been erased.
    pub async fn run_expiry(self) {
        loop {
            tokio::time::sleep(JOB_TAKEOVER_GRACE_PERIOD).await;
            let state = &mut *self.lock();
            let now = Instant::now();
            let is_expired = |_: &TurnChoiceKey, entry: &mut Arc<ReplayBufferAnswer>| {
                entry
                    .log()
                    .ended_at
                    .is_some_and(|ended_at| ended_at + JOB_TAKEOVER_GRACE_PERIOD <= now)
            };
            for (_, entry) in state.entries.extract_if(.., is_expired) {
                state.bytes -= entry.drop_log();
            }
            state
                .eviction_order
                .retain(|(_, entry)| entry.log().bytes > 0);
        }
    }

    /// Finds a job's answer. Returns `None` if the job failed, because then the turn needs a new
    /// job.
    pub fn find(&self, turn: TurnId, choice: u32) -> Option<Arc<ReplayBufferAnswer>> {
        let entry = self.lock().entries.get(&(turn, choice)).cloned()?;
        let has_failed = matches!(
            entry.log().final_event,
            Some(JobEvent::Failed { .. } | JobEvent::Lost(_))
        );
        (entry.is_replayable && !has_failed).then_some(entry)
    }

    /// Returns the sealed request of a turn, even if its answers are not buffered.
    pub fn sealed_request(&self, turn: TurnId) -> Option<Vec<u8>> {
        let state = self.lock();
        let sealed_request = |entry: &Arc<ReplayBufferAnswer>| {
            Some(entry.log().sealed_request.clone())
                .filter(|sealed_request| !sealed_request.is_empty())
        };
        state
            .entries
            .range((turn, 0)..=(turn, u32::MAX))
            .find_map(|(_, entry)| sealed_request(entry))
    }

    /// Adds an event to an answer, unless the answer was dropped.
    pub fn push(&self, entry: &ReplayBufferAnswer, event: &JobEvent, now: Instant) {
        // `bytes` must match what `evict` subtracts later, so both happen under this lock.
        let mut state = self.lock();
        state.bytes += entry.append(event, now);
        if state.bytes > MAX_REPLAY_BUFFER_BYTES {
            state.evict(now);
        }
    }

    /// Drops an answer that is no longer wanted; a controller that is reading it sees a failed job. The sealed request
    /// stays for [`JOB_TAKEOVER_GRACE_PERIOD`], because a client with a broken connection looks like one that left for
    /// good.
    pub fn discard_answer(&self, entry: &ReplayBufferAnswer, now: Instant) {
        let mut state = self.lock();
        state.bytes -= entry.cancel(now);
    }
}

impl ReplayBufferState {
    /// Drops answers that ended longer than [`JOB_TAKEOVER_GRACE_PERIOD`] ago, and the oldest while memory is over its
    /// limit.
    fn evict(&mut self, now: Instant) {
        while let Some((key, entry)) = self.eviction_order.front() {
            let is_current = self
                .entries
                .get(key)
                .is_some_and(|latest| Arc::ptr_eq(latest, entry));
            let is_expired = entry
                .log()
                .ended_at
                .is_some_and(|ended_at| ended_at + JOB_TAKEOVER_GRACE_PERIOD <= now);
            if is_current && !is_expired && self.bytes <= MAX_REPLAY_BUFFER_BYTES {
                return;
            }
            let (key, entry) = self
                .eviction_order
                .pop_front()
                .expect("the loop has just seen it");
            self.bytes -= entry.drop_log();
            if is_current {
                self.entries.remove(&key);
            }
        }
    }
}

impl ReplayBufferAnswer {
    fn log(&self) -> MutexGuard<'_, BufferedAnswerContent> {
        self.log.lock().expect("no panic while the lock is held")
    }

    pub fn stage(&self) -> Option<JobStage> {
        self.log().stage
    }

    /// The job's [`JobEvent::CacheHit`], if it has had one.
    pub fn cache_hit(&self) -> Option<JobEvent> {
        self.log().cache_hit.clone()
    }

    /// Returns by how many bytes the entry grew.
    fn append(&self, event: &JobEvent, now: Instant) -> usize {
        let mut log = self.log();
        if log.is_dropped {
            return 0;
        }
        let before = log.bytes;
        log.stage = None;
        match event {
            JobEvent::Progress(stage) => log.stage = Some(*stage),
            JobEvent::CacheHit(_) => log.cache_hit = Some(event.clone()),
            JobEvent::Embeddings { .. } | JobEvent::Drafted(_) => {}
            JobEvent::Tokens { .. } if !self.is_replayable => {}
            JobEvent::Tokens {
                tokens, logprobs, ..
            } => {
                log.tokens.extend_from_slice(tokens);
                log.logprobs.extend_from_slice(logprobs);
                let logprob_bytes: usize = logprobs
                    .iter()
                    .map(|l| LOGPROB_OVERHEAD_BYTES + 8 * l.top.len())
                    .sum();
                log.bytes += 4 * tokens.len() + logprob_bytes;
            }
            // A part of a checkpoint is too large to keep.
            JobEvent::Tuned(_) => {
                log.final_event = Some(JobEvent::Tuned(FineTuningWorkerResponse::Missing));
                log.ended_at = Some(now);
            }
            end => {
                log.final_event = Some(end.clone());
                log.ended_at = Some(now);
            }
        }
        let added = log.bytes - before;
        drop(log);
        self.changed.send_replace(());
        added
    }

    /// Drops the answer and the sealed request; readers see a failed job. Returns how many bytes that freed.
    fn drop_log(&self) -> usize {
        let mut log = self.log();
        let end = JobEvent::Failed {
            reason: "the answer is no longer kept".to_owned(),
            retryable: true,
        };
        let dropped = std::mem::replace(
            &mut *log,
            BufferedAnswerContent {
                final_event: Some(end),
                is_dropped: true,
                ..BufferedAnswerContent::default()
            },
        );
        drop(log);
        self.changed.send_replace(());
        dropped.bytes
    }

    /// Drops the answer but keeps the sealed request. Returns how many bytes that freed.
    fn cancel(&self, now: Instant) -> usize {
        let mut log = self.log();
        if log.is_dropped {
            return 0;
        }
        let end = JobEvent::Failed {
            reason: "the job was cancelled".to_owned(),
            retryable: true,
        };
        let before = log.bytes;
        let sealed_request = std::mem::take(&mut log.sealed_request);
        let bytes = BUFFERED_ANSWER_OVERHEAD_BYTES + sealed_request.len();
        *log = BufferedAnswerContent {
            final_event: Some(end),
            ended_at: Some(now),
            sealed_request,
            bytes,
            is_dropped: true,
            ..BufferedAnswerContent::default()
        };
        drop(log);
        self.changed.send_replace(());
        before - bytes
    }

    /// Changes whenever the answer changes.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns the next event after the first `position` tokens, if there is one.
    pub fn event_after(&self, position: usize) -> Option<JobEvent> {
        let log = self.log();
        let end = log
            .tokens
            .len()
            .min(position + MAX_TOKENS_PER_REPLAYED_EVENT);
        if position >= end {
            return log.final_event.clone();
        }
        let logprobs = if self.has_logprobs {
            log.logprobs[position..end].to_vec()
        } else {
            Vec::new()
        };
        Some(JobEvent::Tokens {
            position: position as u32,
            tokens: log.tokens[position..end].to_vec(),
            logprobs,
        })
    }
}

#[cfg(test)]
mod interleavings;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::job;

    fn tokens(position: u32, tokens: &[TokenId]) -> JobEvent {
        JobEvent::Tokens {
            position,
            tokens: tokens.to_vec(),
            logprobs: Vec::new(),
        }
    }

    fn begin(
        replay_buffer: &AnswerReplayBuffer,
        turn: u128,
        delivered: &[TokenId],
        now: Instant,
    ) -> Arc<ReplayBufferAnswer> {
        let mut job = WorkerJob {
            turn: TurnId(turn),
            sealed_request: b"sealed".to_vec(),
            ..job(&[1], delivered, 100)
        };
        let entry =
            replay_buffer.start_answer(&mut job, &"m.0".parse().unwrap(), Some(NumericsId(1)), now);
        assert!(
            job.sealed_request.is_empty(),
            "workers do not get the capsule"
        );
        entry
    }

    #[test]
    fn a_resumed_answer_is_read_from_its_beginning() {
        let replay_buffer = AnswerReplayBuffer::default();
        let now = Instant::now();
        let entry = begin(&replay_buffer, 1, &[5, 6], now);
        replay_buffer.push(&entry, &tokens(2, &[7]), now);
        let found = replay_buffer.find(TurnId(1), 0).unwrap();
        assert_eq!(found.event_after(0), Some(tokens(0, &[5, 6, 7])));
        assert_eq!(
            (found.event_after(2), found.event_after(3)),
            (Some(tokens(2, &[7])), None)
        );
        let many: Vec<TokenId> = (0..MAX_TOKENS_PER_REPLAYED_EVENT as u32 + 9).collect();
        replay_buffer.push(&entry, &tokens(3, &many), now);
        let Some(JobEvent::Tokens { tokens, .. }) = found.event_after(3) else {
            panic!("there is more")
        };
        assert_eq!(tokens.len(), MAX_TOKENS_PER_REPLAYED_EVENT);
        assert!(
            replay_buffer.find(TurnId(1), 1).is_none()
                && replay_buffer.find(TurnId(2), 0).is_none()
        );
    }

    #[test]
    fn answers_are_dropped_after_the_grace_time_or_a_cancellation() {
        let replay_buffer = AnswerReplayBuffer::default();
        let now = Instant::now();
        let first = begin(&replay_buffer, 1, &[], now);
        let second = begin(&replay_buffer, 2, &[], now);
        replay_buffer.push(
            &first,
            &JobEvent::Failed {
                reason: "x".into(),
                retryable: true,
            },
            now,
        );
        assert!(
            replay_buffer.find(TurnId(1), 0).is_none(),
            "a failed turn needs a new job"
        );
        replay_buffer.push(&second, &tokens(0, &[1, 2]), now);
        replay_buffer.discard_answer(&second, now);
        assert!(
            replay_buffer.find(TurnId(2), 0).is_none()
                && matches!(second.event_after(0), Some(JobEvent::Failed { .. }))
        );
        assert_eq!(
            replay_buffer.sealed_request(TurnId(2)).unwrap(),
            b"sealed",
            "the client may come back"
        );
        let third = begin(&replay_buffer, 3, &[], now);
        replay_buffer.push(&third, &tokens(0, &[1]), now);
        let done = JobEvent::Done {
            finish: izar_common::chat::FinishReason::Stop,
            usage: Default::default(),
        };
        replay_buffer.push(&third, &done, now);
        begin(&replay_buffer, 4, &[], now + JOB_TAKEOVER_GRACE_PERIOD / 2);
        assert_eq!(
            replay_buffer.find(TurnId(3), 0).unwrap().event_after(1),
            Some(done)
        );
        begin(&replay_buffer, 5, &[], now + JOB_TAKEOVER_GRACE_PERIOD);
        assert!(
            replay_buffer.find(TurnId(3), 0).is_none()
                && replay_buffer.find(TurnId(4), 0).is_some()
        );
        assert_eq!(replay_buffer.lock().eviction_order.len(), 2);
        assert_eq!(
            (
                replay_buffer.sealed_request(TurnId(2)),
                replay_buffer.sealed_request(TurnId(9))
            ),
            (None, None)
        );
    }

    #[test]
    fn an_answer_begun_with_other_numerics_says_so() {
        let replay_buffer = AnswerReplayBuffer::default();
        let now = Instant::now();
        let begin = |turn, delivered: &[TokenId], by, here| {
            let mut job = WorkerJob {
                turn: TurnId(turn),
                numerics: by,
                ..job(&[1], delivered, 100)
            };
            replay_buffer
                .start_answer(&mut job, &"m.0".parse().unwrap(), here, now)
                .numerics
        };
        let one = Some(NumericsId(1));
        let two = Some(NumericsId(2));
        assert_eq!(
            (begin(1, &[], one, two), begin(2, &[5], one, one)),
            (two, one)
        );
        assert_eq!(begin(3, &[5], one, two), Some(NumericsId::NOT_REPRODUCIBLE));
    }

    #[test]
    fn without_its_beginning_only_an_answers_capsule_is_kept() {
        let replay_buffer = AnswerReplayBuffer::default();
        let now = Instant::now();
        let mut job = WorkerJob {
            turn: TurnId(1),
            sealed_request: b"sealed".to_vec(),
            ..job(&[1], &[5], 100)
        };
        job.sampling.logprobs = Some(0);
        let entry = replay_buffer.start_answer(&mut job, &"m.0".parse().unwrap(), None, now);
        replay_buffer.push(&entry, &tokens(1, &[6]), now);
        assert!(
            replay_buffer.find(TurnId(1), 0).is_none()
                && replay_buffer.sealed_request(TurnId(1)).is_some()
        );
        assert_eq!(
            replay_buffer.lock().bytes,
            BUFFERED_ANSWER_OVERHEAD_BYTES + 6
        );
    }

    #[test]
    fn memory_is_bounded_and_the_oldest_answer_is_dropped_first() {
        let replay_buffer = AnswerReplayBuffer::default();
        let now = Instant::now();
        let entries: Vec<_> = (0..10)
            .map(|turn| begin(&replay_buffer, turn, &[], now))
            .collect();
        let many = vec![7; MAX_REPLAY_BUFFER_BYTES / 4 / 8];
        entries
            .iter()
            .for_each(|entry| replay_buffer.push(entry, &tokens(0, &many), now));
        assert!(replay_buffer.lock().bytes <= MAX_REPLAY_BUFFER_BYTES);
        assert!(
            replay_buffer.find(TurnId(0), 0).is_none()
                && replay_buffer.find(TurnId(9), 0).is_some()
        );
        assert!(
            matches!(entries[0].event_after(0), Some(JobEvent::Failed { .. })),
            "its reader sees a failure"
        );
        (0..100).for_each(|_| replay_buffer.push(&entries[0], &tokens(0, &many), now));
        let counted: usize = replay_buffer
            .lock()
            .eviction_order
            .iter()
            .map(|(_, entry)| entry.log().bytes)
            .sum();
        assert_eq!(
            replay_buffer.lock().bytes,
            counted,
            "a dropped answer no longer counts"
        );
    }
}
