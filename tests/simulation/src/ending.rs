//! The end of a history. Without faults, the sites must soon serve, agree, and hold all that clients were told.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::clock::wall_ms;
use izar_common::id::ContextId;
use izar_common::wire::Extensible;
use izar_state::ReplicatedState;
use izar_state::command::Command;
use izar_state::site_date::{ClockConfirmation, SiteClockOrAuditExpiryCommand};
use izar_state::sites::feed::CrossSiteRowId;

use crate::checks::export::Export;
use crate::checks::{data, register, trail};
use crate::controller::Controller;
use crate::faults::{self, is_ready};
use crate::ledger::{Look, ledger};
use crate::trace::{self, fail, tell};
use crate::world::{SITE_NAMES, ServerId, World};
use crate::{clients, kernel, operator, sick};

/// How long the operator may need for the procedure that is under way. It can have many restarts.
const FINISH_WITHIN: Duration = Duration::from_secs(300);
/// How long every controller may need to serve again.
const SERVE_WITHIN: Duration = Duration::from_secs(60);
/// How long replicas and sites may need to agree, and erasures to complete.
const SETTLE_WITHIN: Duration = Duration::from_secs(120);
const TRY_EVERY: Duration = Duration::from_millis(500);

pub fn run(world: &World, operator: JoinHandle<()>, clients: JoinHandle<()>) {
    world.have_clients_ended.store(true, SeqCst);
    clients.join().expect("a panic ends the history");
    within(
        FINISH_WITHIN,
        "the operator's procedure does not finish",
        || {
            ensure!(operator.is_finished(), "--verbose shows what it waits for");
            Ok(())
        },
    );
    // An operator switches a removed server off, whether or not it has noticed.
    for id in world.those(|server| !server.is_member) {
        world.with(id, |server| {
            server.is_enabled = false;
            kernel::with(|kernel| kernel.kill(server.machine));
        });
    }
    await_service(world);
    within(SERVE_WITHIN, "a call gets no answer", || {
        let running = ledger().running_calls.clone();
        ensure!(
            running
                .iter()
                .all(|id| kernel::with(|it| it.end_of(*id).is_some())),
            "its controller serves"
        );
        Ok(())
    });

    for site in world.sites() {
        within(SETTLE_WITHIN, "the date is not confirmed", || {
            world.call(world.members(site)[0], confirm_date)
        });
    }
    operator::quotas::check_none_is_stranded(world);
    settle(world);
    if world.plan.has_sick_phase {
        sick::run(world);
        await_service(world);
        settle(world);
    }
    // Everything is now said to be on disk, and erased texts to be gone from it.
    if rand::random_bool(0.3) {
        tell("all servers: power cut");
        for site in world.sites() {
            faults::cut_site(world, site, Duration::ZERO);
        }
        await_service(world);
        settle(world);
    }

    for site in world.sites() {
        witness_trail(world, site);
    }
    for id in members(world) {
        let site = world.with(id, |server| server.site);
        within(
            SETTLE_WITHIN,
            "something that clients were told does not hold",
            || world.call(id, check_all),
        );
        within(SETTLE_WITHIN, "the audit trail is not whole", || {
            let look = Look::now(site, true);
            let export = Export::of(world, id)?;
            trail::check_records(&export, &world.name(id), look)?;
            export.check().context(world.name(id))
        });
        within(SETTLE_WITHIN, "erased data stays on a disk", || {
            let machine = world.with(id, |server| server.machine);
            let disk = kernel::with(|kernel| kernel.machine(machine).disk.image());
            data::check_no_trace(&disk, Look::now(site, true)).context(world.name(id))
        });
    }
    check_registers();
}

/// Repeats an attempt until it succeeds, and fails the history if that takes too long.
pub fn within(limit: Duration, failure: &str, mut attempt: impl FnMut() -> anyhow::Result<()>) {
    let deadline = kernel::running_time() + limit;
    while let Err(error) = attempt() {
        if kernel::running_time() > deadline {
            fail(format_args!("{failure} (after {limit:?}): {error:#}"));
        }
        trace::note(format_args!("waiting: {error:#}"));
        sleep(TRY_EVERY);
    }
}

/// Repeats an attempt while the faults strike, and fails the history unless it succeeds soon after them.
pub fn eventually(world: &World, failure: &str, mut attempt: impl FnMut() -> anyhow::Result<()>) {
    while !world.have_faults_ended.load(SeqCst) {
        match attempt() {
            Ok(()) => return,
            Err(error) => trace::note(format_args!("waiting: {error:#}")),
        }
        sleep(TRY_EVERY / 2);
    }
    within(world.plan.under_load(SETTLE_WITHIN), failure, attempt);
}

/// Notes the audit records that a site can export now.
pub fn witness_trail(world: &World, site: usize) {
    eventually(world, "a site cannot export its audit trail", || {
        Export::of(world, world.any_member(site)).map(|export| export.witness())
    });
}

fn members(world: &World) -> Vec<ServerId> {
    world.those(|server| server.is_member)
}

fn await_service(world: &World) {
    let limit = world.plan.under_load(SERVE_WITHIN);
    within(limit, "a controller does not serve again", || {
        members(world)
            .into_iter()
            .try_for_each(|id| is_ready(world, id))
    });
}

