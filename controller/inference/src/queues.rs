//! This controller's queues: one for each deployment and revision.
//!
//! The decisions are in `izar_scheduler::queue`; this file connects them to requests, agents and metrics. If a replica
//! has capacity and nothing is waiting, a request is dispatched at once. Otherwise it waits for its outcome on a
//! channel. A single task sends the outcomes: whenever a job has ended, an agent has reported, or a request has run out
//! of time.
//!
//! A request is represented by a [`QueuedRequest`] and later by a [`WorkerDispatchPermit`]. Dropping either removes the request
//! from its queue. No lock is held across an await.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::metrics::{ControllerMetrics, Counter, Histogram, MetricKind};
use izar_common::chat::{PriorityClass, TokenUsage};
use izar_common::id::{DeploymentId, Hash};
use izar_scheduler::queue::latency_model::JobMeasurement;
use izar_scheduler::queue::{
    DeploymentQueue, EnqueueDecision, MAX_WAITING_PER_TENANT, QueueRefusal, QueueRefusalReason,
    QueueRequest, QueueTicket, QueueWaitOutcome,
};
use serde::Serialize;
use tokio::sync::{Notify, oneshot};

use crate::error::Error;

/// How many queues are kept before idle ones are removed. Clusters have fewer deployments, but each
/// new revision leaves the queue of the old one behind.
const IDLE_QUEUE_SWEEP_THRESHOLD: usize = 1024;

/// How long a request waited and why it was refused, for `izar explain`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct QueueWaitTrace {
    pub class: PriorityClass,
    /// How many requests of its class or of more urgent ones were waiting when it arrived.
    pub ahead: u32,
    pub waited_ms: u64,
    /// Why it was refused, from `QueueRefusalReason::as_str`: `queue_full`, `tenant_full`, `displaced`, `wait`,
    /// `deadline` or `nobody`.
    #[serde(rename = "refused")]
    pub refusal_reason: Option<&'static str>,
    /// If it was refused: how long the answer was expected to take, including the wait.
    pub expected_ms: Option<u64>,
}

impl QueueWaitTrace {
    /// Whether it had to wait at all.
    pub fn has_waited(&self) -> bool {
        self.ahead > 0 || self.waited_ms > 0
    }
}

/// A handle to all queues. Cheap to clone.
#[derive(Clone)]
pub struct RequestQueues(Arc<RequestQueuesShared>);

struct RequestQueuesShared {
    agents: AgentConnectionPool,
    metrics: Arc<ControllerMetrics>,
    queues: Mutex<HashMap<(DeploymentId, Hash), Arc<RevisionRequestQueue>>>,
    /// Wakes the task that dispatches waiting requests.
    wake_dispatcher: Notify,
    /// How long a deployment may be without replicas before its waiting requests are refused.
    replica_wait_timeout: Duration,
}

/// The queue of one revision of a deployment, with its waiters and its metrics.
struct RevisionRequestQueue {
    deployment: DeploymentId,
    revision: Hash,
    state: Mutex<RevisionRequestQueueState>,
    /// How long requests waited, by class.
    wait_histograms: [Histogram; 3],
    /// Deadlines that were met and missed, by class.
    deadlines_met: [Counter; 3],
    deadlines_missed: [Counter; 3],
}

#[derive(Default)]
struct RevisionRequestQueueState {
    queue: DeploymentQueue,
    waiters: HashMap<QueueTicket, oneshot::Sender<QueueWaitOutcome>>,
    /// When the deployment lost its last replica.
    no_replica_since: Option<Instant>,
}

/// What happens to a request that enters a queue.
pub enum EnqueueOutcome {
    Dispatched(WorkerDispatchPermit),
    Queued(QueuedRequest),
    Refused(RefusedQueueRequest),
}

/// A refused request: the error for the client, and what `izar explain` shows.
#[derive(Debug)]
pub struct RefusedQueueRequest {
    pub error: Error,
    pub queue_wait: QueueWaitTrace,
}

