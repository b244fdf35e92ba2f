//! Places a request that may crash its worker, so that it cannot take its model down.

use std::collections::BTreeSet;

use izar_common::health::{WorkerReport, WorkerState};
use izar_common::id::{NumericsId, WorkerId};
use izar_common::wire::faults::{Fingerprint, Suspicion};
use izar_state::Config;

use super::{NoPlace, Requirements, not_ready, ready_workers};
use crate::fleet::{AgentView, Fleet, fails_probes};
use crate::planted::Bug;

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
pub(super) fn worker_for<'a>(
    fleet: &'a Fleet,
    config: &'a Config,
    required: &'a Requirements<'a>,
    request: &Fingerprint,
    suspicion: Suspicion,
) -> Result<&'a WorkerId, NoPlace> {
    let mut replicas = replicas(fleet, config, required);
    if replicas.is_empty() {
        return Err(not_ready(fleet, config, required));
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
    if let Some((first, _)) = first.filter(|(crash, _)| crash.deployment != *required.deployment) {
        if is_last_chance {
            return Err(no_place(false));
        }
        // A fall-back's only replica is the route's last. It is spared while the first model can try the request.
        let connected = fleet.agents.values().filter(|view| view.connected);
        let mut workers = connected.flat_map(AgentView::workers);
        let is_back = workers.any(|one| {
            one.deployment == first.deployment
                && (one.state == WorkerState::Ready || fails_probes(one))
        });
        if replicas.len() == 1 && (first.is_awaited || is_back) {
            return Err(no_place(true));
        }
    }

    // A suspect of one crash is probably harmless, so it does not wait for replicas that are down for good.
    let deployment = config.deployments.get(required.deployment);
    let has_several = deployment.is_some_and(|one| config.replicas(one) > 1);
    let spares_one = (replicas.len() > 1 || (has_several && is_last_chance))
        && !Bug::SparesNoReplica.is_planted();
    let own_crashes = |worker: &WorkerId| {
        crashes
            .iter()
            .filter(|(crash, _)| crash.worker == *worker)
            .count()
    };
    replicas.sort_by_key(|one| {
        let worker = &one.report.worker;
        (one.is_sick, one.has_crashed, own_crashes(worker), worker)
    });
    let (spared, eligible) = replicas.split_at(spares_one.into());

    let drawback = |one: &Replica<'_>| {
        let WorkerReport {
            worker, numerics, ..
        } = one.report;
        // Each copy has lost other workers, so only their errors count.
        let has_erred = !one.has_crashed && required.avoid.contains(worker);
        // The fault may be that server's.
        let own_crashes = own_crashes(worker);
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
    let ready = ready_workers(fleet, config, required);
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
