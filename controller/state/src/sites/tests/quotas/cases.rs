//! What each site may spend after a loss, a leave, a restore or a reinstallation. Site a has 5 of the 9 calls, and b 4.

use super::super::DAY_MS;
use super::*;
use crate::access::policy::Policy;
use crate::base::journal::CommandReply;

const CURRENT: [u16; 2] = [FEATURE_LEVEL_5; 2];
const WITH_OLDER_B: [u16; 2] = [FEATURE_LEVEL_5, FEATURE_LEVEL_4];

fn world(levels: [u16; 2]) -> World {
    World::at_levels(0, levels).unwrap()
}

impl World {
    fn call(&mut self, at: usize, times: usize) {
        for _ in 0..times {
            let opening = self.opening(at, "quota");
            assert!(self.begin(at, opening, Command::OpenTurn));
        }
    }

    fn set_quota(&mut self, at: usize, calls_per_day: Option<u64>, tokens_per_day: Option<u64>) {
        let mut project = self.sites[at].config.projects["quota"].clone();
        project.policy.calls_per_day = calls_per_day;
        project.policy.tokens_per_day = tokens_per_day;
        assert_eq!(
            self.apply(at, Command::PutProject(project)),
            CommandReply::Done
        );
    }

    /// Restores a site from one of its backups, in none of which anything is spent.
    fn restore_unspent(&mut self, at: usize) {
        self.restore_at_level(at, FEATURE_LEVEL_5);
        self.recognize(at);
    }

    fn overdrafts(&self, at: usize) -> Vec<(u64, u64)> {
        let overdrafts = self.sites[at].state.quota_overdrafts(CalendarDay(0));
        overdrafts.iter().map(|one| (one.used, one.limit)).collect()
    }
}

#[test]
fn the_survivor_spends_the_known_remainder_at_once_and_the_returning_site_nothing_again() {
    let world = &mut world(CURRENT);
    world.call(1, 1);
    world.settle().unwrap();
    world.lose(1);
    assert_eq!(world.spend(0), QUOTA - 1);
    world.sites[0].restart().unwrap();
    world.settle().unwrap();
    assert_eq!(world.spend_apart(), [0, 0]);
    assert_eq!(world.overdrafts(0), []);
}

#[test]
fn the_overdraft_is_what_never_arrived_and_both_sites_know_it_after_the_return() {
    let world = &mut world(CURRENT);
    world.call(1, 3);
    world.lose(1);
    assert_eq!(world.spend(0), QUOTA);
    assert_eq!(world.overdrafts(0), []);
    world.settle().unwrap();
    for at in 0..2 {
        assert_eq!(world.overdrafts(at), [(QUOTA + 3, QUOTA)]);
    }
}

#[test]
fn a_quota_that_is_lowered_below_the_survivors_spending_is_no_overdraft() {
    let world = &mut world(CURRENT);
    world.lose(1);
    world.call(0, 7);
    world.set_quota(0, Some(6), None);
    assert_eq!((world.spend(0), world.overdrafts(0)), (0, vec![]));

    world.set_quota(0, Some(20), None);
    world.call(0, 5);
    world.settle().unwrap();
    assert_eq!(world.spend_apart().iter().sum::<u64>(), 8);
}

#[test]
fn a_site_that_returns_on_a_later_day_has_its_half_of_that_day() {
    let world = &mut world(CURRENT);
    world.lose(1);
    world.now_ms += 3 * DAY_MS;
    world.call(0, 2);
    world.settle().unwrap();
    assert_eq!(world.spend_apart(), [3, 4]);
}

#[test]
fn a_site_that_has_heard_of_its_loss_spends_nothing_until_the_survivor_has_stopped_taking() {
    let world = &mut world(CURRENT);
    world.lose(1);
    world.ship(0, PartnerReplicationFeed::Decisions, usize::MAX, 0);
    world.deliver_all().unwrap();
    world.call(0, 6);
    assert_eq!(world.spend(1), 0);

    // It need not catch up with the conversations first.
    assert_eq!(world.spend_with_handovers(1).unwrap(), 3);
    assert!(world.sites[0].state.is_partner_lost());
    assert_eq!(world.spend(0), 0);
}

#[test]
fn a_site_that_fails_again_while_it_catches_up_can_be_declared_lost_again() {
    let world = &mut world(CURRENT);
    world.lose(1);
    world.ship(0, PartnerReplicationFeed::Decisions, usize::MAX, 0);
    world.deliver_all().unwrap();
    world.spend(1);
    world.deliver_all().unwrap();
    assert_eq!(world.spend(0), 5);
    world.lose(1);
    assert_eq!(world.spend(0), 4);
}

#[test]
fn each_site_leaves_and_returns_in_turn_and_exactly_the_quota_is_served() {
    let world = &mut world(CURRENT);
    world.set_quota(0, Some(30), None);
    world.settle().unwrap();
    for at in [1, 0] {
        world.call(at, 1);
        world.stop_as_planned(at).unwrap();
        world.call(1 - at, [3, 17][at]);
        world.start_stopped_site();
        assert_eq!(world.spend(at), 0, "the link is still cut");
        world.wire.clear();
        world.settle_at(CURRENT).unwrap();
    }
    assert_eq!(world.spend_with_handovers(0).unwrap(), 8);
    assert_eq!(world.spend(1), 0);
}

