//! The order of one tenant's waiting requests of one class.
//!
//! Projects are served round-robin, one request each, and so are the end users within a project. So a project gains
//! nothing by naming more users. A user's own requests go by their sort keys. No request overtakes one that has an
//! explicit deadline and a lower key, because that request was admitted on this assumption.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::ProjectId;

use super::RequestOriginator;
use super::class_queue::{QueueEntry, QueueSortKey, QueueTotals};
use super::round_robin::RoundRobin;

/// A tenant's entries of one class.
#[derive(Debug, Default)]
pub struct TenantQueue {
    entries: BTreeMap<QueueSortKey, QueueEntry>,
    /// The keys of the entries with an explicit deadline.
    with_deadline: BTreeSet<QueueSortKey>,
    projects: RoundRobin<ProjectId, ProjectQueue>,
    totals: QueueTotals,
}

#[derive(Debug, Default)]
struct ProjectQueue {
    users: RoundRobin<Option<u64>, BTreeSet<QueueSortKey>>,
    entry_count: usize,
}

impl TenantQueue {
    /// Returns the entries in the order of their keys.
    pub fn entries(&self) -> impl Iterator<Item = &QueueEntry> {
        self.entries.values()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether an entry after this key has an explicit deadline.
    pub fn has_deadline_after(&self, key: &QueueSortKey) -> bool {
        self.with_deadline.last() > Some(key)
    }

    /// Returns the entry to dispatch next.
    pub fn first(&self) -> Option<&QueueEntry> {
        let head = self.round_robin_head()?;
        let earliest_deadline = self.with_deadline.first().unwrap_or(head);
        self.entries.get(head.min(earliest_deadline))
    }

    /// Advances the round robin, just before the first entry is removed to be dispatched.
    pub fn advance_round_robin(&mut self) {
        let Some(head) = self.round_robin_head() else {
            return;
        };
        let request = &self.entries[head].request;
        // A request that is overtaken keeps its position, unless it has a deadline itself. It could then hold up all
        // others until every earlier deadline is served.
        let is_overtaken = self.with_deadline.first().is_some_and(|first| first < head);
        if !is_overtaken || request.deadline.is_some() {
            let RequestOriginator { project, user } = &request.sender;
            self.projects.move_to_back(project).users.move_to_back(user);
        }
    }

    /// Returns the newest entry of the busiest user of the busiest project.
    pub fn newest_of_busiest(&self) -> Option<&QueueEntry> {
        self.newest(self.busiest_project()?.busiest_user()?)
    }

    /// Returns an entry that should be displaced by one of `sender`, because its project has more entries than the
    /// sender's would have, or its user more than the sender.
    pub fn victim_for(&self, sender: &RequestOriginator) -> Option<&QueueEntry> {
        let project = self.projects.get(&sender.project);
        if self.busiest_project()?.entry_count
            > project.map_or(0, |project| project.entry_count) + 1
        {
            return self.newest_of_busiest();
        }
        let sender_entries = project?.users.get(&sender.user).map_or(0, BTreeSet::len);
        self.newest(
            project?
                .busiest_user()
                .filter(|keys| keys.len() > sender_entries + 1)?,
        )
    }

    /// Totals of the entries before a key.
    pub fn totals_before(&self, key: &QueueSortKey) -> QueueTotals {
        // Most new entries come last; then nothing needs to be added up.
        if self
            .entries
            .last_key_value()
            .is_none_or(|(last, _)| last < key)
        {
            return self.totals;
        }
        QueueTotals::of_entries(self.entries.range(..*key).map(|(_, entry)| entry))
    }

    /// Estimates the totals of the entries that would be dispatched before a new one.
    pub fn totals_ahead(&self, new_entry: &QueueEntry) -> QueueTotals {
        let key = new_entry.sort_key();
        let project = self.projects.get(&new_entry.request.sender.project);
        let own_keys =
            project.and_then(|project| project.users.get(&new_entry.request.sender.user));
        let own_entries = own_keys.map_or(0, BTreeSet::len);
        if own_entries == self.entries.len() {
            return self.totals_before(&key);
        }

        let own_before = own_keys.into_iter().flat_map(|keys| keys.range(..key));
        let mut ahead = self.totals_of(own_before.filter(|key| !self.with_deadline.contains(key)));
        let with_deadline = self.totals_of(self.with_deadline.range(..key));
        let has_deadline = new_entry.request.deadline.is_some();
        let lost_rounds = if has_deadline {
            with_deadline.entries
        } else {
            0
        };
        let user_rounds = (ahead.entries + lost_rounds) as usize + 1;
        ahead.add(with_deadline);

        // Each other user gets as many dispatches as this one, and each other project as many as this project.
        let users = project
            .into_iter()
            .flat_map(|project| project.users.values());
        let of_users: usize = users.map(|keys| keys.len().min(user_rounds)).sum();
        let of_other_users = of_users - own_entries.min(user_rounds);
        let dispatches_of =
            |project: &ProjectQueue| project.entry_count.min(user_rounds + of_other_users);
        let of_projects: usize = self.projects.values().map(dispatches_of).sum();
        let of_other_projects = of_projects - project.map_or(0, dispatches_of);
        ahead.add(
            self.totals
                .scaled_to((of_other_users + of_other_projects) as u32),
        );

        let upper_bound = if has_deadline {
            self.totals_before(&key)
        } else {
            self.totals
        };
        if ahead.entries < upper_bound.entries {
            ahead
        } else {
            upper_bound
        }
    }

    pub fn insert(&mut self, entry: QueueEntry) {
        let key = entry.sort_key();
        let project = self.projects.get_or_insert(&entry.request.sender.project);
        project.entry_count += 1;
        project
            .users
            .get_or_insert(&entry.request.sender.user)
            .insert(key);
        if entry.request.deadline.is_some() {
            self.with_deadline.insert(key);
        }
        self.totals
            .add(QueueTotals::of_request(&entry.request, &entry.estimate));
        self.entries.insert(key, entry);
    }

    /// Panics if there is no such entry.
    pub fn remove(&mut self, key: &QueueSortKey) -> QueueEntry {
        let entry = self
            .entries
            .remove(key)
            .expect("the entry is in its tenant's line");
        self.totals
            .subtract(QueueTotals::of_request(&entry.request, &entry.estimate));
        self.with_deadline.remove(key);

        let sender = &entry.request.sender;
        let project = self.projects.get_or_insert(&sender.project);
        let keys = project.users.get_or_insert(&sender.user);
        keys.remove(key);
        if keys.is_empty() {
            project.users.remove(&sender.user);
        }
        project.entry_count -= 1;
        if project.entry_count == 0 {
            self.projects.remove(&sender.project);
        }
        entry
    }

    /// Lets `update` change the estimate of each entry. Returns the new totals.
    pub fn update_estimates(&mut self, revise: impl FnMut(&mut QueueEntry)) -> QueueTotals {
        self.entries.values_mut().for_each(revise);
        self.totals = QueueTotals::of_entries(self.entries.values());
        self.totals
    }

    /// The first key of the user who is next in the round robin.
    fn round_robin_head(&self) -> Option<&QueueSortKey> {
        self.projects
            .values()
            .next()?
            .users
            .values()
            .next()?
            .first()
    }

    fn busiest_project(&self) -> Option<&ProjectQueue> {
        self.projects
            .values()
            .max_by_key(|project| project.entry_count)
    }

    fn newest(&self, keys: &BTreeSet<QueueSortKey>) -> Option<&QueueEntry> {
        self.entries.get(keys.iter().max_by_key(|key| key.ticket)?)
    }

    fn totals_of<'a>(&self, keys: impl Iterator<Item = &'a QueueSortKey>) -> QueueTotals {
        QueueTotals::of_entries(keys.map(|key| &self.entries[key]))
    }
}

impl ProjectQueue {
    fn busiest_user(&self) -> Option<&BTreeSet<QueueSortKey>> {
        self.users.values().max_by_key(|keys| keys.len())
    }
}
