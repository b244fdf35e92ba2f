//! Attention over a window of recent tokens and over compressed entries.
//!
//! One vector is both key and value, for all heads. It is rotated, so the result is rotated back. Entries
//! stay visible inside the window, which makes recent tokens count twice.

use std::sync::Arc;

use izar_formats::model::config::family::deepseek_v4::V4;
use izar_formats::model::config::{Candidates, LayerSpec};
use izar_kernels::cpu::division::Part;
use izar_kernels::cpu::memory::{room, spare};
use izar_kernels::cpu::pool;
use izar_kernels::host::entries::candidate_blocks;
use izar_kernels::host::{inverse_rms, largest, rms_norm};
use izar_kernels::sparse::{Among, Entries, Indexer, Visible};
use izar_kernels::{Latent, Linear, Ops};

use super::compressor::Compressed;
use super::vector::Vector;
use super::{Row, Step, windowed};
use crate::Error;
use crate::layers::{Cut, Loading};
use crate::sparse::load_indexer;

/// The attention of one layer, for this process's heads.
pub struct Attention {
    pub shape: Latent,
    pub window: usize,
    pub ratio: usize,
    /// Whether each head of the query is normalized, as in V4.
    pub has_head_norm: bool,
    pub query_down: Linear,
    pub query_norm: Vector,
    pub query_up: Linear,
    pub key: Linear,
    pub key_norm: Vector,
    pub sinks: Vector,
    pub indexer: Option<Indexer>,
    /// Set in the layer that chooses the candidates.
    pub candidates: Option<Candidates>,
    /// One for each group of heads.
    pub output_down: Vec<Linear>,
    pub output_up: Linear,
}

impl Attention {
    pub fn load(loading: &Loading<'_>, name: &str, spec: &LayerSpec) -> Result<Self, Error> {
        let config = loading.config;
        let sizes = windowed(spec);
        let dim = sizes.head_dim;
        let projection =
            |part, outputs, inputs| loading.projection(&format!("{name}.{part}"), outputs, inputs);
        let vector = |part, width| Vector::load(loading, &format!("{name}.{part}"), &[width]);
        let hidden = || Cut::whole(config.hidden);
        let ranks = |groups| Cut::heads(&groups, sizes.output_groups, sizes.output_rank);

        let own = loading
            .options
            .group
            .heads(sizes.output_groups, spec.heads)?;
        let each = spec.heads / sizes.output_groups;
        let first = own.heads.start % each;
        let in_group = Cut::heads(
            &(first..first + own.heads.len() / own.groups.len()),
            each,
            dim,
        );
        let output_down = own
            .groups
            .clone()
            .map(|group| projection("wo_a", ranks(group..group + 1), in_group.clone()));
        Ok(Self {
            shape: Latent {
                heads: own.heads.len(),
                width: dim,
                rank: dim,
                scale: config.score_scale(spec),
            },
            window: sizes.window,
            ratio: sizes.compression.ratio,
            has_head_norm: *config.family == V4,
            query_down: projection("wq_a", Cut::whole(sizes.q_rank), hidden())?,
            query_norm: vector("q_norm.weight", sizes.q_rank)?,
            query_up: projection(
                "wq_b",
                Cut::heads(&own.heads, spec.heads, dim),
                Cut::whole(sizes.q_rank),
            )?,
            key: projection("wkv", Cut::whole(dim), hidden())?,
            key_norm: vector("kv_norm.weight", dim)?,
            sinks: Vector::new(
                loading,
                vector("attn_sink", spec.heads)?[own.heads].to_vec(),
            ),
            indexer: spec
                .indexer
                .map(|shape| load_indexer(loading, name, shape, sizes.q_rank))
                .transpose()?,
            candidates: sizes.candidates,
            output_down: output_down.collect::<Result<_, _>>()?,
            output_up: projection("wo_b", hidden(), ranks(own.groups))?,
        })
    }

