//! The feeds: which rows the partner has not acknowledged yet, in the order of their last change.
//!
//! A feed holds names, not values. A change moves a name to the end and a deletion removes it, so the
//! backlog is never larger than the state. Acknowledged names are dropped; when either site begins a
//! new life, all rows enter the feeds again. Conversations enter a few at a time (the backfill), because
//! millions at once would stall the site.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds, RangeInclusive};

use izar_common::wire::level;
use izar_common::wire::peer::raw;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::PATIENCE_MS;
use super::merge::SharedRow;
use super::outbox::{self, Queued};
use crate::base::journal::{Move, Step};
pub use crate::base::names::Name;
use crate::base::names::{ContextName, Lives};
use crate::base::rejection::Refusal;
use crate::conversations::head_branch_first;
use crate::partner::bugs::Bug;
use crate::partner::{Feed, Progress};
use crate::{Event, State};

/// The backfill keeps this many names in the feed: a few shipments. Tests need many rounds of it.
const BACKFILL: usize = if cfg!(test) { 8 } else { 10_000 };

/// The stored rows that one entry reads to fill a feed, from feature level 2 on.
pub(super) const PAGE: usize = if cfg!(test) { 5 } else { 500 };
/// The most names in a shipment. Their rows are read under the state's lock.
const SHIPPED_NAMES: usize = 4_000;
/// Both sites read a whole context for each of its names. This many of its turns count as another name.
const TURNS_PER_NAME: usize = 16;

/// The rows of a feed between two positions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Shipment {
    pub lives: Lives,
    pub feed: Feed,
    pub after: u64,
    pub through: u64,
    /// No row followed `through` when it was made.
    pub reaches_head: bool,
    pub rows: Vec<SharedRow>,
    /// Frames of audit records, compressed by `audit::pack`.
    #[serde(with = "raw")]
    pub trail: Vec<u8>,
}

/// Says that the partner has committed a shipment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    pub lives: Lives,
    pub feed: Feed,
    pub through: u64,
    /// The last audit record that the partner has.
    pub trail: u64,
    /// When the shipment was made, if it left nothing behind.
    pub complete_at_ms: Option<u64>,
    /// The texts that it lacked.
    pub unread: Vec<Name>,
}

impl Name {
    pub(super) fn feed(&self) -> Feed {
        match self {
            Self::Decision(_) | Self::Erasure(..) | Self::Rights(_) | Self::Loss(..) => {
                Feed::Decisions
            }
            Self::Tally(..)
            | Self::Nonce(_)
            | Self::Exchange(..)
            | Self::Sheet(_)
            | Self::DroppedDays => Feed::Traffic,
            Self::Text(..) | Self::Part(..) => Feed::Texts,
        }
    }
}

impl Shipment {
    /// An upper bound of its size in bytes.
    pub fn weight(&self) -> usize {
        self.trail.len() + self.rows.iter().map(SharedRow::weight).sum::<usize>()
    }

    /// Its receipt, if it was made at `made_ms` with these `records` outstanding, and the partner now has
    /// the audit trail through `trail`.
    pub fn receipt(&self, records: &RangeInclusive<u64>, made_ms: u64, trail: u64) -> Receipt {
        let unread: Vec<_> = self
            .rows
            .iter()
            .filter_map(|row| match row {
                SharedRow::Exchange(exchange, sealed) if sealed.is_empty() => {
                    Some(Name::text(exchange))
                }
                SharedRow::Part(part, sealed) if sealed.is_empty() => Some(part.into()),
                _ => None,
            })
            .collect();
        let is_complete = self.reaches_head
            && (self.feed != Feed::Texts || unread.is_empty())
            && (records.is_empty() || trail >= *records.end());
        Receipt {
            lives: self.lives,
            feed: self.feed,
            through: self.through,
            trail,
            complete_at_ms: (is_complete || Bug::LagResetEarly.is_planted()).then_some(made_ms),
            unread,
        }
    }
}

impl State {
    /// The next shipment of a feed, with at most `bytes` of rows (but at least one row), and the audit
    /// records that may travel with it. The caller adds those, and the texts of exchanges.
    pub fn next_shipment(
        &self,
        feed: Feed,
        bytes: usize,
    ) -> Option<(Shipment, RangeInclusive<u64>)> {
        self.shipment_after(feed, self.partner()?.feed(feed).acknowledged, bytes)
    }

    /// The rows that follow a shipment which is still on its way, if there are any. They may be sent once the
    /// partner has merged `earlier`, and acknowledged once that is acknowledged.
    pub fn following_shipment(
        &self,
        earlier: &Shipment,
        bytes: usize,
    ) -> Option<(Shipment, RangeInclusive<u64>)> {
        // A receipt can put texts back into their feed, whose end is therefore unknown before it.
        if earlier.reaches_head || earlier.feed != Feed::Traffic {
            return None;
        }
        self.shipment_after(earlier.feed, earlier.through, bytes)
            .filter(|(next, _)| next.lives == earlier.lives && !next.rows.is_empty())
    }

