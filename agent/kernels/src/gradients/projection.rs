//! Matmuls with frozen weights: layers with a LoRA adapter beside them, and the LM head with its loss.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use burn::tensor::Tensor;
use izar_common::chat::TokenId;
use izar_formats::adapter::LORA_SCALE;

use super::{GRADIENT_ROWS_PER_POOL_TASK, custom_op, map_rows, softmax};
use crate::PackedWeightFormat;
use crate::cpu::isa::Isa;
use crate::cpu::memory::recycle_buffer;
use crate::cpu::pack::PackedWeights;
use crate::cpu::small_matmul::{MatrixView, matmul_add, matmul_transposed};
use crate::cpu::{PackedLinear, pool};

/// The rows whose logits are in memory at once.
pub const TRAINING_LOGIT_CHUNK_ROWS: usize = 128;

/// Called before each large matmul. It may block, to leave the CPU to other work.
pub type TrainingThrottleHook = Arc<dyn Fn() + Send + Sync>;

/// A layer that is not trained. Its weights are kept twice in 16 bits, once for each direction.
pub struct FrozenLinear {
    isa: Isa,
    forward: PackedLinear,
    backward: PackedLinear,
    throttle: TrainingThrottleHook,
}

/// One or more layers with the same input, whose outputs follow each other.
pub struct FrozenFusedProjections {
    pub frozen: FrozenLinear,
    /// The number of outputs of each layer.
    pub widths: Vec<usize>,
}

impl FrozenLinear {
    /// `weights` is `[outputs, inputs]`.
    pub fn new(
        isa: Isa,
        weights: &[f32],
        inputs: usize,
        bias: Option<Vec<f32>>,
        throttle: TrainingThrottleHook,
    ) -> Self {
        throttle();
        let outputs = weights.len() / inputs;
        let layer = |weights: &[f32], outputs, inputs, bias| PackedLinear {
            weights: PackedWeights::from_rows(PackedWeightFormat::Int16, weights, outputs, inputs),
            bias,
            activation_terms: 1,
        };
        let mut transposed = vec![0.0; weights.len()];
        // Sixteen columns at a time use whole cache lines.
        pool::for_each_chunk(&mut transposed, 16 * outputs, |part, rows| {
            for (output, row) in weights.chunks_exact(inputs).enumerate() {
                let column = rows[output..].iter_mut().step_by(outputs);
                column
                    .zip(&row[16 * part..])
                    .for_each(|(to, from)| *to = *from);
            }
        });
        Self {
            isa,
            forward: layer(weights, outputs, inputs, bias),
            backward: layer(&transposed, inputs, outputs, None),
            throttle,
        }
    }

    /// The weights, `[outputs, inputs]`.
    pub fn weights(&self) -> &PackedWeights {
        &self.forward.weights
    }

    fn forward(&self, x: &[f32]) -> Vec<f32> {
        (self.throttle)();
        self.forward.forward(self.isa, x, None)
    }

    fn backward(&self, grad_output: &[f32]) -> Vec<f32> {
        (self.throttle)();
        self.backward.forward(self.isa, grad_output, None)
    }
}

impl FrozenFusedProjections {
    /// The range of outputs of each layer.
    pub fn output_ranges(&self) -> impl Iterator<Item = Range<usize>> {
        self.widths.iter().scan(0, |end, width| {
            *end += width;
            Some(*end - width..*end)
        })
    }
}

