//! The checks of attention, of its cache, and of the indexer.

use std::sync::Arc;

use burn::tensor::Tensor;
use izar_formats::model::config::{Attention, Indexer};

use super::{Check, ROUNDING, Verdict, ratio, tensor};
use crate::cuda::check::{compare, seeded};
use crate::cuda::{self, Keys, Steps};
use crate::host::largest;
use crate::sparse::Entries;
use crate::{
    Cache, CacheFormat, Grouped, HeadNorms, Latent, LatentParts, LayerNorm, Ops, Plan, Span,
    TOKENS, span, values,
};

/// With more than 1,024 keys, a split of the softmax has several tiles.
const KEYS: usize = 1100;

/// The keys in each list of sparse attention: more than a tile.
const LISTED: usize = 40;

impl Check<'_> {
    pub(super) fn attention(&self) -> Verdict {
        let heads = self.layer.heads;
        match self.layer.attention {
            Attention::Grouped {
                kv_heads,
                head_dim: dim,
            } => {
                let shape = Grouped {
                    heads,
                    kv_heads,
                    dim,
                    scale: scale(dim),
                };
                let [q, k] = [1, 2].map(|seed| Arc::new(seeded(dim, seed)));
                let norms = self.layer.qk_norm.then_some(HeadNorms {
                    q,
                    k,
                    epsilon: 1e-6,
                });
                self.sequence(
                    self.layer.rotary_dim() / 2,
                    |ops, format, blocks| ops.grouped_cache(shape, format, blocks),
                    |ops, cache, plan, rows, seed| {
                        let qkv = tensor(ops, [rows, (heads + 2 * kv_heads) * dim], seed);
                        ops.attend(shape, norms.as_ref(), qkv, cache, plan)
                    },
                )
            }
            Attention::Recurrent(sizes) => self.recurrent(sizes),
            Attention::Latent(latent) => {
                let shape = self.latent();
                self.sequence(
                    latent.rope_dim / 2,
                    |ops, format, blocks| ops.latent_cache(shape, format, blocks),
                    |ops, cache, plan, rows, seed| {
                        let parts = LatentParts {
                            queries: tensor(ops, [rows, heads, latent.query_dim()], seed),
                            absorbed: tensor(ops, [rows, heads, shape.rank], seed + 1),
                            kv: tensor(ops, [rows, shape.width], seed + 2),
                            norm: &tensor(ops, [shape.rank], 1),
                            epsilon: 1e-6,
                            neighbours: latent.interleaved,
                        };
                        let (queries, new) = ops.join_latent(shape, parts, plan);
                        let out = ops.attend_latent(shape, queries, new, cache, plan);
                        out.reshape([rows, heads * shape.rank])
                    },
                )
            }
            Attention::Windowed(_) => self.turns().and_then(|()| self.listed(true)),
        }
    }

    /// The indexer's scores and its choice.
    pub(super) fn sparse(&self) -> Verdict {
        self.choice(Entries::run(ratio(self.layer)))?;
        if self.layer.windowed().is_some() {
            return Ok(());
        }

        let dim = self.layer.index_width();
        self.both(ROUNDING, |ops| {
            let norm = LayerNorm {
                weight: tensor(ops, [dim], 1),
                bias: tensor(ops, [dim], 2),
                epsilon: 1e-6,
            };
            step(ops, span(0..3, 5, vec![0]), dim / 2, |plan, rows| {
                let x = ops.layer_norm(tensor(ops, [rows, dim], 3), &norm);
                ops.rotate(x.reshape([rows, 1, dim]), plan, false)
                    .reshape([rows, dim])
            })
        })?;
        // V3.2 stores its keys in blocks, as `sequence` has checked, and attends to lists of them.
        self.listed(false)
    }

    /// Scores keys that lie in blocks of `run`, and chooses among them.
    pub(super) fn choice(&self, run: usize) -> Verdict {
        let Indexer { heads, dim, top_k } = self.layer.indexer.expect("the model has an indexer");
        let (card, count) = (self.card, top_k + LISTED);
        let (cache, stored) = self.filled(count, dim, 1);
        let keys = Keys::first(card, count, run);
        let (queries, weights) = (
            tensor(self.ops, [1, heads, dim], 2),
            tensor(self.ops, [1, heads], 3),
        );
        let scores = cache.index_scores(queries, weights, &keys);
        let expected = self
            .cpu
            .index_scores(&seeded(heads * dim, 2), &seeded(heads, 3), &stored);
        compare(&values(scores.clone()), &expected, ROUNDING)?;
        let best = largest(&values(scores.clone()), top_k);
        self.compare_choice(&card.choose(scores, &keys, top_k), &best)
    }

    pub(super) fn compare_choice(&self, chosen: &Keys, expected: &[usize]) -> Verdict {
        let slots = chosen.read_list(self.card).into_iter();
        let got: Vec<_> = slots.map(|slot| slot as f32).collect();
        let expected: Vec<_> = expected.iter().map(|slot| *slot as f32).collect();
        compare(&got, &expected, 0.0)
    }

    /// Computes one sequence in steps of every kind. On the card, its blocks run backwards from the
    /// last one of a full-sized cache.
    fn sequence(
        &self,
        pairs: usize,
        new_cache: impl Fn(&Ops, CacheFormat, usize) -> Cache,
        attend: impl Fn(&Ops, &mut Cache, &Plan, usize, u32) -> Tensor<2> + Sync,
    ) -> Verdict {
        let shapes = self.shapes;
        let length = KEYS
            .min(shapes.context.max(shapes.rows))
            .min(shapes.blocks * TOKENS);
        // The CPU keeps keys and values in f32.
        let tolerance = match shapes.cache {
            CacheFormat::F32 => ROUNDING,
            CacheFormat::F16 => 2e-3,
            CacheFormat::Bf16 => 1.5e-2,
        };
        let run = |ops: &Ops, format, blocks: usize| {
            let mut cache = new_cache(ops, format, blocks);
            let table: Vec<_> = (0..blocks as u32)
                .rev()
                .take(length.div_ceil(TOKENS))
                .collect();
            cache.clear(&table);
            let (mut start, mut results) = (0, Vec::new());
            for rows in self.row_counts() {
                let rows = rows.min(length - start);
                // Jump ahead for the single row, over blocks that are copies of the first.
                if rows <= 1 {
                    let skipped = table.iter().skip(1).map(|block| (table[0], *block));
                    cache.copy(&skipped.step_by(2).collect::<Vec<_>>());
                    start = length - 1;
                }
                let (rows, seed) = (rows.max(1), 3 * results.len() as u32 + 3);
                let own = table[..(start + rows).div_ceil(TOKENS)].to_vec();
                let compute = |plan: &Plan, rows| attend(ops, &mut cache, plan, rows, seed);
                results.push(step(ops, span(0..rows, start, own), pairs, compute));
                start = (start + rows).min(length / 2);
            }
            results
        };
        let got = run(self.ops, shapes.cache, shapes.blocks);
        let expected = run(&self.cpu, CacheFormat::F32, length.div_ceil(TOKENS));
        let mut steps = got.iter().zip(&expected);
        steps.try_for_each(|(got, expected)| compare(got, expected, tolerance))
    }

    /// Attention to lists of slots. Windowed attention also `has_window`, and sinks.
    fn listed(&self, has_window: bool) -> Verdict {
        let (card, shape) = (self.card, self.latent());
        let (entries, stored) = self.filled(LISTED, shape.width, 1);
        let (on_card, window) = self.filled(LISTED, shape.width, 4);
        let sinks = has_window.then(|| seeded(shape.heads, 5));
        for rows in self.row_counts() {
            let list = |row: usize| (row % LISTED..LISTED).map(|slot| slot as u32).collect();
            let keys = Keys::listed(card, &(0..rows).map(list).collect::<Vec<_>>());
            let all = seeded(rows * shape.heads * shape.width, 6);
            let queries = card.tensor(all.clone(), [rows, shape.heads, shape.width]);
            let got = values(match sinks.clone() {
                Some(sinks) => {
                    let sources = [(&on_card, keys.clone()), (&entries, keys)];
                    cuda::Cache::attend_all(
                        shape,
                        queries,
                        card.tensor(sinks, [shape.heads]),
                        &sources,
                    )
                }
                None => entries.attend_latent(shape, queries, &keys),
            });

            let mut expected = vec![0.0; got.len()];
            let each = expected
                .chunks_mut(got.len() / rows)
                .zip(all.chunks(all.len() / rows));
            for (row, (out, queries)) in each.enumerate() {
                let sources = has_window.then_some(&window).into_iter().chain([&stored]);
                let keys: Vec<_> = sources
                    .flat_map(|keys| keys.chunks(shape.width).skip(row % LISTED))
                    .collect();
                self.cpu
                    .attend_chosen(shape, queries, &keys, sinks.as_deref(), out);
            }
            compare(&got, &expected, ROUNDING)?;
        }
        Ok(())
    }

    /// A cache of `count` slots, and its numbers, which every format holds exactly. They get there
    /// by way of another block.
    fn filled(&self, count: usize, width: usize, seed: u32) -> (cuda::Cache, Vec<f32>) {
        let mut numbers = seeded(count * width, seed);
        numbers
            .iter_mut()
            .for_each(|x| *x = (*x * 128.0).round() / 128.0);
        let block = count.next_multiple_of(TOKENS);
        let mut cache = cuda::Cache::new(self.card, self.shapes.cache, 2, block, width);
        let slots: Vec<_> = (block..block + count)
            .map(|slot| vec![slot as u32])
            .collect();
        cache.put(
            self.card.tensor(numbers.clone(), [count, width]),
            &Keys::listed(self.card, &slots),
        );
        cache.copy(&[(1, 0)]);
        (cache, numbers)
    }

    /// A step for each variant of the kernel that this deployment can meet, with a single row last.
    fn row_counts(&self) -> Vec<usize> {
        let heads = self.layer.heads;
        let rows = self.shapes.rows;
        let mut counts = cuda::attention_thresholds(heads, self.latent().rank).to_vec();
        counts.retain(|count| (2..=cuda::bucket(rows)).contains(count));
        counts.extend([TOKENS.min(rows), 1]);
        counts
    }

    fn latent(&self) -> Latent {
        let (width, rank) = match self.layer.attention {
            Attention::Latent(latent) => (latent.kv_rank + latent.rope_dim, latent.kv_rank),
            _ => (self.layer.head_dim(), self.layer.head_dim()),
        };
        Latent {
            heads: self.layer.heads,
            width,
            rank,
            scale: scale(width),
        }
    }
}

/// Gives seeded queries and keys logits with a standard deviation of 1.
fn scale(width: usize) -> f32 {
    3.0 / (width as f32).sqrt()
}

/// Runs a step of one span. `compute` gets the number of rows, which a card pads.
fn step(
    ops: &Ops,
    span: Span,
    pairs: usize,
    mut compute: impl FnMut(&Plan, usize) -> Tensor<2> + Send,
) -> Vec<f32> {
    let rows = span.rows.len();
    let frequencies: Vec<_> = (0..pairs).map(|pair| 0.9_f32.powi(pair as i32)).collect();
    let plan = ops.plan(vec![span], &frequencies, 1.0);
    let out = match ops.card() {
        Some(card) => Steps::new(card)
            .run(&plan, &vec![0; rows], false, |plan| {
                Some(compute(plan, cuda::bucket(rows)))
            })
            .expect("the step has a result"),
        None => compute(&plan, rows),
    };
    let width = out.dims()[1];
    values(out)[..rows * width].to_vec()
}
