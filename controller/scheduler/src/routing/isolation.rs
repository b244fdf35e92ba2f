//! Isolates a request that may crash its worker, so that it cannot take its model down.

use std::collections::BTreeSet;

use izar_common::health::{WorkerReport, WorkerState};
use izar_common::id::{NumericsId, WorkerId};
use izar_common::wire::faults::{CrashSuspicionLevel, RequestRetryFingerprint};
use izar_state::ReplicatedConfig;

use super::{JobRoutingRequirements, RoutingError, not_ready_error, ready_workers};
use crate::fleet::{AgentView, FleetView, is_failing_probes};
use crate::planted::PlantedBug;

/// A worker that is ready, or expected back.
struct ReplicaHealth<'a> {
    report: &'a WorkerReport,
    is_ready: bool,
    is_ejected: bool,
    has_crashed: bool,
}

/// The one worker that a suspect may run on. Of several replicas, one is spared, and gets only running answers
/// that are probably innocent.
///
/// Duplicates of a request, on any controller, must meet on one worker, so that they cause one crash. So the choice
/// does not change when a crashed worker returns: the suspect waits for it if there is no better one.
pub(super) fn worker_for_suspect<'a>(
    fleet: &'a FleetView,
    config: &'a ReplicatedConfig,
    requirements: &'a JobRoutingRequirements<'a>,
    fingerprint: &RequestRetryFingerprint,
    suspicion: CrashSuspicionLevel,
) -> Result<&'a WorkerId, RoutingError> {
    let mut replicas = expected_replicas(fleet, config, requirements);
    if replicas.is_empty() {
        return Err(not_ready_error(fleet, config, requirements));
    }
    let no_spare_replica = |is_replica_expected| RoutingError::NoSpareReplica {
        deployment: requirements.deployment.clone(),
        is_replica_expected,
    };

    // Only the model of the first crash gives a last chance. Otherwise, the request would have one on each model of its
    // route.
    let crashes = fleet.suspects.crashes_of(fingerprint);
    let is_last_chance = suspicion == CrashSuspicionLevel::LastChance;
    let first_crash = crashes
        .iter()
        .min_by_key(|(crash, at)| crash.suspects[*at].origin.suspicion);
    if let Some((first_crash, _)) =
        first_crash.filter(|(crash, _)| crash.deployment != *requirements.deployment)
    {
        if is_last_chance {
            return Err(no_spare_replica(false));
        }
        // A fall-back's only replica is the route's last. It is spared while the first model can try the request.
        let connected = fleet.agents.values().filter(|view| view.connected);
        let mut workers = connected.flat_map(AgentView::workers);
        let is_back = workers.any(|worker| {
            worker.deployment == first_crash.deployment
                && (worker.state == WorkerState::Ready || is_failing_probes(worker))
        });
        if replicas.len() == 1 && (first_crash.is_awaited || is_back) {
            // A job that is placed again cannot return to the first model, so it would wait in vain.
            return Err(no_spare_replica(requirements.avoid.is_empty()));
        }
    }

    // A suspect of one crash is probably harmless, so it does not wait for replicas that are down for good.
    let deployment = config.deployments.get(requirements.deployment);
    let has_several = deployment.is_some_and(|deployment| config.desired_replicas(deployment) > 1);
    let spares_one = (replicas.len() > 1 || (has_several && is_last_chance))
        && !PlantedBug::SparesNoReplica.is_planted();
    let crashes_on = |worker: &WorkerId| {
        crashes
            .iter()
            .filter(|(crash, _)| crash.worker == *worker)
            .count()
    };
    replicas.sort_by_key(|replica| {
        let worker = &replica.report.worker;
        (
            replica.is_ejected,
            replica.has_crashed,
            crashes_on(worker),
            worker,
        )
    });
    let (spared, eligible) = replicas.split_at(spares_one.into());

    // If it is the culprit after all, it takes down the spared replica too. That risk is smaller than the certain harm
    // of stopping every running answer for a whole load.
    if let [spared] = spared
        && spared.is_ready
        && suspicion == CrashSuspicionLevel::Bystander
        && fleet.suspects.has_likelier_suspect(fingerprint)
    {
        return Ok(&spared.report.worker);
    }

    let penalty = |replica: &ReplicaHealth<'_>| {
        let WorkerReport {
            worker, numerics, ..
        } = replica.report;
        // Each duplicate has lost different workers to crashes, so only workers that returned an error count.
        let has_returned_error = !replica.has_crashed && requirements.avoid.contains(worker);
        // The fault may be that server's.
        let crash_count = crashes_on(worker);
        let is_inexact = replica.is_ready
            && requirements.numerics.is_some()
            && !NumericsId::continues_exactly(requirements.numerics, *numerics);
        (
            replica.is_ejected || has_returned_error,
            crash_count,
            is_inexact,
            replica.has_crashed,
        )
    };
    let min_penalty = eligible
        .iter()
        .map(penalty)
        .min()
        .ok_or_else(|| no_spare_replica(false))?;
    let best: Vec<_> = eligible
        .iter()
        .filter(|replica| penalty(replica) == min_penalty)
        .collect();
    let chosen = best[(fingerprint.work % best.len() as u64) as usize];
    if chosen.is_ready && spared.iter().all(|replica| replica.is_ready) {
        Ok(&chosen.report.worker)
    } else {
        // No client waits a whole load for its next token, so a running answer ends with an error instead.
        Err(no_spare_replica(!(spares_one && requirements.has_output)))
    }
}

fn expected_replicas<'a>(
    fleet: &'a FleetView,
    config: &'a ReplicatedConfig,
    requirements: &'a JobRoutingRequirements<'a>,
) -> Vec<ReplicaHealth<'a>> {
    let ready = ready_workers(fleet, config, requirements);
    let ready: BTreeSet<_> = ready.map(|(.., report)| &report.worker).collect();
    let planned = config.plan.workers.iter().filter(|(_, placement)| {
        placement.deployment == *requirements.deployment
            && placement.revision == requirements.revision
    });
    let replicas = planned.filter_map(|(id, placement)| {
        let view = fleet
            .agents
            .get(&placement.agent)
            .filter(|view| view.connected)?;
        let report = view.workers().iter().find(|report| report.worker == *id)?;
        let crash = fleet.suspects.last_crash(&placement.agent, id);
        // Its agent's report may be older than its crash.
        let is_awaited = crash.is_some_and(|crash| crash.is_awaited);
        let is_ready = ready.contains(id) && !is_awaited;
        // Within seconds, a worker that fails probes either returns or counts as crashed.
        let is_being_probed = is_failing_probes(report)
            && !view.broken_workers.contains(id)
            && !placement.engine.is_attached();
        let is_expected = (is_awaited || is_being_probed) && placement.retiring_ms.is_none();
        (is_ready || is_expected).then(|| ReplicaHealth {
            report,
            is_ready,
            is_ejected: view.is_ejected(id),
            has_crashed: crash.is_some(),
        })
    });
    replicas.collect()
}
