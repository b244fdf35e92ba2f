//! The leader's plan, which says what worker runs on what agent, and what operators have decided
//! about agents.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{DeploymentId, Hash, NodeId, WorkerId};
use izar_common::wire::Wire;
use izar_common::wire::agent::{Device, EngineOptions};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::{Config, Event, State};

/// Agents with a standing.
pub const STANDING_LIMIT: usize = 1_024;
/// Workers of a plan: a plan is one command and must fit into a log entry.
pub const WORKER_LIMIT: usize = 5_000;

/// Which worker runs where. `version` counts the plans.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Plan {
    pub version: u64,
    pub workers: BTreeMap<WorkerId, Placement>,
}

/// A worker's place, and what it serves there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub deployment: DeploymentId,
    pub agent: NodeId,
    pub revision: Hash,
    pub engine: EngineOptions,
    /// Since when, in Unix milliseconds, the worker takes no new requests and only finishes those
    /// that it has.
    pub retiring_ms: Option<u64>,
}

/// What an operator has decided about an agent. Most agents have no standing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "state.plan.Standing")]
pub enum Standing {
    /// The agent gets no new workers, and jobs only if no other agent can take them.
    Cordoned,
    /// Its workers also move to other agents. Requests that still run `within_ms` after a
    /// replacement is ready move there.
    Draining { within_ms: u64 },
}

/// The standing of one agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgentStanding {
    agent: NodeId,
    standing: Standing,
}

impl Plan {
    /// The agent of every worker, and of every further member of one.
    pub fn agents(&self) -> impl Iterator<Item = &NodeId> {
        self.workers.values().flat_map(Placement::agents)
    }
}

impl Placement {
    /// Its agents, by rank. All are in one placement, so that no plan can hold a part of a replica.
    pub fn agents(&self) -> impl Iterator<Item = &NodeId> {
        let members = self
            .engine
            .group()
            .into_iter()
            .flat_map(|group| &group.members);
        std::iter::once(&self.agent).chain(members.map(|(agent, _)| agent))
    }

    /// Whether it loads this revision, as its model or its draft model.
    pub fn uses(&self, revision: Hash) -> bool {
        let mut revisions = self.engine.revisions(self.revision);
        revisions.any(|used| used == revision)
    }

    /// What each of them runs.
    pub fn parts(&self) -> impl Iterator<Item = Cow<'_, Self>> {
        self.agents().filter_map(|agent| self.on(agent))
    }

    /// What one agent runs of it: with that agent's cards and rank.
    pub fn on(&self, agent: &NodeId) -> Option<Cow<'_, Self>> {
        let rank = self.agents().position(|member| member == agent)?;
        let mut part = Cow::Borrowed(self);
        if rank > 0 {
            let part = part.to_mut();
            let group = &mut part.engine.external.as_mut()?.group.as_mut()?.0;
            group.rank = rank as u32;
            part.engine.device = group.members[rank - 1].1.map_or(Device::Cpu, Device::Cuda);
            part.agent = agent.clone();
        }
        Some(part)
    }
}

impl Config {
    /// Replaces the plan if it is still the one that the new plan was computed from.
    pub(crate) fn set_plan(
        &mut self,
        step: &mut Step,
        based_on: u64,
        plan: &Plan,
    ) -> Result<(), Rejection> {
        if based_on != self.plan.version {
            return Err(Rejection::OutdatedPlan);
        }
        if plan.workers.len() > WORKER_LIMIT {
            return Err(Rejection::Full {
                what: "workers of a plan".into(),
                limit: WORKER_LIMIT as u64,
            });
        }
        self.plan = Plan {
            // Counted here; the version that the proposer wrote is ignored.
            version: based_on + 1,
            workers: plan.workers.clone(),
        };
        step.save(&self.plan);
        Ok(())
    }

    /// Deployments for which the plan has workers with another revision than the wanted one.
    pub(crate) fn rolling(&self) -> BTreeSet<DeploymentId> {
        let is_other = |place: &&Placement| {
            let wanted = self.deployments.get(&place.deployment);
            wanted.is_some_and(|wanted| wanted.revision != place.revision)
        };
        let workers = self.plan.workers.values();
        workers
            .filter(is_other)
            .map(|place| place.deployment.clone())
            .collect()
    }
}

impl Wire for Plan {
    const TYPE: u16 = rows::FIRST_TYPE + 6;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Plan {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        visit(&state.config.plan);
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.plan = self;
        Ok(())
    }
}

impl Wire for AgentStanding {
    const TYPE: u16 = rows::FIRST_TYPE + 10;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for AgentStanding {
    fn id(&self) -> impl AsRef<[u8]> {
        self.agent.as_str()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        for (agent, standing) in &state.config.standings {
            visit(&Self {
                agent: agent.clone(),
                standing: *standing,
            });
        }
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.standings.insert(self.agent, self.standing);
        Ok(())
    }
}

impl State {
    /// Sets what an operator has decided about an agent, or clears it.
    pub(crate) fn set_standing(
        &mut self,
        step: &mut Step,
        agent: &NodeId,
        standing: Option<Standing>,
    ) -> Result<(), Rejection> {
        let standings = &mut self.config.standings;
        let before = standings.get(agent).copied();
        if before == standing {
            return Ok(());
        }
        let agent = agent.clone();
        if let Some(standing) = standing {
            if before.is_none() {
                check_room(standings.len(), STANDING_LIMIT, "agents with a standing")?;
            }
            standings.insert(agent.clone(), standing);
            step.save(&AgentStanding {
                agent: agent.clone(),
                standing,
            });
        } else if let Some((agent, standing)) = standings.remove_entry(&agent) {
            step.delete(&AgentStanding { agent, standing });
        }
        self.audit(step, Event::StandingSet { agent, standing });
        Ok(())
    }
}
