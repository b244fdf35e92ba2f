//! This controller's queues: one for each deployment and revision.
//!
//! The decisions are in `izar_scheduler::queue`; this file connects them to requests, agents and metrics. If
//! there is room and nothing is waiting, a request passes at once. Otherwise it waits for a verdict
//! on a channel. A single task gives the verdicts: whenever a job has ended, an agent has reported,
//! or a request has run out of time.
//!
//! A request is represented by a guard, [`Waiting`] and later [`Pass`]. Dropping the guard removes
//! the request from its queue. No lock is held across an await.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use izar_cluster::agents::Agents;
use izar_cluster::metrics::{Counter, Histogram, Kind, Metrics};
use izar_common::chat::{Class, Usage};
use izar_common::id::{DeploymentId, Hash};
use izar_scheduler::queue::estimate::Lesson;
use izar_scheduler::queue::{
    Admission, Queue, Reason, Refusal, Request, TENANT_ENTRIES, Ticket, Verdict,
};
use serde::Serialize;
use tokio::sync::{Notify, oneshot};

use crate::error::Error;

/// How many queues are kept before idle ones are removed. Clusters have fewer deployments, but each
/// new revision leaves the queue of the old one behind.
const QUEUES: usize = 1024;

/// How long a request waited and why it was refused, for `izar explain`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Wait {
    pub class: Class,
    /// How many requests of its class or of more urgent ones were waiting when it arrived.
    pub ahead: u32,
    pub waited_ms: u64,
    /// Why it was refused: `queue_full`, `tenant_full`, `displaced`, `wait` or `deadline`.
    pub refused: Option<&'static str>,
    /// If it was refused: how long the answer was expected to take, including the wait.
    pub expected_ms: Option<u64>,
}

impl Wait {
    /// Whether it had to wait at all.
    pub fn waited(&self) -> bool {
        self.ahead > 0 || self.waited_ms > 0
    }
}

/// A handle to all queues. Cheap to clone.
#[derive(Clone)]
pub struct Queues(Arc<Inner>);

struct Inner {
    agents: Agents,
    metrics: Arc<Metrics>,
    lines: Mutex<HashMap<(DeploymentId, Hash), Arc<Line>>>,
    /// Wakes the task that gives verdicts.
    waiting: Notify,
    /// How long a deployment may be without replicas before its waiting requests are refused.
    patience: Duration,
}

/// One queue, its waiters and its metrics.
struct Line {
    deployment: DeploymentId,
    revision: Hash,
    core: Mutex<Core>,
    /// How long requests waited, by class.
    waits: [Histogram; 3],
    /// Deadlines that were met and missed, by class.
    met: [Counter; 3],
    missed: [Counter; 3],
}

#[derive(Default)]
struct Core {
    queue: Queue,
    waiters: HashMap<Ticket, oneshot::Sender<Verdict>>,
    /// When the deployment lost its last replica.
    no_replica_since: Option<Instant>,
}

/// What happens to a request that enters a queue.
pub enum Entered {
    Passed(Pass),
    Waits(Waiting),
    Refused(Refused),
}

/// A refused request: the error for the client, and what `izar explain` shows.
#[derive(Debug)]
pub struct Refused {
    pub error: Error,
    pub wait: Wait,
}

impl Line {
    fn new(metrics: &Metrics, deployment: &DeploymentId, revision: Hash) -> Self {
        let name = deployment.as_str();
        let deadlines = |outcome| {
            Class::ALL.map(|class| metrics.deadlines.with(&[name, class.as_str(), outcome]))
        };
        Self {
            deployment: deployment.clone(),
            revision,
            core: Mutex::default(),
            waits: Class::ALL.map(|class| metrics.queue_wait_seconds.with(&[name, class.as_str()])),
            met: deadlines("met"),
            missed: deadlines("missed"),
        }
    }

    fn core(&self) -> MutexGuard<'_, Core> {
        self.core
            .lock()
            .expect("no code panics while it holds this lock")
    }
}

