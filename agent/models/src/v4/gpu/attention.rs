//! The compressors and the attention of a layer on a GPU. `v4::compressor` and `v4::attention` explain
//! them.

use burn::tensor::Tensor;
use izar_kernels::cuda::{BlockTable, Gpu, GpuKvCache, InPlaceRopeOp};
use izar_kernels::sparse::SparseKvCache;
use izar_kernels::{KvCacheFormat, LinearInput, PerHeadLinear};
use izar_sizing::LookbackWindow;

use super::V4GpuForward;
use super::layout::V4GpuStepLayout;
use super::pages::SlidingWindowPageAllocator;
use crate::v4::V4DecoderLayer;
use crate::v4::attention::V4Attention;
use crate::v4::compressor::{
    IndexerKeyCache, IndexerKeySource, KvCompressor, KvCompressorAndCaches,
};
use crate::v4::vector::HostDeviceVector;

/// What only a GPU keeps for a layer.
pub struct V4GpuLayerState {
    window_cache: GpuKvCache,
    /// The last tokens of the compressor for entries, and of that for indexer keys.
    compressor_caches: [Option<GpuKvCache>; 2],
    output_projection: GroupedOutputProjection,
}

/// The first stage of attention's output projection: a matrix for each of this rank's groups of heads.
pub struct GroupedOutputProjection {
    groups: usize,
    down: PerHeadLinear,
}

impl GroupedOutputProjection {
    /// Takes the projections out of `attention`, and stacks them.
    pub fn take_from(attention: &mut V4Attention) -> Self {
        Self {
            groups: attention.output_down.len(),
            down: PerHeadLinear::new(std::mem::take(&mut attention.output_down)),
        }
    }
}

impl V4GpuLayerState {
    pub fn new(
        gpu: &Gpu,
        pages: &SlidingWindowPageAllocator,
        format: KvCacheFormat,
        layer: &mut V4DecoderLayer,
    ) -> Self {
        let kv_cache = |lookback: LookbackWindow, format, width| {
            GpuKvCache::new(
                gpu,
                format,
                pages.page_count(lookback),
                lookback.page_tokens(),
                width,
            )
        };
        let compressor_cache = |KvCompressor { spec, norm, .. }: &KvCompressor| {
            let width = 2 * spec.groups() * norm.len();
            Some(kv_cache(
                LookbackWindow::compressor(*spec)?,
                KvCacheFormat::F32,
                width,
            ))
        };
        let compressed = layer.compressed_kv.as_ref();
        let for_entries =
            compressed.and_then(|compressed| compressor_cache(&compressed.compressor));
        let for_keys = compressed.and_then(|compressed| {
            match &compressed.indexer_cache.as_ref()?.key_source {
                IndexerKeySource::Tokens(compressor) => compressor_cache(compressor),
                IndexerKeySource::Entry(..) => None,
            }
        });
        let attention = &mut layer.attention;
        Self {
            window_cache: kv_cache(
                LookbackWindow::window(attention.window_tokens),
                format,
                attention.shape.key_dim,
            ),
            compressor_caches: [for_entries, for_keys],
            output_projection: GroupedOutputProjection::take_from(attention),
        }
    }
}

