//! A resync puts bulk rows into their feed a page at a time, after a pairing and for a repair. From feature level 2 on.
//!
//! Each page makes a shipment due, even an empty one, and its acknowledgement brings the next page. So a resync is as
//! fast as the link, and pauses while the link is down.

use std::collections::BTreeSet;

use izar_common::wire::{Extensible, WireMessage};
use izar_tables::EncodedTableKey;
use izar_tables::sums::AntiEntropyBucket;
use serde::{Deserialize, Serialize};

use super::feed::FEED_BACKFILL_ROWS_PER_ENTRY;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::CrossSiteRowId;
use crate::base::rows::{self, ReplicatedRow};
use crate::conversations::{ConversationExchange, head_branch_first};
use crate::erasures::ErasureRecord;
use crate::items::ProjectItemPart;
use crate::partner::PartnerReplicationFeed;
use crate::turns::usage::archive::MonthlyUsageSheet;
use crate::turns::usage::cached::CachedTokenRow;

/// The row of an unfinished resync of a feed's bulk rows.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FeedResyncRow(Extensible<FeedResyncCursor>);

#[derive(Debug, Serialize, Deserialize)]
struct FeedResyncCursor {
    feed: PartnerReplicationFeed,
    /// The key of the row to continue at.
    next: Vec<u8>,
    /// What a repair sends; `None` after a pairing, which sends all.
    buckets: Option<BTreeSet<AntiEntropyBucket>>,
}

/// The key of a row, and the names to send for it.
struct RowToResync {
    key: Vec<u8>,
    names: Vec<CrossSiteRowId>,
}

impl ReplicatedState {
    /// Whether rows that the partner has never had are still to enter a feed.
    pub(super) fn is_filling_feed(&self, feed: PartnerReplicationFeed) -> bool {
        self.stored_resync(feed)
            .is_some_and(|resync| resync.0.buckets.is_none())
    }

    /// Has no effect while the feed has a resync. The next comparison of digests finds what still differs after it.
    pub(super) fn begin_resync(
        &mut self,
        journal: &mut ApplyJournal,
        feed: PartnerReplicationFeed,
        buckets: Option<BTreeSet<AntiEntropyBucket>>,
    ) {
        if self.stored_resync(feed).is_none() {
            let next = match (feed, &buckets) {
                // After a pairing, the backfill sends the conversations.
                (PartnerReplicationFeed::Traffic, None) => {
                    EncodedTableKey::row::<MonthlyUsageSheet>().0
                }
                _ => Vec::new(),
            };
            self.send_resync_page(
                journal,
                FeedResyncCursor {
                    feed,
                    next,
                    buckets,
                },
            );
        }
    }

    /// Sends the cached tokens that a partner could not read until now. They are the last rows of their feed.
    pub(super) fn resend_cached_tokens(&mut self, journal: &mut ApplyJournal) {
        if self.lives().is_none() || self.cached_token_row_names().next().is_none() {
            return;
        }
        let feed = PartnerReplicationFeed::Traffic;
        let mut next = EncodedTableKey::row::<CachedTokenRow>().0;
        // A pairing's resync goes on. A repair gives way, and the next comparison of digests begins it again.
        if let Some(FeedResyncRow(Extensible(cursor))) = self.stored_resync(feed)
            && cursor.buckets.is_none()
        {
            next = next.min(cursor.next);
        }
        self.send_resync_page(
            journal,
            FeedResyncCursor {
                feed,
                next,
                buckets: None,
            },
        );
        self.make_shipment_due(feed);
    }

    pub(super) fn continue_resync(
        &mut self,
        journal: &mut ApplyJournal,
        feed: PartnerReplicationFeed,
    ) {
        if let Some(FeedResyncRow(Extensible(cursor))) = self.stored_resync(feed) {
            self.send_resync_page(journal, cursor);
            self.make_shipment_due(feed);
        }
    }

    pub(super) fn end_resync(&mut self, journal: &mut ApplyJournal, feed: PartnerReplicationFeed) {
        if let Some(resync) = self.stored_resync(feed) {
            self.bulk.delete(journal, &resync);
        }
    }

