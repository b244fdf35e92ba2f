//! Poison-request detection, which keeps one request from taking a model down: concludes from the agents' crashes which
//! requests may have caused them, and which are refused; `routing` isolates the others. Pure, and soft state.
//!
//! Every request that a worker had is a suspect of its crash, until it finishes elsewhere or the culprit is found.
//! All controllers have the same crashes, and so come to the same conclusions.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{ApiKeyId, DeploymentId, NodeId, WorkerId};
use izar_common::wire::faults::{
    CrashSuspicionLevel, EARLY_CRASH_OUTPUTS, JobRequestIdentity, RequestRetryFingerprint,
    WorkerCrash,
};

use crate::planted::PlantedBug;
use crate::routing_error::RoutingError;

/// A request that was in this many crashes is refused.
pub const MAX_CRASHES_PER_REQUEST: usize = 3;

/// An answer with this many outputs was well under way, and is an unlikely cause of a crash.
const UNDER_WAY_OUTPUTS: u32 = 2 * EARLY_CRASH_OUTPUTS;

/// The recent crashes of all agents, with their suspected requests. The agents limit their number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CrashSuspects {
    crashes: BTreeMap<NodeId, Vec<WorkerCrash>>,
    /// The suspects that have each digest.
    by_digest: BTreeMap<u64, Vec<CrashSuspectPosition>>,
}

/// Where a suspect is in [`CrashSuspects::crashes`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CrashSuspectPosition {
    agent: NodeId,
    crash_index: usize,
    suspect_index: usize,
}

impl CrashSuspects {
    /// Replaces an agent's crashes.
    pub(crate) fn replace_crashes(&mut self, agent: &NodeId, crashes: Vec<WorkerCrash>) {
        self.crashes.insert(agent.clone(), crashes);
        self.reindex();
    }

    /// Adds a crash ahead of its agent's report.
    pub(crate) fn add_crash(&mut self, agent: &NodeId, crash: WorkerCrash) {
        self.crashes.entry(agent.clone()).or_default().push(crash);
        self.reindex();
    }

    pub(crate) fn crashes_on(&self, agent: &NodeId) -> &[WorkerCrash] {
        self.crashes.get(agent).map_or(&[], Vec::as_slice)
    }

    /// The agents that have crashes.
    pub(crate) fn agents(&self) -> impl Iterator<Item = &NodeId> {
        self.crashes.keys()
    }

    pub fn is_suspected(&self, request: &RequestRetryFingerprint) -> bool {
        !self.by_digest.is_empty() && !self.crashes_of(request).is_empty()
    }

    /// Clears a request that has finished. Returns the agents that must be notified.
    pub fn clear_request(&mut self, request: &RequestRetryFingerprint) -> Vec<NodeId> {
        let mut agents = Vec::new();
        for (agent, crashes) in &mut self.crashes {
            if crashes
                .iter()
                .any(|crash| crash.find_suspect(request).is_some())
            {
                crashes
                    .iter_mut()
                    .for_each(|crash| crash.clear_suspect(request));
                agents.push(agent.clone());
            }
        }
        self.reindex();
        agents
    }

    /// Returns the suspicion against a request, or the error if it is refused.
    pub fn evaluate(
        &self,
        request: &RequestRetryFingerprint,
    ) -> Result<CrashSuspicionLevel, RoutingError> {
        if !self.is_suspected(request) || PlantedBug::ForgetsCrashes.is_planted() {
            return Ok(CrashSuspicionLevel::None);
        }
        if self.is_culprit(request) {
            return Err(RoutingError::CrashesWorkers);
        }
        let mut crashes = self.crashes_of(request);
        crashes.retain(|(crash, _)| {
            let mut others = crash.suspects.iter();
            !others.any(|other| self.is_culprit(&other.origin.request))
        });
        match crashes[..] {
            [] => Ok(CrashSuspicionLevel::None),
            [(crash, suspect_index)]
                if crash.suspects[suspect_index].outputs < EARLY_CRASH_OUTPUTS =>
            {
                Ok(CrashSuspicionLevel::Likely)
            }
            [_] => Ok(CrashSuspicionLevel::Bystander),
            _ if crashes.len() < MAX_CRASHES_PER_REQUEST => Ok(CrashSuspicionLevel::LastChance),
            _ => Err(RoutingError::CrashesWorkers),
        }
    }

    /// Whether a request's answer was well under way at each of its crashes, while another one had just begun.
    pub(crate) fn has_likelier_suspect(&self, request: &RequestRetryFingerprint) -> bool {
        self.crashes_of(request).iter().all(|(crash, index)| {
            let mut suspects = crash.suspects.iter();
            crash.suspects[*index].outputs >= UNDER_WAY_OUTPUTS
                && suspects.any(|other| other.outputs < EARLY_CRASH_OUTPUTS)
        })
    }

    /// The keys whose requests are refused, each with the deployment that they have crashed.
    pub fn refused_keys(&self) -> BTreeSet<(&ApiKeyId, &DeploymentId)> {
        let mut refused = BTreeSet::new();
        for crash in self.crashes.values().flatten() {
            for JobRequestIdentity { request, key, .. } in
                crash.suspects.iter().map(|suspect| &suspect.origin)
            {
                if self.crashes_of(request).len() >= MAX_CRASHES_PER_REQUEST
                    && self.evaluate(request).is_err()
                {
                    refused.insert((key, &crash.deployment));
                }
            }
        }
        refused
    }

    /// Whether a request has used up its last chance, where it was the only suspect.
    fn is_culprit(&self, request: &RequestRetryFingerprint) -> bool {
        let crashes = self.crashes_of(request);
        let was_isolated = |(crash, suspect_index): &(&WorkerCrash, usize)| {
            crash.suspects[*suspect_index].origin.suspicion == CrashSuspicionLevel::LastChance
        };
        crashes.len() >= MAX_CRASHES_PER_REQUEST && crashes.iter().any(was_isolated)
    }

    /// The crashes of a request, each with its index among the suspects.
    pub(crate) fn crashes_of(
        &self,
        request: &RequestRetryFingerprint,
    ) -> Vec<(&WorkerCrash, usize)> {
        let listed = digests(request).filter_map(|digest| self.by_digest.get(&digest));
        let mut found: Vec<_> = listed.flatten().collect();
        found.sort();
        found.dedup_by_key(|&mut location| (&location.agent, location.crash_index));
        let look_up = |location: &CrashSuspectPosition| {
            let crash = &self.crashes[&location.agent][location.crash_index];
            (crash, location.suspect_index)
        };
        found.into_iter().map(look_up).collect()
    }

    pub(crate) fn last_crash(&self, agent: &NodeId, worker: &WorkerId) -> Option<&WorkerCrash> {
        self.crashes_on(agent)
            .iter()
            .rfind(|crash| crash.worker == *worker)
    }

    fn reindex(&mut self) {
        self.crashes.retain(|_, crashes| !crashes.is_empty());
        self.by_digest.clear();
        for (agent, crashes) in &self.crashes {
            for (crash_index, crash) in crashes.iter().enumerate() {
                for (suspect_index, suspect) in crash.suspects.iter().enumerate() {
                    for digest in digests(&suspect.origin.request) {
                        let entry = self.by_digest.entry(digest).or_default();
                        entry.push(CrashSuspectPosition {
                            agent: agent.clone(),
                            crash_index,
                            suspect_index,
                        });
                    }
                }
            }
        }
    }
}

fn digests(request: &RequestRetryFingerprint) -> impl Iterator<Item = u64> {
    request.body.into_iter().chain([request.work])
}

#[cfg(test)]
mod tests;
