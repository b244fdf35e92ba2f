//! Gang scheduling of replicas that span servers. They get all their servers at once or none, and release all of them
//! when one fails for good. Restarts need no planner: the members watch each other.

use std::net::SocketAddr;

use izar_common::wire::agent::ComputeDevice;
use izar_common::wire::external::{ExternalEngineSpec, MultiNodeGroup, PORTS_PER_REPLICA};
use izar_state::{Deployment, WorkerPlacement};

use super::fit::PlacementCandidate;
use super::{PlacementPlanBuilder, is_agent_lost};

impl PlacementPlanBuilder<'_> {
    /// Forms a group from the best of `candidates`, one for each agent with capacity, if there are enough.
    pub(super) fn form_group(
        &self,
        mut candidates: Vec<PlacementCandidate>,
        external: &ExternalEngineSpec,
    ) -> Option<PlacementCandidate> {
        candidates.sort_by_key(|candidate| candidate.penalty);
        let (first, others) = candidates.get(..external.nodes as usize)?.split_first()?;

        let offer = self
            .fleet
            .agents
            .get(&first.agent)?
            .engine_offers
            .find(external)
            .ok()?;
        let address = offer.address?;
        let is_free = |port: &u16| {
            let mut groups = self
                .workers
                .values()
                .filter_map(|placement| placement.engine.group());
            groups.all(|MultiNodeGroup { head, .. }| {
                head.ip() != address || head.port().abs_diff(*port) >= PORTS_PER_REPLICA
            })
        };
        let port = (offer.port..=u16::MAX - PORTS_PER_REPLICA)
            .step_by(PORTS_PER_REPLICA.into())
            .find(is_free)?;

        let member = |candidate: &PlacementCandidate| match candidate.device {
            ComputeDevice::Cuda(gpu) => (candidate.agent.clone(), Some(gpu)),
            _ => (candidate.agent.clone(), None),
        };
        let group = MultiNodeGroup {
            head: SocketAddr::new(address, port),
            members: others.iter().map(member).collect(),
            rank: 0,
        };
        Some(PlacementCandidate {
            group: Some(group),
            ..first.clone()
        })
    }

    /// Retires the groups that have lost a server or a GPU. They serve nothing, and their successors may
    /// need the GPUs that are left.
    pub(super) fn retire_broken_groups(&mut self, deployment: &Deployment) {
        let is_broken = |id, part: &WorkerPlacement| {
            is_agent_lost(self.fleet, self.times, &part.agent)
                || self.has_gpu_fault(part, id)
                || (self.config.repair_of(&part.agent).is_some() && !self.is_worker_ready(id))
        };
        let broken: Vec<_> = self
            .active_workers(deployment)
            .filter(|(id, placement)| {
                placement.engine.nodes() > 1
                    && placement.per_agent().any(|part| is_broken(id, &part))
            })
            .map(|(id, _)| id.clone())
            .collect();
        broken.iter().for_each(|id| self.retire(id));
    }
}
