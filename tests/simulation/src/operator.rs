//! The operator sets the sites up, and then follows procedures of the manual while the faults strike.
//!
//! A step that fails is repeated. `ending` fails the history if the operator is not done soon after the faults.

mod losses;
mod partners;
pub mod quotas;
pub mod restore;
mod sites;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_admin_types::master_key::MasterKeyRotationStage;
use izar_cluster::peers;
use izar_common::id::NodeId;
use izar_common::wire::{Extensible, level};
use izar_state::cluster::members::{self, Addresses, MembershipChange, RaftMemberStage};
use izar_state::command::Command;
use izar_state::fixture::name;
use izar_state::{ApiKeyStatus, Project, ReplicatedState, Tenant};

use crate::controller::Controller;
use crate::history::pick;
use crate::ledger::{BRIEF_HOURS, Owner};
use crate::trace::{self, tell};
use crate::world::{MasterKeys, SITE_NAMES, Server, ServerId, World};
use crate::{clients, commands};

/// Longer than any history, so that these conversations must never expire.
const KEPT_HOURS: u32 = 5_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// The sites begin with their feature level held at the last release's.
    RaiseLevel,
    AddController,
    RemoveController,
    BackUpAndRestore,
    ReplaceMasterKey,
    /// The second site is added while the first one serves.
    JoinLate,
    LeaveAndReturn,
    /// A site is switched off and declared lost, and returns with its disks.
    DeclareAndRepair,
    /// Mostly, a site with a new name then joins.
    Retire,
    /// Each is reinstalled or restored before the other is lost.
    LoseEachSite,
    /// One is restored, and the other is reinstalled.
    LoseBothSites,
}

impl Task {
    pub const ORDINARY: &[Self] = &[
        Self::RaiseLevel,
        Self::AddController,
        Self::RemoveController,
        Self::BackUpAndRestore,
        Self::ReplaceMasterKey,
    ];
    pub const FOR_TWO_SITES: &[Self] = &[
        Self::JoinLate,
        Self::LeaveAndReturn,
        Self::DeclareAndRepair,
        Self::Retire,
        Self::LoseEachSite,
        Self::LoseBothSites,
    ];

    pub fn may_install_a_site(self) -> bool {
        matches!(
            self,
            Self::JoinLate | Self::Retire | Self::LoseEachSite | Self::LoseBothSites
        )
    }
}

pub fn run(world: &World) {
    set_up(world);
    world.is_set_up.store(true, SeqCst);

    // The other tasks wait for the newest level.
    let mut tasks = world.plan.tasks.clone();
    tasks.sort_by_key(|task| *task != Task::RaiseLevel);
    for (done, task) in tasks.iter().enumerate() {
        let has_site_tasks = tasks[done..]
            .iter()
            .any(|it| Task::FOR_TWO_SITES.contains(it));
        world.has_site_tasks.store(has_site_tasks, SeqCst);
        pause(world.plan.duration / tasks.len() as u32 / 2);
        if world.have_faults_ended.load(SeqCst) && *task != Task::RaiseLevel {
            return;
        }
        let site = pick(&mut rand::rng(), &world.sites());
        match (task, world.other_site(site)) {
            (Task::RaiseLevel, _) => raise_level(world),
            (Task::AddController, _) => add_controller(world, site),
            (Task::RemoveController, _) => remove_controller(world, site),
            (Task::BackUpAndRestore, _) => losses::back_up_and_restore(world, site),
            (Task::ReplaceMasterKey, _) => replace_master_key(world),
            (Task::JoinLate, _) => partners::join(world, site, 1),
            // The other site was retired.
            (_, None) => continue,
            (Task::LeaveAndReturn, Some(other)) => partners::leave_and_return(world, site, other),
            (Task::DeclareAndRepair, Some(other)) => losses::declare_and_repair(world, site, other),
            (Task::Retire, Some(other)) => partners::retire(world, site, other),
            (Task::LoseEachSite, Some(other)) => losses::lose_each(world, site, other),
            (Task::LoseBothSites, Some(other)) => losses::lose_both(world, site, other),
        }
        trace::count(&format!("{task:?}"));
    }
    world.has_site_tasks.store(false, SeqCst);
}

