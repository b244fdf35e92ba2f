//! Moves workers that keep failing to another server, or else to other cards of their own.
//!
//! A deployment moves one at a time. Each place where it fails doubles the wait before the next move,
//! because the cause is then more likely the model. A worker without a better place stays, and its agent
//! keeps restarting it.

use std::cmp::Reverse;

use izar_common::id::{NodeId, WorkerId};
use izar_state::Deployment;

use super::Draft;
use super::fit::Spot;
use crate::restarts::{BACK_OFF_LIMIT_MS, Failing, doubled};

/// The wait before the second move. The first one does not wait.
const BACK_OFF_MS: u64 = 5_000;

/// The longest wait before trying another server while a replica works, which shows that the model does.
const BESIDE_WORKING_MS: u64 = 15_000;

impl Draft<'_> {
    /// The members of a group restart together, so the worst of them counts.
    pub(super) fn failing(&self, id: &WorkerId) -> Option<Failing> {
        let agents = self.workers.get(id)?.agents();
        let views = agents.filter_map(|agent| self.fleet.agents.get(agent));
        views
            .filter(|view| view.connected)
            .filter_map(|view| view.restarts.failing(id))
            .max()
    }

    /// Whether a worker is on its way to being ready, for all that is known.
    pub(super) fn is_coming(&self, id: &WorkerId) -> bool {
        let view = self.fleet.agents.get(&self.workers[id].agent);
        view.is_some_and(|view| view.connected && !view.broken.contains(id))
            && !self.ready(id)
            && self.failing(id).is_none()
    }

    /// Whether a worker is ready, and not taken out.
    pub(super) fn works(&self, id: &WorkerId) -> bool {
        self.ready(id) && !self.fleet.agents[&self.workers[id].agent].is_sick(id)
    }

    pub(super) fn has_failed_on(&self, agent: &NodeId, deployment: &Deployment) -> bool {
        let view = self.fleet.agents.get(agent);
        view.is_some_and(|view| view.restarts.setback(&deployment.id).is_some())
    }

    /// How many places have failed a deployment lately.
    pub(super) fn failed_places(&self, deployment: &Deployment) -> u32 {
        let counts = self
            .fleet
            .setbacks(&deployment.id)
            .map(|setback| setback.count);
        counts.sum::<u32>().div_ceil(deployment.engine.nodes())
    }

    pub(super) fn move_failing(&mut self, deployment: &Deployment) {
        if self
            .own(deployment)
            .all(|(id, _)| self.failing(id).is_none())
        {
            return;
        }
        let right = self.right(deployment);
        if right.len() > deployment.replicas as usize || right.iter().any(|id| self.is_coming(id)) {
            return;
        }
        let (mut failing, working): (Vec<_>, Vec<_>) =
            right.iter().partition(|id| self.failing(id).is_some());
        failing.sort_by_key(|id| Reverse(self.failing(id)));

        let found = self
            .fleet
            .setbacks(&deployment.id)
            .map(|setback| setback.found_ms);
        let waited_ms = self.times.now_ms.saturating_sub(found.max().unwrap_or(0));
        let earlier = self.failed_places(deployment).saturating_sub(1);
        let back_off_ms = doubled(BACK_OFF_MS, earlier) - BACK_OFF_MS;
        let is_due = waited_ms >= back_off_ms.min(BACK_OFF_LIMIT_MS);
        let is_urgent = waited_ms >= BESIDE_WORKING_MS && working.iter().any(|id| self.works(id));
        let Some(worst) = failing.first().filter(|_| is_due || is_urgent) else {
            return;
        };

        if let Some(spot) = self.other_server(deployment, worst) {
            self.replace(deployment, worst, spot);
        } else if is_due && self.can_regroup(deployment, worst) {
            self.retire(worst);
        } else if is_due {
            let mut moves = failing.iter();
            if let Some((id, spot)) =
                moves.find_map(|id| Some((id, self.other_cards(deployment, id)?)))
            {
                self.replace(deployment, id, spot);
            }
        }
    }

    /// An attached engine has none: it is not Izar's to start elsewhere.
    pub(super) fn other_server(&self, deployment: &Deployment, id: &WorkerId) -> Option<Spot> {
        if deployment.engine.is_attached() {
            return None;
        }
        let mut vacancies = self.vacancies(deployment);
        vacancies
            .retain(|agent, spot| !spot.rank.is_avoided && self.workers[id].on(agent).is_none());
        self.choose(&vacancies, deployment)
    }

    fn other_cards(&self, deployment: &Deployment, id: &WorkerId) -> Option<Spot> {
        let place = &self.workers[id];
        if place.engine.is_attached() || place.engine.nodes() > 1 {
            return None;
        }
        let placed: Vec<_> = self
            .workers
            .values()
            .filter_map(|one| one.on(&place.agent))
            .collect();
        let spot = self.fits(&place.agent, &placed, deployment).ok()?;
        (spot.device != place.engine.device).then_some(spot)
    }

    /// Whether a group that is down would get at least one other server, if it gave up its own.
    fn can_regroup(&self, deployment: &Deployment, id: &WorkerId) -> bool {
        if deployment.engine.nodes() == 1 || self.ready(id) {
            return false;
        }
        let mut trial = self.clone();
        trial.workers.to_mut().remove(id);
        let is_new = |agent| self.workers[id].on(agent).is_none();
        trial.place(deployment, std::slice::from_ref(id)) == 1
            && trial.workers[id].agents().any(is_new)
    }

    /// An unstable worker serves between its restarts, so it stays until its successor makes it surplus.
    fn replace(&mut self, deployment: &Deployment, id: &WorkerId, spot: Spot) {
        let Some(successor) = self.free_ids(deployment, 1).pop() else {
            return;
        };
        self.put(successor, deployment, spot);
        if self.failing(id) == Some(Failing::CannotStart) {
            self.retire(id);
        }
    }
}
