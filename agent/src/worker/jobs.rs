//! The jobs of one worker process: an outbox for frames to the worker, and an inbox for each job's
//! events.
//!
//! A slow reader holds up nothing here. Its inbox merges consecutive tokens and vectors, so it never
//! holds more than one answer. When the worker dies, every job fails at once.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use izar_common::chat::{DIMENSIONS, Inputs, Job, JobEvent, Logprobs, Task, Token};
use izar_common::draft::Drafted;
use izar_common::wire::Tagged;
use izar_common::wire::worker::{REASON, ToWorker};
use tokio::sync::Notify;

/// Most jobs in one worker, in multiples of its batch size. Each controller stops at 8; the rest
/// allows for controllers that act on late reports.
pub const BATCHES_PER_WORKER: usize = 32;

/// Most frames that wait for the worker to read them. It reads after every step, so a worker this
/// far behind is stuck, and new jobs are refused as retryable. Cancellations may exceed the limit:
/// there is at most one for each accepted job.
const OUTBOX: usize = 256;

/// Most tokens in one event, so that it stays below 64 KiB. A token takes 5 bytes, or 200
/// with log-probabilities and all alternatives.
const TOKENS_PER_EVENT: usize = 4096;
const LOGPROBS_PER_EVENT: usize = 256;

/// Most bytes of vectors in one event, for the same reason. The longest vector has 32 KiB.
const VECTOR_BYTES_PER_EVENT: usize = 48 << 10;

/// The jobs of one worker process, by ids that start at 1 for each process.
#[derive(Debug)]
pub struct Jobs {
    table: Mutex<Table>,
    /// Notified when the outbox is filled.
    filled: Notify,
    limit: usize,
}

#[derive(Debug, Default)]
struct Table {
    /// Why the worker will never take jobs again.
    closed: Option<String>,
    /// Why it takes no jobs for now.
    fenced: Option<String>,
    last_id: u64,
    inboxes: HashMap<u64, Arc<Inbox>>,
    outbox: Vec<ToWorker>,
}

