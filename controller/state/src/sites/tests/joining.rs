//! A site joins late, after an operator has tried things out on it.

use anyhow::{Result, ensure};
use izar_common::id::{DeploymentId, ProjectId};
use izar_common::wire::{Extensible, level};
use rand::prelude::*;

use super::site::Site;
use super::users::key;
use super::{HOUR_MS, World};
use crate::access::filters::ProjectWordList;
use crate::access::safeguards::AdminSafeguards;
use crate::access::tenants::{Project, Tenant};
use crate::base::journal::CommandReply;
use crate::base::names::{PartnerReplicationMode, RemovedTenantOrProjectId};
use crate::command::Command;
use crate::deployments::plan::{PlacementPlan, WorkerPlacement};
use crate::deployments::routes::ModelRoute;
use crate::fixture::{deployment, manifest, name};
use crate::partner::PartnerReplicationFeed;
use crate::sites::PartnerSiteCommand;
use crate::{ReplicatedConfig, retention};

impl World {
    /// Installs a site on empty disks. It is tried out, and then meets the other one over a bad link.
    pub fn join_late(&mut self, young: usize, site: &str) -> Result<()> {
        let old = 1 - young;
        self.install(young, site);
        for _ in 0..self.random.random_range(0..60) {
            self.now_ms += 10;
            self.serve(old);
            self.administer(old);
            self.try_out(young);
            ensure!(
                self.sites[young].state.may_lack_partner_keys(),
                "an empty site calls unknown keys invalid"
            );
            check_is_unlimited(&self.sites[young])?;
        }

        let settings = self.sites[old].config.clone();
        let tried = self.sites[young].config.clone();
        for _ in 0..200 {
            self.disturb_link()?;
            self.serve(old);
            // Once the other site's settings arrive, an operator who changes one means to.
            let partner = self.sites[young].state.partner().unwrap();
            if partner.feed(PartnerReplicationFeed::Decisions).received == 0 {
                self.try_out(young);
            }
            check_settings_hold(&settings, &self.sites[old].config)?;
            let state = &self.sites[old].state;
            ensure!(
                !state.is_partner_joining()
                    || state.check_partner_wait(PartnerReplicationMode::Strict) == Ok(false),
                "a strict turn depends on a site that is still joining"
            );
        }
        self.settle()?;

        for Site { state, config, .. } in &self.sites {
            check_settings_hold(&settings, config)?;
            ensure!(
                tried.keys.keys().all(|id| config.keys.contains_key(id)),
                "a key of the younger site is gone"
            );
            ensure!(
                state.check_partner_wait(PartnerReplicationMode::Strict) == Ok(true),
                "strict turns do not wait for a site that has joined"
            );
            ensure!(!state.may_lack_partner_keys(), "unknown keys still get 503");
        }
        self.sites[young].back_up();
        Ok(())
    }

    fn install(&mut self, at: usize, site: &str) {
        self.now_ms += HOUR_MS;
        self.wire.clear();
        self.off = None;
        self.sites[at] = Site::new(site);
        self.note_takeover(&[0, 1]);
        self.raise_level(at, level::FEATURE_LEVEL_5);
        self.recognize(at);
        let life = super::SiteLife(self.random.random());
        let partner = name(site);
        self.order(1 - at, PartnerSiteCommand::Pair { partner, life });
    }

    /// Changes what has the same names as the other site's settings, and adds some of its own.
    fn try_out(&mut self, at: usize) {
        self.counter += 1;
        let new = self.counter;
        let random = &mut self.random;
        let owner = *["default", "kept", "trial"].choose(random).unwrap();
        let project = Project::new(name(owner), name(owner));
        let [id, other]: [DeploymentId; 2] =
            [(); 2].map(|()| name(["m", "n", "chat", "trial"].choose(random).unwrap()));
        let command = match random.random_range(0..15) {
            0 | 1 => Command::PutTenant(Tenant {
                weight: new,
                ..Tenant::new(project.tenant)
            }),
            2 | 3 => Command::PutProject(Project {
                deadline_ms: new,
                ..project
            }),
            4 => Command::CreateKey(key(&format!("t{new}"), &project)),
            5 => Command::PutFilter(ProjectWordList::new(project.id, "[trial] block\nhello\n")),
            6 => Command::Remove(RemovedTenantOrProjectId::Project(project.id)),
            7 => Command::RegisterModel(manifest()),
            8 | 9 => {
                let mut deployment = deployment(1);
                deployment.id = id;
                deployment.constraints.gpus = new;
                Command::Deploy(deployment)
            }
            10 => Command::Undeploy(id),
            11 => Command::SetRoute {
                name: id,
                route: Some(Extensible(ModelRoute::single_target(other))),
            },
            12 => Command::SetAlias {
                alias: id,
                deployment: Some(other),
            },
            13 => Command::SetSafeguards(Extensible(AdminSafeguards { separation: true })),
            // From the meeting on, an erasure is meant for both sites.
            _ if self.sites[at].state.lives().is_some() => return,
            _ => Command::Erasures(retention::ErasureCommand::Tenant(project.tenant)),
        };
        self.apply(at, command);
    }
}

/// Checks that a site does not wait for a partner that it has never met, or has given up.
pub fn check_is_unlimited(Site { state, .. }: &Site) -> Result<()> {
    ensure!(
        state.shared_feature_level() == state.level()
            && state.check_partner_wait(PartnerReplicationMode::Strict) == Ok(false),
        "site {} is limited by a partner that is not there",
        state.site()
    );
    Ok(())
}

