//! The operations of training, as nodes of Burn's autodiff on the CPU.
//!
//! Each computes its result with our kernels, and tells Burn how to derive the gradients of its inputs
//! from that of the result. Burn records the graph and walks it backwards. Its own operations would keep
//! the frozen weights as f32, and the scores of attention for every layer.

mod attention;
mod projection;

use std::fmt;
use std::sync::Arc;

use burn::backend::autodiff::checkpoint::base::Checkpointer;
use burn::backend::autodiff::checkpoint::strategy::NoCheckpointing;
use burn::backend::autodiff::grads::Gradients;
use burn::backend::autodiff::ops::{Backward, Ops, OpsKind};
use burn::backend::{Autodiff, Flex};
use burn::tensor::{Device, Tensor};
use burn_flex::FlexTensor;

use super::cpu::isa::Isa;
use super::cpu::memory::room;
use super::cpu::{done, made, pool, rows, slice, whole};
use super::host::{add_scaled, inverse_rms};
pub use attention::{Sequences, attend};
pub use projection::{Frozen, LOGIT_ROWS, Pause, Projection, cross_entropy, project};

/// Rows in one task.
const ROWS: usize = 16;

/// Returns the gradient of each input, from the inputs and the gradient of the result.
type Derive<const N: usize> = dyn Fn([&[f32]; N], &[f32]) -> [Vec<f32>; N] + Send + Sync;

/// What a node keeps for the backward pass.
#[derive(Clone)]
struct Saved<const N: usize> {
    inputs: [FlexTensor; N],
    derive: Arc<Derive<N>>,
}

#[derive(Debug)]
struct Node;

/// A matrix with `width` columns that can take part in a graph.
pub fn input(values: Vec<f32>, width: usize) -> Tensor<2> {
    let rows = values.len() / width;
    super::tensor(values, [rows, width], &Device::flex().autodiff())
}

/// Normalizes the first columns of each row in groups of `group`, like [`super::Ops::rms_norm`].
/// `weights` has one for each of these columns. The others stay as they are.
pub fn rms_norm(x: Tensor<2>, weights: &Arc<Vec<f32>>, group: usize, epsilon: f32) -> Tensor<2> {
    let (width, saved) = (x.dims()[1], weights.clone());
    let forward = |[x]: [&[f32]; 1]| {
        map_rows(x, width, |_, row| {
            for (x, weights) in row.chunks_exact_mut(group).zip(weights.chunks_exact(group)) {
                super::host::rms_norm(x, weights, epsilon);
            }
        })
    };
    node([x], width, forward, move |[x], outer| {
        [map_rows(outer, width, |row, inner| {
            let groups = x[row * width..]
                .chunks_exact(group)
                .zip(inner.chunks_exact_mut(group));
            for ((x, inner), weights) in groups.zip(saved.chunks_exact(group)) {
                let scale = inverse_rms(x, epsilon);
                inner
                    .iter_mut()
                    .zip(weights)
                    .for_each(|(d, w)| *d *= w * scale);
                let along = inner.iter().zip(x).map(|(d, x)| d * x).sum::<f32>();
                let along = along * scale * scale / group as f32;
                inner.iter_mut().zip(x).for_each(|(d, x)| *d -= along * x);
            }
        })]
    })
}

/// Adds two matrices of the same shape. Burn's own sum would use one thread, and fresh memory.
pub fn add(a: Tensor<2>, b: Tensor<2>) -> Tensor<2> {
    let width = a.dims()[1];
    node(
        [a, b],
        width,
        |[a, b]| map_rows(a, width, |row, sum| add_scaled(sum, 1.0, &b[row * width..])),
        move |_, outer| [(); 2].map(|()| map_rows(outer, width, |_, _| ())),
    )
}

