//! Decides what runs where: from the wanted deployments and the connected agents to a plan. Only
//! the leader runs it. The plan becomes a command, so that assignments derive from replicated
//! state.
//!
//! Pure. Where a new worker goes: to an agent that satisfies the deployment's constraints and has
//! room; among those, first to one without a worker of this deployment, then by its cards, then
//! by its number of workers (`fit::Rank`), then by name.
//!
//! Workers that are right stay. Others are replaced before they go:
//! those with another revision or other options, on a draining agent or one whose GPUs are being
//! repaired, on an unhealthy GPU, or next to another replica while another agent has none. The new
//! worker comes first; when it is ready, the old one retires, which means that it finishes its
//! requests and takes no new ones. So a deployment never has fewer ready workers than it had or
//! wants, unless no agent has room for both. An agent that stays away loses its workers if others
//! can take them, and so does one on which they keep failing (`moves`).
//! Planning again with the result changes nothing.

mod extras;
mod fit;
mod groups;
mod moves;
mod outlook;
pub mod rollouts;
mod vacancies;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use izar_common::engines::EngineKind;
use izar_common::health::WorkerState;
use izar_common::id::{DeploymentId, Hash, NodeId, WorkerId};
use izar_common::wire::Tagged;
use izar_common::wire::agent::{Device, EngineOptions};
use izar_state::deployments::plan::WORKER_LIMIT;
use izar_state::{Config, Deployment, Placement, Plan, REPLICA_LIMIT, Standing};

use crate::cards;
use crate::fleet::{AgentView, Fleet, Unsized};
use crate::restarts::Failing;
pub use extras::{Shortage, can_grow, lacks_room, shortage};
use fit::{Part, Spot};
pub use outlook::{Beside, Prospect, blocked, prospect, room, unmet};

/// How long an agent may be away before others get its workers. This is longer than a restart of
/// the server's daemon, because moving a worker means loading its model again.
pub const LOST_MS: u64 = 60_000;

/// How long a new leader waits before it considers any agent lost: its own sessions may just be
/// starting.
pub const NEW_LEADER_MS: u64 = 10_000;

/// Workers that one agent may have. An assignment is sent as one frame, which limits its size; a
/// server has fewer accelerators.
pub const WORKERS_PER_AGENT: usize = 64;

/// How long a worker stays after it began to retire, even if it is idle, so that every controller
/// learns of it before it ends.
pub const RETIRE_MS: u64 = 1_000;

/// How long a retiring worker may take to finish its requests. If others can continue them, it need
/// not take that long: the requests move there, and a draining agent has its own time limit.
pub const RETIRE_LIMIT_MS: u64 = 900_000;

/// The times that a plan depends on, in Unix milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    pub now_ms: u64,
    /// Since when this controller leads.
    pub leader_since_ms: u64,
}

/// Returns the plan that should replace the current one, or `None` if the current one is right.
pub fn plan(config: &Config, fleet: &Fleet, times: Times) -> Option<Plan> {
    let mut draft = Draft {
        config,
        fleet,
        times,
        workers: Cow::Borrowed(&config.plan.workers),
    };
    draft.retire_undeployed();
    draft.remove_retired();
    for deployment in config.deployments.values() {
        let deployment = &Deployment {
            replicas: config.replicas(deployment),
            ..deployment.clone()
        };
        draft.dissolve_broken(deployment);
        draft.leave_lost(deployment);
        draft.retire_surplus(deployment);
        draft.move_failing(deployment);
        draft.place_missing(deployment);
        draft.spread(deployment);
        draft.renew(deployment);
    }
    let workers = draft.workers.into_owned();
    if workers == config.plan.workers {
        None
    } else {
        Some(Plan {
            version: config.plan.version + 1,
            workers,
        })
    }
}

/// Returns every deployment with the number of its workers that are ready and not retiring.
pub fn ready<'a>(config: &'a Config, fleet: &Fleet) -> Vec<(&'a Deployment, u32)> {
    let mut counts = BTreeMap::new();
    for (id, place) in &config.plan.workers {
        let view = fleet.agents.get(&place.agent);
        let serves = place.retiring_ms.is_none() && view.is_some_and(|view| is_ready(view, id));
        *counts.entry(&place.deployment).or_insert(0) += u32::from(serves);
    }
    let count = |one: &'a Deployment| (one, counts.get(&one.id).copied().unwrap_or(0));
    config.deployments.values().map(count).collect()
}

