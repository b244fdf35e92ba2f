//! Attention over a sliding window of recent tokens and over compressed KV entries.
//!
//! One vector is both key and value, for all heads. RoPE rotates it, so the result is rotated back. Entries stay
//! visible inside the window, which makes recent tokens count twice.

use std::sync::Arc;

use izar_formats::model::config::family::deepseek_v4::DEEPSEEK_V4;
use izar_formats::model::config::{IndexerCandidateSpec, LayerSpec};
use izar_kernels::cpu::memory::{recycle_buffer, take_buffer};
use izar_kernels::cpu::pool;
use izar_kernels::cpu::scaling::ProfileSection;
use izar_kernels::host::entries::candidate_blocks;
use izar_kernels::host::{inverse_rms, rms_norm, top_k_indexes};
use izar_kernels::sparse::{IndexerProjections, KvEntrySubset, SparseKvCache, VisibleKeys};
use izar_kernels::{DeviceOps, Linear, MlaShape};

use super::compressor::KvCompressorAndCaches;
use super::vector::HostDeviceVector;
use super::{IndexerCandidateBlocks, V4StepState, V4TokenRow, windowed_spec};
use crate::Error;
use crate::layers::{AxisShard, LayerLoader};
use crate::sparse::load_indexer_projections;

/// The attention of one layer, for this rank's heads.
pub struct V4Attention {
    pub shape: MlaShape,
    pub window_tokens: usize,
    pub compress_ratio: usize,
    /// Whether each head of the query is normalized, as in V4.
    pub has_head_norm: bool,
    pub query_down: Linear,
    pub query_norm: HostDeviceVector,
    pub query_up: Linear,
    pub key: Linear,
    pub key_norm: HostDeviceVector,
    pub sinks: HostDeviceVector,
    pub indexer: Option<IndexerProjections>,
    /// Set in the layer that selects the candidate blocks.
    pub candidates: Option<IndexerCandidateSpec>,
    /// One for each group of heads.
    pub output_down: Vec<Linear>,
    pub output_up: Linear,
}

impl V4Attention {
    pub fn load(loader: &LayerLoader<'_>, name: &str, spec: &LayerSpec) -> Result<Self, Error> {
        let config = loader.config;
        let windowed = windowed_spec(spec);
        let dim = windowed.head_dim;
        let projection = |part, outputs, inputs| {
            loader.load_projection(&format!("{name}.{part}"), outputs, inputs)
        };
        let vector =
            |part, width| HostDeviceVector::load(loader, &format!("{name}.{part}"), &[width]);
        let hidden = || AxisShard::full(config.hidden_size);
        let rank_shard = |groups| {
            AxisShard::of_heads(&groups, windowed.output_groups, windowed.output_lora_rank)
        };

        let head_shard = loader
            .options
            .tp_group
            .shard_heads(windowed.output_groups, spec.heads)?;
        let heads_per_group = spec.heads / windowed.output_groups;
        let first = head_shard.heads.start % heads_per_group;
        let in_group = AxisShard::of_heads(
            &(first..first + head_shard.heads.len() / head_shard.groups.len()),
            heads_per_group,
            dim,
        );
        let output_down = head_shard
            .groups
            .clone()
            .map(|group| projection("wo_a", rank_shard(group..group + 1), in_group.clone()));
        Ok(Self {
            shape: MlaShape {
                heads: head_shard.heads.len(),
                key_dim: dim,
                value_dim: dim,
                scale: config.softmax_scale(spec),
            },
            window_tokens: windowed.window,
            compress_ratio: windowed.compression.ratio,
            has_head_norm: *config.family == DEEPSEEK_V4,
            query_down: projection("wq_a", AxisShard::full(windowed.q_lora_rank), hidden())?,
            query_norm: vector("q_norm.weight", windowed.q_lora_rank)?,
            query_up: projection(
                "wq_b",
                AxisShard::of_heads(&head_shard.heads, spec.heads, dim),
                AxisShard::full(windowed.q_lora_rank),
            )?,
            key: projection("wkv", AxisShard::full(dim), hidden())?,
            key_norm: vector("kv_norm.weight", dim)?,
            sinks: HostDeviceVector::new(
                loader,
                vector("attn_sink", spec.heads)?[head_shard.heads].to_vec(),
            ),
            indexer: spec
                .indexer
                .map(|shape| load_indexer_projections(loader, name, shape, windowed.q_lora_rank))
                .transpose()?,
            candidates: windowed.candidates,
            output_down: output_down.collect::<Result<_, _>>()?,
            output_up: projection("wo_b", hidden(), rank_shard(head_shard.groups))?,
        })
    }

