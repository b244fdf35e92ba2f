//! Capacity for *extra* replicas: those that autoscaling has added to a deployment's minimum. They only borrow it, and
//! are preempted when a minimum needs it, also for the new worker of a rollout.
//!
//! Each decision comes from a trial: a copy of the plan without the workers that are leaving, in which every minimum is
//! placed before any extra replica.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use izar_common::id::{DeploymentId, NodeId, WorkerId};
use izar_state::{Deployment, ReplicatedConfig, WorkerPlacement};

use super::{
    PlacementPlanBuilder, PlannerTimestamps, is_agent_lost, matches_deployment, worker_number,
};
use crate::fleet::FleetView;

/// Why a deployment must give up an extra replica.
#[derive(Debug)]
pub enum ExtraReplicaLossReason {
    /// The minimum of the deployment `by` needs this worker's capacity.
    Preempted { worker: WorkerId, by: DeploymentId },
    /// The replica has lost its placement, and no agent can take it.
    Unplaced,
}

/// The deployments with extra replicas, each with its minimum.
type ScaledUpDeploymentMinimums<'a> = BTreeMap<&'a DeploymentId, usize>;

/// Workers that must stop, each with the deployment that needs its capacity.
type PreemptedWorkers = Vec<(WorkerId, DeploymentId)>;

/// Returns a deployment that must give up an extra replica.
pub fn find_shortage<'a>(
    config: &'a ReplicatedConfig,
    fleet: &'a FleetView,
    times: PlannerTimestamps,
) -> Option<(&'a Deployment, ExtraReplicaLossReason)> {
    let mut trial = PlacementPlanBuilder {
        times,
        ..PlacementPlanBuilder::without_clock(config, fleet)
    };
    let scaled_up = trial.scaled_up_deployments();
    if let Some((worker, by)) = trial.place_minimums(&scaled_up).into_iter().next() {
        let owner = &config.plan.workers.get(&worker)?.deployment;
        return Some((
            &config.deployments[owner],
            ExtraReplicaLossReason::Preempted { worker, by },
        ));
    }
    scaled_up.keys().find_map(|id| {
        let deployment = &config.deployments[*id];
        trial.remove_outdated(deployment);
        let missing = trial.missing_replicas(deployment, config.desired_replicas(deployment));
        let placed = trial.place_workers(deployment, &trial.free_ids(deployment, missing));
        let is_lasting =
            placed < missing && !trial.explain_unplaced(deployment, missing).is_transient;
        is_lasting.then_some((deployment, ExtraReplicaLossReason::Unplaced))
    })
}

/// Whether one more replica can be placed now, without being preempted for a minimum.
pub fn can_add_replica(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    times: PlannerTimestamps,
    deployment: &Deployment,
) -> bool {
    let mut trial = PlacementPlanBuilder {
        times,
        ..PlacementPlanBuilder::without_clock(config, fleet)
    };
    let mut scaled_up = trial.scaled_up_deployments();
    scaled_up.insert(&deployment.id, deployment.replicas as usize);
    trial.place_workers(deployment, &trial.free_ids(deployment, 1)) == 1
        && trial.place_minimums(&scaled_up).is_empty()
}

