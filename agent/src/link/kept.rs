//! Keeps the answers of jobs for a while, so that a controller that takes over a turn can read its
//! answer from the beginning. Also keeps the capsules that came with the jobs, for a controller
//! that does not have the request.
//!
//! An answer is kept while its job runs and for [`GRACE`] after its end. If a controller dies, its
//! jobs also run on for that long. If a controller cancels a job, the answer is dropped but the
//! capsule is kept, because the client may come back. Memory is bounded: the oldest answers are
//! dropped first, and their turns must be computed again. Nothing here must survive a restart.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use izar_common::chat::{Job, JobEvent, Logprobs, Token};
use izar_common::id::{NumericsId, TurnId, WorkerId};
use izar_common::tune::Reply;
use tokio::sync::watch;

/// How long a job runs on without its controller, and how long its answer is kept after its end.
pub const GRACE: Duration = Duration::from_secs(30);

/// Memory for all answers. At 4 bytes a token, this holds everything that a server computes in
/// several minutes.
const BYTES: usize = 64 << 20;

/// Memory of an entry without its tokens.
const ENTRY_BYTES: usize = 1000;

/// Memory of a token's log-probability without its alternatives, which take 8 bytes each.
const LOGPROB_BYTES: usize = 32;

/// Most tokens in one event, as in a worker's inbox.
const TOKENS_PER_EVENT: usize = 256;

type Key = (TurnId, u32);

/// The answers and capsules of this agent's jobs; a handle, cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Kept(Arc<Mutex<All>>);

#[derive(Debug, Default)]
struct All {
    entries: BTreeMap<Key, Arc<Entry>>,
    /// Oldest first. Some entries may already have been replaced.
    order: VecDeque<(Key, Arc<Entry>)>,
    bytes: usize,
}

/// The answer of one job.
#[derive(Debug)]
pub struct Entry {
    pub worker: WorkerId,
    /// The numerics id of the whole answer; [`NumericsId::SEVERAL`] if another worker with a
    /// different id computed the beginning.
    pub numerics: Option<NumericsId>,
    scored: bool,
    /// Whether the answer is known from its beginning.
    whole: bool,
    log: Mutex<Log>,
    /// Notified of every change.
    grew: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Log {
    tokens: Vec<Token>,
    logprobs: Vec<Logprobs>,
    end: Option<JobEvent>,
    ended: Option<Instant>,
    capsule: Vec<u8>,
    bytes: usize,
    /// The answer was dropped; nothing is added any more.
    forgotten: bool,
}

impl Kept {
    fn all(&self) -> MutexGuard<'_, All> {
        self.0.lock().expect("no panic while the lock is held")
    }

    /// Starts to keep the answer of a job that `worker` computes, and takes the job's capsule. A
    /// later attempt replaces an earlier one. If the beginning of the answer is incomplete, only
    /// the capsule is kept: a resumed job brings the tokens so far, but not their
    /// log-probabilities. The same is true of embeddings, which are large and quickly computed
    /// again.
    pub fn begin(
        &self,
        job: &mut Job,
        worker: &WorkerId,
        numerics: Option<NumericsId>,
        now: Instant,
    ) -> Arc<Entry> {
        let scored = job.sampling.logprobs.is_some();
        let whole = job.task.is_answer() && (!scored || job.delivered.is_empty());
        let numerics = match job.delivered.is_empty() || job.numerics == numerics {
            true => numerics,
            false => Some(NumericsId::SEVERAL),
        };
        let tokens = if whole {
            job.delivered.clone()
        } else {
            Vec::new()
        };
        let capsule = std::mem::take(&mut job.capsule);
        let bytes = ENTRY_BYTES + 4 * tokens.len() + capsule.len();
        let log = Log {
            tokens,
            capsule,
            bytes,
            ..Log::default()
        };
        let entry = Arc::new(Entry {
            worker: worker.clone(),
            numerics,
            scored,
            whole,
            log: Mutex::new(log),
            grew: watch::Sender::new(()),
        });
        let key = (job.turn, job.choice);
        let mut all = self.all();
        all.bytes += bytes;
        all.entries.insert(key, entry.clone());
        all.order.push_back((key, entry.clone()));
        all.shrink(now);
        entry
    }