/// Checks that the tenants, projects and names of `before` still mean the same.
fn check_settings_hold(before: &ReplicatedConfig, now: &ReplicatedConfig) -> Result<()> {
    for (id, tenant) in &before.tenants {
        ensure!(now.tenants.get(id) == Some(tenant), "tenant {id} changed");
    }
    let of_project = |config: &ReplicatedConfig, id: &ProjectId| {
        let removal = RemovedTenantOrProjectId::Project(id.clone());
        let is_removed = config.removals.contains(&removal);
        let filter = config.filters.get(id).cloned();
        (config.projects.get(id).cloned(), filter, is_removed)
    };
    for id in before.projects.keys() {
        ensure!(
            of_project(before, id) == of_project(now, id),
            "project {id} changed"
        );
    }
    let of_name = |config: &ReplicatedConfig, name: &DeploymentId| {
        let deployment = config.deployment_of_any_site(name).cloned();
        let route = config.routes.get(name).cloned();
        (deployment, route, config.aliases.get(name).cloned())
    };
    let names = before.deployments.keys().chain(before.routes.keys());
    for name in names.chain(before.aliases.keys()) {
        ensure!(
            of_name(before, name) == of_name(now, name),
            "{name} means something else"
        );
    }
    ensure!(
        before.safeguards.clone().unwrap_or_default() == now.safeguards.clone().unwrap_or_default(),
        "the safeguards changed"
    );
    Ok(())
}

/// Site a serves deployment `m`, and site b was installed an hour later. They have not met.
fn unmet() -> World {
    let mut world = World::first_site(0);
    world.apply(0, Command::RegisterModel(manifest()));
    world.apply(0, Command::Deploy(deployment(2)));
    world.install(1, "b");
    world
}

#[test]
fn a_trial_deployment_loses_its_workers_and_both_sites_say_so() {
    // The age of a site does not depend on its clock.
    for ahead_ms in [0, -30 * HOUR_MS as i64] {
        let mut world = unmet();
        world.sites[1].ahead_ms = ahead_ms;
        let mut model = manifest();
        model.name = "trial".into();
        let mut trial = deployment(1);
        trial.revision = model.revision();
        let worker = WorkerPlacement {
            deployment: trial.id.clone(),
            agent: name("a1"),
            revision: trial.revision,
            engine: trial.engine.clone(),
            retiring_ms: None,
        };
        let plan = PlacementPlan {
            version: 0,
            workers: [(name("m.1"), worker)].into(),
        };
        for command in [
            Command::RegisterModel(model),
            Command::Deploy(trial),
            Command::SetPlan { based_on: 0, plan },
        ] {
            assert_eq!(world.apply(1, command), CommandReply::Done);
        }

        world.settle().unwrap();
        for Site { state, config, .. } in &world.sites {
            assert_eq!(config.deployments["m"], deployment(2));
            assert_eq!(config.models.len(), 2);
            assert!(config.plan.workers.is_empty());
            assert_eq!(state.recent_conflicts().count(), 1);
        }
    }
}

#[test]
fn a_restore_never_passes_the_erasure_of_a_trial_to_the_older_site() {
    let mut world = unmet();
    let erase = Command::Erasures(retention::ErasureCommand::Tenant(name("default")));
    world.apply(1, Command::RegisterModel(manifest()));
    world.sites[1].back_up();
    assert_eq!(world.apply(1, erase.clone()), CommandReply::Done);
    let list: Vec<_> = world.sites[1].state.erasures().collect();
    world.settle().unwrap();
    let wipe_counts = |world: &World| {
        let sites = world.sites.each_ref();
        sites.map(|site| site.state.erasures().filter(|one| one.is_wipe()).count())
    };

    // Each controller repeats the list, the last one after the meeting.
    world.sites[1].restore(&mut world.random, &name("a"));
    world.apply(1, Command::RepeatErasures(list.clone()));
    assert_eq!(wipe_counts(&world), [0, 1]);
    world.settle().unwrap();
    world.sites[1].restart().unwrap();
    world.apply(1, Command::RepeatErasures(list));
    world.settle().unwrap();
    assert_eq!(wipe_counts(&world), [0, 0]);

    // A restore from a later backup repeats what was erased for both sites.
    world.sites[1].forget_backups();
    world.sites[1].back_up();
    world.apply(1, erase);
    let list = world.sites[1].state.erasures().collect();
    world.sites[1].restore(&mut world.random, &name("a"));
    world.apply(1, Command::RepeatErasures(list));
    world.settle().unwrap();
    assert_eq!(wipe_counts(&world), [1, 1]);
}

#[test]
fn a_site_that_was_installed_first_but_has_no_settings_is_the_younger_one() {
    let mut world = World::first_site(0);
    world.sites[0] = Site::new("a");
    world.raise_level(0, level::FEATURE_LEVEL_5);
    world.install(1, "b");
    let tenant = Tenant {
        weight: 7,
        ..Tenant::new(name("default"))
    };
    world.apply(1, Command::PutTenant(tenant));
    world.settle().unwrap();
    for Site { state, config, .. } in &world.sites {
        assert_eq!(config.tenants["default"].weight, 7);
        assert_eq!(state.recent_conflicts().count(), 0);
    }
}

#[test]
fn a_site_that_had_keys_before_its_partner_was_named_refuses_unknown_ones() {
    let mut world = unmet();
    let project = world.sites[0].config.projects["default"].clone();
    for at in 0..2 {
        world.apply(at, Command::CreateKey(key(&format!("k{at}"), &project)));
    }
    let may_lack_keys = |world: &World| {
        let sites = world.sites.each_ref();
        sites.map(|site| site.state.may_lack_partner_keys())
    };
    assert_eq!(may_lack_keys(&world), [false, true]);
    world.order(1, PartnerSiteCommand::DeclareLost(name("a")));
    assert_eq!(may_lack_keys(&world), [false, false]);
}
