//! Open GPU repairs: what the leader has ordered agents to do, and the budget, which limits how
//! many agents repair GPUs at the same time.
//!
//! This is part of the replicated state, so the budget holds and an agent has only one order at a
//! time, under any leader. The id of an order is the index of its log entry, so later orders have
//! higher ids, and an agent carries out each one once. Only the beginning and the end of a repair
//! are recorded here; the agent does the rest.

use std::collections::BTreeSet;

use izar_common::health::gpu::{
    GpuHealthHold, GpuRepairAction, GpuRepairOrder, GpuRepairOutcome, MAX_GPUS_PER_SERVER,
    truncate_reason,
};
use izar_common::id::{GpuId, NodeId};
use izar_common::wire::WireMessage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::plan::{PlacementPlan, Standing};
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedConfig, ReplicatedState};

/// Repairs of one GPU within [`GPU_REPAIR_WINDOW_MS`]. If two repairs have not helped, a person must look at it.
pub const MAX_REPAIRS_PER_GPU: usize = 2;
pub const GPU_REPAIR_WINDOW_MS: u64 = 24 * 60 * 60 * 1_000;

/// How long an agent may take to start a repair. Its workers move to other agents first.
pub const GPU_REPAIR_START_TIMEOUT_MS: u64 = 5 * 60 * 1_000;

/// One of this many working agents may repair GPUs at the same time.
const AGENTS_PER_CONCURRENT_REPAIR: usize = 10;

/// An order that has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OpenGpuRepair {
    pub id: u64,
    pub agent: NodeId,
    pub action: GpuRepairAction,
    pub gpus: Vec<GpuRepairTarget>,
    pub ordered_ms: u64,
}

/// A GPU that a repair is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GpuRepairTarget {
    pub gpu: GpuId,
    /// Index of the log entry that cordoned the GPU. If it has changed since, the order was meant
    /// for another problem.
    pub index: u64,
}

impl OpenGpuRepair {
    /// The order as it is sent to the agent.
    pub fn order(&self) -> GpuRepairOrder {
        let gpus = self.gpus.iter().map(|target| target.gpu.clone()).collect();
        GpuRepairOrder {
            id: self.id,
            action: self.action,
            gpus,
            begin_by_ms: self.ordered_ms + GPU_REPAIR_START_TIMEOUT_MS,
        }
    }
}

/// How many agents may repair GPUs at the same time: a tenth of those that work or are being
/// repaired, but at least one.
fn repair_budget<'a>(plan: &PlacementPlan, open: impl Iterator<Item = &'a OpenGpuRepair>) -> usize {
    let working = plan.agents();
    let agents: BTreeSet<&NodeId> = working.chain(open.map(|repair| &repair.agent)).collect();
    (agents.len() / AGENTS_PER_CONCURRENT_REPAIR).max(1)
}

/// Whether a GPU has already had as many repairs as it may have.
pub fn has_reached_repair_limit(ordered_ms: &[u64], now_ms: u64) -> bool {
    ordered_ms
        .iter()
        .filter(|at_ms| now_ms.abs_diff(**at_ms) < GPU_REPAIR_WINDOW_MS)
        .count()
        >= MAX_REPAIRS_PER_GPU
}

impl ReplicatedConfig {
    /// The open repair of an agent.
    pub fn repair_of(&self, agent: &NodeId) -> Option<&OpenGpuRepair> {
        self.repairs.values().find(|repair| repair.agent == *agent)
    }

    /// What an operator has decided about an agent. An agent whose GPUs are being repaired counts
    /// as draining.
    pub fn cordon_state(&self, agent: &NodeId) -> Option<Standing> {
        match self.cordon_states.get(agent) {
            Some(draining @ Standing::Draining { .. }) => Some(*draining),
            _ if self.repair_of(agent).is_some() => Some(Standing::DRAINING_WITHOUT_LIMIT),
            other => other.copied(),
        }
    }

    /// Whether one more agent may start a repair.
    pub fn has_repair_budget(&self) -> bool {
        self.repairs.len() < repair_budget(&self.plan, self.repairs.values())
    }
}