impl RevisionRequestQueue {
    fn new(metrics: &ControllerMetrics, deployment: &DeploymentId, revision: Hash) -> Self {
        let name = deployment.as_str();
        let deadlines = |outcome| {
            PriorityClass::ALL.map(|class| {
                metrics
                    .deadlines
                    .with_labels(&[name, class.as_str(), outcome])
            })
        };
        Self {
            deployment: deployment.clone(),
            revision,
            state: Mutex::default(),
            wait_histograms: PriorityClass::ALL.map(|class| {
                metrics
                    .queue_wait_seconds
                    .with_labels(&[name, class.as_str()])
            }),
            deadlines_met: deadlines("met"),
            deadlines_missed: deadlines("missed"),
        }
    }

    fn lock(&self) -> MutexGuard<'_, RevisionRequestQueueState> {
        self.state
            .lock()
            .expect("no code panics while it holds this lock")
    }
}

impl RevisionRequestQueueState {
    /// Sends new outcomes to the requests that wait for them.
    fn send_outcomes(&mut self) {
        for (ticket, outcome) in self.queue.take_outcomes() {
            let waiter = self
                .waiters
                .remove(&ticket)
                .expect("every waiting request has a channel");
            // The request may just have been dropped. `QueuedRequest::drop` then cleans up.
            let _ = waiter.send(outcome);
        }
    }
}

impl RequestQueues {
    /// `replica_wait_timeout`: how long a deployment may be without replicas before its waiting requests are refused.
    pub fn new(
        agents: AgentConnectionPool,
        metrics: Arc<ControllerMetrics>,
        replica_wait_timeout: Duration,
    ) -> Self {
        let shared = RequestQueuesShared {
            agents,
            metrics: metrics.clone(),
            queues: Mutex::default(),
            wake_dispatcher: Notify::new(),
            replica_wait_timeout,
        };
        let queues = Self(Arc::new(shared));
        // A weak reference, because `shared` owns the metrics.
        let shared = Arc::downgrade(&queues.0);
        let help = "Requests that wait for a place in a worker's batch.";
        metrics.register_labeled(
            "izar_queue_length",
            help,
            MetricKind::Gauge,
            move |samples| {
                let Some(shared) = shared.upgrade() else {
                    return;
                };
                let mut lengths = HashMap::new();
                for revision_queue in shared.all_queues() {
                    for class in PriorityClass::ALL {
                        *lengths
                            .entry((revision_queue.deployment.clone(), class))
                            .or_insert(0) += revision_queue.lock().queue.waiting(class);
                    }
                }
                for ((deployment, class), length) in lengths {
                    let labels = [
                        ("deployment", deployment.as_str()),
                        ("class", class.as_str()),
                    ];
                    samples(&labels, f64::from(length));
                }
            },
        );
        let shared = Arc::downgrade(&queues.0);
        queues.0.agents.set_queue_source(move || {
            let revision_queues = shared
                .upgrade()
                .map_or_else(Vec::new, |shared| shared.all_queues());
            let waiting = revision_queues
                .iter()
                .filter(|revision_queue| !revision_queue.lock().queue.is_empty());
            waiting
                .map(|revision_queue| revision_queue.deployment.clone())
                .collect()
        });
        queues
    }

    /// The number of waiting requests, for each deployment that has any.
    pub fn lengths(&self) -> std::collections::BTreeMap<String, u64> {
        let mut lengths = std::collections::BTreeMap::new();
        for revision_queue in self.0.all_queues() {
            let waiting = PriorityClass::ALL
                .map(|class| u64::from(revision_queue.lock().queue.waiting(class)));
            *lengths
                .entry(revision_queue.deployment.to_string())
                .or_insert(0) += waiting.iter().sum::<u64>();
        }
        lengths.retain(|_, length| *length > 0);
        lengths
    }

