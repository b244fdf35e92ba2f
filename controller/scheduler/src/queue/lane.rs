//! The waiting requests of one class, grouped by tenant. `line` orders those of a tenant.
//! Knows nothing about the time or shares.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use izar_common::id::TenantId;

use super::estimate::Guess;
use super::line::Line;
use super::{Request, Ticket};

/// Requests without a deadline are sorted as if they had this much time. It only affects the order:
/// otherwise newer requests with a deadline would overtake them for ever.
const PATIENCE: Duration = Duration::from_secs(10);

/// A waiting request.
#[derive(Debug, Clone)]
pub struct Entry {
    pub ticket: Ticket,
    pub request: Request,
    pub guess: Guess,
    pub arrived: Instant,
    /// When it must be dispatched at the latest.
    pub start_by: Instant,
}

/// Sorts the entries of a tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    deadline: Instant,
    pub ticket: Ticket,
}

impl Entry {
    pub fn key(&self) -> Key {
        Key {
            deadline: self.request.deadline.unwrap_or(self.arrived + PATIENCE),
            ticket: self.ticket,
        }
    }
}

/// Totals over several entries.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Sum {
    pub entries: u32,
    /// Jobs; an entry has one for each choice.
    pub jobs: u32,
    pub tokens: f64,
    /// Expected seconds of all jobs together.
    pub seconds: f64,
}

impl Sum {
    pub fn of(request: &Request, guess: &Guess) -> Self {
        let jobs = request.size.choices;
        Self {
            entries: 1,
            jobs,
            tokens: guess.tokens,
            seconds: guess.seconds * f64::from(jobs),
        }
    }
    pub fn over<'a>(entries: impl Iterator<Item = &'a Entry>) -> Self {
        let mut sum = Self::default();
        entries.for_each(|entry| sum.add(Self::of(&entry.request, &entry.guess)));
        sum
    }
    /// The totals of this many average entries.
    pub fn average(self, entries: u32) -> Self {
        let part = f64::from(entries) / f64::from(self.entries.max(1));
        Self {
            entries,
            jobs: (f64::from(self.jobs) * part).round() as u32,
            tokens: self.tokens * part,
            seconds: self.seconds * part,
        }
    }
    pub fn add(&mut self, other: Self) {
        self.entries += other.entries;
        self.jobs += other.jobs;
        self.tokens += other.tokens;
        self.seconds += other.seconds;
    }
    pub fn take(&mut self, other: Self) {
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
pub struct Lane {
    lines: BTreeMap<TenantId, Line>,
    sum: Sum,
}

impl Lane {
    pub fn sum(&self) -> Sum {
        self.sum
    }
    pub fn is_empty(&self) -> bool {
        self.sum.entries == 0
    }
    /// The tenants that have entries here, and their entries.
    pub fn lines(&self) -> impl Iterator<Item = (&TenantId, &Line)> {
        self.lines.iter()
    }
    pub fn line(&self, tenant: &TenantId) -> Option<&Line> {
        self.lines.get(tenant)
    }

    pub fn put(&mut self, entry: Entry) {
        let sum = Sum::of(&entry.request, &entry.guess);
        self.sum.add(sum);
        let line = self.lines.entry(entry.request.tenant.clone()).or_default();
        line.put(entry);
    }

    /// See [`Line::pass_turn`].
    pub fn pass_turn(&mut self, tenant: &TenantId) {
        if let Some(line) = self.lines.get_mut(tenant) {
            line.pass_turn();
        }
    }

    /// Lets `revise` change the guess of each entry.
    pub fn revise(&mut self, mut revise: impl FnMut(&mut Entry)) {
        self.sum = Sum::default();
        for line in self.lines.values_mut() {
            self.sum.add(line.revise(&mut revise));
        }
    }

    /// Panics if there is no such entry.
    pub fn take(&mut self, tenant: &TenantId, key: &Key) -> Entry {
        let line = self
            .lines
            .get_mut(tenant)
            .expect("a tenant with an entry has a line");
        let entry = line.take(key);
        self.sum.take(Sum::of(&entry.request, &entry.guess));
        if line.is_empty() {
            self.lines.remove(tenant);
        }
        entry
    }
}
