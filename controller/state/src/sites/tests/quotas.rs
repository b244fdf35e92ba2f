//! The invariant about quotas, and runs that consist of little else than spending, faults and recoveries.
//!
//! The sites may exceed a quota only by calls that a site could not know of when it took over another's share.

mod cases;

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use izar_common::clock::Hlc;
use izar_common::wire::level::{FEATURE_LEVEL_4, FEATURE_LEVEL_5};
use rand::prelude::*;

use super::site::Site;
use super::users::QUOTA;
use super::{HOUR_MS, World};
use crate::base::names::{CalendarDay, CrossSiteRowId, QuotaAccountId, SiteLife};
use crate::base::rejection::{CommandRejection, QuotaExceeded};
use crate::command::Command;
use crate::fixture::name;
use crate::partner::PartnerReplicationFeed;
use crate::sites::PartnerSiteCommand;
use crate::sites::leave::SiteLeaveStep;

const STEPS: usize = 600;

/// What the project with a quota has really used, by day.
#[derive(Default)]
pub struct QuotaBook {
    calls: BTreeMap<CalendarDay, u64>,
    allowed_overdrafts: BTreeMap<CalendarDay, u64>,
}

/// One run. In a quarter of them, site b stays at the level of version 0.4.0.
pub fn run(seed: u64) -> Result<()> {
    let levels = [
        FEATURE_LEVEL_5,
        if seed % 4 == 3 {
            FEATURE_LEVEL_4
        } else {
            FEATURE_LEVEL_5
        },
    ];
    let mut world = World::at_levels(seed, levels)?;
    for step in 0..STEPS {
        world
            .quota_step(levels)
            .with_context(|| format!("step {step} of the quotas"))?;
    }
    Ok(())
}

fn account() -> QuotaAccountId {
    QuotaAccountId::Project(name("quota"), name("quota"))
}

impl World {
    /// Counts a call that a site has accepted.
    pub fn note_call(&mut self, at: usize, day: CalendarDay) {
        *self.quotas.calls.entry(day).or_default() += 1;
        if self.serves_unaware_of_its_loss(at) {
            *self.quotas.allowed_overdrafts.entry(day).or_default() += 1;
        }
    }

    /// Allows for the calls that none of these sites knows of, when one of them takes over a share.
    pub fn note_takeover(&mut self, knowing: &[usize]) {
        let states = || knowing.iter().map(|at| &self.sites[*at].state);
        if states().all(|state| state.level() < FEATURE_LEVEL_5) {
            return;
        }
        for (day, calls) in &self.quotas.calls {
            let mut known = BTreeMap::<SiteLife, u64>::new();
            for state in states() {
                for (life, spent) in state.ledger.spending_by_life(&account(), *day) {
                    let most = known.entry(life).or_default();
                    *most = spent.calls.max(*most);
                }
            }
            let allowed = self.quotas.allowed_overdrafts.entry(*day).or_default();
            *allowed = calls.saturating_sub(known.values().sum()).max(*allowed);
        }
    }

    pub fn check_quota(&self) -> Result<()> {
        // Below level 5, shares after a restore or a loss depend on which day it is.
        let mut states = self.sites.iter().map(|site| &site.state);
        let depends_on_clock =
            self.has_restores || states.any(|state| state.losses().next().is_some());
        if self.has_wrong_clocks && depends_on_clock {
            return Ok(());
        }
        for (day, calls) in &self.quotas.calls {
            let allowed = self.quotas.allowed_overdrafts.get(day).unwrap_or(&0);
            ensure!(
                *calls <= QUOTA + allowed,
                "the quota was exceeded: {calls} calls of {QUOTA}, and {allowed} could not be known"
            );
        }
        Ok(())
    }