impl Jobs {
    /// `max_batch` is the number of sequences in the worker's batch.
    pub fn new(max_batch: u32) -> Self {
        let limit = BATCHES_PER_WORKER * max_batch.max(1) as usize;
        Self {
            table: Mutex::default(),
            filled: Notify::new(),
            limit,
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("no panic while the lock is held")
    }

    /// Gives the worker a job, or returns why it cannot take it now.
    pub fn submit(self: &Arc<Self>, job: Job) -> Result<RunningJob, String> {
        let inbox = Arc::new(Inbox::new(&job));
        let mut table = self.table();
        if let Some(reason) = table.closed.as_ref().or(table.fenced.as_ref()) {
            return Err(reason.clone());
        }
        if table.inboxes.len() >= self.limit {
            return Err(format!("the worker has {} jobs already", self.limit));
        }
        if table.outbox.len() >= OUTBOX {
            return Err("the worker takes no jobs at the moment".into());
        }
        table.last_id += 1;
        let id = table.last_id;
        table.inboxes.insert(id, inbox.clone());
        table.outbox.push(ToWorker::Submit { id, job });
        drop(table);
        self.filled.notify_one();
        Ok(RunningJob {
            jobs: self.clone(),
            id,
            inbox,
        })
    }

    /// Returns whether the worker has a job.
    pub fn busy(&self) -> bool {
        !self.table().inboxes.is_empty()
    }

    /// Waits until there are frames for the worker and takes all of them. Cancellation-safe.
    pub async fn outgoing(&self) -> Vec<ToWorker> {
        loop {
            let frames = std::mem::take(&mut self.table().outbox);
            if !frames.is_empty() {
                return frames;
            }
            self.filled.notified().await;
        }
    }

    /// Distributes the events of a step. Events of cancelled jobs are dropped.
    pub fn deliver(&self, events: Vec<(u64, JobEvent)>) {
        let mut table = self.table();
        for (id, event) in events {
            let ended = table
                .inboxes
                .get(&id)
                .is_some_and(|inbox| inbox.push(event));
            if ended {
                table.inboxes.remove(&id);
            }
        }
    }

    /// Fails every job as retryable, and refuses later ones: the worker is gone.
    pub fn close(&self, reason: &str) {
        let mut table = self.table();
        table.closed.get_or_insert_with(|| reason.to_owned());
        table.outbox.clear();
        for (_, inbox) in table.inboxes.drain() {
            inbox.push(JobEvent::Failed {
                reason: reason.to_owned(),
                retryable: true,
            });
        }
    }

    /// With a reason, refuses new jobs and fails the running ones as retryable. With `None`, takes
    /// jobs again.
    pub fn fence(&self, reason: Option<&str>) {
        let mut table = self.table();
        table.fenced = reason.map(str::to_owned);
        let Some(reason) = reason else { return };
        let ended: Vec<(u64, Arc<Inbox>)> = table.inboxes.drain().collect();
        for (id, inbox) in ended {
            inbox.push(JobEvent::Failed {
                reason: reason.to_owned(),
                retryable: true,
            });
            table.outbox.push(ToWorker::Cancel { id });
        }
        drop(table);
        self.filled.notify_one();
    }

    fn cancel(&self, id: u64) {
        let mut table = self.table();
        if table.inboxes.remove(&id).is_some() {
            table.outbox.push(ToWorker::Cancel { id });
            drop(table);
            self.filled.notify_one();
        }
    }
}

/// A job in a worker. Dropping it cancels the job, unless it has ended.
#[derive(Debug)]
pub struct RunningJob {
    jobs: Arc<Jobs>,
    id: u64,
    inbox: Arc<Inbox>,
}

impl RunningJob {
    /// Waits for the next event. Never returns after the last one. Cancellation-safe.
    pub async fn next(&self) -> JobEvent {
        loop {
            if let Some(event) = self.ready() {
                return event;
            }
            self.inbox.filled.notified().await;
        }
    }
    /// Returns the next event if it has already arrived.
    pub fn ready(&self) -> Option<JobEvent> {
        self.inbox.pop()
    }
}

impl Drop for RunningJob {
    fn drop(&mut self) {
        self.jobs.cancel(self.id);
    }
}

#[derive(Debug)]
struct Inbox {
    waiting: Mutex<Waiting>,
    filled: Notify,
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
    fn new(job: &Job) -> Self {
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
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting
            .lock()
            .expect("no panic while the lock is held")
    }

    /// Adds an event and returns whether it was the last. Tokens or vectors that do not continue the
    /// answer fail the job.
    fn push(&self, event: JobEvent) -> bool {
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
            done @ (JobEvent::Done { .. } | JobEvent::Tuned(_)) => Some(done),
        };
        let ended = end.is_some();
        if ended {
            waiting.end = end;
        }
        drop(waiting);
        self.filled.notify_one();
        ended
    }

