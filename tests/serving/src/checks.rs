//! What must hold. The checks judge by what clients were told and by what engines really did, and their limits are
//! their own, not the constants of the code that they check.

mod full_scale;
mod small_scale;

use anyhow::{Context, Result, bail, ensure};

use crate::agent::Agent;
use crate::clients::{Call, Outcome, POISON_KEY};
use crate::controller::Controller;
use crate::scenario::{Fault, Scale};
use crate::world::World;

const MAX_POISON_CRASHES: u32 = 3;
const REFUSED: Outcome = Outcome::Failed("request_crashes_workers");

pub fn at_every_tick(agents: &[Agent], world: &World) -> Result<()> {
    if let Some(agent) = world.facts.given_up_agents.first() {
        bail!("a healthy agent was given up: {agent}");
    }
    if let Fault::Poison(_) = world.scenario.fault {
        check_poison_is_contained(healthy_engines(agents, world), world)?;
    }
    match world.scenario.scale {
        Scale::Small => Ok(()),
        Scale::Full => full_scale::at_every_tick(agents, world),
    }
}

/// Holds at the end of a fault that lasts until its servers are repaired.
pub fn before_repair(agents: &[Agent], world: &World) -> Result<()> {
    small_scale::before_repair(healthy_engines(agents, world), world)
}

pub fn at_the_end(agents: &[Agent], controllers: &[Controller], world: &World) -> Result<()> {
    for call in &world.calls {
        ensure!(
            call.outcome != Outcome::Pending,
            "{} never ends",
            describe(call)
        );
    }
    let healthy = healthy_engines(agents, world);
    match world.scenario.scale {
        Scale::Small => small_scale::at_the_end(healthy, controllers, world)?,
        Scale::Full => full_scale::at_the_end(healthy, world)?,
    }
    for (nth, controller) in controllers.iter().enumerate() {
        check_controller(controller, world).with_context(|| format!("c{nth}, at the end"))?;
    }
    Ok(())
}

fn check_poison_is_contained(healthy: u32, world: &World) -> Result<()> {
    let crashes = world.facts.poisonings;
    ensure!(
        crashes <= MAX_POISON_CRASHES,
        "one request has crashed {crashes} workers"
    );
    ensure!(
        crashes == 0 || healthy > 0 || world.scenario.replicas == 1,
        "one request has taken down the last replica"
    );
    Ok(())
}

fn check_controller(controller: &Controller, world: &World) -> Result<()> {
    ensure!(
        controller.queues.iter().all(|queue| queue.is_idle()),
        "a queue keeps a request"
    );
    if let Fault::Poison(_) = world.scenario.fault {
        let refused = controller.registry.fleet.suspects.refused_keys();
        let mut keys = Vec::from_iter(refused.into_iter().map(|(key, _)| key.as_str()));
        keys.dedup();
        ensure!(keys == [POISON_KEY], "the alert names the keys {keys:?}");
    }
    Ok(())
}

/// The engines of the route's first model that really work.
fn healthy_engines(agents: &[Agent], world: &World) -> u32 {
    let engines = agents.iter().filter_map(|agent| agent.engine(world));
    engines.filter(|engine| engine.failure.is_none()).count() as u32
}

fn describe(call: &Call) -> String {
    format!(
        "call {} ({:?}, at {} ms)",
        call.number, call.kind, call.began_ms
    )
}
