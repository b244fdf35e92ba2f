//! The order of one tenant's waiting requests of one class.
//!
//! Projects take turns, one request each, and so do the end users within a project. So a project
//! gains nothing by naming more users. A user's own requests go by their keys. No request overtakes
//! one that has an explicit deadline and a lower key: the promise to that one counts on it.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::ProjectId;

use super::Sender;
use super::lane::{Entry, Key, Sum};
use super::rota::Rota;

/// A tenant's entries of one class.
#[derive(Debug, Default)]
pub struct Line {
    entries: BTreeMap<Key, Entry>,
    /// Those with an explicit deadline.
    promised: BTreeSet<Key>,
    projects: Rota<ProjectId, Project>,
    sum: Sum,
}

#[derive(Debug, Default)]
struct Project {
    users: Rota<Option<u64>, BTreeSet<Key>>,
    entries: usize,
}

impl Line {
    /// Returns the entries in the order of their keys.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether an entry after this key has an explicit deadline.
    pub fn has_promise_after(&self, key: &Key) -> bool {
        self.promised.last() > Some(key)
    }

    /// Returns the entry to dispatch next.
    pub fn first(&self) -> Option<&Entry> {
        let in_turn = self.in_turn()?;
        let promised = self.promised.first().unwrap_or(in_turn);
        self.entries.get(in_turn.min(promised))
    }

    /// Passes the turn on, just before the first entry is taken to be dispatched.
    pub fn pass_turn(&mut self) {
        let Some(in_turn) = self.in_turn() else {
            return;
        };
        let request = &self.entries[in_turn].request;
        // A request that is overtaken keeps its turn, unless it has a deadline itself. It could then
        // hold up all others until every earlier deadline is served.
        let is_overtaken = self.promised.first().is_some_and(|first| first < in_turn);
        if !is_overtaken || request.deadline.is_some() {
            let Sender { project, user } = &request.sender;
            self.projects.send_back(project).users.send_back(user);
        }
    }

    /// Returns the newest entry of the busiest user of the busiest project.
    pub fn most_dispensable(&self) -> Option<&Entry> {
        self.newest(self.busiest_project()?.busiest_user()?)
    }

    /// Returns an entry that should make room for one of `sender`, because its project has more
    /// entries than the sender's would have, or its user more than the sender.
    pub fn gives_way_to(&self, sender: &Sender) -> Option<&Entry> {
        let project = self.projects.get(&sender.project);
        if self.busiest_project()?.entries > project.map_or(0, |own| own.entries) + 1 {
            return self.most_dispensable();
        }
        let own = project?.users.get(&sender.user).map_or(0, BTreeSet::len);
        self.newest(
            project?
                .busiest_user()
                .filter(|keys| keys.len() > own + 1)?,
        )
    }

    /// Totals of the entries before a key.
    pub fn before(&self, key: &Key) -> Sum {
        // Most new entries come last; then nothing needs to be added up.
        if self
            .entries
            .last_key_value()
            .is_none_or(|(last, _)| last < key)
        {
            return self.sum;
        }
        Sum::over(self.entries.range(..*key).map(|(_, entry)| entry))
    }

    /// Estimates the totals of the entries that would be dispatched before a new one.
    pub fn ahead(&self, new: &Entry) -> Sum {
        let key = new.key();
        let project = self.projects.get(&new.request.sender.project);
        let own = project.and_then(|project| project.users.get(&new.request.sender.user));
        let own_entries = own.map_or(0, BTreeSet::len);
        if own_entries == self.entries.len() {
            return self.before(&key);
        }

        let own_before = own.into_iter().flat_map(|keys| keys.range(..key));
        let mut ahead = self.total(own_before.filter(|key| !self.promised.contains(key)));
        let promised = self.total(self.promised.range(..key));
        let has_deadline = new.request.deadline.is_some();
        let lost_turns = if has_deadline { promised.entries } else { 0 };
        let user_turns = (ahead.entries + lost_turns) as usize + 1;
        ahead.add(promised);

        // Each other user has as many turns as this one, and each other project as many as this project.
        let users = project
            .into_iter()
            .flat_map(|project| project.users.values());
        let of_users: usize = users.map(|keys| keys.len().min(user_turns)).sum();
        let of_other_users = of_users - own_entries.min(user_turns);
        let turns_of = |project: &Project| project.entries.min(user_turns + of_other_users);
        let of_projects: usize = self.projects.values().map(turns_of).sum();
        let of_other_projects = of_projects - project.map_or(0, turns_of);
        ahead.add(
            self.sum
                .average((of_other_users + of_other_projects) as u32),
        );

        let most = if has_deadline {
            self.before(&key)
        } else {
            self.sum
        };
        if ahead.entries < most.entries {
            ahead
        } else {
            most
        }
    }

    pub fn put(&mut self, entry: Entry) {
        let key = entry.key();
        let project = self.projects.join(&entry.request.sender.project);
        project.entries += 1;
        project.users.join(&entry.request.sender.user).insert(key);
        if entry.request.deadline.is_some() {
            self.promised.insert(key);
        }
        self.sum.add(Sum::of(&entry.request, &entry.guess));
        self.entries.insert(key, entry);
    }

    /// Panics if there is no such entry.
    pub fn take(&mut self, key: &Key) -> Entry {
        let entry = self
            .entries
            .remove(key)
            .expect("the entry is in its tenant's line");
        self.sum.take(Sum::of(&entry.request, &entry.guess));
        self.promised.remove(key);

        let sender = &entry.request.sender;
        let project = self.projects.join(&sender.project);
        let keys = project.users.join(&sender.user);
        keys.remove(key);
        if keys.is_empty() {
            project.users.remove(&sender.user);
        }
        project.entries -= 1;
        if project.entries == 0 {
            self.projects.remove(&sender.project);
        }
        entry
    }

    /// Lets `revise` change the guess of each entry. Returns the new totals.
    pub fn revise(&mut self, revise: impl FnMut(&mut Entry)) -> Sum {
        self.entries.values_mut().for_each(revise);
        self.sum = Sum::over(self.entries.values());
        self.sum
    }

    /// The first key of the user whose turn it is.
    fn in_turn(&self) -> Option<&Key> {
        self.projects
            .values()
            .next()?
            .users
            .values()
            .next()?
            .first()
    }

    fn busiest_project(&self) -> Option<&Project> {
        self.projects.values().max_by_key(|project| project.entries)
    }

    fn newest(&self, keys: &BTreeSet<Key>) -> Option<&Entry> {
        self.entries.get(keys.iter().max_by_key(|key| key.ticket)?)
    }

    fn total<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Sum {
        Sum::over(keys.map(|key| &self.entries[key]))
    }
}

impl Project {
    fn busiest_user(&self) -> Option<&BTreeSet<Key>> {
        self.users.values().max_by_key(|keys| keys.len())
    }
}
