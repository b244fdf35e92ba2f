//! Finds placements and ids for new workers. Every agent is examined once, and again only when it gets a worker.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{NodeId, WorkerId};
use izar_state::Deployment;

use super::fit::PlacementCandidate;
use super::{MAX_DEPLOYMENT_REPLICAS, MAX_PLANNED_WORKERS, PlacementPlanBuilder, worker_id};

/// The best candidate of each agent that has capacity for a deployment's next worker.
type CandidatesByAgent = BTreeMap<NodeId, PlacementCandidate>;

impl PlacementPlanBuilder<'_> {
    /// Returns the best candidate for the next worker of a deployment; `None` if no agent has capacity.
    pub(super) fn best_candidate(&self, deployment: &Deployment) -> Option<PlacementCandidate> {
        self.choose_candidate(&self.candidates_by_agent(deployment), deployment)
    }

    /// Places workers that are new, or whose agents are lost, while there is capacity. Returns how many.
    pub(super) fn place_workers(&mut self, deployment: &Deployment, ids: &[WorkerId]) -> usize {
        let mut by_agent = None;
        for (count, id) in ids.iter().enumerate() {
            let by_agent = by_agent.get_or_insert_with(|| self.candidates_by_agent(deployment));
            let Some(candidate) = self.choose_candidate(by_agent, deployment) else {
                return count;
            };
            self.assign(id.clone(), deployment, candidate);
            for agent in self.workers[id].agents() {
                let placements = self
                    .workers
                    .values()
                    .filter_map(|placement| placement.for_agent(agent));
                match self.best_candidate_on(agent, &placements.collect::<Vec<_>>(), deployment) {
                    Ok(candidate) => by_agent.insert(agent.clone(), candidate),
                    Err(_) => by_agent.remove(agent),
                };
            }
        }
        ids.len()
    }

    /// Up to `count` ids for new workers, with the lowest free numbers.
    pub(super) fn free_ids(&self, deployment: &Deployment, count: usize) -> Vec<WorkerId> {
        // Above its limit, the state would refuse the whole plan, including the moves from lost agents.
        let count = count.min(MAX_PLANNED_WORKERS.saturating_sub(self.workers.len()));
        if count == 0 {
            return Vec::new();
        }
        // An id that an agent still reports is not free yet: the report would be mistaken for one
        // of the new worker.
        let reported = self.fleet.agents.values().flat_map(|view| view.workers());
        let reported: BTreeSet<_> = reported.map(|worker| &worker.worker).collect();
        (0..2 * MAX_DEPLOYMENT_REPLICAS)
            .map_while(|number| worker_id(&deployment.id, number))
            .filter(|id| !self.workers.contains_key(id) && !reported.contains(id))
            .take(count)
            .collect()
    }

    pub(super) fn candidates_by_agent(&self, deployment: &Deployment) -> CandidatesByAgent {
        if self.awaited_footprint(deployment).is_some() {
            return CandidatesByAgent::new();
        }
        let placements = self.placements_by_agent();
        let placements_on = |agent: &NodeId| placements.get(agent).map_or(&[][..], Vec::as_slice);
        self.available_agents()
            .filter_map(|agent| {
                self.best_candidate_on(agent, placements_on(agent), deployment)
                    .ok()
            })
            .map(|candidate| (candidate.agent.clone(), candidate))
            .collect()
    }

    /// Chooses the candidate with the lowest penalty. The first of equals wins, and agents are sorted by name.
    pub(super) fn choose_candidate(
        &self,
        by_agent: &CandidatesByAgent,
        deployment: &Deployment,
    ) -> Option<PlacementCandidate> {
        let candidates = by_agent.values();
        match &deployment.engine.external {
            Some(external) if external.nodes > 1 => {
                self.form_group(candidates.cloned().collect(), external)
            }
            _ => candidates
                .min_by_key(|candidate| candidate.penalty)
                .cloned(),
        }
    }
}