    /// Puts a request into the queue of its deployment, unless it is dispatched or refused at once.
    pub fn enqueue(
        &self,
        deployment: &DeploymentId,
        revision: Hash,
        request: QueueRequest,
    ) -> EnqueueOutcome {
        let revision_queue = self.0.get_or_create(deployment, revision);
        let now = Instant::now();
        let class = request.class;
        let deadline = request.deadline;
        let mut state = revision_queue.lock();
        let capacity = self.0.agents.dispatch_capacity(deployment, revision);
        let queue_wait = QueueWaitTrace {
            class,
            ..QueueWaitTrace::default()
        };
        let new_permit = |ticket| {
            revision_queue.wait_histograms[class as usize].observe(Duration::ZERO);
            WorkerDispatchPermit::new(
                revision_queue.clone(),
                self.clone(),
                ticket,
                deadline,
                queue_wait,
                now,
            )
        };
        if capacity.ready_replicas == 0 {
            // Do not queue: `choose_worker` fails later, with an error that says why there is no replica.
            drop(state);
            return EnqueueOutcome::Dispatched(new_permit(None));
        }
        match state.queue.try_enqueue(request, capacity, now) {
            EnqueueDecision::Dispatched(ticket) => {
                drop(state);
                EnqueueOutcome::Dispatched(new_permit(Some(ticket)))
            }
            EnqueueDecision::Refused(refusal) => {
                // It displaced no other request, so there are no outcomes to send.
                drop(state);
                EnqueueOutcome::Refused(self.refuse(&revision_queue, refusal, queue_wait))
            }
            EnqueueDecision::Queued { ticket, ahead } => {
                let (sender, outcome) = oneshot::channel();
                state.waiters.insert(ticket, sender);
                // It may have displaced another request, or there may be capacity for it after all.
                state.queue.dispatch_waiting(capacity, now);
                state.send_outcomes();
                drop(state);
                self.0.wake_dispatcher.notify_one();
                let queue_wait = QueueWaitTrace {
                    ahead,
                    ..queue_wait
                };
                EnqueueOutcome::Queued(QueuedRequest {
                    revision_queue,
                    queues: self.clone(),
                    ticket,
                    outcome,
                    deadline,
                    queue_wait,
                    enqueued_at: now,
                })
            }
        }
    }

    /// Dispatches or refuses waiting requests for as long as it is polled.
    pub async fn run(self) {
        loop {
            let next_deadline = self.dispatch_all();
            tokio::select! {
                () = self.0.wake_dispatcher.notified() => {}
                () = self.0.agents.capacity_freed(), if next_deadline.is_some() => {}
                () = tokio::time::sleep_until(next_deadline.unwrap_or_else(Instant::now).into()), if next_deadline.is_some() => {}
            }
        }
    }

    /// Dispatches or refuses the requests that are due. Returns when to run again, or `None` if no request waits.
    fn dispatch_all(&self) -> Option<Instant> {
        let now = Instant::now();
        let next_deadline = self
            .0
            .all_queues()
            .into_iter()
            .filter_map(|revision_queue| self.dispatch_queue(&revision_queue, now))
            .min()?;
        // A little later, because the queue acts only once a deadline has passed.
        Some(next_deadline.max(now) + Duration::from_millis(1))
    }

    fn dispatch_queue(
        &self,
        revision_queue: &RevisionRequestQueue,
        now: Instant,
    ) -> Option<Instant> {
        let mut state = revision_queue.lock();
        if state.queue.is_empty() {
            state.no_replica_since = None;
            return None;
        }
        let capacity = self
            .0
            .agents
            .dispatch_capacity(&revision_queue.deployment, revision_queue.revision);
        if capacity.ready_replicas > 0 {
            state.no_replica_since = None;
        } else if now >= *state.no_replica_since.get_or_insert(now) + self.0.replica_wait_timeout {
            state.queue.refuse_all(QueueRefusalReason::NoWorker);
        }
        state.queue.dispatch_waiting(capacity, now);
        state.send_outcomes();
        state.queue.next_deadline()
    }

    fn refuse(
        &self,
        revision_queue: &RevisionRequestQueue,
        refusal: QueueRefusal,
        queue_wait: QueueWaitTrace,
    ) -> RefusedQueueRequest {
        let reason = refusal.reason.as_str();
        let class = queue_wait.class;
        self.0
            .metrics
            .queue_refused
            .with_labels(&[revision_queue.deployment.as_str(), class.as_str(), reason])
            .add(1);
        let expected_ms = refusal.expected_duration.as_millis() as u64;
        let error = refusal_error(&revision_queue.deployment, class, &refusal, expected_ms);
        RefusedQueueRequest {
            error,
            queue_wait: QueueWaitTrace {
                refusal_reason: Some(reason),
                expected_ms: Some(expected_ms),
                ..queue_wait
            },
        }
    }
}

