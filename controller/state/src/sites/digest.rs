//! Anti-entropy: a digest of the shared rows, which finds differences that the feeds have missed, such as conversations
//! that a wrong clock has expired. Sending the rows of a bucket again repairs it.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::{blob, wire};
pub use izar_tables::sums::AntiEntropyBucket;
use izar_tables::sums::CrossSiteRowCategory;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names::{CalendarDay, CrossSiteRowId};
use crate::base::rejection::CrossSiteRejection;
use crate::erasures::ErasureRecord;
use crate::partner::PartnerReplicationFeed;
use crate::{AuditEvent, ReplicatedState, SharedReplicatedState};

/// A feed with more names than this leaves hardly any bucket to compare, so they are not read.
const MAX_BACKLOG_ROWS_FOR_ANTI_ENTROPY: usize = 50_000;

/// The cutoff that keeps rows out of a digest if one site may have expired them already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AntiEntropyExpiryCutoff {
    /// Rows count if they expire after this time.
    pub expires_ms: u64,
    /// Usage and rights count from this day on.
    pub day: CalendarDay,
}

/// The XOR of the row hashes in each bucket; `None` while one of its rows is unacknowledged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AntiEntropyDigest(BTreeMap<AntiEntropyBucket, Option<u64>>);

impl CrossSiteRowId {
    /// Nonces have no bucket: they expire before a repair could help. Nor have rows that an older partner is not sent.
    pub(super) fn bucket(&self) -> Option<AntiEntropyBucket> {
        Some(match self {
            CrossSiteRowId::Decision(_) | CrossSiteRowId::Loss(..) => {
                CrossSiteRowCategory::Decisions.bucket_by_name(self)
            }
            CrossSiteRowId::Erasure(name) => ErasureRecord::digest_bucket(name),
            CrossSiteRowId::Rights(_) => CrossSiteRowCategory::Rights.bucket_by_name(self),
            CrossSiteRowId::Tally(..) => CrossSiteRowCategory::Tallies.bucket_by_name(self),
            // Ids are random. A whole conversation is in one bucket, so that parents are sent first.
            CrossSiteRowId::Exchange(_, context, _) => {
                CrossSiteRowCategory::Contexts.bucket(context.0.seed())
            }
            CrossSiteRowId::Part(_, item, _) => CrossSiteRowCategory::Items.bucket(item.0.seed()),
            CrossSiteRowId::Sheet(name) => name.bucket(),
            CrossSiteRowId::Nonce(_)
            | CrossSiteRowId::Text(..)
            | CrossSiteRowId::DroppedDays
            | CrossSiteRowId::ShareFact(_)
            | CrossSiteRowId::CachedTokens(_)
            | CrossSiteRowId::Leave(_)
            | CrossSiteRowId::Revocations(_) => {
                return None;
            }
        })
    }
}

impl PartnerReplicationFeed {
    /// The categories of its rows. The rows of the first one are on disk.
    fn row_categories(self) -> &'static [CrossSiteRowCategory] {
        match self {
            Self::Decisions => &[
                CrossSiteRowCategory::Erasures,
                CrossSiteRowCategory::Decisions,
                CrossSiteRowCategory::Rights,
            ],
            Self::Traffic => &[
                CrossSiteRowCategory::Contexts,
                CrossSiteRowCategory::Tallies,
            ],
            Self::Texts => &[CrossSiteRowCategory::Items],
        }
    }
}

impl AntiEntropyDigest {
    /// The buckets that differ, each with a hash of the difference. That stays the same while other rows
    /// in the bucket change.
    pub fn differences(&self, other: &Self) -> BTreeSet<(AntiEntropyBucket, u64)> {
        let difference = |bucket: &AntiEntropyBucket| {
            let [ours, theirs] =
                [self, other].map(|digest| digest.0.get(bucket).copied().unwrap_or(Some(0)));
            (ours? != theirs?).then_some((*bucket, ours? ^ theirs?))
        };
        self.0
            .keys()
            .chain(other.0.keys())
            .filter_map(difference)
            .collect()
    }

    /// The number of buckets that cannot be compared now.
    pub fn incomparable_buckets(&self) -> usize {
        self.0.values().filter(|hash| hash.is_none()).count()
    }

    fn toggle(&mut self, (bucket, hash): (AntiEntropyBucket, u64)) {
        if let Some(sum) = self.0.entry(bucket).or_insert(Some(0)) {
            *sum ^= hash;
        }
    }

    fn add_row(&mut self, name: CrossSiteRowId, row: &impl wire::WireMessage) {
        if let Some(bucket) = name.bucket() {
            self.toggle((bucket, blob::hash(&wire::to_bytes(row)).short()));
        }
    }