/// Whether all workers that serve on an agent would find room elsewhere at the same time. If so,
/// the agent can be emptied without leaving its deployments with fewer serving workers.
pub fn can_be_emptied(config: &Config, fleet: &Fleet, agent: &NodeId) -> bool {
    let mut without = config.clone();
    without
        .standings
        .insert(agent.clone(), Standing::Draining { within_ms: 0 });
    let mut draft = Draft::timeless(&without, fleet);
    let serves = |(id, place): &(&WorkerId, &Placement)| {
        place.on(agent).is_some() && place.retiring_ms.is_none() && draft.ready(id)
    };
    let serving: Vec<(WorkerId, DeploymentId)> = draft
        .workers
        .iter()
        .filter(serves)
        .map(|(id, place)| (id.clone(), place.deployment.clone()))
        .collect();
    serving.into_iter().all(|(id, deployment)| {
        // Workers of removed deployments need no other place.
        let Some(deployment) = without.deployments.get(&deployment) else {
            return true;
        };
        let Some(place) = draft.best(deployment) else {
            return false;
        };
        draft.put(id, deployment, place);
        true
    })
}

/// A worker's number within its deployment.
fn number(deployment: &DeploymentId, worker: &WorkerId) -> Option<u32> {
    worker
        .as_str()
        .strip_prefix(deployment.as_str())?
        .strip_prefix('.')?
        .parse()
        .ok()
}

/// Returns the id of a deployment's n-th worker, or `None` if it would be too long. Such a
/// deployment is refused (see [`can_be_named`]).
fn worker_id(deployment: &DeploymentId, number: u32) -> Option<WorkerId> {
    WorkerId::new(&format!("{deployment}.{number}")).ok()
}

/// Whether all workers that a deployment may ever have get a valid id. While they are being
/// replaced, there are twice as many.
pub fn can_be_named(deployment: &DeploymentId) -> bool {
    worker_id(deployment, 2 * REPLICA_LIMIT - 1).is_some()
}

/// A plan that is being changed.
#[derive(Clone)]
struct Draft<'a> {
    config: &'a Config,
    fleet: &'a Fleet,
    times: Times,
    workers: Cow<'a, BTreeMap<WorkerId, Placement>>,
}

impl<'a> Draft<'a> {
    /// The current plan, for questions that do not depend on the time.
    fn timeless(config: &'a Config, fleet: &'a Fleet) -> Self {
        let times = Times {
            now_ms: 0,
            leader_since_ms: 0,
        };
        Self {
            config,
            fleet,
            times,
            workers: Cow::Borrowed(&config.plan.workers),
        }
    }

    /// Retires the workers of removed deployments.
    fn retire_undeployed(&mut self) {
        for placement in self.workers.to_mut().values_mut() {
            if !self.config.deployments.contains_key(&placement.deployment) {
                placement.retiring_ms.get_or_insert(self.times.now_ms);
            }
        }
    }

    /// Removes retired workers that have finished their requests, or have taken too long.
    fn remove_retired(&mut self) {
        let (config, fleet, times) = (self.config, self.fleet, self.times);
        let others = self.workers.clone();
        self.workers.to_mut().retain(|id, placement| {
            let Some(since_ms) = placement.retiring_ms else {
                return true;
            };
            // The clock was ahead. The worker would keep its memory until that time.
            if since_ms > times.now_ms + RETIRE_LIMIT_MS {
                placement.retiring_ms = Some(times.now_ms);
                return true;
            }
            let Some(view) = fleet
                .agents
                .get(&placement.agent)
                .filter(|view| view.connected)
            else {
                return !is_lost(fleet, times, &placement.agent);
            };
            // If another worker gives the same answers, requests can move there; while an operator
            // drains the agent, they move soon.
            let ready = |(other, place): (&WorkerId, &Placement)| {
                place.retiring_ms.is_none()
                    && place.deployment == placement.deployment
                    && place.revision == placement.revision
                    && place.engine.is_like(&placement.engine)
                    && fleet
                        .agents
                        .get(&place.agent)
                        .is_some_and(|view| is_ready(view, other))
            };
            let mut standings = placement
                .agents()
                .filter_map(|agent| config.standing(agent));
            let limit_ms = match standings.find(|standing| *standing != Standing::Cordoned) {
                Some(Standing::Draining { within_ms }) if others.iter().any(ready) => within_ms,
                _ => RETIRE_LIMIT_MS,
            };
            let age_ms = times.now_ms.saturating_sub(since_ms);
            age_ms < RETIRE_MS || (age_ms < limit_ms.max(RETIRE_MS) && !is_idle(view, id))
        });
    }

