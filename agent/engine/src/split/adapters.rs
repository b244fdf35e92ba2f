//! Keeps the adapters of a split model's processes in step with those of the worker.
//!
//! A process gets its share before the first step that uses an adapter. It forgets the share when the
//! worker has dropped the adapter, and before it gets another, so it stays within the same budget.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use izar_common::wire::peer::raw;
use izar_kernels::LowRank;
use izar_models::adapter::{Lora, Share, WeakLora};
use izar_models::{Batch, LAYERS};
use serde::{Deserialize, Serialize};

/// What the worker tells another process.
#[derive(Debug, Serialize, Deserialize)]
pub enum Change {
    /// A part of the next share: see [`LowRank::to_bytes`].
    Matrices {
        product: usize,
        #[serde(with = "raw")]
        bytes: Vec<u8>,
    },
    /// The share is complete, and steps will refer to it by this number.
    Keep(u64),
    Forget(u64),
}

/// The number of each chunk's adapter.
pub type Numbers = Vec<Option<u64>>;

/// The adapters that the worker has sent, by their numbers.
#[derive(Default)]
pub struct Sent(BTreeMap<u64, WeakLora>);

/// The shares that another process has.
#[derive(Default)]
pub struct Received {
    next: Share,
    kept: BTreeMap<u64, Lora>,
}

impl Sent {
    /// Prepares the others among `size` processes for a batch. `tell` sends a change to a rank.
    pub fn prepare(&mut self, batch: &Batch, size: usize, tell: impl Fn(usize, Change)) -> Numbers {
        self.0.retain(|number, lora| {
            let is_dropped = lora.is_dropped();
            if is_dropped {
                (1..size).for_each(|rank| tell(rank, Change::Forget(*number)));
            }
            !is_dropped
        });
        let mut number_of = |lora: &Lora| {
            if let Some((number, _)) = self.0.iter().find(|(_, sent)| sent.is(lora)) {
                return *number;
            }
            let number = self.0.last_key_value().map_or(0, |(last, _)| last + 1);
            for rank in 1..size {
                for (product, matrices) in lora.take_share(rank).matrices() {
                    let bytes = matrices.to_bytes();
                    tell(rank, Change::Matrices { product, bytes });
                    // The agent must not take a large adapter for a hang.
                    LAYERS.fetch_add(1, Relaxed);
                }
                tell(rank, Change::Keep(number));
            }
            self.0.insert(number, lora.downgrade());
            number
        };
        let chunks = batch.chunks.iter();
        chunks
            .map(|chunk| chunk.adapter.as_ref().map(&mut number_of))
            .collect()
    }
}

impl Received {
    pub fn apply(&mut self, rank: usize, change: Change) {
        match change {
            Change::Matrices { product, bytes } => {
                self.next.add(product, LowRank::from_bytes(&bytes))
            }
            Change::Keep(number) => {
                let share = std::mem::take(&mut self.next);
                self.kept.insert(number, Lora::of([(rank, share)]));
            }
            Change::Forget(number) => drop(self.kept.remove(&number)),
        }
    }

    /// Gives each chunk its adapter. Panics if one is missing, instead of computing without it.
    pub fn attach(&self, batch: &mut Batch, numbers: Numbers) {
        for (chunk, number) in batch.chunks.iter_mut().zip(numbers) {
            chunk.adapter = number.map(|number| self.kept[&number].clone());
        }
    }
}
