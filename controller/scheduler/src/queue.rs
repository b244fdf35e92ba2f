//! The queue of one deployment on one controller: requests that wait for a batch slot in a worker.
//!
//! The most urgent class comes first, but one of every `DISPATCHES_PER_BATCH_CLASS_REQUEST` dispatches goes to class `Batch`,
//! so that it does not starve. Within a class, tenants share by weight, measured in tokens (start-time fair queueing,
//! Goyal et al. 1996): a tenant that was idle starts level with the others and gains nothing by having waited. Within a
//! tenant, projects are served round-robin, and then end users, while explicit deadlines keep their order
//! (`tenant_queue`). Admission control refuses a request on arrival if it cannot meet its deadline, rather than
//! computing it for nobody.
//!
//! Pure: times are arguments. Soft state: if the controller fails, only the waiting requests are
//! lost. The queue never sees the content of a request.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use izar_common::chat::PriorityClass;
use izar_common::id::{ProjectId, TenantId};

mod class_queue;
pub mod latency_model;
mod predictor;
mod round_robin;
mod tenant_queue;
#[cfg(test)]
mod tests;
mod wait_bound;

use class_queue::{PriorityClassQueue, QueueEntry, QueueSortKey, QueueTotals};
use latency_model::{JobEstimate, JobMeasurement, JobSize};
use predictor::LatencyPredictor;
use tenant_queue::TenantQueue;
use wait_bound::{CompetingTenant, QueueWaitEstimator, WaitEstimatorInputs};

/// Requests that may wait for one deployment. This is half of the turns that a controller accepts
/// by default (`limits.turns`), so that one deployment cannot take them all. At a few KiB each,
/// they take some megabytes.
pub const MAX_WAITING_REQUESTS: usize = 2048;
/// Requests of one tenant that may wait. A single tenant leaves half of the queue to others, so
/// that these need not displace anyone.
pub const MAX_WAITING_PER_TENANT: usize = MAX_WAITING_REQUESTS / 2;

/// One of this many dispatches goes to the priority class `Batch` while any request of that class waits.
pub const DISPATCHES_PER_BATCH_CLASS_REQUEST: u32 = 10;

/// Time for the whole answer of an urgent request. This class is for answers that are useless
/// later.
pub const URGENT_CLASS_ANSWER_TIMEOUT: Duration = Duration::from_millis(200);
/// How long interactive requests wait at most; no user waits for longer. Batch requests could wait longer, but a
/// connection without any data does not live longer than `MAX_BATCH_CLASS_WAIT`.
pub const MAX_INTERACTIVE_WAIT: Duration = Duration::from_secs(120);
pub const MAX_BATCH_CLASS_WAIT: Duration = Duration::from_secs(600);

/// Time that is reserved before a deadline for sending the answer to the client.
pub const ANSWER_DELIVERY_DEADLINE_MARGIN: Duration = Duration::from_millis(5);
/// Expected waiting times are multiplied by this, because later requests may overtake and jobs may
/// take longer than expected.
const QUEUE_WAIT_SAFETY_FACTOR: f64 = 1.25;
/// A job that has exceeded its expected time is expected to take this fraction of its running time
/// more.
const OVERDUE_JOB_REMAINING_TIME_FRACTION: f64 = 0.1;
/// A tenant still counts as active for this long after its last request.
const TENANT_IDLE_AFTER: Duration = Duration::from_secs(1);
/// The longest `retry_after`: predictions beyond it would be guesses.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);

/// Identifies a request that waits or runs.
pub type QueueTicket = u64;

/// A new request, as far as the queue needs to know it.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueRequest {
    pub class: PriorityClass,
    pub tenant: TenantId,
    pub sender: RequestOriginator,
    /// The tenant's share relative to others; at least 1.
    pub weight: u32,
    /// When the whole answer must have arrived.
    pub deadline: Option<Instant>,
    pub size: JobSize,
}

/// Who sends a request, within its tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestOriginator {
    pub project: ProjectId,
    /// Distinguishes a project's end users. All requests that name none count as one user's.
    pub user: Option<u64>,
}

impl Default for RequestOriginator {
    fn default() -> Self {
        Self {
            project: ProjectId::new("default").expect("this is a valid name"),
            user: None,
        }
    }
}

/// The free capacity of a deployment's workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DispatchCapacity {
    /// Replicas that are ready.
    pub ready_replicas: u32,
    /// Jobs that may be sent now: the free batch slots, plus a few, so that no worker waits for its next job.
    pub free_slots: u32,
    /// Additional jobs that only urgent requests may use.
    pub urgent_reserve: u32,
    /// Urgent jobs that may run at the same time.
    pub max_urgent_jobs: u32,
}