    /// A deployment's workers that are not retiring.
    fn own(&self, deployment: &Deployment) -> impl Iterator<Item = (&WorkerId, &Placement)> {
        let id = deployment.id.clone();
        self.workers
            .iter()
            .filter(move |(_, place)| place.deployment == id && place.retiring_ms.is_none())
    }

    /// The ones among them that are what the deployment wants and are where they may be, by number.
    fn right(&self, deployment: &Deployment) -> Vec<WorkerId> {
        let may_stay = |id: &WorkerId, part: &Placement| {
            !self.fenced(part, id)
                && !matches!(
                    self.config.standing(&part.agent),
                    Some(Standing::Draining { .. })
                )
                && fit::allows(self.fleet, &part.agent, deployment).is_ok()
        };
        let right = |(id, place): &(&WorkerId, &Placement)| {
            is_twin(place, deployment) && place.parts().all(|part| may_stay(id, &part))
        };
        let mut right: Vec<_> = self
            .own(deployment)
            .filter(right)
            .map(|(id, _)| id.clone())
            .collect();
        right.sort_by_cached_key(|id| number(&deployment.id, id));
        right
    }

    /// A deployment's workers that are neither retiring nor `right`.
    fn old(&self, deployment: &Deployment, right: &[WorkerId]) -> Vec<WorkerId> {
        let right: BTreeSet<_> = right.iter().collect();
        let own = self.own(deployment).map(|(id, _)| id);
        own.filter(|id| !right.contains(id)).cloned().collect()
    }

    /// How many of some workers each of their agents has.
    fn count_by_agent(&self, ids: &[WorkerId]) -> BTreeMap<&NodeId, usize> {
        let mut counts = BTreeMap::new();
        for id in ids {
            *counts.entry(&self.workers[id].agent).or_default() += 1;
        }
        counts
    }

    /// Whether a worker's GPU is at fault. The worker is then replaced if any agent has room. This
    /// includes one that failed because of its GPU, but not one that is fetching or loading its model,
    /// which may still recover.
    fn fenced(&self, place: &Placement, id: &WorkerId) -> bool {
        let view = self
            .fleet
            .agents
            .get(&place.agent)
            .filter(|view| view.connected);
        let reported =
            view.and_then(|view| view.workers().iter().find(|worker| worker.worker == *id));
        let lacks_cards = |view: &AgentView| {
            place.engine.device.is_cuda()
                && !cards::is_unchecked(view)
                && self.cards(view, &place.revision, &place.engine).is_err()
        };
        reported.is_some_and(|worker| match worker.state {
            WorkerState::Fenced => true,
            WorkerState::Backoff => worker.share == 0 || view.is_some_and(lacks_cards),
            WorkerState::Fetching | WorkerState::Loading | WorkerState::Ready => false,
        })
    }

    fn ready(&self, id: &WorkerId) -> bool {
        let view = self
            .workers
            .get(id)
            .and_then(|place| self.fleet.agents.get(&place.agent));
        view.is_some_and(|view| is_ready(view, id))
    }

    /// Moves a deployment's workers away from lost agents, as far as others have room.
    fn leave_lost(&mut self, deployment: &Deployment) {
        let lost =
            |(_, place): &(&WorkerId, &Placement)| is_lost(self.fleet, self.times, &place.agent);
        let lost: Vec<WorkerId> = self
            .own(deployment)
            .filter(lost)
            .map(|(id, _)| id.clone())
            .collect();
        self.place(deployment, &lost);
    }

    /// Retires surplus workers: first those that keep failing or are not ready, then those that
    /// share an agent, then the highest numbers.
    fn retire_surplus(&mut self, deployment: &Deployment) {
        loop {
            let right = self.right(deployment);
            let counts = self.count_by_agent(&right);
            let shares = |id: &WorkerId| counts[&self.workers[id].agent] > 1;
            // If a new worker is still starting on an agent of its own, wait for it. Then one of
            // those that share an agent retires.
            let has_stand_in = right.iter().any(|id| shares(id) && self.ready(id));
            let worst = right.iter().filter_map(|id| self.failing(id)).max();
            let awaited = |id: &WorkerId| match worst {
                None => !self.ready(id) && !shares(id) && has_stand_in,
                Some(Failing::Unstable) => !self.ready(id) && self.failing(id).is_none(),
                Some(Failing::CannotStart) => false,
            };
            let surplus = right.len().saturating_sub(deployment.replicas as usize);
            if surplus == 0 || (surplus == 1 && right.iter().any(awaited)) {
                return;
            }
            let rank = |(number, id): &(usize, &WorkerId)| {
                (
                    Reverse(self.failing(id)),
                    self.ready(id),
                    self.works(id),
                    !shares(id),
                    Reverse(*number),
                )
            };
            let Some(id) = right
                .iter()
                .enumerate()
                .min_by_key(rank)
                .map(|(_, id)| id.clone())
            else {
                return;
            };
            self.retire(&id);
        }
    }