/// Whether no agent could take one more replica.
pub fn lacks_capacity(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> bool {
    PlacementPlanBuilder::without_clock(config, fleet)
        .best_candidate(deployment)
        .is_none()
}

impl<'a> PlacementPlanBuilder<'a> {
    /// Whether a deployment without capacity will get some when extra replicas stop.
    pub(super) fn awaits_preemption(&self, deployment: &Deployment) -> bool {
        let scaled = &self.config.scaled;
        if scaled.is_empty() {
            return false;
        }
        let mut trial = self.clone();
        trial.remove_where(|placement| {
            placement.retiring_ms.is_some() && scaled.contains_key(&placement.deployment)
        });
        trial.best_candidate(deployment).is_some() || self.needs_preemption(deployment)
    }

    /// Whether an extra replica must be preempted for this deployment.
    pub(super) fn needs_preemption(&self, deployment: &Deployment) -> bool {
        let preemptions = self.clone().place_minimums(&self.scaled_up_deployments());
        preemptions.iter().any(|(_, by)| *by == deployment.id)
    }

    /// Removes all extra replicas from the working copy.
    pub(super) fn remove_all_extras(&mut self) {
        self.remove_extras(&self.scaled_up_deployments(), None);
    }

    fn scaled_up_deployments(&self) -> ScaledUpDeploymentMinimums<'a> {
        let config = self.config;
        let deployments = config.deployments.values();
        deployments
            .filter(|deployment| config.desired_replicas(deployment) > deployment.replicas)
            .map(|deployment| (&deployment.id, deployment.replicas as usize))
            .collect()
    }

    /// Places the missing replicas of every minimum, and returns the extra replicas that were preempted for them.
    fn place_minimums(&mut self, scaled_up: &ScaledUpDeploymentMinimums<'_>) -> PreemptedWorkers {
        let mut preemptions = PreemptedWorkers::new();
        if scaled_up.is_empty() {
            return preemptions;
        }
        self.remove_leaving();
        for deployment in self.config.deployments.values() {
            let min = self.config.min_replicas(deployment);
            if self.missing_replicas(deployment, min) == 0 {
                continue;
            }
            // A rollout without a worker to spare starts a new one before it stops an old one.
            if self.active_workers(deployment).count() <= min as usize {
                self.place_or_preempt(deployment, 1, scaled_up, &mut preemptions);
            }
            self.remove_outdated(deployment);
            let missing = self.missing_replicas(deployment, min);
            self.place_or_preempt(deployment, missing, scaled_up, &mut preemptions);
        }
        preemptions
    }

    /// Places up to `count` workers: in free capacity if there is any, and otherwise by preempting extra replicas.
    fn place_or_preempt(
        &mut self,
        deployment: &Deployment,
        count: usize,
        scaled_up: &ScaledUpDeploymentMinimums<'_>,
        preemptions: &mut PreemptedWorkers,
    ) {
        let ids = self.free_ids(deployment, count);
        let mut placed = self.place_workers(deployment, &ids);
        while placed < ids.len()
            && let Some(victims) = self.select_victims(deployment, scaled_up)
        {
            for worker in victims {
                self.workers.to_mut().remove(&worker);
                preemptions.push((worker, deployment.id.clone()));
            }
            placed += self.place_workers(deployment, &ids[placed..]);
        }
    }

    /// Returns extra replicas whose removal lets one more worker fit. None of them could stay.
    fn select_victims(
        &self,
        deployment: &Deployment,
        scaled_up: &ScaledUpDeploymentMinimums<'_>,
    ) -> Option<Vec<WorkerId>> {
        let mut without_scaled_up = self.clone();
        without_scaled_up.remove_where(|placement| scaled_up.contains_key(&placement.deployment));
        let candidates = without_scaled_up.candidates_by_agent(deployment);

        // Any worker of a scaled-up deployment can be the extra one. Try the newest, then those of each agent.
        let mut scopes = std::iter::once(None).chain(candidates.keys().map(Some));
        scopes.find_map(|agent| {
            let mut trial = self.clone();
            let mut victims = trial.remove_extras(scaled_up, agent);
            if victims.is_empty() || trial.best_candidate(deployment).is_none() {
                return None;
            }
            victims.reverse();
            victims.retain(|id| {
                let placement = self.workers[id].clone();
                trial.workers.to_mut().insert(id.clone(), placement);
                let must_go = trial.best_candidate(deployment).is_none();
                if must_go {
                    trial.workers.to_mut().remove(id);
                }
                must_go
            });
            Some(victims)
        })
    }

    /// Removes workers, from one agent or from all, as long as each scaled-up deployment keeps its minimum ready. Those
    /// that are not ready go first, then the highest numbers.
    fn remove_extras(
        &mut self,
        scaled_up: &ScaledUpDeploymentMinimums<'_>,
        agent: Option<&NodeId>,
    ) -> Vec<WorkerId> {
        let mut removed = Vec::new();
        for (id, min) in scaled_up {
            let mut removable: Vec<_> =
                self.active_workers(&self.config.deployments[*id]).collect();
            let extra_count = removable.len().saturating_sub(*min);
            let ready_count = removable
                .iter()
                .filter(|(worker, _)| self.is_worker_ready(worker))
                .count();

            removable.retain(|(_, placement)| {
                agent.is_none_or(|agent| placement.for_agent(agent).is_some())
            });
            removable.sort_by_key(|(worker, _)| {
                (
                    self.is_worker_ready(worker),
                    Reverse(worker_number(id, worker)),
                )
            });
            let unready_count =
                removable.partition_point(|(worker, _)| !self.is_worker_ready(worker));
            removable.truncate(extra_count.min(unready_count + ready_count.saturating_sub(*min)));
            removed.extend(removable.into_iter().map(|(worker, _)| worker.clone()));
        }
        for worker in &removed {
            self.workers.to_mut().remove(worker);
        }
        removed
    }

    /// Removes the workers that retire, or must move elsewhere.
    fn remove_leaving(&mut self) {
        let fleet = self.fleet;
        let times = self.times;
        self.remove_where(|placement| {
            placement.retiring_ms.is_some() || is_agent_lost(fleet, times, &placement.agent)
        });
        for deployment in self.config.deployments.values() {
            for id in self.workers_to_replace(deployment, &self.conforming_workers(deployment)) {
                if matches_deployment(&self.workers[&id], deployment) {
                    self.workers.to_mut().remove(&id);
                }
            }
        }
    }

    fn remove_outdated(&mut self, deployment: &Deployment) {
        self.remove_where(|placement| {
            placement.deployment == deployment.id && !matches_deployment(placement, deployment)
        });
    }

    fn remove_where(&mut self, should_remove: impl Fn(&WorkerPlacement) -> bool) {
        self.workers
            .to_mut()
            .retain(|_, placement| !should_remove(placement));
    }
}
