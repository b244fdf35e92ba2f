//! A copy displaces site b at a random moment, and b is taken back later.

use izar_common::wire::level;

use super::*;

const COPY: SiteLife = SiteLife(7);

#[test]
fn a_site_that_is_taken_back_loses_nothing() {
    // These seeds have right clocks and no restores.
    for seed in (2..50).step_by(6) {
        run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}

#[test]
fn a_shipment_from_before_the_displacement_does_not_stop_the_feed() -> Result<()> {
    let mut world = at_third_level(2)?;
    let mut late = Vec::new();
    for _ in 0..3 {
        world.spend(1);
        world.ship(1, PartnerReplicationFeed::Traffic, usize::MAX, 100);
        late.append(&mut world.wire);
        world.settle()?;
    }
    displace_and_take_back(&mut world)?;
    let (at, oldest) = late.remove(0);
    world.receive(at, oldest)?;
    world.settle()?;
    world.check_end()
}

fn at_third_level(seed: u64) -> Result<World> {
    let mut world = World::new(seed)?;
    for at in 0..2 {
        world.sites[at].state.head.level = level::FEATURE_LEVEL_3;
        world.order(at, PartnerSiteCommand::Level(level::FEATURE_LEVEL_3));
    }
    Ok(world)
}

fn run(seed: u64) -> Result<()> {
    let mut world = at_third_level(seed)?;
    (0..STEPS / 4).try_for_each(|_| world.step())?;
    if world.off.is_some() {
        world.settle()?;
    }
    displace_and_take_back(&mut world)?;
    (0..STEPS / 4).try_for_each(|_| world.step())?;
    world.settle()?;
    world.check_end()
}

fn displace_and_take_back(world: &mut World) -> Result<()> {
    let real = world.sites[0].state.lives().unwrap().to;
    let meet = PartnerSiteCommand::Meet {
        was: Some(real),
        life: COPY,
        first_met: None,
    };
    for command in [PartnerSiteCommand::NoteRival(COPY), meet] {
        assert_eq!(world.order(0, command), CommandReply::Done);
    }
    for at in [0, 1].repeat(5) {
        world.now_ms += 10;
        world.open_turn(at);
        world.end_turn(at);
        world.administer(at);
        world.erase(at);
    }
    world.sites[0].restart()?;
    assert_eq!(world.sites[0].state.rival_lives(), [COPY]);

    assert_eq!(
        world.order(0, PartnerSiteCommand::TakeBack(real)),
        CommandReply::Done
    );
    Ok(())
}