/// The decision about a new request.
#[derive(Debug, Clone, PartialEq)]
pub enum EnqueueDecision {
    Dispatched(QueueTicket),
    /// The request waits, and a [`QueueWaitOutcome`] follows. `ahead` counts the waiting requests of its class and of more
    /// urgent ones.
    Queued {
        ticket: QueueTicket,
        ahead: u32,
    },
    Refused(QueueRefusal),
}

/// The decision about a request that waited.
#[derive(Debug, Clone, PartialEq)]
pub enum QueueWaitOutcome {
    Dispatched,
    Refused(QueueRefusal),
}

/// Why a request is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueRefusalReason {
    /// The queue is full.
    QueueFull,
    /// The tenant has used up its part of the queue.
    TenantFull,
    /// A tenant, project or user that has less than its share needed the space in the queue.
    Displaced,
    /// The request would have to wait, or has waited, longer than its class allows.
    WaitTooLong,
    /// The answer would not be complete by the deadline.
    Deadline,
    /// No worker is left to compute it.
    NoWorker,
}

impl QueueRefusalReason {
    pub fn as_str(self) -> &'static str {
        match self {
            QueueRefusalReason::QueueFull => "queue_full",
            QueueRefusalReason::TenantFull => "tenant_full",
            QueueRefusalReason::Displaced => "displaced",
            QueueRefusalReason::WaitTooLong => "wait",
            QueueRefusalReason::Deadline => "deadline",
            QueueRefusalReason::NoWorker => "nobody",
        }
    }
}

/// A refusal, with what the client needs to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueRefusal {
    pub reason: QueueRefusalReason,
    /// When such a request would be accepted if no others arrived.
    pub retry_after: Duration,
    /// How long the answer would have taken, including the wait.
    pub expected_duration: Duration,
}

/// A tenant's state in the fair queueing.
#[derive(Debug)]
struct FairShareAccount {
    weight: f64,
    /// Virtual time: the tokens that it has received, divided by its weight.
    virtual_start: f64,
    /// The number of its waiting requests.
    waiting: u32,
    last_seen: Instant,
}

/// A request that was dispatched and has not ended.
#[derive(Debug)]
struct RunningRequest {
    request: QueueRequest,
    estimate: JobEstimate,
    dispatched_at: Instant,
    /// Jobs per replica when it was dispatched, including its own.
    load: f64,
    /// Whether its jobs were routed, so that the workers' free slots already account for them.
    is_counted_as_load: bool,
    /// The contention period in which its tenant was charged for it.
    charged_period: Option<u64>,
    /// Whether it runs to test an estimate that says it will be late.
    is_estimate_probe: bool,
}

impl RunningRequest {
    /// Expected seconds until it ends.
    fn remaining_s(&self, now: Instant) -> f64 {
        let elapsed_s = (now - self.dispatched_at).as_secs_f64();
        (self.estimate.expected_s - elapsed_s).max(OVERDUE_JOB_REMAINING_TIME_FRACTION * elapsed_s)
    }
}

/// The queue of one deployment.
#[derive(Debug, Default)]
pub struct DeploymentQueue {
    last_ticket: QueueTicket,
    class_queues: [PriorityClassQueue; 3],
    positions: HashMap<QueueTicket, QueuePosition>,
    /// The latest time at which each request must be dispatched.
    dispatch_deadlines: BTreeSet<(Instant, QueueTicket)>,
    accounts: BTreeMap<TenantId, FairShareAccount>,
    /// The virtual time at which new tenants start.
    virtual_time: f64,
    /// When a request last had to wait. `contention_period` counts how often that began anew.
    last_contended: Option<Instant>,
    contention_period: u64,
    /// Dispatches since the last one of class `Batch`, counted while any request of that class
    /// waits.
    dispatches_since_batch: u32,
    running: HashMap<QueueTicket, RunningRequest>,
    /// All running jobs; those among them that do not count as load of a worker yet; and the urgent ones.
    running_jobs: u32,
    uncounted_jobs: u32,
    urgent_jobs: u32,
    /// Seconds of recently dispatched work, by class.
    recent_work_s: [f64; 3],
    predictor: LatencyPredictor,
    /// Urgent jobs have their own predictor. Other jobs pause for them, so their times say nothing about urgent ones.
    urgent_predictor: LatencyPredictor,
    outcomes: Vec<(QueueTicket, QueueWaitOutcome)>,
}

