//! Planned stops and retirements, step by step.

use izar_common::id::TurnId;
use izar_common::wire::level;

use super::*;
use crate::partner::leaves::{SiteAdmission, SiteLeaveObstacle, SiteLeavePhase};
use crate::partner::standing::PartnerStanding;
use crate::sites::leave::SiteLeaveStep;
use crate::sites::{PartnerReplicationMode, outbox};

const BEGIN: SiteLeaveStep = SiteLeaveStep::Begin { grace_s: 0 };

#[test]
fn a_site_stays_away_although_it_answers_until_most_of_it_was_started() -> Result<()> {
    let mut world = at_fifth_level()?;
    world.leave_fully(1)?;
    assert!(world.sites[1].state.is_handed_over());

    for (node, is_away) in [("c1", true), ("c1", true), ("c2", false)] {
        let start = SiteLeaveStep::NoteStart {
            number: 1,
            node: node.parse()?,
            members: 3,
        };
        world.order_leave_step(1, start);
        world.exchange_rounds()?;
        world.sites.iter_mut().try_for_each(Site::restart)?;
        assert_eq!(world.standing_at(0) == PartnerStanding::Away, is_away);
    }
    assert!(!world.sites[1].state.has_own_outage());
    assert_eq!(world.sites[1].config.admission, SiteAdmission::Away);

    // A late acknowledgement refuses strict turns only once the site serves again.
    let stall = |world: &mut World| {
        world.order(0, PartnerSiteCommand::StopWaiting(TurnId(1)));
        let state = &world.sites[0].state;
        state.check_partner_wait(PartnerReplicationMode::Strict)
    };
    assert_eq!(stall(&mut world), Ok(false));
    world.enter_next_phase(1);
    assert_eq!(world.sites[1].config.admission, SiteAdmission::Open);
    world.settle()?;
    assert_eq!(stall(&mut world), Err(CrossSiteRejection::Unacknowledged));
    world.settle()?;
    world.check_end()
}

#[test]
fn a_draining_site_takes_another_grace_period_and_its_stall_refuses_no_strict_turn() -> Result<()> {
    let mut world = at_fifth_level()?;
    world.order_leave_step(1, SiteLeaveStep::Begin { grace_s: 600 });
    world.exchange_rounds()?;
    world.enter_next_phase(1);
    for _ in 0..2 {
        world.order_leave_step(1, BEGIN);
        world.exchange_rounds()?;
    }
    let leave = world.sites[0].state.partner_leave().context("b leaves")?;
    assert_eq!(
        (leave.number, leave.phase, leave.grace_s),
        (2, SiteLeavePhase::Draining, 0)
    );

    world.order(0, PartnerSiteCommand::StopWaiting(TurnId(1)));
    let state = &world.sites[0].state;
    assert_eq!(
        state.check_partner_wait(PartnerReplicationMode::Strict),
        Ok(false)
    );
    Ok(())
}

#[test]
fn a_site_does_not_leave_a_partner_of_an_older_version() -> Result<()> {
    let mut world = at_fifth_level()?;
    world.order(0, PartnerSiteCommand::Level(level::FEATURE_LEVEL_4));
    assert_eq!(
        world.sites[0].state.check_may_leave(),
        Err(SiteLeaveObstacle::PartnerTooOld("b".parse()?))
    );
    assert_ne!(world.order_leave_step(0, BEGIN), CommandReply::Done);
    assert_eq!(world.sites[0].state.own_leave(), None);
    Ok(())
}

#[test]
fn a_site_that_is_lost_while_away_returns_from_a_backup() -> Result<()> {
    let mut world = at_fifth_level()?;
    world.leave_fully(1)?;
    world.lose(1);
    assert_eq!(world.standing_at(0), PartnerStanding::Lost);

    world.sites[1].restore(&mut world.random, &"a".parse()?);
    world.settle()?;
    assert_eq!(world.standing_at(0), PartnerStanding::Joined);
    assert_eq!(world.sites[1].state.site_admission(), SiteAdmission::Open);
    Ok(())
}

#[test]
fn a_retired_site_merges_nothing_and_nothing_waits_for_it() -> Result<()> {
    let mut world = at_fifth_level()?;
    for at in [0, 1].repeat(20) {
        world.administer(at);
        world.erase(at);
    }
    let (late, _) = world.sites[1]
        .state
        .next_shipment(PartnerReplicationFeed::Decisions, usize::MAX)
        .context("site b has changes")?;
    let queued = |world: &World| {
        let lengths = PartnerReplicationFeed::ALL
            .map(|feed| outbox::queue_length(&world.sites[0].state.bulk, feed));
        lengths.iter().sum::<usize>()
    };
    assert!(queued(&world) > 3);

    let retire = PartnerSiteCommand::Retire("b".parse()?);
    for _ in 0..2 {
        assert_eq!(world.order(0, retire.clone()), CommandReply::Done);
    }
    world.sites[0].restart()?;
    assert_eq!(world.standing_at(0), PartnerStanding::Retired);
    assert_eq!(world.sites[0].state.unacknowledged_erasures(), 0);

    let pair = PartnerSiteCommand::Pair {
        partner: "b".parse()?,
        life: SiteLife(7),
    };
    let meet = PartnerSiteCommand::Meet {
        was: Some(late.lives.from),
        life: SiteLife(8),
        first_met: None,
    };
    for command in [PartnerSiteCommand::Merge(late.into()), pair, meet] {
        assert_ne!(world.order(0, command), CommandReply::Done);
    }
    (0..30).for_each(|_| world.administer(0));
    assert_eq!(queued(&world), 0);
    world.sites[0].restart()
}

fn at_fifth_level() -> Result<World> {
    let mut world = World::new(2)?;
    for at in 0..2 {
        world.sites[at].state.head.level = level::FEATURE_LEVEL_5;
        world.order(at, PartnerSiteCommand::Level(level::FEATURE_LEVEL_5));
    }
    Ok(world)
}

impl World {
    fn standing_at(&self, at: usize) -> PartnerStanding {
        self.sites[at].state.partner_standing().unwrap()
    }

    fn order_leave_step(&mut self, at: usize, step: SiteLeaveStep) -> CommandReply {
        self.order(at, PartnerSiteCommand::Leave(step))
    }

    fn enter_next_phase(&mut self, at: usize) {
        if let Some(leave) = self.sites[at].state.own_leave() {
            let (number, from) = (leave.number, leave.phase);
            self.order_leave_step(at, SiteLeaveStep::Advance { number, from });
        }
    }

    fn leave_fully(&mut self, at: usize) -> Result<()> {
        assert_eq!(self.order_leave_step(at, BEGIN), CommandReply::Done);
        for _ in 0..4 {
            self.enter_next_phase(at);
            self.exchange_rounds()?;
        }
        let leave = self.sites[at].state.own_leave();
        assert_eq!(leave.map(|leave| leave.phase), Some(SiteLeavePhase::Away));
        Ok(())
    }

    /// Unlike `settle`, it does not wait for silence: a site that is away keeps getting empty shipments.
    fn exchange_rounds(&mut self) -> Result<()> {
        for at in [0, 1].repeat(4) {
            for feed in PartnerReplicationFeed::ALL {
                self.ship(at, feed, usize::MAX, 2000);
                while let Some((to, message)) = self.wire.pop() {
                    self.receive(to, message)?;
                }
            }
        }
        Ok(())
    }
}
