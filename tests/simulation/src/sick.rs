//! The phase in which a minority of one site is sick, and stays so until the checks have passed.
//!
//! The healthy controllers must serve throughout, and the leader's duties must go on: a new deployment gets a
//! worker, and reaches the other site. Leadership must then stay where it is, even when all lose the agent.

use std::thread::sleep;
use std::time::Duration;

use anyhow::ensure;
use izar_common::id::DeploymentId;
use izar_state::command::Command;
use izar_state::{Deployment, fixture};
use rand::prelude::*;

use crate::agent::Agent;
use crate::controller::Controller;
use crate::ending::within;
use crate::history::pick;
use crate::kernel::{self, Kernel};
use crate::trace::{self, fail, tell};
use crate::world::{ServerId, World};
use crate::{clients, faults};

/// What a controller logs when it hands over.
pub const HANDS_OVER: &str = "this leader is unfit, and hands over";

/// How long a healthy controller may refuse calls. Earlier faults can have made an election take 10 s.
const SERVE_WITHIN: Duration = Duration::from_secs(20);
/// How long the leader's duties may rest.
const DUTIES_WITHIN: Duration = Duration::from_secs(60);
/// Long enough for the connections that a sickness breaks to time out.
const ONSET: Duration = Duration::from_secs(7);
/// Longer than a leader needs to miss an agent and hand over.
const STAYS_FOR: Duration = Duration::from_secs(20);
const CALL_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sickness {
    DiskHangs,
    DiskCrawls,
    HearsNoAgent,
    ReachesNoPartner,
    HearsNoPeer,
    Frozen,
}

impl Sickness {
    pub const ALL: &[Self] = &[
        Self::DiskHangs,
        Self::DiskCrawls,
        Self::HearsNoAgent,
        Self::ReachesNoPartner,
        Self::HearsNoPeer,
        Self::Frozen,
    ];
}

struct Phase<'a> {
    world: &'a World,
    site: usize,
    agent: Agent,
    healthy: Vec<ServerId>,
}

/// Begins with sites that serve, and ends with the cure. A site of one or two has no minority.
pub fn run(world: &World) {
    let mut random = rand::rng();
    let sites = world
        .sites()
        .into_iter()
        .filter(|site| world.members(*site).len() >= 3);
    let Some(site) = sites.choose(&mut random) else {
        return;
    };
    let mut phase = Phase {
        world,
        site,
        agent: Agent::start(world, site),
        healthy: world.members(site),
    };
    phase.check_duties(
        "before",
        "the leader of a healthy site does not do its work",
    );

    phase.healthy.shuffle(&mut random);
    if random.random_bool(0.8) {
        let leaders = world.those(|server| server.process.as_ref().is_some_and(|it| it.leads()));
        phase.healthy.sort_by_key(|id| leaders.contains(id));
    }
    for _ in 0..random.random_range(1..=(phase.healthy.len() - 1) / 2) {
        let id = phase.healthy.pop().expect("a majority is left");
        phase.infect(id);
    }
    phase.serve_for(ONSET);
    phase.check_duties("during", "a sick minority stops the leader's work");
    phase.check_leader_stays();

    tell("the sick controllers are cured");
    kernel::with(Kernel::heal);
}

impl Phase<'_> {
    fn infect(&self, id: ServerId) {
        let world = self.world;
        let ips = |is_own_site: bool| -> Vec<_> {
            let servers = world.those(|server| (server.site == self.site) == is_own_site);
            let ip = |id| world.with(id, |server| server.ip);
            servers.into_iter().map(ip).collect()
        };
        let mut possible = Sickness::ALL.to_vec();
        possible.retain(|it| *it != Sickness::ReachesNoPartner || world.sites().len() == 2);
        let sickness = pick(&mut rand::rng(), &possible);
        tell(format_args!("{}: stays sick: {sickness:?}", world.name(id)));
        trace::count(&format!("{sickness:?}"));

        let (machine, ip) = world.with(id, |server| (server.machine, server.ip));
        let cut_from = |senders: Vec<_>| {
            let links = senders.into_iter().map(|sender| (sender, ip));
            kernel::with(|kernel| kernel.network.cuts.extend(links));
        };
        match sickness {
            Sickness::DiskHangs => {
                kernel::with(|it| it.machine(machine).troubles.syncs_hang = true)
            }
            Sickness::DiskCrawls => {
                kernel::with(|it| it.machine(machine).troubles.slow_sync = Duration::from_secs(15))
            }
            Sickness::HearsNoAgent => cut_from(vec![self.agent.ip]),
            Sickness::ReachesNoPartner => cut_from(ips(false)),
            Sickness::HearsNoPeer => cut_from(ips(true)),
            Sickness::Frozen => kernel::with(|it| it.set_paused(machine, true)),
        }
    }

    fn check_duties(&self, name: &str, failure: &str) {
        let world = self.world;
        let id: DeploymentId = fixture::name(name);
        let limit = world.plan.under_load(DUTIES_WITHIN);
        within(limit, "a healthy controller does not deploy", || {
            let id = id.clone();
            world.call(self.healthy[0], move |controller| deploy(controller, id))
        });
        within(limit, failure, || {
            self.serve();
            ensure!(self.agent.was_assigned(&id), "a deployment gets no worker");
            if let Some(other) = world.other_site(self.site) {
                let config = world.call(world.members(other)[0], async |controller| {
                    Ok(controller.raft.config().borrow().clone())
                })?;
                let has_arrived = config.deployments.contains_key(&id);
                ensure!(has_arrived, "a deployment does not reach the other site");
            }
            Ok(())
        });
        tell("the leader does its work");
    }

    /// Makes all equally unfit. Only a leader that is sick besides may still hand over.
    fn check_leader_stays(&self) {
        tell("the agent is killed");
        self.agent.kill();
        let leaders = self.world.those(|server| {
            self.healthy.contains(&server.id)
                && server.process.as_ref().is_some_and(|it| it.leads())
        });
        // Under load, an election can make a sick member lead again.
        let may_be_sick = leaders.is_empty() || !self.world.plan.load.is_zero();
        let allowed = trace::counted(HANDS_OVER) + u64::from(may_be_sick);
        self.serve_for(STAYS_FOR);
        if trace::counted(HANDS_OVER) > allowed {
            fail("a leader hands over although no member is fitter");
        }
    }

    fn serve_for(&self, time: Duration) {
        let end = kernel::running_time() + time;
        while kernel::running_time() < end {
            self.serve();
            sleep(CALL_EVERY);
        }
    }

    /// Writes at one healthy controller, and reads at another. The ledger checks the values.
    fn serve(&self) {
        let world = self.world;
        let [writer, reader] = [(); 2].map(|()| pick(&mut rand::rng(), &self.healthy));
        let limit = world.plan.under_load(SERVE_WITHIN);
        within(limit, "a healthy controller stops serving", || {
            world.call(writer, async |it| clients::write_register(&it).await)?;
            world.call(reader, async |it| clients::read_register(&it).await)?;
            faults::is_ready(world, reader)
        });
    }
}

async fn deploy(controller: Controller, id: DeploymentId) -> anyhow::Result<()> {
    let model = Command::RegisterModel(fixture::manifest());
    controller.propose(model).await?;
    let deployment = Deployment {
        id,
        ..fixture::deployment(1)
    };
    controller.propose(Command::Deploy(deployment)).await
}
