//! Rules whose exact outcome matters, one at a time.

use izar_common::id::Hash;
use izar_common::wire::{Extensible, level};

use super::users::{QUOTA, key};
use super::*;
use crate::access::keys::ApiKeyCredential;
use crate::access::tenants::Project;
use crate::audit;
use crate::base::head;
use crate::base::names::{SettingId, TurnConversationLink};
use crate::cluster::master_keys::ResealedSecret;
use crate::fixture::{deployment, limit_answers, manifest, name};
use crate::sites::PartnerReplicationMode;

#[test]
fn below_level_5_the_survivor_has_the_whole_quota_from_the_next_day_until_the_day_after_the_return()
{
    let world = &mut World::new(0).unwrap();
    world.lose(1);
    assert_eq!(world.spend(0), 5);
    world.now_ms += DAY_MS;
    world.settle().unwrap();
    assert_eq!([world.spend(1), world.spend(0)], [0, QUOTA]);
    world.now_ms += DAY_MS;
    assert_eq!([world.spend(1), world.spend(0)], [4, 5]);
}

#[test]
fn a_site_that_serves_although_declared_lost_adds_its_share_and_both_report_it() {
    let world = &mut World::new(0).unwrap();
    world.lose(1);
    world.now_ms += DAY_MS;
    assert_eq!([world.spend(0), world.spend(1)], [QUOTA, 4]);
    world.settle().unwrap();
    assert!(
        world
            .sites
            .iter()
            .all(|site| site.state.quota_overdrafts(CalendarDay(0)).len() == 1)
    );
}

#[test]
fn below_level_5_a_reinstalled_site_has_no_share_on_its_first_day() {
    let world = &mut World::new(0).unwrap();
    assert_eq!(world.spend(1), 4);
    world.sites[1] = Site::new("b");
    world.settle().unwrap();
    assert_eq!([world.spend(1), world.spend(0)], [0, 5]);
}

#[test]
fn a_tenant_that_wins_a_project_name_gets_neither_keys_nor_conversations_of_the_other() {
    let world = &mut World::new(0).unwrap();
    let [lost, won] = ["kept", "erased"].map(|tenant| Project::new(name("p"), name(tenant)));
    world.apply(0, Command::PutProject(lost.clone()));
    world.apply(0, Command::CreateKey(key("p", &lost)));
    let mut opening = world.opening(0, "p");
    opening.tenant = lost.tenant.clone();
    let context = opening.admission_terms.link.unwrap().context;
    world.begin(0, opening, Command::OpenTurn);
    world.end_turn(0);
    assert!(world.sites[0].state.context(&lost.id, context, 0).is_some());

    world.now_ms += 1;
    world.apply(1, Command::PutProject(won));
    world.settle().unwrap();
    for Site { state, config, .. } in &world.sites {
        assert_eq!(config.project_of(&config.keys["p"]), None);
        assert_eq!(state.context(&lost.id, context, 0), None);
        assert_eq!(
            state.dangling_references().collect::<Vec<_>>(),
            ["key p: tenant kept has no project p"]
        );
    }
}

#[test]
fn a_removed_model_stays_while_the_other_site_has_deployed_it() {
    let world = &mut World::new(0).unwrap();
    world.apply(0, Command::RegisterModel(manifest()));
    world.settle().unwrap();
    world.apply(0, Command::RemoveModel(manifest().revision()));
    world.apply(1, Command::Deploy(deployment(1)));
    world.settle().unwrap();
    assert!(
        world
            .sites
            .iter()
            .all(|site| site.config.deployments.contains_key("m"))
    );

    world.apply(0, Command::Undeploy(name("m")));
    world.settle().unwrap();
    assert!(world.sites.iter().all(|site| site.config.models.is_empty()));
}

