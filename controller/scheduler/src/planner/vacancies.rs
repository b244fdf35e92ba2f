//! Finds places and ids for new workers. Every agent is examined once, and again only when it gets one.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{NodeId, WorkerId};
use izar_state::Deployment;

use super::fit::Spot;
use super::{Draft, REPLICA_LIMIT, WORKER_LIMIT, worker_id};

/// The best spot of each agent that has room for a deployment's next worker.
type Vacancies = BTreeMap<NodeId, Spot>;

impl Draft<'_> {
    /// Returns the place for the next worker of a deployment; `None` if no agent has room.
    pub(super) fn best(&self, deployment: &Deployment) -> Option<Spot> {
        self.choose(&self.vacancies(deployment), deployment)
    }

    /// Places workers that are new, or whose agents are away, while there is room. Returns how many.
    pub(super) fn place(&mut self, deployment: &Deployment, ids: &[WorkerId]) -> usize {
        let mut vacancies = None;
        for (count, id) in ids.iter().enumerate() {
            let vacancies = vacancies.get_or_insert_with(|| self.vacancies(deployment));
            let Some(spot) = self.choose(vacancies, deployment) else {
                return count;
            };
            self.put(id.clone(), deployment, spot);
            for agent in self.workers[id].agents() {
                let placed = self.workers.values().filter_map(|place| place.on(agent));
                match self.fits(agent, &placed.collect::<Vec<_>>(), deployment) {
                    Ok(spot) => vacancies.insert(agent.clone(), spot),
                    Err(_) => vacancies.remove(agent),
                };
            }
        }
        ids.len()
    }

    /// Up to `count` ids for new workers, with the lowest free numbers.
    pub(super) fn free_ids(&self, deployment: &Deployment, count: usize) -> Vec<WorkerId> {
        // Above its limit, the state would refuse the whole plan, including the moves from lost agents.
        let count = count.min(WORKER_LIMIT.saturating_sub(self.workers.len()));
        if count == 0 {
            return Vec::new();
        }
        // An id that an agent still reports is not free yet: the report would be mistaken for one
        // of the new worker.
        let reported = self.fleet.agents.values().flat_map(|view| view.workers());
        let reported: BTreeSet<_> = reported.map(|worker| &worker.worker).collect();
        (0..2 * REPLICA_LIMIT)
            .map_while(|number| worker_id(&deployment.id, number))
            .filter(|id| !self.workers.contains_key(id) && !reported.contains(id))
            .take(count)
            .collect()
    }

    pub(super) fn vacancies(&self, deployment: &Deployment) -> Vacancies {
        if self.awaited_size(deployment).is_some() {
            return Vacancies::new();
        }
        let placed = self.by_agent();
        let on = |agent: &NodeId| placed.get(agent).map_or(&[][..], Vec::as_slice);
        self.here()
            .filter_map(|agent| self.fits(agent, on(agent), deployment).ok())
            .map(|spot| (spot.agent.clone(), spot))
            .collect()
    }

    /// The first of equals wins, and agents are sorted by name.
    pub(super) fn choose(&self, vacancies: &Vacancies, deployment: &Deployment) -> Option<Spot> {
        let spots = vacancies.values();
        match &deployment.engine.external {
            Some(external) if external.nodes > 1 => self.group(spots.cloned().collect(), external),
            _ => spots.min_by_key(|spot| spot.rank).cloned(),
        }
    }
}