    /// `x` and the result are `[rows, hidden]`. `kv_source` already has the entries that end in this step.
    pub fn forward(
        &self,
        step: &mut V4StepState<'_>,
        x: Vec<f32>,
        kv_source: Option<&KvCompressorAndCaches>,
    ) -> Vec<f32> {
        let ops = step.ops;
        let epsilon = step.norm_epsilon;
        let kv_source = kv_source.filter(|_| self.compress_ratio > 0);
        let keys = self.project_keys(ops, epsilon, &step.rows, &x);
        let histories = step
            .windows
            .extend(&step.rows, &keys, self.window_tokens - 1);

        let mut query_latent = self.query_down.forward_on_host(ops, &x);
        rms_norm(&mut query_latent, &self.query_norm, epsilon);
        if let Some((indexer, index)) = self
            .indexer
            .as_ref()
            .zip(kv_source.and_then(|kv_source| kv_source.indexer_cache.as_ref()))
        {
            self.select_entries(step, indexer, &index.keys, &x, &query_latent);
        }

        let mut heads = self.query_up.forward_on_host(ops, &query_latent);
        self.attend(
            step,
            &mut heads,
            |row| histories[row.chunk_index].rows_before(self.window_tokens, row.position + 1),
            kv_source.map(|kv_source| &kv_source.entries),
        );
        let out = self.project_output(ops, &heads, step.rows.len());
        [x, keys, query_latent, heads]
            .into_iter()
            .for_each(recycle_buffer);
        out
    }

    /// Like [`V4Attention::forward`], for a draft layer. A row sees its chunk's `windows`, and all rows of
    /// its chunk.
    pub fn forward_draft(
        &self,
        step: &V4StepState<'_>,
        x: &[f32],
        windows: &[&[Arc<[f32]>]],
    ) -> Vec<f32> {
        let ops = step.ops;
        let epsilon = step.norm_epsilon;
        let mut visible: Vec<_> = windows.iter().map(|window| window.to_vec()).collect();
        let keys = self.project_keys(ops, epsilon, &step.rows, x);
        for (row, key) in step.rows.iter().zip(keys.chunks_exact(self.shape.key_dim)) {
            visible[row.chunk_index].push(Arc::from(key));
        }
        let mut query_latent = self.query_down.forward_on_host(ops, x);
        rms_norm(&mut query_latent, &self.query_norm, epsilon);
        let mut heads = self.query_up.forward_on_host(ops, &query_latent);
        self.attend(step, &mut heads, |row| &visible[row.chunk_index][..], None);
        self.project_output(ops, &heads, step.rows.len())
    }

