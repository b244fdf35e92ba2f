//! Two real states and a simulated world: a link that is cut and that loses, repeats and reorders messages,
//! restarts, restores from old backups, lost sites, and clocks that jump. `invariants` judges every step.
//!
//! `IZAR_RUNS` sets the number of runs, and `IZAR_SEED` the first seed.

mod cases;
mod dates;
mod deployments;
mod invariants;
mod joining;
mod leaving;
mod lifecycle;
mod quotas;
mod rivals;
mod site;
mod standing;
mod users;
mod wipes;

use std::ops::RangeInclusive;

use anyhow::{Context, Result, bail};
use izar_common::wire::{Extensible, level};
use rand::prelude::*;

use super::PartnerSiteCommand;
use super::feed::CrossSiteRowBatch;
use super::joining::FirstMeeting;
use super::merge::SiteSharedRow;
use crate::base::journal::CommandReply;
use crate::base::names::{CalendarDay, SiteLife};
use crate::base::rejection::{CommandRejection, CrossSiteRejection};
use crate::base::text::SealedTextId;
use crate::base::trail;
use crate::command::Command;
use crate::partner::{PartnerReplicationFeed, bugs};
use invariants::Fact;
use site::Site;

/// Steps in a run. Each run has at least one partition.
const STEPS: usize = 1000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

struct World {
    random: SmallRng,
    now_ms: u64,
    sites: [Site; 2],
    /// Messages in flight, with their receivers.
    wire: Vec<(usize, Message)>,
    is_cut: bool,
    /// The site that is switched off and declared lost.
    off: Option<usize>,
    /// No site can read its texts.
    is_storage_down: bool,
    has_wrong_clocks: bool,
    has_restores: bool,
    /// What a site has reported as replicated.
    confirmed: Vec<Fact>,
    quotas: quotas::QuotaBook,
    /// The source of values that occur only once.
    counter: u32,
}

#[derive(Clone)]
enum Message {
    Order(PartnerSiteCommand),
    /// With those that were made ahead, each of which leaves when the one before it is merged.
    Shipments(Vec<Parcel>),
}

/// With the records that were outstanding, and when it was made.
type Parcel = (CrossSiteRowBatch, RangeInclusive<u64>, u64);

#[test]
fn no_interleaving_breaks_an_invariant() {
    let number =
        |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let first = number("IZAR_SEED", 0);
    let runs = number("IZAR_RUNS", 24);
    let half = move |parity| {
        let seeds = (first + parity..first + runs).step_by(2);
        seeds
            .filter_map(|seed| Some(format!("IZAR_SEED={seed}: {:#}", run(seed).err()?)))
            .collect::<Vec<_>>()
    };
    let other = std::thread::spawn(move || half(1));
    let failures = [half(0), other.join().unwrap()].concat();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!(
        "seeds {first} to {}: {} steps",
        first + runs - 1,
        runs * STEPS as u64
    );
}

#[test]
fn every_planted_bug_is_found() {
    for &bug in bugs::ALL {
        bugs::PLANTED_SITE_BUG.set(Some(bug));

        let found = (0..200).find_map(|seed| Some((seed, run(seed).err()?)));
        let (seed, error) = found.unwrap_or_else(|| panic!("{bug:?} was not found"));
        bugs::PLANTED_SITE_BUG.set(None);
        run(seed).expect("the seed passes without the bug");
        println!("{bug:?}: seed {seed}, {:.110}", format!("{error:#}"));
    }
}

fn run(seed: u64) -> Result<()> {
    let mut world = World::new(seed)?;
    // These runs are at level 3. In half of them, the sites go on to level 4 at different times.
    let mut ward = (seed % 5 < 2).then(wipes::Ward::default);
    for step in 0..STEPS {
        world.is_cut |= step == STEPS / 2;
        world.step().with_context(|| format!("step {step}"))?;
        if let Some(ward) = &mut ward {
            ward.step(&mut world)
                .with_context(|| format!("step {step}"))?;
            if seed.is_multiple_of(5) && step % 100 == 99 {
                world.upgrade(step / 100 % 2);
            }
            if step % 8 == 0 {
                world.change_later_setting();
            }
        }
    }
    world.sites.iter_mut().for_each(|site| site.ahead_ms = 0);
    world.settle()?;
    if let Some(ward) = ward {
        ward.check_end(&world)?;
    }
    world.check_end()?;
    quotas::run(seed)?;
    lifecycle::run(seed).context("the life of a pair")
}

impl World {
    /// Two sites that have just been installed.
    fn empty(seed: u64) -> Self {
        Self {
            random: SmallRng::seed_from_u64(seed),
            now_ms: 20_000 * DAY_MS + HOUR_MS,
            sites: ["a", "b"].map(Site::new),
            wire: Vec::new(),
            is_cut: false,
            off: None,
            is_storage_down: false,
            has_wrong_clocks: seed % 2 == 1,
            has_restores: seed % 3 != 2,
            confirmed: Vec::new(),
            quotas: Default::default(),
            counter: 10_000,
        }
    }