#[test]
fn a_site_that_left_takes_over_if_the_one_that_stayed_is_lost() {
    let world = &mut world(CURRENT);
    world.stop_as_planned(1).unwrap();
    world.start_stopped_site();
    // Its clock shows a time before it left.
    world.sites[1].ahead_ms = -60_000;
    world.lose(0);
    assert_eq!(world.spend(1), QUOTA);
}

#[test]
fn a_declaration_does_not_count_again_after_its_own_site_was_lost() {
    let world = &mut world(CURRENT);
    world.lose(0);
    world.start_stopped_site();
    world.lose(1);
    world.start_stopped_site();
    world.ship(0, PartnerReplicationFeed::Traffic, usize::MAX, 100);
    // The acknowledgement ends the outage of b, which has not received these calls.
    assert_eq!(world.spend(0), QUOTA);
    world.deliver_all().unwrap();
    world.ship(0, PartnerReplicationFeed::Decisions, usize::MAX, 0);
    world.deliver_all().unwrap();
    assert!(!world.sites[0].state.is_partner_lost() && world.sites[1].state.is_partner_lost());
    assert_eq!(world.spend(1), 0);
}

#[test]
fn a_retired_site_and_its_successor_strand_nothing() {
    let world = &mut world(CURRENT);
    world.call(1, 2);
    world.settle().unwrap();
    world.order(0, PartnerSiteCommand::Retire(name("b")));
    world.call(0, 3);
    world.sites[1] = Site::new("c");
    world.settle_at(CURRENT).unwrap();
    assert_eq!(world.spend_apart().iter().sum::<u64>(), 4);
}

#[test]
fn the_only_restored_site_serves_once_the_other_is_declared_lost() {
    let world = &mut world(CURRENT);
    world.restore_unspent(0);
    assert_eq!(world.spend(0), 0);
    world.lose(1);
    assert_eq!(world.spend(0), QUOTA);
}

#[test]
fn a_rebuilt_site_has_what_its_earlier_life_left_without_asking() {
    for days_later in [0, 2] {
        let world = &mut world(CURRENT);
        world.lose(0);
        world.now_ms += days_later * DAY_MS;
        world.call(1, 5);
        world.reinstall(0, FEATURE_LEVEL_5);
        world.settle_at(CURRENT).unwrap();
        assert_eq!(world.spend_apart(), [2, 2]);
    }
}

#[test]
fn both_sites_are_rebuilt_on_one_day_and_keep_what_is_left() {
    for is_restored in [false, true] {
        let world = &mut world(CURRENT);
        for at in 0..2 {
            world.call(at, 2);
            world.settle().unwrap();
            if is_restored {
                world.restore_unspent(at);
            } else {
                world.reinstall(at, FEATURE_LEVEL_5);
            }
            world.settle_at(CURRENT).unwrap();
        }
        assert_eq!(world.spend_apart(), [3, 2]);
    }
}

#[test]
fn tokens_that_a_lost_site_has_reserved_stay_reserved() {
    let world = &mut world(CURRENT);
    // A turn reserves 7 tokens, and uses 5.
    world.set_quota(0, None, Some(42));
    world.settle().unwrap();
    world.call(1, 1);
    world.settle().unwrap();
    world.lose(1);
    assert_eq!(world.spend(0), 5);
    (0..5).for_each(|_| world.end_turn(0));
    world.settle().unwrap();
    assert_eq!(world.spend_apart(), [1, 0]);
}

#[test]
fn a_key_has_its_own_quota_in_its_own_time_zone() {
    let world = &mut world(CURRENT);
    world.set_quota(0, None, None);
    let policy = Policy {
        calls_per_day: Some(6),
        ..Policy::default()
    };
    world.apply(
        0,
        Command::SetPolicy {
            key: name("quota"),
            policy,
        },
    );
    world.settle().unwrap();
    let spend_far_east = |world: &mut World, at| {
        let accepted = (0..10).filter(|_| {
            let mut opening = world.opening(at, "quota");
            opening.admission_terms.day.0 += 1;
            opening.admission_terms.day_began_ms += HOUR_MS;
            world.begin(at, opening, Command::OpenTurn)
        });
        accepted.count()
    };
    world.lose(1);
    assert_eq!(spend_far_east(world, 0), 6);
    world.settle().unwrap();
    assert_eq!(spend_far_east(world, 1), 0);
    assert_eq!(world.spend_apart(), [3, 3]);
}

#[test]
fn an_older_partner_finds_its_share_taken_and_gets_no_row_that_it_cannot_read() {
    let world = &mut world(WITH_OLDER_B);
    world.lose(1);
    world.call(0, 7);
    // It serves as soon as it has the decisions, so nothing more is taken.
    world.ship(0, PartnerReplicationFeed::Decisions, usize::MAX, 0);
    world.deliver_all().unwrap();
    assert_eq!(world.spend_apart().iter().sum::<u64>(), 2);
    world.settle().unwrap();
    assert_eq!(world.sites[1].state.share_facts.names().count(), 0);
}

#[test]
fn a_site_that_returns_to_an_older_survivor_spends_its_own_share_at_once() {
    let world = &mut world(WITH_OLDER_B);
    world.lose(0);
    world.ship(1, PartnerReplicationFeed::Decisions, usize::MAX, 0);
    world.deliver_all().unwrap();
    assert_eq!(world.spend_apart(), [5, 4]);
}

#[test]
fn the_survivor_of_an_older_partner_has_all_of_the_days_that_begin_without_it() {
    let world = &mut world(WITH_OLDER_B);
    world.lose(1);
    world.now_ms += DAY_MS;
    world.settle().unwrap();
    assert_eq!(world.spend_apart(), [QUOTA, 0]);
}
