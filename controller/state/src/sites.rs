//! The replicated state's part in running two sites as one. Pure; `izar_cluster::sites` does the I/O.
//!
//! Nothing has a single owner across sites. A changed row enters a `feed`, travels to the partner in
//! a shipment, and is merged there by a rule that gives the same result in any order (`merge`).
//! `decisions` has the rules for what operators change, `rights` splits quotas, `turns` copies the
//! audit trail, and `digest` finds rows that differ despite all this.

pub(crate) mod bugs;
mod dates;
pub mod decisions;
pub mod digest;
pub mod feed;
pub mod losses;
pub mod merge;
pub(super) mod outbox;
pub mod rights;
mod rivals;
#[cfg(test)]
mod tests;
pub(super) mod turns;
pub(super) mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use izar_common::id::{SiteId, TurnId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use crate::audit::Event;
use crate::contexts::{ContextName, head_branch_first};
pub use crate::partner::{Drill, Fault, Life, Lives, Replication};
pub use crate::rejection::Refusal;
use crate::rejection::Rejection;
use crate::rows::{self, Replicated};
use crate::turns::Turns;
use crate::{State, Step, level};
use bugs::Bug;
use feed::{Feed, Name, Progress, Receipt, Shipment};

/// How long a client waits for the partner's acknowledgement.
pub const PATIENCE_MS: u64 = 2_000;

/// The commands that concern the other site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// Names the partner, and gives this site a life if it has none.
    Pair {
        partner: SiteId,
        life: Life,
    },
    /// Restarts both directions with a new life of the partner, if `was` is still the known one.
    /// `first_met` is the first life of this site that the partner has known.
    Meet {
        was: Option<Life>,
        life: Life,
        first_met: Option<Life>,
    },
    Merge(Box<Shipment>),
    Acknowledge(Receipt),
    /// Sends whole conversations again, because the partner lacks earlier turns.
    Resend(Vec<ContextName>),
    /// Resends the rows of buckets whose digests differ.
    Repair(BTreeSet<digest::Bucket>),
    /// Gives the partner a part of this site's share of a quota.
    HandOver(rights::Need),
    /// A turn got no acknowledgement in time. No turn waits until the partner has caught up.
    StopWaiting(TurnId),
    DeclareLost(SiteId),
    Drill(Drill),
    /// The partner has reached this feature level.
    Level(u16),
    /// This life of the partner appeared while the accepted one had a leader.
    NoteRival(Life),
    /// Accepts a life of the partner again that a later one displaced.
    TakeBack(Life),
}

/// What this site knows about its partner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partner {
    pub site: SiteId,
    /// This site's life; `None` right after a restore.
    pub own_life: Option<Life>,
    /// The partner's lives, oldest first. Only the last one is accepted. One that was taken back is listed again.
    pub met: Vec<Life>,
    /// By [`Feed`].
    pub feeds: [Progress; Feed::ALL.len()],
    /// The contexts from here on have not entered the feed in these lives.
    pub backfill: Option<Bound<ContextName>>,
    /// The feature level of the partner.
    pub level: u16,
    /// The last audit record of this site that the partner has.
    pub trail_acknowledged: u64,
    /// The last audit record of the partner that this site has.
    pub trail_received: u64,
    /// This site takes no requests until it has merged all the partner's rows.
    pub is_catching_up: bool,
    /// Turns do not wait for the partner until it has caught up.
    pub is_behind: bool,
    /// This site has no share of quotas on days that began before this time.
    pub share_from_ms: u64,
    /// Values that lost against a concurrent change.
    pub conflicts: u64,
    /// Times that rows were sent again because digests differed.
    pub repairs: u64,
    pub drill: Option<Drill>,
}

/// Everything in the state that exists for the sake of two sites.
#[derive(Debug, Default)]
pub(super) struct Sites {
    pub partner: Option<Partner>,
    /// Also kept without a partner, so that a backup from that time cannot undo later changes.
    decisions: BTreeMap<decisions::Subject, decisions::Decision>,
    rights: BTreeMap<rights::Grant, rights::Rights>,
    losses: BTreeMap<(SiteId, u64), losses::Loss>,
    /// The partner's turns, from its audit records.
    pub turns: Turns,
    /// The last audit record of a turn that waits for the partner. It is not stored.
    awaited: Option<u64>,
}

impl Lives {
    /// The other direction.
    pub fn reversed(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
        }
    }
}

impl Partner {
    fn new(site: SiteId) -> Self {
        Self {
            site,
            own_life: None,
            met: Vec::new(),
            feeds: Default::default(),
            backfill: None,
            level: level::FIRST,
            trail_acknowledged: 0,
            trail_received: 0,
            is_catching_up: false,
            is_behind: false,
            share_from_ms: 0,
            conflicts: 0,
            repairs: 0,
            drill: None,
        }
    }

    /// From this site to the partner, once they have met.
    pub fn lives(&self) -> Option<Lives> {
        Some(Lives {
            from: self.own_life?,
            to: *self.met.last()?,
        })
    }

    /// Whether each site has received all that the other one had when they met.
    pub fn is_filled(&self) -> bool {
        self.backfill.is_none() && self.feeds.iter().all(|progress| progress.has_reached_head)
    }

    pub fn feed(&self, feed: Feed) -> &Progress {
        &self.feeds[feed as usize]
    }
}

impl Order {
    /// The size of its lists, for [`Command::weight`](crate::command::Command::weight).
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Merge(shipment) => shipment.weight(),
            Self::Acknowledge(receipt) => receipt.unread.len() * 110,
            Self::Resend(contexts) => contexts.len() * 90,
            Self::Repair(buckets) => buckets.len() * 4,
            _ => 0,
        }
    }
}

impl State {
    pub fn partner(&self) -> Option<&Partner> {
        self.sites.partner.as_ref()
    }