    /// Site b joins site a, which has already served requests and made a backup.
    fn new(seed: u64) -> Result<Self> {
        let mut world = Self::empty(seed);
        // Level 2 erases, pairs and repairs in batches. Some runs have one site at each level.
        for site in &mut world.sites[..[0, 2, 2, 1][seed as usize / 2 % 4]] {
            site.state.head.level = 2;
        }
        world.furnish();
        (0..seed % 7).for_each(|_| world.open_turn(0));
        world.sites.iter_mut().for_each(Site::back_up);
        world.settle()?;
        Ok(world)
    }

    fn step(&mut self) -> Result<()> {
        self.now_ms += self.random.random_range(0..40);
        let at = self
            .off
            .map_or(self.random.random_range(0..2), |off| 1 - off);
        let may_fail = self.off.is_none() && !self.sites[1 - at].state.is_catching_up();
        match self.random.random_range(0..1000) {
            0..330 => self.deliver()?,
            330..480 => {
                let feed = PartnerReplicationFeed::ALL[self.random.random_range(0..7) / 3];
                let bytes = self.random.random_range(0..6000);
                let records = self.random.random_range(1..40);
                self.ship(at, feed, bytes, records);
            }
            480..520 => self.recognize(at),
            520..630 => self.open_turn(at),
            630..660 => drop(self.spend(at)),
            660..790 => self.end_turn(at),
            790..805 => self.continue_turn(at),
            805..910 => self.administer(at),
            910..930 => self.erase(at),
            930..945 => drop(self.apply(at, Command::Expire)),
            // With restores too, the only copy of a text could be lost.
            945..948 if !self.has_restores => self.is_storage_down ^= true,
            948..965 => self.now_ms += self.random.random_range(0..4 * HOUR_MS),
            965..975 => self.is_cut = self.random.random_bool(0.35),
            975..977 => self.sites[at].restart()?,
            977..982 => self.sites[at].back_up(),
            982..986 if self.has_restores && may_fail => {
                let partner = self.sites[1 - at].state.site().clone();
                self.sites[at].restore(&mut self.random, &partner);
                self.note_takeover(&[0, 1]);
            }
            986..988 if may_fail => self.lose(at),
            988..994 if self.off.is_some() || self.random.random() => self.settle()?,
            994.. if self.has_wrong_clocks => {
                self.sites[at].ahead_ms = self.random.random_range(-30..30) * HOUR_MS as i64
            }
            _ => {}
        }
        self.check_step()
    }

    fn apply(&mut self, at: usize, command: Command) -> CommandReply {
        let clock_ms = self.clock_ms(at);
        self.sites[at].apply(clock_ms, command)
    }

    fn order(&mut self, at: usize, command: PartnerSiteCommand) -> CommandReply {
        self.apply(at, Command::Sites(command))
    }

    fn clock_ms(&self, at: usize) -> u64 {
        self.now_ms.saturating_add_signed(self.sites[at].ahead_ms)
    }

    fn lose(&mut self, at: usize) {
        self.off = Some(at);
        self.now_ms += 5000;
        self.note_takeover(&[1 - at]);
        self.order(
            1 - at,
            PartnerSiteCommand::DeclareLost(self.sites[at].state.site().clone()),
        );
    }

    /// What `lead` does about lives. The proposal can be late or repeated.
    fn recognize(&mut self, at: usize) {
        let [ours, theirs] = [at, 1 - at].map(|at| {
            self.sites[at]
                .state
                .partner()
                .filter(|partner| partner.own_life.is_some())
                .cloned()
        });
        let [own, other] = [at, 1 - at].map(|at| &self.sites[at]);
        match (ours, theirs) {
            (None, _) => {
                let partner = self.sites[1 - at].state.site().clone();
                let life = SiteLife(self.random.random());
                self.order(at, PartnerSiteCommand::Pair { partner, life });
            }
            (Some(ours), Some(theirs)) if ours.met.last() != theirs.own_life.as_ref() => {
                let life = theirs.own_life.unwrap();
                let first_met = theirs.met.first().copied();
                let meet = if ours.met.is_empty() && own.state.level() >= level::FEATURE_LEVEL_5 {
                    let ahead_ms = other.ahead_ms - own.ahead_ms;
                    let first_ms = other.state.first_setting_ms();
                    PartnerSiteCommand::Join(Extensible(FirstMeeting {
                        life,
                        first_met,
                        level: other.state.level(),
                        is_partner_older: own.state.is_younger_than(first_ms, ahead_ms),
                    }))
                } else {
                    let was = ours.met.last().copied();
                    PartnerSiteCommand::Meet {
                        was,
                        life,
                        first_met,
                    }
                };
                self.wire.push((at, Message::Order(meet)));
            }
            _ => {}
        }
    }

