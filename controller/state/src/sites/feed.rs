//! The replication feeds: which rows the partner has not acknowledged yet, in the order of their last change.
//!
//! A feed holds names, not values. A change moves a name to the end and a deletion removes it, so the
//! backlog is never larger than the state. Acknowledged names are dropped; when either site begins a
//! new life, all rows enter the feeds again. Conversations enter a few at a time (the backfill), because
//! millions at once would stall the site.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds, RangeInclusive};

use izar_common::wire::level;
use izar_common::wire::peer::raw_bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::PARTNER_ACK_TIMEOUT_MS;
use super::merge::SiteSharedRow;
use super::outbox::{self, OutboxEntry};
use crate::base::journal::{ApplyJournal, ReplicationFeedRowChange};
pub use crate::base::names::CrossSiteRowId;
use crate::base::names::{QualifiedConversationId, SenderReceiverSiteLives};
use crate::base::rejection::CrossSiteRejection;
use crate::conversations::head_branch_first;
use crate::partner::bugs::PlantedSiteBug;
use crate::partner::joining::JoiningMark;
use crate::partner::{PartnerFeedProgress, PartnerReplicationFeed};
use crate::{AuditEvent, ReplicatedState};

/// The backfill keeps this many names in the feed: a few shipments. Tests need many rounds of it.
const MAX_QUEUED_FEED_BACKFILL_ROWS: usize = if cfg!(test) { 8 } else { 10_000 };

/// The stored rows that one entry reads to fill a feed, from feature level 2 on.
pub(super) const FEED_BACKFILL_ROWS_PER_ENTRY: usize = if cfg!(test) { 5 } else { 500 };
/// The most names in a shipment. Their rows are read under the state's lock.
const MAX_ROWS_PER_REPLICATION_BATCH: usize = 4_000;
/// Both sites read a whole context for each of its names. This many of its turns count as another name.
const TURNS_PER_REPLICATION_BATCH_ROW: usize = 16;

/// A batch for the partner: the rows of a feed between two positions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CrossSiteRowBatch {
    pub lives: SenderReceiverSiteLives,
    pub feed: PartnerReplicationFeed,
    pub after: u64,
    pub through: u64,
    /// No row followed `through` when it was made.
    pub reaches_head: bool,
    pub rows: Vec<SiteSharedRow>,
    /// Frames of audit records, compressed by `audit::pack`.
    #[serde(with = "raw_bytes")]
    pub trail: Vec<u8>,
}

/// Acknowledges that the partner has committed a shipment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrossSiteRowBatchAck {
    pub lives: SenderReceiverSiteLives,
    pub feed: PartnerReplicationFeed,
    pub through: u64,
    /// The last audit record that the partner has.
    pub trail: u64,
    /// When the shipment was made, if no row or record was left to send after it.
    pub complete_at_ms: Option<u64>,
    /// The texts that the shipment lacked, because the sender could not read them.
    pub unread: Vec<CrossSiteRowId>,
}

impl CrossSiteRowId {
    pub(super) fn feed(&self) -> PartnerReplicationFeed {
        match self {
            Self::Decision(_)
            | Self::Erasure(..)
            | Self::Rights(_)
            | Self::Loss(..)
            | Self::ShareFact(_)
            | Self::Leave(_)
            | Self::Revocations(_) => PartnerReplicationFeed::Decisions,
            Self::Tally(..)
            | Self::Nonce(_)
            | Self::Exchange(..)
            | Self::Sheet(_)
            | Self::CachedTokens(_)
            | Self::DroppedDays => PartnerReplicationFeed::Traffic,
            Self::Text(..) | Self::Part(..) => PartnerReplicationFeed::Texts,
        }
    }
}

impl CrossSiteRowBatch {
    /// An upper bound of its size in bytes.
    pub fn weight(&self) -> usize {
        self.trail.len() + self.rows.iter().map(SiteSharedRow::weight).sum::<usize>()
    }