/// Checks that neither a retired site nor a new one has changed what [`set_up`] has created.
pub fn check_settings(controller: &Controller) {
    let config = controller.raft.config().borrow().clone();
    let owner = Owner::Kept.name();
    let hours = config.tenants.get(owner).map(|it| it.context_hours);
    let status = config.keys.get(owner).map(|it| it.status);
    if (hours, status) != (Some(KEPT_HOURS), Some(ApiKeyStatus::Active)) {
        trace::fail(format_args!(
            "a retired or new site has changed the settings: at {}, tenant {owner} keeps conversations for \
             {hours:?} hours, and its key is {status:?}",
            controller.config.node
        ));
    }
}

fn pause(longest: Duration) {
    sleep(rand::random_range(Duration::ZERO..longest));
}

fn set_up(world: &World) {
    world.insist(0, async |controller| {
        for owner in Owner::ALL
            .map(Owner::name)
            .into_iter()
            .chain([commands::TENANT])
        {
            let is_brief = owner == Owner::Brief.name();
            let tenant = Tenant {
                context_hours: if is_brief { BRIEF_HOURS } else { KEPT_HOURS },
                ..Tenant::new(name(owner))
            };
            controller.propose(Command::PutTenant(tenant)).await?;
            controller
                .propose(Command::PutProject(Project::new(name(owner), name(owner))))
                .await?;
            // sites.md: a new site whose clocks show a time before these keys would count as the older one.
            let key = clients::key_created_at(owner, owner, 1);
            // An earlier attempt may have created it.
            controller.raft.propose(key).await?;
        }
        Ok(())
    });
    if world.plan.sizes.len() == 2 {
        quotas::add_meter(world, 0);
    }
    for id in world.all() {
        // sites.md: a disk must not be lost before its controller has taken part.
        world.wait_until(|| crate::faults::is_ready(world, id).is_ok());
    }
    if !world.plan.tasks.contains(&Task::RaiseLevel) {
        await_level(world);
    }
    tell("the sites are set up");
}

fn raise_level(world: &World) {
    tell("the operator releases the feature level");
    // A controller that is rolled back would hold it again.
    let _maintenance = world.maintenance.lock();
    for id in world.all() {
        world.with(id, |server| server.snapshot = None);
        let release = async |controller: Controller| controller.upgrade.set_hold(false).await;
        world.wait_until(|| world.call(id, release).is_ok());
    }
    await_level(world);
}

fn await_level(world: &World) {
    for site in world.sites() {
        world.insist(site, async |controller| {
            let usable = controller
                .raft
                .state()
                .read(ReplicatedState::shared_feature_level);
            ensure!(
                usable == level::NEWEST_FEATURE_LEVEL,
                "the feature level is still {usable}"
            );
            Ok(())
        });
    }
}

fn add_controller(world: &World, site: usize) {
    let _maintenance = world.maintenance.lock();
    if world.members(site).len() == members::MAX_CONTROLLERS {
        return;
    }
    let raft_id = world.insist(site, async |controller| {
        controller.raft.read_index().await?;
        Ok(controller
            .raft
            .complete_membership()
            .context("its list is not whole")?
            .last_id
            + 1)
    });
    let id = world.add_server(site, raft_id);
    let (node, address) = world.with(id, |server| (server.name.clone(), server.address()));
    tell(format_args!("the operator adds {node}"));
    let addresses = Addresses {
        address,
        partner_address: None,
    };
    change_members(world, site, node.clone(), MembershipChange::Add(addresses));
    world.list_members(id);
    world.with(id, |server| server.is_enabled = true);
    await_stage(world, site, node, Some(RaftMemberStage::Voting));
}

