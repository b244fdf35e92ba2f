//! Compresses each group of tokens into one entry of the KV cache, and makes the entry's indexer key.

use izar_formats::model::config::family::deepseek_v4::DEEPSEEK_V4;
use izar_formats::model::config::{KvCompressionSpec, LayerSpec};
use izar_kernels::Linear;
use izar_kernels::cpu::memory::recycle_buffer;
use izar_kernels::cpu::pool;
use izar_kernels::host::entries::compress;
use izar_kernels::host::{RopeAngles, add_scaled, rms_norm};
use izar_kernels::sparse::SparseKvCache;

use super::vector::HostDeviceVector;
use super::{V4StepState, windowed_spec};
use crate::layers::{AxisShard, LayerLoader};
use crate::{Error, ForwardBatch};

/// The KV entries that one layer writes, and their compressor.
pub struct KvCompressorAndCaches {
    pub compressor: KvCompressor,
    pub entries: SparseKvCache,
    pub indexer_cache: Option<IndexerKeyCache>,
}

/// The indexer's keys of the entries.
pub struct IndexerKeyCache {
    pub key_source: IndexerKeySource,
    pub keys: SparseKvCache,
}

#[allow(clippy::large_enum_variant, reason = "a layer has only one")]
pub enum IndexerKeySource {
    /// V4 compresses the tokens a second time.
    Tokens(KvCompressor),
    /// V4.1 projects the entry before its rotation, and normalizes the result.
    Entry(Linear, HostDeviceVector),
}

pub struct KvCompressor {
    pub spec: KvCompressionSpec,
    /// The outputs are values, then their gates, each `[groups, dim]`. At ratio 1 there are no gates.
    pub projection: Linear,
    /// Added to the gates, by the position in the group: `[ratio, groups, dim]`. Only in V4.
    pub position_bias: Option<HostDeviceVector>,
    pub norm: HostDeviceVector,
}

impl KvCompressorAndCaches {
    /// `name` is that of the attention. Returns `None` for a layer that writes no entries.
    pub fn load(
        loader: &LayerLoader<'_>,
        name: &str,
        spec: &LayerSpec,
    ) -> Result<Option<Self>, Error> {
        let compression = windowed_spec(spec).compression;
        if !compression.compresses {
            return Ok(None);
        }
        let dim = spec.head_dim();
        let mut indexer_cache = None;
        if let Some(indexer) = spec.indexer {
            let name = |part| format!("{name}.indexer.{part}");
            let key_source = if *loader.config.family == DEEPSEEK_V4 {
                IndexerKeySource::Tokens(KvCompressor::load(
                    loader,
                    &name("compressor"),
                    compression,
                    indexer.head_dim,
                )?)
            } else {
                IndexerKeySource::Entry(
                    loader.load_projection(
                        &name("wk"),
                        AxisShard::full(indexer.head_dim),
                        AxisShard::full(dim),
                    )?,
                    HostDeviceVector::load(loader, &name("k_norm.weight"), &[indexer.head_dim])?,
                )
            };
            indexer_cache = Some(IndexerKeyCache {
                key_source,
                keys: loader.new_sparse_cache(compression.ratio, indexer.head_dim),
            });
        }
        Ok(Some(Self {
            compressor: KvCompressor::load(
                loader,
                &format!("{name}.compressor"),
                compression,
                dim,
            )?,
            entries: loader.new_sparse_cache(compression.ratio, dim),
            indexer_cache,
        }))
    }

    pub fn prepare_blocks(&mut self, batch: &ForwardBatch) {
        self.entries
            .prepare_blocks(&batch.blocks_to_clear, &batch.block_copies);
        self.indexer_cache.iter_mut().for_each(|index| {
            index
                .keys
                .prepare_blocks(&batch.blocks_to_clear, &batch.block_copies)
        });
    }

