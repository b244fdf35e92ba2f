//! Keeps one request from taking a model down: concludes from the agents' crashes which requests may have caused
//! them, and which are refused; `routing` keeps the others apart. Pure, and soft state.
//!
//! Every request that a worker had is a suspect of its crash, until it finishes elsewhere or the culprit is found.
//! All controllers have the same crashes, and so come to the same conclusions.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{DeploymentId, KeyId, NodeId, WorkerId};
use izar_common::wire::faults::{Crash, Fingerprint, Origin, Suspicion};

use crate::no_place::NoPlace;
use crate::planted::Bug;

/// A request that was in this many crashes is refused.
pub const CRASHES: usize = 3;

/// Most bad requests crash a worker with their prompt or their first steps.
const FIRST_OUTPUTS: u32 = 8;

/// The recent crashes of all agents, which limit their number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Suspects {
    crashes: BTreeMap<NodeId, Vec<Crash>>,
    /// For each digest, its suspects: the agent, and the indexes of the crash and in it.
    index: BTreeMap<u64, Vec<(NodeId, usize, usize)>>,
}

impl Suspects {
    /// Replaces an agent's crashes.
    pub(crate) fn report(&mut self, agent: &NodeId, crashes: Vec<Crash>) {
        self.crashes.insert(agent.clone(), crashes);
        self.reindex();
    }

    /// Adds a crash ahead of its agent's report.
    pub(crate) fn add(&mut self, agent: &NodeId, crash: Crash) {
        self.crashes.entry(agent.clone()).or_default().push(crash);
        self.reindex();
    }

    pub(crate) fn on(&self, agent: &NodeId) -> &[Crash] {
        self.crashes.get(agent).map_or(&[], Vec::as_slice)
    }

    /// The agents that have crashes.
    pub(crate) fn agents(&self) -> impl Iterator<Item = &NodeId> {
        self.crashes.keys()
    }

    pub fn includes(&self, request: &Fingerprint) -> bool {
        !self.index.is_empty() && !self.crashes_of(request).is_empty()
    }

    /// Clears a request that has finished. Returns the agents that must be told.
    pub fn acquit(&mut self, request: &Fingerprint) -> Vec<NodeId> {
        let mut agents = Vec::new();
        for (agent, crashes) in &mut self.crashes {
            if crashes.iter().any(|crash| crash.suspect(request).is_some()) {
                crashes.iter_mut().for_each(|crash| crash.acquit(request));
                agents.push(agent.clone());
            }
        }
        self.reindex();
        agents
    }

    /// What speaks against a request, or the error if it is refused.
    pub fn judge(&self, request: &Fingerprint) -> Result<Suspicion, NoPlace> {
        if !self.includes(request) || Bug::ForgetsCrashes.is_planted() {
            return Ok(Suspicion::None);
        }
        if self.is_culprit(request) {
            return Err(NoPlace::CrashesWorkers);
        }
        let mut crashes = self.crashes_of(request);
        crashes.retain(|(crash, _)| {
            let mut others = crash.suspects.iter();
            !others.any(|other| self.is_culprit(&other.origin.request))
        });
        match crashes[..] {
            [] => Ok(Suspicion::None),
            [(crash, at)] if crash.suspects[at].outputs < FIRST_OUTPUTS => Ok(Suspicion::Likely),
            [_] => Ok(Suspicion::Bystander),
            _ if crashes.len() < CRASHES => Ok(Suspicion::LastChance),
            _ => Err(NoPlace::CrashesWorkers),
        }
    }

    /// The keys whose requests are refused, each with the deployment that they have crashed.
    pub fn refused(&self) -> BTreeSet<(&KeyId, &DeploymentId)> {
        let mut refused = BTreeSet::new();
        for crash in self.crashes.values().flatten() {
            for Origin { request, key, .. } in crash.suspects.iter().map(|one| &one.origin) {
                if self.crashes_of(request).len() >= CRASHES && self.judge(request).is_err() {
                    refused.insert((key, &crash.deployment));
                }
            }
        }
        refused
    }

    /// Whether it has used up its last chance, where it was the only suspect.
    fn is_culprit(&self, request: &Fingerprint) -> bool {
        let crashes = self.crashes_of(request);
        let was_apart = |(crash, at): &(&Crash, usize)| {
            crash.suspects[*at].origin.suspicion == Suspicion::LastChance
        };
        crashes.len() >= CRASHES && crashes.iter().any(was_apart)
    }

    /// The crashes of a request, each with its index among the suspects.
    pub(crate) fn crashes_of(&self, request: &Fingerprint) -> Vec<(&Crash, usize)> {
        let listed = digests(request).filter_map(|digest| self.index.get(&digest));
        let mut found: Vec<_> = listed.flatten().collect();
        found.sort();
        found.dedup_by_key(|(agent, crash, _)| (agent, crash));
        let look_up =
            |(agent, crash, at): &(NodeId, usize, usize)| (&self.crashes[agent][*crash], *at);
        found.into_iter().map(look_up).collect()
    }

    pub(crate) fn last_crash(&self, agent: &NodeId, worker: &WorkerId) -> Option<&Crash> {
        self.on(agent).iter().rfind(|crash| crash.worker == *worker)
    }

    fn reindex(&mut self) {
        self.crashes.retain(|_, crashes| !crashes.is_empty());
        self.index.clear();
        for (agent, crashes) in &self.crashes {
            for (nth, crash) in crashes.iter().enumerate() {
                for (at, suspect) in crash.suspects.iter().enumerate() {
                    for digest in digests(&suspect.origin.request) {
                        let entry = self.index.entry(digest).or_default();
                        entry.push((agent.clone(), nth, at));
                    }
                }
            }
        }
    }
}

fn digests(request: &Fingerprint) -> impl Iterator<Item = u64> {
    request.body.into_iter().chain([request.work])
}

#[cfg(test)]
mod tests;
