//! Carries out the probes and restarts of sick workers. Follows `controller/cluster/src/agents/registry/faults.rs`.

use std::time::Duration;

use izar_common::chat::JobEvent;
use izar_common::id::WorkerId;
use izar_common::probe;
use izar_common::wire::Extensible;
use izar_common::wire::faults::WorkerFaultCommand;
use izar_common::wire::work::ExpectedCacheHit;
use izar_scheduler::outliers::OutlierAction;

use super::registry::{JobStream, Registry};
use crate::world::{SubmittedJob, ToAgent, World};

/// The same probe on a sick worker and on its peer.
pub struct ProbePair {
    own: Probe,
    peer: Option<Probe>,
}

struct Probe {
    stream: JobStream,
    ends_ms: u64,
    began_ms: u64,
    /// The batch is full, so its time starts with its first token.
    may_wait: bool,
    took: Option<Duration>,
}

/// Sends the remedies that are due, and returns the probes that have begun.
pub fn run_remedies(registry: &mut Registry, world: &mut World) -> Vec<ProbePair> {
    for (agent, request) in registry.cleared_suspects.drain(..) {
        world.send_to_agent(&agent, ToAgent::Remedy(WorkerFaultCommand::Acquit(request)));
    }
    let mut begun = Vec::new();
    for order in registry
        .outliers
        .due_actions(&registry.fleet, &registry.config, world.now_ms)
    {
        match order {
            OutlierAction::Restart(agent, order) => world.send_to_agent(
                &agent,
                ToAgent::Remedy(WorkerFaultCommand::Restart(Extensible(order))),
            ),
            OutlierAction::Probe { worker, peer } => begun.push(ProbePair {
                own: Probe::begin(worker, registry, world),
                peer: peer.map(|peer| Probe::begin(peer, registry, world)),
            }),
        }
    }
    registry.outliers.mark_ejected(&mut registry.fleet);
    begun
}

impl ProbePair {
    pub fn has_ended(&mut self, registry: &mut Registry, world: &mut World) -> bool {
        let own_has_ended = self.own.has_ended(registry, world);
        let peer_has_ended = self
            .peer
            .as_mut()
            .is_none_or(|peer| peer.has_ended(registry, world));
        if !(own_has_ended && peer_has_ended) {
            return false;
        }
        let worker = &self.own.stream.worker;
        let peer = self.peer.as_ref().and_then(|peer| peer.took);
        registry
            .outliers
            .record_probe(worker, self.own.took, peer, world.now_ms);
        registry.outliers.mark_ejected(&mut registry.fleet);
        let agent = &self.own.stream.agent;
        let is_ejected = registry.fleet.agents[agent].is_ejected(worker);
        world
            .facts
            .blamed_servers
            .extend(is_ejected.then(|| agent.clone()));
        let result = if is_ejected { "fails" } else { "passes" };
        world.log(format_args!(
            "{worker} {result} the probe of c{}: {:?}, and {peer:?} on its peer",
            registry.index, self.own.took
        ));
        true
    }
}

impl Probe {
    fn begin(worker: WorkerId, registry: &mut Registry, world: &mut World) -> Self {
        let place = &registry.config.plan.workers[&worker];
        let manifest = &registry.config.models[&place.revision].manifest;
        let job = SubmittedJob {
            job: probe::timed_job(&place.deployment, place.revision, manifest),
            origin: None,
            cache_hit: ExpectedCacheHit::default(),
        };
        Self {
            may_wait: registry.jobs_on(&place.agent, &worker) >= place.engine.max_batch,
            stream: registry.submit_to(worker, job, world),
            ends_ms: world.now_ms + probe::TIMED_PROBE_TIMEOUT.as_millis() as u64,
            began_ms: world.now_ms,
            took: None,
        }
    }

    fn has_ended(&mut self, registry: &mut Registry, world: &mut World) -> bool {
        while let Some(event) = registry.next_event(&mut self.stream, world) {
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
            registry.close(&self.stream, world);
        }
        has_ended
    }
}