    /// Whether a site was declared lost, and has not heard of it. One of version 0.4.0 heeds only what was taken.
    fn serves_unaware_of_its_loss(&self, at: usize) -> bool {
        let [own, other] = [at, 1 - at].map(|at| &self.sites[at].state);
        let outages = || other.losses().filter(|loss| loss.site == *own.site());
        let is_unheard = |name| match name {
            CrossSiteRowId::Loss(..) | CrossSiteRowId::Rights(_) => own.level() < FEATURE_LEVEL_5,
            _ => false,
        };
        let mut unsent = other.unacknowledged_rows(PartnerReplicationFeed::Decisions);
        outages().any(|loss| own.losses.get(&loss.site, loss.from_ms).is_none())
            || (other.level() >= FEATURE_LEVEL_5
                && outages().next().is_some()
                && unsent.any(is_unheard))
    }

    fn at_levels(seed: u64, levels: [u16; 2]) -> Result<Self> {
        let mut world = Self::new(seed)?;
        world.has_wrong_clocks = false;
        world.settle_at(levels)?;
        world.sites.iter_mut().for_each(Site::back_up);
        Ok(world)
    }

    fn quota_step(&mut self, levels: [u16; 2]) -> Result<()> {
        self.now_ms += self.random.random_range(0..40);
        let any = self.random.random_range(0..2);
        let at = self.off.map_or(any, |off| 1 - off);
        let may_fail = self.off.is_none() && self.has_data(1 - at);
        match self.random.random_range(0..1000) {
            0..380 => self.deliver()?,
            380..620 => {
                let feed = *PartnerReplicationFeed::ALL
                    .choose(&mut self.random)
                    .unwrap();
                let bytes = self.random.random_range(0..6000);
                self.ship(at, feed, bytes, 100);
            }
            620..700 => self.follow_partner(at, levels),
            700..780 => {
                let opening = self.opening(at, "quota");
                self.begin(at, opening, Command::OpenTurn);
            }
            780..830 => self.spend_and_check(at)?,
            830..870 => self.end_turn(at),
            870..885 => self.now_ms += self.random.random_range(0..40 * HOUR_MS),
            885..915 => self.is_cut = self.random.random_bool(0.4),
            915..922 if self.has_data(at) => self.sites[at].back_up(),
            922..936 if self.has_restores && may_fail => {
                self.rebuild(at, levels[at]);
                if self.random.random() {
                    self.settle_at(levels)?;
                    self.spend_apart();
                }
            }
            936..948 if may_fail => self.lose(at),
            948..954 if may_fail && levels == [FEATURE_LEVEL_5; 2] => {
                self.settle_at(levels)?;
                self.stop_as_planned(at)?;
            }
            954..980 => self.start_stopped_site(),
            980..988 => {
                self.settle_at(levels)?;
                if !self.has_restores && levels == [FEATURE_LEVEL_5; 2] {
                    self.spend_with_handovers(at)?;
                    ensure!(!self.lacks_share(at), "a part of the quota is stranded");
                }
            }
            _ => {}
        }
        self.check_quota()
    }

    fn spend_and_check(&mut self, at: usize) -> Result<()> {
        self.spend(at);
        let is_survivor = self.off.is_some() && self.sites[at].state.level() >= FEATURE_LEVEL_5;
        ensure!(
            !(is_survivor && self.lacks_share(at)),
            "the survivor refuses calls although quota is left"
        );
        Ok(())
    }

    /// What each site can spend without a word from the other.
    fn spend_apart(&mut self) -> [u64; 2] {
        let spent = [0, 1].map(|at| self.spend(at));
        self.wire.clear();
        spent
    }

    /// Uses the quota over a working link, on which only decisions travel. Returns how many calls were accepted.
    fn spend_with_handovers(&mut self, at: usize) -> Result<u64> {
        let late = std::mem::take(&mut self.wire);
        let mut accepted = 0;
        for _ in 0..2 * QUOTA {
            accepted += self.spend(at);
            self.deliver_all()?;
            self.ship(1 - at, PartnerReplicationFeed::Decisions, usize::MAX, 0);
            self.deliver_all()?;
        }
        self.wire = late;
        Ok(accepted)
    }

