//! What arrives from the agents: tokens, which wait while the controller is overloaded, and reports, which overtake
//! them. Follows `session.rs` and `pacing.rs` in `controller/cluster/src/agents`.

use std::collections::{BTreeMap, VecDeque};

use izar_cluster::agents::{AGENT_SILENCE_CHECK_INTERVAL, AgentSilenceDetector};
use izar_common::id::NodeId;

use super::registry::Registry;
use crate::bugs::Bug;
use crate::world::{ToController, World};

/// How many times as many events arrive during a congestion as a controller can take.
const CONGESTION_FACTOR: usize = 10;

pub struct Sessions {
    agents: BTreeMap<NodeId, Session>,
    backlog: VecDeque<ToController>,
    /// How much of the backlog has come in this tick.
    arrivals: usize,
}

struct Session {
    received_frames: u64,
    silence: AgentSilenceDetector,
}

impl Sessions {
    pub fn new(world: &World) -> Self {
        let session = || Session {
            received_frames: 0,
            silence: AgentSilenceDetector::new(0),
        };
        Self {
            agents: (world.servers.iter().map(|agent| (agent.clone(), session()))).collect(),
            backlog: VecDeque::new(),
            arrivals: 0,
        }
    }

    pub fn receive(&mut self, message: ToController, registry: &mut Registry, world: &World) {
        let is_report = matches!(message, ToController::Report(_));
        if is_report && !world.has_bug(Bug::TakesBusyAgentForDead) {
            self.deliver(message, registry, world);
        } else {
            self.backlog.push_back(message);
            self.arrivals += 1;
        }
    }

    pub fn tick(&mut self, registry: &mut Registry, world: &mut World) {
        let arrivals = std::mem::take(&mut self.arrivals);
        registry.is_held_up = self.backlog.len() > arrivals;
        let capacity = if world.scenario.is_congested(world.now_ms) {
            arrivals.div_ceil(CONGESTION_FACTOR)
        } else {
            self.backlog.len()
        };
        for _ in 0..capacity {
            let message = self.backlog.pop_front().expect("it has arrived");
            self.deliver(message, registry, world);
        }

        let interval_ms = AGENT_SILENCE_CHECK_INTERVAL.as_millis() as u64;
        for _ in (world.now_ms - world.tick_ms) / interval_ms..world.now_ms / interval_ms {
            for (agent, session) in &mut self.agents {
                let has_jobs = registry.fleet.agents[agent].jobs_in_flight() > 0;
                if session.silence.tick(session.received_frames, has_jobs) {
                    world.facts.given_up_agents.insert(agent.clone());
                }
            }
        }
    }

    fn deliver(&mut self, message: ToController, registry: &mut Registry, world: &World) {
        let mut count_frame = |agent: &NodeId| {
            self.agents
                .get_mut(agent)
                .expect("it is connected")
                .received_frames += 1;
        };
        match message {
            ToController::Report(update) => {
                count_frame(&update.agent);
                registry.handle_update(*update, world);
            }
            ToController::Event(id, agent, event) => {
                if !world.has_bug(Bug::TakesBusyAgentForDead) {
                    count_frame(&agent);
                }
                registry.deliver(id, event);
            }
            ToController::Found(id, agent, worker) => registry.record_found(id, agent, worker),
            ToController::Call(_) | ToController::Config(_) => unreachable!("no agent sends it"),
        }
    }
}