    /// From this site to the partner, once they have met.
    pub fn lives(&self) -> Option<Lives> {
        self.partner()?.lives()
    }

    /// Whether this site may lack revocations, erasures or spending that its partner knows.
    pub fn is_catching_up(&self) -> bool {
        self.partner().is_some_and(|partner| partner.is_catching_up)
    }

    /// Names the partner of a state that is being restored. Its backup may be older than the partner.
    pub fn expect_partner(&mut self, site: &SiteId) {
        let partner = self
            .sites
            .partner
            .get_or_insert_with(|| Partner::new(site.clone()));
        partner.site = site.clone();
    }

    /// Ends this site's life after a restore.
    pub(super) fn end_life(&mut self) {
        if let Some(partner) = &mut self.sites.partner {
            partner.own_life = partner
                .own_life
                .filter(|_| Bug::LifeSurvivesRestore.is_planted());
            partner.is_catching_up = !Bug::RestoredSiteServes.is_planted();
            partner.share_from_ms = u64::MAX;
            partner.drill = None;
        }
    }

    pub(super) fn run_order(&mut self, step: &mut Step, order: &Order) -> Result<(), Rejection> {
        let was_catching_up = self.is_catching_up();
        let done = match order {
            Order::Pair { partner, life } => self.pair(step, partner, *life),
            Order::Meet {
                was,
                life,
                first_met,
            } => self.meet(step, *was, *life, *first_met),
            Order::NoteRival(life) => self.note_rival(step, *life),
            Order::TakeBack(life) => self.take_back(step, *life),
            Order::Merge(shipment) => self.merge(step, shipment),
            Order::Acknowledge(receipt) => self.acknowledge(step, receipt),
            Order::Resend(contexts) => self.resend(step, contexts),
            Order::Repair(buckets) => self.repair(step, buckets),
            Order::HandOver(need) => self.hand_over(step, need),
            Order::StopWaiting(turn) => self.stop_waiting(step, *turn),
            Order::DeclareLost(site) => self.declare_lost(step, site),
            Order::Drill(drill) => self.plan_drill(step, *drill),
            Order::Level(level) => self.partner_mut().map(|partner| partner.level = *level),
        };

        step.config_changed |= self.is_catching_up() != was_catching_up;
        step.applied.wakes_link = true;
        if let Some(partner) = self.partner() {
            step.save(partner);
        }
        Ok(done?)
    }

    fn pair(&mut self, step: &mut Step, site: &SiteId, life: Life) -> Result<(), Refusal> {
        if let Some(known) = self.partner()
            && known.site != *site
            && !known.met.is_empty()
            && !self.is_partner_lost()
        {
            return Err(Refusal::OtherPartner(known.site.clone()));
        }
        self.expect_partner(site);
        let partner = self.partner_mut()?;
        if partner.own_life.is_none() {
            partner.own_life = Some(life);
            // Nobody knows how much of today's share an earlier life has spent.
            partner.share_from_ms = partner.share_from_ms.min(step.at.ms());
            self.restart_feeds(step)?;
        }
        Ok(())
    }

    fn meet(
        &mut self,
        step: &mut Step,
        was: Option<Life>,
        life: Life,
        first_met: Option<Life>,
    ) -> Result<(), Refusal> {
        let is_empty = self.config.keys.is_empty();
        let partner = self.partner_mut()?;
        if partner.met.last() != was.as_ref() || partner.own_life.is_none() {
            return Err(Refusal::OtherLife);
        }
        if partner.met.contains(&life) {
            return Err(Refusal::Outdated);
        }

        if was.is_none() {
            // A site that already serves clients must not stop because another one joins.
            partner.is_catching_up |= is_empty;
            if first_met.is_some() && first_met != partner.own_life {
                // This site is a fresh installation that replaces an earlier one.
                partner.share_from_ms = step.at.ms();
            }
        }
        self.accept_life(step, life)
    }

    fn accept_life(&mut self, step: &mut Step, life: Life) -> Result<(), Refusal> {
        self.note_displaced(step);
        let partner = self.partner_mut()?;
        partner.met.push(life);
        (partner.trail_acknowledged, partner.trail_received) = (0, 0);
        let site = partner.site.clone();

        self.abandon_partner_turns(step);
        self.audit(step, Event::PartnerMet { site, life });
        self.restart_feeds(step)
    }

    fn resend(&mut self, step: &mut Step, contexts: &[ContextName]) -> Result<(), Refusal> {
        for (project, id) in contexts {
            for exchange in head_branch_first(&self.chain(project, *id)) {
                step.send(Name::from(exchange));
            }
            for part in self.attachments(project, id.0).flatten() {
                step.send(&part);
            }
        }
        Ok(())
    }

    fn plan_drill(&mut self, step: &mut Step, drill: Drill) -> Result<(), Refusal> {
        match drill.fault {
            Fault::Row => self.withhold_row(step),
            _ => self.partner_mut()?.drill = Some(drill),
        }
        self.audit(step, Event::DrillPlanned { drill });
        Ok(())
    }

    fn partner_mut(&mut self) -> Result<&mut Partner, Refusal> {
        self.sites.partner.as_mut().ok_or(Refusal::NoPartner)
    }

    /// The partner, if a message was meant for these lives.
    fn partner_in(&mut self, lives: Lives) -> Result<&mut Partner, Refusal> {
        if self.lives() != Some(lives) && !Bug::OldLifeAccepted.is_planted() {
            return Err(Refusal::OtherLife);
        }
        self.partner_mut()
    }
}

impl Wire for Partner {
    const TYPE: u16 = rows::FIRST_TYPE + 22;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Partner {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.sites.partner.iter().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.sites.partner = Some(self);
        Ok(())
    }
}
