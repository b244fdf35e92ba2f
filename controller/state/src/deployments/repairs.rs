//! Open GPU repairs: what the leader has ordered agents to do, and the budget, which limits how
//! many agents repair GPUs at the same time.
//!
//! This is part of the replicated state, so the budget holds and an agent has only one order at a
//! time, under any leader. The id of an order is the index of its log entry, so later orders have
//! higher ids, and an agent carries out each one once. Only the beginning and the end of a repair
//! are recorded here; the agent does the rest.

use std::collections::BTreeSet;

use izar_common::health::gpu::{Action, GPUS, Hold, RepairOrder, RepairOutcome, reason};
use izar_common::id::{GpuId, NodeId};
use izar_common::wire::Wire;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::plan::{Plan, Standing};
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::base::rows::{self, Replicated};
use crate::{Config, Event, State};

/// Orders for one GPU within [`ORDERS_WITHIN_MS`]. If two repairs have not helped, a person must
/// look at it.
pub const ORDERS: usize = 2;
pub const ORDERS_WITHIN_MS: u64 = 24 * 60 * 60 * 1_000;

/// How long an agent may take to start a repair. Its workers move to other agents first.
pub const BEGIN_MS: u64 = 5 * 60 * 1_000;

/// How long answers may continue on an agent that must be emptied for a repair, once other workers
/// can take them. After that, they are moved.
pub const EMPTY_MS: u64 = 30 * 1_000;

/// One of this many working agents may repair GPUs at the same time.
const OF_AGENTS: usize = 10;

/// An order that has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.repairs.OpenRepair")]
pub struct OpenRepair {
    pub id: u64,
    pub agent: NodeId,
    pub action: Action,
    pub gpus: Vec<Target>,
    pub ordered_ms: u64,
}

/// A GPU that a repair is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.repairs.Target")]
pub struct Target {
    pub gpu: GpuId,
    /// Index of the log entry that cordoned the GPU. If it has changed since, the order was meant
    /// for another problem.
    pub index: u64,
}

impl OpenRepair {
    /// The order as it is sent to the agent.
    pub fn order(&self) -> RepairOrder {
        let gpus = self.gpus.iter().map(|target| target.gpu.clone()).collect();
        RepairOrder {
            id: self.id,
            action: self.action,
            gpus,
            begin_by_ms: self.ordered_ms + BEGIN_MS,
        }
    }
}

/// How many agents may repair GPUs at the same time: a tenth of those that work or are being
/// repaired, but at least one.
fn budget<'a>(plan: &Plan, open: impl Iterator<Item = &'a OpenRepair>) -> usize {
    let working = plan.agents();
    let agents: BTreeSet<&NodeId> = working.chain(open.map(|repair| &repair.agent)).collect();
    (agents.len() / OF_AGENTS).max(1)
}

/// Whether a GPU has already had as many orders as it may have.
pub fn too_often(ordered_ms: &[u64], now_ms: u64) -> bool {
    ordered_ms
        .iter()
        .filter(|at_ms| now_ms.abs_diff(**at_ms) < ORDERS_WITHIN_MS)
        .count()
        >= ORDERS
}

impl Config {
    /// The open repair of an agent.
    pub fn repair_of(&self, agent: &NodeId) -> Option<&OpenRepair> {
        self.repairs.values().find(|repair| repair.agent == *agent)
    }

    /// What an operator has decided about an agent. An agent whose GPUs are being repaired counts
    /// as draining.
    pub fn standing(&self, agent: &NodeId) -> Option<Standing> {
        match self.standings.get(agent) {
            Some(draining @ Standing::Draining { .. }) => Some(*draining),
            _ if self.repair_of(agent).is_some() => Some(Standing::Draining {
                within_ms: EMPTY_MS,
            }),
            other => other.copied(),
        }
    }

    /// Whether one more agent may start a repair.
    pub fn has_budget(&self) -> bool {
        self.repairs.len() < budget(&self.plan, self.repairs.values())
    }
}

