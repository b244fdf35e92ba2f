//! The whole life of a pair at feature level 5: sites join late, leave and return, are reinstalled, and are retired.
//! In between, the world goes on as in the other runs, and both sites revoke certificates of nodes with equal names.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use izar_common::id::{NodeId, NodeRole, SiteId};
use izar_common::tls::Revocation;
use izar_common::wire::level;
use rand::prelude::*;

use super::World;
use super::joining::check_is_unlimited;
use super::site::Site;
use crate::base::head::ProgramVersion;
use crate::base::journal::CommandReply;
use crate::base::names::SiteLife;
use crate::command::Command;
use crate::fixture::name;
use crate::partner::PartnerReplicationFeed;
use crate::partner::standing::PartnerStanding;
use crate::sites::PartnerSiteCommand;

/// Leaves, reinstallations and retirements in a run.
const EVENTS: usize = 4;
const STEPS_BETWEEN_EVENTS: usize = 120;

/// The cutoffs of revoked certificates, by site and node.
#[derive(Default)]
struct Revocations {
    made: BTreeMap<(SiteId, NodeId), i64>,
    /// Those that have reached the partner.
    shared: BTreeMap<(SiteId, NodeId), i64>,
}

pub fn run(seed: u64) -> Result<()> {
    let mut world = World::at_level_4(seed);
    let mut revocations = Revocations::default();
    revocations.add(&mut world, 0);
    world.raise_level(0, level::FEATURE_LEVEL_5);
    world.sites[0].back_up();
    world.join_late(1, "b").context("the first join")?;

    for event in 0..EVENTS {
        revocations.exchange_and_check(&mut world)?;
        for step in 0..STEPS_BETWEEN_EVENTS {
            world
                .step()
                .with_context(|| format!("step {step} before event {event}"))?;
            if step % 8 == 0 {
                world.change_later_setting();
            }
            if step % 40 == 0 {
                let any = world.random.random_range(0..2);
                let at = world.off.map_or(any, |off| 1 - off);
                revocations.add(&mut world, at);
            }
        }
        revocations.exchange_and_check(&mut world)?;

        let at = world.random.random_range(0..2);
        let site = world.sites[at].state.site().to_string();
        match world.random.random_range(0..4) {
            0 => world
                .switch_off(at)
                .and_then(|()| world.join_late(at, &site))
                .context("a reinstallation"),
            1 => world
                .retire(at)
                .and_then(|()| world.join_late(at, &format!("s{event}")))
                .context("a retirement"),
            _ => world
                .leave(at)
                .and_then(|left| world.come_back(left))
                .context("a leave"),
        }
        .with_context(|| format!("event {event}"))?;
    }
    revocations.exchange_and_check(&mut world)?;
    world.check_end()
}

impl World {
    /// Site a, alone and with its tenants and keys.
    pub fn first_site(seed: u64) -> Self {
        let mut world = Self::at_level_4(seed);
        world.raise_level(0, level::FEATURE_LEVEL_5);
        world
    }

    fn at_level_4(seed: u64) -> Self {
        let mut world = Self::empty(seed);
        // Which site is older cannot be told if clocks jump.
        world.has_wrong_clocks = false;
        world.has_restores = true;
        world.raise_level(0, level::FEATURE_LEVEL_4);
        world.furnish();
        world
    }

    pub fn raise_level(&mut self, at: usize, level: u16) {
        let program = ProgramVersion {
            level,
            ..ProgramVersion::current()
        };
        let members = vec![name("c1")];
        self.apply(at, Command::ReportProgram { program, members });
    }

    /// Something that a client does, if the site takes requests.
    pub fn serve(&mut self, at: usize) {
        let is_open = self.sites[at].state.site_admission().refusal().is_none();
        match self.random.random_range(0..4) {
            0 if is_open => self.open_turn(at),
            1 => self.end_turn(at),
            _ => {}
        }
    }

