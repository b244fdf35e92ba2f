//! A site: its deployments, agents and controllers, and the order in which they act in a tick.

use anyhow::ensure;
use izar_common::wire::Extensible;
use izar_state::command::Command;
use izar_state::deployments::options::{DeploymentOptions, ServingOptions};
use izar_state::fixture;

use crate::agent::Agent;
use crate::controller::Controller;
use crate::world::World;

pub struct Site {
    pub agents: Vec<Agent>,
    pub controllers: Vec<Controller>,
}

impl Site {
    pub fn deploy(world: &mut World) -> anyhow::Result<Self> {
        let scenario = world.scenario;
        commit_deployments(world)?;
        let agents = (0..scenario.servers())
            .map(|nth| Agent::new(nth, world))
            .collect();
        let controllers = (0..scenario.controllers)
            .map(|nth| Controller::new(nth, world))
            .collect();
        Ok(Self {
            agents,
            controllers,
        })
    }

    /// A job that is sent in one tick is computed in all of the next, so only its end is rounded.
    pub fn tick(&mut self, world: &mut World) {
        for (to, message) in world.to_agents.arrived(world.now_ms) {
            self.agents[to].receive(message, world);
        }
        for agent in &mut self.agents {
            agent.tick(world);
        }
        for (to, message) in world.to_controllers.arrived(world.now_ms) {
            self.controllers[to].receive(message, world);
        }
        for controller in &mut self.controllers {
            controller.tick(world);
        }
    }
}

fn commit_deployments(world: &mut World) -> anyhow::Result<()> {
    let scenario = world.scenario;
    let mut commands = vec![Command::RegisterModel(fixture::manifest())];
    for (id, replicas) in world.route.iter().zip([scenario.replicas, 1]) {
        let mut deployment = fixture::deployment(replicas);
        deployment.id = id.clone();
        deployment.constraints.gpus = 1;
        deployment.engine.max_batch = scenario.max_batch;
        deployment.engine.external = scenario.engine.external_spec().map(Box::new);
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
