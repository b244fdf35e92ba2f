//! The XOR sums of bulk rows that two sites compare for anti-entropy (`sites/digest`). They follow each change, so a
//! comparison does not read the rows.

use izar_common::blob;
use izar_common::id::ItemId;
use serde::{Deserialize, Serialize};

use super::{BulkRowTable, SecondaryIndexKind};

/// Buckets for each category of rows.
const DIGEST_BUCKETS_PER_CATEGORY: u16 = 4096;
/// Buckets in one entry of the index, so that a flush writes few entries however many rows changed.
const DIGEST_BUCKETS_PER_INDEX_ENTRY: usize = 64;

/// The rows of one category whose names have the same hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AntiEntropyBucket(u16);

/// The kinds of shared rows that have buckets of their own. The order is part of the protocol between sites.
#[derive(Debug, Clone, Copy)]
pub enum CrossSiteRowCategory {
    Decisions,
    Erasures,
    Rights,
    Tallies,
    Contexts,
    Items,
}

impl CrossSiteRowCategory {
    /// The bucket of a row whose id has these random bits.
    pub fn bucket(self, seed: u64) -> AntiEntropyBucket {
        AntiEntropyBucket(
            self as u16 * DIGEST_BUCKETS_PER_CATEGORY + seed as u16 % DIGEST_BUCKETS_PER_CATEGORY,
        )
    }

    pub fn bucket_by_name(self, name: &impl Serialize) -> AntiEntropyBucket {
        let json = serde_json::to_vec(name).expect("names and numbers are JSON");
        self.bucket(blob::hash(&json).short())
    }

    pub fn buckets(self) -> impl Iterator<Item = AntiEntropyBucket> {
        (0..DIGEST_BUCKETS_PER_CATEGORY).map(move |seed| self.bucket(seed.into()))
    }
}

impl BulkRowTable {
    /// Adds a hash to a bucket, or removes one that was added.
    pub fn toggle_digest_hash(&mut self, (bucket, hash): (AntiEntropyBucket, u64)) {
        let bucket = usize::from(bucket.0);
        let key = SecondaryIndexKind::DigestSums
            .key()
            .number((bucket / DIGEST_BUCKETS_PER_INDEX_ENTRY) as u64);
        let mut group = [0; 8 * DIGEST_BUCKETS_PER_INDEX_ENTRY];
        if let Some(stored) = self.value(&key) {
            group.copy_from_slice(&stored);
        }
        let sum = &mut group.as_chunks_mut::<8>().0[bucket % DIGEST_BUCKETS_PER_INDEX_ENTRY];
        *sum = (u64::from_be_bytes(*sum) ^ hash).to_be_bytes();
        if group == [0; 8 * DIGEST_BUCKETS_PER_INDEX_ENTRY] {
            self.unset(key)
        } else {
            self.set(key, &group)
        }
    }

    /// Adds a complete item that is shared with the other site to its bucket, or removes it.
    pub fn toggle_item_hash(&mut self, id: ItemId) {
        self.toggle_digest_hash((CrossSiteRowCategory::Items.bucket(id.0.seed()), id.0.seed()));
    }

    /// The sums that are not zero.
    pub fn digest_sums(&self) -> Vec<(AntiEntropyBucket, u64)> {
        let mut sums = Vec::new();
        for entry in self.entries(SecondaryIndexKind::DigestSums.key().prefix_range()) {
            let first = entry.fields().number() as u16 * DIGEST_BUCKETS_PER_INDEX_ENTRY as u16;
            let group = (first..).zip(entry.value.as_chunks::<8>().0);
            sums.extend(
                group.map(|(bucket, sum)| (AntiEntropyBucket(bucket), u64::from_be_bytes(*sum))),
            );
        }
        sums.retain(|(_, sum)| *sum != 0);
        sums
    }
}