/// operating.md#clocks: if the clocks are right and the date does not follow them, the operator confirms it.
async fn confirm_date(controller: Controller) -> anyhow::Result<()> {
    controller.raft.read_index().await?;
    let clock_ms = wall_ms();
    let has_date = controller
        .raft
        .state()
        .read(ReplicatedState::has_replicated_date);
    let date = controller
        .dates
        .date()
        .filter(|_| has_date)
        .context("the site has no date yet")?;
    if date.agrees_with_clock(clock_ms) {
        return Ok(());
    }
    tell("the operator confirms the date");
    ledger().was_date_confirmed = true;
    let confirmation = ClockConfirmation {
        clock_ms,
        keeps_ages: false,
    };
    let command = Command::Ageing(SiteClockOrAuditExpiryCommand::Confirm(Extensible(
        confirmation,
    )));
    controller
        .administer("confirm the date".into(), command)
        .await?;
    // Until the site has noticed that its clocks were corrected, there is nothing to confirm.
    let date = controller.dates.date();
    ensure!(
        date.is_some_and(|date| date.agrees_with_clock(wall_ms())),
        "the confirmation had no effect"
    );
    Ok(())
}

fn settle(world: &World) {
    if let [one, other] = world.sites()[..] {
        within(SETTLE_WITHIN, "the sites do not converge", || {
            compare_sites(world, [one, other])
        });
    }
    for site in world.sites() {
        within(SETTLE_WITHIN, "the replicas do not converge", || {
            compare_replicas(world, site)
        });
    }
}

fn compare_sites(world: &World, sites: [usize; 2]) -> anyhow::Result<()> {
    let [one, other] = sites.map(|site| world.members(site)[0]);
    let compare = async |controller: Controller| Ok(controller.sites.compare_digests().await?);
    let comparison = world.call(one, compare)?;
    ensure!(comparison.unsettled == 0, "{comparison:?}");
    let config = async |controller: Controller| {
        Ok(controller
            .raft
            .state()
            .read(|state| state.config_rows().clone()))
    };
    let kind = world
        .call(one, config)?
        .first_shared_difference(&world.call(other, config)?);
    ensure!(kind.is_none(), "the sites differ in their {kind:?}");
    let usage = async |controller: Controller| {
        let report = izar_state::reports::usage_report(
            controller.raft.state(),
            None,
            &Default::default(),
            0,
        )?;
        Ok(BTreeSet::from_iter(
            report.lines.iter().map(|line| format!("{line:?}")),
        ))
    };
    let ours = world.call(one, usage)?;
    let theirs = world.call(other, usage)?;
    let lone = ours.symmetric_difference(&theirs).next();
    ensure!(lone.is_none(), "only one site reports {lone:?}");
    if comparison.differing == 0 {
        return Ok(());
    }
    let names = async |controller: Controller| {
        // Each site archives tallies in its own time.
        let is_compared = |name: &CrossSiteRowId| !matches!(name, CrossSiteRowId::Tally(..));
        let all = |state: &ReplicatedState| {
            state
                .shared_row_names()
                .filter(is_compared)
                .collect::<BTreeSet<_>>()
        };
        Ok(controller.raft.state().read(all))
    };
    let ours = world.call(one, names)?;
    let theirs = world.call(other, names)?;
    let lone: Vec<_> = ours.symmetric_difference(&theirs).collect();
    ensure!(
        comparison.differing <= lone.len() && lone.iter().all(|name| may_outlast(name)),
        "{comparison:?}; only one site has {:?}",
        &lone[..lone.len().min(5)]
    );
    Ok(())
}

/// operating.md#clocks: a conversation that a site stores under an unconfirmed date can outlast its retention there.
fn may_outlast(name: &CrossSiteRowId) -> bool {
    let age = |id: &ContextId| Duration::from_millis(wall_ms().abs_diff(id.0.ms()));
    matches!(name, CrossSiteRowId::Exchange(_, id, _) if ledger().may_have_outlasted(age(id)))
}

fn compare_replicas(world: &World, site: usize) -> anyhow::Result<()> {
    let look = async |controller: Controller| {
        controller.raft.read_index().await?;
        controller.raft.state().read(|state| {
            let is_erasing = state.log_has_erased_texts() || state.has_pending_erasures();
            ensure!(!is_erasing, "an erasure is not complete");
            Ok((state.applied_index(), state.digest()))
        })
    };
    let members = world.members(site);
    let (applied, digest) = world.call(members[0], look)?;
    for id in &members[1..] {
        let (other_applied, other) = world.call(*id, look)?;
        ensure!(other_applied == applied, "the state is still changing");
        if other != digest {
            let [one, other] = [members[0], *id].map(|id| world.name(id));
            fail(format_args!(
                "replicas differ: {one} and {other} have other rows at entry {applied}"
            ));
        }
    }
    Ok(())
}

async fn check_all(controller: Controller) -> anyhow::Result<()> {
    let look = Look::now(controller.site, true);
    clients::read_register(&controller).await?;
    data::catch_up(&controller).await?;
    data::check_keys(&controller, look);
    operator::check_settings(&controller);
    let things = ledger().things.len();
    for index in 0..things {
        data::read(&controller, index, look).await?;
    }
    trail::check_charges(&controller, look)
}

fn check_registers() {
    let all = ledger().accesses.clone();
    let registers: BTreeSet<_> = all.iter().map(|it| (it.site, it.life)).collect();
    for (site, life) in registers {
        let own = all
            .iter()
            .filter(|access| (access.site, access.life) == (site, life));
        if let Some(why) = register::contradiction(&own.copied().collect::<Vec<_>>()) {
            fail(format_args!(
                "reads are not linearizable at site {}: {why}",
                SITE_NAMES[site]
            ));
        }
    }
}
