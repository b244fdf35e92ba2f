//! The jobs of one worker process: an outbox for frames to the worker, and an inbox for each job's
//! events.
//!
//! A slow reader holds up nothing here. When the worker dies, every job fails at once. A watched job
//! that the worker fails gets its error only once a probe has shown that the worker still works.

mod inbox;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use izar_common::chat::{Job, JobEvent};
use izar_common::wire::Tagged;
use izar_common::wire::faults::{Crash, Loss, Origin, Suspect, Suspicion};
use izar_common::wire::worker::ToWorker;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use inbox::Inbox;

/// Most jobs in one worker, in multiples of its batch size. Each controller stops at 8; the rest
/// allows for controllers that act on late reports.
pub const BATCHES_PER_WORKER: usize = 32;

/// Most frames that wait for the worker to read them. It reads after every step, so a worker this
/// far behind is stuck, and new jobs are refused as retryable. Cancellations may exceed the limit:
/// there is at most one for each accepted job.
const OUTBOX: usize = 256;

/// Cancelled jobs that are kept as suspects.
const ABANDONED: usize = 8;

/// The jobs of one worker process, by ids that start at 1 for each process.
#[derive(Debug)]
pub struct Jobs {
    table: Mutex<Table>,
    /// Notified when the outbox is filled.
    filled: Notify,
    /// Notified when the worker has failed a watched job.
    doubted: Notify,
    limit: usize,
    /// Keeps suspects apart: a bystander takes one of `limit` permits, and any other suspect all.
    apart: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct Table {
    /// Why the worker will never take jobs again.
    closed: Option<String>,
    /// Why it takes no jobs for now.
    fenced: Option<String>,
    /// Why it takes only probes.
    suspended: Option<String>,
    /// Watched jobs that it has failed, with their errors. They count towards its limit.
    failed: Vec<(Arc<Inbox>, JobEvent)>,
    /// Watched jobs that were cancelled since its last output. A client may give up before a hang is noticed.
    abandoned: Vec<Arc<Inbox>>,
    /// Counts the outputs for watched jobs.
    outputs: u64,
    /// Its crash, for the suspects that were waiting for their turn.
    crash: Option<Crash>,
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
            doubted: Notify::new(),
            limit,
            apart: Arc::new(Semaphore::new(limit)),
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("no panic while the lock is held")
    }

    /// Gives the worker a job, or returns why it cannot take it now.
    pub fn submit(self: &Arc<Self>, job: Job) -> Result<RunningJob, String> {
        self.admit(job, None)
    }

    /// The same for a watched job. A suspect first waits for those that it must not run beside.
    /// Cancellation-safe.
    pub async fn watch(self: &Arc<Self>, job: Job, origin: Origin) -> Result<RunningJob, Loss> {
        let permits = match origin.suspicion {
            Suspicion::None => 0,
            Suspicion::Bystander => 1,
            Suspicion::Likely | Suspicion::LastChance => self.limit as u32,
        };
        let mut apart = None;
        if permits > 0 {
            apart = self.apart.clone().acquire_many_owned(permits).await.ok();
        }
        let mut running = self.admit(job, Some(origin)).map_err(|reason| Loss {
            reason,
            crash: self.table().crash.clone().map(Tagged),
        })?;
        running.apart = apart;
        Ok(running)
    }

    /// Gives the worker a job whatever its state and load.
    pub fn probe(self: &Arc<Self>, job: Job) -> RunningJob {
        self.enter(self.table(), job, None)
    }

    fn admit(self: &Arc<Self>, job: Job, origin: Option<Origin>) -> Result<RunningJob, String> {
        let table = self.table();
        let paused = table.fenced.as_ref().or(table.suspended.as_ref());
        if let Some(reason) = table.closed.as_ref().or(paused) {
            return Err(reason.clone());
        }
        if table.inboxes.len() + table.failed.len() >= self.limit {
            return Err(format!("the worker has {} jobs already", self.limit));
        }
        if table.outbox.len() >= OUTBOX {
            return Err("the worker takes no jobs at the moment".into());
        }
        Ok(self.enter(table, job, origin))
    }

