//! Keeps the LoRA adapters of a split model's other ranks in sync with those of the worker.
//!
//! A rank gets its shard before the first step that uses an adapter. It drops the shard when the worker has dropped the
//! adapter, and before it gets another, so it stays within the same budget.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use izar_common::wire::peer::raw_bytes;
use izar_kernels::LoraWeights;
use izar_models::adapter::{LoadedLora, LoraShard, WeakLoadedLora};
use izar_models::{ForwardBatch, LAYER_PROGRESS_COUNTER};
use serde::{Deserialize, Serialize};

/// What the worker sends to another rank.
#[derive(Debug, Serialize, Deserialize)]
pub enum AdapterSyncMessage {
    /// A part of the next shard: see [`LoraWeights::to_bytes`].
    Matrices {
        product: usize,
        #[serde(with = "raw_bytes")]
        bytes: Vec<u8>,
    },
    /// The shard is complete, and steps will refer to it by this id.
    Keep(u64),
    Forget(u64),
}

/// The id of each chunk's adapter.
pub type ChunkAdapterIds = Vec<Option<u64>>;

/// The adapters that the worker has sent to the other ranks, by their ids.
#[derive(Default)]
pub struct AdaptersSentToRanks(BTreeMap<u64, WeakLoadedLora>);

/// The adapter shards that another rank has received.
#[derive(Default)]
pub struct ReceivedAdapterTable {
    incoming: LoraShard,
    by_id: BTreeMap<u64, LoadedLora>,
}

impl AdaptersSentToRanks {
    /// Sends the other ranks the changes that they need for a batch. `send_change` sends one to a rank.
    pub fn sync_for_batch(
        &mut self,
        batch: &ForwardBatch,
        rank_count: usize,
        send_change: impl Fn(usize, AdapterSyncMessage),
    ) -> ChunkAdapterIds {
        self.0.retain(|adapter_id, lora| {
            let is_dropped = lora.is_dropped();
            if is_dropped {
                (1..rank_count)
                    .for_each(|rank| send_change(rank, AdapterSyncMessage::Forget(*adapter_id)));
            }
            !is_dropped
        });
        let mut id_of = |lora: &LoadedLora| {
            if let Some((adapter_id, _)) = self.0.iter().find(|(_, sent)| sent.points_to(lora)) {
                return *adapter_id;
            }
            let adapter_id = self.0.last_key_value().map_or(0, |(last, _)| last + 1);
            for rank in 1..rank_count {
                for (product, matrices) in lora.take_shard(rank).matrices() {
                    let bytes = matrices.to_bytes();
                    send_change(rank, AdapterSyncMessage::Matrices { product, bytes });
                    // The agent must not take a large adapter for a hang.
                    LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
                }
                send_change(rank, AdapterSyncMessage::Keep(adapter_id));
            }
            self.0.insert(adapter_id, lora.downgrade());
            adapter_id
        };
        let chunks = batch.chunks.iter();
        chunks
            .map(|chunk| chunk.adapter.as_ref().map(&mut id_of))
            .collect()
    }
}

impl ReceivedAdapterTable {
    pub fn apply(&mut self, rank: usize, change: AdapterSyncMessage) {
        match change {
            AdapterSyncMessage::Matrices { product, bytes } => {
                self.incoming.add(product, LoraWeights::from_bytes(&bytes))
            }
            AdapterSyncMessage::Keep(adapter_id) => {
                let shard = std::mem::take(&mut self.incoming);
                self.by_id
                    .insert(adapter_id, LoadedLora::from_shards([(rank, shard)]));
            }
            AdapterSyncMessage::Forget(adapter_id) => drop(self.by_id.remove(&adapter_id)),
        }
    }

    /// Gives each chunk its adapter. Panics if one is missing, instead of computing without it.
    pub fn attach(&self, batch: &mut ForwardBatch, adapter_ids: ChunkAdapterIds) {
        for (chunk, adapter_id) in batch.chunks.iter_mut().zip(adapter_ids) {
            chunk.adapter = adapter_id.map(|adapter_id| self.by_id[&adapter_id].clone());
        }
    }
}