    fn stored_resync(&self, feed: PartnerReplicationFeed) -> Option<FeedResyncRow> {
        self.bulk
            .get(&EncodedTableKey::row::<FeedResyncRow>().bytes(&[feed as u8]))
    }

    fn make_shipment_due(&mut self, feed: PartnerReplicationFeed) {
        if let Some(partner) = &mut self.partner {
            partner.feeds[feed as usize].head += 1;
        }
    }

    fn send_resync_page(&mut self, journal: &mut ApplyJournal, cursor: FeedResyncCursor) {
        let is_wanted = |name: &CrossSiteRowId| match &cursor.buckets {
            Some(buckets) => name
                .bucket()
                .is_some_and(|bucket| buckets.contains(&bucket)),
            None => true,
        };
        let mut rows_read = 0;
        let mut next = None;
        for RowToResync { key, names } in
            self.scan_for_resync(cursor.feed, EncodedTableKey(cursor.next.clone()))
        {
            if rows_read >= FEED_BACKFILL_ROWS_PER_ENTRY {
                next = Some(key);
                break;
            }
            rows_read += names.len().max(1);
            let wanted = names.into_iter().filter(is_wanted);
            wanted.for_each(|name| journal.queue_for_partner(name));
        }
        let Some(next) = next else {
            return self.end_resync(journal, cursor.feed);
        };
        self.make_shipment_due(cursor.feed);
        self.bulk.save(
            journal,
            &FeedResyncRow(Extensible(FeedResyncCursor { next, ..cursor })),
        );
    }

    fn scan_for_resync(
        &self,
        feed: PartnerReplicationFeed,
        from: EncodedTableKey,
    ) -> Box<dyn Iterator<Item = RowToResync> + '_> {
        match feed {
            PartnerReplicationFeed::Decisions => {
                let erasures = self.bulk.rows(
                    EncodedTableKey::row::<ErasureRecord>()
                        .prefix_range()
                        .from(from),
                );
                Box::new(erasures.map(|record: ErasureRecord| RowToResync {
                    key: rows::key(&record),
                    names: vec![CrossSiteRowId::from(&record)],
                }))
            }
            PartnerReplicationFeed::Traffic => {
                let sheets = self.bulk.rows(
                    EncodedTableKey::row::<MonthlyUsageSheet>()
                        .prefix_range()
                        .from(from.clone()),
                );
                let sheets = sheets.map(|sheet: MonthlyUsageSheet| RowToResync {
                    key: rows::key(&sheet),
                    names: vec![CrossSiteRowId::from(&sheet)],
                });
                let cached = self.bulk.rows(
                    EncodedTableKey::row::<CachedTokenRow>()
                        .prefix_range()
                        .from(from.clone()),
                );
                let cached = cached.map(|row: CachedTokenRow| RowToResync {
                    key: rows::key(&row),
                    names: vec![CrossSiteRowId::CachedTokens(row.0.0.name)],
                });
                let chains = self.chains_in(
                    EncodedTableKey::row::<ConversationExchange>()
                        .prefix_range()
                        .from(from),
                );
                let chains = chains.map(|chain| {
                    let names = head_branch_first(&chain)
                        .map(CrossSiteRowId::from)
                        .collect();
                    RowToResync {
                        key: rows::key(&chain[0]),
                        names,
                    }
                });
                Box::new(chains.chain(sheets).chain(cached))
            }
            PartnerReplicationFeed::Texts => {
                let parts = self.bulk.rows(
                    EncodedTableKey::row::<ProjectItemPart>()
                        .prefix_range()
                        .from(from),
                );
                Box::new(parts.map(|part: ProjectItemPart| {
                    let name = self
                        .is_part_exported(&part)
                        .then(|| CrossSiteRowId::from(&part));
                    RowToResync {
                        key: rows::key(&part),
                        names: Vec::from_iter(name),
                    }
                }))
            }
        }
    }
}

impl WireMessage for FeedResyncRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 40;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for FeedResyncRow {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        [self.0.feed as u8]
    }

    fn load(self, _: &mut ReplicatedState) -> Result<(), rows::Error> {
        Ok(())
    }
}
