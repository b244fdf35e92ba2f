//! Replicas that span servers. They get all their servers at once or none, and give all of them up
//! when one fails for good. Restarts need no planner: the members watch each other.

use std::net::SocketAddr;

use izar_common::wire::agent::Device;
use izar_common::wire::external::{External, GROUP_PORTS, Group};
use izar_state::{Deployment, Placement};

use super::fit::Spot;
use super::{Draft, is_lost};

impl Draft<'_> {
    /// Joins the best of `spots`, one for each agent with room, if there are enough.
    pub(super) fn group(&self, mut spots: Vec<Spot>, external: &External) -> Option<Spot> {
        spots.sort_by_key(|spot| spot.rank);
        let (first, others) = spots.get(..external.nodes as usize)?.split_first()?;

        let offer = self
            .fleet
            .agents
            .get(&first.agent)?
            .offers
            .find(external)
            .ok()?;
        let address = offer.address?;
        let is_free = |port: &u16| {
            let mut groups = self
                .workers
                .values()
                .filter_map(|place| place.engine.group());
            groups.all(|Group { head, .. }| {
                head.ip() != address || head.port().abs_diff(*port) >= GROUP_PORTS
            })
        };
        let port = (offer.port..=u16::MAX - GROUP_PORTS)
            .step_by(GROUP_PORTS.into())
            .find(is_free)?;

        let member = |spot: &Spot| match spot.device {
            Device::Cuda(card) => (spot.agent.clone(), Some(card)),
            _ => (spot.agent.clone(), None),
        };
        let group = Group {
            head: SocketAddr::new(address, port),
            members: others.iter().map(member).collect(),
            rank: 0,
        };
        Some(Spot {
            group: Some(group),
            ..first.clone()
        })
    }

    /// Retires the groups that have lost a server or a card. They serve nothing, and their successors may
    /// need the cards that are left.
    pub(super) fn dissolve_broken(&mut self, deployment: &Deployment) {
        let is_broken = |id, part: &Placement| {
            is_lost(self.fleet, self.times, &part.agent)
                || self.fenced(part, id)
                || (self.config.repair_of(&part.agent).is_some() && !self.ready(id))
        };
        let broken: Vec<_> = self
            .own(deployment)
            .filter(|(id, place)| {
                place.engine.nodes() > 1 && place.parts().any(|part| is_broken(id, &part))
            })
            .map(|(id, _)| id.clone())
            .collect();
        broken.iter().for_each(|id| self.retire(id));
    }
}