    /// The acknowledgement of this shipment, if it was made at `made_ms` with these `records` outstanding, and the
    /// partner now has the audit trail through `trail`.
    pub fn to_ack(
        &self,
        records: &RangeInclusive<u64>,
        made_ms: u64,
        trail: u64,
    ) -> CrossSiteRowBatchAck {
        let unread: Vec<_> = self
            .rows
            .iter()
            .filter_map(|row| match row {
                SiteSharedRow::Exchange(exchange, sealed) if sealed.is_empty() => {
                    Some(CrossSiteRowId::text_of(exchange))
                }
                SiteSharedRow::Part(part, sealed) if sealed.is_empty() => Some(part.into()),
                _ => None,
            })
            .collect();
        let is_complete = self.reaches_head
            && (self.feed != PartnerReplicationFeed::Texts || unread.is_empty())
            && (records.is_empty() || trail >= *records.end());
        CrossSiteRowBatchAck {
            lives: self.lives,
            feed: self.feed,
            through: self.through,
            trail,
            complete_at_ms: (is_complete || PlantedSiteBug::LagResetEarly.is_planted())
                .then_some(made_ms),
            unread,
        }
    }
}

impl ReplicatedState {
    /// The next shipment of a feed, with at most `max_bytes` of rows (but at least one row), and the audit records that
    /// may travel with it. The caller adds those, and the texts of exchanges.
    pub fn next_shipment(
        &self,
        feed: PartnerReplicationFeed,
        max_bytes: usize,
    ) -> Option<(CrossSiteRowBatch, RangeInclusive<u64>)> {
        self.shipment_after(feed, self.partner()?.feed(feed).acknowledged, max_bytes)
    }

    /// The rows that follow a shipment which is still on its way, if there are any. They may be sent once the
    /// partner has merged `earlier`, and acknowledged once that is acknowledged.
    pub fn following_shipment(
        &self,
        earlier: &CrossSiteRowBatch,
        max_bytes: usize,
    ) -> Option<(CrossSiteRowBatch, RangeInclusive<u64>)> {
        // An acknowledgement can put texts back into their feed, so the end of that feed is unknown until it arrives.
        if earlier.reaches_head || earlier.feed != PartnerReplicationFeed::Traffic {
            return None;
        }
        self.shipment_after(earlier.feed, earlier.through, max_bytes)
            .filter(|(next, _)| next.lives == earlier.lives && !next.rows.is_empty())
    }

    fn shipment_after(
        &self,
        feed: PartnerReplicationFeed,
        after: u64,
        max_bytes: usize,
    ) -> Option<(CrossSiteRowBatch, RangeInclusive<u64>)> {
        let partner = self.partner()?;
        let progress = partner.feed(feed);
        progress.pending_since_ms?;
        let mut shipment = CrossSiteRowBatch {
            lives: partner.lives()?,
            feed,
            after,
            through: progress.head,
            reaches_head: (feed != PartnerReplicationFeed::Traffic || partner.backfill.is_none())
                && !self.is_filling_feed(feed),
            rows: Vec::new(),
            trail: Vec::new(),
        };

        let mut weight = 0;
        let mut cost = 0;
        let mut owners = BTreeSet::new();
        for OutboxEntry { name, position } in self.outbox_entries(feed, after) {
            // Names from earlier lives can be ahead of the backfill, and so of their parents.
            let is_early = match (&name, &partner.backfill) {
                (
                    CrossSiteRowId::Exchange(project, id, _) | CrossSiteRowId::Text(project, id, _),
                    Some(from),
                ) => (from.as_ref(), Bound::Unbounded).contains(&(project.clone(), *id)),
                _ => false,
            };
            let row = self.shared_row(&name).filter(|_| !is_early);
            let wipes = self.wipes_to_ship(row.as_ref(), &mut owners);
            weight += wipes
                .iter()
                .chain(&row)
                .map(SiteSharedRow::weight)
                .sum::<usize>();
            let is_full = row.is_some() && weight > max_bytes && !shipment.rows.is_empty();
            if is_full || cost >= MAX_ROWS_PER_REPLICATION_BATCH {
                shipment.through = position - 1;
                shipment.reaches_head = false;
                break;
            }
            shipment.rows.extend(wipes.into_iter().chain(row));
            cost += self.shipping_cost(&name);
        }

        // Records never overtake rows, so the acknowledgement of a turn's record covers its conversation.
        let has_trail = feed == PartnerReplicationFeed::Traffic
            && (shipment.reaches_head || PlantedSiteBug::TrailOvertakesRows.is_planted());
        let last = if has_trail { self.audit_seq() } else { 0 };
        Some((shipment, partner.trail_acknowledged + 1..=last))
    }

