//! Keeps the answers of jobs, so that any controller can read one from its beginning, and decides how long a job runs.
//! Also keeps the sealed requests that came with the jobs, for a controller that does not have the request.
//!
//! A job runs while any controller reads it. If its last reader detaches, because it stops or has died, the job runs on
//! for [`JOB_TAKEOVER_GRACE_PERIOD`]. If its last reader cancels it, the job stops at once, but its tokens stay: a
//! client with a broken connection looks like one that has left for good. A turn's answers are kept together, until
//! none has been computed or read for [`JOB_TAKEOVER_GRACE_PERIOD`].
//!
//! The tokens of a turn in use are never evicted. They need no limit here, because each takes far more of its worker's
//! KV cache. Nothing here must survive a restart.

mod answer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use izar_common::chat::WorkerJob;
use izar_common::id::TurnId;
use izar_common::wire::agent::JOB_TAKEOVER_GRACE_PERIOD;

use answer::BufferedAnswer;
pub use answer::{AnswerReader, AnswerWorker, AnswerWriter};

/// Memory for sealed requests, and for the answers of turns that are not in use. At 4 bytes a token, this holds
/// everything that a server computes in several minutes.
const MAX_REPLAY_BUFFER_BYTES: usize = 64 << 20;

/// How often old turns are dropped. Their conversations may have been erased.
pub const REPLAY_EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The answers and sealed requests of this agent's jobs; a handle, cheap to clone.
#[derive(Clone)]
pub struct AnswerReplayBuffer {
    state: Arc<Mutex<ReplayBufferState>>,
    /// The simulation has a time of its own.
    clock: Arc<dyn Fn() -> Instant + Send + Sync>,
}

/// Its lock is taken before that of any answer, and not for a token.
#[derive(Default)]
struct ReplayBufferState {
    turns: BTreeMap<TurnId, BufferedTurn>,
    eviction_order: BTreeSet<(EvictionRank, Instant, TurnId)>,
    bytes: usize,
}

struct BufferedTurn {
    /// The newest attempt at each choice.
    answers: BTreeMap<u32, Arc<BufferedAnswer>>,
    sealed_request: Vec<u8>,
    /// Its writers and readers. While it has any, it is in use.
    users: u32,
    last_used: Instant,
    /// What it adds to `eviction_order` and `bytes`.
    rank: Option<EvictionRank>,
    bytes: usize,
}

/// What a turn can give up, the least valuable first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EvictionRank {
    /// Everything, because a controller has received all its answers.
    Delivered,
    /// Its sealed request. A client can send that again.
    UnusedRequest,
    UsedRequest,
    /// The answers that a client may come back for.
    Undelivered,
}

/// Keeps a turn in use until it is dropped.
struct TurnUse {
    buffer: AnswerReplayBuffer,
    turn: TurnId,
}

impl AnswerReplayBuffer {
    pub fn new(clock: impl Fn() -> Instant + Send + Sync + 'static) -> Self {
        Self {
            state: Arc::default(),
            clock: Arc::new(clock),
        }
    }

    /// Starts to keep the answer of a job, and takes the job's sealed request. The reader stands for the controller that
    /// has sent the job. An older attempt at the job is [superseded](Self::supersede).
    pub fn start_answer(
        &self,
        job: &mut WorkerJob,
        worker: AnswerWorker,
    ) -> (AnswerWriter, AnswerReader) {
        let now = self.now();
        let mut state = self.lock();
        let turn = state.turns.entry(job.turn).or_insert_with(|| BufferedTurn {
            answers: BTreeMap::new(),
            sealed_request: Vec::new(),
            users: 0,
            last_used: now,
            rank: None,
            bytes: 0,
        });
        let older = turn.answers.remove(&job.choice);
        let answer = Arc::new(BufferedAnswer::new(job, worker, older.as_deref()));
        if let Some(older) = older {
            older.supersede();
        }
        turn.answers.insert(job.choice, answer.clone());
        if !job.sealed_request.is_empty() {
            turn.sealed_request = std::mem::take(&mut job.sealed_request);
        }

        let writer = AnswerWriter::new(answer.clone(), self.use_turn(turn, job.turn));
        let reader = AnswerReader::new(answer, self.use_turn(turn, job.turn));
        state.account(job.turn, now);
        (writer, reader)
    }

