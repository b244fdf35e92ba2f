//! Scale to zero: decides when a deployment with `idle_after_s` goes to sleep, and when it is awake again.
//!
//! The last use comes from the agents' reports, so requests through every controller count. A deployment sleeps only if
//! all its workers are ready: one that fails must keep its alerts.

use izar_common::health::{WorkerReport, WorkerState};
use izar_common::id::DeploymentId;
use izar_state::ReplicatedConfig;

use crate::fleet::{AgentView, FleetView, is_ready_and_idle};
use crate::planner;

/// How far a deployment is from taking a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeploymentWakeState {
    Asleep,
    Loading,
    /// It cannot load now, for this reason.
    Stuck(&'static str),
    /// It serves, or is not a deployment that requests wait for.
    Awake,
}

/// The deployments that should go to sleep now.
pub fn idle_deployments(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    now_ms: u64,
) -> Vec<DeploymentId> {
    let is_idle = |id: &DeploymentId| {
        let idle_ms = u64::from(config.options_of(id).idle_after_s?) * 1000;
        let mut last_used_ms = None;
        for worker in active_worker_reports(config, fleet, id) {
            let (view, worker) = worker.filter(|(_, worker)| is_ready_and_idle(worker))?;
            last_used_ms = last_used_ms.max(Some(*view.last_used_ms.get(&worker.worker)?));
        }
        Some(now_ms.saturating_sub(last_used_ms?) >= idle_ms)
    };
    let awake = config
        .options
        .keys()
        .filter(|id| config.deployments.contains_key(*id) && !config.asleep.contains(*id));
    awake
        .filter(|id| is_idle(id) == Some(true))
        .cloned()
        .collect()
}

/// Whether a deployment without a ready worker would still answer, after loading its model.
pub fn loads_on_demand(config: &ReplicatedConfig, fleet: &FleetView, id: &DeploymentId) -> bool {
    config.options_of(id).idle_after_s.is_some()
        && fleet.agents.values().any(|view| view.connected)
        && matches!(
            wake_state(config, fleet, id),
            DeploymentWakeState::Asleep | DeploymentWakeState::Loading
        )
}

/// What a request for a deployment with `idle_after_s` has to wait for.
pub fn wake_state(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    id: &DeploymentId,
) -> DeploymentWakeState {
    let Some(deployment) = config
        .deployments
        .get(id)
        .filter(|deployment| deployment.replicas > 0)
    else {
        return DeploymentWakeState::Awake;
    };
    if config.asleep.contains(id) {
        return DeploymentWakeState::Asleep;
    }
    let states: Vec<_> = active_worker_reports(config, fleet, id)
        .map(|worker| Some(worker?.1.state))
        .collect();
    let has_failed = |state: &Option<WorkerState>| {
        matches!(state, Some(WorkerState::Backoff | WorkerState::Fenced))
    };
    if states.contains(&Some(WorkerState::Ready)) {
        DeploymentWakeState::Awake
    } else if states.is_empty() && planner::blocked_reason(config, fleet, deployment).is_some() {
        DeploymentWakeState::Stuck("no server has room for it")
    } else if !states.is_empty() && states.iter().all(has_failed) {
        DeploymentWakeState::Stuck("its workers fail")
    } else {
        DeploymentWakeState::Loading
    }
}

/// Each worker of a deployment that is not retiring; `None` if no connected agent reports it.
pub(crate) fn active_worker_reports<'a>(
    config: &'a ReplicatedConfig,
    fleet: &'a FleetView,
    deployment: &'a DeploymentId,
) -> impl Iterator<Item = Option<(&'a AgentView, &'a WorkerReport)>> {
    let active = config.plan.workers.iter().filter(move |(_, placement)| {
        placement.deployment == *deployment && placement.retiring_ms.is_none()
    });
    active.map(|(id, placement)| {
        let view = fleet
            .agents
            .get(&placement.agent)
            .filter(|view| view.connected)?;
        Some((
            view,
            view.workers().iter().find(|worker| worker.worker == *id)?,
        ))
    })
}

#[cfg(test)]
mod tests {
    use izar_common::wire::Extensible;
    use izar_state::deployments::options::{DeploymentOptions, ServingOptions};

    use super::*;
    use crate::fixture;

    /// Two replicas that may sleep after 10 s, reported at time 0. The first one is at rest.
    fn cluster(second: &str) -> (ReplicatedConfig, FleetView) {
        let mut config = fixture::config("m 2", "m.0@a1 m.1@a2");
        let options = Extensible(ServingOptions {
            idle_after_s: Some(10),
            ..ServingOptions::default()
        });
        let row = DeploymentOptions {
            deployment: "m".parse().unwrap(),
            options,
        };
        config.options.insert(row.deployment.clone(), row);
        let fleet = fixture::fleet(&format!("a1 m.0 ready 0 0 0\na2 m.1 {second}"), 0);
        (config, fleet)
    }

    #[test]
    fn the_time_counts_from_the_last_job_of_any_replica() {
        let (config, mut fleet) = cluster("ready 0 0 0");
        let sleeps = |fleet: &FleetView, times_ms: [u64; 2]| {
            times_ms.map(|now_ms| !idle_deployments(&config, fleet, now_ms).is_empty())
        };
        assert_eq!(sleeps(&fleet, [9_999, 10_000]), [false, true]);

        let second = fleet.agents.get_mut("a2").unwrap();
        second.record_use(&["m.1".parse().unwrap()], 5_000);
        let report = second.report.as_deref().cloned().unwrap();
        fleet.handle_report(&"a2".parse().unwrap(), report, 8_000);
        assert_eq!(sleeps(&fleet, [14_999, 15_000]), [false, true]);
    }

    #[test]
    fn a_deployment_that_works_loads_or_fails_stays_awake() {
        for second in ["ready 1 0 0", "loading 0 0 0", "backoff 0 0 0"] {
            let (config, fleet) = cluster(second);
            assert!(
                idle_deployments(&config, &fleet, 99_000).is_empty(),
                "{second}"
            );
        }
    }
}