fn remove_controller(world: &World, site: usize) {
    let _maintenance = world.maintenance.lock();
    let members = world.members(site);
    // Without its data, a controller cannot be a part of the smaller majority.
    world.wait_until(|| {
        members
            .iter()
            .all(|id| world.with(*id, |server| server.is_whole))
    });
    if members.len() == 1 {
        return;
    }
    let id = pick(&mut rand::rng(), &members);
    let node = world.name(id);
    tell(format_args!("the operator removes {node}"));
    world.with(id, |server| server.is_member = false);
    change_members(world, site, node.clone(), MembershipChange::Remove);
    await_stage(world, site, node, None);
}

/// Does what `izar controllers add` and `remove` do, until the change has begun.
fn change_members(world: &World, site: usize, node: NodeId, change: MembershipChange) {
    world.insist(site, async move |controller| {
        let raft = &controller.raft;
        raft.read_index().await?;
        let list = raft
            .complete_membership()
            .context("its list is not whole")?;
        let stage = list.get(&node).map(|member| member.stage);
        let has_begun = match change {
            MembershipChange::Remove => stage != Some(RaftMemberStage::Voting),
            _ => stage.is_some(),
        };
        if has_begun {
            return Ok(());
        }

        let next = list.with_change(&node, change)?;
        let peers = peers::query_members(raft).await.into_iter();
        let mut answering: BTreeSet<_> = peers
            .filter(|it| it.version.is_some())
            .map(|it| it.node)
            .collect();
        answering.insert(raft.origin().node.clone());
        next.check_reachable(&node, change, &answering)?;
        controller
            .administer(
                "change the controllers".into(),
                Command::SetMembers(Extensible(next)),
            )
            .await
    });
}

fn await_stage(world: &World, site: usize, node: NodeId, wanted: Option<RaftMemberStage>) {
    world.insist(site, async move |controller| {
        controller.raft.read_index().await?;
        let stage = controller
            .raft
            .membership()
            .get(&node)
            .map(|member| member.stage);
        ensure!(stage == wanted, "{node} is still {stage:?}");
        Ok(())
    });
    tell(format_args!(
        "site {} has changed its controllers",
        SITE_NAMES[site]
    ));
}

/// Steps 2 to 4 of replacing the master key, in encryption.md.
fn replace_master_key(world: &World) {
    let steps = [
        (0, Some(1), None, MasterKeyRotationStage::Switching),
        (1, None, Some(0), MasterKeyRotationStage::Removable),
        (1, None, None, MasterKeyRotationStage::Idle),
    ];
    for (current, next, previous, awaited) in steps {
        let keys = MasterKeys {
            current,
            next,
            previous,
        };
        tell(format_args!(
            "the operator restarts each controller with {keys:?}"
        ));
        for id in world.those(|server| server.is_member) {
            let _maintenance = world.maintenance.lock();
            restart_with(world, id, |server| server.master_keys = keys);
        }
        for site in world.sites() {
            world.insist(site, async move |controller| {
                let status = controller.rotation.status().await;
                ensure!(
                    status.stage == awaited,
                    "the master key's stage is {:?}: {:?}",
                    status.stage,
                    status.obstacle
                );
                Ok(())
            });
        }
        // They are under keys that the site may no longer accept.
        let _maintenance = world.maintenance.lock();
        for id in world.all() {
            world.with(id, |server| server.snapshot = None);
        }
    }
}

fn restart_with(world: &World, id: ServerId, change: impl FnOnce(&mut Server)) {
    let old = world.with(id, |server| {
        change(server);
        server.process.clone()
    });
    if let Some(old) = old {
        old.terminate();
        world.wait_until(|| old.has_ended());
    }
    world.wait_until(|| world.with(id, |server| server.is_serving()));
}
