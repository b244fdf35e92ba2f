//! A site joins, leaves and returns, or is retired, as sites.md says.

use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::wire::level;
use izar_state::command::Command;
use izar_state::conversations::background::BackgroundRequestStopReason;
use izar_state::fixture::name;
use izar_state::partner::leaves::{SiteAdmission, SiteLeavePhase};
use izar_state::retention::ErasureCommand;
use izar_state::turns::TurnOutcome;
use izar_state::{ReplicatedState, Tenant};

use super::{losses, pause, quotas, restart_with, sites};
use crate::controller::Controller;
use crate::ending::eventually;
use crate::kernel::{self, ProcessId};
use crate::ledger::{Owner, Salvage, SiteEvent, ledger};
use crate::trace::{fail, tell};
use crate::world::{SITE_NAMES, World};

/// The longest time between two steps.
const STEP_PAUSE: Duration = Duration::from_secs(3);
/// The site that follows a retired one.
const SUCCESSOR: usize = 2;

/// Either the new site starts first, or the old one is the first to name its partner.
pub fn join(world: &World, old: usize, new: usize) {
    let meter = quotas::add_meter(world, old);
    quotas::spend_some(world, old, meter);
    let _maintenance = world.maintenance.lock();
    world.add_site(new, world.plan.sizes[1], Some(old));
    if rand::random() {
        name_partner(world, old, Some(new));
        check_no_feature_is_off(world, old, new);
        pause(STEP_PAUSE);
        sites::install(world, new);
    } else {
        sites::install(world, new);
        eventually(world, "a new site stores nothing", || {
            world.call(world.any_member(new), spoil_settings)
        });
        name_partner(world, old, Some(new));
    }
    sites::await_recovery(world, new, old, meter);
}

pub fn leave_and_return(world: &World, site: usize, other: usize) {
    let meter = quotas::add_meter(world, site);
    let _maintenance = world.maintenance.lock();
    quotas::spend_some(world, site, meter);
    if leave(world, site, other) {
        quotas::use_up_alone(world, other, meter);
    }
    pause(STEP_PAUSE);
    sites::start(world, site);
    sites::await_recovery(world, site, other, meter);
}

/// The retired site is started again, and stays on. `operator::check_settings` finds any effect of that.
pub fn retire(world: &World, site: usize, other: usize) {
    let meter = quotas::add_meter(world, site);
    sites::await_exchange(world, site, other);
    let maintenance = world.maintenance.lock();
    quotas::spend_some(world, site, meter);
    if rand::random() {
        leave(world, site, other);
    } else {
        sites::switch_off(world, site);
    }
    let kept = Salvage::default();
    ledger().note(SiteEvent::Loss { site, kept });
    losses::take_stock(world, site, other);

    let site_name = SITE_NAMES[site];
    tell(format_args!("the operator retires site {site_name}"));
    let retire = async move |controller: Controller| {
        let link = &controller.sites;
        let command = link.prepare_retirement(&name(site_name)).await?;
        controller
            .administer("retire a site".into(), Command::Sites(command))
            .await
    };
    eventually(world, "a site cannot be retired", || {
        world.call(world.any_member(other), retire)
    });
    start_retired(world, site);
    quotas::use_up_alone(world, other, meter);

    if rand::random_bool(0.7) {
        drop(maintenance);
        join(world, other, SUCCESSOR);
    } else if rand::random() {
        name_partner(world, other, None);
    }
}

/// Runs `izar sites leave` until it succeeds, and switches the site off. Returns false if a controller was started
/// meanwhile, because the site may then have returned.
fn leave(world: &World, site: usize, other: usize) -> bool {
    tell(format_args!("site {} leaves", SITE_NAMES[site]));
    // The last moment at which the site was seen to take requests.
    let mut open = (kernel::now(), processes(world, site));
    eventually(world, "a site cannot leave", || {
        let now = (kernel::now(), processes(world, site));
        let (phase, can_stop) = world.call(world.any_member(site), follow_leave)?;
        if phase < SiteLeavePhase::Closed {
            open = now;
        }
        ensure!(can_stop, "its leave is in the phase {phase:?}");
        Ok(())
    });
    ledger().note(SiteEvent::Exchange {
        from: site,
        to: other,
        began: open.0,
    });
    let stays_away = open.1 == processes(world, site);
    sites::switch_off(world, site);
    stays_away
}