impl Wire for OpenRepair {
    const TYPE: u16 = rows::FIRST_TYPE + 13;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for OpenRepair {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.to_be_bytes()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.config.repairs.values().for_each(visit);
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.repairs.insert(self.id, self);
        Ok(())
    }
}

impl State {
    /// Orders a repair if the budget has room and the GPUs are still held for the reason that the
    /// leader knows.
    pub(crate) fn order_repair(
        &mut self,
        step: &mut Step,
        agent: &NodeId,
        action: Action,
        gpus: &[Target],
    ) -> Result<(), Rejection> {
        let ordered_ms = step.at.ms();
        // The index of the entry is the id, so an entry can order only one repair.
        let taken =
            self.config.repairs.contains_key(&step.index) || self.config.repair_of(agent).is_some();
        if taken || !self.config.has_budget() {
            return Err(Rejection::BudgetSpent);
        }
        if gpus.is_empty() || gpus.len() > GPUS {
            return Err(Rejection::Full {
                what: "GPUs of an order (at least one)".into(),
                limit: GPUS as u64,
            });
        }
        for target in gpus {
            let record = self.config.gpus.get(&target.gpu);
            let same =
                record.filter(|record| (&record.agent, record.index) == (agent, target.index));
            let hold = same.and_then(|record| record.hold.as_ref());
            if hold.is_none_or(|hold| hold.quarantined) {
                return Err(Rejection::HeldOtherwise(target.gpu.clone()));
            }
            if same.is_some_and(|record| too_often(&record.ordered_ms, ordered_ms)) {
                return Err(Rejection::TooOften(target.gpu.clone()));
            }
        }
        for target in gpus {
            let mut record = self.config.gpus[&target.gpu].clone();
            record.ordered_ms.push(ordered_ms);
            let old = record.ordered_ms.len().saturating_sub(ORDERS);
            record.ordered_ms.drain(..old);
            self.config.set_gpu(step, record);
        }
        let repair = OpenRepair {
            id: step.index,
            agent: agent.clone(),
            action,
            gpus: gpus.to_vec(),
            ordered_ms,
        };
        step.save(&repair);
        self.audit(
            step,
            Event::RepairOrdered {
                repair: repair.clone(),
            },
        );
        self.config.repairs.insert(repair.id, repair);
        Ok(())
    }

    /// Ends a repair. If it succeeded, its GPUs are released; if no report came, they are
    /// quarantined.
    pub(crate) fn end_repair(
        &mut self,
        step: &mut Step,
        id: u64,
        outcome: RepairOutcome,
        why: &str,
    ) -> Result<(), Rejection> {
        let repair = self
            .config
            .repairs
            .remove(&id)
            .ok_or(Rejection::UnknownRepair(id))?;
        let why = reason(why.to_owned());
        step.delete(&repair);
        let (agent, said) = (repair.agent.clone(), why.clone());
        self.audit(
            step,
            Event::RepairEnded {
                id,
                agent,
                outcome,
                reason: said,
            },
        );
        for Target { gpu, index } in &repair.gpus {
            let Some(record) = self.config.gpus.get(gpu) else {
                continue;
            };
            let (agent, Some(hold)) = (record.agent.clone(), record.hold.clone()) else {
                continue;
            };
            match outcome {
                RepairOutcome::Done if record.index == *index && !hold.quarantined => {
                    self.release_gpu(
                        step,
                        gpu,
                        &format!("{} by order {id}", repair.action),
                        false,
                    )?;
                }
                RepairOutcome::Late => {
                    let reason = format!(
                        "{why} (order {id}, {}); before: {}",
                        repair.action, hold.reason
                    );
                    self.hold_gpu(
                        step,
                        &agent,
                        &Hold {
                            quarantined: true,
                            reason,
                            ..hold
                        },
                        None,
                    )?;
                }
                // The agent itself quarantines GPUs that compute wrong results.
                RepairOutcome::Done
                | RepairOutcome::Failed
                | RepairOutcome::Unknown
                | RepairOutcome::Wrong => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