    fn ship(&mut self, at: usize, feed: PartnerReplicationFeed, bytes: usize, most_records: usize) {
        let site = &self.sites[at];
        let mut parcels = Vec::new();
        let mut next = site.state.next_shipment(feed, bytes);
        while parcels.len() < 3
            && let Some((mut shipment, records)) = next
        {
            let frames: Vec<_> = records
                .clone()
                .take(most_records)
                .filter_map(|seq| Some(&site.disk.trail.get(seq as usize - 1)?.1[..]))
                .collect();
            shipment.trail = trail::compress_frames(&frames.concat());
            site.state
                .convert_shipment_deadlines(&mut shipment, self.clock_ms(at));
            for row in &mut shipment.rows {
                if let SiteSharedRow::Exchange(exchange, sealed) = row
                    && !self.is_storage_down
                    && site
                        .disk
                        .texts
                        .contains(&SealedTextId::exchange(exchange.turn))
                {
                    *sealed = vec![1];
                }
                if let SiteSharedRow::Part(_, sealed) = row {
                    *sealed = vec![1];
                }
            }
            next = site.state.following_shipment(&shipment, bytes);
            parcels.push((shipment, records, self.clock_ms(at)));
        }
        if !parcels.is_empty() {
            self.wire.push((1 - at, Message::Shipments(parcels)));
        }
    }

    fn deliver(&mut self) -> Result<()> {
        let Some(which) = (0..self.wire.len()).choose(&mut self.random) else {
            return Ok(());
        };
        let (to, message) = if self.random.random_bool(0.15) {
            self.wire[which].clone()
        } else {
            self.wire.swap_remove(which)
        };
        if self.is_cut || self.off.is_some() || self.random.random_bool(0.1) {
            return Ok(());
        }
        self.receive(to, message)
    }

    fn receive(&mut self, at: usize, message: Message) -> Result<()> {
        match message {
            Message::Order(command) => drop(self.order(at, command)),
            Message::Shipments(mut parcels) => {
                let (shipment, records, made_ms) = parcels.remove(0);
                let answer =
                    match self.order(at, PartnerSiteCommand::Merge(shipment.clone().into())) {
                        CommandReply::Done => PartnerSiteCommand::Acknowledge(shipment.to_ack(
                            &records,
                            made_ms,
                            self.sites[at].state.partner().unwrap().trail_received,
                        )),
                        CommandReply::Rejected(CommandRejection::Sites(
                            CrossSiteRejection::MissingTurns(contexts),
                        )) => PartnerSiteCommand::Resend(contexts),
                        CommandReply::Rejected(CommandRejection::Sites(
                            CrossSiteRejection::OtherLife,
                        )) => return Ok(()),
                        CommandReply::Rejected(other) => bail!("a shipment was refused: {other:?}"),
                    };
                let has_next =
                    matches!(answer, PartnerSiteCommand::Acknowledge(_)) && !parcels.is_empty();
                if has_next
                    && self.random.random()
                    && self.order(1 - at, answer.clone()) == CommandReply::Done
                {
                    self.wire.push((at, Message::Shipments(parcels)));
                    return Ok(());
                }
                // The next one also leaves if the receipt fails, but is then never acknowledged.
                if has_next && self.random.random() {
                    let merge = PartnerSiteCommand::Merge(parcels.remove(0).0.into());
                    self.wire.push((at, Message::Order(merge)));
                }
                self.wire.push((1 - at, Message::Order(answer)));
            }
        }
        Ok(())
    }

    /// Repairs the link and exchanges everything. Messages in flight stay undelivered.
    fn settle(&mut self) -> Result<()> {
        let late = std::mem::take(&mut self.wire);
        self.is_cut = false;
        self.off = None;
        self.is_storage_down = false;
        let mut last_news = 0;
        for round in 0..100 {
            for at in 0..2 {
                while self.sites[at].state.has_pending_erasures() {
                    self.apply(at, Command::Expire);
                }
                self.recognize(at);
                for feed in PartnerReplicationFeed::ALL {
                    self.ship(at, feed, usize::MAX, 2000);
                }
            }
            // A text that was lost with its site is retried until it expires.
            if !self.wire.iter().all(|(_, message)| matches!(message, Message::Shipments(parcels) if parcels[0].0.feed == PartnerReplicationFeed::Texts && parcels[0].0.reaches_head)) {
                last_news = round;
            }
            if round > last_news + 2 {
                self.wire = late;
                return Ok(());
            }
            while let Some((to, message)) = self.wire.pop() {
                self.receive(to, message)?;
            }
        }
        bail!("the sites never stop sending")
    }
}
