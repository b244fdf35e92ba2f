//! Steps that the procedures for two sites share.

use anyhow::{Context, ensure};
use izar_state::ReplicatedState;

use super::{await_level, quotas};
use crate::controller::Controller;
use crate::ending::eventually;
use crate::faults::is_ready;
use crate::kernel;
use crate::ledger::{SiteEvent, ledger};
use crate::trace::tell;
use crate::world::{SITE_NAMES, World};

/// Cuts the power of a site, and leaves it off.
pub fn switch_off(world: &World, site: usize) {
    tell(format_args!("site {} is switched off", SITE_NAMES[site]));
    for id in world.those(|server| server.site == site) {
        world.with(id, |server| {
            server.is_enabled = false;
            kernel::with(|kernel| kernel.cut_power(server.machine));
        });
    }
}

pub fn start(world: &World, site: usize) {
    tell(format_args!(
        "the operator starts site {}",
        SITE_NAMES[site]
    ));
    for id in world.members(site) {
        world.with(id, |server| server.is_enabled = true);
    }
}

/// Starts a site on empty disks.
pub fn install(world: &World, site: usize) {
    for id in world.members(site) {
        world.list_members(id);
    }
    let is_wrong = |id| {
        let machine = world.with(id, |server| server.machine);
        kernel::with(|kernel| kernel.machine(machine).troubles.clock_ahead_ms != 0)
    };
    if world.all().into_iter().any(is_wrong) {
        ledger().note_wrong_clock(false);
    }
    start(world, site);
}

/// A site that was started must serve on the same day, with what is left of a quota.
pub fn await_recovery(world: &World, site: usize, other: usize, meter: usize) {
    for id in world.members(site) {
        eventually(world, "a site that was started does not serve", || {
            is_ready(world, id)
        });
    }
    quotas::use_up(world, site, meter);
    await_level(world);
    await_exchange(world, site, other);
}

/// Waits until `izar sites` has shown at each site that the other one lacks nothing.
pub fn await_exchange(world: &World, one: usize, other: usize) {
    for (from, to) in [(one, other), (other, one)] {
        eventually(world, "the sites do not exchange their data", || {
            let began = kernel::now();
            let lives = world.call(world.any_member(to), async |controller| {
                controller.raft.read_index().await?;
                let lives = controller.raft.state().read(ReplicatedState::lives);
                lives.context("it has not met the other site")
            })?;
            let has_sent_all = async move |controller: Controller| {
                controller.raft.read_index().await?;
                let known = controller.raft.state().read(ReplicatedState::lives);
                ensure!(known == Some(lives.reversed()), "it knows other lives");
                let report = controller.sites.report().context("it has no partner")?;
                ensure!(report.connected && !report.declared_lost, "{report:?}");
                ensure!(report.outgoing.is_empty(), "{:?}", report.outgoing);
                Ok(())
            };
            world.call(world.any_member(from), has_sent_all)?;
            ledger().note(SiteEvent::Exchange { from, to, began });
            Ok(())
        });
    }
    tell("the sites have exchanged everything");
}
