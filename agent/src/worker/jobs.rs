//! The jobs of one worker process: an outbox for frames to the worker, and an inbox for each job's
//! events.
//!
//! A slow reader blocks nothing here. When the worker dies, every job fails at once. A crash-watched job ("watched"
//! below) comes with a [`JobRequestIdentity`], so that its request is reported as a suspect if the worker crashes. If
//! the worker fails such a job, the job gets its error only once a probe has shown that the worker still works.

mod coalescing;
mod inbox;
mod meter;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use izar_common::chat::{JobEvent, WorkerJob};
use izar_common::probe;
use izar_common::wire::Extensible;
use izar_common::wire::faults::{
    CrashSuspectRequest, CrashSuspicionLevel, JobRequestIdentity, WorkerCrash, WorkerLostNotice,
};
use izar_common::wire::work::{ExpectedCacheHit, WorkerProgress, WorkerWork};
use izar_common::wire::worker::AgentToWorker;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

pub use coalescing::MIN_COALESCED_ANSWERS;
use inbox::JobEventInbox;
use meter::WorkMeter;

/// The limit of a worker's jobs, in multiples of its batch size. Each controller stops at 8; the rest allows for
/// controllers that act on late reports.
pub const MAX_JOBS_PER_BATCH_SLOT: usize = 32;

/// The limit of frames that wait for the worker to read them. It reads after every step, so a worker this far behind is
/// stuck, and new jobs are refused as retryable. Cancellations may exceed the limit: there is at most one for each
/// accepted job.
const MAX_WORKER_OUTBOX_FRAMES: usize = 256;

/// Cancelled jobs that are kept as suspects.
const MAX_CANCELLED_CRASH_SUSPECTS: usize = 8;

/// The jobs of one worker process, by ids that start at 1 for each process.
#[derive(Debug)]
pub struct WorkerJobTable {
    state: Mutex<JobTableState>,
    /// Notified when the outbox is filled.
    outbox_filled: Notify,
    /// Notified when the worker has failed a watched job.
    job_failed: Notify,
    /// Notified when a prompt has arrived or has been read.
    prefills_changed: Notify,
    /// Notified when an inbox has got tokens, but its reader was not woken.
    tokens_held: Notify,
    clock: Clock,
    max_jobs: usize,
    /// Isolates requests that are suspected of an earlier crash, for their first outputs. A weak suspect ([`CrashSuspicionLevel::Bystander`])
    /// takes one of `max_jobs` permits. A stronger suspect takes all, and so runs beside no other suspect.
    isolation_permits: Arc<Semaphore>,
}

/// The simulation has a time of its own.
struct Clock(Box<dyn Fn() -> Instant + Send + Sync>);

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

#[derive(Debug, Default)]
struct JobTableState {
    /// Why the worker will never take jobs again.
    closed_reason: Option<String>,
    /// Why the worker takes no jobs for now. Its running jobs were failed.
    fenced_reason: Option<String>,
    /// Why the worker takes only health probes for now. Its running jobs continue.
    probes_only_reason: Option<String>,
    /// Watched jobs that the worker has failed. They count towards `max_jobs`.
    failed_jobs: Vec<DeferredJobFailure>,
    /// Watched jobs that were cancelled since the worker's last output. A client may give up before a hang is noticed.
    cancelled_suspects: Vec<Arc<JobEventInbox>>,
    /// Counts the outputs for watched jobs.
    output_count: u64,
    /// The tokens that were read and written.
    totals: WorkerWork,
    meter: WorkMeter,
    /// The worker's crash, for the suspects that were waiting for an isolation permit.
    crash: Option<WorkerCrash>,
    last_id: u64,
    inboxes: HashMap<u64, Arc<JobEventInbox>>,
    outbox: Vec<AgentToWorker>,
}

/// A job whose error is held back until the worker has been probed.
#[derive(Debug)]
struct DeferredJobFailure {
    inbox: Arc<JobEventInbox>,
    error: JobEvent,
}

impl WorkerJobTable {
    /// `max_batch` is the number of sequences in the worker's batch.
    pub fn new(max_batch: u32) -> Self {
        Self::with_clock(max_batch, Instant::now)
    }

