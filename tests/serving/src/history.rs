//! One history: a site serves, a fault strikes and lasts, the fault ends, and the site serves on.

use anyhow::ensure;
use izar_common::wire::Extensible;
use izar_state::command::Command;
use izar_state::deployments::options::{DeploymentOptions, ServingOptions};
use izar_state::fixture;
use rand::seq::SliceRandom;

use crate::agent::Agent;
use crate::checks;
use crate::clients::{self, Kind};
use crate::controller::Controller;
use crate::engine::Ailment;
use crate::scenario::Fault;
use crate::world::{TICK_MS, World};

/// The time for the last calls to end.
const DRAIN_MS: u64 = 10_000;

/// The operator kills a worker that has given this many tokens to the long stream, which makes four kills.
const KILL_AFTER_TOKENS: u32 = 45;

pub fn run(world: &mut World) -> anyhow::Result<()> {
    let scenario = world.scenario;
    deploy(world)?;
    let mut agents: Vec<_> = (0..scenario.servers())
        .map(|nth| Agent::new(nth, world))
        .collect();
    let mut controllers: Vec<_> = (0..scenario.controllers)
        .map(|nth| Controller::new(nth, world))
        .collect();

    while world.now_ms < scenario.closes_ms() + DRAIN_MS {
        world.now_ms += TICK_MS;
        if world.now_ms == scenario.strikes_ms() {
            strike(&mut agents, world);
        }
        if world.now_ms == scenario.heals_ms() {
            checks::before_healing(healthy(&mut agents, world), world)?;
            heal(&mut agents, world);
        }
        match scenario.fault {
            Fault::Kills => kill_under_stream(&mut agents, world),
            Fault::Poison(_) => checks::under_poison(healthy(&mut agents, world), world)?,
            _ => {}
        }

        clients::tick(world);
        for (to, message) in world.to_agents.arrived(world.now_ms) {
            agents[to].receive(message, world);
        }
        agents.iter_mut().for_each(|agent| agent.tick(world));
        for (to, message) in world.to_controllers.arrived(world.now_ms) {
            controllers[to].receive(message, world);
        }
        controllers
            .iter_mut()
            .for_each(|controller| controller.tick(world));
    }
    checks::at_the_end(healthy(&mut agents, world), &controllers, world)
}

fn deploy(world: &mut World) -> anyhow::Result<()> {
    let scenario = world.scenario;
    let mut commands = vec![Command::RegisterModel(fixture::manifest())];
    for (id, replicas) in world.route.iter().zip([scenario.replicas, 1]) {
        let mut deployment = fixture::deployment(replicas);
        deployment.id = id.clone();
        deployment.constraints.gpus = 1;
        deployment.engine.max_batch = scenario.max_batch;
        commands.push(Command::Deploy(deployment));
    }
    if scenario.max_replicas > scenario.replicas {
        let options = Extensible(ServingOptions {
            max_replicas: Some(scenario.max_replicas),
            scale_up_after_s: Some(10),
            scale_down_after_s: Some(30),
            ..ServingOptions::default()
        });
        let deployment = world.route[0].clone();
        commands.push(Command::SetOptions {
            was: Extensible::default(),
            new: DeploymentOptions {
                deployment,
                options,
            },
        });
    }
    for command in commands {
        ensure!(
            world.commit(command.clone()),
            "the state refuses {command:?}"
        );
    }
    Ok(())
}

fn strike(agents: &mut [Agent], world: &mut World) {
    let scenario = world.scenario;
    world.tell(format_args!("the fault begins"));
    let (ailment, victims) = match scenario.fault {
        Fault::Sick(ailment) | Fault::Overload(Some(ailment)) => (ailment, scenario.victims),
        Fault::Stall => (Ailment::Hangs, scenario.replicas),
        _ => return,
    };
    let mut serving = Vec::from_iter(agents);
    serving.retain_mut(|agent| agent.engine(world).is_some());
    serving.shuffle(&mut world.rng);
    for agent in serving.into_iter().take(victims as usize) {
        world.tell(format_args!("{}: {ailment:?}", agent.server.name));
        agent.server.ailment = scenario.outlasts_restart.then_some(ailment);
        agent.engine(world).expect("it serves").ailment = Some(ailment);
        if ailment == Ailment::CannotStart {
            agent.kill(world);
        }
    }
}

fn heal(agents: &mut [Agent], world: &mut World) {
    world.tell(format_args!("the fault ends"));
    for agent in agents {
        agent.server.ailment = None;
        if let Some(engine) = agent.engine(world) {
            engine.ailment = None;
        }
    }
}

fn kill_under_stream(agents: &mut [Agent], world: &mut World) {
    for agent in agents {
        let outputs = agent
            .engine(world)
            .and_then(|engine| engine.outputs_for(Kind::Long));
        if outputs >= Some(KILL_AFTER_TOKENS) {
            agent.kill(world);
        }
    }
}

/// The engines of the route's first model that really work.
fn healthy(agents: &mut [Agent], world: &World) -> u32 {
    let engines = agents.iter_mut().filter_map(|agent| agent.engine(world));
    engines.filter(|engine| engine.ailment.is_none()).count() as u32
}
