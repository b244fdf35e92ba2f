//! The operator's trials of quotas, before and after each step that moves them between the sites.

use anyhow::ensure;
use izar_state::sites::PartnerReplicationMode;

use crate::checks::quota::{self, Answer, QUOTA};
use crate::clients;
use crate::ending::eventually;
use crate::ledger::{Look, ledger};
use crate::trace::fail;
use crate::world::{SITE_NAMES, World};

/// Creates a meter with all of its quota left.
pub fn add_meter(world: &World, site: usize) -> usize {
    let meter = ledger().meters;
    // The first one is created before the feature level has risen.
    if meter > 0 && rand::random() {
        ledger().monthly_meters.push(meter);
    }
    world.insist(site, move |it| quota::create_meter(it, meter));
    ledger().meters += 1;
    meter
}

/// Tries once to spend a part of a quota.
pub fn spend_some(world: &World, site: usize, meter: usize) {
    let calls = rand::random_range(0..QUOTA);
    let _ = world.call(world.any_member(site), move |controller| {
        quota::spend_many(controller, meter, calls)
    });
}

/// Spends the rest of a quota at a site whose partner is lost, away or retired. It must get all of it at once,
/// and strict turns must not wait.
pub fn use_up_alone(world: &World, site: usize, meter: usize) {
    eventually(world, "a site does not serve alone", || {
        if ask_for_all(world, site, meter)?.contains(&Answer::NoShare) {
            fail(format_args!(
                "a site does not serve alone: site {} refuses meter {meter}, although its quota is not used up",
                SITE_NAMES[site]
            ));
        }
        let waits = world.call(world.any_member(site), async |controller| {
            controller.raft.read_index().await?;
            let state = controller.raft.state();
            Ok(state.read(|state| state.check_partner_wait(PartnerReplicationMode::Strict)))
        })?;
        if waits != Ok(false) {
            fail(format_args!(
                "a site does not serve alone: strict turns at site {} need the other one: {waits:?}",
                SITE_NAMES[site]
            ));
        }
        Ok(())
    });
}

/// Spends the rest of a quota at one site, to which the other must hand over its share.
pub fn use_up(world: &World, site: usize, meter: usize) {
    eventually(world, "a part of a quota cannot be spent", || {
        let answers = ask_for_all(world, site, meter)?;
        ensure!(
            answers.contains(&Answer::UsedUp),
            "site {} has no share of meter {meter}",
            SITE_NAMES[site]
        );
        Ok(())
    });
}

/// Asks each site for all of a quota. Whatever they answer, each call that is served checks the quota.
pub fn compete(world: &World, meter: usize) {
    for site in world.sites() {
        eventually(world, "a site does not answer calls with a quota", || {
            ask_for_all(world, site, meter).map(drop)
        });
    }
}

/// Uses up the first meter, which has been through the whole history, at each site.
pub fn check_none_is_stranded(world: &World) {
    if ledger().meters > 0 {
        for site in world.sites() {
            use_up(world, site, 0);
        }
    }
}

/// Notes which spending of a site that is off the survivor does not know. It may be spent again.
pub fn write_off(world: &World, lost: usize, survivor: usize) {
    let known = world.insist(survivor, quota::known_spending);
    for (number, turn) in ledger().turns.iter_mut().enumerate() {
        if let Some(spending) = turn.spending.as_mut().filter(|it| it.site == lost) {
            spending.is_unknown |= !known.contains(&clients::model(number));
        }
    }
}

/// The same if no site survives, so that only the backup of this one counts.
pub fn write_off_after_backup(site: usize) {
    let look = Look::now(site, true);
    let mut ledger = ledger();
    for number in 0..ledger.turns.len() {
        let opened = ledger.turns[number].opened;
        let is_kept = opened.is_some_and(|told| ledger.binds(&told, look));
        if let Some(spending) = &mut ledger.turns[number].spending {
            spending.is_unknown |= !is_kept;
        }
    }
}

fn ask_for_all(world: &World, site: usize, meter: usize) -> anyhow::Result<Vec<Answer>> {
    world.call(world.any_member(site), move |controller| {
        quota::spend_many(controller, meter, QUOTA + 1)
    })
}
