//! One history: a site serves, a fault begins and lasts, the fault ends, and the site serves on.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use crate::agent::Agent;
use crate::checks;
use crate::clients::{self, CallKind, Outcome};
use crate::controller::Controller;
use crate::engine::{Engine, FailureMode};
use crate::scenario::{Disturbance, Fault, Scale};
use crate::site::Site;
use crate::world::{FINE_TICK_MS, World};

/// The usual tick at full scale. It is the period of the reports of progress, and of the outlier detection.
const COARSE_TICK_MS: u64 = 500;

/// The tick during the first load, except in its first and last seconds.
const FIRST_LOAD_TICK_MS: u64 = 5_000;
const FIRST_LOAD_MARGIN_MS: u64 = 15_000;

/// The operator kills a worker that has given this many tokens to the long stream, which makes four kills.
const KILL_AFTER_TOKENS: u32 = 45;

/// The time from one controller's restart to the next one's.
const RESTART_INTERVAL: Duration = Duration::from_secs(100);

pub fn run(world: &mut World) -> anyhow::Result<()> {
    let mut site = Site::deploy(world)?;
    while !is_over(world) {
        let tick_ms = next_tick_ms(&site.controllers, world);
        world.begin_tick(tick_ms);
        apply_fault(&mut site.agents, world)?;
        restart_in_turn(&mut site, world);
        checks::at_every_tick(&site.agents, world)?;
        clients::tick(world);
        site.tick(world);
    }
    log_outcomes(world);
    checks::at_the_end(&site.agents, &site.controllers, world)
}

fn is_over(world: &World) -> bool {
    let scenario = &world.scenario;
    let is_drained = scenario.scale == Scale::Full
        && world.now_ms >= scenario.closes_ms()
        && (world.calls.iter()).all(|call| call.outcome != Outcome::Pending);
    is_drained || world.now_ms >= scenario.ends_ms()
}

/// Long ticks keep an hour cheap. They would distort the time of a probe, so probes get short ones.
fn next_tick_ms(controllers: &[Controller], world: &World) -> u64 {
    let scenario = &world.scenario;
    if scenario.scale == Scale::Small || controllers.iter().any(Controller::is_probing) {
        return FINE_TICK_MS;
    }
    let first_load = FIRST_LOAD_MARGIN_MS..scenario.opens_ms() - FIRST_LOAD_MARGIN_MS;
    if first_load.contains(&world.now_ms) {
        FIRST_LOAD_TICK_MS
    } else {
        COARSE_TICK_MS - world.now_ms % COARSE_TICK_MS
    }
}

fn apply_fault(agents: &mut [Agent], world: &mut World) -> anyhow::Result<()> {
    let scenario = world.scenario;
    if scenario.fault != Fault::None && world.reaches(scenario.fault_begins_ms()) {
        world.log(format_args!("the fault begins"));
        match scenario.fault {
            Fault::Once(failure) => break_busiest_engine(failure, agents, world),
            Fault::Sick(failure) | Fault::Overload(Some(failure)) => {
                break_servers(failure, scenario.victims, agents, world)
            }
            Fault::Stall => break_servers(FailureMode::Hangs, scenario.replicas, agents, world),
            _ => {}
        }
    }
    if scenario.scale == Scale::Small && world.reaches(scenario.fault_ends_ms()) {
        checks::before_repair(agents, world)?;
        repair_servers(agents, world);
    }
    if scenario.fault == Fault::Kills {
        kill_under_stream(agents, world);
    }
    Ok(())
}

fn restart_in_turn(site: &mut Site, world: &mut World) {
    if world.scenario.disturbance == Some(Disturbance::Restarts)
        && world.now_ms >= world.scenario.opens_ms()
        && world.is_due(RESTART_INTERVAL, 0)
    {
        let round = world.now_ms / RESTART_INTERVAL.as_millis() as u64;
        let index = round as usize % site.controllers.len();
        let is_killed = world.rng.random_ratio(1, 4);
        site.controllers[index].restart(is_killed, world);
        site.agents.iter_mut().for_each(Agent::report_anew);
    }
}

fn break_busiest_engine(failure: FailureMode, agents: &mut [Agent], world: &World) {
    let engines = agents
        .iter_mut()
        .filter_map(|agent| agent.engine_mut(world));
    let busiest = engines.max_by_key(|engine| engine.batch.jobs());
    busiest.expect("the site serves").failure = Some(failure);
}

fn break_servers(failure: FailureMode, count: u32, agents: &mut [Agent], world: &mut World) {
    let mut serving = Vec::from_iter(agents);
    serving.retain(|agent| agent.engine(world).is_some());
    serving.shuffle(&mut world.rng);
    for agent in serving.into_iter().take(count as usize) {
        world.log(format_args!("{}: {failure:?}", agent.server.name));
        agent.server.failure = world.scenario.outlasts_restart.then_some(failure);
        agent.engine_mut(world).expect("it serves").failure = Some(failure);
        if failure == FailureMode::CannotStart {
            agent.kill(world);
        }
    }
}

fn repair_servers(agents: &mut [Agent], world: &mut World) {
    world.log(format_args!("the fault ends"));
    for agent in agents {
        agent.server.failure = None;
        if let Some(engine) = agent.engine_mut(world) {
            engine.failure = None;
        }
    }
}

fn kill_under_stream(agents: &mut [Agent], world: &mut World) {
    let long_outputs = |engine: &Engine| engine.outputs_for(CallKind::Long);
    for agent in agents {
        if agent.engine(world).and_then(long_outputs) >= Some(KILL_AFTER_TOKENS) {
            agent.kill(world);
        }
    }
}

fn log_outcomes(world: &mut World) {
    let mut answered = 0;
    let mut failed = 0;
    let mut abandoned = 0;
    for call in &world.calls {
        match call.outcome {
            Outcome::Answered { .. } => answered += 1,
            Outcome::Failed(_) => failed += 1,
            Outcome::Left => abandoned += 1,
            Outcome::Pending => {}
        }
    }
    world.log(format_args!(
        "calls: {answered} answered, {failed} refused or failed, {abandoned} given up"
    ));
}