    fn deliver_all(&mut self) -> Result<()> {
        while let Some((to, message)) = self.wire.pop() {
            self.receive(to, message)?;
        }
        Ok(())
    }

    /// Whether a site would refuse a call that the quota has room for, as far as it knows.
    fn lacks_share(&mut self, at: usize) -> bool {
        let opening = self.opening(at, "quota");
        let now = Hlc::from_ms(self.clock_ms(at));
        matches!(
            self.sites[at].state.check_opening(&opening, now),
            Err(CommandRejection::Quota(QuotaExceeded::Share(_)))
        )
    }

    fn has_data(&self, at: usize) -> bool {
        let state = &self.sites[at].state;
        state.lives().is_some() && !state.is_catching_up()
    }

    /// What the leader does about the partner's life and level.
    fn follow_partner(&mut self, at: usize, levels: [u16; 2]) {
        self.recognize(at);
        if self.off.is_none() && !self.is_cut && self.sites[at].state.lives().is_some() {
            self.order(at, PartnerSiteCommand::Level(levels[1 - at]));
        }
    }

    fn settle_at(&mut self, levels: [u16; 2]) -> Result<()> {
        self.start_stopped_site();
        for (site, level) in self.sites.iter_mut().zip(levels) {
            site.state.head.level = level;
        }
        self.settle()?;
        for at in 0..2 {
            self.order(at, PartnerSiteCommand::Level(levels[1 - at]));
        }
        self.settle()?;
        (0..2).for_each(|at| self.advance_own_leave(at));
        self.settle()
    }

    fn rebuild(&mut self, at: usize, level: u16) {
        if self.random.random_bool(0.3) {
            self.reinstall(at, level);
        } else {
            self.restore_at_level(at, level);
        }
    }

    fn restore_at_level(&mut self, at: usize, level: u16) {
        let partner = self.sites[1 - at].state.site().clone();
        self.sites[at].restore(&mut self.random, &partner);
        self.sites[at].state.head.level = level;
        self.note_takeover(&[0, 1]);
    }

    fn reinstall(&mut self, at: usize, level: u16) {
        self.sites[at] = Site::new(self.sites[at].state.site().as_str());
        self.sites[at].state.head.level = level;
        self.recognize(at);
        self.sites[at].back_up();
        self.note_takeover(&[0, 1]);
    }

    fn stop_as_planned(&mut self, at: usize) -> Result<()> {
        self.order(
            at,
            PartnerSiteCommand::Leave(SiteLeaveStep::Begin { grace_s: 0 }),
        );
        while !self.sites[at].running.is_empty() {
            self.end_turn(at);
        }
        for _ in 0..3 {
            self.settle()?;
            self.advance_own_leave(at);
        }
        // The site that stays keeps asking for a sign of the return, so the link never falls silent.
        let late = std::mem::take(&mut self.wire);
        for feed in PartnerReplicationFeed::ALL {
            self.ship(at, feed, usize::MAX, 2000);
            self.deliver_all()?;
        }
        self.wire = late;
        ensure!(
            self.sites[at].state.is_handed_over(),
            "the site cannot leave"
        );
        self.off = Some(at);
        Ok(())
    }

    /// Starts the site that is off, whether or not the link works.
    fn start_stopped_site(&mut self) {
        if let Some(at) = self.off.take() {
            self.order(at, PartnerSiteCommand::Leave(SiteLeaveStep::Return));
        }
    }

    fn advance_own_leave(&mut self, at: usize) {
        if let Some(leave) = self.sites[at].state.own_leave() {
            let step = SiteLeaveStep::Advance {
                number: leave.number,
                from: leave.phase,
            };
            self.order(at, PartnerSiteCommand::Leave(step));
        }
    }
}
