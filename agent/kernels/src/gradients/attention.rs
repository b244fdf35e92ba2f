//! Causal GQA with RoPE, for training.
//!
//! The backward pass computes the scores again, a few rows at a time, so memory grows only linearly with
//! the length of a sequence. Source of the derivatives: Dao et al. 2022, "FlashAttention", appendix B.

use std::ops::Range;
use std::sync::Arc;

use burn::tensor::Tensor;

use super::{custom_op, make_rows, softmax};
use crate::GqaShape;
use crate::cpu::isa::Isa;
use crate::cpu::small_matmul::{MatrixView, matmul_add};
use crate::cpu::{pool, rows};
use crate::host::add_scaled;

/// The queries whose scores are in memory at once.
const ATTENTION_GRADIENT_TILE_QUERIES: usize = 16;

/// The sequences whose rows are packed one after the other in a training pass.
pub struct PackedSequences {
    rows: Vec<Range<usize>>,
    /// `[positions, dim / 2]`.
    cos: Vec<f32>,
    sin: Vec<f32>,
}

/// One query head of one sequence, with its keys and values. All are `[rows, dim]`.
struct AttentionHeadQkv<'a> {
    isa: Isa,
    shape: GqaShape,
    /// Rotated and scaled.
    queries: Vec<f32>,
    /// Rotated.
    keys: Vec<f32>,
    values: MatrixView<'a>,
}

impl PackedSequences {
    /// For `frequencies` and `magnitude`, see [`crate::DeviceOps::attention_metadata`].
    pub fn new(rows: Vec<Range<usize>>, frequencies: &[f32], magnitude: f32) -> Self {
        let longest = rows.iter().map(Range::len).max().unwrap_or(0);
        let angles = (0..longest).flat_map(|at| frequencies.iter().map(move |f| at as f32 * f));
        let (cos, sin) = angles
            .map(|a| (a.cos() * magnitude, a.sin() * magnitude))
            .unzip();
        Self { rows, cos, sin }
    }

    /// Rotates each row of `x`, `[rows, dim]`, by its position. `direction` is 1, or -1 for a gradient.
    fn apply_rope(&self, isa: Isa, x: &mut [f32], dim: usize, direction: f32) {
        let angles = self
            .cos
            .chunks_exact(dim / 2)
            .zip(self.sin.chunks_exact(dim / 2));
        let mut signed = vec![0.0; dim / 2];
        crate::cpu::with_isa(
            isa,
            #[inline(always)]
            || {
                for (row, (cos, sin)) in x.chunks_exact_mut(dim).zip(angles) {
                    signed
                        .iter_mut()
                        .zip(sin)
                        .for_each(|(to, sin)| *to = direction * sin);
                    rows::apply_rope(row, cos, &signed, false);
                }
            },
        );
    }

    /// Runs `compute` for every head of every sequence, on all threads. Then lets `add` put each head's result for a
    /// position into that position's row of a new matrix.
    fn map_heads<T: Send + Sync + Default>(
        &self,
        heads: usize,
        width: usize,
        compute: impl Fn(Range<usize>, usize) -> T + Sync,
        add: impl Fn(&T, usize, usize, &mut [f32]) + Sync,
    ) -> Vec<f32> {
        let mut results = Vec::new();
        results.resize_with(self.rows.len() * heads, T::default);
        pool::for_each(&mut results, |task, result| {
            *result = compute(self.rows[task / heads].clone(), task % heads)
        });
        let rows = self.rows.last().map_or(0, |last| last.end);
        make_rows(rows, width, |row, out| {
            out.fill(0.0);
            let sequence = self.rows.partition_point(|rows| rows.end <= row);
            for (head, result) in results[sequence * heads..][..heads].iter().enumerate() {
                add(result, head, row - self.rows[sequence].start, out);
            }
        })
    }
}

/// `qkv` is `[rows, (heads + 2 * kv_heads) * dim]`. Returns `[rows, heads * dim]`.
pub fn attend(
    isa: Isa,
    shape: GqaShape,
    qkv: Tensor<2>,
    sequences: &Arc<PackedSequences>,
) -> Tensor<2> {
    let inputs = qkv.dims()[1];
    let dim = shape.head_dim;
    let saved = sequences.clone();
    let outputs = shape.heads * dim;
    let forward = |[qkv]: [&[f32]; 1]| {
        let qkv = MatrixView::new(qkv, inputs);
        sequences.map_heads(
            shape.heads,
            outputs,
            |rows, head| {
                AttentionHeadQkv::new(isa, shape, qkv.rows(rows), head, sequences).forward()
            },
            |output, head, position, out| {
                out[head * dim..][..dim].copy_from_slice(&output[position * dim..][..dim]);
            },
        )
    };
    custom_op([qkv], outputs, forward, move |[qkv], grad_output| {
        let backward = |rows: Range<usize>, head: usize| {
            let grad_output = MatrixView::new(grad_output, outputs).rows(rows.clone());
            let attention_head = AttentionHeadQkv::new(
                isa,
                shape,
                MatrixView::new(qkv, inputs).rows(rows),
                head,
                &saved,
            );
            let mut gradients =
                attention_head.backward(grad_output.columns(head * dim..(head + 1) * dim));
            for rotated in &mut gradients[..2] {
                saved.apply_rope(isa, rotated, dim, -1.0);
            }
            gradients
        };
        [saved.map_heads(
            shape.heads,
            inputs,
            backward,
            |gradients, head, position, grad_input| {
                for (gradient, column) in gradients.iter().zip(qkv_offsets(shape, head)) {
                    add_scaled(
                        &mut grad_input[column..],
                        1.0,
                        &gradient[position * dim..][..dim],
                    );
                }
            },
        )]
    })
}

