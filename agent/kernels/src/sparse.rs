//! Sparse attention: an indexer scores all cached keys cheaply, and a token attends to the top k of them.
//!
//! [`SparseKvCache`] and [`IndexerProjections`] also serve windowed attention. Many scores are exactly zero, so
//! ties are common; the lowest position wins. Source: DeepSeek-V3.2 (2025), section 2.1.

mod visible;

use burn::tensor::{Tensor, s};
use half::f16;
use half::slice::HalfFloatSliceExt;
use izar_formats::model::config;

use crate::cpu::memory::zeros;
use crate::cpu::scaling::ProfileSection;
use crate::cpu::sparse::AttentionKeySlice;
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::host::top_k_indexes;
use crate::{
    AttentionMetadata, BLOCK_TOKENS, ComputeBackend, DeviceOps, KvCacheFormat, LayerNorm, Linear,
    LinearInput, MlaShape, values,
};
pub use visible::{KvEntrySubset, VisibleKeys};

/// A paged KV cache with one entry for every `ratio` tokens. An entry lies in the block of its last token, because the
/// earlier blocks may be shared.
#[derive(Debug)]
pub struct SparseKvCache {
    storage: SparseKvStorage,
    pub width: usize,
    ratio: usize,
}

#[derive(Debug)]
enum SparseKvStorage {
    F16(Vec<f16>),
    F32(Vec<f32>),
    #[cfg(feature = "gpu")]
    Gpu(Box<cuda::GpuKvCache>),
}

/// The projections to an indexer's queries and to the weights of its heads.
#[derive(Debug)]
pub struct IndexerProjections {
    pub shape: config::SparseIndexerSpec,
    pub query: Linear,
    pub head_weights: Linear,
}

/// MLA over selected positions (DeepSeek Sparse Attention), with its KV cache.
#[derive(Debug)]
pub struct SparseMla {
    pub shape: MlaShape,
    /// Without an indexer, the layer uses the selection of an earlier layer.
    pub indexer: Option<LightningIndexer>,
    pub kv_cache: SparseKvCache,
}

/// An indexer that computes and caches its own keys.
#[derive(Debug)]
pub struct LightningIndexer {
    pub projections: IndexerProjections,
    pub key: Linear,
    pub key_norm: LayerNorm,
    pub key_cache: SparseKvCache,
    /// How many of a head's first channels are rotated. For `interleaved` see [`DeviceOps::apply_rope`].
    pub rotary_dim: usize,
    pub interleaved: bool,
}

/// The positions that each row of a step attends to.
#[derive(Debug)]
pub enum TopKPositions {
    Host(Vec<Vec<usize>>),
    #[cfg(feature = "gpu")]
    Gpu(cuda::BlockTable),
}

impl SparseKvStorage {
    fn new(
        ops: &DeviceOps,
        format: KvCacheFormat,
        blocks: usize,
        block_size: usize,
        width: usize,
    ) -> Self {
        match &ops.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => match format {
                KvCacheFormat::F16 => Self::F16(zeros(blocks * block_size * width)),
                KvCacheFormat::F32 => Self::F32(zeros(blocks * block_size * width)),
                KvCacheFormat::Bf16 => unreachable!("only GPUs have caches in bf16"),
            },
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                Self::Gpu(cuda::GpuKvCache::new(gpu, format, blocks, block_size, width).into())
            }
        }
    }
}

impl SparseKvCache {
    pub fn new(
        ops: &DeviceOps,
        format: KvCacheFormat,
        blocks: usize,
        ratio: usize,
        width: usize,
    ) -> Self {
        Self {
            storage: SparseKvStorage::new(ops, format, blocks, BLOCK_TOKENS.div_ceil(ratio), width),
            width,
            ratio,
        }
    }

    /// Clears and copies blocks before a step.
    pub fn prepare_blocks(&mut self, blocks_to_clear: &[u32], block_copies: &[(u32, u32)]) {
        let size = BLOCK_TOKENS.div_ceil(self.ratio) * self.width;
        match &mut self.storage {
            SparseKvStorage::F16(numbers) => {
                clear_and_copy_blocks(numbers, size, blocks_to_clear, block_copies)
            }
            SparseKvStorage::F32(numbers) => {
                clear_and_copy_blocks(numbers, size, blocks_to_clear, block_copies)
            }
            #[cfg(feature = "gpu")]
            SparseKvStorage::Gpu(kv_cache) => {
                kv_cache.clear_blocks(blocks_to_clear);
                kv_cache.copy_blocks(block_copies);
            }
        }
    }

