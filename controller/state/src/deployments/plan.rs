//! The leader's placement plan, which says which worker runs on which agent, and which agents operators have cordoned
//! or drained.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{DeploymentId, Hash, NodeId, WorkerId};
use izar_common::wire::WireMessage;
use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedConfig, ReplicatedState};

/// Agents that are cordoned or draining.
pub const MAX_CORDONED_AGENTS: usize = 1_024;
/// Workers of a plan: a plan is one command and must fit into a log entry.
pub const MAX_PLANNED_WORKERS: usize = 5_000;

/// Which worker runs where. `version` counts the plans.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PlacementPlan {
    pub version: u64,
    pub workers: BTreeMap<WorkerId, WorkerPlacement>,
}

/// Where a worker runs, and what it serves there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerPlacement {
    pub deployment: DeploymentId,
    pub agent: NodeId,
    pub revision: Hash,
    pub engine: EngineOptions,
    /// Since when, in Unix milliseconds, the worker takes no new requests and only finishes those
    /// that it has.
    pub retiring_ms: Option<u64>,
}

/// What an operator has decided about an agent. Most agents have no standing.
// The cordon state of an agent: cordoned or draining. Errors about users' input quote the name of this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    /// The agent gets no new workers, and jobs only if no other agent can take them.
    Cordoned,
    /// Its workers also move to other agents. Requests that still run `within_ms` after a
    /// replacement is ready move there, or are cut if they cannot. The maximum, a day (86400000), sets no limit:
    /// requests then move after 30 s, and those that cannot are awaited.
    Draining { within_ms: u64 },
}

impl Standing {
    /// The highest `within_ms`, a day, which sets no limit. This type is a released format, so the field cannot be
    /// optional. Older leaders take the value literally, and so wait too.
    pub const MAX_WITHIN_MS: u64 = 86_400_000;

    /// A drain for which no operator has given a limit. It cuts no answer.
    pub const DRAINING_WITHOUT_LIMIT: Self = Self::Draining {
        within_ms: Self::MAX_WITHIN_MS,
    };
}

/// Whether one agent is cordoned or draining.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgentCordonRow {
    agent: NodeId,
    standing: Standing,
}

impl PlacementPlan {
    /// The agent of every worker, and of every further rank of a worker that spans several agents.
    pub fn agents(&self) -> impl Iterator<Item = &NodeId> {
        self.workers.values().flat_map(WorkerPlacement::agents)
    }
}

impl WorkerPlacement {
    /// The worker's agents, by rank. All are in one placement, so that no plan can hold a part of a replica.
    pub fn agents(&self) -> impl Iterator<Item = &NodeId> {
        let members = self
            .engine
            .group()
            .into_iter()
            .flat_map(|group| &group.members);
        std::iter::once(&self.agent).chain(members.map(|(agent, _)| agent))
    }

    /// Whether it loads this revision, as its model or its draft model.
    pub fn uses_revision(&self, revision: Hash) -> bool {
        let mut revisions = self.engine.revisions(self.revision);
        revisions.any(|used| used == revision)
    }

    /// What each of the worker's agents runs.
    pub fn per_agent(&self) -> impl Iterator<Item = Cow<'_, Self>> {
        self.agents().filter_map(|agent| self.for_agent(agent))
    }

    /// What one agent runs of this worker: the placement with that agent's GPUs and rank.
    pub fn for_agent(&self, agent: &NodeId) -> Option<Cow<'_, Self>> {
        let rank = self.agents().position(|member| member == agent)?;
        let mut part = Cow::Borrowed(self);
        if rank > 0 {
            let part = part.to_mut();
            let group = &mut part.engine.external.as_mut()?.group.as_mut()?.0;
            group.rank = rank as u32;
            part.engine.device = group.members[rank - 1]
                .1
                .map_or(ComputeDevice::Cpu, ComputeDevice::Cuda);
            part.agent = agent.clone();
        }
        Some(part)
    }
}

impl ReplicatedConfig {
    /// Replaces the plan if it is still the one that the new plan was computed from.
    pub(crate) fn set_plan(
        &mut self,
        journal: &mut ApplyJournal,
        based_on: u64,
        plan: &PlacementPlan,
    ) -> Result<(), CommandRejection> {
        if based_on != self.plan.version {
            return Err(CommandRejection::OutdatedPlan);
        }
        if plan.workers.len() > MAX_PLANNED_WORKERS {
            return Err(CommandRejection::Full {
                what: "workers of a plan".into(),
                limit: MAX_PLANNED_WORKERS as u64,
            });
        }
        self.plan = PlacementPlan {
            // Counted here; the version that the proposer wrote is ignored.
            version: based_on + 1,
            workers: plan.workers.clone(),
        };
        journal.save(&self.plan);
        Ok(())
    }

    /// Deployments for which the plan has workers with another revision than the desired one.
    pub(crate) fn rolling_deployments(&self) -> BTreeSet<DeploymentId> {
        let is_outdated = |placement: &&WorkerPlacement| {
            let desired = self.deployments.get(&placement.deployment);
            desired.is_some_and(|desired| desired.revision != placement.revision)
        };
        let workers = self.plan.workers.values();
        workers
            .filter(is_outdated)
            .map(|placement| placement.deployment.clone())
            .collect()
    }
}

impl WireMessage for PlacementPlan {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 6;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for PlacementPlan {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        visit(&state.config.plan);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.plan = self;
        Ok(())
    }
}

impl WireMessage for AgentCordonRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 10;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for AgentCordonRow {
    fn id(&self) -> impl AsRef<[u8]> {
        self.agent.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for (agent, cordon_state) in &state.config.cordon_states {
            visit(&Self {
                agent: agent.clone(),
                standing: *cordon_state,
            });
        }
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.cordon_states.insert(self.agent, self.standing);
        Ok(())
    }
}

impl ReplicatedState {
    /// Sets what an operator has decided about an agent, or clears it.
    pub(crate) fn set_cordon_state(
        &mut self,
        journal: &mut ApplyJournal,
        agent: &NodeId,
        cordon_state: Option<Standing>,
    ) -> Result<(), CommandRejection> {
        let cordon_states = &mut self.config.cordon_states;
        let before = cordon_states.get(agent).copied();
        if before == cordon_state {
            return Ok(());
        }
        let agent = agent.clone();
        if let Some(cordon_state) = cordon_state {
            if before.is_none() {
                check_capacity(
                    cordon_states.len(),
                    MAX_CORDONED_AGENTS,
                    "agents with a standing",
                )?;
            }
            cordon_states.insert(agent.clone(), cordon_state);
            journal.save(&AgentCordonRow {
                agent: agent.clone(),
                standing: cordon_state,
            });
        } else if let Some((agent, cordon_state)) = cordon_states.remove_entry(&agent) {
            journal.delete(&AgentCordonRow {
                agent,
                standing: cordon_state,
            });
        }
        self.audit(
            journal,
            AuditEvent::StandingSet {
                agent,
                standing: cordon_state,
            },
        );
        Ok(())
    }
}