    /// Stores the entries of the groups that end in this step. `x` is `[rows, hidden]`.
    pub fn store_entries(&mut self, step: &mut V4StepState<'_>, x: &[f32], frequencies: &[f32]) {
        let ratio = self.compressor.spec.ratio;
        let store = |step: &V4StepState<'_>, cache: &mut SparseKvCache, mut new: Vec<f32>| {
            let ends = step
                .rows
                .iter()
                .filter(|row| (row.position + 1).is_multiple_of(ratio));
            let mut slots = Vec::new();
            for (row, new) in ends.zip(new.chunks_exact_mut(cache.width)) {
                // An entry has the position of its group's first token.
                RopeAngles::new(frequencies, row.position + 1 - ratio).rotate(new, cache.width);
                slots.push((row.block_table, row.position / ratio));
            }
            cache.store(&slots, &new);
        };
        let entries = self.compressor.compress(step, x);
        if let Some(IndexerKeyCache { key_source, keys }) = &mut self.indexer_cache {
            let new = match key_source {
                IndexerKeySource::Tokens(compressor) => compressor.compress(step, x),
                IndexerKeySource::Entry(projection, norm) => {
                    let mut keys = projection.forward_on_host(step.ops, &entries);
                    rms_norm(&mut keys, norm, step.norm_epsilon);
                    keys
                }
            };
            store(step, keys, new);
        }
        store(step, &mut self.entries, entries);
        // The last selection was among another layer's entries.
        step.rows
            .iter_mut()
            .for_each(|row| row.selected_entries = None);
    }

    pub fn weight_bytes(&self) -> usize {
        let index = self
            .indexer_cache
            .as_ref()
            .map_or(0, |index| match &index.key_source {
                IndexerKeySource::Tokens(KvCompressor { projection, .. })
                | IndexerKeySource::Entry(projection, _) => projection.bytes(),
            });
        self.compressor.projection.bytes() + index
    }
}

impl KvCompressor {
    fn load(
        loader: &LayerLoader<'_>,
        name: &str,
        spec: KvCompressionSpec,
        dim: usize,
    ) -> Result<Self, Error> {
        let config = loader.config;
        let width = spec.groups() * dim;
        let [values, gates, bias, norm] =
            ["wkv", "wgate", "ape", "norm.weight"].map(|part| format!("{name}.{part}"));
        let projections = &[(&values[..], width), (&gates[..], width)][..spec.ratio.min(2)];
        let has_bias = *config.family == DEEPSEEK_V4 && spec.ratio > 1;
        Ok(Self {
            spec,
            projection: loader.load_linear(
                loader.options.weight_format,
                projections,
                config.hidden_size,
                false,
            )?,
            position_bias: has_bias
                .then(|| HostDeviceVector::load(loader, &bias, &[spec.ratio, width]))
                .transpose()?,
            norm: HostDeviceVector::load(loader, &norm, &[dim])?,
        })
    }

    /// Returns a normalized entry for each row that ends a group, `[groups, dim]`.
    fn compress(&self, step: &mut V4StepState<'_>, x: &[f32]) -> Vec<f32> {
        let ratio = self.spec.ratio;
        let dim = self.norm.len();
        let lookback_tokens = self.spec.groups() * ratio;
        let width = self.spec.groups() * dim;
        let mut new = self.projection.forward_on_host(step.ops, x);
        if let Some(bias) = &self.position_bias {
            for (row, new) in step.rows.iter().zip(new.chunks_exact_mut(2 * width)) {
                add_scaled(
                    &mut new[width..],
                    1.0,
                    &bias[row.position % ratio * width..],
                );
            }
        }
        if ratio > 1 {
            let histories = step.windows.extend(&step.rows, &new, lookback_tokens - 1);
            let ends: Vec<_> = step
                .rows
                .iter()
                .filter(|row| (row.position + 1).is_multiple_of(ratio))
                .collect();
            recycle_buffer(std::mem::replace(&mut new, vec![0.0; ends.len() * dim]));
            pool::for_each_chunk(&mut new, dim, |end, entry| {
                compress(
                    self.spec,
                    histories[ends[end].chunk_index]
                        .rows_before(lookback_tokens, ends[end].position + 1),
                    entry,
                );
            });
        }
        rms_norm(&mut new, &self.norm, step.norm_epsilon);
        new
    }
}