    /// Returns the key of each row, `[rows, dim]`.
    pub fn project_keys(
        &self,
        ops: &DeviceOps,
        epsilon: f32,
        rows: &[V4TokenRow<'_>],
        x: &[f32],
    ) -> Vec<f32> {
        let dim = self.shape.key_dim;
        let mut keys = self.key.forward_on_host(ops, x);
        rms_norm(&mut keys, &self.key_norm, epsilon);
        for (row, key) in rows.iter().zip(keys.chunks_exact_mut(dim)) {
            row.angles[usize::from(self.compress_ratio > 0)].rotate(key, dim);
        }
        keys
    }

    pub fn weight_bytes(&self) -> usize {
        let linears = [&self.query_down, &self.query_up, &self.key, &self.output_up]
            .into_iter()
            .chain(&self.output_down);
        linears.map(Linear::bytes).sum::<usize>()
            + self.indexer.as_ref().map_or(0, IndexerProjections::bytes)
    }

    /// Replaces the queries in `heads`, `[rows, heads, dim]`, by the results of attention.
    fn attend<'a>(
        &self,
        step: &V4StepState<'_>,
        heads: &mut Vec<f32>,
        window: impl Fn(&V4TokenRow<'_>) -> &'a [Arc<[f32]>] + Sync,
        kv_source: Option<&SparseKvCache>,
    ) {
        let dim = self.shape.key_dim;
        let rope_index = usize::from(kv_source.is_some());
        pool::for_each_chunk(heads, self.shape.heads * dim, |row, heads| {
            if self.has_head_norm {
                for head in heads.chunks_exact_mut(dim) {
                    let scale = inverse_rms(head, step.norm_epsilon);
                    head.iter_mut().for_each(|x| *x *= scale);
                }
            }
            step.rows[row].angles[rope_index].rotate(heads, dim);
        });
        let visible = step.rows.iter().map(|row| VisibleKeys {
            window: window(row),
            block_table: row.block_table,
            entries: match (kv_source, &row.selected_entries) {
                (None, _) => KvEntrySubset::First(0),
                (_, None) => KvEntrySubset::First(self.visible_entry_count(row)),
                (_, Some(selected)) => KvEntrySubset::Listed(selected),
            },
        });
        let visible: Vec<_> = visible.collect();
        let queries = std::mem::take(heads);
        *heads =
            step.ops
                .attend_visible(self.shape, queries, Some(&self.sinks), kv_source, &visible);
        pool::for_each_chunk(heads, self.shape.heads * dim, |row, heads| {
            step.rows[row].angles[rope_index]
                .inverse()
                .rotate(heads, dim);
        });
    }

    /// Runs the indexer: selects the top-k entries of each row, and the candidates of later layers.
    fn select_entries(
        &self,
        step: &mut V4StepState<'_>,
        indexer: &IndexerProjections,
        keys: &SparseKvCache,
        x: &[f32],
        query_latent: &[f32],
    ) {
        let ops = step.ops;
        let shape = indexer.shape;
        let max_selected = self.candidates.map_or(shape.top_k, |spec| {
            shape.top_k.min(spec.top_k_blocks * spec.block_size)
        });
        if step
            .rows
            .iter()
            .all(|row| self.visible_entry_count(row) <= max_selected)
        {
            for row in &mut step.rows {
                let subset = self.candidate_entries(row);
                row.selected_entries = Some((0..subset.count()).map(|at| subset.get(at)).collect());
            }
            return;
        }
        let _section = ProfileSection::Indexer.enter();
        let mut queries = indexer.query.forward_on_host(ops, query_latent);
        let weights = indexer.head_weights.forward_on_host(ops, x);
        let query_dim = shape.heads * shape.head_dim;
        pool::for_each_chunk(&mut queries, query_dim, |row, queries| {
            step.rows[row].angles[1].rotate(queries, shape.head_dim);
        });
        let rows: Vec<_> = step
            .rows
            .iter()
            .map(|row| (row.block_table, self.candidate_entries(row)))
            .collect();
        let selections = ops.score_entries(keys, &queries, &weights, &rows, |row, scores| {
            let mut selected = top_k_indexes(scores, shape.top_k);
            rows[row].1.resolve(&mut selected);
            let spec = self
                .candidates
                .filter(|spec| scores.len() > spec.top_k_blocks * spec.block_size);
            let candidates = spec.map(|spec| IndexerCandidateBlocks {
                indexes: candidate_blocks(scores, spec),
                block_size: spec.block_size,
            });
            (selected, candidates)
        });
        for (row, (selected, candidates)) in step.rows.iter_mut().zip(selections) {
            row.selected_entries = Some(selected);
            if self.candidates.is_some() {
                row.candidates = candidates;
            }
        }
        [queries, weights].into_iter().for_each(recycle_buffer);
    }

    /// How many entries a row can see.
    fn visible_entry_count(&self, row: &V4TokenRow<'_>) -> usize {
        (row.position + 1) / self.compress_ratio
    }

    /// The entries that a row may select from.
    fn candidate_entries<'a>(&self, row: &'a V4TokenRow<'_>) -> KvEntrySubset<'a> {
        match &row.candidates {
            Some(blocks) => KvEntrySubset::Blocks {
                indexes: &blocks.indexes,
                size: blocks.block_size,
                end: self.visible_entry_count(row),
            },
            None => KvEntrySubset::First(self.visible_entry_count(row)),
        }
    }

    /// Projects each group of heads, then all groups together. `heads` is `[rows, groups, group_dim]`.
    fn project_output(&self, ops: &DeviceOps, heads: &[f32], rows: usize) -> Vec<f32> {
        let groups = self.output_down.len();
        let group_dim = heads.len() / rows / groups;
        let mut buffer = take_buffer(rows * group_dim);
        let mut projected = Vec::new();
        for (group, down) in self.output_down.iter().enumerate() {
            pool::for_each_chunk(&mut buffer, group_dim, |row, buffer| {
                buffer.copy_from_slice(&heads[(row * groups + group) * group_dim..][..group_dim])
            });
            projected.push(down.forward_on_host(ops, &buffer));
        }
        let rank = projected[0].len() / rows;
        buffer.resize(rows * groups * rank, 0.0);
        for (index, joined) in buffer.chunks_exact_mut(rank).enumerate() {
            joined.copy_from_slice(&projected[index % groups][index / groups * rank..][..rank]);
        }
        let out = self.output_up.forward_on_host(ops, &buffer);
        projected
            .into_iter()
            .chain([buffer])
            .for_each(recycle_buffer);
        out
    }
}