    /// `x` and the result are `[rows, hidden]`. `source` already has the entries that end in this step.
    pub fn forward(
        &self,
        step: &mut Step<'_>,
        x: Vec<f32>,
        source: Option<&Compressed>,
    ) -> Vec<f32> {
        let (ops, epsilon) = (step.ops, step.epsilon);
        let source = source.filter(|_| self.ratio > 0);
        let keys = self.keys(ops, epsilon, &step.rows, &x);
        let histories = step.windows.extend(&step.rows, &keys, self.window - 1);

        let mut low_rank = self.query_down.apply(ops, &x);
        rms_norm(&mut low_rank, &self.query_norm, epsilon);
        if let Some((indexer, index)) = self
            .indexer
            .as_ref()
            .zip(source.and_then(|source| source.index.as_ref()))
        {
            self.choose(step, indexer, &index.keys, &x, &low_rank);
        }

        let mut heads = self.query_up.apply(ops, &low_rank);
        self.attend(
            step,
            &mut heads,
            |row| histories[row.chunk].last(self.window, row.position + 1),
            source.map(|source| &source.entries),
        );
        let out = self.output(ops, &heads, step.rows.len());
        [x, keys, low_rank, heads].into_iter().for_each(spare);
        out
    }

    /// Like [`Attention::forward`], for a draft layer. A row sees its chunk's `windows`, and all rows of
    /// its chunk.
    pub fn forward_block(&self, step: &Step<'_>, x: &[f32], windows: &[&[Arc<[f32]>]]) -> Vec<f32> {
        let (ops, epsilon) = (step.ops, step.epsilon);
        let mut visible: Vec<_> = windows.iter().map(|window| window.to_vec()).collect();
        let keys = self.keys(ops, epsilon, &step.rows, x);
        for (row, key) in step.rows.iter().zip(keys.chunks_exact(self.shape.width)) {
            visible[row.chunk].push(Arc::from(key));
        }
        let mut low_rank = self.query_down.apply(ops, x);
        rms_norm(&mut low_rank, &self.query_norm, epsilon);
        let mut heads = self.query_up.apply(ops, &low_rank);
        self.attend(step, &mut heads, |row| &visible[row.chunk][..], None);
        self.output(ops, &heads, step.rows.len())
    }