    /// What a name counts against [`MAX_ROWS_PER_REPLICATION_BATCH`].
    fn shipping_cost(&self, name: &CrossSiteRowId) -> usize {
        let (CrossSiteRowId::Exchange(project, id, _) | CrossSiteRowId::Text(project, id, _)) =
            name
        else {
            return 1;
        };
        let turns = self.turn_count_bound(project, *id);
        if self.is_erasing(project) {
            // Each turn is then looked up among the erasures.
            1 + turns
        } else {
            1 + turns / TURNS_PER_REPLICATION_BATCH_ROW
        }
    }

    /// Moves the rows that a batch has changed to the end of the feeds, the queues of rows to send to the partner site.
    pub(crate) fn advance_partner_feeds(&mut self, journal: &mut ApplyJournal) {
        let Some(mut moves) = journal.feed_updates.take() else {
            return;
        };
        let from = self.partner().and_then(|partner| partner.backfill.as_ref());
        let rest = from.and_then(|from| self.advance_backfill(from.as_ref(), &mut moves));
        let Some(partner) = &mut self.partner else {
            return;
        };
        let before = partner.feeds;
        if std::mem::replace(&mut partner.backfill, rest).is_some() {
            // The shipment that ends the backfill is due even if the last contexts have expired.
            partner.feeds[PartnerReplicationFeed::Traffic as usize].head += 1;
        }

        // The turns of one key all change the same tally.
        moves.dedup();
        for change in moves {
            match change {
                ReplicationFeedRowChange::Remove(name) => {
                    outbox::dequeue(&mut self.bulk, journal, &name)
                }
                ReplicationFeedRowChange::MoveToEnd(name) => {
                    let progress = &mut partner.feeds[name.feed() as usize];
                    progress.head += 1;
                    journal.output.wakes_partner_link |=
                        name.feed() == PartnerReplicationFeed::Decisions;
                    let queued = OutboxEntry {
                        name,
                        position: progress.head,
                    };
                    outbox::enqueue(&mut self.bulk, journal, &queued);
                }
            }
        }

        // Only a prompt acknowledgement ends `is_behind`, so even an empty shipment is due.
        let has_records =
            self.head.audit.written.size > partner.trail_acknowledged || partner.is_behind;
        for (feed, progress) in PartnerReplicationFeed::ALL
            .into_iter()
            .zip(&mut partner.feeds)
        {
            let is_pending = progress.head > progress.acknowledged
                || (feed == PartnerReplicationFeed::Traffic && has_records);
            progress.pending_since_ms = is_pending.then(|| {
                progress
                    .pending_since_ms
                    .unwrap_or(journal.proposed_at.ms())
            });
        }
        if partner.feeds != before {
            journal.save(partner);
        }
    }

    /// Adds the next contexts to `moves`. Returns where the rest begins.
    fn advance_backfill(
        &self,
        from: Bound<&QualifiedConversationId>,
        moves: &mut Vec<ReplicationFeedRowChange>,
    ) -> Option<Bound<QualifiedConversationId>> {
        // A new exchange must not overtake its parent.
        let rest = (from, Bound::Unbounded);
        moves.retain(|change| match change {
            ReplicationFeedRowChange::MoveToEnd(CrossSiteRowId::Exchange(project, id, _)) => {
                !rest.contains(&(project.clone(), *id))
            }
            _ => true,
        });
        let mut free_slots = MAX_QUEUED_FEED_BACKFILL_ROWS.saturating_sub(outbox::queue_length(
            &self.bulk,
            PartnerReplicationFeed::Traffic,
        ));
        if self.level() >= level::FEATURE_LEVEL_2 {
            free_slots = free_slots.min(FEED_BACKFILL_ROWS_PER_ENTRY);
        }
        let max_moves = moves.len() + free_slots;
        for chain in self.chains(from) {
            if moves.len() >= max_moves {
                return Some(Bound::Included(chain[0].qualified_context_id()));
            }
            moves.extend(
                head_branch_first(&chain)
                    .map(|exchange| ReplicationFeedRowChange::MoveToEnd(exchange.into())),
            );
        }
        None
    }

