//! Carries out the probes and restarts of sick workers. Follows `controller/cluster/src/agents/registry/faults.rs`.

use std::time::Duration;

use izar_common::chat::JobEvent;
use izar_common::id::WorkerId;
use izar_common::probe;
use izar_common::wire::Extensible;
use izar_common::wire::faults::WorkerFaultCommand;
use izar_scheduler::outliers::OutlierAction;

use super::roster::{Roster, Stream};
use crate::world::{Down, World};

const PROBE_TOKENS: u32 = 8;
const PROBE_TIMEOUT_MS: u64 = 30_000;

/// The same probe on a sick worker and on its peer.
pub struct Comparison {
    own: Probe,
    peer: Option<Probe>,
}

struct Probe {
    stream: Stream,
    ends_ms: u64,
    began_ms: u64,
    /// The batch is full, so its time starts with its first token.
    may_wait: bool,
    took: Option<Duration>,
}

/// Sends the remedies that are due, and returns the probes that have begun.
pub fn treat(roster: &mut Roster, world: &mut World) -> Vec<Comparison> {
    for (agent, request) in roster.acquittals.drain(..) {
        world.send_down(&agent, Down::Remedy(WorkerFaultCommand::Acquit(request)));
    }
    let mut begun = Vec::new();
    for order in roster
        .triage
        .due_actions(&roster.fleet, &roster.config, world.now_ms)
    {
        match order {
            OutlierAction::Restart(agent, order) => world.send_down(
                &agent,
                Down::Remedy(WorkerFaultCommand::Restart(Extensible(order))),
            ),
            OutlierAction::Probe { worker, peer } => begun.push(Comparison {
                own: Probe::begin(worker, roster, world),
                peer: peer.map(|peer| Probe::begin(peer, roster, world)),
            }),
        }
    }
    roster.triage.mark_ejected(&mut roster.fleet);
    begun
}

impl Comparison {
    pub fn has_ended(&mut self, roster: &mut Roster, world: &mut World) -> bool {
        let own_has_ended = self.own.has_ended(roster, world);
        let peer_has_ended = self
            .peer
            .as_mut()
            .is_none_or(|peer| peer.has_ended(roster, world));
        if !(own_has_ended && peer_has_ended) {
            return false;
        }
        let worker = &self.own.stream.worker;
        let peer = self.peer.as_ref().and_then(|peer| peer.took);
        roster
            .triage
            .record_probe(worker, self.own.took, peer, world.now_ms);
        roster.triage.mark_ejected(&mut roster.fleet);
        let agent = &self.own.stream.agent;
        let is_sick = roster.fleet.agents[agent].is_ejected(worker);
        world.facts.blamed.extend(is_sick.then(|| agent.clone()));
        let result = if is_sick { "fails" } else { "passes" };
        world.tell(format_args!(
            "{worker} {result} the probe of c{}",
            roster.index
        ));
        true
    }
}

impl Probe {
    fn begin(worker: WorkerId, roster: &mut Roster, world: &mut World) -> Self {
        let place = &roster.config.plan.workers[&worker];
        let manifest = &roster.config.models[&place.revision].manifest;
        let job = probe::job(&place.deployment, place.revision, manifest, PROBE_TOKENS);
        Self {
            may_wait: roster.jobs_on(&place.agent, &worker) >= place.engine.max_batch,
            stream: roster.submit_to(worker, job, None, world),
            ends_ms: world.now_ms + PROBE_TIMEOUT_MS,
            began_ms: world.now_ms,
            took: None,
        }
    }

    fn has_ended(&mut self, roster: &mut Roster, world: &mut World) -> bool {
        while let Some(event) = roster.next_event(&mut self.stream, world) {
            match event {
                JobEvent::Tokens { position: 0, .. } if self.may_wait => {
                    self.began_ms = world.now_ms
                }
                JobEvent::Done { .. } => {
                    self.took = Some(Duration::from_millis(world.now_ms - self.began_ms))
                }
                _ => {}
            }
            if event.is_last() {
                self.ends_ms = world.now_ms;
            }
        }
        let has_ended = world.now_ms >= self.ends_ms;
        if has_ended {
            roster.close(&self.stream, world);
        }
        has_ended
    }
}
