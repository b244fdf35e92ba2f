//! The simulation with sites that have dates.

use izar_common::wire::{Extensible, level};

use super::*;
use crate::site_date::{self, ReplicatedSiteClock, SiteClockTick};

#[test]
fn no_interleaving_breaks_an_invariant_while_dates_advance() {
    for seed in 0..6 {
        println!("seed {seed}");
        let world = &mut World::new(seed).unwrap();
        world.tick(0);
        for _ in 0..STEPS {
            let before_ms = world.now_ms;
            world.step().unwrap();
            world.tick(world.now_ms - before_ms);
        }
        world.sites.iter_mut().for_each(|site| site.ahead_ms = 0);
        world.tick(0);
        world.settle().unwrap();
        // A shipment that is hours late prolongs brief conversations at its receiver.
        world.now_ms += 3 * DAY_MS;
        world.check_end().unwrap();
    }
}

impl World {
    /// What both leaders do about the date.
    fn tick(&mut self, elapsed_ms: u64) {
        for at in 0..2 {
            let order = match self.sites[at].state.date() {
                Some(date) => {
                    site_date::SiteClockOrAuditExpiryCommand::Tick(Extensible(SiteClockTick {
                        version: date.version,
                        elapsed_ms,
                        has_gap: false,
                        clock_ms: Some(self.clock_ms(at)),
                    }))
                }
                None => {
                    self.sites[at].state.head.level = level::FEATURE_LEVEL_3;
                    self.order(at, PartnerSiteCommand::Level(level::FEATURE_LEVEL_3));
                    site_date::SiteClockOrAuditExpiryCommand::Begin {
                        date: Extensible(ReplicatedSiteClock::initial(self.now_ms, u64::MAX)),
                        unrecorded: 0,
                    }
                }
            };
            self.apply(at, Command::Ageing(order));
        }
    }
}