#[test]
fn a_shipment_that_would_leave_a_gap_is_refused() {
    let world = &mut World::new(0).unwrap();
    world.apply(0, Command::RevokeKey(name("kept")));
    let (mut shipment, _) = world.sites[0]
        .state
        .next_shipment(PartnerReplicationFeed::Decisions, 0)
        .unwrap();
    shipment.after += 1;
    assert_eq!(
        world.order(1, PartnerSiteCommand::Merge(shipment.into())),
        CommandReply::Rejected(CrossSiteRejection::Outdated.into())
    );
}

#[test]
fn a_long_conversation_travels_in_several_shipments_however_few_its_bytes() {
    let world = &mut World::new(0).unwrap();
    let mut previous: Option<(TurnConversationLink, _)> = None;
    for _ in 0..300 {
        let mut opening = world.opening(0, "kept");
        let link = opening.admission_terms.link.as_mut().unwrap();
        if let Some((earlier, parent)) = previous {
            *link = TurnConversationLink { parent, ..earlier };
        }
        previous = Some((*link, Some(opening.turn)));
        world.begin(0, opening, Command::OpenTurn);
        world.end_turn(0);
    }
    let next = world.sites[0]
        .state
        .next_shipment(PartnerReplicationFeed::Traffic, usize::MAX);
    assert!(!next.unwrap().0.reaches_head);

    world.settle().unwrap();
    let context = previous.unwrap().0.context;
    let arrived = world.sites[1].state.context(&name("kept"), context, 0);
    assert_eq!(arrived.unwrap().len(), 300);
}

#[test]
fn the_backlog_does_not_grow_with_the_number_of_changes() {
    let world = &mut World::new(0).unwrap();
    for weight in 2..100 {
        world.apply(
            0,
            Command::PutTenant(crate::access::tenants::Tenant {
                weight,
                ..world.sites[0].config.tenants["kept"].clone()
            }),
        );
        let opening = world.opening(0, "brief");
        world.begin(0, opening, Command::OpenTurn);
        world.end_turn(0);
    }
    world.now_ms += 6 * HOUR_MS;
    world.apply(0, Command::Expire);
    // The tenant, and one tally.
    assert_eq!(
        PartnerReplicationFeed::ALL.map(|feed| world.sites[0].state.unacknowledged_count(feed)),
        [1, 1, 0]
    );
}

#[test]
fn a_late_acknowledgement_does_not_leave_strict_projects_refused() {
    let world = &mut World::new(0).unwrap();
    world.order(
        0,
        PartnerSiteCommand::StopWaiting(izar_common::id::TurnId(1)),
    );
    world.ship(0, PartnerReplicationFeed::Traffic, usize::MAX, 100);
    world.now_ms += 5000;
    while let Some((to, message)) = world.wire.pop() {
        world.receive(to, message).unwrap();
    }
    world.settle().unwrap();
    assert!(!world.sites[0].state.partner().unwrap().is_behind);
}

#[test]
fn a_strict_turn_that_ends_while_the_partner_is_behind_is_shipped_at_once() {
    let world = &mut World::new(0).unwrap();
    let mut opening = world.opening(0, "brief");
    opening.admission_terms.replicated = PartnerReplicationMode::Strict;
    assert!(world.begin(0, opening, Command::OpenTurn));
    world.order(
        0,
        PartnerSiteCommand::StopWaiting(izar_common::id::TurnId(1)),
    );

    world.end_turn(0);
    let site = &world.sites[0];
    assert!(site.state.partner().unwrap().is_behind);
    assert!(site.has_woken_link && site.state.is_trail_awaited());
}

#[test]
fn a_turn_needs_its_mark_if_the_partner_falls_behind_right_after_its_record() {
    let world = &mut World::new(0).unwrap();
    let mut opening = world.opening(0, "brief");
    opening.admission_terms.replicated = PartnerReplicationMode::Strict;
    let turn = opening.turn;
    assert!(world.begin(0, opening, Command::OpenTurn));
    world.order(
        0,
        PartnerSiteCommand::StopWaiting(izar_common::id::TurnId(1)),
    );
    assert!(world.sites[0].state.is_turn_unmarked(turn));

    world.end_turn(0);
    assert!(!world.sites[0].state.is_turn_unmarked(turn));
}

