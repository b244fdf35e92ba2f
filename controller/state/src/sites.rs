//! The replicated state's part in running two sites as one. Pure; `izar_cluster::sites` does the I/O.
//!
//! Nothing has a single owner across sites. A changed row enters a `feed`, travels to the partner in
//! a shipment, and is merged there by a rule that gives the same result in any order (`merge`).
//! `decisions` has the rules for what operators change, `turns` copies the
//! audit trail, and `digest` finds rows that differ despite all this.

pub mod conflicts;
mod dates;
pub mod decisions;
pub mod digest;
pub mod feed;
pub mod merge;
pub(crate) mod outbox;
mod rivals;
mod turns;
pub(crate) mod walk;
mod wipes;

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{SiteId, TurnId};
use izar_common::wire::{Tagged, level};
use izar_tables::sums;
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::names::{self, ContextName, Loss, Name};
pub use crate::base::names::{Drill, Fault, Life, Lives, Replication};
pub use crate::base::rejection::Refusal;
use crate::base::rejection::Rejection;
use crate::conversations::head_branch_first;
use crate::{Event, State};
use feed::{Receipt, Shipment};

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
    Repair(BTreeSet<sums::Bucket>),
    /// Gives the partner a part of this site's share of a quota.
    HandOver(names::Need),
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

/// The versions of what operators have decided.
#[derive(Debug, Default)]
pub(crate) struct Sites {
    /// Also kept without a partner, so that a backup from that time cannot undo later changes.
    decisions: BTreeMap<names::Subject, decisions::Decision>,
    conflicts: Vec<Tagged<conflicts::RecentConflict>>,
}

impl Order {
    /// The feature level that knows it.
    pub(crate) fn level(&self) -> u16 {
        match self {
            Self::Pair { .. }
            | Self::Meet { .. }
            | Self::Acknowledge(..)
            | Self::Resend(..)
            | Self::Repair(..)
            | Self::HandOver(..)
            | Self::StopWaiting(..)
            | Self::DeclareLost(..)
            | Self::Drill(..)
            | Self::Level(..) => level::FIRST,
            Self::NoteRival(_) | Self::TakeBack(_) => level::THIRD,
            Self::Merge(shipment) => shipment
                .rows
                .iter()
                .map(merge::SharedRow::level)
                .fold(level::FIRST, u16::max),
        }
    }

    /// The size of its lists, for [`Command::weight`](crate::command::Command::weight).
    pub(crate) fn weight(&self) -> usize {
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
    pub(crate) fn run_order(&mut self, step: &mut Step, order: &Order) -> Result<(), Rejection> {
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
            Order::Level(level) => {
                if self.ledger.gaps.dropped_through.is_some() {
                    step.send(Name::DroppedDays);
                }
                self.partner_mut().map(|partner| partner.level = *level)
            }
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

    fn declare_lost(&mut self, step: &mut Step, site: &SiteId) -> Result<(), Refusal> {
        let partner = self.partner_mut()?;
        if partner.site != *site {
            return Err(Refusal::OtherPartner(partner.site.clone()));
        }
        (partner.is_catching_up, partner.is_behind) = (false, true);
        if !self.is_partner_lost() {
            let loss = Loss {
                site: site.clone(),
                from_ms: step.at.ms(),
                until_ms: None,
            };
            step.send(&loss);
            self.merge_loss(step, &loss);
            self.abandon_partner_turns(step);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
