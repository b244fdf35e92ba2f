//! The sums of bulk rows that two sites compare (`sites/digest`). They follow each change, so a
//! comparison does not read the rows.

use izar_common::blob;
use izar_common::id::ItemId;
use serde::{Deserialize, Serialize};

use super::{Bulk, Index};

/// Buckets for each class of rows.
const BUCKETS: u16 = 4096;
/// Buckets in one entry of the index, so that a flush writes few entries however many rows changed.
const GROUP: usize = 64;

/// The rows of one class whose names have the same hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Bucket(u16);

/// The order is part of the protocol between sites.
#[derive(Debug, Clone, Copy)]
pub enum Class {
    Decisions,
    Erasures,
    Rights,
    Tallies,
    Contexts,
    Items,
}

impl Class {
    /// The bucket of a row whose id has these random bits.
    pub fn bucket(self, seed: u64) -> Bucket {
        Bucket(self as u16 * BUCKETS + seed as u16 % BUCKETS)
    }

    pub fn bucket_by_name(self, name: &impl Serialize) -> Bucket {
        let json = serde_json::to_vec(name).expect("names and numbers are JSON");
        self.bucket(blob::hash(&json).short())
    }

    pub fn buckets(self) -> impl Iterator<Item = Bucket> {
        (0..BUCKETS).map(move |seed| self.bucket(seed.into()))
    }
}

impl Bulk {
    /// Adds a hash to a bucket, or removes one that was added.
    pub fn toggle(&mut self, (bucket, hash): (Bucket, u64)) {
        let bucket = usize::from(bucket.0);
        let key = Index::Sums.key().number((bucket / GROUP) as u64);
        let mut group = [0; 8 * GROUP];
        if let Some(stored) = self.value(&key) {
            group.copy_from_slice(&stored);
        }
        let sum = &mut group.as_chunks_mut::<8>().0[bucket % GROUP];
        *sum = (u64::from_be_bytes(*sum) ^ hash).to_be_bytes();
        match group == [0; 8 * GROUP] {
            true => self.unset(key),
            false => self.set(key, &group),
        }
    }

    /// Adds or removes a whole item that goes to the other site.
    pub fn toggle_item(&mut self, id: ItemId) {
        self.toggle((Class::Items.bucket(id.0.seed()), id.0.seed()));
    }

    /// The sums that are not zero.
    pub fn sums(&self) -> Vec<(Bucket, u64)> {
        let mut all = Vec::new();
        for entry in self.entries(Index::Sums.key().all()) {
            let first = entry.fields().number() as u16 * GROUP as u16;
            let group = (first..).zip(entry.value.as_chunks::<8>().0);
            all.extend(group.map(|(bucket, sum)| (Bucket(bucket), u64::from_be_bytes(*sum))));
        }
        all.retain(|(_, sum)| *sum != 0);
        all
    }
}