    /// Starts both directions from zero, with every shared row.
    pub(super) fn restart_feeds(
        &mut self,
        journal: &mut ApplyJournal,
    ) -> Result<(), CrossSiteRejection> {
        // From level 2 on, queued names keep their positions, because there can be too many for one entry.
        let is_paged = self.level() >= level::FEATURE_LEVEL_2;
        let partner = self.partner_mut()?;
        if partner.lives().is_none() {
            return Ok(());
        }
        partner.backfill = Some(Bound::Unbounded);
        for progress in &mut partner.feeds {
            *progress = PartnerFeedProgress {
                // Even an empty feed has one shipment, which tells the partner that it has everything.
                head: if is_paged { progress.head + 1 } else { 1 },
                pending_since_ms: progress.pending_since_ms,
                received: if PlantedSiteBug::PositionSharedByLives.is_planted() {
                    progress.received
                } else {
                    0
                },
                ..PartnerFeedProgress::default()
            };
        }
        if is_paged {
            journal.feed_updates = Some(
                self.resident_row_names()
                    .map(ReplicationFeedRowChange::MoveToEnd)
                    .collect(),
            );
            for feed in PartnerReplicationFeed::ALL {
                self.end_resync(journal, feed);
            }
            self.begin_resync(journal, PartnerReplicationFeed::Decisions, None);
            self.begin_resync(journal, PartnerReplicationFeed::Traffic, None);
            self.begin_resync(journal, PartnerReplicationFeed::Texts, None);
            return Ok(());
        }
        for feed in PartnerReplicationFeed::ALL {
            outbox::dequeue_range(&mut self.bulk, journal, feed, 0, u64::MAX);
        }
        journal.feed_updates = Some(
            self.row_names_without_exchanges()
                .map(ReplicationFeedRowChange::MoveToEnd)
                .collect(),
        );
        Ok(())
    }

    pub(super) fn apply_shipment_ack(
        &mut self,
        journal: &mut ApplyJournal,
        ack: &CrossSiteRowBatchAck,
    ) -> Result<(), CrossSiteRejection> {
        let audit_seq = self.audit_seq();
        let stays_away = self.is_partner_staying_away();
        let partner = self.partner_for_lives(ack.lives)?;
        if ack.trail > audit_seq {
            return Err(CrossSiteRejection::Outdated);
        }
        partner.trail_acknowledged = partner.trail_acknowledged.max(ack.trail);
        if !ack.unread.is_empty() && !PlantedSiteBug::UnreadTextForgotten.is_planted() {
            let since_ms = partner.feed(ack.feed).pending_since_ms;
            let texts = &mut partner.feeds[PartnerReplicationFeed::Texts as usize];
            texts.pending_since_ms = texts.pending_since_ms.or(since_ms);
            ack.unread
                .iter()
                .cloned()
                .for_each(|text| journal.queue_for_partner(text));
        }
        let progress = &mut partner.feeds[ack.feed as usize];
        let before = progress.acknowledged;
        progress.acknowledged = before.max(ack.through);
        progress.pending_since_ms = progress.pending_since_ms.max(ack.complete_at_ms);

        let is_prompt = ack
            .complete_at_ms
            .is_some_and(|made_ms| journal.proposed_at.ms() < made_ms + PARTNER_ACK_TIMEOUT_MS);
        if ack.feed == PartnerReplicationFeed::Traffic
            && is_prompt
            && !stays_away
            && std::mem::take(&mut partner.is_behind)
        {
            self.audit(journal, AuditEvent::PartnerCaughtUp);
            self.joining.remove(journal, &JoiningMark::PartnerIsJoining);
            self.end_partner_loss(journal);
        }
        outbox::dequeue_range(&mut self.bulk, journal, ack.feed, before, ack.through);
        self.continue_resync(journal, ack.feed);
        if PlantedSiteBug::TombstoneDropped.is_planted() {
            let tombstones = self
                .sites
                .decisions
                .extract_if(.., |_, decision| decision.is_tombstone());
            tombstones.for_each(|(_, tombstone)| journal.delete(&tombstone));
        }

        Ok(())
    }
}

/// The changes in one direction that are not acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicationBacklog {
    pub rows: u64,
    pub records: u64,
    /// No missing change is older. Without contact, at least the time since the last one.
    pub lag_ms: u64,
}

impl ReplicationBacklog {
    /// What the partner of a site lacks.
    pub fn of(state: &ReplicatedState, now_ms: u64) -> Self {
        let Some(partner) = state.partner() else {
            return Self::default();
        };
        let oldest_ms = partner
            .feeds
            .iter()
            .filter_map(|feed| feed.pending_since_ms)
            .min();
        let own_records = state.audit_seq().saturating_sub(partner.trail_acknowledged);
        Self {
            rows: PartnerReplicationFeed::ALL
                .iter()
                .map(|feed| state.unacknowledged_count(*feed) as u64)
                .sum(),
            records: own_records.saturating_add(state.unreturned_record_count()),
            lag_ms: oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms)),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.rows == 0 && self.records == 0
    }
}
