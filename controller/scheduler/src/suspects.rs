//! Keeps one request from taking a model down: concludes from the agents' crashes which requests may have caused
//! them, where these may run, and which are refused. Pure, and soft state.
//!
//! Every request that a worker had is a suspect of its crash, until it finishes elsewhere or the culprit is found.
//! All controllers have the same crashes, and so come to the same conclusions.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::health::WorkerReport;
use izar_common::id::{DeploymentId, KeyId, NodeId, NumericsId, WorkerId};
use izar_common::wire::faults::{Crash, Fingerprint, Origin, Suspicion};
use izar_state::Config;

use crate::fleet::Fleet;
use crate::planted::Bug;
use crate::routing::{self, NoPlace, Requirements};
use crate::sick::fails_probes;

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
    fn crashes_of(&self, request: &Fingerprint) -> Vec<(&Crash, usize)> {
        let listed = digests(request).filter_map(|digest| self.index.get(&digest));
        let mut found: Vec<_> = listed.flatten().collect();
        found.sort();
        found.dedup_by_key(|(agent, crash, _)| (agent, crash));
        let look_up =
            |(agent, crash, at): &(NodeId, usize, usize)| (&self.crashes[agent][*crash], *at);
        found.into_iter().map(look_up).collect()
    }

    fn last_crash(&self, agent: &NodeId, worker: &WorkerId) -> Option<&Crash> {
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

/// A worker that is ready, or expected back.
struct Replica<'a> {
    report: &'a WorkerReport,
    is_ready: bool,
    is_sick: bool,
    has_crashed: bool,
}

/// The one worker that a suspect may run on. Of several replicas, one gets no suspects.
///
/// Copies of a request, on any controller, must meet on one worker, so that they cause one crash. So the choice
/// does not change when a crashed worker returns: the suspect waits for it if there is no better one.
pub(crate) fn worker_for<'a>(
    fleet: &'a Fleet,
    config: &'a Config,
    required: &'a Requirements<'a>,
    request: &Fingerprint,
    suspicion: Suspicion,
) -> Result<&'a WorkerId, NoPlace> {
    let mut replicas = replicas(fleet, config, required);
    if !replicas.iter().any(|one| one.is_ready) {
        return Err(routing::not_ready(fleet, config, required));
    }
    let no_place = |is_awaited| NoPlace::Spared {
        deployment: required.deployment.clone(),
        is_awaited,
    };

    // Otherwise it would have a last chance on each model of its route.
    let crashes = fleet.suspects.crashes_of(request);
    let is_last_chance = suspicion == Suspicion::LastChance;
    let first = crashes
        .iter()
        .min_by_key(|(crash, at)| crash.suspects[*at].origin.suspicion);
    if is_last_chance && first.is_some_and(|(crash, _)| crash.deployment != *required.deployment) {
        return Err(no_place(false));
    }

    // A suspect of one crash is probably harmless, so it does not wait for replicas that are down for good.
    let deployment = config.deployments.get(required.deployment);
    let has_several = deployment.is_some_and(|one| config.replicas(one) > 1);
    let spares_one = (replicas.len() > 1 || (has_several && is_last_chance))
        && !Bug::SparesNoReplica.is_planted();
    replicas.sort_by_key(|one| (one.is_sick, one.has_crashed, &one.report.worker));
    let (spared, eligible) = replicas.split_at(spares_one.into());

    let drawback = |one: &Replica<'_>| {
        let WorkerReport {
            worker, numerics, ..
        } = one.report;
        // Each copy has lost other workers, so only their errors count.
        let has_erred = !one.has_crashed && required.avoid.contains(worker);
        // The fault may be that server's.
        let own_crashes = crashes
            .iter()
            .filter(|(crash, _)| crash.worker == *worker)
            .count();
        let is_inexact = one.is_ready
            && required.numerics.is_some()
            && !NumericsId::continues(required.numerics, *numerics);
        (
            one.is_sick || has_erred,
            own_crashes,
            is_inexact,
            one.has_crashed,
        )
    };
    let least = eligible
        .iter()
        .map(drawback)
        .min()
        .ok_or_else(|| no_place(false))?;
    let best: Vec<_> = eligible
        .iter()
        .filter(|one| drawback(one) == least)
        .collect();
    let chosen = best[(request.work % best.len() as u64) as usize];
    match chosen.is_ready && spared.iter().all(|one| one.is_ready) {
        true => Ok(&chosen.report.worker),
        false => Err(no_place(true)),
    }
}

fn replicas<'a>(
    fleet: &'a Fleet,
    config: &'a Config,
    required: &'a Requirements<'a>,
) -> Vec<Replica<'a>> {
    let ready = routing::ready_workers(fleet, config, required);
    let ready: BTreeSet<_> = ready.map(|(.., report)| &report.worker).collect();
    let planned = config.plan.workers.iter().filter(|(_, place)| {
        place.deployment == *required.deployment && place.revision == required.revision
    });
    let replicas = planned.filter_map(|(id, place)| {
        let view = fleet
            .agents
            .get(&place.agent)
            .filter(|view| view.connected)?;
        let report = view.workers().iter().find(|report| report.worker == *id)?;
        let crash = fleet.suspects.last_crash(&place.agent, id);
        // Its agent's report may be older than its crash.
        let is_awaited = crash.is_some_and(|crash| crash.is_awaited);
        let is_ready = ready.contains(id) && !is_awaited;
        // Within seconds, it either returns or counts as crashed.
        let is_examined =
            fails_probes(report) && !view.broken.contains(id) && !place.engine.is_attached();
        let is_expected = (is_awaited || is_examined) && place.retiring_ms.is_none();
        (is_ready || is_expected).then(|| Replica {
            report,
            is_ready,
            is_sick: view.is_sick(id),
            has_crashed: crash.is_some(),
        })
    });
    replicas.collect()
}

#[cfg(test)]
mod tests;