    /// Drops old answers even while no new job arrives, or an older one still runs. Their conversations
    /// may have been erased.
    pub async fn expire(self) {
        loop {
            tokio::time::sleep(GRACE).await;
            let (all, now) = (&mut *self.all(), Instant::now());
            let is_over = |_: &Key, entry: &mut Arc<Entry>| {
                entry.log().ended.is_some_and(|ended| ended + GRACE <= now)
            };
            for (_, entry) in all.entries.extract_if(.., is_over) {
                all.bytes -= entry.drop_log();
            }
            all.order.retain(|(_, entry)| entry.log().bytes > 0);
        }
    }

    /// Finds a job's answer. Returns `None` if the job failed, because then the turn needs a new
    /// job.
    pub fn find(&self, turn: TurnId, choice: u32) -> Option<Arc<Entry>> {
        let entry = self.all().entries.get(&(turn, choice)).cloned()?;
        let failed = matches!(
            entry.log().end,
            Some(JobEvent::Failed { .. } | JobEvent::Lost(_))
        );
        (entry.whole && !failed).then_some(entry)
    }

    /// Returns the capsule of a turn, even if its answers are not kept.
    pub fn recall(&self, turn: TurnId) -> Option<Vec<u8>> {
        let all = self.all();
        let capsule = |entry: &Arc<Entry>| {
            Some(entry.log().capsule.clone()).filter(|capsule| !capsule.is_empty())
        };
        all.entries
            .range((turn, 0)..=(turn, u32::MAX))
            .find_map(|(_, entry)| capsule(entry))
    }

    /// Adds an event to an answer, unless the answer was dropped.
    pub fn push(&self, entry: &Entry, event: &JobEvent, now: Instant) {
        // `bytes` must match what `shrink` subtracts later, so both happen under this lock.
        let mut all = self.all();
        all.bytes += entry.add(event, now);
        if all.bytes > BYTES {
            all.shrink(now);
        }
    }

    /// Drops an answer that is no longer wanted; a controller that is reading it sees a failed job.
    /// The capsule stays for [`GRACE`], because a client with a broken connection looks like one
    /// that left for good.
    pub fn forget(&self, entry: &Entry, now: Instant) {
        let mut all = self.all();
        all.bytes -= entry.cancel(now);
    }
}

impl All {
    /// Drops answers that ended longer than [`GRACE`] ago, and the oldest while memory is over its
    /// limit.
    fn shrink(&mut self, now: Instant) {
        while let Some((key, entry)) = self.order.front() {
            let current = self
                .entries
                .get(key)
                .is_some_and(|kept| Arc::ptr_eq(kept, entry));
            let over = entry.log().ended.is_some_and(|ended| ended + GRACE <= now);
            if current && !over && self.bytes <= BYTES {
                return;
            }
            let (key, entry) = self.order.pop_front().expect("the loop has just seen it");
            self.bytes -= entry.drop_log();
            if current {
                self.entries.remove(&key);
            }
        }
    }
}