impl Core {
    /// Sends new verdicts to the requests that wait for them.
    fn deliver(&mut self) {
        for (ticket, verdict) in self.queue.verdicts() {
            let waiter = self
                .waiters
                .remove(&ticket)
                .expect("every waiting request has a channel");
            // The request may just have been dropped. `Waiting::drop` then cleans up.
            let _ = waiter.send(verdict);
        }
    }
}

impl Queues {
    /// `patience`: how long a deployment may be without replicas before its waiting requests are
    /// refused.
    pub fn new(agents: Agents, metrics: Arc<Metrics>, patience: Duration) -> Self {
        let inner = Inner {
            agents,
            metrics: metrics.clone(),
            lines: Mutex::default(),
            waiting: Notify::new(),
            patience,
        };
        let queues = Self(Arc::new(inner));
        // A weak reference, because `inner` owns the metrics.
        let inner = Arc::downgrade(&queues.0);
        let help = "Requests that wait for a place in a worker's batch.";
        metrics.numbers("izar_queue_length", help, Kind::Gauge, move |samples| {
            let Some(inner) = inner.upgrade() else { return };
            let mut lengths = HashMap::new();
            for line in inner.all() {
                for class in Class::ALL {
                    *lengths.entry((line.deployment.clone(), class)).or_insert(0) +=
                        line.core().queue.waiting(class);
                }
            }
            for ((deployment, class), length) in lengths {
                let labels = [
                    ("deployment", deployment.as_str()),
                    ("class", class.as_str()),
                ];
                samples(&labels, f64::from(length));
            }
        });
        let inner = Arc::downgrade(&queues.0);
        queues.0.agents.watch_queues(move || {
            let lines = inner.upgrade().map_or_else(Vec::new, |inner| inner.all());
            let waiting = lines.iter().filter(|line| !line.core().queue.is_empty());
            waiting.map(|line| line.deployment.clone()).collect()
        });
        queues
    }

    /// The number of waiting requests, for each deployment that has any.
    pub fn lengths(&self) -> std::collections::BTreeMap<String, u64> {
        let mut lengths = std::collections::BTreeMap::new();
        for line in self.0.all() {
            let waiting = Class::ALL.map(|class| u64::from(line.core().queue.waiting(class)));
            *lengths.entry(line.deployment.to_string()).or_insert(0) += waiting.iter().sum::<u64>();
        }
        lengths.retain(|_, length| *length > 0);
        lengths
    }

    /// Puts a request into the queue of its deployment, unless it can pass or is refused at once.
    pub fn enter(&self, deployment: &DeploymentId, revision: Hash, request: Request) -> Entered {
        let (line, now, class) = (
            self.0.line(deployment, revision),
            Instant::now(),
            request.class,
        );
        let deadline = request.deadline;
        let mut core = line.core();
        let room = self.0.agents.room(deployment, revision);
        let wait = Wait {
            class,
            ..Wait::default()
        };
        let pass = |ticket| {
            line.waits[class as usize].observe(Duration::ZERO);
            Pass::new(line.clone(), self.clone(), ticket, deadline, wait, now)
        };
        if room.replicas == 0 {
            // The scheduler will say why there is no replica.
            drop(core);
            return Entered::Passed(pass(None));
        }
        match core.queue.offer(request, room, now) {
            Admission::Dispatched(ticket) => {
                drop(core);
                Entered::Passed(pass(Some(ticket)))
            }
            Admission::Refused(refusal) => {
                // It displaced no other request, so there are no verdicts to deliver.
                drop(core);
                Entered::Refused(self.refused(&line, refusal, wait))
            }
            Admission::Waits { ticket, ahead } => {
                let (sender, verdict) = oneshot::channel();
                core.waiters.insert(ticket, sender);
                // It may have displaced another request, or there may be room for it after all.
                core.queue.turn(room, now);
                core.deliver();
                drop(core);
                self.0.waiting.notify_one();
                let wait = Wait { ahead, ..wait };
                Entered::Waits(Waiting {
                    line,
                    queues: self.clone(),
                    ticket,
                    verdict,
                    deadline,
                    wait,
                    since: now,
                })
            }
        }
    }