/// Begins a leave unless one is under way. Returns its phase, and whether the site can be stopped.
async fn follow_leave(controller: Controller) -> anyhow::Result<(SiteLeavePhase, bool)> {
    let link = &controller.sites;
    if let Some(begin) = link.prepare_leave(rand::random_range(0..=1)).await? {
        controller
            .administer("leave".into(), Command::Sites(begin))
            .await?;
        link.confirm_leave().await?;
    }
    let progress = link.leave_status().leave.context("the leave has ended")?;
    if progress.phase == SiteLeavePhase::Closed && progress.busy_controllers.is_empty() {
        end_leftover_work(&controller).await?;
    }
    Ok((progress.phase, progress.can_stop))
}

/// Ends the turns and background requests that no client is left to end. The API, which is not simulated, does that.
async fn end_leftover_work(controller: &Controller) -> anyhow::Result<()> {
    let commands: Vec<_> = controller.raft.state().read(|state| {
        let open = state.turns().filter(|turn| turn.closed.is_none());
        let closings = open.map(|turn| Command::CloseTurn {
            turn: turn.opening.turn,
            outcome: TurnOutcome::Abandoned,
        });
        let waiting = state.unfinished_background_requests().iter().cloned();
        let stops = waiting.map(|(project, turn)| Command::StopBackground {
            project,
            turn,
            stop: BackgroundRequestStopReason::Cancelled,
        });
        closings.chain(stops).collect()
    });
    for command in commands {
        controller.raft.propose(command).await?;
    }
    Ok(())
}

/// Starts a retired site by mistake, and changes its settings. It must learn that it is retired.
fn start_retired(world: &World, site: usize) {
    let servers = world.members(site);
    sites::start(world, site);
    for id in &servers {
        world.with(*id, |server| {
            server.is_member = false;
            server.is_retired = true;
        });
    }
    eventually(world, "a retired site does not notice that", || {
        let id = servers[rand::random_range(0..servers.len())];
        world.call(id, async |controller| {
            let admission = controller.sites.admission_gate().admission();
            spoil_settings(controller).await?;
            ensure!(admission == SiteAdmission::Retired, "it is {admission:?}");
            Ok(())
        })
    });
}

/// Makes changes that must never reach the other site. This site may refuse them.
async fn spoil_settings(controller: Controller) -> anyhow::Result<()> {
    let owner = Owner::Kept.name();
    let tenant = Tenant {
        context_hours: 1,
        ..Tenant::new(name(owner))
    };
    for command in [
        Command::PutTenant(tenant),
        Command::RevokeKey(name(owner)),
        Command::Erasures(ErasureCommand::Tenant(name(owner))),
    ] {
        controller.raft.propose(command).await?;
    }
    Ok(())
}

/// Changes `[partner]`, and restarts one controller at a time.
fn name_partner(world: &World, site: usize, partner: Option<usize>) {
    tell(format_args!(
        "the operator restarts site {} with the partner {:?}",
        SITE_NAMES[site],
        partner.map(|partner| SITE_NAMES[partner])
    ));
    for id in world.members(site) {
        restart_with(world, id, |server| server.partner = partner);
    }
}

fn check_no_feature_is_off(world: &World, site: usize, expected: usize) {
    let usable = world.insist(site, async move |controller| {
        controller.raft.read_index().await?;
        let state = controller.raft.state();
        let named = state.read(|state| Some(state.partner()?.site.clone()));
        ensure!(named == Some(name(SITE_NAMES[expected])), "{named:?}");
        Ok(state.read(ReplicatedState::shared_feature_level))
    });
    if usable != level::NEWEST_FEATURE_LEVEL {
        fail(format_args!(
            "naming a partner turns features off: site {} is back at level {usable}",
            SITE_NAMES[site]
        ));
    }
}

/// The process of each member, unless it is down.
fn processes(world: &World, site: usize) -> Vec<Option<ProcessId>> {
    let process = |id| world.with(id, |server| Some(server.process.as_ref()?.id));
    world.members(site).into_iter().map(process).collect()
}
