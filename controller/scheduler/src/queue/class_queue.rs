//! The waiting requests of one class, grouped by tenant. `tenant_queue` orders those of a tenant. This module knows
//! nothing about the time or fair shares.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use izar_common::id::TenantId;

use super::latency_model::JobEstimate;
use super::tenant_queue::TenantQueue;
use super::{QueueRequest, QueueTicket};

/// Requests without a deadline are sorted as if they had this much time. It only affects the order:
/// otherwise newer requests with a deadline would overtake them for ever.
const ASSUMED_DEADLINE_FOR_ORDERING: Duration = Duration::from_secs(10);

/// A waiting request.
#[derive(Debug, Clone)]
pub struct QueueEntry {
    pub ticket: QueueTicket,
    pub request: QueueRequest,
    pub estimate: JobEstimate,
    pub arrived_at: Instant,
    /// When it must be dispatched at the latest.
    pub dispatch_deadline: Instant,
}

/// Sorts the entries of a tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueSortKey {
    deadline: Instant,
    pub ticket: QueueTicket,
}

impl QueueEntry {
    pub fn sort_key(&self) -> QueueSortKey {
        QueueSortKey {
            deadline: self
                .request
                .deadline
                .unwrap_or(self.arrived_at + ASSUMED_DEADLINE_FOR_ORDERING),
            ticket: self.ticket,
        }
    }
}

/// Totals over several entries.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct QueueTotals {
    pub entries: u32,
    /// Jobs; an entry has one for each choice.
    pub jobs: u32,
    pub tokens: f64,
    /// Expected seconds of all jobs together.
    pub seconds: f64,
}

impl QueueTotals {
    pub fn of_request(request: &QueueRequest, estimate: &JobEstimate) -> Self {
        let jobs = request.size.choices;
        Self {
            entries: 1,
            jobs,
            tokens: estimate.tokens,
            seconds: estimate.expected_s * f64::from(jobs),
        }
    }
    pub fn of_entries<'a>(entries: impl Iterator<Item = &'a QueueEntry>) -> Self {
        let mut totals = Self::default();
        entries.for_each(|entry| totals.add(Self::of_request(&entry.request, &entry.estimate)));
        totals
    }
    /// The totals of this many average entries.
    pub fn scaled_to(self, entries: u32) -> Self {
        let fraction = f64::from(entries) / f64::from(self.entries.max(1));
        Self {
            entries,
            jobs: (f64::from(self.jobs) * fraction).round() as u32,
            tokens: self.tokens * fraction,
            seconds: self.seconds * fraction,
        }
    }
    pub fn add(&mut self, other: Self) {
        self.entries += other.entries;
        self.jobs += other.jobs;
        self.tokens += other.tokens;
        self.seconds += other.seconds;
    }
    pub fn subtract(&mut self, other: Self) {
        self.entries -= other.entries;
        self.jobs -= other.jobs;
        self.tokens -= other.tokens;
        self.seconds -= other.seconds;
        if self.entries == 0 {
            // Removes rounding errors.
            *self = Self::default();
        }
    }
}

/// All entries of one class.
#[derive(Debug, Default)]
pub struct PriorityClassQueue {
    tenants: BTreeMap<TenantId, TenantQueue>,
    totals: QueueTotals,
}

impl PriorityClassQueue {
    pub fn totals(&self) -> QueueTotals {
        self.totals
    }
    pub fn is_empty(&self) -> bool {
        self.totals.entries == 0
    }
    /// The tenants that have entries here, and their entries.
    pub fn tenant_queues(&self) -> impl Iterator<Item = (&TenantId, &TenantQueue)> {
        self.tenants.iter()
    }
    pub fn tenant_queue(&self, tenant: &TenantId) -> Option<&TenantQueue> {
        self.tenants.get(tenant)
    }

    pub fn insert(&mut self, entry: QueueEntry) {
        let totals = QueueTotals::of_request(&entry.request, &entry.estimate);
        self.totals.add(totals);
        let tenant_queue = self
            .tenants
            .entry(entry.request.tenant.clone())
            .or_default();
        tenant_queue.insert(entry);
    }

    /// See [`TenantQueue::advance_round_robin`].
    pub fn advance_round_robin(&mut self, tenant: &TenantId) {
        if let Some(tenant_queue) = self.tenants.get_mut(tenant) {
            tenant_queue.advance_round_robin();
        }
    }

    /// Lets `update` change the estimate of each entry.
    pub fn update_estimates(&mut self, mut revise: impl FnMut(&mut QueueEntry)) {
        self.totals = QueueTotals::default();
        for tenant_queue in self.tenants.values_mut() {
            self.totals.add(tenant_queue.update_estimates(&mut revise));
        }
    }

    /// Panics if there is no such entry.
    pub fn remove(&mut self, tenant: &TenantId, key: &QueueSortKey) -> QueueEntry {
        let tenant_queue = self
            .tenants
            .get_mut(tenant)
            .expect("a tenant with an entry has a line");
        let entry = tenant_queue.remove(key);
        self.totals
            .subtract(QueueTotals::of_request(&entry.request, &entry.estimate));
        if tenant_queue.is_empty() {
            self.tenants.remove(tenant);
        }
        entry
    }
}