    fn shipment_after(
        &self,
        feed: Feed,
        after: u64,
        bytes: usize,
    ) -> Option<(Shipment, RangeInclusive<u64>)> {
        let partner = self.partner()?;
        let progress = partner.feed(feed);
        progress.pending_since_ms?;
        let mut shipment = Shipment {
            lives: partner.lives()?,
            feed,
            after,
            through: progress.head,
            reaches_head: (feed != Feed::Traffic || partner.backfill.is_none())
                && !self.is_filling(feed),
            rows: Vec::new(),
            trail: Vec::new(),
        };

        let mut weight = 0;
        let mut names = 0;
        let mut owners = BTreeSet::new();
        for Queued { name, position } in self.queued(feed, after) {
            // Names from earlier lives can be ahead of the backfill, and so of their parents.
            let is_early = match (&name, &partner.backfill) {
                (Name::Exchange(project, id, _) | Name::Text(project, id, _), Some(from)) => {
                    (from.as_ref(), Bound::Unbounded).contains(&(project.clone(), *id))
                }
                _ => false,
            };
            let row = self.shared_row(&name).filter(|_| !is_early);
            let wipes = self.wipes_to_ship(row.as_ref(), &mut owners);
            weight += wipes
                .iter()
                .chain(&row)
                .map(SharedRow::weight)
                .sum::<usize>();
            let is_full = row.is_some() && weight > bytes && !shipment.rows.is_empty();
            if is_full || names >= SHIPPED_NAMES {
                (shipment.through, shipment.reaches_head) = (position - 1, false);
                break;
            }
            shipment.rows.extend(wipes.into_iter().chain(row));
            names += self.shipping_cost(&name);
        }

        // Records never overtake rows, so the acknowledgement of a turn's record covers its conversation.
        let has_trail = feed == Feed::Traffic
            && (shipment.reaches_head || Bug::TrailOvertakesRows.is_planted());
        let last = if has_trail { self.audit_seq() } else { 0 };
        Some((shipment, partner.trail_acknowledged + 1..=last))
    }

    /// What a name counts against [`SHIPPED_NAMES`].
    fn shipping_cost(&self, name: &Name) -> usize {
        let (Name::Exchange(project, id, _) | Name::Text(project, id, _)) = name else {
            return 1;
        };
        let turns = self.most_turns(project, *id);
        match self.is_erasing(project) {
            // Each turn is then looked up among the erasures.
            true => 1 + turns,
            false => 1 + turns / TURNS_PER_NAME,
        }
    }

    /// Gives the rows that a step has changed their new positions.
    pub(crate) fn advance_feeds(&mut self, step: &mut Step) {
        let Some(mut moves) = step.moves.take() else {
            return;
        };
        let from = self.partner().and_then(|partner| partner.backfill.as_ref());
        let rest = from.and_then(|from| self.backfill(from.as_ref(), &mut moves));
        let Some(partner) = &mut self.partner else {
            return;
        };
        let before = partner.feeds;
        if std::mem::replace(&mut partner.backfill, rest).is_some() {
            // The shipment that ends the backfill is due even if the last contexts have expired.
            partner.feeds[Feed::Traffic as usize].head += 1;
        }

        // The turns of one key all change the same tally.
        moves.dedup();
        for change in moves {
            match change {
                Move::Out(name) => outbox::dequeue(&mut self.bulk, step, &name),
                Move::ToEnd(name) => {
                    let progress = &mut partner.feeds[name.feed() as usize];
                    progress.head += 1;
                    step.applied.wakes_link |= name.feed() == Feed::Decisions;
                    let queued = Queued {
                        name,
                        position: progress.head,
                    };
                    outbox::enqueue(&mut self.bulk, step, &queued);
                }
            }
        }

        // Only a prompt acknowledgement ends `is_behind`, so even an empty shipment is due.
        let has_records =
            self.head.audit.written.size > partner.trail_acknowledged || partner.is_behind;
        for (feed, progress) in Feed::ALL.into_iter().zip(&mut partner.feeds) {
            let is_pending =
                progress.head > progress.acknowledged || (feed == Feed::Traffic && has_records);
            progress.pending_since_ms =
                is_pending.then(|| progress.pending_since_ms.unwrap_or(step.at.ms()));
        }
        if partner.feeds != before {
            step.save(partner);
        }
    }