/// See [`super::Ops::swiglu`].
pub fn swiglu(isa: Isa, gate_up: Tensor<2>) -> Tensor<2> {
    let width = gate_up.dims()[1] / 2;
    let forward = |[both]: [&[f32]; 1]| {
        let mut out = room(both.len() / 2);
        rows::swiglu(isa, both, width, &mut out);
        out
    };
    node([gate_up], width, forward, move |[both], outer| {
        let inner = map_rows(both, 2 * width, |row, inner| {
            let (gates, ups) = inner.split_at_mut(width);
            let all = gates.iter_mut().zip(ups).zip(&outer[row * width..]);
            super::cpu::with_instructions(
                isa,
                #[inline(always)]
                || {
                    for ((gate, up), outer) in all {
                        let open = 1.0 / (1.0 + rows::exp(-*gate));
                        let slope = open * (1.0 + *gate * (1.0 - open));
                        (*gate, *up) = (outer * *up * slope, outer * *gate * open);
                    }
                },
            );
        });
        [inner]
    })
}

/// Copies rows of `width` numbers and lets `change` work on each, with its index, on all threads.
fn map_rows(x: &[f32], width: usize, change: impl Fn(usize, &mut [f32]) + Sync) -> Vec<f32> {
    make_rows(x.len() / width, width, |row, out| {
        out.copy_from_slice(&x[row * width..][..width]);
        change(row, out);
    })
}

/// Lets `write` fill each row of a new matrix, on all threads.
fn make_rows(rows: usize, width: usize, write: impl Fn(usize, &mut [f32]) + Sync) -> Vec<f32> {
    let mut out = room(rows * width);
    pool::chunks(&mut out, ROWS * width, |task, some| {
        for (row, out) in (task * ROWS..).zip(some.chunks_exact_mut(width)) {
            write(row, out);
        }
    });
    out
}

/// Adds a node to the graph. `forward` returns a matrix with `width` columns.
fn node<const N: usize>(
    inputs: [Tensor<2>; N],
    width: usize,
    forward: impl FnOnce([&[f32]; N]) -> Vec<f32>,
    derive: impl Fn([&[f32]; N], &[f32]) -> [Vec<f32>; N] + Send + Sync + 'static,
) -> Tensor<2> {
    let tracked = inputs.map(|input| {
        let primitive = input.try_into_primitive::<Autodiff<Flex>>();
        primitive.expect("training tensors are on the CPU, with autodiff")
    });
    let inputs = tracked
        .each_ref()
        .map(|input| whole(input.primitive().clone()));
    let values = forward(inputs.each_ref().map(slice));
    let shape = vec![values.len() / width, width];
    let result = made(values, shape);

    let parents = tracked.each_ref().map(|input| input.node());
    let prepared = Backward::<Flex, N>::prepare::<NoCheckpointing>(Node, parents);
    let derive = Arc::new(derive);
    Tensor::from_primitive::<Autodiff<Flex>>(match prepared.compute_bound().stateful() {
        OpsKind::Tracked(node) => node.finish(Saved { inputs, derive }, result),
        OpsKind::UnTracked(node) => node.finish(result),
    })
}

impl<const N: usize> Backward<Flex, N> for Node {
    type State = Saved<N>;

    fn backward(self, ops: Ops<Saved<N>, N>, all: &mut Gradients, _: &mut Checkpointer) {
        let Saved { inputs, derive } = ops.state;
        let outer = whole(all.consume::<Flex>(&ops.node));
        let inner = derive(inputs.each_ref().map(slice), slice(&outer));
        for ((parent, input), values) in ops.parents.into_iter().zip(inputs).zip(inner) {
            if let Some(parent) = parent {
                all.register::<Flex>(parent.id, made(values, input.layout().shape().to_vec()));
            }
            done(input);
        }
        done(outer);
    }
}

impl<const N: usize> fmt::Debug for Saved<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Saved")
    }
}

/// Turns logits into probabilities. Returns the logarithm of the sum of their exponentials.
fn softmax(isa: Isa, row: &mut [f32]) -> f32 {
    super::cpu::with_instructions(
        isa,
        #[inline(always)]
        || {
            let largest = row.iter().fold(f32::NEG_INFINITY, |most, x| most.max(*x));
            // Numbers near the smallest ones are slow, and of no consequence.
            row.iter_mut()
                .for_each(|x| *x = rows::exp((*x - largest).max(-40.0)));
            let mut sums = [0.0; 16];
            for some in row.chunks(16) {
                sums.iter_mut().zip(some).for_each(|(sum, x)| *sum += x);
            }
            let sum = rows::total(&sums);
            row.iter_mut().for_each(|x| *x /= sum);
            largest + sum.ln()
        },
    )
}