/// Where a waiting request is in the class queues.
#[derive(Debug)]
struct QueuePosition {
    class: PriorityClass,
    tenant: TenantId,
    key: QueueSortKey,
}

impl DeploymentQueue {
    /// Number of waiting requests.
    pub fn len(&self) -> usize {
        self.positions.len()
    }
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }
    /// Whether nothing waits or runs.
    pub fn is_idle(&self) -> bool {
        self.is_empty() && self.running.is_empty()
    }
    /// Number of waiting requests of a class.
    pub fn waiting(&self, class: PriorityClass) -> u32 {
        self.class_queues[class as usize].totals().entries
    }
    /// Returns the outcomes since the last call. Each waiting request gets one.
    pub fn take_outcomes(&mut self) -> Vec<(QueueTicket, QueueWaitOutcome)> {
        std::mem::take(&mut self.outcomes)
    }
    /// When to call `dispatch_waiting` again at the latest.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.dispatch_deadlines.first().map(|(at, _)| *at)
    }

    /// Dispatches a new request, lets it wait, or refuses it.
    pub fn try_enqueue(
        &mut self,
        request: QueueRequest,
        capacity: DispatchCapacity,
        now: Instant,
    ) -> EnqueueDecision {
        let load = self.load_per_replica(request.class, &capacity);
        let estimate = self
            .predictor_mut(request.class)
            .model
            .estimate(request.size, load);
        let free_slots = capacity.free_slots.saturating_sub(self.uncounted_jobs);
        let can_dispatch_now = match request.class {
            PriorityClass::Urgent => {
                self.class_queues[PriorityClass::Urgent as usize].is_empty()
                    && self.can_dispatch_urgent(&request, free_slots, &capacity)
            }
            _ => self.is_empty() && free_slots > 0,
        };
        if can_dispatch_now {
            // An urgent request that is alone can make no other one late, so it needs no margin.
            let is_alone = request.class == PriorityClass::Urgent && self.urgent_jobs == 0;
            let needed_s = if is_alone {
                estimate.expected_s
            } else {
                estimate.upper_bound_s
            };
            let is_late = request.deadline.is_some_and(|deadline| {
                now + clamped_duration(needed_s) + ANSWER_DELIVERY_DEADLINE_MARGIN > deadline
            });
            if is_late && !self.predictor_mut(request.class).admit_probe(now) {
                return EnqueueDecision::Refused(self.refusal(
                    QueueRefusalReason::Deadline,
                    &request,
                    &estimate,
                    0.0,
                    &capacity,
                    now,
                ));
            }
            self.last_ticket += 1;
            let ticket = self.last_ticket;
            self.record_dispatch(ticket, request, estimate, is_late, &capacity, now);
            return EnqueueDecision::Dispatched(ticket);
        }
        self.enqueue(request, estimate, capacity, now)
    }

    fn enqueue(
        &mut self,
        request: QueueRequest,
        estimate: JobEstimate,
        capacity: DispatchCapacity,
        now: Instant,
    ) -> EnqueueDecision {
        let entry = QueueEntry {
            ticket: self.last_ticket + 1,
            arrived_at: now,
            dispatch_deadline: dispatch_deadline(&request, &estimate, now),
            request,
            estimate,
        };
        let (wait_s, refusal_reason) = self.predict_wait(&entry, &capacity, now);
        let refusal_reason =
            refusal_reason.or_else(|| self.displace_if_full(&entry, &capacity, now).err());
        if let Some(reason) = refusal_reason {
            return EnqueueDecision::Refused(self.refusal(
                reason,
                &entry.request,
                &estimate,
                wait_s,
                &capacity,
                now,
            ));
        }
        let ticket = entry.ticket;
        self.last_ticket = ticket;
        self.record_contention(now);
        let virtual_time = self.virtual_time;
        let class = entry.request.class;
        let account = self.account_mut(&entry.request, now);
        if account.waiting == 0 {
            account.virtual_start = account.virtual_start.max(virtual_time);
        }
        account.waiting += 1;
        let tenant = entry.request.tenant.clone();
        let key = entry.sort_key();
        self.positions
            .insert(ticket, QueuePosition { class, tenant, key });
        self.dispatch_deadlines
            .insert((entry.dispatch_deadline, ticket));
        let ahead = PriorityClass::ALL
            .iter()
            .filter(|other_class| **other_class <= class)
            .map(|other_class| self.waiting(*other_class))
            .sum();
        self.class_queues[class as usize].insert(entry);
        EnqueueDecision::Queued { ticket, ahead }
    }

    /// Removes a waiting request. Does nothing if it already has an outcome.
    pub fn cancel(&mut self, ticket: QueueTicket) {
        if self.positions.contains_key(&ticket) {
            self.remove_waiting(ticket);
        }
    }

    /// Records that the jobs of a dispatched request were routed, so that the workers' free slots account for them.
    pub fn mark_counted_as_load(&mut self, ticket: QueueTicket) {
        if let Some(running) = self
            .running
            .get_mut(&ticket)
            .filter(|running| !running.is_counted_as_load)
        {
            running.is_counted_as_load = true;
            self.uncounted_jobs -= running.request.size.choices;
        }
    }

    /// Records the end of a dispatched request. `measurement` says how long it took, if nothing disturbed it.
    pub fn finish(
        &mut self,
        ticket: QueueTicket,
        measurement: Option<JobMeasurement>,
        now: Instant,
    ) {
        self.mark_counted_as_load(ticket);
        let Some(running) = self.running.remove(&ticket) else {
            return;
        };
        let RunningRequest {
            request, estimate, ..
        } = &running;
        self.running_jobs -= request.size.choices;
        if request.class == PriorityClass::Urgent {
            self.urgent_jobs -= request.size.choices;
        }
        if self
            .predictor_mut(request.class)
            .record_end(&running, measurement, now)
        {
            self.reestimate(request.class, running.load);
        }
        if let Some(measurement) = measurement
            && running.charged_period == Some(self.contention_period)
            && let Some(account) = self.accounts.get_mut(&request.tenant)
        {
            let tokens =
                f64::from(request.size.prompt_tokens) + f64::from(measurement.answer_tokens);
            account.virtual_start += (tokens - estimate.tokens) / account.weight;
        }
    }

    /// Applies the new latency model of a class to the requests that were estimated with the old one.
    fn reestimate(&mut self, class: PriorityClass, load: f64) {
        let model = self.predictor_mut(class).model.clone();
        let shares_model = |other: &PriorityClass| {
            (*other == PriorityClass::Urgent) == (class == PriorityClass::Urgent)
        };
        for running in self.running.values_mut() {
            if shares_model(&running.request.class) {
                running.estimate.expected_s = model.estimate(running.request.size, load).expected_s;
            }
        }
        for class in PriorityClass::ALL.into_iter().filter(shares_model) {
            self.class_queues[class as usize].update_estimates(|entry| {
                self.dispatch_deadlines
                    .remove(&(entry.dispatch_deadline, entry.ticket));
                entry.estimate = model.estimate(entry.request.size, load);
                entry.dispatch_deadline =
                    dispatch_deadline(&entry.request, &entry.estimate, entry.arrived_at);
                self.dispatch_deadlines
                    .insert((entry.dispatch_deadline, entry.ticket));
            });
        }
    }

    /// Refuses waiting requests that can no longer be in time, and dispatches others as far as there is capacity.
    pub fn dispatch_waiting(&mut self, capacity: DispatchCapacity, now: Instant) {
        while let Some(&(deadline_at, ticket)) = self.dispatch_deadlines.first()
            && deadline_at < now
        {
            let entry = self.remove_waiting(ticket);
            let reason = if entry.dispatch_deadline
                < entry.arrived_at + max_wait(&entry.request, &entry.estimate)
            {
                QueueRefusalReason::Deadline
            } else {
                QueueRefusalReason::WaitTooLong
            };
            // Estimate the wait of the same request if it were sent again now.
            let retried = QueueEntry {
                arrived_at: now,
                ..entry.clone()
            };
            let (wait_s, _) = self.predict_wait(&retried, &capacity, now);
            let request = QueueRequest {
                deadline: entry
                    .request
                    .deadline
                    .map(|deadline| now + (deadline - entry.arrived_at)),
                ..entry.request
            };
            let refusal = self.refusal(reason, &request, &entry.estimate, wait_s, &capacity, now);
            self.outcomes
                .push((ticket, QueueWaitOutcome::Refused(refusal)));
        }
        if !self.is_empty() {
            self.record_contention(now);
        }
        while let Some(ticket) = self.next_to_dispatch(&capacity) {
            let QueuePosition { class, tenant, .. } = &self.positions[&ticket];
            self.class_queues[*class as usize].advance_round_robin(tenant);
            let entry = self.remove_waiting(ticket);
            self.record_dispatch(ticket, entry.request, entry.estimate, false, &capacity, now);
            self.outcomes.push((ticket, QueueWaitOutcome::Dispatched));
        }
    }

    /// Refuses all waiting requests.
    pub fn refuse_all(&mut self, reason: QueueRefusalReason) {
        let mut tickets: Vec<QueueTicket> = self.positions.keys().copied().collect();
        tickets.sort_unstable();
        for ticket in tickets {
            self.remove_waiting(ticket);
            let refusal = QueueRefusal {
                reason,
                retry_after: Duration::from_secs(1),
                expected_duration: Duration::ZERO,
            };
            self.outcomes
                .push((ticket, QueueWaitOutcome::Refused(refusal)));
        }
    }

    /// Returns the next request to dispatch, if there is capacity for one.
    fn next_to_dispatch(&self, capacity: &DispatchCapacity) -> Option<QueueTicket> {
        let free_slots = capacity.free_slots.saturating_sub(self.uncounted_jobs);
        if let Some(entry) = self.first_of_class(PriorityClass::Urgent)
            && self.can_dispatch_urgent(&entry.request, free_slots, capacity)
        {
            return Some(entry.ticket);
        }
        if free_slots == 0 {
            return None;
        }
        let first_batch = self.first_of_class(PriorityClass::Batch);
        let is_batch_due = self.dispatches_since_batch + 1 >= DISPATCHES_PER_BATCH_CLASS_REQUEST;
        match self.first_of_class(PriorityClass::Interactive) {
            Some(entry) if first_batch.is_none() || !is_batch_due => Some(entry.ticket),
            _ => first_batch.map(|entry| entry.ticket),
        }
    }

    /// Returns the first request of the tenant with the lowest virtual time.
    fn first_of_class(&self, class: PriorityClass) -> Option<&QueueEntry> {
        let virtual_start = |tenant: &TenantId| self.accounts[tenant].virtual_start;
        let tenant_queues = self.class_queues[class as usize].tenant_queues();
        tenant_queues
            .min_by(|a, b| virtual_start(a.0).total_cmp(&virtual_start(b.0)))?
            .1
            .first()
    }

    fn can_dispatch_urgent(
        &self,
        request: &QueueRequest,
        free_slots: u32,
        capacity: &DispatchCapacity,
    ) -> bool {
        free_slots + capacity.urgent_reserve > 0
            && (self.urgent_jobs == 0
                || self.urgent_jobs + request.size.choices <= capacity.max_urgent_jobs)
    }

    /// Removes a request from the queue.
    fn remove_waiting(&mut self, ticket: QueueTicket) -> QueueEntry {
        let QueuePosition { class, tenant, key } = self
            .positions
            .remove(&ticket)
            .expect("a waiting entry has a position");
        let entry = self.class_queues[class as usize].remove(&tenant, &key);
        self.dispatch_deadlines
            .remove(&(entry.dispatch_deadline, ticket));
        self.accounts
            .get_mut(&tenant)
            .expect("a waiting tenant has an account")
            .waiting -= 1;
        entry
    }

    /// Records a dispatch.
    fn record_dispatch(
        &mut self,
        ticket: QueueTicket,
        request: QueueRequest,
        estimate: JobEstimate,
        is_estimate_probe: bool,
        capacity: &DispatchCapacity,
        now: Instant,
    ) {
        let load = self.load_per_replica(request.class, capacity);
        let is_contended = self
            .last_contended
            .is_some_and(|last| last + TENANT_IDLE_AFTER > now);
        let charged_period = is_contended.then_some(self.contention_period);
        if is_contended {
            let account = self.account_mut(&request, now);
            account.virtual_start += estimate.tokens / account.weight;
            let waiting = self.accounts.values().filter(|account| account.waiting > 0);
            let min_start = waiting
                .map(|account| account.virtual_start)
                .min_by(f64::total_cmp);
            self.virtual_time = self.virtual_time.max(min_start.unwrap_or(0.0));
        }
        match request.class {
            _ if self.class_queues[PriorityClass::Batch as usize].is_empty() => {
                self.dispatches_since_batch = 0
            }
            PriorityClass::Batch => self.dispatches_since_batch = 0,
            _ => self.dispatches_since_batch += 1,
        }
        if request.class == PriorityClass::Urgent {
            self.urgent_jobs += request.size.choices;
        }
        self.running_jobs += request.size.choices;
        self.uncounted_jobs += request.size.choices;
        for (class, work) in self.recent_work_s.iter_mut().enumerate() {
            // This average covers about the last hundred dispatches.
            *work = 0.99 * *work
                + if class == request.class as usize {
                    estimate.expected_s
                } else {
                    0.0
                };
        }
        self.running.insert(
            ticket,
            RunningRequest {
                request,
                estimate,
                dispatched_at: now,
                load,
                is_counted_as_load: false,
                is_estimate_probe,
                charged_period,
            },
        );
    }

    /// Returns the tenant's account. A new one starts level with the others.
    fn account_mut(&mut self, request: &QueueRequest, now: Instant) -> &mut FairShareAccount {
        let virtual_start = self.virtual_time;
        if !self.accounts.contains_key(&request.tenant) {
            // Forget tenants that neither wait nor have received more than their share.
            self.accounts.retain(|_, account| {
                account.waiting > 0
                    || account.virtual_start > virtual_start
                    || account.last_seen + TENANT_IDLE_AFTER > now
            });
        }
        let weight = f64::from(request.weight.max(1));
        let new_account = || FairShareAccount {
            weight,
            virtual_start,
            waiting: 0,
            last_seen: now,
        };
        let account = self
            .accounts
            .entry(request.tenant.clone())
            .or_insert_with(new_account);
        account.weight = weight;
        account.last_seen = now;
        account
    }

    /// Records that a request has to wait. If none had to for a while, all accounts are reset:
    /// dispatches during that time took nothing from other tenants.
    fn record_contention(&mut self, now: Instant) {
        if self.is_empty()
            && self
                .last_contended
                .is_none_or(|last| last + TENANT_IDLE_AFTER <= now)
        {
            self.accounts.clear();
            self.virtual_time = 0.0;
            self.contention_period += 1;
        }
        self.last_contended = Some(now);
    }

    fn predictor_mut(&mut self, class: PriorityClass) -> &mut LatencyPredictor {
        match class {
            PriorityClass::Urgent => &mut self.urgent_predictor,
            PriorityClass::Interactive | PriorityClass::Batch => &mut self.predictor,
        }
    }

    /// Jobs per replica that share their steps with a new one of this class, including it.
    fn load_per_replica(&self, class: PriorityClass, capacity: &DispatchCapacity) -> f64 {
        let jobs = match class {
            PriorityClass::Urgent => self.urgent_jobs,
            PriorityClass::Interactive | PriorityClass::Batch => self.running_jobs,
        };
        f64::from(jobs + 1) / f64::from(capacity.ready_replicas.max(1))
    }

    /// Returns how long a new request would wait, in seconds, and a reason to refuse it: it would
    /// be late itself, or make other requests of its tenant late.
    fn predict_wait(
        &self,
        entry: &QueueEntry,
        capacity: &DispatchCapacity,
        now: Instant,
    ) -> (f64, Option<QueueRefusalReason>) {
        let request = &entry.request;
        let estimator = self.wait_estimator(entry, capacity, now);
        let tenant_queue = self.class_queues[request.class as usize].tenant_queue(&request.tenant);
        let ahead = tenant_queue.map_or(QueueTotals::default(), |tenant_queue| {
            tenant_queue.totals_ahead(entry)
        });
        let wait_s = estimator.wait_s(ahead);
        let finish_time = |wait_s: f64, upper_bound_s: f64| {
            now + clamped_duration(wait_s * QUEUE_WAIT_SAFETY_FACTOR + upper_bound_s)
                + ANSWER_DELIVERY_DEADLINE_MARGIN
        };
        if request
            .deadline
            .is_some_and(|deadline| finish_time(wait_s, entry.estimate.upper_bound_s) > deadline)
        {
            return (wait_s, Some(QueueRefusalReason::Deadline));
        }
        if clamped_duration(wait_s) > max_wait(request, &entry.estimate) {
            return (wait_s, Some(QueueRefusalReason::WaitTooLong));
        }
        let Some(tenant_queue) =
            tenant_queue.filter(|tenant_queue| tenant_queue.has_deadline_after(&entry.sort_key()))
        else {
            return (wait_s, None);
        };
        let mut before = tenant_queue.totals_before(&entry.sort_key());
        let new_totals = QueueTotals::of_request(request, &entry.estimate);
        for later in tenant_queue.entries().skip(before.entries as usize) {
            let mut with_new = before;
            with_new.add(new_totals);
            let is_late = |same_tenant_ahead: QueueTotals, deadline: Instant| {
                finish_time(
                    estimator.wait_s(same_tenant_ahead),
                    later.estimate.upper_bound_s,
                ) > deadline
            };
            if later
                .request
                .deadline
                .is_some_and(|deadline| is_late(with_new, deadline) && !is_late(before, deadline))
            {
                return (wait_s, Some(QueueRefusalReason::Deadline));
            }
            before.add(QueueTotals::of_request(&later.request, &later.estimate));
        }
        (wait_s, None)
    }

    fn wait_estimator(
        &self,
        entry: &QueueEntry,
        capacity: &DispatchCapacity,
        now: Instant,
    ) -> QueueWaitEstimator {
        let request = &entry.request;
        let class = entry.request.class as usize;
        let mut slots_free_in_s =
            vec![0.0; capacity.free_slots.saturating_sub(self.uncounted_jobs) as usize];
        for running in self.running.values() {
            let remaining_s = running.remaining_s(now);
            slots_free_in_s.extend((0..running.request.size.choices).map(|_| remaining_s));
        }
        let mut more_urgent = QueueTotals::default();
        self.class_queues[..class]
            .iter()
            .for_each(|class_queue| more_urgent.add(class_queue.totals()));
        let total_work_s: f64 = self.recent_work_s.iter().sum();
        let batch_totals = self.class_queues[PriorityClass::Batch as usize].totals();
        let interleaves_batch =
            request.class == PriorityClass::Interactive && batch_totals.entries > 0;
        let is_active = |account: &FairShareAccount| {
            account.waiting > 0 || account.last_seen + TENANT_IDLE_AFTER > now
        };
        let active_accounts = self
            .accounts
            .iter()
            .filter(|(tenant, account)| **tenant != request.tenant && is_active(account));
        let to_competitor = |account: &FairShareAccount| CompetingTenant {
            virtual_start: account.virtual_start.max(self.virtual_time),
            weight: account.weight,
            is_waiting: account.waiting > 0,
        };
        let mut of_class = self.class_queues[class].totals();
        of_class.add(QueueTotals::of_request(request, &entry.estimate));
        let own_start = self
            .accounts
            .get(&request.tenant)
            .map_or(0.0, |account| account.virtual_start);
        QueueWaitEstimator::new(WaitEstimatorInputs {
            slots_free_in_s,
            more_urgent_fraction: if total_work_s > 0.0 {
                self.recent_work_s[..class].iter().sum::<f64>() / total_work_s
            } else {
                0.0
            },
            more_urgent,
            batch_job_s: interleaves_batch
                .then(|| batch_totals.seconds / f64::from(batch_totals.jobs)),
            virtual_start: own_start.max(self.virtual_time),
            weight: f64::from(request.weight.max(1)),
            competitors: active_accounts
                .map(|(_, account)| to_competitor(account))
                .collect(),
            class_totals: of_class,
        })
    }

    /// Frees space for one more request if the queue is full. It displaces a less urgent request of the same tenant, or
    /// the newest one of the tenant, project or user that exceeds its share most.
    fn displace_if_full(
        &mut self,
        entry: &QueueEntry,
        capacity: &DispatchCapacity,
        now: Instant,
    ) -> Result<(), QueueRefusalReason> {
        let Some(victim_ticket) = self.select_victim(&entry.request)? else {
            return Ok(());
        };
        let victim = self.remove_waiting(victim_ticket);
        let wait_s = self.predict_wait(&victim, capacity, now).0;
        let refusal = self.refusal(
            QueueRefusalReason::Displaced,
            &victim.request,
            &victim.estimate,
            wait_s,
            capacity,
            now,
        );
        self.outcomes
            .push((victim_ticket, QueueWaitOutcome::Refused(refusal)));
        Ok(())
    }

    fn select_victim(
        &self,
        request: &QueueRequest,
    ) -> Result<Option<QueueTicket>, QueueRefusalReason> {
        let tenant_waiting = self
            .accounts
            .get(&request.tenant)
            .map_or(0, |account| account.waiting);
        let is_tenant_full = tenant_waiting as usize >= MAX_WAITING_PER_TENANT;
        if !is_tenant_full && self.len() < MAX_WAITING_REQUESTS {
            return Ok(None);
        }
        let newest_of = |tenant: &TenantId, first_class: usize| {
            let tenant_queues = self.class_queues[first_class..]
                .iter()
                .rev()
                .filter_map(|class_queue| class_queue.tenant_queue(tenant));
            tenant_queues
                .filter_map(TenantQueue::newest_of_busiest)
                .next()
                .map(|entry| entry.ticket)
        };
        if let Some(tenant_waiting) = newest_of(&request.tenant, request.class as usize + 1) {
            return Ok(Some(tenant_waiting));
        }
        let victim_in_tenant = || {
            let tenant_queue =
                self.class_queues[request.class as usize].tenant_queue(&request.tenant)?;
            Some(tenant_queue.victim_for(&request.sender)?.ticket)
        };
        if is_tenant_full {
            return victim_in_tenant()
                .map(Some)
                .ok_or(QueueRefusalReason::TenantFull);
        }
        let weighted_waiting =
            |account: &FairShareAccount| f64::from(account.waiting) / account.weight;
        let busiest = self
            .accounts
            .iter()
            .max_by(|a, b| weighted_waiting(a.1).total_cmp(&weighted_waiting(b.1)));
        let (tenant, account) = busiest.expect("a full queue has tenants");
        let is_over_share = weighted_waiting(account)
            > f64::from(tenant_waiting + 1) / f64::from(request.weight.max(1));
        if is_over_share {
            Ok(newest_of(tenant, 0))
        } else {
            victim_in_tenant()
                .map(Some)
                .ok_or(QueueRefusalReason::QueueFull)
        }
    }

    fn refusal(
        &self,
        reason: QueueRefusalReason,
        request: &QueueRequest,
        estimate: &JobEstimate,
        wait_s: f64,
        capacity: &DispatchCapacity,
        now: Instant,
    ) -> QueueRefusal {
        let remaining_s = request.deadline.map(|deadline| {
            deadline
                .saturating_duration_since(now + ANSWER_DELIVERY_DEADLINE_MARGIN)
                .as_secs_f64()
        });
        let retry_s = match (reason, remaining_s) {
            // Retry once the requests ahead take that much less time.
            (QueueRefusalReason::Deadline, Some(remaining_s))
                if estimate.upper_bound_s <= remaining_s =>
            {
                wait_s * QUEUE_WAIT_SAFETY_FACTOR + estimate.upper_bound_s - remaining_s
            }
            // It would be late even without waiting. It may be faster when no other jobs run beside
            // it.
            (QueueRefusalReason::Deadline, _) => self.drain_time_s(capacity, now),
            (QueueRefusalReason::WaitTooLong, _) => {
                wait_s - max_wait(request, estimate).as_secs_f64()
            }
            // The queue has space again after a tenth of it has drained.
            (
                QueueRefusalReason::QueueFull
                | QueueRefusalReason::TenantFull
                | QueueRefusalReason::Displaced
                | QueueRefusalReason::NoWorker,
                _,
            ) => 0.1 * self.drain_time_s(capacity, now),
        };
        QueueRefusal {
            reason,
            retry_after: clamped_duration(retry_s.max(1.0).ceil()).min(MAX_RETRY_AFTER),
            expected_duration: clamped_duration(wait_s + estimate.expected_s),
        }
    }

    /// Seconds until everything that runs or waits has ended.
    fn drain_time_s(&self, capacity: &DispatchCapacity, now: Instant) -> f64 {
        let remaining_s = |running: &RunningRequest| {
            running.remaining_s(now) * f64::from(running.request.size.choices)
        };
        let running: f64 = self.running.values().map(remaining_s).sum();
        let waiting: f64 = self
            .class_queues
            .iter()
            .map(|class_queue| class_queue.totals().seconds)
            .sum();
        (running + waiting) / f64::from((self.running_jobs + capacity.free_slots).max(1))
    }
}

/// How long a request may wait.
fn max_wait(request: &QueueRequest, estimate: &JobEstimate) -> Duration {
    match request.class {
        PriorityClass::Urgent => {
            URGENT_CLASS_ANSWER_TIMEOUT.saturating_sub(clamped_duration(estimate.upper_bound_s))
        }
        PriorityClass::Interactive => MAX_INTERACTIVE_WAIT,
        PriorityClass::Batch => MAX_BATCH_CLASS_WAIT,
    }
}

fn dispatch_deadline(request: &QueueRequest, estimate: &JobEstimate, now: Instant) -> Instant {
    let wait_limit = now + max_wait(request, estimate);
    let latest_start = |deadline: Instant| {
        deadline
            .checked_sub(clamped_duration(estimate.expected_s) + ANSWER_DELIVERY_DEADLINE_MARGIN)
            .unwrap_or(now)
    };
    request.deadline.map_or(wait_limit, |deadline| {
        wait_limit.min(latest_start(deadline))
    })
}

fn clamped_duration(s: f64) -> Duration {
    // Avoids an overflow; no wait is longer than a month.
    Duration::from_secs_f64(s.clamp(0.0, 2_592_000.0))
}
