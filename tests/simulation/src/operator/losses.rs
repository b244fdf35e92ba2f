//! Sites are lost, and the operator follows "Losing a site" and "Restoring a site" in sites.md.

use std::time::Duration;

use anyhow::{Context, ensure};
use izar_state::command::Command;
use izar_state::fixture::name;
use izar_state::partner::losses::DeclaredSiteOutage;
use tokio::time::{Instant, sleep};

use super::restore::{Backups, back_up, restore_site};
use super::{pause, quotas, sites};
use crate::checks::quota::is_unaware_of_its_loss;
use crate::ending::{eventually, witness_trail};
use crate::kernel::{self, disk::Image};
use crate::ledger::{Salvage, SiteEvent, ledger};
use crate::trace::tell;
use crate::world::{SITE_NAMES, World};

/// The longest time for which a site is down before the next step.
const DOWN_FOR: Duration = Duration::from_secs(3);
/// Much shorter than a datagram takes to reach the other site.
const WATCH_EVERY: Duration = Duration::from_millis(1);
/// Much shorter than a call may take, so that no abandoned call cuts the link later.
const WATCH_FOR: Duration = Duration::from_secs(10);

/// It does not wait until the site serves, so the next procedure meets the restore.
pub fn back_up_and_restore(world: &World, site: usize) {
    let other = world.other_site(site);
    if let Some(other) = other.filter(|_| ledger().was_a_site_lost()) {
        sites::await_exchange(world, site, other);
    }
    let backups = back_up(world, site);

    let _maintenance = world.maintenance.lock();
    burn(world, site, backups.kept);
    match other {
        Some(other) => {
            take_stock(world, site, other);
            if rand::random_bool(0.3) {
                declare_lost(world, site, other);
            }
        }
        None => quotas::write_off_after_backup(site),
    }
    rebuild(world, site, Some(&backups));
}

pub fn declare_and_repair(world: &World, site: usize, other: usize) {
    let [contested, meter] = [(); 2].map(|()| quotas::add_meter(world, site));
    sites::await_exchange(world, site, other);
    let maintenance = world.maintenance.lock();
    quotas::spend_some(world, site, meter);
    sites::switch_off(world, site);

    quotas::write_off(world, site, other);
    let declared = declare_lost(world, site, other);
    ledger().repaired_after = Some(declared);
    quotas::use_up_alone(world, other, meter);
    pause(DOWN_FOR);

    sites::start(world, site);
    drop(maintenance);
    if rand::random_bool(0.8) {
        return_over_a_failing_link(world, site, other, contested);
    }
    quotas::use_up(world, site, meter);
    sites::await_exchange(world, site, other);
}

pub fn lose_each(world: &World, first: usize, second: usize) {
    // So the second site's backup knows only the life of the first that has ended.
    let backups = [first, second].map(|site| rand::random::<bool>().then(|| back_up(world, site)));
    lose(world, first, second, backups[0].as_ref());
    lose(world, second, first, backups[1].as_ref());
}

pub fn lose_both(world: &World, site: usize, other: usize) {
    let meter = quotas::add_meter(world, site);
    sites::await_exchange(world, site, other);
    quotas::spend_some(world, other, meter);
    let backups = back_up(world, site);

    let _maintenance = world.maintenance.lock();
    burn(world, site, backups.kept);
    burn(world, other, Salvage::default());
    quotas::write_off_after_backup(site);
    rebuild(world, site, Some(&backups));
    declare_lost(world, other, site);
    witness_trail(world, site);
    quotas::use_up_alone(world, site, meter);

    rebuild(world, other, None);
    sites::await_recovery(world, other, site, meter);
}

/// Notes what the survivor has of a site that is off.
pub fn take_stock(world: &World, lost: usize, survivor: usize) {
    quotas::write_off(world, lost, survivor);
    witness_trail(world, survivor);
}

/// Does what `izar sites declare-lost` does.
pub fn declare_lost(world: &World, lost: usize, survivor: usize) -> DeclaredSiteOutage {
    let site = SITE_NAMES[lost];
    tell(format_args!("the operator declares site {site} lost"));
    let mut declared = None;
    eventually(world, "a site cannot be declared lost", || {
        let loss = world.call(world.any_member(survivor), async move |controller| {
            let declaration = controller.sites.prepare_loss(&name(site)).await?;
            let command = Command::Sites(declaration.context("it is not the partner")?);
            controller
                .administer("declare a site lost".into(), command)
                .await?;
            let state = controller.raft.state();
            let ongoing = state.read(|state| state.ongoing_partner_loss().cloned());
            ongoing.context("the declaration has ended")
        })?;
        declared = Some(loss);
        Ok(())
    });
    declared.expect("the attempt has succeeded")
}

fn lose(world: &World, site: usize, survivor: usize, backups: Option<&Backups>) {
    let meter = quotas::add_meter(world, site);
    sites::await_exchange(world, site, survivor);
    pause(DOWN_FOR);

    let _maintenance = world.maintenance.lock();
    quotas::spend_some(world, site, meter);
    burn(world, site, backups.map(|it| it.kept).unwrap_or_default());
    take_stock(world, site, survivor);
    if rand::random_bool(0.6) {
        declare_lost(world, site, survivor);
        if rand::random_bool(0.7) {
            quotas::use_up_alone(world, survivor, meter);
        }
    }
    pause(DOWN_FOR);

    rebuild(world, site, backups);
    sites::await_recovery(world, site, survivor, meter);
}

/// A returning site hears of its loss, but the survivor does not hear back. So the survivor still takes from the share
/// of the other, which must not spend it.
fn return_over_a_failing_link(world: &World, site: usize, survivor: usize, meter: usize) {
    let links = world.links(&world.members(site), &world.members(survivor), true);
    tell("the link between the sites is cut");
    kernel::with(|kernel| kernel.network.cut(&links));

    eventually(world, "a returning site does not hear of its loss", || {
        let links = links.clone();
        world.call(world.any_member(site), async move |controller| {
            kernel::with(|kernel| kernel.network.mend(&links));
            let deadline = Instant::now() + WATCH_FOR;
            while is_unaware_of_its_loss(&controller) {
                ensure!(Instant::now() < deadline, "it has not heard of it");
                sleep(WATCH_EVERY).await;
            }
            kernel::with(|kernel| kernel.network.cut(&links));
            Ok(())
        })
    });
    tell("the link has lasted just until the site heard of its loss");
    quotas::compete(world, meter);
    kernel::with(|kernel| kernel.network.mend(&links));
    tell("the link between the sites is back");
}

/// Destroys the data of all controllers of a site.
fn burn(world: &World, site: usize, kept: Salvage) {
    tell(format_args!("site {} burns down", SITE_NAMES[site]));
    for id in world.those(|server| server.site == site) {
        world.with(id, |server| {
            server.is_enabled = false;
            server.snapshot = None;
            server.replace_data(&Image::default());
        });
    }
    ledger().note(SiteEvent::Loss { site, kept });
}

fn rebuild(world: &World, site: usize, backups: Option<&Backups>) {
    match backups {
        Some(backups) => {
            restore_site(world, site, backups);
            sites::start(world, site);
        }
        None => sites::install(world, site),
    }
    for id in world.members(site) {
        world.with(id, |server| server.is_whole = true);
    }
}
