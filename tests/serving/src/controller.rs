//! A controller: it answers calls, scales, and plans while it leads. Follows `leader.rs` and `scaling.rs` in
//! `controller/cluster/src/agents`, and `controller/inference/src/queues.rs`.

mod probes;
mod registry;
mod sessions;
mod turn;

use std::time::Duration;

use izar_common::quic::ReaderDeparture;
use izar_common::wire::Extensible;
use izar_scheduler::outliers;
use izar_scheduler::planner::{self, PlannerTimestamps};
use izar_scheduler::queue::DeploymentQueue;
use izar_scheduler::scaling::{self, Autoscaler};
use izar_state::command::Command;

use crate::bugs::Bug;
use crate::clients::{self, Outcome};
use crate::scenario::Scale;
use crate::world::{FINE_TICK_MS, ToController, World};
use probes::ProbePair;
use registry::Registry;
use sessions::Sessions;
use turn::Turn;

/// The controllers lead in turn, each for this long.
const TERM_MS: u64 = 47_000;

/// At full scale, the plan hardly changes, and planning each second would take much of a history's time.
const FULL_SCALE_PLAN_INTERVAL: Duration = Duration::from_secs(5);

/// How long a controller takes to restart, and an agent to notice that one was killed.
const RESTART_MS: u64 = 5_000;
const IDLE_TIMEOUT_MS: u64 = 5_000;

pub struct Controller {
    pub registry: Registry,
    sessions: Sessions,
    /// Until then, it only listens to the agents.
    serves_from_ms: u64,
    /// One for each model of the route.
    pub queues: [DeploymentQueue; 2],
    scaler: Autoscaler,
    turns: Vec<Turn>,
    probes: Vec<ProbePair>,
}

impl Controller {
    pub fn new(index: usize, world: &World) -> Self {
        Self {
            registry: Registry::new(index, world),
            sessions: Sessions::new(world),
            serves_from_ms: 0,
            queues: Default::default(),
            scaler: Autoscaler::default(),
            turns: Vec::new(),
            probes: Vec::new(),
        }
    }

    pub fn is_probing(&self) -> bool {
        !self.probes.is_empty()
    }

    /// Ends its process, and starts another. Its clients lose their connections.
    pub fn restart(&mut self, is_killed: bool, world: &mut World) {
        let index = self.registry.index;
        let how = if is_killed { "is killed" } else { "stops" };
        world.log(format_args!("c{index} {how}, and starts again"));
        let departure = if !is_killed && world.has_bug(Bug::StoppingCancelsJobs) {
            ReaderDeparture::Released
        } else {
            ReaderDeparture::Detached
        };
        let delay_ms = if is_killed { IDLE_TIMEOUT_MS } else { 0 };
        self.registry.leave_all(departure, delay_ms, world);
        for turn in &self.turns {
            clients::handle_result(turn.call, Ok(Outcome::Pending), world);
        }
        *self = Self {
            serves_from_ms: world.now_ms + RESTART_MS,
            ..Self::new(index, world)
        };
    }

    pub fn receive(&mut self, message: ToController, world: &mut World) {
        match message {
            ToController::Call(call) if world.now_ms < self.serves_from_ms => {
                clients::send(call, clients::RECONNECT_MS, world)
            }
            ToController::Call(call) => {
                world.calls[call].disconnected_ms = None;
                self.turns.push(Turn::new(call, world));
            }
            ToController::Config(config) => self.registry.config = config,
            from_agent => self.sessions.receive(from_agent, &mut self.registry, world),
        }
    }

    pub fn tick(&mut self, world: &mut World) {
        self.sessions.tick(&mut self.registry, world);
        if world.now_ms < self.serves_from_ms {
            return;
        }
        self.dispatch_waiting(world);
        self.turns.retain_mut(|turn| {
            let Some(result) = turn.tick(&mut self.registry, &mut self.queues, world) else {
                return true;
            };
            clients::handle_result(turn.call, result, world);
            false
        });
        self.probes
            .retain_mut(|one| !one.has_ended(&mut self.registry, world));

        // The controllers' timers are out of step.
        let offset_ms = 3 * FINE_TICK_MS * self.registry.index as u64;
        if world.is_due(outliers::OUTLIER_CHECK_INTERVAL, offset_ms) {
            self.probes
                .extend(probes::run_remedies(&mut self.registry, world));
        }
        let plan_interval = match world.scenario.scale {
            Scale::Small => scaling::AUTOSCALE_INTERVAL,
            Scale::Full => FULL_SCALE_PLAN_INTERVAL,
        };
        if world.is_due(plan_interval, offset_ms) {
            let term = world.now_ms / TERM_MS;
            let leads = term as usize % world.scenario.controllers == self.registry.index;
            self.scale(leads, world);
            if leads {
                self.plan(term * TERM_MS, world);
            }
        }
    }

    fn dispatch_waiting(&mut self, world: &World) {
        for (target, queue) in self.queues.iter_mut().enumerate() {
            if queue.is_empty() {
                continue;
            }
            queue.dispatch_waiting(self.registry.dispatch_capacity(target, world), world.now());
            for (ticket, wait_outcome) in queue.take_outcomes() {
                let waiter = self
                    .turns
                    .iter_mut()
                    .find(|turn| turn.holds(target, ticket));
                waiter.expect("every ticket has a turn").wait_outcome = Some(wait_outcome);
            }
        }
    }

    fn scale(&mut self, leads: bool, world: &mut World) {
        let Registry {
            config,
            fleet,
            index,
            ..
        } = &self.registry;
        let queued = &world.route[..usize::from(!self.queues[0].is_empty())];
        self.scaler.observe(config, fleet, queued);
        if let Some(change) = self.scaler.decide(config, fleet, world.now_ms, leads)
            && world.commit(Command::Scale(Extensible(change.clone())))
        {
            world.log(format_args!(
                "c{index} scales to {}: {}",
                change.to, change.reason
            ));
        }
    }

    fn plan(&self, leader_since_ms: u64, world: &mut World) {
        let Registry {
            config,
            fleet,
            index,
            ..
        } = &self.registry;
        let times = PlannerTimestamps {
            now_ms: world.now_ms,
            leader_since_ms,
        };
        let Some(plan) = planner::next_plan(config, fleet, times) else {
            return;
        };
        let staying = plan
            .workers
            .iter()
            .filter(|(_, place)| place.retiring_ms.is_none());
        let places: Vec<_> = staying
            .map(|(id, place)| format!("{id} on {}", place.agent))
            .collect();
        let based_on = config.plan.version;
        if world.commit(Command::SetPlan { based_on, plan }) {
            world.log(format_args!("c{index} plans {}", places.join(", ")));
        }
    }
}