    /// Creates the missing workers, with the lowest free numbers. While old ones still serve, new
    /// ones come in small steps, so that a rollout needs little additional room.
    fn place_missing(&mut self, deployment: &Deployment) {
        let right = self.right(deployment);
        let mut missing = (deployment.replicas as usize).saturating_sub(right.len());
        let old = self.old(deployment, &right);
        let old = old.iter().filter(|id| self.ready(id)).count();
        if old > 0 {
            let coming = right.iter().filter(|id| !self.ready(id)).count();
            let step = (deployment.replicas as usize / 4).max(1);
            // Workers that are gone are replaced at once; only a rollout happens in steps.
            let gone = (deployment.replicas as usize).saturating_sub(right.len() + old);
            missing = missing.min(step.saturating_sub(coming).max(gone));
        }
        self.place(deployment, &self.free_ids(deployment, missing));
    }

    /// Moves replicas apart that share an agent, which happens when they were created before a
    /// second agent connected. One that does not serve moves at once. If all serve, one more is
    /// created on an agent without any, and one of those that share retires when it is ready.
    fn spread(&mut self, deployment: &Deployment) {
        loop {
            let right = self.right(deployment);
            let counts = self.count_by_agent(&right);
            let doubled: Vec<&WorkerId> = right
                .iter()
                .filter(|id| counts[&self.workers[*id].agent] > 1)
                .collect();
            if doubled.is_empty() || deployment.engine.nodes() > 1 {
                return;
            }
            let Some(to) = self
                .best(deployment)
                .filter(|spot| !counts.contains_key(&spot.agent))
                .filter(|spot| !self.has_failed_on(&spot.agent, deployment))
            else {
                return;
            };
            if let Some(id) = doubled.iter().rev().find(|id| !self.ready(id)) {
                let id = (*id).clone();
                self.put(id, deployment, to);
                continue;
            }
            let settled = right.len() == deployment.replicas as usize
                && right.iter().all(|id| self.ready(id));
            if settled {
                let Some(id) = self.free_ids(deployment, 1).pop() else {
                    return;
                };
                // This is one too many until it is ready. Then the highest number among those that
                // share an agent becomes surplus.
                self.put(id, deployment, to);
            }
            return;
        }
    }

    /// Retires old workers as new ones become ready, so that there are always as many ready workers
    /// as wanted.
    fn renew(&mut self, deployment: &Deployment) {
        let right = self.right(deployment);
        let wanted = deployment.replicas as usize;
        let mut old = self.old(deployment, &right);
        // Cards are freed in their order, so that a wider successor finds a row of them.
        old.sort_by_key(|id| {
            let place = &self.workers[id];
            let card = place.engine.cards().next().map(|card| (&place.agent, card));
            (self.ready(id), card)
        });
        let mut ready = self
            .own(deployment)
            .filter(|(id, _)| self.ready(id))
            .count();
        let replaced = right.len() >= wanted;
        for id in &old {
            let serves = self.ready(id);
            let stands_in_the_way = !replaced && self.stands_in_the_way(deployment, id, &right);
            if (!serves && replaced) || (serves && ready > wanted) || stands_in_the_way {
                self.retire(id);
                ready -= usize::from(serves);
                if stands_in_the_way {
                    return;
                }
            }
        }
    }

    /// Whether an outdated worker uses the room that its successor needs, and no other replacement
    /// is starting. Then it must go first.
    fn stands_in_the_way(
        &self,
        deployment: &Deployment,
        id: &WorkerId,
        right: &[WorkerId],
    ) -> bool {
        let place = &self.workers[id];
        let outdated = !is_twin(place, deployment);
        let retiring = self
            .workers
            .values()
            .any(|p| p.deployment == deployment.id && p.retiring_ms.is_some());
        if !outdated
            || retiring
            || self.awaited_size(deployment).is_some()
            || right.iter().any(|id| !self.ready(id))
            || self.best(deployment).is_some()
            || self.awaits_extras(deployment)
        {
            return false;
        }
        // A successor with more cards may need the room of several outdated workers.
        let stays =
            |there: &Placement| there.deployment != deployment.id || is_twin(there, deployment);
        let mut without = self.clone();
        without.workers.to_mut().retain(|_, there| stays(there));
        let placed = without.by_agent();
        let fits = |agent| {
            self.fits(
                agent,
                placed.get(agent).map_or(&[], Vec::as_slice),
                deployment,
            )
            .is_ok()
        };
        place.agents().any(fits)
            && (deployment.engine.nodes() == 1 || without.best(deployment).is_some())
    }