    /// Stores `rows`, `[locations, width]`. A location is a sequence's block table and the index of an entry.
    pub fn store(&mut self, locations: &[(&[u32], usize)], rows: &[f32]) {
        let width = self.width;
        let slots: Vec<_> = locations
            .iter()
            .map(|(blocks, entry)| Self::slot(self.ratio, blocks, *entry))
            .collect();
        let slots_and_rows = slots.iter().zip(rows.chunks_exact(width));
        match &mut self.storage {
            SparseKvStorage::F16(numbers) => {
                slots_and_rows.for_each(|(slot, row)| {
                    numbers[slot * width..][..width].convert_from_f32_slice(row)
                });
            }
            SparseKvStorage::F32(numbers) => {
                slots_and_rows
                    .for_each(|(slot, row)| numbers[slot * width..][..width].copy_from_slice(row));
            }
            #[cfg(feature = "gpu")]
            SparseKvStorage::Gpu(_) => unreachable!("a GPU writes its entries itself"),
        }
    }

    /// The storage of a cache that is on a GPU.
    #[cfg(feature = "gpu")]
    pub fn on_gpu(&self) -> &cuda::GpuKvCache {
        match &self.storage {
            SparseKvStorage::Gpu(kv_cache) => kv_cache,
            _ => unreachable!("a model has caches of its own backend"),
        }
    }

    /// An entry of the sequence with this `block_table`. Not on a GPU.
    fn get(&self, block_table: &[u32], entry: usize) -> AttentionKeySlice<'_> {
        // With a constant ratio there are no divisions, which take a third as long as scoring the entry.
        let slot = match self.ratio {
            1 => Self::slot(1, block_table, entry),
            2 => Self::slot(2, block_table, entry),
            4 => Self::slot(4, block_table, entry),
            ratio => Self::slot(ratio, block_table, entry),
        };
        match &self.storage {
            SparseKvStorage::F16(numbers) => {
                AttentionKeySlice::F16(&numbers[slot * self.width..][..self.width])
            }
            SparseKvStorage::F32(numbers) => {
                AttentionKeySlice::F32(&numbers[slot * self.width..][..self.width])
            }
            #[cfg(feature = "gpu")]
            SparseKvStorage::Gpu(_) => unreachable!("a GPU reads its entries itself"),
        }
    }

    /// The slot of an entry of the sequence with this `block_table`.
    pub fn slot(ratio: usize, block_table: &[u32], entry: usize) -> usize {
        let last = (entry + 1) * ratio - 1;
        block_table[last / BLOCK_TOKENS] as usize * BLOCK_TOKENS.div_ceil(ratio)
            + last % BLOCK_TOKENS / ratio
    }

    /// The block size for a block table: the entries in each block if all have equally many, and otherwise 1.
    pub fn table_block_size(ratio: usize) -> usize {
        if BLOCK_TOKENS.is_multiple_of(ratio) {
            BLOCK_TOKENS / ratio
        } else {
            1
        }
    }
}

impl IndexerProjections {
    pub fn bytes(&self) -> usize {
        self.query.bytes() + self.head_weights.bytes()
    }
}

impl SparseMla {
    pub fn prepare_blocks(&mut self, blocks_to_clear: &[u32], block_copies: &[(u32, u32)]) {
        if let Some(indexer) = &mut self.indexer {
            indexer
                .key_cache
                .prepare_blocks(blocks_to_clear, block_copies);
        }
        self.kv_cache.prepare_blocks(blocks_to_clear, block_copies);
    }

    /// Like [`DeviceOps::attend_mla`], for the positions that the indexer selects. Its `inputs` are the layer's own,
    /// `[rows, hidden]`, and that of the query projection, `[rows, q_rank]`.
    pub fn attend(
        &mut self,
        ops: &DeviceOps,
        inputs: [LinearInput; 2],
        queries: Tensor<3>,
        new_kv: Tensor<2>,
        metadata: &AttentionMetadata,
        top_k_positions: &mut Option<TopKPositions>,
    ) -> Tensor<3> {
        if let Some(indexer) = &mut self.indexer {
            *top_k_positions = Some(indexer.select(ops, inputs, metadata));
        }
        match top_k_positions
            .as_ref()
            .expect("the first layer has an indexer")
        {
            TopKPositions::Host(selected) => {
                self.attend_on_host(ops, queries, new_kv, selected, metadata)
            }
            #[cfg(feature = "gpu")]
            TopKPositions::Gpu(selected) => {
                let latents = self.kv_cache.on_gpu();
                latents.store(new_kv, &metadata.on_gpu().block_table);
                latents.attend_mla(self.shape, queries, selected)
            }
        }
    }

    fn attend_on_host(
        &mut self,
        ops: &DeviceOps,
        queries: Tensor<3>,
        new_kv: Tensor<2>,
        selected: &[Vec<usize>],
        metadata: &AttentionMetadata,
    ) -> Tensor<3> {
        let shape = self.shape;
        let locations = row_locations(metadata);
        let queries = values(queries);
        self.kv_cache.store(&locations, &values(new_kv));
        let rows = locations
            .iter()
            .zip(selected)
            .map(|((block_table, _), selected)| VisibleKeys {
                window: &[],
                block_table,
                entries: KvEntrySubset::Listed(selected),
            });
        let out = ops.attend_visible(
            shape,
            queries,
            None,
            Some(&self.kv_cache),
            &Vec::from_iter(rows),
        );
        ops.tensor(out, [locations.len(), shape.heads, shape.value_dim])
    }

