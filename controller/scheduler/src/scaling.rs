//! Autoscaling: decides when a deployment with `max_replicas` gets one more replica, and when it gives one up.
//!
//! The load is what the agents report, and this controller's queue. Short jobs spend much of their time in transit, so
//! requests can wait although no worker looks full. That is why every controller may add a replica. Only the leader
//! removes one.
//!
//! Pure. Time is the number of observations, so no clock can hurry or delay a decision. Every controller
//! observes, so a new leader knows what the old one knew.

mod trend;

use std::collections::BTreeMap;
use std::time::Duration;

use izar_common::id::DeploymentId;
use izar_state::deployments::scaling::ScalingChange;
use izar_state::{Deployment, ReplicatedConfig};

use crate::fleet::FleetView;
use crate::planner::{self, ExtraReplicaLossReason, PlannerTimestamps};
use trend::{DeploymentLoadSample, LoadTrend};

/// The time between two observations.
pub const AUTOSCALE_INTERVAL: Duration = Duration::from_secs(1);

/// How long capacity must be short before a replica is removed. A GPU that was just freed still looks full.
const SHORTAGE_SCALE_DOWN_DELAY_S: u32 = 5;

/// What a controller remembers of the load. Soft state.
#[derive(Debug, Default)]
pub struct Autoscaler {
    trends: BTreeMap<DeploymentId, LoadTrend>,
    shortage_s: u32,
}

/// The deployments whose number of replicas can change now.
pub fn scalable_deployments(config: &ReplicatedConfig) -> impl Iterator<Item = &Deployment> {
    let deployments = config.deployments.values();
    deployments.filter(|deployment| config.max_replicas(deployment) > deployment.replicas)
}

impl Autoscaler {
    /// Records the load of one [`AUTOSCALE_INTERVAL`]. `queued` has the deployments for which requests wait here.
    pub fn observe(
        &mut self,
        config: &ReplicatedConfig,
        fleet: &FleetView,
        queued: &[DeploymentId],
    ) {
        let mut previous_trends = std::mem::take(&mut self.trends);
        for deployment in scalable_deployments(config) {
            let sample = DeploymentLoadSample::measure(
                config,
                fleet,
                deployment,
                queued.contains(&deployment.id),
            );
            let trend = previous_trends.remove(&deployment.id);
            let mut trend = trend.unwrap_or_else(|| LoadTrend::new(sample));
            trend.observe(sample, &config.options_of(&deployment.id));
            self.trends.insert(deployment.id.clone(), trend);
        }
    }

    /// Returns the change to propose after an observation. There is at most one, so that two deployments do not count
    /// on the same capacity.
    pub fn decide(
        &mut self,
        config: &ReplicatedConfig,
        fleet: &FleetView,
        now_ms: u64,
        is_leader: bool,
    ) -> Option<ScalingChange> {
        let times = PlannerTimestamps {
            now_ms,
            leader_since_ms: 0,
        };
        let change = |deployment: &Deployment, step: i32, reason, worker| ScalingChange {
            deployment: deployment.id.clone(),
            from: config.desired_replicas(deployment),
            to: config
                .desired_replicas(deployment)
                .saturating_add_signed(step),
            reason,
            at_ms: now_ms,
            worker,
        };

        if is_leader
            && let Some((deployment, shortage)) = planner::find_shortage(config, fleet, times)
        {
            self.shortage_s += 1;
            let (reason, worker) = match shortage {
                ExtraReplicaLossReason::Preempted { worker, by } => {
                    (format!("{by} needs the room for its minimum"), Some(worker))
                }
                ExtraReplicaLossReason::Unplaced => {
                    ("no server has room for the replica".to_owned(), None)
                }
            };
            return (self.shortage_s >= SHORTAGE_SCALE_DOWN_DELAY_S)
                .then(|| change(deployment, -1, reason, worker));
        }
        self.shortage_s = 0;

        scalable_deployments(config).find_map(|deployment| {
            let trend = self.trends.get(&deployment.id)?;
            let replicas = config.desired_replicas(deployment);
            if let Some(reason) = trend.reason_to_add() {
                let may_grow = replicas < config.max_replicas(deployment)
                    && planner::can_add_replica(config, fleet, times, deployment);
                return may_grow.then(|| change(deployment, 1, reason, None));
            }
            let reason = trend.reason_to_drain()?;
            (is_leader && replicas > deployment.replicas)
                .then(|| change(deployment, -1, reason, None))
        })
    }
}

#[cfg(test)]
mod tests;