/// Computes `x Wᵀ + SCALE x Aᵀ Bᵀ` for each layer of a projection.
///
/// `x` is `[rows, inputs]`. `a` is `[layers * rank, inputs]`, and `b` is `[rank, outputs]`: the layers'
/// matrices B, transposed and side by side.
pub fn project_with_lora(
    projection: &Arc<FrozenFusedProjections>,
    x: Tensor<2>,
    a: Tensor<2>,
    b: Tensor<2>,
) -> Tensor<2> {
    let [rank, outputs] = b.dims();
    let inputs = x.dims()[1];
    let isa = projection.frozen.isa;
    let saved = projection.clone();
    let ranks = move |layer_index: usize| layer_index * rank..(layer_index + 1) * rank;
    let all_ranks = projection.widths.len() * rank;

    let forward = |[x, a, b]: [&[f32]; 3]| {
        let mut out = projection.frozen.forward(x);
        pool::for_each_chunk(
            &mut out,
            GRADIENT_ROWS_PER_POOL_TASK * outputs,
            |task, out| {
                let rows = task * GRADIENT_ROWS_PER_POOL_TASK
                    ..task * GRADIENT_ROWS_PER_POOL_TASK + out.len() / outputs;
                let shrunk = scaled_dots(
                    isa,
                    MatrixView::new(x, inputs).rows(rows),
                    MatrixView::new(a, inputs),
                );
                for (layer_index, columns) in projection.output_ranges().enumerate() {
                    let shrunk = MatrixView::new(&shrunk, all_ranks).columns(ranks(layer_index));
                    let out = &mut out[columns.start..];
                    matmul_add(
                        isa,
                        shrunk,
                        MatrixView::new(b, outputs).columns(columns),
                        out,
                        outputs,
                    );
                }
            },
        );
        out
    };
    custom_op(
        [x, a, b],
        outputs,
        forward,
        move |[x, a, b], grad_output| {
            let mut grad_x = saved.frozen.backward(grad_output);
            let zeros = || (vec![0.0; a.len()], vec![0.0; b.len()]);
            // Each task sums the gradients of A and B over its own rows.
            let rows_per_task = (x.len() / inputs).div_ceil(pool::threads());
            let chunks = grad_x.chunks_mut(rows_per_task * inputs);
            let mut tasks: Vec<_> = chunks.map(|grad_x| (grad_x, zeros())).collect();
            pool::for_each(&mut tasks, |task, (grad_x, (grad_a, grad_b))| {
                // A few rows at a time stay in the CPU's cache for all five matmuls.
                for (block, grad_x) in grad_x
                    .chunks_mut(GRADIENT_ROWS_PER_POOL_TASK * inputs)
                    .enumerate()
                {
                    let first = task * rows_per_task + block * GRADIENT_ROWS_PER_POOL_TASK;
                    let rows = first..first + grad_x.len() / inputs;
                    let x = MatrixView::new(x, inputs).rows(rows.clone());
                    for (layer_index, columns) in saved.output_ranges().enumerate() {
                        let grad_output = MatrixView::new(grad_output, outputs)
                            .rows(rows.clone())
                            .columns(columns.clone());
                        let a = MatrixView::new(a, inputs).rows(ranks(layer_index));
                        let shrunk = scaled_dots(isa, x, a);
                        let grad_shrunk = scaled_dots(
                            isa,
                            grad_output,
                            MatrixView::new(b, outputs).columns(columns.clone()),
                        );
                        let shrunk = MatrixView::new(&shrunk, rank);
                        let grad_shrunk = MatrixView::new(&grad_shrunk, rank);
                        matmul_add(isa, grad_shrunk, a, grad_x, inputs);
                        matmul_add(
                            isa,
                            grad_shrunk.transposed(),
                            x,
                            &mut grad_a[layer_index * rank * inputs..],
                            inputs,
                        );
                        matmul_add(
                            isa,
                            shrunk.transposed(),
                            grad_output,
                            &mut grad_b[columns.start..],
                            outputs,
                        );
                    }
                }
            });
            let (mut grad_a, mut grad_b) = zeros();
            for (_, (a, b)) in tasks {
                crate::host::add_scaled(&mut grad_a, 1.0, &a);
                crate::host::add_scaled(&mut grad_b, 1.0, &b);
            }
            [grad_x, grad_a, grad_b]
        },
    )
}

fn scaled_dots(isa: Isa, a: MatrixView<'_>, b: MatrixView<'_>) -> Vec<f32> {
    let mut out = matmul_transposed(isa, a, b);
    out.iter_mut().for_each(|x| *x *= LORA_SCALE);
    out
}

/// Applies the LM head to some rows of `x`, and returns the sum of their cross-entropies as `[1, 1]`, in nats.
/// `targets` are the rows, each with its true next token.
///
/// The gradient is computed at once, so that no logits have to be kept.
pub fn cross_entropy(head: &FrozenLinear, x: Tensor<2>, targets: &[(usize, TokenId)]) -> Tensor<2> {
    let width = x.dims()[1];
    let vocab_size = head.weights().outputs();
    let gradient = Arc::new(OnceLock::<Vec<f32>>::new());
    let saved = gradient.clone();
    let forward = |[x]: [&[f32]; 1]| {
        let mut loss = 0.0;
        let mut grad_x = vec![0.0; x.len()];
        for chunk in targets.chunks(TRAINING_LOGIT_CHUNK_ROWS) {
            let rows = chunk.iter().flat_map(|(row, _)| &x[row * width..][..width]);
            let mut logits = head.forward(&rows.copied().collect::<Vec<_>>());
            let mut tasks: Vec<_> = logits
                .chunks_mut(vocab_size)
                .map(|row| (row, 0.0))
                .collect();
            pool::for_each(&mut tasks, |at, (row, loss)| {
                let token = chunk[at].1 as usize;
                let logit = row[token];
                *loss = softmax(head.isa, row) - logit;
                row[token] -= 1.0;
            });
            loss += tasks.iter().map(|(_, loss)| loss).sum::<f32>();
            for ((row, _), values) in chunk.iter().zip(head.backward(&logits).chunks_exact(width)) {
                grad_x[row * width..][..width].copy_from_slice(values);
            }
            recycle_buffer(logits);
        }
        gradient.get_or_init(|| grad_x);
        vec![loss]
    };
    custom_op([x], 1, forward, move |_, grad_output| {
        let grad_x = saved.get().expect("the forward pass comes first");
        [map_rows(grad_x, width, |_, row| {
            row.iter_mut().for_each(|x| *x *= grad_output[0])
        })]
    })
}