    fn mark_incomparable(&mut self, buckets: impl Iterator<Item = AntiEntropyBucket>) {
        self.0.extend(buckets.map(|bucket| (bucket, None)));
    }
}

impl SharedReplicatedState {
    /// Like [`ReplicatedState::shared_digest`], but it reads the disk without the lock.
    pub fn shared_digest(&self, cutoff: AntiEntropyExpiryCutoff) -> AntiEntropyDigest {
        let (digest, detached) =
            self.read(|state| (state.digest_of_resident_rows(cutoff), state.detached_copy()));
        detached.add_bulk_rows_to_digest(digest, cutoff)
    }
}

impl ReplicatedState {
    /// The digest of the shared rows. Of the bulk rows, it reads only those that are queued or expire before the
    /// cutoff.
    pub fn shared_digest(&self, cutoff: AntiEntropyExpiryCutoff) -> AntiEntropyDigest {
        self.add_bulk_rows_to_digest(self.digest_of_resident_rows(cutoff), cutoff)
    }

    fn add_bulk_rows_to_digest(
        &self,
        mut digest: AntiEntropyDigest,
        cutoff: AntiEntropyExpiryCutoff,
    ) -> AntiEntropyDigest {
        let date = self.site_date.date.as_ref();
        let cutoff_ms = date.map_or(cutoff.expires_ms, |date| date.to_date_ms(cutoff.expires_ms));
        let contexts = self.contexts_expiring_by(cutoff_ms);
        let exchanges = contexts.flat_map(|(project, id)| self.chain(&project, id));
        let erasures = self.erasures_expiring_by(cutoff.expires_ms);
        let left_out = exchanges
            .map(|exchange| exchange.digest_contribution())
            .chain(erasures.map(|erasure| erasure.digest_contribution()));
        for summand in self.bulk.digest_sums().into_iter().chain(left_out) {
            digest.toggle(summand);
        }
        digest.0.retain(|_, sum| *sum != Some(0));
        if date.is_some_and(|date| !date.is_trusted) {
            // The sites need not agree on what has expired.
            digest.mark_incomparable(CrossSiteRowCategory::Contexts.buckets());
        }

        for feed in PartnerReplicationFeed::ALL {
            if self.is_filling_feed(feed)
                || self.unacknowledged_count(feed) > MAX_BACKLOG_ROWS_FOR_ANTI_ENTROPY
            {
                digest.mark_incomparable(
                    feed.row_categories()
                        .iter()
                        .flat_map(|category| category.buckets()),
                );
            } else {
                digest.mark_incomparable(
                    self.unacknowledged_rows(feed)
                        .filter_map(|name| name.bucket()),
                );
            }
        }
        if self.has_pending_erasures() {
            digest.mark_incomparable(
                CrossSiteRowCategory::Contexts
                    .buckets()
                    .chain(CrossSiteRowCategory::Items.buckets()),
            );
        }
        digest
    }

    fn digest_of_resident_rows(&self, cutoff: AntiEntropyExpiryCutoff) -> AntiEntropyDigest {
        let mut digest = AntiEntropyDigest::default();
        for (setting_id, decision) in &self.sites.decisions {
            digest.add_row(CrossSiteRowId::Decision(setting_id.clone()), decision);
        }
        for loss in self.losses() {
            digest.add_row(loss.into(), loss);
        }
        for (grant, rights) in self
            .quota_grants
            .all()
            .iter()
            .filter(|(grant, _)| grant.day >= cutoff.day)
        {
            digest.add_row(CrossSiteRowId::Rights(grant.clone()), rights);
        }
        for tally in self.tallies(cutoff.day..=CalendarDay(u32::MAX)) {
            digest.add_row(tally.into(), tally);
        }
        digest
    }

    pub(super) fn resend_buckets(
        &mut self,
        journal: &mut ApplyJournal,
        buckets: &BTreeSet<AntiEntropyBucket>,
    ) -> Result<(), CrossSiteRejection> {
        self.partner_mut()?.repairs += 1;
        let differs = |name: &CrossSiteRowId| {
            name.bucket()
                .is_some_and(|bucket| buckets.contains(&bucket))
        };
        if self.level() < wire::level::FEATURE_LEVEL_2 {
            self.shared_row_names()
                .filter(differs)
                .for_each(|name| journal.queue_for_partner(name));
        } else {
            self.resident_row_names()
                .filter(differs)
                .for_each(|name| journal.queue_for_partner(name));
            for feed in PartnerReplicationFeed::ALL {
                if feed.row_categories()[0]
                    .buckets()
                    .any(|bucket| buckets.contains(&bucket))
                {
                    self.begin_resync(journal, feed, Some(buckets.clone()));
                }
            }
        }
        self.audit(
            journal,
            AuditEvent::SitesDiffered {
                buckets: buckets.len() as u64,
            },
        );
        Ok(())
    }
}