impl RequestQueuesShared {
    /// Finds the queue of a deployment's revision, or creates it.
    fn get_or_create(
        &self,
        deployment: &DeploymentId,
        revision: Hash,
    ) -> Arc<RevisionRequestQueue> {
        let mut revision_queues = self
            .queues
            .lock()
            .expect("no code panics while it holds this lock");
        let id = (deployment.clone(), revision);
        if let Some(revision_queue) = revision_queues.get(&id) {
            return revision_queue.clone();
        }
        if revision_queues.len() >= IDLE_QUEUE_SWEEP_THRESHOLD {
            revision_queues.retain(|_, revision_queue| !revision_queue.lock().queue.is_idle());
        }
        let revision_queue = Arc::new(RevisionRequestQueue::new(
            &self.metrics,
            deployment,
            revision,
        ));
        revision_queues.insert(id, revision_queue.clone());
        revision_queue
    }

    fn all_queues(&self) -> Vec<Arc<RevisionRequestQueue>> {
        self.queues
            .lock()
            .expect("no code panics while it holds this lock")
            .values()
            .cloned()
            .collect()
    }
}

fn refusal_error(
    deployment: &DeploymentId,
    class: PriorityClass,
    refusal: &QueueRefusal,
    expected_ms: u64,
) -> Error {
    let retry_after_s = refusal.retry_after.as_secs() as u32;
    let reason = match refusal.reason {
        QueueRefusalReason::Deadline => {
            return Error::DeadlineUnreachable {
                expected_ms,
                retry_after_s,
            };
        }
        QueueRefusalReason::NoWorker => {
            return Error::NoReplica {
                reason: format!("no replica of {deployment} is ready any more"),
            };
        }
        QueueRefusalReason::QueueFull => format!("the queue of {deployment} is full"),
        QueueRefusalReason::TenantFull => {
            format!(
                "this tenant already has {MAX_WAITING_PER_TENANT} requests waiting for {deployment}"
            )
        }
        QueueRefusalReason::Displaced => format!(
            "the queue of {deployment} is full, and this tenant, project or user has more than its share of it"
        ),
        QueueRefusalReason::WaitTooLong => {
            format!(
                "{deployment} is busy, and the wait would be too long for a request of class {class}"
            )
        }
    };
    Error::QueueFull {
        reason,
        retry_after_s,
    }
}

/// A waiting request. Dropping this removes the request from its queue.
pub struct QueuedRequest {
    revision_queue: Arc<RevisionRequestQueue>,
    queues: RequestQueues,
    ticket: QueueTicket,
    outcome: oneshot::Receiver<QueueWaitOutcome>,
    deadline: Option<Instant>,
    queue_wait: QueueWaitTrace,
    enqueued_at: Instant,
}

impl QueuedRequest {
    /// Waits until the request is dispatched or refused. Cancellation-safe. Must not be called again after it has
    /// returned.
    pub async fn wait_for_dispatch(&mut self) -> Result<WorkerDispatchPermit, RefusedQueueRequest> {
        let outcome = (&mut self.outcome)
            .await
            .expect("the queue sends a verdict before it drops the channel");
        let now = Instant::now();
        let ticket = std::mem::take(&mut self.ticket);
        let waited = now - self.enqueued_at;
        let queue_wait = QueueWaitTrace {
            waited_ms: waited.as_millis() as u64,
            ..self.queue_wait
        };
        match outcome {
            QueueWaitOutcome::Dispatched => {
                self.revision_queue.wait_histograms[queue_wait.class as usize].observe(waited);
                Ok(WorkerDispatchPermit::new(
                    self.revision_queue.clone(),
                    self.queues.clone(),
                    Some(ticket),
                    self.deadline,
                    queue_wait,
                    now,
                ))
            }
            QueueWaitOutcome::Refused(refusal) => {
                Err(self
                    .queues
                    .refuse(&self.revision_queue, refusal, queue_wait))
            }
        }
    }
}