impl WireMessage for OpenGpuRepair {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 13;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for OpenGpuRepair {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.to_be_bytes()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.repairs.values().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.repairs.insert(self.id, self);
        Ok(())
    }
}

impl ReplicatedState {
    /// Orders a repair if the budget allows it and the GPUs are still held for the reason that the leader knows.
    pub(crate) fn order_repair(
        &mut self,
        journal: &mut ApplyJournal,
        agent: &NodeId,
        action: GpuRepairAction,
        gpus: &[GpuRepairTarget],
    ) -> Result<(), CommandRejection> {
        let ordered_ms = journal.proposed_at.ms();
        // The index of the entry is the id, so an entry can order only one repair.
        let has_conflict = self.config.repairs.contains_key(&journal.index)
            || self.config.repair_of(agent).is_some();
        if has_conflict || !self.config.has_repair_budget() {
            return Err(CommandRejection::BudgetSpent);
        }
        if gpus.is_empty() || gpus.len() > MAX_GPUS_PER_SERVER {
            return Err(CommandRejection::Full {
                what: "GPUs of an order (at least one)".into(),
                limit: MAX_GPUS_PER_SERVER as u64,
            });
        }
        for target in gpus {
            let record = self.config.gpus.get(&target.gpu);
            let unchanged =
                record.filter(|record| (&record.agent, record.index) == (agent, target.index));
            let hold = unchanged.and_then(|record| record.hold.as_ref());
            if hold.is_none_or(|hold| hold.quarantined) {
                return Err(CommandRejection::HeldOtherwise(target.gpu.clone()));
            }
            if unchanged
                .is_some_and(|record| has_reached_repair_limit(&record.ordered_ms, ordered_ms))
            {
                return Err(CommandRejection::TooOften(target.gpu.clone()));
            }
        }
        for target in gpus {
            let mut record = self.config.gpus[&target.gpu].clone();
            record.ordered_ms.push(ordered_ms);
            let excess = record.ordered_ms.len().saturating_sub(MAX_REPAIRS_PER_GPU);
            record.ordered_ms.drain(..excess);
            self.config.set_gpu(journal, record);
        }
        let repair = OpenGpuRepair {
            id: journal.index,
            agent: agent.clone(),
            action,
            gpus: gpus.to_vec(),
            ordered_ms,
        };
        journal.save(&repair);
        self.audit(
            journal,
            AuditEvent::RepairOrdered {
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
        journal: &mut ApplyJournal,
        id: u64,
        outcome: GpuRepairOutcome,
        why: &str,
    ) -> Result<(), CommandRejection> {
        let repair = self
            .config
            .repairs
            .remove(&id)
            .ok_or(CommandRejection::UnknownRepair(id))?;
        let why = truncate_reason(why.to_owned());
        journal.delete(&repair);
        let agent = repair.agent.clone();
        let recorded_reason = why.clone();
        self.audit(
            journal,
            AuditEvent::RepairEnded {
                id,
                agent,
                outcome,
                reason: recorded_reason,
            },
        );
        for GpuRepairTarget { gpu, index } in &repair.gpus {
            let Some(record) = self.config.gpus.get(gpu) else {
                continue;
            };
            let (agent, Some(hold)) = (record.agent.clone(), record.hold.clone()) else {
                continue;
            };
            match outcome {
                GpuRepairOutcome::Done if record.index == *index && !hold.quarantined => {
                    self.release_gpu(
                        journal,
                        gpu,
                        &format!("{} by order {id}", repair.action),
                        false,
                    )?;
                }
                GpuRepairOutcome::Late => {
                    let reason = format!(
                        "{why} (order {id}, {}); before: {}",
                        repair.action, hold.reason
                    );
                    self.hold_gpu(
                        journal,
                        &agent,
                        &GpuHealthHold {
                            quarantined: true,
                            reason,
                            ..hold
                        },
                        None,
                    )?;
                }
                // The agent itself quarantines GPUs that compute wrong results.
                GpuRepairOutcome::Done
                | GpuRepairOutcome::Failed
                | GpuRepairOutcome::Unknown
                | GpuRepairOutcome::Wrong => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
