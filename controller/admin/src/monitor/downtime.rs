//! Tracks for how long deployments that should serve have had no ready replica, and whether a load explains that.
//!
//! Pure, and soft state: every controller counts, so a new leader knows what the old one knew.

use std::collections::BTreeMap;
use std::time::Duration;

use izar_common::health::WorkerState;
use izar_common::id::DeploymentId;
use izar_scheduler::fleet::{AgentView, FleetView};
use izar_scheduler::planner;
use izar_state::{Deployment, ReplicatedConfig};

/// A load that has shown progress within this time is still advancing.
const RECENT_PROGRESS_MS: u64 = 60_000;

/// Every deployment; `None` if it has a ready replica, or needs none.
pub type DeploymentDowntimes = BTreeMap<DeploymentId, Option<Downtime>>;

/// The time that a deployment has been without a ready replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Downtime {
    pub length: Duration,
    /// Whether that is longer than loading its model takes.
    pub is_overdue: bool,
}

/// Returns the downtimes that follow those from `elapsed` ago.
pub fn advance(
    before: &DeploymentDowntimes,
    elapsed: Duration,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> DeploymentDowntimes {
    let mut downtimes = DeploymentDowntimes::new();
    for (deployment, ready) in planner::ready_replica_counts(config, fleet) {
        let is_down = ready == 0 && config.min_replicas(deployment) > 0;
        let downtime = is_down.then(|| {
            let earlier = before.get(&deployment.id).copied().flatten();
            let length = earlier.map_or(Duration::ZERO, |earlier| earlier.length + elapsed);
            let load_time = Duration::from_millis(config.usual_load_ms(deployment));
            Downtime {
                length,
                is_overdue: length > load_time
                    && !is_first_load_advancing(config, fleet, deployment),
            }
        });
        downtimes.insert(deployment.id.clone(), downtime);
    }
    downtimes
}

/// Whether settings that have never started here are on their way. Nobody knows yet how long their load takes.
fn is_first_load_advancing(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> bool {
    let rollout = config.rollouts.get(&deployment.id);
    if rollout.is_some_and(|rollout| rollout.proven.has_same_worker_settings(deployment)) {
        return false;
    }
    let mut connected = fleet.agents.values().filter(|view| view.connected);
    connected.any(|view| has_advancing_worker(view, &deployment.id))
}

/// Only first attempts count, because a worker that keeps failing makes progress in each of its attempts.
fn has_advancing_worker(view: &AgentView, deployment: &DeploymentId) -> bool {
    view.workers()
        .iter()
        .filter(|worker| worker.deployment == *deployment && worker.restarts == 0)
        .any(|worker| match worker.state {
            WorkerState::Fetching => true,
            WorkerState::Loading => {
                let status = view.loading.get(&worker.worker);
                status.is_some_and(|status| status.stalled_ms < RECENT_PROGRESS_MS)
            }
            WorkerState::Ready | WorkerState::Backoff | WorkerState::Fenced => false,
        })
}

#[cfg(test)]
mod tests {
    use izar_common::wire::Extensible;
    use izar_common::wire::loading::LoadingStatus;
    use izar_scheduler::fixture;
    use izar_state::deployments::rollouts::RolloutStatus;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// A deployment whose last load took 15 minutes.
    fn proven_config() -> ReplicatedConfig {
        let mut config = fixture::config("m 1", "m.0@a1");
        let rollout = RolloutStatus {
            proven: config.deployments["m"].clone(),
            failure: None,
            load_ms: Some(900_000),
        };
        config.rollouts.insert(rollout.proven.id.clone(), rollout);
        config
    }

    fn fleet(state: &str, stalled_ms: u64) -> FleetView {
        let mut fleet = fixture::fleet(&format!("a1 m.0 {state} 0 0 0"), 0);
        let status = LoadingStatus {
            stalled_ms,
            ..LoadingStatus::default()
        };
        let view = fleet.agents.get_mut("a1").unwrap();
        view.loading = [("m.0".parse().unwrap(), Extensible(status))].into();
        fleet
    }

    /// `None` if it is not overdue within two hours.
    fn minutes_until_overdue(config: &ReplicatedConfig, fleet: &FleetView) -> Option<usize> {
        let mut downtimes = DeploymentDowntimes::new();
        (0..120).position(|_| {
            downtimes = advance(&downtimes, MINUTE, config, fleet);
            downtimes["m"].is_some_and(|downtime| downtime.is_overdue)
        })
    }

    #[test]
    fn a_deployment_without_a_ready_replica_is_overdue_after_its_load_time() {
        let config = proven_config();
        for state in ["fetching", "loading", "backoff"] {
            assert_eq!(minutes_until_overdue(&config, &fleet(state, 0)), Some(16));
        }
        assert_eq!(minutes_until_overdue(&config, &FleetView::new(0)), Some(16));
    }

    #[test]
    fn a_deployment_that_serves_sleeps_or_is_stopped_is_not_down() {
        let mut config = proven_config();
        assert_eq!(minutes_until_overdue(&config, &fleet("ready", 0)), None);
        config.asleep.insert("m".parse().unwrap());
        assert_eq!(minutes_until_overdue(&config, &FleetView::new(0)), None);
        let stopped = fixture::config("m 0", "");
        assert_eq!(minutes_until_overdue(&stopped, &FleetView::new(0)), None);
    }

    #[test]
    fn new_settings_may_load_for_as_long_as_they_advance() {
        let mut changed = proven_config();
        changed.deployments.get_mut("m").unwrap().engine.max_batch += 1;
        let new = fixture::config("m 1", "m.0@a1");
        for (config, minutes) in [(changed, 16), (new, 31)] {
            for state in ["fetching", "loading"] {
                assert_eq!(minutes_until_overdue(&config, &fleet(state, 0)), None);
            }
            let stalled = fleet("loading", RECENT_PROGRESS_MS);
            assert_eq!(minutes_until_overdue(&config, &stalled), Some(minutes));
        }
    }
}
