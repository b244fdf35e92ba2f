//! The host memory of V4.1's n-gram tables.
//!
//! A worker loads its tables if they fit beside its weights, and otherwise reads them from disk. So they never keep
//! their own worker from being placed. But a server with room for them is preferred, and once a worker has started
//! there, that memory is not given to others.

use std::collections::BTreeSet;

use izar_common::id::{DeploymentId, Hash, NodeId};
use izar_common::wire::agent::EngineOptions;
use izar_state::{Deployment, ReplicatedConfig, WorkerPlacement};

use super::PlacementPlanBuilder;
use super::fit::WorkerPartOnAgent;
use crate::fleet::FleetView;

/// An agent on which a deployment's tables will stay on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NgramTableShortfall {
    pub agent: NodeId,
    pub free_bytes: u64,
    /// For all replicas on that agent.
    pub needed_bytes: u64,
}

/// Places a deployment's minimum on a copy of the plan, and returns the first agent without memory for its tables.
pub fn ngram_table_shortfall(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> Option<NgramTableShortfall> {
    let mut builder = PlacementPlanBuilder::without_clock(config, fleet);
    let table_bytes =
        builder.unreserved_table_bytes(&deployment.id, &deployment.revision, &deployment.engine);
    if table_bytes == 0 {
        return None;
    }

    builder.remove_all_extras();
    let missing = builder.missing_replicas(deployment, config.min_replicas(deployment));
    let conforming = BTreeSet::from_iter(builder.conforming_workers(deployment));
    builder.workers.to_mut().retain(|id, placement| {
        let is_other = placement.deployment != deployment.id && placement.retiring_ms.is_none();
        is_other || conforming.contains(id)
    });
    let ids = builder.free_ids(deployment, missing);
    builder.place_workers(deployment, &ids);

    let mut by_agent = builder.placements_by_agent();
    for agent in builder.available_agents() {
        let placements = by_agent.remove(agent).unwrap_or_default();
        let (own, others): (Vec<&WorkerPlacement>, Vec<&WorkerPlacement>) = placements
            .iter()
            .map(|placement| &**placement)
            .partition(|placement| placement.deployment == deployment.id);
        let unreserved_bytes = builder.unreserved_host_bytes(agent, &placements);
        let free_bytes = builder.free_beside_tables(unreserved_bytes, others.into_iter());
        let needed_bytes = table_bytes.saturating_mul(own.len() as u64);
        if needed_bytes > free_bytes {
            return Some(NgramTableShortfall {
                agent: agent.clone(),
                free_bytes,
                needed_bytes,
            });
        }
    }
    None
}

impl PlacementPlanBuilder<'_> {
    /// The host memory that `placements` leave. A worker that has not started will adapt to what it finds, so its
    /// tables do not count yet.
    pub(super) fn host_free_bytes(
        &self,
        agent: &NodeId,
        placements: &[WorkerPartOnAgent<'_>],
    ) -> u64 {
        let view = self.fleet.agents.get(agent);
        let has_started = |placement: &&WorkerPlacement| {
            let mut workers = view.into_iter().flat_map(|view| view.workers());
            workers.any(|worker| {
                worker.deployment == placement.deployment && worker.revision == placement.revision
            })
        };
        let started = placements
            .iter()
            .map(|placement| &**placement)
            .filter(|placement| self.table_bytes(&placement.revision, &placement.engine) > 0)
            .filter(has_started);
        self.free_beside_tables(self.unreserved_host_bytes(agent, placements), started)
    }

    /// Whether one more worker of a deployment would have to read its tables from disk.
    pub(super) fn lacks_table_memory(
        &self,
        agent: &NodeId,
        placements: &[WorkerPartOnAgent<'_>],
        deployment: &Deployment,
    ) -> bool {
        let Deployment {
            id,
            revision,
            engine,
            ..
        } = deployment;
        let table_bytes = self.unreserved_table_bytes(id, revision, engine);
        if table_bytes == 0 {
            return false;
        }
        let workers = placements.iter().map(|placement| &**placement);
        let free_bytes =
            self.free_beside_tables(self.unreserved_host_bytes(agent, placements), workers);
        table_bytes.saturating_add(self.needed_host_bytes(id, revision, engine)) > free_bytes
    }

    /// What remains of `free_bytes` when each of the workers has loaded its tables, if they fit.
    fn free_beside_tables<'p>(
        &self,
        free_bytes: u64,
        workers: impl Iterator<Item = &'p WorkerPlacement>,
    ) -> u64 {
        workers.fold(free_bytes, |free_bytes, worker| {
            let table_bytes =
                self.unreserved_table_bytes(&worker.deployment, &worker.revision, &worker.engine);
            free_bytes.checked_sub(table_bytes).unwrap_or(free_bytes)
        })
    }

    /// What a worker's tables take beyond its reservation. That may cover some of them: calibration has ended before
    /// they are loaded, and an operator may have reserved memory for them.
    fn unreserved_table_bytes(
        &self,
        deployment: &DeploymentId,
        revision: &Hash,
        engine: &EngineOptions,
    ) -> u64 {
        match self.table_bytes(revision, engine) {
            0 => 0,
            table_bytes => table_bytes
                .saturating_add(self.serving_host_bytes(revision, engine))
                .saturating_sub(self.needed_host_bytes(deployment, revision, engine)),
        }
    }

    /// An external engine keeps its tables in its own way.
    fn table_bytes(&self, revision: &Hash, engine: &EngineOptions) -> u64 {
        match self.fleet.footprint(revision) {
            Some(footprint) if engine.external.is_none() => footprint.ngram_table_bytes(),
            _ => 0,
        }
    }
}