impl Entry {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no panic while the lock is held")
    }

    /// Returns by how many bytes the entry grew.
    fn add(&self, event: &JobEvent, now: Instant) -> usize {
        let mut log = self.log();
        if log.forgotten {
            return 0;
        }
        let before = log.bytes;
        match event {
            JobEvent::Embeddings { .. } | JobEvent::Drafted(_) => {}
            JobEvent::Tokens { .. } if !self.whole => {}
            JobEvent::Tokens {
                tokens, logprobs, ..
            } => {
                log.tokens.extend_from_slice(tokens);
                log.logprobs.extend_from_slice(logprobs);
                let scored: usize = logprobs
                    .iter()
                    .map(|l| LOGPROB_BYTES + 8 * l.top.len())
                    .sum();
                log.bytes += 4 * tokens.len() + scored;
            }
            // A part of a checkpoint is too large to keep.
            JobEvent::Tuned(_) => {
                (log.end, log.ended) = (Some(JobEvent::Tuned(Reply::Missing)), Some(now))
            }
            end => (log.end, log.ended) = (Some(end.clone()), Some(now)),
        }
        let added = log.bytes - before;
        drop(log);
        self.grew.send_replace(());
        added
    }

    /// Drops answer and capsule; readers see a failed job. Returns how many bytes that freed.
    fn drop_log(&self) -> usize {
        let mut log = self.log();
        let end = JobEvent::Failed {
            reason: "the answer is no longer kept".to_owned(),
            retryable: true,
        };
        let dropped = std::mem::replace(
            &mut *log,
            Log {
                end: Some(end),
                forgotten: true,
                ..Log::default()
            },
        );
        drop(log);
        self.grew.send_replace(());
        dropped.bytes
    }

    /// Drops the answer but keeps the capsule. Returns how many bytes that freed.
    fn cancel(&self, now: Instant) -> usize {
        let mut log = self.log();
        if log.forgotten {
            return 0;
        }
        let end = JobEvent::Failed {
            reason: "the job was cancelled".to_owned(),
            retryable: true,
        };
        let (before, capsule) = (log.bytes, std::mem::take(&mut log.capsule));
        let bytes = ENTRY_BYTES + capsule.len();
        *log = Log {
            end: Some(end),
            ended: Some(now),
            capsule,
            bytes,
            forgotten: true,
            ..Log::default()
        };
        drop(log);
        self.grew.send_replace(());
        before - bytes
    }

    /// Changes whenever the answer changes.
    pub fn growth(&self) -> watch::Receiver<()> {
        self.grew.subscribe()
    }

    /// Returns the next event after the first `position` tokens, if there is one.
    pub fn after(&self, position: usize) -> Option<JobEvent> {
        let log = self.log();
        let end = log.tokens.len().min(position + TOKENS_PER_EVENT);
        if position >= end {
            return log.end.clone();
        }
        let logprobs = if self.scored {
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

    fn tokens(position: u32, tokens: &[Token]) -> JobEvent {
        JobEvent::Tokens {
            position,
            tokens: tokens.to_vec(),
            logprobs: Vec::new(),
        }
    }

    fn begin(kept: &Kept, turn: u128, delivered: &[Token], now: Instant) -> Arc<Entry> {
        let mut job = Job {
            turn: TurnId(turn),
            capsule: b"sealed".to_vec(),
            ..job(&[1], delivered, 100)
        };
        let entry = kept.begin(&mut job, &"m.0".parse().unwrap(), Some(NumericsId(1)), now);
        assert!(job.capsule.is_empty(), "workers do not get the capsule");
        entry
    }

    #[test]
    fn a_resumed_answer_is_read_from_its_beginning() {
        let (kept, now) = (Kept::default(), Instant::now());
        let entry = begin(&kept, 1, &[5, 6], now);
        kept.push(&entry, &tokens(2, &[7]), now);
        let found = kept.find(TurnId(1), 0).unwrap();
        assert_eq!(found.after(0), Some(tokens(0, &[5, 6, 7])));
        assert_eq!(
            (found.after(2), found.after(3)),
            (Some(tokens(2, &[7])), None)
        );
        let many: Vec<Token> = (0..TOKENS_PER_EVENT as u32 + 9).collect();
        kept.push(&entry, &tokens(3, &many), now);
        let Some(JobEvent::Tokens { tokens, .. }) = found.after(3) else {
            panic!("there is more")
        };
        assert_eq!(tokens.len(), TOKENS_PER_EVENT);
        assert!(kept.find(TurnId(1), 1).is_none() && kept.find(TurnId(2), 0).is_none());
    }

    #[test]
    fn answers_are_dropped_after_the_grace_time_or_a_cancellation() {
        let (kept, now) = (Kept::default(), Instant::now());
        let (first, second) = (begin(&kept, 1, &[], now), begin(&kept, 2, &[], now));
        kept.push(
            &first,
            &JobEvent::Failed {
                reason: "x".into(),
                retryable: true,
            },
            now,
        );
        assert!(
            kept.find(TurnId(1), 0).is_none(),
            "a failed turn needs a new job"
        );
        kept.push(&second, &tokens(0, &[1, 2]), now);
        kept.forget(&second, now);
        assert!(
            kept.find(TurnId(2), 0).is_none()
                && matches!(second.after(0), Some(JobEvent::Failed { .. }))
        );
        assert_eq!(
            kept.recall(TurnId(2)).unwrap(),
            b"sealed",
            "the client may come back"
        );
        let third = begin(&kept, 3, &[], now);
        kept.push(&third, &tokens(0, &[1]), now);
        let done = JobEvent::Done {
            finish: izar_common::chat::Finish::Stop,
            usage: Default::default(),
        };
        kept.push(&third, &done, now);
        begin(&kept, 4, &[], now + GRACE / 2);
        assert_eq!(kept.find(TurnId(3), 0).unwrap().after(1), Some(done));
        begin(&kept, 5, &[], now + GRACE);
        assert!(kept.find(TurnId(3), 0).is_none() && kept.find(TurnId(4), 0).is_some());
        assert_eq!(kept.all().order.len(), 2);
        assert_eq!(
            (kept.recall(TurnId(2)), kept.recall(TurnId(9))),
            (None, None)
        );
    }

    #[test]
    fn an_answer_begun_with_other_numerics_says_so() {
        let (kept, now) = (Kept::default(), Instant::now());
        let begin = |turn, delivered: &[Token], by, here| {
            let mut job = Job {
                turn: TurnId(turn),
                numerics: by,
                ..job(&[1], delivered, 100)
            };
            kept.begin(&mut job, &"m.0".parse().unwrap(), here, now)
                .numerics
        };
        let (one, two) = (Some(NumericsId(1)), Some(NumericsId(2)));
        assert_eq!(
            (begin(1, &[], one, two), begin(2, &[5], one, one)),
            (two, one)
        );
        assert_eq!(begin(3, &[5], one, two), Some(NumericsId::SEVERAL));
    }

    #[test]
    fn without_its_beginning_only_an_answers_capsule_is_kept() {
        let (kept, now) = (Kept::default(), Instant::now());
        let mut job = Job {
            turn: TurnId(1),
            capsule: b"sealed".to_vec(),
            ..job(&[1], &[5], 100)
        };
        job.sampling.logprobs = Some(0);
        let entry = kept.begin(&mut job, &"m.0".parse().unwrap(), None, now);
        kept.push(&entry, &tokens(1, &[6]), now);
        assert!(kept.find(TurnId(1), 0).is_none() && kept.recall(TurnId(1)).is_some());
        assert_eq!(kept.all().bytes, ENTRY_BYTES + 6);
    }

    #[test]
    fn memory_is_bounded_and_the_oldest_answer_is_dropped_first() {
        let (kept, now) = (Kept::default(), Instant::now());
        let entries: Vec<_> = (0..10).map(|turn| begin(&kept, turn, &[], now)).collect();
        let many = vec![7; BYTES / 4 / 8];
        entries
            .iter()
            .for_each(|entry| kept.push(entry, &tokens(0, &many), now));
        assert!(kept.all().bytes <= BYTES);
        assert!(kept.find(TurnId(0), 0).is_none() && kept.find(TurnId(9), 0).is_some());
        assert!(
            matches!(entries[0].after(0), Some(JobEvent::Failed { .. })),
            "its reader sees a failure"
        );
        (0..100).for_each(|_| kept.push(&entries[0], &tokens(0, &many), now));
        let counted: usize = kept
            .all()
            .order
            .iter()
            .map(|(_, entry)| entry.log().bytes)
            .sum();
        assert_eq!(
            kept.all().bytes,
            counted,
            "a dropped answer no longer counts"
        );
    }
}
