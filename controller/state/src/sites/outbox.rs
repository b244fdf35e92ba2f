//! The outbox: the names of the rows that wait in the feeds. They are on disk, because the partner can be away for
//! weeks.

use izar_common::wire::{self, WireMessage};
use izar_tables::{BulkRowTable, EncodedTableKey, SecondaryIndexKind};
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::CrossSiteRowId;
use crate::base::rows::{self, ReplicatedRow};
use crate::partner::PartnerReplicationFeed;

/// The name of a changed row, and its position in its feed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutboxEntry {
    pub name: CrossSiteRowId,
    pub position: u64,
}

impl ReplicatedState {
    /// The rows that the partner has not acknowledged, oldest first.
    pub fn unacknowledged_rows(
        &self,
        feed: PartnerReplicationFeed,
    ) -> impl Iterator<Item = CrossSiteRowId> {
        // Starting after what is acknowledged skips the deletions in the overlay.
        let acknowledged = self
            .partner()
            .map_or(0, |partner| partner.feed(feed).acknowledged);
        self.outbox_entries(feed, acknowledged)
            .map(|queued| queued.name)
    }

    /// How many rows the partner has not acknowledged. All that have yet to enter the feed after a pairing count as
    /// one.
    pub fn unacknowledged_count(&self, feed: PartnerReplicationFeed) -> usize {
        queue_length(&self.bulk, feed) + usize::from(self.is_filling_feed(feed))
    }

    /// How many erasures the partner has not acknowledged.
    pub fn unacknowledged_erasures(&self) -> usize {
        if self.partner().is_none() {
            return 0;
        }
        let queued = self
            .bulk
            .count(&counter_key(PartnerReplicationFeed::Decisions, true));
        queued as usize + usize::from(self.is_filling_feed(PartnerReplicationFeed::Decisions))
    }

    /// How many texts could not be read when they were due, and one of them.
    pub fn unread_texts(&self) -> Option<(u64, CrossSiteRowId)> {
        let example = self.queued_names_of_variant("Text").next()?;
        Some((
            self.bulk
                .count(&counter_key(PartnerReplicationFeed::Texts, true)),
            example,
        ))
    }

    /// Whether a partner exists that may lack the latest change of a row.
    pub fn is_unacknowledged(&self, name: &CrossSiteRowId) -> bool {
        self.partner().is_some_and(|partner| {
            partner.lives().is_none()
                || self.bulk.has(&outbox_key(name))
                || (matches!(name, CrossSiteRowId::Erasure(_) | CrossSiteRowId::Part(..))
                    && self.is_filling_feed(name.feed()))
        })
    }

    pub(super) fn outbox_entries(
        &self,
        feed: PartnerReplicationFeed,
        after: u64,
    ) -> impl Iterator<Item = OutboxEntry> {
        let range = positions_prefix(feed)
            .prefix_range()
            .after(positions_prefix(feed).number(after));
        let entries = self.bulk.entries(range);
        entries.map(|entry| izar_tables::decode(&entry.value))
    }

    /// The queued names of one variant of [`CrossSiteRowId`], with which their ids begin.
    pub(super) fn queued_names_of_variant(
        &self,
        variant: &str,
    ) -> impl Iterator<Item = CrossSiteRowId> + use<'_> {
        let ids =
            EncodedTableKey::row::<OutboxEntry>().bytes(format!("{{\"{variant}\":").as_bytes());
        self.bulk
            .rows(ids.prefix_range())
            .map(|queued: OutboxEntry| queued.name)
    }
}

pub(super) fn queue_length(bulk: &BulkRowTable, feed: PartnerReplicationFeed) -> usize {
    (bulk.count(&counter_key(feed, false)) + bulk.count(&counter_key(feed, true))) as usize
}

/// Gives a name its new position.
pub(super) fn enqueue(bulk: &mut BulkRowTable, journal: &mut ApplyJournal, queued: &OutboxEntry) {
    if let Some(old) = bulk.get(&outbox_key(&queued.name)) {
        index_queued(bulk, &old, -1);
    }
    bulk.save(journal, queued);
    index_queued(bulk, queued, 1);
}

pub(super) fn dequeue(bulk: &mut BulkRowTable, journal: &mut ApplyJournal, name: &CrossSiteRowId) {
    if let Some(queued) = bulk.get::<OutboxEntry>(&outbox_key(name)) {
        bulk.delete(journal, &queued);
        index_queued(bulk, &queued, -1);
    }
}

/// Removes the names whose positions are above `after`, up to `through`.
pub(super) fn dequeue_range(
    bulk: &mut BulkRowTable,
    journal: &mut ApplyJournal,
    feed: PartnerReplicationFeed,
    after: u64,
    through: u64,
) {
    let at = |position| positions_prefix(feed).number(position);
    let range = positions_prefix(feed)
        .prefix_range()
        .after(at(after))
        .through(at(through));
    for queued in bulk.rows(range).collect::<Vec<OutboxEntry>>() {
        bulk.delete(journal, &queued);
        index_queued(bulk, &queued, -1);
    }
}

fn index_queued(bulk: &mut BulkRowTable, queued: &OutboxEntry, sign: i64) {
    let feed = queued.name.feed();
    let is_reported = matches!(
        queued.name,
        CrossSiteRowId::Erasure(_) | CrossSiteRowId::Text(..)
    );
    bulk.add_to_counter(counter_key(feed, is_reported), sign);
    let key = positions_prefix(feed).number(queued.position);
    if sign > 0 {
        bulk.set(key, &wire::to_bytes(queued))
    } else {
        bulk.unset(key)
    }
}

fn outbox_key(name: &CrossSiteRowId) -> EncodedTableKey {
    EncodedTableKey::row::<OutboxEntry>().bytes(&rows::json_id(name))
}

fn positions_prefix(feed: PartnerReplicationFeed) -> EncodedTableKey {
    SecondaryIndexKind::FeedPositions.key().bytes(&[feed as u8])
}

/// Erasures and unread texts are reported to operators, so they are counted apart.
fn counter_key(feed: PartnerReplicationFeed, is_reported: bool) -> EncodedTableKey {
    SecondaryIndexKind::OutboxCount
        .key()
        .bytes(&[feed as u8, is_reported.into()])
}

impl WireMessage for OutboxEntry {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 24;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for OutboxEntry {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(&self.name)
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        index_queued(&mut state.bulk, &self, 1);
        Ok(())
    }
}