    pub fn bytes(&self) -> usize {
        self.indexer.as_ref().map_or(0, |indexer| {
            indexer.projections.bytes() + indexer.key.bytes()
        })
    }
}

impl LightningIndexer {
    /// Stores the index keys, and returns the positions that each row attends to.
    fn select(
        &mut self,
        ops: &DeviceOps,
        inputs: [LinearInput; 2],
        metadata: &AttentionMetadata,
    ) -> TopKPositions {
        match &ops.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                self.select_on_host(ops, inputs, metadata)
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => self.select_on_gpu(ops, inputs, metadata),
        }
    }

    #[cfg(feature = "gpu")]
    fn select_on_gpu(
        &self,
        ops: &DeviceOps,
        [x, query_latent]: [LinearInput; 2],
        metadata: &AttentionMetadata,
    ) -> TopKPositions {
        let config::SparseIndexerSpec {
            heads,
            head_dim,
            top_k,
        } = self.projections.shape;
        let rows = x.rows.dims()[0];
        let block_table = &metadata.on_gpu().block_table;
        // The GPU's RoPE leaves the channels beyond the metadata's pairs alone.
        let rotated = |x: Tensor<2>, heads| {
            ops.apply_rope(
                x.reshape([rows, heads, head_dim]),
                metadata,
                self.interleaved,
            )
        };
        let key_cache = self.key_cache.on_gpu();
        let key = ops.layer_norm(self.key.forward(x.clone()), &self.key_norm);
        key_cache.store(rotated(key, 1).reshape([rows, head_dim]), block_table);
        let queries = rotated(self.projections.query.forward(query_latent), heads);
        let scores = key_cache.index_scores(
            queries,
            self.projections.head_weights.forward(x),
            block_table,
        );
        TopKPositions::Gpu(key_cache.gpu().select_top_k(scores, block_table, top_k))
    }

    fn select_on_host(
        &mut self,
        ops: &DeviceOps,
        [x, query_latent]: [LinearInput; 2],
        metadata: &AttentionMetadata,
    ) -> TopKPositions {
        let config::SparseIndexerSpec {
            heads,
            head_dim,
            top_k,
        } = self.projections.shape;
        let _section = ProfileSection::Indexer.enter();
        let locations = row_locations(metadata);
        let rotary_dim = self.rotary_dim;
        // Unlike the attention itself, the indexer rotates its first channels.
        let rotated = |x: Tensor<2>, heads: usize| {
            let x = x.reshape([locations.len(), heads, head_dim]);
            let first = ops.apply_rope(
                x.clone().slice(s![.., .., 0..rotary_dim]),
                metadata,
                self.interleaved,
            );
            values(x.slice_assign(s![.., .., 0..rotary_dim], first))
        };
        let keys = rotated(
            ops.layer_norm(self.key.forward(x.clone()), &self.key_norm),
            1,
        );
        self.key_cache.store(&locations, &keys);

        let queries = rotated(self.projections.query.forward(query_latent), heads);
        let weights = values(self.projections.head_weights.forward(x));
        // A row that keeps all of its positions needs no scores.
        let rows = locations.iter().map(|&(blocks, position)| {
            (
                blocks,
                KvEntrySubset::First(if position < top_k { 0 } else { position + 1 }),
            )
        });
        let select = |row: usize, scores: &[f32]| match scores {
            [] => (0..=locations[row].1).collect(),
            _ => top_k_indexes(scores, top_k),
        };
        let selected = ops.score_entries(
            &self.key_cache,
            &queries,
            &weights,
            &Vec::from_iter(rows),
            select,
        );
        TopKPositions::Host(selected)
    }
}

/// The block table and the position of each row.
fn row_locations(metadata: &AttentionMetadata) -> Vec<(&[u32], usize)> {
    metadata
        .spans()
        .iter()
        .flat_map(|span| {
            span.positions()
                .map(|position| (&span.block_table[..], position))
        })
        .collect()
}

fn clear_and_copy_blocks<T: Copy + Default>(
    numbers: &mut [T],
    block_len: usize,
    blocks_to_clear: &[u32],
    block_copies: &[(u32, u32)],
) {
    let block_range = |block: &u32| *block as usize * block_len..(*block as usize + 1) * block_len;
    blocks_to_clear
        .iter()
        .for_each(|block| numbers[block_range(block)].fill(T::default()));
    block_copies
        .iter()
        .for_each(|(from, to)| numbers.copy_within(block_range(from), block_range(to).start));
}