#[test]
fn a_stream_from_before_a_project_was_erased_is_not_stored_again() {
    let world = &mut World::new(0).unwrap();
    let opening = world.opening(0, "erased");
    world.now_ms += 10;
    world.apply(
        1,
        Command::Erase {
            project: name("erased"),
            turn: None,
        },
    );
    assert!(!world.begin(1, opening, Command::AdoptTurn));
}

#[test]
fn a_tenant_that_loses_a_project_name_erases_nothing_of_the_winner() {
    let world = &mut World::new(0).unwrap();
    let [lost, won] = ["erased", "kept"].map(|tenant| Project::new(name("p"), name(tenant)));
    for (at, project, id) in [(0, &lost, "lost"), (1, &won, "won")] {
        world.now_ms += 1000;
        world.apply(at, Command::PutProject(project.clone()));
        world.apply(at, Command::CreateKey(key(id, project)));
        let mut opening = world.opening(at, "p");
        opening.tenant = project.tenant.clone();
        opening.key = name(id);
        world.begin(at, opening, Command::OpenTurn);
        world.end_turn(at);
    }
    world.now_ms += 1000;
    world.apply(
        0,
        Command::Erase {
            project: name("p"),
            turn: None,
        },
    );
    world.settle().unwrap();

    for Site { state, .. } in &world.sites {
        assert_eq!(
            [&lost, &won].map(|project| state.count_erasable(&project.tenant, &project.id)),
            [0, 1]
        );
        let rows = state.rows().map(|row| row.value);
        let copy =
            crate::ReplicatedState::from_rows(state.site().clone(), state.applied_index(), rows)
                .unwrap();
        let report = crate::reports::usage_report(
            &crate::SharedReplicatedState::new(copy),
            Some(&won.id),
            &Default::default(),
            0,
        );
        let usage = report.unwrap().lines;
        assert_eq!(
            usage
                .iter()
                .map(|line| line.key.as_str())
                .collect::<Vec<_>>(),
            ["won"]
        );
    }
}

#[test]
fn a_site_that_joins_gets_the_same_heads_of_forked_conversations() {
    let world = &mut World::new(0).unwrap();
    for turn in 0..100 {
        let opening = world.opening(turn % 2, "kept");
        world.begin(turn % 2, opening, Command::OpenTurn);
        world.end_turn(turn % 2);
        if turn % 20 == 19 {
            world.settle().unwrap();
        }
    }
    world.sites[1] = Site::new("b");
    world.settle().unwrap();
    let [ours, theirs] = world.sites.each_ref().map(|site| {
        site.state
            .contexts(&name("kept"), None)
            .map(|chain| chain.last().unwrap().turn)
            .collect::<Vec<_>>()
    });
    assert_eq!(ours, theirs);
}

#[test]
fn a_gap_in_the_copied_trail_is_recorded_and_leaves_no_turn_open() {
    let world = &mut World::new(0).unwrap();
    world.open_turn(0);
    world.settle().unwrap();
    world.end_turn(0);
    world.sites[0].disk.trail.last_mut().unwrap().1.clear();
    world.apply(0, Command::RevokeKey(name("kept")));
    world.settle().unwrap();

    let Site { state, disk, .. } = &world.sites[1];
    assert!(state.partner_turns().next().unwrap().closed.is_some());
    assert!(String::from_utf8_lossy(&disk.trail.last().unwrap().1).contains("trail_gap"));
}

#[test]
fn a_feature_level_is_used_once_both_sites_have_it() {
    let world = &mut World::new(0).unwrap();
    world.apply(
        0,
        Command::ReportProgram {
            program: head::ProgramVersion::current(),
            members: vec![name("c1")],
        },
    );
    assert_eq!(
        world.sites[0].state.shared_feature_level(),
        level::FEATURE_LEVEL_1
    );
    world.order(0, PartnerSiteCommand::Level(level::NEWEST_FEATURE_LEVEL));
    assert_eq!(
        world.sites[0].state.shared_feature_level(),
        level::NEWEST_FEATURE_LEVEL
    );
}

