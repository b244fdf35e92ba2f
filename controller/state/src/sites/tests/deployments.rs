//! Both sites change one deployment, or what leads to it, during a partition.

use izar_common::manifest::ModelManifest;
use izar_common::wire::{Extensible, level};

use super::*;
use crate::deployments::Deployment;
use crate::deployments::routes::ModelRoute;
use crate::fixture::{allow_scaling, deployment, limit_answers, manifest, name};

fn other_model() -> ModelManifest {
    ModelManifest {
        name: "other".into(),
        ..manifest()
    }
}

fn rolled_back(replicas: u32) -> Deployment {
    Deployment {
        revision: other_model().revision(),
        ..deployment(replicas)
    }
}

fn route(is_set: bool) -> Command {
    let route = is_set.then(|| Extensible(ModelRoute::single_target(name("m"))));
    Command::SetRoute {
        name: name("chat"),
        route,
    }
}

fn alias(is_set: bool) -> Command {
    Command::SetAlias {
        alias: name("chat"),
        deployment: is_set.then(|| name("m")),
    }
}

impl World {
    /// Two sites that were upgraded while they served `m`.
    fn serving() -> Self {
        let mut world = Self::new(0).unwrap();
        world.apply(0, Command::RegisterModel(manifest()));
        world.apply(0, Command::RegisterModel(other_model()));
        world.partition([(0, Command::Deploy(deployment(1)))]);
        (0..2).for_each(|at| world.upgrade(at));
        world
    }

    pub fn upgrade(&mut self, at: usize) {
        self.sites[at].state.head.level = level::FEATURE_LEVEL_4;
        self.order(at, PartnerSiteCommand::Level(level::FEATURE_LEVEL_4));
    }

    /// Applies commands at their sites, a second apart, and only then exchanges everything.
    fn partition<const N: usize>(&mut self, commands: [(usize, Command); N]) {
        for (at, command) in commands {
            self.now_ms += 1_000;
            assert_eq!(self.apply(at, command), CommandReply::Done);
        }
        self.settle().unwrap();
        self.check_end().unwrap();
    }

    /// Checks `m`, its longest answer and its maximum of replicas, and the fields in conflict, at both sites.
    #[track_caller]
    fn assert_both(
        &self,
        served: Option<Deployment>,
        limits: [Option<u32>; 2],
        conflicts: &[&str],
    ) {
        for Site { state, config, .. } in &self.sites {
            assert_eq!(config.deployments.get("m"), served.as_ref());
            let options = config.options_of(&name("m"));
            assert_eq!([options.max_answer_tokens, options.max_replicas], limits);
            let fields: Vec<_> = state.recent_conflicts().map(|it| &*it.field).collect();
            assert_eq!(fields, conflicts);
        }
    }
}

#[test]
fn scaling_and_a_rollback_both_hold_in_either_order() {
    for [first, second] in [
        [rolled_back(1), deployment(2)],
        [deployment(2), rolled_back(1)],
    ] {
        let mut world = World::serving();
        world.partition([(0, Command::Deploy(first)), (1, Command::Deploy(second))]);
        world.assert_both(Some(rolled_back(2)), [None; 2], &[]);
    }
}

#[test]
fn different_options_both_hold() {
    let mut world = World::serving();
    world.partition([(0, limit_answers(None, Some(5))), (1, allow_scaling(4))]);
    world.assert_both(Some(deployment(1)), [Some(5), Some(4)], &[]);
}

#[test]
fn a_maximum_below_the_other_sites_minimum_is_raised() {
    let mut world = World::serving();
    world.partition([(0, Command::Deploy(deployment(3))), (1, allow_scaling(2))]);
    world.assert_both(Some(deployment(3)), [None, Some(3)], &["max_replicas"]);
}

#[test]
fn bounds_that_cross_between_two_commands_of_one_site_are_no_conflict() {
    let mut world = World::serving();
    world.partition([(0, allow_scaling(2))]);
    world.partition([(0, Command::Deploy(deployment(3)))]);
    world.assert_both(Some(deployment(3)), [None, Some(2)], &[]);
}

#[test]
fn a_removed_deployment_stays_with_its_model_and_options_while_something_leads_to_it() {
    for lead in [route, alias] {
        let mut world = World::serving();
        world.partition([(0, limit_answers(None, Some(5)))]);
        world.partition([
            (0, lead(true)),
            (1, Command::Undeploy(name("m"))),
            (1, Command::RemoveModel(manifest().revision())),
        ]);
        world.assert_both(Some(deployment(1)), [Some(5), None], &["removed"]);
        assert_eq!(world.sites[1].state.dangling_references().count(), 1);

        world.partition([(1, lead(false))]);
        world.assert_both(None, [None; 2], &["removed"]);
        assert_eq!(world.sites[0].config.models.len(), 1);

        world.partition([(0, Command::Deploy(rolled_back(1)))]);
        world.assert_both(Some(rolled_back(1)), [None; 2], &["removed"]);
    }
}

#[test]
fn deploying_a_kept_deployment_again_ends_its_removal() {
    let mut world = World::serving();
    world.partition([(0, Command::Undeploy(name("m"))), (1, route(true))]);
    world.partition([(0, Command::Deploy(deployment(1))), (0, route(false))]);
    world.assert_both(Some(deployment(1)), [None; 2], &["removed"]);
}

#[test]
fn the_later_of_a_change_and_a_removal_wins_whichever_level_the_remover_uses() {
    for known_level in [level::FEATURE_LEVEL_3, level::FEATURE_LEVEL_4] {
        let removal = (0, Command::Undeploy(name("m")));
        let change = (1, Command::Deploy(deployment(2)));
        for (commands, served) in [
            ([removal.clone(), change.clone()], Some(deployment(2))),
            ([change, removal], None),
        ] {
            let mut world = World::serving();
            world.order(0, PartnerSiteCommand::Level(known_level));
            world.partition(commands);
            world.assert_both(served, [None; 2], &["removed"]);
        }
    }
}

#[test]
fn one_name_for_a_route_and_an_alias_is_a_conflict() {
    let mut world = World::serving();
    world.partition([(0, route(true)), (1, alias(true))]);
    world.assert_both(Some(deployment(1)), [None; 2], &["name"]);
}