    pub fn with_clock(max_batch: u32, clock: impl Fn() -> Instant + Send + Sync + 'static) -> Self {
        let max_jobs = MAX_JOBS_PER_BATCH_SLOT * max_batch.max(1) as usize;
        Self {
            state: Mutex::default(),
            outbox_filled: Notify::new(),
            job_failed: Notify::new(),
            prefills_changed: Notify::new(),
            tokens_held: Notify::new(),
            clock: Clock(Box::new(clock)),
            max_jobs,
            isolation_permits: Arc::new(Semaphore::new(max_jobs)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, JobTableState> {
        self.state.lock().expect("no panic while the lock is held")
    }

    fn now(&self) -> Instant {
        (self.clock.0)()
    }

    /// Gives the worker a job, or returns why it cannot take it now.
    pub fn submit(self: &Arc<Self>, job: WorkerJob) -> Result<RunningJob, String> {
        self.admit(job, None, None)
    }

    /// Like [`WorkerJobTable::submit`], for a crash-watched job. A suspect first waits for those that it must not run
    /// beside. Cancellation-safe.
    pub async fn submit_crash_watched(
        self: &Arc<Self>,
        job: WorkerJob,
        origin: JobRequestIdentity,
    ) -> Result<RunningJob, WorkerLostNotice> {
        let permits = match origin.suspicion {
            CrashSuspicionLevel::None => 0,
            CrashSuspicionLevel::Bystander => 1,
            CrashSuspicionLevel::Likely | CrashSuspicionLevel::LastChance => self.max_jobs as u32,
        };
        let mut isolation_permit = None;
        if permits > 0 {
            isolation_permit = self
                .isolation_permits
                .clone()
                .acquire_many_owned(permits)
                .await
                .ok();
        }
        let admitted = self.admit(job, Some(origin), isolation_permit);
        admitted.map_err(|reason| WorkerLostNotice {
            reason,
            crash: self.lock().crash.clone().map(Extensible),
        })
    }

    /// Gives the worker a job whatever its state and load.
    pub fn submit_probe(self: &Arc<Self>, job: WorkerJob) -> RunningJob {
        self.enqueue(self.lock(), JobEventInbox::new(&job, None, None), job)
    }

    fn admit(
        self: &Arc<Self>,
        job: WorkerJob,
        origin: Option<JobRequestIdentity>,
        isolation_permit: Option<OwnedSemaphorePermit>,
    ) -> Result<RunningJob, String> {
        let state = self.lock();
        let temporary_reason = state
            .fenced_reason
            .as_ref()
            .or(state.probes_only_reason.as_ref());
        if let Some(reason) = state.closed_reason.as_ref().or(temporary_reason) {
            return Err(reason.clone());
        }
        if state.inboxes.len() + state.failed_jobs.len() >= self.max_jobs {
            return Err(format!("the worker has {} jobs already", self.max_jobs));
        }
        if state.outbox.len() >= MAX_WORKER_OUTBOX_FRAMES {
            return Err("the worker takes no jobs at the moment".into());
        }
        let inbox = JobEventInbox::new(&job, origin, isolation_permit);
        Ok(self.enqueue(state, inbox, job))
    }

    fn enqueue(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, JobTableState>,
        inbox: JobEventInbox,
        job: WorkerJob,
    ) -> RunningJob {
        let inbox = Arc::new(inbox);
        state.last_id += 1;
        let id = state.last_id;
        if !probe::is_probe(&job) {
            let known_tokens = (job.prompt.len() + job.delivered.len()) as u32;
            (state.meter).add_prompt(id, job.turn, known_tokens, self.now());
            self.prefills_changed.notify_one();
        }
        state.inboxes.insert(id, inbox.clone());
        state.outbox.push(AgentToWorker::Submit { id, job });
        drop(state);
        self.outbox_filled.notify_one();
        RunningJob {
            jobs: self.clone(),
            id,
            inbox,
        }
    }

    /// Returns whether the worker has a job.
    pub fn is_busy(&self) -> bool {
        let state = self.lock();
        !state.inboxes.is_empty() || !state.failed_jobs.is_empty()
    }

    /// Waits until there are frames for the worker and takes all of them. Cancellation-safe.
    pub async fn take_outgoing(&self) -> Vec<AgentToWorker> {
        loop {
            let frames = std::mem::take(&mut self.lock().outbox);
            if !frames.is_empty() {
                return frames;
            }
            self.outbox_filled.notified().await;
        }
    }

    /// Distributes the events of a step. Events of cancelled jobs are dropped.
    pub fn deliver(&self, events: Vec<(u64, JobEvent)>) {
        let state = &mut *self.lock();
        let now = self.now();
        let is_coalescing = coalescing::interval(state.meter.running_answers()).is_some();
        let mut holds_tokens = false;
        for (id, event) in events {
            let Some(inbox) = state.inboxes.get(&id) else {
                continue;
            };
            if inbox.origin.is_some() {
                if let JobEvent::Failed {
                    retryable: true, ..
                } = event
                {
                    state.failed_jobs.push(DeferredJobFailure {
                        inbox: inbox.clone(),
                        error: event,
                    });
                    state.inboxes.remove(&id);
                    state.meter.remove_job(id, now);
                    self.job_failed.notify_one();
                    continue;
                }
                state.output_count += 1;
                state.cancelled_suspects.clear();
            }
            let is_output = matches!(
                event,
                JobEvent::Tokens { .. } | JobEvent::Embeddings { .. } | JobEvent::Done { .. }
            );
            let is_first_output = is_output && state.meter.record_output(id, now);
            if is_first_output {
                self.prefills_changed.notify_one();
            }
            let may_be_held = matches!(event, JobEvent::Tokens { .. } | JobEvent::Drafted(_));
            let has_ended = inbox.push_counted(event, &mut state.totals);
            if is_coalescing && may_be_held && !(is_first_output || has_ended || inbox.is_timed) {
                holds_tokens = true;
            } else {
                inbox.filled.notify_one();
            }
            if has_ended {
                state.inboxes.remove(&id);
                state.meter.remove_job(id, now);
            }
        }
        if holds_tokens {
            self.tokens_held.notify_one();
        }
    }

    /// Tells the jobs without output what the worker says about them.
    pub fn deliver_progress(&self, progress: WorkerProgress) {
        let state = &mut *self.lock();
        for job in progress.jobs {
            if let Some(inbox) = state.inboxes.get(&job.job_id) {
                inbox.push_progress(job, &mut state.totals);
                (state.meter).record_progress(job.job_id, job.unread_tokens, self.now());
            }
        }
    }

    /// What the worker has done, and has still to do.
    pub fn work(&self) -> WorkerWork {
        let state = self.lock();
        let mut work = state.totals.clone();
        for inbox in state.inboxes.values() {
            inbox.add_remaining_work(&mut work);
        }
        state.meter.report(&mut work, self.now());
        work
    }

    /// Waits until a prompt has arrived or has been read, which all controllers should learn at once.
    pub async fn prefills_changed(&self) {
        self.prefills_changed.notified().await;
    }

    /// A number that grows while the worker answers requests.
    pub fn output_count(&self) -> u64 {
        self.lock().output_count
    }

    /// Waits until the worker has failed watched jobs, and returns their number.
    pub async fn wait_for_failed_jobs(&self) -> usize {
        loop {
            let count = self.lock().failed_jobs.len();
            if count > 0 {
                return count;
            }
            self.job_failed.notified().await;
        }
    }

    /// Gives the first `count` failed jobs their errors. Later ones need a probe of their own.
    pub fn release_failed_jobs(&self, count: usize) {
        let failed = &mut self.lock().failed_jobs;
        for DeferredJobFailure { inbox, error } in failed.drain(..count.min(failed.len())) {
            inbox.push(error);
        }
    }

    /// Fails every job as retryable, and refuses later ones: the worker is gone.
    pub fn close(&self, reason: &str) {
        self.lock()
            .closed_reason
            .get_or_insert_with(|| reason.to_owned());
        self.fail_all(reason, |_| None);
        self.lock().outbox.clear();
    }

    /// With a reason, refuses new jobs and fails the running ones as retryable. With `None`, takes
    /// jobs again.
    pub fn fence(&self, reason: Option<&str>) {
        self.lock().fenced_reason = reason.map(str::to_owned);
        if let Some(reason) = reason {
            self.fail_all(reason, |_| None);
        }
    }

    /// Like [`WorkerJobTable::fence`], but the running jobs stay.
    pub fn set_probes_only(&self, reason: Option<&str>) {
        let mut state = self.lock();
        state.probes_only_reason = reason.map(str::to_owned);
        state.crash = None;
    }

    /// Ends every job, so that it continues elsewhere. `blame` gets the watched ones, and returns their crash.
    pub fn fail_all(
        &self,
        reason: &str,
        blame: impl FnOnce(Vec<CrashSuspectRequest>) -> Option<WorkerCrash>,
    ) {
        let state = &mut *self.lock();
        let mut ended = std::mem::take(&mut state.cancelled_suspects);
        ended.extend(state.failed_jobs.drain(..).map(|job| job.inbox));
        for (id, inbox) in state.inboxes.drain() {
            ended.push(inbox);
            state.meter.remove_job(id, self.now());
            state.outbox.push(AgentToWorker::Cancel { id });
        }
        if let Some(crash) = blame(
            ended
                .iter()
                .filter_map(|inbox| inbox.to_suspect())
                .collect(),
        ) {
            state.crash = Some(crash);
        }
        for inbox in ended {
            let reason = reason.to_owned();
            inbox.push(match inbox.origin {
                Some(_) => {
                    let crash = state.crash.clone().map(Extensible);
                    JobEvent::Lost(Box::new(Extensible(WorkerLostNotice { reason, crash })))
                }
                None => JobEvent::Failed {
                    reason,
                    retryable: true,
                },
            });
        }
        self.outbox_filled.notify_one();
    }

    fn cancel(&self, id: u64) {
        let mut state = self.lock();
        if let Some(inbox) = state.inboxes.remove(&id) {
            state.meter.remove_job(id, self.now());
            // A cancelled job that had outputs has usually reached a stop string.
            let is_unanswered = inbox
                .to_suspect()
                .is_some_and(|suspect| suspect.outputs == 0);
            if is_unanswered && state.cancelled_suspects.len() < MAX_CANCELLED_CRASH_SUSPECTS {
                state.cancelled_suspects.push(inbox);
            }
            state.outbox.push(AgentToWorker::Cancel { id });
            drop(state);
            self.outbox_filled.notify_one();
        }
    }
}

/// A job in a worker. Dropping it cancels the job, unless it has ended.
#[derive(Debug)]
pub struct RunningJob {
    jobs: Arc<WorkerJobTable>,
    id: u64,
    inbox: Arc<JobEventInbox>,
}

impl RunningJob {
    /// Takes tokens that the worker probably has cached out of the work that it reports.
    pub fn expect_cache_hit(&self, hit: ExpectedCacheHit) {
        self.jobs.lock().meter.expect_cached(self.id, hit.tokens);
    }

    /// Waits for the next event. Never returns after the last one. Cancellation-safe.
    pub async fn next_event(&self) -> JobEvent {
        loop {
            if let Some(event) = self.try_next_event() {
                return event;
            }
            self.inbox.filled.notified().await;
        }
    }
    /// Returns the next event if it has already arrived.
    pub fn try_next_event(&self) -> Option<JobEvent> {
        self.inbox.pop()
    }
}

impl Drop for RunningJob {
    fn drop(&mut self) {
        self.jobs.cancel(self.id);
        self.inbox.end_isolation();
    }
}

#[cfg(test)]
mod interleavings;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use izar_common::chat::{EmbeddingInputs, JobTask, TokenId, TokenLogprobs};

    use super::*;
    use izar_common::chat::{FinishReason, PriorityClass, SamplingOptions, TokenUsage};
    use izar_common::id::{Hash, TurnId};
    use izar_common::wire::faults::RequestRetryFingerprint;
    use izar_common::wire::work::{JobProgress, JobStage, PendingPrefill};
    use izar_common::wire::{self, WireMessage};

    pub(super) fn job(max_tokens: u32, delivered: usize) -> WorkerJob {
        let sampling = SamplingOptions {
            max_tokens,
            ..SamplingOptions::default()
        };
        WorkerJob {
            turn: TurnId(1),
            choice: 0,
            attempt: 0,
            deployment: "m".parse().unwrap(),
            revision: Hash([0; 32]),
            task: JobTask::Answer,
            prompt: vec![1],
            delivered: vec![9; delivered],
            sampling,
            cache_salt: [0; 16],
            numerics: None,
            class: PriorityClass::default(),
            sealed_request: Vec::new(),
        }
    }

    pub(super) fn tokens(position: u32, tokens: &[TokenId]) -> JobEvent {
        JobEvent::Tokens {
            position,
            tokens: tokens.to_vec(),
            logprobs: Vec::new(),
        }
    }

    pub(super) fn done() -> JobEvent {
        JobEvent::Done {
            finish: FinishReason::Stop,
            usage: TokenUsage::default(),
        }
    }

    fn drain(job: &RunningJob) -> Vec<JobEvent> {
        std::iter::from_fn(|| job.try_next_event()).collect()
    }

    #[test]
    fn vectors_come_in_events_that_fit_a_frame_and_in_order() {
        let jobs = Arc::new(WorkerJobTable::new(1));
        let task = JobTask::Embed(EmbeddingInputs {
            lengths: vec![1; 100],
            delivered: 10,
        });
        let running = jobs
            .submit(WorkerJob {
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
            assert!(wire::to_bytes(event).len() <= JobEvent::MAX_PAYLOAD_BYTES);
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
        let jobs = Arc::new(WorkerJobTable::new(1));
        let task = JobTask::Embed(EmbeddingInputs {
            lengths: vec![1],
            delivered: 0,
        });
        let running = jobs.submit(WorkerJob { task, ..job(5, 0) }).unwrap();
        jobs.deliver(vec![(1, tokens(0, &[1]))]);
        assert!(matches!(drain(&running)[..], [JobEvent::Failed { .. }]));
    }

    #[tokio::test]
    async fn consecutive_tokens_are_merged_while_nobody_reads() {
        let jobs = Arc::new(WorkerJobTable::new(1));
        let running = jobs.submit(job(100, 2)).unwrap();
        jobs.deliver(vec![(1, tokens(2, &[5])), (77, done())]);
        assert_eq!(running.next_event().await, tokens(2, &[5]));
        jobs.deliver(vec![
            (1, tokens(3, &[6])),
            (1, tokens(4, &[7, 8])),
            (1, done()),
            (1, done()),
        ]);
        assert_eq!(drain(&running), [tokens(3, &[6, 7, 8]), done()]);
        let sent = jobs.take_outgoing().await;
        drop(running);
        assert_eq!(
            (sent.len(), jobs.lock().outbox.len()),
            (1, 0),
            "a job that has ended is not cancelled"
        );
    }

    #[test]
    fn a_long_backlog_is_split_into_frames() {
        let jobs = Arc::new(WorkerJobTable::new(1));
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
        let jobs = Arc::new(WorkerJobTable::new(1));
        let mut asking = job(10_000, 0);
        asking.sampling.logprobs = Some(20);
        let running = jobs.submit(asking.clone()).unwrap();
        let of = |token: TokenId| TokenLogprobs {
            logprob: -(token as f32),
            top: vec![(TokenId::MAX, f32::MIN); 20],
        };
        for token in 0..600 {
            let position = token;
            let tokens = vec![token];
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
            let jobs = Arc::new(WorkerJobTable::new(1));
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
        let jobs = Arc::new(WorkerJobTable::new(1));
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
        let jobs = Arc::new(WorkerJobTable::new(1));
        let running = jobs.submit(job(3, 0)).unwrap();
        jobs.deliver(vec![(1, tokens(0, &[1]))]);
        jobs.fence(Some("its GPU is cordoned"));
        let failed = JobEvent::Failed {
            reason: "its GPU is cordoned".into(),
            retryable: true,
        };
        assert_eq!(drain(&running), [tokens(0, &[1]), failed]);
        assert!(!jobs.is_busy());
        assert_eq!(jobs.submit(job(3, 0)).unwrap_err(), "its GPU is cordoned");
        drop(running);
        let sent = jobs.take_outgoing().await;
        assert!(
            matches!(
                sent[..],
                [
                    AgentToWorker::Submit { id: 1, .. },
                    AgentToWorker::Cancel { id: 1 }
                ]
            ),
            "{sent:?}"
        );
        jobs.fence(None);
        assert!(jobs.submit(job(3, 0)).is_ok());
    }

    #[test]
    fn a_job_without_output_learns_of_progress_and_its_work_is_counted() {
        let jobs = Arc::new(WorkerJobTable::new(1));
        let running = [(); 2].map(|()| jobs.submit(job(2_000, 999)).unwrap());
        let progress = |job_id, stage, unread_tokens| JobProgress {
            job_id,
            stage,
            unread_tokens,
        };
        for unread_tokens in [900, 600] {
            jobs.deliver_progress(WorkerProgress {
                jobs: vec![
                    progress(1, JobStage::Reading, unread_tokens),
                    progress(2, JobStage::Waiting, 1_000),
                ],
            });
        }
        assert_eq!(drain(&running[1]), [JobEvent::Progress(JobStage::Waiting)]);
        let turn = TurnId(1);
        let prefill = |tokens| PendingPrefill { turn, tokens };
        let mut work = WorkerWork {
            requests: 2,
            read_tokens: 400,
            unread_tokens: 1_600,
            reading_tokens: 600,
            prefills: Some(vec![prefill(600), prefill(1_000)]),
            ..WorkerWork::default()
        };
        assert_eq!(jobs.work(), work);

        jobs.deliver(vec![(1, tokens(999, &[5, 6]))]);
        assert_eq!(drain(&running[0]), [tokens(999, &[5, 6])]);
        work.read_tokens = 1_000;
        work.written_tokens = 2;
        work.unread_tokens = 1_000;
        work.reading_tokens = 0;
        work.prefills = Some(vec![prefill(1_000)]);
        assert_eq!(jobs.work(), work);
    }

    #[test]
    fn jobs_with_a_grammar_are_counted_until_they_end() {
        let jobs = Arc::new(WorkerJobTable::new(1));
        let mut structured = job(3, 0);
        structured.sampling.grammar = Some(izar_common::chat::OutputGrammar::JsonObject);
        let _running = [structured, job(3, 0)].map(|job| jobs.submit(job).unwrap());
        let counts = || (jobs.work().requests, jobs.work().structured_requests);
        assert_eq!(counts(), (2, 1));

        jobs.deliver(vec![(1, done())]);
        assert_eq!(counts(), (1, 0));
    }

    #[test]
    fn a_suspect_runs_alone_only_for_its_first_outputs() {
        use CrashSuspicionLevel::{Bystander, LastChance, Likely};
        for (suspicion, outputs) in [(Bystander, 8), (Likely, 8), (LastChance, 64)] {
            let jobs = Arc::new(WorkerJobTable::new(4));
            let submit = |suspicion| {
                let origin = JobRequestIdentity {
                    request: RequestRetryFingerprint {
                        work: 1,
                        body: None,
                    },
                    key: "k".parse().unwrap(),
                    suspicion,
                };
                let submitting = jobs.submit_crash_watched(job(100, 0), origin);
                submitting.now_or_never()
            };
            let _first = submit(suspicion).unwrap().unwrap();
            for position in 0..outputs {
                assert!(submit(Likely).is_none(), "{suspicion:?} at {position}");
                jobs.deliver(vec![(1, tokens(position, &[1]))]);
            }
            assert!(submit(Likely).is_some());
            jobs.fail_all("it died", |suspects| {
                assert!(suspects.iter().all(|one| one.origin.suspicion < LastChance));
                None
            });
        }
    }

    #[tokio::test]
    async fn a_dropped_job_is_cancelled_once() {
        let jobs = Arc::new(WorkerJobTable::new(1));
        drop(jobs.submit(job(3, 0)).unwrap());
        let sent = jobs.take_outgoing().await;
        assert!(
            matches!(
                sent[..],
                [
                    AgentToWorker::Submit { id: 1, .. },
                    AgentToWorker::Cancel { id: 1 }
                ]
            ),
            "{sent:?}"
        );
    }

    #[tokio::test]
    async fn jobs_beyond_the_limit_or_a_stuck_worker_are_refused() {
        let jobs = Arc::new(WorkerJobTable::new(1));
        let running: Vec<_> = (0..MAX_JOBS_PER_BATCH_SLOT)
            .map(|_| jobs.submit(job(1, 0)).unwrap())
            .collect();
        assert_eq!(
            jobs.submit(job(1, 0)).unwrap_err(),
            "the worker has 32 jobs already"
        );
        drop(running);
        while jobs.lock().outbox.len() < MAX_WORKER_OUTBOX_FRAMES {
            drop(jobs.submit(job(1, 0)).unwrap());
        }
        assert_eq!(
            jobs.submit(job(1, 0)).unwrap_err(),
            "the worker takes no jobs at the moment"
        );
        assert_eq!(jobs.take_outgoing().await.len(), MAX_WORKER_OUTBOX_FRAMES);
        assert!(jobs.submit(job(1, 0)).is_ok());
    }
}