    /// Returns the key of each row, `[rows, dim]`.
    pub fn keys(&self, ops: &Ops, epsilon: f32, rows: &[Row<'_>], x: &[f32]) -> Vec<f32> {
        let dim = self.shape.width;
        let mut keys = self.key.apply(ops, x);
        rms_norm(&mut keys, &self.key_norm, epsilon);
        for (row, key) in rows.iter().zip(keys.chunks_exact_mut(dim)) {
            row.angles[usize::from(self.ratio > 0)].rotate(key, dim);
        }
        keys
    }

    pub fn bytes(&self) -> usize {
        let linears = [&self.query_down, &self.query_up, &self.key, &self.output_up]
            .into_iter()
            .chain(&self.output_down);
        linears.map(Linear::bytes).sum::<usize>() + self.indexer.as_ref().map_or(0, Indexer::bytes)
    }

    /// Replaces the queries in `heads`, `[rows, heads, dim]`, by the results of attention.
    fn attend<'a>(
        &self,
        step: &Step<'_>,
        heads: &mut Vec<f32>,
        window: impl Fn(&Row<'_>) -> &'a [Arc<[f32]>] + Sync,
        source: Option<&Entries>,
    ) {
        let dim = self.shape.width;
        let rotation = usize::from(source.is_some());
        pool::chunks(heads, self.shape.heads * dim, |row, heads| {
            if self.has_head_norm {
                for head in heads.chunks_exact_mut(dim) {
                    let scale = inverse_rms(head, step.epsilon);
                    head.iter_mut().for_each(|x| *x *= scale);
                }
            }
            step.rows[row].angles[rotation].rotate(heads, dim);
        });
        let visible = step.rows.iter().map(|row| Visible {
            window: window(row),
            blocks: row.blocks,
            entries: match (source, &row.chosen) {
                (None, _) => Among::First(0),
                (_, None) => Among::First(self.entries(row)),
                (_, Some(chosen)) => Among::Listed(chosen),
            },
        });
        let visible: Vec<_> = visible.collect();
        let queries = std::mem::take(heads);
        *heads = step
            .ops
            .attend_visible(self.shape, queries, Some(&self.sinks), source, &visible);
        pool::chunks(heads, self.shape.heads * dim, |row, heads| {
            step.rows[row].angles[rotation].inverse().rotate(heads, dim);
        });
    }

    /// Chooses the entries of each row, and the candidates of later layers.
    fn choose(
        &self,
        step: &mut Step<'_>,
        indexer: &Indexer,
        keys: &Entries,
        x: &[f32],
        low_rank: &[f32],
    ) {
        let (ops, shape) = (step.ops, indexer.shape);
        let room = self.candidates.map_or(shape.top_k, |rule| {
            shape.top_k.min(rule.blocks * rule.block_size)
        });
        if step.rows.iter().all(|row| self.entries(row) <= room) {
            for row in &mut step.rows {
                let among = self.among(row);
                row.chosen = Some((0..among.count()).map(|at| among.get(at)).collect());
            }
            return;
        }
        let _part = Part::Indexer.enter();
        let (mut queries, weights) = (
            indexer.query.apply(ops, low_rank),
            indexer.weights.apply(ops, x),
        );
        let width = shape.heads * shape.dim;
        pool::chunks(&mut queries, width, |row, queries| {
            step.rows[row].angles[1].rotate(queries, shape.dim);
        });
        let rows: Vec<_> = step
            .rows
            .iter()
            .map(|row| (row.blocks, self.among(row)))
            .collect();
        let choices = ops.score_entries(keys, &queries, &weights, &rows, |row, scores| {
            let mut chosen = largest(scores, shape.top_k);
            rows[row].1.resolve(&mut chosen);
            let rule = self
                .candidates
                .filter(|rule| scores.len() > rule.blocks * rule.block_size);
            (
                chosen,
                rule.map(|rule| (candidate_blocks(scores, rule), rule.block_size)),
            )
        });
        for (row, (chosen, candidates)) in step.rows.iter_mut().zip(choices) {
            row.chosen = Some(chosen);
            if self.candidates.is_some() {
                row.candidates = candidates;
            }
        }
        [queries, weights].into_iter().for_each(spare);
    }

    /// How many entries a row can see.
    fn entries(&self, row: &Row<'_>) -> usize {
        (row.position + 1) / self.ratio
    }

    /// The entries that a row may choose from.
    fn among<'a>(&self, row: &'a Row<'_>) -> Among<'a> {
        match &row.candidates {
            Some((numbers, size)) => Among::Runs {
                numbers,
                size: *size,
                end: self.entries(row),
            },
            None => Among::First(self.entries(row)),
        }
    }

    /// Projects each group of heads, then all groups together. `heads` is `[rows, groups, width]`.
    fn output(&self, ops: &Ops, heads: &[f32], rows: usize) -> Vec<f32> {
        let groups = self.output_down.len();
        let width = heads.len() / rows / groups;
        let (mut own, mut projected) = (room(rows * width), Vec::new());
        for (group, down) in self.output_down.iter().enumerate() {
            pool::chunks(&mut own, width, |row, own| {
                own.copy_from_slice(&heads[(row * groups + group) * width..][..width])
            });
            projected.push(down.apply(ops, &own));
        }
        let rank = projected[0].len() / rows;
        own.resize(rows * groups * rank, 0.0);
        for (index, joined) in own.chunks_exact_mut(rank).enumerate() {
            joined.copy_from_slice(&projected[index % groups][index / groups * rank..][..rank]);
        }
        let out = self.output_up.apply(ops, &own);
        projected.into_iter().chain([own]).for_each(spare);
        out
    }
}