    fn pop(&self) -> Option<JobEvent> {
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

#[cfg(test)]
mod interleavings;

#[cfg(test)]
mod tests {
    use super::*;
    use izar_common::chat::{Class, Finish, Sampling, Usage};
    use izar_common::id::{Hash, TurnId};
    use izar_common::wire::{self, Wire};

    fn job(max_tokens: u32, delivered: usize) -> Job {
        let sampling = Sampling {
            max_tokens,
            ..Sampling::default()
        };
        Job {
            turn: TurnId(1),
            choice: 0,
            attempt: 0,
            deployment: "m".parse().unwrap(),
            revision: Hash([0; 32]),
            task: Task::Answer,
            prompt: vec![1],
            delivered: vec![9; delivered],
            sampling,
            cache_salt: [0; 16],
            numerics: None,
            class: Class::default(),
            capsule: Vec::new(),
        }
    }

    fn tokens(position: u32, tokens: &[Token]) -> JobEvent {
        JobEvent::Tokens {
            position,
            tokens: tokens.to_vec(),
            logprobs: Vec::new(),
        }
    }

    fn done() -> JobEvent {
        JobEvent::Done {
            finish: Finish::Stop,
            usage: Usage::default(),
        }
    }

    fn drain(job: &RunningJob) -> Vec<JobEvent> {
        std::iter::from_fn(|| job.ready()).collect()
    }

    #[test]
    fn vectors_come_in_events_that_fit_a_frame_and_in_order() {
        let jobs = Arc::new(Jobs::new(1));
        let task = Task::Embed(Inputs {
            lengths: vec![1; 100],
            delivered: 10,
        });
        let running = jobs
            .submit(Job {
                task,
                prompt: vec![7; 100],
                ..job(0, 0)
            })
            .unwrap();
        let embeddings = |first: u32, count: usize| JobEvent::Embeddings {
            first,
            vectors: vec![vec![first as f32; 1024]; count],
        };
        jobs.deliver(vec![(1, embeddings(10, 30)), (1, embeddings(40, 60))]);
        jobs.deliver(vec![(1, done())]);
        let mut next = 10;
        let events = drain(&running);
        for event in &events[..events.len() - 1] {
            assert!(wire::to_bytes(event).len() <= JobEvent::LIMIT);
            let JobEvent::Embeddings { first, vectors } = event else {
                panic!("{event:?}")
            };
            assert_eq!(*first, next);
            next += vectors.len() as u32;
        }
        assert_eq!((next, events.last()), (100, Some(&done())));
    }

    #[test]
    fn text_for_a_job_that_embeds_fails_it() {
        let jobs = Arc::new(Jobs::new(1));
        let task = Task::Embed(Inputs {
            lengths: vec![1],
            delivered: 0,
        });
        let running = jobs.submit(Job { task, ..job(5, 0) }).unwrap();
        jobs.deliver(vec![(1, tokens(0, &[1]))]);
        assert!(matches!(drain(&running)[..], [JobEvent::Failed { .. }]));
    }

    #[tokio::test]
    async fn consecutive_tokens_are_merged_while_nobody_reads() {
        let jobs = Arc::new(Jobs::new(1));
        let running = jobs.submit(job(100, 2)).unwrap();
        jobs.deliver(vec![(1, tokens(2, &[5])), (77, done())]);
        assert_eq!(running.next().await, tokens(2, &[5]));
        jobs.deliver(vec![
            (1, tokens(3, &[6])),
            (1, tokens(4, &[7, 8])),
            (1, done()),
            (1, done()),
        ]);
        assert_eq!(drain(&running), [tokens(3, &[6, 7, 8]), done()]);
        let sent = jobs.outgoing().await;
        drop(running);
        assert_eq!(
            (sent.len(), jobs.table().outbox.len()),
            (1, 0),
            "a job that has ended is not cancelled"
        );
    }

    #[test]
    fn a_long_backlog_is_split_into_frames() {
        let jobs = Arc::new(Jobs::new(1));
        let running = jobs.submit(job(10_000, 0)).unwrap();
        jobs.deliver(vec![(1, tokens(0, &vec![1; 9000]))]);
        let lengths = drain(&running).into_iter().map(|event| match event {
            JobEvent::Tokens {
                position, tokens, ..
            } => (position, tokens.len()),
            other => panic!("{other:?}"),
        });
        assert_eq!(
            lengths.collect::<Vec<_>>(),
            [(0, 4096), (4096, 4096), (8192, 808)]
        );
    }

    #[test]
    fn log_probabilities_stay_with_their_tokens_and_fit_their_frames() {
        let jobs = Arc::new(Jobs::new(1));
        let mut asking = job(10_000, 0);
        asking.sampling.logprobs = Some(20);
        let running = jobs.submit(asking.clone()).unwrap();
        let of = |token: Token| Logprobs {
            logprob: -(token as f32),
            top: vec![(Token::MAX, f32::MIN); 20],
        };
        for token in 0..600 {
            let (position, tokens) = (token, vec![token]);
            jobs.deliver(vec![(
                1,
                JobEvent::Tokens {
                    position,
                    tokens,
                    logprobs: vec![of(token)],
                },
            )]);
        }
        let mut seen = 0;
        for event in drain(&running) {
            assert!(izar_common::wire::to_bytes(&event).len() < 64 << 10);
            let JobEvent::Tokens {
                tokens, logprobs, ..
            } = event
            else {
                panic!("{event:?}")
            };
            assert!(
                tokens.len() == logprobs.len()
                    && tokens.iter().zip(&logprobs).all(|(t, l)| of(*t) == *l)
            );
            seen += tokens.len();
        }
        assert_eq!(seen, 600);
        let running = jobs.submit(asking).unwrap();
        jobs.deliver(vec![(2, tokens(0, &[1]))]);
        assert!(
            matches!(drain(&running)[..], [JobEvent::Failed { .. }]),
            "it sent none"
        );
    }

    #[test]
    fn tokens_out_of_order_or_beyond_the_limit_fail_the_job() {
        for (first, second) in [
            (tokens(1, &[1]), 0),
            (tokens(0, &[1, 2, 3, 4]), 0),
            (tokens(0, &[1, 2, 3]), 1),
        ] {
            let jobs = Arc::new(Jobs::new(1));
            let running = jobs.submit(job(3, 0)).unwrap();
            jobs.deliver(vec![(1, first), (1, tokens(4, &[1]))]);
            let events = drain(&running);
            assert_eq!(events.len(), second + 1);
            assert!(
                matches!(
                    events[second],
                    JobEvent::Failed {
                        retryable: true,
                        ..
                    }
                ),
                "{events:?}"
            );
        }
    }

    #[test]
    fn a_dead_worker_fails_its_jobs_and_refuses_new_ones() {
        let jobs = Arc::new(Jobs::new(1));
        let running = jobs.submit(job(3, 0)).unwrap();
        jobs.deliver(vec![(1, tokens(0, &[1]))]);
        jobs.close("it died");
        let failed = JobEvent::Failed {
            reason: "it died".into(),
            retryable: true,
        };
        assert_eq!(drain(&running), [tokens(0, &[1]), failed]);
        assert_eq!(jobs.submit(job(3, 0)).unwrap_err(), "it died");
    }

    #[tokio::test]
    async fn a_fenced_worker_fails_its_jobs_and_takes_new_ones_once_released() {
        let jobs = Arc::new(Jobs::new(1));
        let running = jobs.submit(job(3, 0)).unwrap();
        jobs.deliver(vec![(1, tokens(0, &[1]))]);
        jobs.fence(Some("its GPU is cordoned"));
        let failed = JobEvent::Failed {
            reason: "its GPU is cordoned".into(),
            retryable: true,
        };
        assert_eq!(drain(&running), [tokens(0, &[1]), failed]);
        assert!(!jobs.busy());
        assert_eq!(jobs.submit(job(3, 0)).unwrap_err(), "its GPU is cordoned");
        drop(running);
        let sent = jobs.outgoing().await;
        assert!(
            matches!(
                sent[..],
                [ToWorker::Submit { id: 1, .. }, ToWorker::Cancel { id: 1 }]
            ),
            "{sent:?}"
        );
        jobs.fence(None);
        assert!(jobs.submit(job(3, 0)).is_ok());
    }

    #[tokio::test]
    async fn a_dropped_job_is_cancelled_once() {
        let jobs = Arc::new(Jobs::new(1));
        drop(jobs.submit(job(3, 0)).unwrap());
        let sent = jobs.outgoing().await;
        assert!(
            matches!(
                sent[..],
                [ToWorker::Submit { id: 1, .. }, ToWorker::Cancel { id: 1 }]
            ),
            "{sent:?}"
        );
    }

    #[tokio::test]
    async fn jobs_beyond_the_limit_or_a_stuck_worker_are_refused() {
        let jobs = Arc::new(Jobs::new(1));
        let running: Vec<_> = (0..BATCHES_PER_WORKER)
            .map(|_| jobs.submit(job(1, 0)).unwrap())
            .collect();
        assert_eq!(
            jobs.submit(job(1, 0)).unwrap_err(),
            "the worker has 32 jobs already"
        );
        drop(running);
        while jobs.table().outbox.len() < OUTBOX {
            drop(jobs.submit(job(1, 0)).unwrap());
        }
        assert_eq!(
            jobs.submit(job(1, 0)).unwrap_err(),
            "the worker takes no jobs at the moment"
        );
        assert_eq!(jobs.outgoing().await.len(), OUTBOX);
        assert!(jobs.submit(job(1, 0)).is_ok());
    }
}