    /// Gives verdicts for as long as it is polled.
    pub async fn run(self) {
        loop {
            let due = self.give_verdicts();
            tokio::select! {
                () = self.0.waiting.notified() => {}
                () = self.0.agents.freed(), if due.is_some() => {}
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {}
            }
        }
    }

    /// Gives the verdicts that are due. Returns when to look again, or `None` if no request waits.
    fn give_verdicts(&self) -> Option<Instant> {
        let now = Instant::now();
        let due = self
            .0
            .all()
            .into_iter()
            .filter_map(|line| self.give_verdicts_of(&line, now))
            .min()?;
        // A little later, because the queue acts only once a deadline has passed.
        Some(due.max(now) + Duration::from_millis(1))
    }

    fn give_verdicts_of(&self, line: &Line, now: Instant) -> Option<Instant> {
        let mut core = line.core();
        if core.queue.is_empty() {
            core.no_replica_since = None;
            return None;
        }
        let room = self.0.agents.room(&line.deployment, line.revision);
        if room.replicas > 0 {
            core.no_replica_since = None;
        } else if now >= *core.no_replica_since.get_or_insert(now) + self.0.patience {
            core.queue.refuse_all(Reason::Nobody);
        }
        core.queue.turn(room, now);
        core.deliver();
        core.queue.due()
    }

    fn refused(&self, line: &Line, refusal: Refusal, wait: Wait) -> Refused {
        let (why, class) = (refusal.why.as_str(), wait.class);
        self.0
            .metrics
            .queue_refused
            .with(&[line.deployment.as_str(), class.as_str(), why])
            .add(1);
        let expected_ms = refusal.expected.as_millis() as u64;
        let error = error(&line.deployment, class, &refusal, expected_ms);
        Refused {
            error,
            wait: Wait {
                refused: Some(why),
                expected_ms: Some(expected_ms),
                ..wait
            },
        }
    }
}

impl Inner {
    /// Finds the queue of a deployment's revision, or creates it.
    fn line(&self, deployment: &DeploymentId, revision: Hash) -> Arc<Line> {
        let mut lines = self
            .lines
            .lock()
            .expect("no code panics while it holds this lock");
        let id = (deployment.clone(), revision);
        if let Some(line) = lines.get(&id) {
            return line.clone();
        }
        if lines.len() >= QUEUES {
            lines.retain(|_, line| !line.core().queue.is_idle());
        }
        let line = Arc::new(Line::new(&self.metrics, deployment, revision));
        lines.insert(id, line.clone());
        line
    }

    fn all(&self) -> Vec<Arc<Line>> {
        self.lines
            .lock()
            .expect("no code panics while it holds this lock")
            .values()
            .cloned()
            .collect()
    }
}