impl Drop for QueuedRequest {
    fn drop(&mut self) {
        // `wait_for_dispatch` leaves 0, which is no ticket, when the request was dispatched or refused.
        if self.ticket == 0 {
            return;
        }
        let mut state = self.revision_queue.lock();
        state.waiters.remove(&self.ticket);
        state.queue.cancel(self.ticket);
        // It may have been dispatched already, without having read its outcome.
        state.queue.finish(self.ticket, None, Instant::now());
        drop(state);
        self.queues.0.wake_dispatcher.notify_one();
    }
}

/// A request's permission to run on a worker. Dropping it tells the queue that the request has
/// ended.
pub struct WorkerDispatchPermit {
    revision_queue: Arc<RevisionRequestQueue>,
    queues: RequestQueues,
    /// `None`: the deployment had no replicas, so the request is not in its queue.
    ticket: Option<QueueTicket>,
    deadline: Option<Instant>,
    /// When the request was dispatched.
    dispatched_at: Instant,
    /// When its first token arrived.
    first_token_at: OnceLock<Instant>,
    /// At least one of its jobs had to move to another worker.
    has_failed_over: AtomicBool,
    queue_wait: QueueWaitTrace,
}

impl WorkerDispatchPermit {
    fn new(
        revision_queue: Arc<RevisionRequestQueue>,
        queues: RequestQueues,
        ticket: Option<QueueTicket>,
        deadline: Option<Instant>,
        queue_wait: QueueWaitTrace,
        dispatched_at: Instant,
    ) -> Self {
        let first_token_at = OnceLock::new();
        let has_failed_over = AtomicBool::new(false);
        Self {
            revision_queue,
            queues,
            ticket,
            deadline,
            dispatched_at,
            first_token_at,
            has_failed_over,
            queue_wait,
        }
    }

    pub fn queue_wait(&self) -> QueueWaitTrace {
        self.queue_wait
    }

    /// Whether a request for which no worker had capacity may try again, and still has time to.
    pub fn may_retry(&self) -> bool {
        let now = Instant::now();
        let retry_until = self.dispatched_at + self.queues.0.replica_wait_timeout;
        self.ticket.is_some()
            && now
                < self
                    .deadline
                    .map_or(retry_until, |deadline| deadline.min(retry_until))
    }

    /// Tells the queue that the request's jobs were routed, and now count as load of their workers. Until then, the
    /// queue keeps free slots for them.
    pub fn mark_counted_as_load(&self) {
        if let Some(ticket) = self.ticket {
            self.revision_queue
                .lock()
                .queue
                .mark_counted_as_load(ticket);
        }
    }

    /// Notes when the first token arrived.
    pub fn record_first_token(&self, now: Instant) {
        let _ = self.first_token_at.set(now);
    }

    /// Notes a failover: a job was sent to another worker. The queue then does not learn from its timing.
    pub fn mark_failover(&self) {
        self.has_failed_over.store(true, Relaxed);
    }

    /// Ends the request. `usage` is that of the whole answer, or `None` if the request failed.
    pub fn finish(mut self, usage: Option<TokenUsage>) {
        let now = Instant::now();
        let class = self.queue_wait.class as usize;
        let first_token_at = self.first_token_at.get().copied();
        let measurable = first_token_at
            .zip(usage)
            .filter(|_| !self.has_failed_over.load(Relaxed));
        self.release(measurable.map(|(first_token_at, usage)| JobMeasurement {
            answer_tokens: usage.completion_tokens,
            first_token_time: first_token_at - self.dispatched_at,
            total_time: now - self.dispatched_at,
        }));
        if let Some(deadline) = self.deadline {
            let is_met = usage.is_some() && now <= deadline;
            let counters = if is_met {
                &self.revision_queue.deadlines_met
            } else {
                &self.revision_queue.deadlines_missed
            };
            counters[class].add(1);
        }
    }

    fn release(&mut self, measurement: Option<JobMeasurement>) {
        let Some(ticket) = self.ticket.take() else {
            return;
        };
        let mut state = self.revision_queue.lock();
        state.queue.finish(ticket, measurement, Instant::now());
        if !state.queue.is_empty() {
            drop(state);
            self.queues.0.wake_dispatcher.notify_one();
        }
    }
}

impl Drop for WorkerDispatchPermit {
    fn drop(&mut self) {
        self.release(None);
    }
}