    /// Adds the next contexts to `moves`. Returns where the rest begins.
    fn backfill(
        &self,
        from: Bound<&ContextName>,
        moves: &mut Vec<Move>,
    ) -> Option<Bound<ContextName>> {
        // A new exchange must not overtake its parent.
        let rest = (from, Bound::Unbounded);
        moves.retain(|change| match change {
            Move::ToEnd(Name::Exchange(project, id, _)) => !rest.contains(&(project.clone(), *id)),
            _ => true,
        });
        let mut room = BACKFILL.saturating_sub(outbox::queue_length(&self.bulk, Feed::Traffic));
        if self.level() >= level::SECOND {
            room = room.min(PAGE);
        }
        let enough = moves.len() + room;
        for chain in self.chains(from) {
            if moves.len() >= enough {
                return Some(Bound::Included(chain[0].context_name()));
            }
            moves.extend(head_branch_first(&chain).map(|exchange| Move::ToEnd(exchange.into())));
        }
        None
    }

    /// Starts both directions from zero, with every shared row.
    pub(super) fn restart_feeds(&mut self, step: &mut Step) -> Result<(), Refusal> {
        // From level 2 on, what is queued stays in its place, because it can be too much for one entry.
        let is_paged = self.level() >= level::SECOND;
        let partner = self.partner_mut()?;
        if partner.lives().is_none() {
            return Ok(());
        }
        partner.backfill = Some(Bound::Unbounded);
        for progress in &mut partner.feeds {
            *progress = Progress {
                // Even an empty feed has one shipment, which tells the partner that it has everything.
                head: if is_paged { progress.head + 1 } else { 1 },
                pending_since_ms: progress.pending_since_ms,
                received: if Bug::PositionSharedByLives.is_planted() {
                    progress.received
                } else {
                    0
                },
                ..Progress::default()
            };
        }
        if is_paged {
            step.moves = Some(self.resident_names().map(Move::ToEnd).collect());
            for feed in Feed::ALL {
                self.end_walk(step, feed);
            }
            self.begin_walk(step, Feed::Decisions, None);
            self.begin_walk(step, Feed::Traffic, None);
            self.begin_walk(step, Feed::Texts, None);
            return Ok(());
        }
        for feed in Feed::ALL {
            outbox::dequeue_range(&mut self.bulk, step, feed, 0, u64::MAX);
        }
        step.moves = Some(self.names_but_exchanges().map(Move::ToEnd).collect());
        Ok(())
    }

    pub(super) fn acknowledge(
        &mut self,
        step: &mut Step,
        receipt: &Receipt,
    ) -> Result<(), Refusal> {
        let audit_seq = self.audit_seq();
        let partner = self.partner_in(receipt.lives)?;
        if receipt.trail > audit_seq {
            return Err(Refusal::Outdated);
        }
        partner.trail_acknowledged = partner.trail_acknowledged.max(receipt.trail);
        if !receipt.unread.is_empty() && !Bug::UnreadTextForgotten.is_planted() {
            let since_ms = partner.feed(receipt.feed).pending_since_ms;
            let texts = &mut partner.feeds[Feed::Texts as usize];
            texts.pending_since_ms = texts.pending_since_ms.or(since_ms);
            receipt
                .unread
                .iter()
                .cloned()
                .for_each(|text| step.send(text));
        }
        let progress = &mut partner.feeds[receipt.feed as usize];
        let before = progress.acknowledged;
        progress.acknowledged = before.max(receipt.through);
        progress.pending_since_ms = progress.pending_since_ms.max(receipt.complete_at_ms);

        let is_prompt = receipt
            .complete_at_ms
            .is_some_and(|made_ms| step.at.ms() < made_ms + PATIENCE_MS);
        if receipt.feed == Feed::Traffic && is_prompt && std::mem::take(&mut partner.is_behind) {
            self.audit(step, Event::PartnerCaughtUp);
            self.end_loss(step);
        }
        outbox::dequeue_range(&mut self.bulk, step, receipt.feed, before, receipt.through);
        self.continue_walk(step, receipt.feed);
        if Bug::TombstoneDropped.is_planted() {
            let tombstones = self
                .sites
                .decisions
                .extract_if(.., |_, decision| decision.is_tombstone());
            tombstones.for_each(|(_, tombstone)| step.delete(&tombstone));
        }

        Ok(())
    }
}

/// The changes in one direction that are not acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.sites.feed.Backlog")]
pub struct Backlog {
    pub rows: u64,
    pub records: u64,
    /// No missing change is older. Without contact, at least the time since the last one.
    pub lag_ms: u64,
}

impl Backlog {
    /// What the partner of a site lacks.
    pub fn of(state: &State, now_ms: u64) -> Self {
        let Some(partner) = state.partner() else {
            return Self::default();
        };
        let oldest_ms = partner
            .feeds
            .iter()
            .filter_map(|feed| feed.pending_since_ms)
            .min();
        Self {
            rows: Feed::ALL
                .iter()
                .map(|feed| state.unacknowledged_count(*feed) as u64)
                .sum(),
            records: state.audit_seq().saturating_sub(partner.trail_acknowledged),
            lag_ms: oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms)),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.rows == 0 && self.records == 0
    }
}