/// Where the query, the key and the value of a head begin in a row.
fn qkv_offsets(shape: GqaShape, head: usize) -> [usize; 3] {
    let key = shape.heads + head / (shape.heads / shape.kv_heads);
    [head, key, key + shape.kv_heads].map(|at| at * shape.head_dim)
}

impl<'a> AttentionHeadQkv<'a> {
    fn new(
        isa: Isa,
        shape: GqaShape,
        qkv: MatrixView<'a>,
        head: usize,
        sequences: &PackedSequences,
    ) -> Self {
        let [queries, keys, values] =
            qkv_offsets(shape, head).map(|at| qkv.columns(at..at + shape.head_dim));
        let [mut queries, keys] = [queries, keys].map(|part| {
            let mut part = part.to_vec();
            sequences.apply_rope(isa, &mut part, shape.head_dim, 1.0);
            part
        });
        queries.iter_mut().for_each(|q| *q *= shape.scale);
        Self {
            isa,
            shape,
            queries,
            keys,
            values,
        }
    }

    fn forward(&self) -> Vec<f32> {
        let dim = self.shape.head_dim;
        let mut out = vec![0.0; self.queries.len()];
        self.for_each_tile(|rows, weights| {
            let weights = MatrixView::new(weights, rows.end);
            let values = self.values.rows(0..rows.end);
            matmul_add(self.isa, weights, values, &mut out[rows.start * dim..], dim);
        });
        out
    }

    /// Returns the gradients of the rotated queries, of the rotated keys, and of the values.
    fn backward(&self, grad_output: MatrixView<'_>) -> [Vec<f32>; 3] {
        let isa = self.isa;
        let dim = self.shape.head_dim;
        let [mut grad_queries, mut grad_keys, mut grad_values] =
            [(); 3].map(|()| vec![0.0; self.keys.len()]);
        let values = self.values.transposed().to_vec();
        let values = MatrixView::new(&values, self.keys.len() / dim);
        self.for_each_tile(|rows, weights| {
            let visible_keys = rows.end;
            let grad_output = grad_output.rows(rows.clone());
            matmul_add(
                isa,
                MatrixView::new(weights, visible_keys).transposed(),
                grad_output,
                &mut grad_values,
                dim,
            );

            let mut grad_scores = vec![0.0; weights.len()];
            matmul_add(
                isa,
                grad_output,
                values.columns(0..visible_keys),
                &mut grad_scores,
                visible_keys,
            );
            for (row, weights) in grad_scores
                .chunks_exact_mut(visible_keys)
                .zip(weights.chunks_exact(visible_keys))
            {
                let mean: f32 = row.iter().zip(weights).map(|(d, p)| d * p).sum();
                row.iter_mut()
                    .zip(weights)
                    .for_each(|(d, p)| *d = p * (*d - mean));
            }
            let grad_scores = MatrixView::new(&grad_scores, visible_keys);
            let keys = MatrixView::new(&self.keys, dim);
            matmul_add(
                isa,
                grad_scores,
                keys.rows(0..visible_keys),
                &mut grad_queries[rows.start * dim..],
                dim,
            );
            let queries = MatrixView::new(&self.queries, dim).rows(rows);
            matmul_add(isa, grad_scores.transposed(), queries, &mut grad_keys, dim);
        });
        grad_queries.iter_mut().for_each(|d| *d *= self.shape.scale);
        [grad_queries, grad_keys, grad_values]
    }

    /// Passes the softmax weights of a few rows at a time to `visit`, as `[rows, rows.end]`.
    fn for_each_tile(&self, mut visit: impl FnMut(Range<usize>, &[f32])) {
        let dim = self.shape.head_dim;
        let length = self.keys.len() / self.shape.head_dim;
        let keys = MatrixView::new(&self.keys, dim).transposed().to_vec();
        for first in (0..length).step_by(ATTENTION_GRADIENT_TILE_QUERIES) {
            let visible_keys = length.min(first + ATTENTION_GRADIENT_TILE_QUERIES);
            let mut scores = vec![0.0; (visible_keys - first) * visible_keys];
            let queries = MatrixView::new(&self.queries, dim).rows(first..visible_keys);
            matmul_add(
                self.isa,
                queries,
                MatrixView::new(&keys, length).columns(0..visible_keys),
                &mut scores,
                visible_keys,
            );
            for (position, row) in (first..).zip(scores.chunks_exact_mut(visible_keys)) {
                softmax(self.isa, &mut row[..=position]);
                row[position + 1..].fill(0.0);
            }
            visit(first..visible_keys, &scores);
        }
    }
}
