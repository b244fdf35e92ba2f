//! Products with frozen weights: layers with an adapter beside them, and the output layer with its loss.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use burn::tensor::Tensor;
use izar_common::chat::Token;
use izar_formats::adapter::SCALE;

use super::{ROWS, map_rows, node, softmax};
use crate::Format;
use crate::cpu::isa::Isa;
use crate::cpu::memory::spare;
use crate::cpu::pack::Packed;
use crate::cpu::small::{View, add_product, dots};
use crate::cpu::{Layer, pool};

/// Rows whose logits are in memory at once.
pub const LOGIT_ROWS: usize = 128;

/// Called before each large product. It may wait, to leave the processor to others.
pub type Pause = Arc<dyn Fn() + Send + Sync>;

/// A layer that is not trained. Its weights are kept twice in 16 bits, once for each direction.
pub struct Frozen {
    isa: Isa,
    forward: Layer,
    backward: Layer,
    pause: Pause,
}

/// One or more layers with the same input, whose outputs follow each other.
pub struct Projection {
    pub frozen: Frozen,
    /// The number of outputs of each layer.
    pub widths: Vec<usize>,
}

impl Frozen {
    /// `weights` is `[outputs, inputs]`.
    pub fn new(
        isa: Isa,
        weights: &[f32],
        inputs: usize,
        bias: Option<Vec<f32>>,
        pause: Pause,
    ) -> Self {
        pause();
        let outputs = weights.len() / inputs;
        let layer = |weights: &[f32], outputs, inputs, bias| Layer {
            weights: Packed::from_rows(Format::Int16, weights, outputs, inputs),
            bias,
            terms: 1,
        };
        let mut transposed = vec![0.0; weights.len()];
        // Sixteen columns at a time use whole cache lines.
        pool::chunks(&mut transposed, 16 * outputs, |part, rows| {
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
            pause,
        }
    }

    /// The weights, `[outputs, inputs]`.
    pub fn weights(&self) -> &Packed {
        &self.forward.weights
    }

    fn forward(&self, x: &[f32]) -> Vec<f32> {
        (self.pause)();
        self.forward.product(self.isa, x, None)
    }

    fn backward(&self, outer: &[f32]) -> Vec<f32> {
        (self.pause)();
        self.backward.product(self.isa, outer, None)
    }
}

impl Projection {
    /// The outputs of each layer.
    pub fn parts(&self) -> impl Iterator<Item = Range<usize>> {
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
pub fn project(
    projection: &Arc<Projection>,
    x: Tensor<2>,
    a: Tensor<2>,
    b: Tensor<2>,
) -> Tensor<2> {
    let ([rank, outputs], inputs) = (b.dims(), x.dims()[1]);
    let (isa, saved) = (projection.frozen.isa, projection.clone());
    let ranks = move |part: usize| part * rank..(part + 1) * rank;
    let all_ranks = projection.widths.len() * rank;

    let forward = |[x, a, b]: [&[f32]; 3]| {
        let mut out = projection.frozen.forward(x);
        pool::chunks(&mut out, ROWS * outputs, |task, out| {
            let rows = task * ROWS..task * ROWS + out.len() / outputs;
            let low = scaled_dots(isa, View::new(x, inputs).rows(rows), View::new(a, inputs));
            for (part, columns) in projection.parts().enumerate() {
                let low = View::new(&low, all_ranks).columns(ranks(part));
                let out = &mut out[columns.start..];
                add_product(
                    isa,
                    low,
                    View::new(b, outputs).columns(columns),
                    out,
                    outputs,
                );
            }
        });
        out
    };
    node([x, a, b], outputs, forward, move |[x, a, b], outer| {
        let mut of_x = saved.frozen.backward(outer);
        let zeros = || (vec![0.0; a.len()], vec![0.0; b.len()]);
        // Each task sums the gradients of A and B over its own rows.
        let rows_each = (x.len() / inputs).div_ceil(pool::threads());
        let chunks = of_x.chunks_mut(rows_each * inputs);
        let mut tasks: Vec<_> = chunks.map(|of_x| (of_x, zeros())).collect();
        pool::each(&mut tasks, |task, (of_x, (of_a, of_b))| {
            // A few rows at a time stay in the cache for all five products.
            for (block, of_x) in of_x.chunks_mut(ROWS * inputs).enumerate() {
                let first = task * rows_each + block * ROWS;
                let rows = first..first + of_x.len() / inputs;
                let x = View::new(x, inputs).rows(rows.clone());
                for (part, columns) in saved.parts().enumerate() {
                    let outer = View::new(outer, outputs)
                        .rows(rows.clone())
                        .columns(columns.clone());
                    let a = View::new(a, inputs).rows(ranks(part));
                    let low = scaled_dots(isa, x, a);
                    let of_low =
                        scaled_dots(isa, outer, View::new(b, outputs).columns(columns.clone()));
                    let (low, of_low) = (View::new(&low, rank), View::new(&of_low, rank));
                    add_product(isa, of_low, a, of_x, inputs);
                    add_product(
                        isa,
                        of_low.transposed(),
                        x,
                        &mut of_a[part * rank * inputs..],
                        inputs,
                    );
                    add_product(
                        isa,
                        low.transposed(),
                        outer,
                        &mut of_b[columns.start..],
                        outputs,
                    );
                }
            }
        });
        let (mut of_a, mut of_b) = zeros();
        for (_, (a, b)) in tasks {
            crate::host::add_scaled(&mut of_a, 1.0, &a);
            crate::host::add_scaled(&mut of_b, 1.0, &b);
        }
        [of_x, of_a, of_b]
    })
}

fn scaled_dots(isa: Isa, a: View<'_>, b: View<'_>) -> Vec<f32> {
    let mut out = dots(isa, a, b);
    out.iter_mut().for_each(|x| *x *= SCALE);
    out
}

/// Applies the output layer to some rows of `x`, and returns the sum of their cross-entropies as `[1, 1]`,
/// in nats. `targets` are the rows, each with its true next token.
///
/// The gradient is computed at once, so that no logits have to be kept.
pub fn cross_entropy(head: &Frozen, x: Tensor<2>, targets: &[(usize, Token)]) -> Tensor<2> {
    let (width, vocabulary) = (x.dims()[1], head.weights().outputs());
    let gradient = Arc::new(OnceLock::<Vec<f32>>::new());
    let saved = gradient.clone();
    let forward = |[x]: [&[f32]; 1]| {
        let (mut loss, mut of_x) = (0.0, vec![0.0; x.len()]);
        for some in targets.chunks(LOGIT_ROWS) {
            let rows = some.iter().flat_map(|(row, _)| &x[row * width..][..width]);
            let mut logits = head.forward(&rows.copied().collect::<Vec<_>>());
            let mut tasks: Vec<_> = logits
                .chunks_mut(vocabulary)
                .map(|row| (row, 0.0))
                .collect();
            pool::each(&mut tasks, |at, (row, loss)| {
                let token = some[at].1 as usize;
                let logit = row[token];
                *loss = softmax(head.isa, row) - logit;
                row[token] -= 1.0;
            });
            loss += tasks.iter().map(|(_, loss)| loss).sum::<f32>();
            for ((row, _), values) in some.iter().zip(head.backward(&logits).chunks_exact(width)) {
                of_x[row * width..][..width].copy_from_slice(values);
            }
            spare(logits);
        }
        gradient.get_or_init(|| of_x);
        vec![loss]
    };
    node([x], 1, forward, move |_, outer| {
        let of_x = saved.get().expect("the forward pass comes first");
        [map_rows(of_x, width, |_, row| {
            row.iter_mut().for_each(|x| *x *= outer[0])
        })]
    })
}