    fn put(&mut self, id: WorkerId, deployment: &Deployment, spot: Spot) {
        let Deployment {
            id: of,
            revision,
            mut engine,
            ..
        } = deployment.clone();
        if let Some(external) = &mut engine.external {
            external.group = spot.group.map(Tagged);
        }
        self.workers.to_mut().insert(
            id,
            Placement {
                deployment: of,
                agent: spot.agent,
                revision,
                engine: EngineOptions {
                    device: spot.device,
                    ..engine
                },
                retiring_ms: None,
            },
        );
    }

    fn retire(&mut self, id: &WorkerId) {
        if let Some(place) = self.workers.to_mut().get_mut(id) {
            place.retiring_ms.get_or_insert(self.times.now_ms);
        }
    }

    /// Connected agents whose resources are known.
    fn here(&self) -> impl Iterator<Item = &'a NodeId> {
        let known = |(_, view): &(&NodeId, &AgentView)| view.connected && view.report.is_some();
        self.fleet.agents.iter().filter(known).map(|(id, _)| id)
    }

    /// Why the first worker of a language model must wait until its memory is known. Later ones never
    /// wait, because they may replace a failed one.
    fn awaited_size(&self, deployment: &Deployment) -> Option<Unsized> {
        deployment
            .revisions()
            .find_map(|revision| self.awaited_size_of(deployment, &revision))
    }

    fn awaited_size_of(&self, deployment: &Deployment, revision: &Hash) -> Option<Unsized> {
        let why = match self.fleet.footprints.get(revision) {
            _ if deployment.engine.external.is_some() => return None,
            None if self.kind(revision) == Some(EngineKind::Decoder) => Unsized::Unread,
            Some(Err(why)) if deployment.engine.device == Device::AnyCuda => why.clone(),
            _ => return None,
        };
        let mut planned = self.config.plan.workers.values();
        planned.all(|place| !place.uses(*revision)).then_some(why)
    }

    /// The workers of each agent that has any.
    fn by_agent(&self) -> BTreeMap<&NodeId, Vec<Part<'_>>> {
        let mut placed = BTreeMap::<_, Vec<_>>::new();
        for place in self.workers.values() {
            for (agent, part) in place.agents().zip(place.parts()) {
                placed.entry(agent).or_default().push(part);
            }
        }
        placed
    }
}

/// Whether a worker is what its deployment wants and is not retiring.
pub fn is_twin(place: &Placement, deployment: &Deployment) -> bool {
    place.deployment == deployment.id
        && place.retiring_ms.is_none()
        && place.revision == deployment.revision
        && place.engine.is_like(&deployment.engine)
        && [place.engine.device, Device::AnyCuda].contains(&deployment.engine.device)
}

/// Whether a worker awaits its replacement, because it or its agent is not what its deployment asks for.
pub fn is_outdated(place: &Placement, deployment: &Deployment, fleet: &Fleet) -> bool {
    let is_allowed = place
        .agents()
        .all(|agent| fit::allows(fleet, agent, deployment).is_ok());
    place.retiring_ms.is_none() && !(is_allowed && is_twin(place, deployment))
}

fn is_lost(fleet: &Fleet, times: Times, agent: &NodeId) -> bool {
    let view = fleet.agents.get(agent);
    let seen_ms = view.map_or(fleet.since_ms, |view| {
        view.last_report_ms.max(fleet.since_ms)
    });
    !view.is_some_and(|view| view.connected)
        && times.now_ms.saturating_sub(seen_ms) >= LOST_MS
        && times.now_ms.saturating_sub(times.leader_since_ms) >= NEW_LEADER_MS
}

fn is_ready(view: &AgentView, id: &WorkerId) -> bool {
    let reported = view.workers().iter().find(|worker| worker.worker == *id);
    view.connected && reported.is_some_and(|worker| worker.state == WorkerState::Ready)
}

fn is_idle(view: &AgentView, id: &WorkerId) -> bool {
    let reported = view.workers().iter().find(|worker| worker.worker == *id);
    !view.in_flight.contains_key(id) && reported.is_none_or(|worker| worker.load.jobs() == 0)
}

#[cfg(test)]
mod tests;