    /// Starts to read an answer from its beginning. Returns `None` if the turn needs a new job from its first token.
    pub fn attach(&self, id: TurnId, choice: u32) -> Option<AnswerReader> {
        let mut state = self.lock();
        let turn = state.turns.get_mut(&id)?;
        let answer = turn.answers.get(&choice)?.clone();
        if !answer.is_replayable() {
            return None;
        }
        let reader = AnswerReader::new(answer, self.use_turn(turn, id));
        state.account(id, self.now());
        Some(reader)
    }

    /// Forgets an answer, because a newer attempt has it. Its job stops as soon as nobody reads it.
    pub fn supersede(&self, id: TurnId, choice: u32) {
        let mut state = self.lock();
        let turn = state.turns.get_mut(&id);
        if let Some(answer) = turn.and_then(|turn| turn.answers.remove(&choice)) {
            answer.supersede();
            state.account(id, self.now());
        }
    }

    /// Returns the sealed request of a turn, even if its answers cannot be replayed.
    pub fn sealed_request(&self, id: TurnId) -> Option<Vec<u8>> {
        let sealed_request = self.lock().turns.get(&id)?.sealed_request.clone();
        (!sealed_request.is_empty()).then_some(sealed_request)
    }

    /// Drops the turns that have not been in use for [`JOB_TAKEOVER_GRACE_PERIOD`].
    pub fn drop_expired(&self) {
        let now = self.now();
        let mut state = self.lock();
        let expired: Vec<TurnId> = (state.turns.iter())
            .filter(|(_, turn)| {
                turn.users == 0 && turn.last_used + JOB_TAKEOVER_GRACE_PERIOD <= now
            })
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            state.remove(id);
        }
    }

    fn use_turn(&self, turn: &mut BufferedTurn, id: TurnId) -> TurnUse {
        turn.users += 1;
        TurnUse {
            buffer: self.clone(),
            turn: id,
        }
    }

    fn now(&self) -> Instant {
        (self.clock)()
    }

    fn lock(&self) -> MutexGuard<'_, ReplayBufferState> {
        self.state.lock().expect("no panic while the lock is held")
    }
}

impl Drop for TurnUse {
    fn drop(&mut self) {
        let mut state = self.buffer.lock();
        let turn = state.turns.get_mut(&self.turn);
        turn.expect("a turn in use is kept").users -= 1;
        state.account(self.turn, self.buffer.now());
    }
}

impl ReplayBufferState {
    /// Counts a turn anew after a change, and evicts until the memory is within its limit.
    fn account(&mut self, id: TurnId, now: Instant) {
        let mut changed = self.remove(id);
        changed.last_used = now;
        self.insert(id, changed);

        while self.bytes > MAX_REPLAY_BUFFER_BYTES
            && let Some(&(rank, _, id)) = self.eviction_order.first()
        {
            let mut turn = self.remove(id);
            if let EvictionRank::UnusedRequest | EvictionRank::UsedRequest = rank {
                turn.sealed_request = Vec::new();
                self.insert(id, turn);
            }
        }
    }

    fn insert(&mut self, id: TurnId, mut turn: BufferedTurn) {
        let has_request = !turn.sealed_request.is_empty();
        turn.bytes = turn.sealed_request.len();
        turn.rank = if turn.users > 0 {
            has_request.then_some(EvictionRank::UsedRequest)
        } else if turn.answers.values().all(|answer| answer.is_delivered()) {
            Some(EvictionRank::Delivered)
        } else if has_request {
            Some(EvictionRank::UnusedRequest)
        } else {
            Some(EvictionRank::Undelivered)
        };
        if turn.users == 0 {
            turn.bytes += (turn.answers.values().map(|answer| answer.bytes())).sum::<usize>();
        }
        self.bytes += turn.bytes;
        (self.eviction_order).extend(turn.rank.map(|rank| (rank, turn.last_used, id)));
        self.turns.insert(id, turn);
    }

    fn remove(&mut self, id: TurnId) -> BufferedTurn {
        let turn = self.turns.remove(&id).expect("the caller has seen it");
        self.bytes -= turn.bytes;
        if let Some(rank) = turn.rank {
            self.eviction_order.remove(&(rank, turn.last_used, id));
        }
        turn
    }
}

#[cfg(test)]
mod tests;