    /// A step of the link, a cut, or a restart.
    pub fn disturb_link(&mut self) -> Result<()> {
        self.now_ms += self.random.random_range(0..40);
        let at = self.random.random_range(0..2);
        match self.random.random_range(0..100) {
            0..50 => self.deliver()?,
            50..84 => {
                let feed = *PartnerReplicationFeed::ALL
                    .choose(&mut self.random)
                    .unwrap();
                let bytes = self.random.random_range(0..6000);
                self.ship(at, feed, bytes, 200);
            }
            84..94 => self.recognize(at),
            94..99 => self.is_cut = self.random.random_bool(0.2),
            _ => self.sites[at].restart()?,
        }
        Ok(())
    }

    /// A site stops for good, after a leave or without one. It may be declared lost.
    fn switch_off(&mut self, at: usize) -> Result<()> {
        match self.random.random_range(0..3) {
            0 => {
                let left = self.leave(at)?;
                if left != at {
                    self.come_back(left)?;
                }
            }
            1 => self.lose(at),
            _ => {}
        }
        self.off = Some(at);
        Ok(())
    }

    fn retire(&mut self, at: usize) -> Result<()> {
        self.switch_off(at)?;
        let survivor = 1 - at;
        let site = self.sites[at].state.site().clone();
        self.note_takeover(&[survivor]);
        let retired = self.order(survivor, PartnerSiteCommand::Retire(site.clone()));
        ensure!(retired == CommandReply::Done, "{retired:?}");

        // The retired site is started again, and tries to come back.
        self.administer(at);
        let lives = self.sites[at].state.lives().unwrap();
        let mut attempts = vec![
            PartnerSiteCommand::Pair {
                partner: site,
                life: lives.to,
            },
            PartnerSiteCommand::Meet {
                was: Some(lives.from),
                life: SiteLife(self.random.random()),
                first_met: None,
            },
            PartnerSiteCommand::TakeBack(lives.from),
        ];
        let shipments = PartnerReplicationFeed::ALL
            .into_iter()
            .filter_map(|feed| self.sites[at].state.next_shipment(feed, usize::MAX));
        attempts.extend(shipments.map(|(rows, _)| PartnerSiteCommand::Merge(rows.into())));
        for attempt in attempts {
            let reply = self.order(survivor, attempt.clone());
            ensure!(reply != CommandReply::Done, "it returned by {attempt:?}");
        }

        for _ in 0..30 {
            self.serve(survivor);
            self.erase(survivor);
        }
        self.sites[survivor].restart()?;
        // Older backups do not know of the retirement, and would wait for the retired site.
        self.sites[survivor].forget_backups();
        self.sites[survivor].back_up();
        let state = &self.sites[survivor].state;
        ensure!(
            state.partner_standing() == Some(PartnerStanding::Retired)
                && state.unacknowledged_erasures() == 0,
            "something still waits for the retired site"
        );
        check_is_unlimited(&self.sites[survivor])
    }
}

impl Revocations {
    fn add(&mut self, world: &mut World, at: usize) {
        world.now_ms += 1000;
        let node: NodeId = name(["a1", "a2", "a3"].choose(&mut world.random).unwrap());
        let before_s = (world.now_ms / 1000) as i64;
        let site = world.sites[at].state.site().clone();
        self.made.insert((site, node.clone()), before_s);
        let role = NodeRole::Agent;
        let revocation = Revocation {
            role,
            node,
            before_s,
        };
        world.apply(at, Command::RevokeCertificates(revocation));
    }

    /// Each site refuses at least what its partner once had, and nothing that was not revoked at that site.
    fn exchange_and_check(&mut self, world: &mut World) -> Result<()> {
        world.settle()?;
        for Site { state, config, .. } in &world.sites {
            for node in ["a1", "a2", "a3"].map(name::<NodeId>) {
                let cutoff = config.revoked.get(NodeRole::Agent, &node);
                let id = (state.site().clone(), node);
                ensure!(
                    cutoff >= self.shared.get(&id).copied(),
                    "a revoked certificate of {id:?} works again"
                );
                ensure!(
                    cutoff <= self.made.get(&id).copied(),
                    "a valid certificate of {id:?} is refused"
                );
                self.shared.extend(cutoff.map(|cutoff| (id, cutoff)));
            }
        }
        Ok(())
    }
}
