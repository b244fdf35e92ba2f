//! A controller: it answers calls, scales, and plans while it leads. Follows `leader.rs` and `scaling.rs` in
//! `controller/cluster/src/agents`, and `controller/inference/src/queues.rs`.

mod probes;
mod roster;
mod turn;

use izar_common::wire::Extensible;
use izar_scheduler::outliers;
use izar_scheduler::planner::{self, PlannerTimestamps};
use izar_scheduler::queue::DeploymentQueue;
use izar_scheduler::scaling::{self, Autoscaler};
use izar_state::command::Command;

use crate::clients;
use crate::world::{TICK_MS, Up, World};
use probes::Comparison;
use roster::Roster;
use turn::Turn;

/// The controllers lead in turn, each for this long.
const TERM_MS: u64 = 47_000;

pub struct Controller {
    pub roster: Roster,
    /// One for each model of the route.
    pub queues: [DeploymentQueue; 2],
    scaler: Autoscaler,
    turns: Vec<Turn>,
    comparisons: Vec<Comparison>,
}

impl Controller {
    pub fn new(index: usize, world: &World) -> Self {
        Self {
            roster: Roster::new(index, world),
            queues: Default::default(),
            scaler: Autoscaler::default(),
            turns: Vec::new(),
            comparisons: Vec::new(),
        }
    }

    pub fn receive(&mut self, message: Up, world: &World) {
        match message {
            Up::Call(call) => self.turns.push(Turn::new(call, world)),
            Up::Config(config) => self.roster.config = config,
            Up::Event(id, event) => self.roster.deliver(id, event),
            Up::Report(agent, report, faults) => {
                self.roster
                    .fleet
                    .handle_report(&agent, *report, world.now_ms);
                if let Some(faults) = faults {
                    self.roster.fleet.handle_faults(&agent, faults);
                }
            }
        }
    }

    pub fn tick(&mut self, world: &mut World) {
        self.give_verdicts(world);
        self.turns.retain_mut(|turn| {
            let Some(result) = turn.tick(&mut self.roster, &mut self.queues, world) else {
                return true;
            };
            clients::hear(turn.call, result, world);
            false
        });
        self.comparisons
            .retain_mut(|one| !one.has_ended(&mut self.roster, world));

        // The controllers' timers are out of step.
        let own_ms = world.now_ms + 3 * TICK_MS * self.roster.index as u64;
        if own_ms.is_multiple_of(outliers::OUTLIER_CHECK_INTERVAL.as_millis() as u64) {
            self.comparisons
                .extend(probes::treat(&mut self.roster, world));
        }
        if own_ms.is_multiple_of(scaling::AUTOSCALE_INTERVAL.as_millis() as u64) {
            let term = world.now_ms / TERM_MS;
            let leads = term as usize % world.scenario.controllers == self.roster.index;
            self.scale(leads, world);
            if leads {
                self.plan(term * TERM_MS, world);
            }
        }
    }

    fn give_verdicts(&mut self, world: &World) {
        for (target, queue) in self.queues.iter_mut().enumerate() {
            if queue.is_empty() {
                continue;
            }
            queue.dispatch_waiting(self.roster.room(target, world), world.now());
            for (ticket, verdict) in queue.take_outcomes() {
                let waiter = self
                    .turns
                    .iter_mut()
                    .find(|turn| turn.holds(target, ticket));
                waiter.expect("every ticket has a turn").verdict = Some(verdict);
            }
        }
    }

    fn scale(&mut self, leads: bool, world: &mut World) {
        let Roster {
            config,
            fleet,
            index,
            ..
        } = &self.roster;
        let queued = &world.route[..usize::from(!self.queues[0].is_empty())];
        self.scaler.observe(config, fleet, queued);
        if let Some(change) = self.scaler.decide(config, fleet, world.now_ms, leads)
            && world.commit(Command::Scale(Extensible(change.clone())))
        {
            world.tell(format_args!(
                "c{index} scales to {}: {}",
                change.to, change.reason
            ));
        }
    }

    fn plan(&self, leader_since_ms: u64, world: &mut World) {
        let Roster {
            config,
            fleet,
            index,
            ..
        } = &self.roster;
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
            world.tell(format_args!("c{index} plans {}", places.join(", ")));
        }
    }
}