/// Two sites that serve deployment `m`.
fn deployed() -> World {
    let mut world = World::new(0).unwrap();
    world.apply(0, Command::RegisterModel(manifest()));
    world.apply(0, Command::Deploy(deployment(1)));
    world.settle().unwrap();
    world
}

fn settled_limits(world: &mut World) -> [Option<u32>; 2] {
    world.settle().unwrap();
    let sites = world.sites.each_ref();
    sites.map(|site| site.config.options_of(&name("m")).max_answer_tokens)
}

#[test]
fn the_later_options_win_and_end_with_their_deployment() {
    let world = &mut deployed();
    world.apply(0, limit_answers(None, Some(5)));
    world.now_ms += 1_000;
    world.apply(1, limit_answers(None, Some(7)));
    assert_eq!(settled_limits(world), [Some(7); 2]);

    // Computed from options that have since changed.
    world.apply(0, limit_answers(Some(5), None));
    assert_eq!(settled_limits(world), [Some(7); 2]);

    world.apply(0, Command::Undeploy(name("m")));
    assert_eq!(settled_limits(world), [None; 2]);
}

#[test]
fn a_new_deployment_inherits_no_options_that_crossed_a_removal() {
    let world = &mut deployed();
    world.apply(0, Command::Undeploy(name("m")));
    world.apply(1, limit_answers(None, Some(7)));
    world.settle().unwrap();
    world.apply(0, Command::Deploy(deployment(1)));
    assert_eq!(settled_limits(world), [None; 2]);
}

fn reseal(world: &mut World, at: usize, setting_id: &SettingId, was: &str, sealed: &str) {
    let resealed = ResealedSecret {
        subject: setting_id.clone(),
        was: was.into(),
        sealed: sealed.into(),
    };
    world.apply(at, Command::ResealSecrets(vec![Extensible(resealed)]));
}

#[test]
fn resealing_at_both_sites_neither_doubles_nor_reorders_nor_revives_secrets() {
    let world = &mut World::new(0).unwrap();
    let setting_id = &SettingId::Key(name("kept"));
    let expect = |world: &mut World, secrets: &[&str]| {
        world.settle().unwrap();
        let secrets = secrets.iter().map(|it| it.as_bytes().to_vec()).collect();
        let expected = ApiKeyCredential::Pair { secrets };
        for site in &world.sites {
            assert_eq!(site.config.keys["kept"].credential, expected);
        }
    };
    world.apply(
        0,
        Command::AddSecret {
            key: name("kept"),
            sealed: "a".into(),
        },
    );
    expect(world, &["kept", "a"]);

    reseal(world, 0, setting_id, "kept", "b");
    reseal(world, 1, setting_id, "kept", "c");
    expect(world, &["c", "a"]);

    reseal(world, 0, setting_id, "c", "d");
    reseal(world, 0, setting_id, "a", "e");
    world.apply(1, Command::RetireSecret(name("kept")));
    expect(world, &["e"]);
}

#[test]
fn a_text_key_that_one_site_reseals_and_the_other_destroys_stays_destroyed() {
    let world = &mut World::new(0).unwrap();
    let id = Hash([1; 32]);
    let key = audit::AuditTextEncryptionKey {
        id,
        tenant: name("erased"),
        project: name("erased"),
        created_ms: 0,
        sealed: "old".into(),
    };
    world.apply(0, Command::Audit(audit::AuditCommand::AddTextKey(key)));
    world.settle().unwrap();
    reseal(world, 1, &SettingId::TextKey(id), "old", "new");
    world.settle().unwrap();
    assert_eq!(world.sites[0].config.text_keys[&id].sealed, b"new");

    reseal(world, 0, &SettingId::TextKey(id), "new", "newer");
    world.apply(
        1,
        Command::Erase {
            project: name("erased"),
            turn: None,
        },
    );
    world.settle().unwrap();
    assert!(
        world
            .sites
            .iter()
            .all(|site| site.config.text_keys.is_empty())
    );
}