impl V4GpuForward<'_> {
    /// Stores the entries of the groups that end in this step.
    pub(super) fn store_entries(
        &mut self,
        compressed: &KvCompressorAndCaches,
        layer_state: &V4GpuLayerState,
        x: LinearInput,
    ) {
        let compressor = &compressed.compressor;
        let (new_slots, angles) = self
            .layout
            .new_entries(&self.gpu_inputs, compressor.spec.ratio);
        let store = |cache: &SparseKvCache, mut new, norm| {
            self.norm_and_rotate_keys(&mut new, norm, angles);
            cache.on_gpu().store(new, new_slots);
        };
        let entries = self.compress(compressor, &layer_state.compressor_caches[0], x.clone());
        if let Some(IndexerKeyCache { key_source, keys }) = &compressed.indexer_cache {
            match key_source {
                IndexerKeySource::Tokens(second) => {
                    store(
                        keys,
                        self.compress(second, &layer_state.compressor_caches[1], x),
                        &second.norm,
                    );
                }
                IndexerKeySource::Entry(projection, norm) => {
                    let normed = self.normed_input(entries.clone(), &compressor.norm);
                    store(keys, projection.forward(normed), norm);
                }
            }
        }
        store(&compressed.entries, entries, &compressor.norm);
        self.selected_entries = None;
    }

    /// Returns this rank's part of the attention's result, `[rows, hidden]`.
    pub(super) fn attend(
        &mut self,
        attention: &V4Attention,
        layer_state: &V4GpuLayerState,
        x: LinearInput,
        kv_source: Option<&KvCompressorAndCaches>,
    ) -> Tensor<2> {
        let gpu = self.gpu;
        let kv_source = kv_source.filter(|_| attention.compress_ratio > 0);
        let angles = &V4GpuStepLayout::angles(&self.gpu_inputs, kv_source.is_some());
        let rows = angles.dims()[0];

        let window = self.layout.recent_tokens(
            &self.gpu_inputs,
            LookbackWindow::window(attention.window_tokens),
        );
        let mut keys = attention.key.forward(x.clone());
        self.norm_and_rotate_keys(&mut keys, &attention.key_norm, angles);
        layer_state.window_cache.store(keys, window);
        let mut sources = vec![(&layer_state.window_cache, window.clone())];

        let query_latent = self.normed_input(
            attention.query_down.forward(x.clone()),
            &attention.query_norm,
        );
        if let Some(kv_source) = kv_source {
            let visible_entries = self
                .layout
                .visible_entries(&self.gpu_inputs, attention.compress_ratio);
            if let (Some(indexer), Some(index)) = (&attention.indexer, &kv_source.indexer_cache) {
                let indexer_spec = indexer.shape;
                let mut queries = indexer.query.forward(query_latent.clone());
                gpu.rope_in_place(
                    &mut queries,
                    indexer_spec.head_dim,
                    angles,
                    InPlaceRopeOp::Forward,
                );
                let queries = queries.reshape([rows, indexer_spec.heads, indexer_spec.head_dim]);
                let candidates = self.candidates.as_ref().unwrap_or(visible_entries);
                let weights = indexer.head_weights.forward(x);
                let scores = index
                    .keys
                    .on_gpu()
                    .index_scores(queries, weights, candidates);
                self.selected_entries =
                    Some(gpu.select_top_k(scores.clone(), candidates, indexer_spec.top_k));
                if let Some(spec) = attention.candidates {
                    self.candidates = Some(gpu.select_candidates(scores, visible_entries, spec));
                }
            }
            let selected = self.selected_entries.as_ref().unwrap_or(visible_entries);
            sources.push((kv_source.entries.on_gpu(), selected.clone()));
        }

        self.attend_and_project(
            attention,
            &layer_state.output_projection,
            query_latent,
            angles,
            &sources,
        )
    }

    /// Like [`V4Attention::forward_draft`]. The step's first block table has the rows of each chunk, and its second
    /// their keys in `windows`.
    pub(super) fn attend_draft(
        &self,
        attention: &V4Attention,
        output: &GroupedOutputProjection,
        x: LinearInput,
        windows: &GpuKvCache,
    ) -> Tensor<2> {
        let angles = &V4GpuStepLayout::angles(&self.gpu_inputs, false);
        let mut keys = attention.key.forward(x.clone());
        self.norm_and_rotate_keys(&mut keys, &attention.key_norm, angles);
        let new_keys = GpuKvCache::from_tensor(self.gpu, keys);
        let tables = &self.gpu_inputs.block_tables;
        let sources = [(&new_keys, tables[0].clone()), (windows, tables[1].clone())];
        let query_latent =
            self.normed_input(attention.query_down.forward(x), &attention.query_norm);
        self.attend_and_project(attention, output, query_latent, angles, &sources)
    }

    /// Makes the queries, attends them to the `sources`, and projects the result.
    fn attend_and_project(
        &self,
        attention: &V4Attention,
        output: &GroupedOutputProjection,
        query_latent: LinearInput,
        angles: &Tensor<2>,
        sources: &[(&GpuKvCache, BlockTable)],
    ) -> Tensor<2> {
        let gpu = self.gpu;
        let shape = attention.shape;
        let rows = angles.dims()[0];
        let mut queries = attention.query_up.forward(query_latent);
        let mode = if attention.has_head_norm {
            InPlaceRopeOp::NormThenForward(self.model.config.norm_epsilon, None)
        } else {
            InPlaceRopeOp::Forward
        };
        gpu.rope_in_place(&mut queries, shape.key_dim, angles, mode);
        let queries = queries.reshape([rows, shape.heads, shape.key_dim]);
        let sinks = attention.sinks.tensor.clone();
        let mut heads = GpuKvCache::attend_with_sinks(shape, queries, sinks, sources).flatten(1, 2);
        gpu.rope_in_place(&mut heads, shape.key_dim, angles, InPlaceRopeOp::Inverse);

        let group_dim = shape.heads * shape.key_dim / output.groups;
        let groups = heads.reshape([rows, output.groups, group_dim]);
        let projected = output.down.forward(groups, group_dim);
        attention.output_up.forward(projected.flatten::<2>(1, 2))
    }

    /// Returns an entry before its norm for each row. Only those of rows that end a group count.
    fn compress(
        &self,
        compressor: &KvCompressor,
        token_cache: &Option<GpuKvCache>,
        x: LinearInput,
    ) -> Tensor<2> {
        let new = compressor.projection.forward(x);
        let (Some(token_cache), Some(lookback)) =
            (token_cache, LookbackWindow::compressor(compressor.spec))
        else {
            return new;
        };
        let recent = self.layout.recent_tokens(&self.gpu_inputs, lookback);
        token_cache.store(new, recent);
        let bias = compressor.position_bias.as_ref().map(|bias| &bias.tensor);
        token_cache.compress(recent, compressor.spec, bias)
    }

    fn norm_and_rotate_keys(
        &self,
        keys: &mut Tensor<2>,
        norm: &HostDeviceVector,
        angles: &Tensor<2>,
    ) {
        let mode =
            InPlaceRopeOp::NormThenForward(self.model.config.norm_epsilon, Some(&norm.tensor));
        self.gpu.rope_in_place(keys, norm.len(), angles, mode);
    }
}
