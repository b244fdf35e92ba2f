//! The checks of attention, of its KV cache, and of the indexer.

use std::sync::Arc;

use burn::tensor::{DType, Tensor};
use izar_formats::model::config::{AttentionSpec, SparseIndexerSpec};

use super::{F32_SUM_TOLERANCE, GpuSelfTest, SelfTestResult, compression_ratio, seeded_tensor};
use crate::cuda::check::{compare, seeded_values};
use crate::cuda::{self, BlockTable, GpuStepRunner};
use crate::host::top_k_indexes;
use crate::sparse::SparseKvCache;
use crate::{
    AttentionMetadata, BLOCK_TOKENS, DeviceOps, GqaShape, KvCache, KvCacheFormat, LayerNorm,
    MlaProjectedInputs, MlaShape, QkNorms, SequenceSpan, sequence_span, values,
};

/// With more than 1,024 keys, a KV split has several tiles.
const ATTENTION_TEST_SEQUENCE_TOKENS: usize = 1100;

/// The keys in each list of sparse attention: more than a tile.
const TEST_SPARSE_KEYS: usize = 40;

impl GpuSelfTest<'_> {
    pub(super) fn check_attention(&self) -> SelfTestResult {
        let heads = self.layer.heads;
        match self.layer.attention {
            AttentionSpec::Gqa { kv_heads, head_dim } => {
                let shape = GqaShape {
                    heads,
                    kv_heads,
                    head_dim,
                    scale: softmax_scale(head_dim),
                };
                let [q, k] = [1, 2].map(|seed| Arc::new(seeded_values(head_dim, seed)));
                let norms = self.layer.qk_norm.then_some(QkNorms {
                    q,
                    k,
                    epsilon: 1e-6,
                });
                self.check_sequence(
                    self.layer.rotary_dim() / 2,
                    |ops, format, blocks| ops.new_gqa_cache(shape, format, blocks),
                    |ops, cache, metadata, rows, seed| {
                        let qkv =
                            seeded_tensor(ops, [rows, (heads + 2 * kv_heads) * head_dim], seed);
                        ops.attend_gqa(shape, norms.as_ref(), qkv, cache, metadata)
                    },
                )
            }
            AttentionSpec::Recurrent(sizes) => self.check_recurrent(sizes),
            AttentionSpec::Mla(latent) => {
                let shape = self.mla_shape();
                self.check_sequence(
                    latent.rope_dim / 2,
                    |ops, format, blocks| ops.new_mla_cache(shape, format, blocks),
                    |ops, cache, metadata, rows, seed| {
                        let parts = MlaProjectedInputs {
                            queries: seeded_tensor(ops, [rows, heads, latent.query_dim()], seed),
                            absorbed: seeded_tensor(ops, [rows, heads, shape.value_dim], seed + 1),
                            kv: seeded_tensor(ops, [rows, shape.key_dim], seed + 2),
                            norm_weight: &seeded_tensor(ops, [shape.value_dim], 1),
                            epsilon: 1e-6,
                            interleaved: latent.interleaved,
                        };
                        let out = if self.layer.indexer.is_some() {
                            let (queries, new) = ops.prepare_mla(shape, parts, metadata);
                            ops.attend_mla(shape, queries, new, cache, metadata)
                        } else {
                            ops.prepare_and_attend_mla(shape, parts, cache, metadata, DType::F32)
                        };
                        out.reshape([rows, heads * shape.value_dim])
                    },
                )
            }
            AttentionSpec::Windowed(_) => self
                .check_rope_modes()
                .and_then(|()| self.check_sparse_attention(true)),
        }
    }

    /// Checks the indexer's scores and its top-k selection.
    pub(super) fn check_indexer(&self) -> SelfTestResult {
        self.check_top_k(SparseKvCache::table_block_size(compression_ratio(
            self.layer,
        )))?;
        if self.layer.windowed().is_some() {
            return Ok(());
        }

        let dim = self.layer.index_key_dim();
        self.compare_with_cpu(F32_SUM_TOLERANCE, |ops| {
            let norm = LayerNorm {
                weight: seeded_tensor(ops, [dim], 1),
                bias: seeded_tensor(ops, [dim], 2),
                epsilon: 1e-6,
            };
            run_step(
                ops,
                sequence_span(0..3, 5, vec![0]),
                dim / 2,
                |metadata, rows| {
                    let x = ops.layer_norm(seeded_tensor(ops, [rows, dim], 3), &norm);
                    ops.apply_rope(x.reshape([rows, 1, dim]), metadata, false)
                        .reshape([rows, dim])
                },
            )
        })?;
        // V3.2 stores its keys in blocks, as `check_sequence` has checked, and attends to lists of them.
        self.check_sparse_attention(false)
    }

    /// Scores keys that lie in blocks of `block_size`, and selects the top k.
    pub(super) fn check_top_k(&self, block_size: usize) -> SelfTestResult {
        let SparseIndexerSpec {
            heads,
            head_dim,
            top_k,
        } = self.layer.indexer.expect("the model has an indexer");
        let gpu = self.gpu;
        let count = top_k + TEST_SPARSE_KEYS;
        let (cache, stored) = self.seeded_cache(count, head_dim, 1);
        let block_table = BlockTable::contiguous(gpu, count, block_size);
        let queries = seeded_tensor(self.gpu_ops, [1, heads, head_dim], 2);
        let weights = seeded_tensor(self.gpu_ops, [1, heads], 3);
        let scores = cache.index_scores(queries, weights, &block_table);
        let expected = self.cpu_ops.index_scores(
            &seeded_values(heads * head_dim, 2),
            &seeded_values(heads, 3),
            &stored,
        );
        compare(&values(scores.clone()), &expected, F32_SUM_TOLERANCE)?;
        let best = top_k_indexes(&values(scores.clone()), top_k);
        self.compare_selection(&gpu.select_top_k(scores, &block_table, top_k), &best)
    }

    pub(super) fn compare_selection(
        &self,
        chosen: &BlockTable,
        expected: &[usize],
    ) -> SelfTestResult {
        let slots = chosen.read_first_list(self.gpu).into_iter();
        let got: Vec<_> = slots.map(|slot| slot as f32).collect();
        let expected: Vec<_> = expected.iter().map(|slot| *slot as f32).collect();
        compare(&got, &expected, 0.0)
    }

    /// Computes one sequence in steps of every kind. On the GPU, its blocks run backwards from the
    /// last one of a full-sized cache.
    fn check_sequence(
        &self,
        rope_pairs: usize,
        new_cache: impl Fn(&DeviceOps, KvCacheFormat, usize) -> KvCache,
        attend: impl Fn(&DeviceOps, &mut KvCache, &AttentionMetadata, usize, u32) -> Tensor<2> + Sync,
    ) -> SelfTestResult {
        let shapes = self.shapes;
        let length = ATTENTION_TEST_SEQUENCE_TOKENS
            .min(shapes.max_context.max(shapes.max_rows))
            .min(shapes.kv_blocks * BLOCK_TOKENS);
        // The CPU keeps keys and values in f32.
        let tolerance = match shapes.cache_format {
            KvCacheFormat::F32 => F32_SUM_TOLERANCE,
            KvCacheFormat::F16 => 2e-3,
            KvCacheFormat::Bf16 => 1.5e-2,
        };
        let run = |ops: &DeviceOps, format, blocks: usize| {
            let mut kv_cache = new_cache(ops, format, blocks);
            let block_table: Vec<_> = (0..blocks as u32)
                .rev()
                .take(length.div_ceil(BLOCK_TOKENS))
                .collect();
            kv_cache.clear_blocks(&block_table);
            let mut start = 0;
            let mut results = Vec::new();
            for rows in self.row_counts() {
                let rows = rows.min(length - start);
                // Jump ahead for the single row, over blocks that are copies of the first.
                if rows <= 1 {
                    let skipped = block_table
                        .iter()
                        .skip(1)
                        .map(|block| (block_table[0], *block));
                    kv_cache.copy_blocks(&skipped.step_by(2).collect::<Vec<_>>());
                    start = length - 1;
                }
                let rows = rows.max(1);
                let seed = 3 * results.len() as u32 + 3;
                let used_blocks = block_table[..(start + rows).div_ceil(BLOCK_TOKENS)].to_vec();
                let compute = |metadata: &AttentionMetadata, rows| {
                    attend(ops, &mut kv_cache, metadata, rows, seed)
                };
                results.push(run_step(
                    ops,
                    sequence_span(0..rows, start, used_blocks),
                    rope_pairs,
                    compute,
                ));
                start = (start + rows).min(length / 2);
            }
            results
        };
        let got = run(self.gpu_ops, shapes.cache_format, shapes.kv_blocks);
        let expected = run(
            &self.cpu_ops,
            KvCacheFormat::F32,
            length.div_ceil(BLOCK_TOKENS),
        );
        let mut steps = got.iter().zip(&expected);
        steps.try_for_each(|(got, expected)| compare(got, expected, tolerance))
    }

    /// Checks attention to lists of slots. Windowed attention also `has_window`, and sinks.
    fn check_sparse_attention(&self, has_window: bool) -> SelfTestResult {
        let gpu = self.gpu;
        let shape = self.mla_shape();
        let (entries, stored) = self.seeded_cache(TEST_SPARSE_KEYS, shape.key_dim, 1);
        let (window_cache, window) = self.seeded_cache(TEST_SPARSE_KEYS, shape.key_dim, 4);
        let sinks = has_window.then(|| seeded_values(shape.heads, 5));
        for rows in self.row_counts() {
            let list = |row: usize| {
                (row % TEST_SPARSE_KEYS..TEST_SPARSE_KEYS)
                    .map(|slot| slot as u32)
                    .collect()
            };
            let keys = BlockTable::from_slot_lists(gpu, &(0..rows).map(list).collect::<Vec<_>>());
            let query_values = seeded_values(rows * shape.heads * shape.key_dim, 6);
            let queries = gpu.tensor(query_values.clone(), [rows, shape.heads, shape.key_dim]);
            let got = values(match sinks.clone() {
                Some(sinks) => {
                    let sources = [(&window_cache, keys.clone()), (&entries, keys)];
                    cuda::GpuKvCache::attend_with_sinks(
                        shape,
                        queries,
                        gpu.tensor(sinks, [shape.heads]),
                        &sources,
                    )
                }
                None => entries.attend_mla(shape, queries, &keys),
            });

            let mut expected = vec![0.0; got.len()];
            let row_pairs = expected
                .chunks_mut(got.len() / rows)
                .zip(query_values.chunks(query_values.len() / rows));
            for (row, (out, queries)) in row_pairs.enumerate() {
                let sources = has_window.then_some(&window).into_iter().chain([&stored]);
                let keys: Vec<_> = sources
                    .flat_map(|keys| keys.chunks(shape.key_dim).skip(row % TEST_SPARSE_KEYS))
                    .collect();
                self.cpu_ops
                    .attend_selected(shape, queries, &keys, sinks.as_deref(), out);
            }
            compare(&got, &expected, F32_SUM_TOLERANCE)?;
        }
        Ok(())
    }

    /// A KV cache of `count` slots, and its numbers, which every format holds exactly. They get there through a copy
    /// from another block.
    fn seeded_cache(&self, count: usize, width: usize, seed: u32) -> (cuda::GpuKvCache, Vec<f32>) {
        let mut numbers = seeded_values(count * width, seed);
        numbers
            .iter_mut()
            .for_each(|x| *x = (*x * 128.0).round() / 128.0);
        let block = count.next_multiple_of(BLOCK_TOKENS);
        let mut kv_cache =
            cuda::GpuKvCache::new(self.gpu, self.shapes.cache_format, 2, block, width);
        let slots: Vec<_> = (block..block + count)
            .map(|slot| vec![slot as u32])
            .collect();
        kv_cache.store(
            self.gpu.tensor(numbers.clone(), [count, width]),
            &BlockTable::from_slot_lists(self.gpu, &slots),
        );
        kv_cache.copy_blocks(&[(1, 0)]);
        (kv_cache, numbers)
    }

    /// The rows of a step for each configuration of the kernel that this deployment can reach, with a single row last.
    fn row_counts(&self) -> Vec<usize> {
        let heads = self.layer.heads;
        let rows = self.shapes.max_rows;
        let mut counts = cuda::attention_thresholds(heads, self.mla_shape().value_dim).to_vec();
        counts.retain(|count| (2..=cuda::bucket_rows(rows)).contains(count));
        counts.extend([BLOCK_TOKENS.min(rows), 1]);
        counts
    }

    fn mla_shape(&self) -> MlaShape {
        let (key_dim, value_dim) = match self.layer.attention {
            AttentionSpec::Mla(latent) => {
                (latent.kv_lora_rank + latent.rope_dim, latent.kv_lora_rank)
            }
            _ => (self.layer.head_dim(), self.layer.head_dim()),
        };
        MlaShape {
            heads: self.layer.heads,
            key_dim,
            value_dim,
            scale: softmax_scale(key_dim),
        }
    }
}

/// Gives seeded queries and keys logits with a standard deviation of 1.
fn softmax_scale(width: usize) -> f32 {
    3.0 / (width as f32).sqrt()
}

/// Runs a step of one span. `compute` gets the number of rows, which a GPU pads.
fn run_step(
    ops: &DeviceOps,
    span: SequenceSpan,
    rope_pairs: usize,
    mut compute: impl FnMut(&AttentionMetadata, usize) -> Tensor<2> + Send,
) -> Vec<f32> {
    let rows = span.rows.len();
    let frequencies: Vec<_> = (0..rope_pairs)
        .map(|pair| 0.9_f32.powi(pair as i32))
        .collect();
    let metadata = ops.attention_metadata(vec![span], &frequencies, 1.0);
    let out = match ops.gpu() {
        Some(gpu) => GpuStepRunner::new(gpu)
            .run(&metadata, &vec![0; rows], false, |metadata| {
                Some(compute(metadata, cuda::bucket_rows(rows)))
            })
            .expect("the step has a result"),
        None => compute(&metadata, rows),
    };
    let width = out.dims()[1];
    values(out)[..rows * width].to_vec()
}