fn error(deployment: &DeploymentId, class: Class, refusal: &Refusal, expected_ms: u64) -> Error {
    let retry_after_s = refusal.retry_after.as_secs() as u32;
    let reason = match refusal.why {
        Reason::Deadline => {
            return Error::DeadlineUnreachable {
                expected_ms,
                retry_after_s,
            };
        }
        Reason::Nobody => {
            return Error::NoReplica {
                reason: format!("no replica of {deployment} is ready any more"),
            };
        }
        Reason::Full => format!("the queue of {deployment} is full"),
        Reason::TenantFull => {
            format!("this tenant already has {TENANT_ENTRIES} requests waiting for {deployment}")
        }
        Reason::Displaced => format!(
            "the queue of {deployment} is full, and this tenant, project or user has more than its share of it"
        ),
        Reason::Wait => {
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
pub struct Waiting {
    line: Arc<Line>,
    queues: Queues,
    ticket: Ticket,
    verdict: oneshot::Receiver<Verdict>,
    deadline: Option<Instant>,
    wait: Wait,
    since: Instant,
}

impl Waiting {
    /// Waits for the verdict. Cancellation-safe. Must not be called again after it has returned.
    pub async fn verdict(&mut self) -> Result<Pass, Refused> {
        let verdict = (&mut self.verdict)
            .await
            .expect("the queue sends a verdict before it drops the channel");
        let (now, ticket) = (Instant::now(), std::mem::take(&mut self.ticket));
        let waited = now - self.since;
        let wait = Wait {
            waited_ms: waited.as_millis() as u64,
            ..self.wait
        };
        match verdict {
            Verdict::Dispatched => {
                self.line.waits[wait.class as usize].observe(waited);
                Ok(Pass::new(
                    self.line.clone(),
                    self.queues.clone(),
                    Some(ticket),
                    self.deadline,
                    wait,
                    now,
                ))
            }
            Verdict::Refused(refusal) => Err(self.queues.refused(&self.line, refusal, wait)),
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // `verdict` leaves 0, which is no ticket, when the request has passed or was refused.
        if self.ticket == 0 {
            return;
        }
        let mut core = self.line.core();
        core.waiters.remove(&self.ticket);
        core.queue.leave(self.ticket);
        // It may have been dispatched already, without having read its verdict.
        core.queue.ended(self.ticket, None, Instant::now());
        drop(core);
        self.queues.0.waiting.notify_one();
    }
}

/// A request's permission to run on a worker. Dropping it tells the queue that the request has
/// ended.
pub struct Pass {
    line: Arc<Line>,
    queues: Queues,
    /// `None`: the deployment had no replicas, so the request is not in its queue.
    ticket: Option<Ticket>,
    deadline: Option<Instant>,
    /// When the request was dispatched.
    since: Instant,
    /// When its first token arrived.
    first: OnceLock<Instant>,
    /// At least one of its jobs had to move to another worker.
    disturbed: AtomicBool,
    wait: Wait,
}

impl Pass {
    fn new(
        line: Arc<Line>,
        queues: Queues,
        ticket: Option<Ticket>,
        deadline: Option<Instant>,
        wait: Wait,
        since: Instant,
    ) -> Self {
        let (first, disturbed) = (OnceLock::new(), AtomicBool::new(false));
        Self {
            line,
            queues,
            ticket,
            deadline,
            since,
            first,
            disturbed,
            wait,
        }
    }

    pub fn wait(&self) -> Wait {
        self.wait
    }

    /// Whether a request that no worker had room for may try again, and still has time to.
    pub fn may_wait(&self) -> bool {
        let now = Instant::now();
        let longest = self.since + self.queues.0.patience;
        self.ticket.is_some()
            && now
                < self
                    .deadline
                    .map_or(longest, |deadline| deadline.min(longest))
    }

    /// Tells the queue that the scheduler has counted the request's jobs as load of their workers.
    pub fn placed(&self) {
        if let Some(ticket) = self.ticket {
            self.line.core().queue.placed(ticket);
        }
    }

    /// Notes when the first token arrived.
    pub fn first_token(&self, now: Instant) {
        let _ = self.first.set(now);
    }

    /// Notes that a job moved to another worker. The queue then does not learn from its timing.
    pub fn disturbed(&self) {
        self.disturbed.store(true, Relaxed);
    }

    /// Ends the request. `usage` is that of the whole answer, or `None` if the request failed.
    pub fn finish(mut self, usage: Option<Usage>) {
        let (now, class) = (Instant::now(), self.wait.class as usize);
        let first = self.first.get().copied();
        let undisturbed = first.zip(usage).filter(|_| !self.disturbed.load(Relaxed));
        self.end(undisturbed.map(|(first, usage)| Lesson {
            answer_tokens: usage.completion_tokens,
            first: first - self.since,
            whole: now - self.since,
        }));
        if let Some(deadline) = self.deadline {
            let met = usage.is_some() && now <= deadline;
            let counters = if met {
                &self.line.met
            } else {
                &self.line.missed
            };
            counters[class].add(1);
        }
    }

    fn end(&mut self, lesson: Option<Lesson>) {
        let Some(ticket) = self.ticket.take() else {
            return;
        };
        let mut core = self.line.core();
        core.queue.ended(ticket, lesson, Instant::now());
        if !core.queue.is_empty() {
            drop(core);
            self.queues.0.waiting.notify_one();
        }
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        self.end(None);
    }
}