    fn enter(
        self: &Arc<Self>,
        mut table: MutexGuard<'_, Table>,
        job: Job,
        origin: Option<Origin>,
    ) -> RunningJob {
        let inbox = Arc::new(Inbox::new(&job, origin));
        table.last_id += 1;
        let id = table.last_id;
        table.inboxes.insert(id, inbox.clone());
        table.outbox.push(ToWorker::Submit { id, job });
        drop(table);
        self.filled.notify_one();
        RunningJob {
            jobs: self.clone(),
            id,
            inbox,
            apart: None,
        }
    }

    /// Returns whether the worker has a job.
    pub fn busy(&self) -> bool {
        let table = self.table();
        !table.inboxes.is_empty() || !table.failed.is_empty()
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
        let table = &mut *self.table();
        for (id, event) in events {
            let Some(inbox) = table.inboxes.get(&id) else {
                continue;
            };
            if inbox.origin.is_some() {
                if let JobEvent::Failed {
                    retryable: true, ..
                } = event
                {
                    table.failed.push((inbox.clone(), event));
                    table.inboxes.remove(&id);
                    self.doubted.notify_one();
                    continue;
                }
                table.outputs += 1;
                table.abandoned.clear();
            }
            if inbox.push(event) {
                table.inboxes.remove(&id);
            }
        }
    }

    /// A number that grows while the worker answers requests.
    pub fn outputs(&self) -> u64 {
        self.table().outputs
    }

    /// Waits until the worker has failed watched jobs, and returns their number.
    pub async fn until_failed(&self) -> usize {
        loop {
            let count = self.table().failed.len();
            if count > 0 {
                return count;
            }
            self.doubted.notified().await;
        }
    }

    /// Gives the first `count` failed jobs their errors. Later ones need a probe of their own.
    pub fn release(&self, count: usize) {
        let failed = &mut self.table().failed;
        for (inbox, error) in failed.drain(..count.min(failed.len())) {
            inbox.push(error);
        }
    }

    /// Fails every job as retryable, and refuses later ones: the worker is gone.
    pub fn close(&self, reason: &str) {
        self.table().closed.get_or_insert_with(|| reason.to_owned());
        self.evict(reason, |_| None);
        self.table().outbox.clear();
    }

    /// With a reason, refuses new jobs and fails the running ones as retryable. With `None`, takes
    /// jobs again.
    pub fn fence(&self, reason: Option<&str>) {
        self.table().fenced = reason.map(str::to_owned);
        if let Some(reason) = reason {
            self.evict(reason, |_| None);
        }
    }

    /// Like [`Jobs::fence`], but the running jobs stay.
    pub fn suspend(&self, reason: Option<&str>) {
        let mut table = self.table();
        table.suspended = reason.map(str::to_owned);
        table.crash = None;
    }

    /// Ends every job, so that it continues elsewhere. `blame` gets the watched ones, and returns their crash.
    pub fn evict(&self, reason: &str, blame: impl FnOnce(Vec<Suspect>) -> Option<Crash>) {
        let table = &mut *self.table();
        let mut ended = std::mem::take(&mut table.abandoned);
        ended.extend(table.failed.drain(..).map(|(inbox, _)| inbox));
        for (id, inbox) in table.inboxes.drain() {
            ended.push(inbox);
            table.outbox.push(ToWorker::Cancel { id });
        }
        if let Some(crash) = blame(ended.iter().filter_map(|inbox| inbox.suspect()).collect()) {
            table.crash = Some(crash);
        }
        for inbox in ended {
            let reason = reason.to_owned();
            inbox.push(match inbox.origin {
                Some(_) => {
                    let crash = table.crash.clone().map(Tagged);
                    JobEvent::Lost(Box::new(Tagged(Loss { reason, crash })))
                }
                None => JobEvent::Failed {
                    reason,
                    retryable: true,
                },
            });
        }
        self.filled.notify_one();
    }

    fn cancel(&self, id: u64) {
        let mut table = self.table();
        if let Some(inbox) = table.inboxes.remove(&id) {
            // One that had outputs has usually reached a stop string.
            let is_unanswered = inbox.suspect().is_some_and(|one| one.outputs == 0);
            if is_unanswered && table.abandoned.len() < ABANDONED {
                table.abandoned.push(inbox);
            }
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
    apart: Option<OwnedSemaphorePermit>,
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

#[cfg(test)]
mod interleavings;

#[cfg(test)]
mod tests {
    use izar_common::chat::{Inputs, Logprobs, Task, Token};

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
