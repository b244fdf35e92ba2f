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
use super::cpu::memory::take_buffer;
use super::cpu::{as_f32_slice, make_contiguous, pool, recycle_tensor, rows, tensor_from_vec};
use super::host::{add_scaled, inverse_rms};
pub use attention::{PackedSequences, attend};
pub use projection::{
    FrozenFusedProjections, FrozenLinear, TRAINING_LOGIT_CHUNK_ROWS, TrainingThrottleHook,
    cross_entropy, project_with_lora,
};

/// The rows in one task of the thread pool.
const GRADIENT_ROWS_PER_POOL_TASK: usize = 16;

/// Returns the gradient of each input, from the inputs and the gradient of the result.
type BackwardFn<const N: usize> = dyn Fn([&[f32]; N], &[f32]) -> [Vec<f32>; N] + Send + Sync;

/// What a node keeps for the backward pass.
#[derive(Clone)]
struct SavedForBackward<const N: usize> {
    inputs: [FlexTensor; N],
    backward: Arc<BackwardFn<N>>,
}

#[derive(Debug)]
struct AutodiffNode;

/// A matrix with `width` columns that can take part in a graph.
pub fn input(values: Vec<f32>, width: usize) -> Tensor<2> {
    let rows = values.len() / width;
    super::tensor(values, [rows, width], &Device::flex().autodiff())
}

/// Normalizes the first columns of each row in groups of `group`, like [`super::DeviceOps::rms_norm`].
/// `weights` has one for each of these columns. The others stay as they are.
pub fn rms_norm(x: Tensor<2>, weights: &Arc<Vec<f32>>, group: usize, epsilon: f32) -> Tensor<2> {
    let width = x.dims()[1];
    let saved = weights.clone();
    let forward = |[x]: [&[f32]; 1]| {
        map_rows(x, width, |_, row| {
            for (x, weights) in row.chunks_exact_mut(group).zip(weights.chunks_exact(group)) {
                super::host::rms_norm(x, weights, epsilon);
            }
        })
    };
    custom_op([x], width, forward, move |[x], grad_output| {
        [map_rows(grad_output, width, |row, grad_input| {
            let groups = x[row * width..]
                .chunks_exact(group)
                .zip(grad_input.chunks_exact_mut(group));
            for ((x, grad_input), weights) in groups.zip(saved.chunks_exact(group)) {
                let scale = inverse_rms(x, epsilon);
                grad_input
                    .iter_mut()
                    .zip(weights)
                    .for_each(|(d, w)| *d *= w * scale);
                let along = grad_input.iter().zip(x).map(|(d, x)| d * x).sum::<f32>();
                let along = along * scale * scale / group as f32;
                grad_input
                    .iter_mut()
                    .zip(x)
                    .for_each(|(d, x)| *d -= along * x);
            }
        })]
    })
}

/// Adds two matrices of the same shape. Burn's own sum would use one thread, and fresh memory.
pub fn add(a: Tensor<2>, b: Tensor<2>) -> Tensor<2> {
    let width = a.dims()[1];
    custom_op(
        [a, b],
        width,
        |[a, b]| map_rows(a, width, |row, sum| add_scaled(sum, 1.0, &b[row * width..])),
        move |_, grad_output| [(); 2].map(|()| map_rows(grad_output, width, |_, _| ())),
    )
}

/// See [`super::DeviceOps::swiglu`].
pub fn swiglu(isa: Isa, gate_up: Tensor<2>) -> Tensor<2> {
    let width = gate_up.dims()[1] / 2;
    let forward = |[gate_up_values]: [&[f32]; 1]| {
        let mut out = take_buffer(gate_up_values.len() / 2);
        rows::swiglu(isa, gate_up_values, width, &mut out);
        out
    };
    custom_op(
        [gate_up],
        width,
        forward,
        move |[gate_up_values], grad_output| {
            let grad_input = map_rows(gate_up_values, 2 * width, |row, grad_input| {
                let (gates, ups) = grad_input.split_at_mut(width);
                let all = gates.iter_mut().zip(ups).zip(&grad_output[row * width..]);
                super::cpu::with_isa(
                    isa,
                    #[inline(always)]
                    || {
                        for ((gate, up), grad_output) in all {
                            let sigmoid = 1.0 / (1.0 + rows::exp(-*gate));
                            let slope = sigmoid * (1.0 + *gate * (1.0 - sigmoid));
                            let grad_gate = grad_output * *up * slope;
                            let grad_up = grad_output * *gate * sigmoid;
                            *gate = grad_gate;
                            *up = grad_up;
                        }
                    },
                );
            });
            [grad_input]
        },
    )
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
    let mut out = take_buffer(rows * width);
    pool::for_each_chunk(
        &mut out,
        GRADIENT_ROWS_PER_POOL_TASK * width,
        |task, chunk| {
            for (row, out) in
                (task * GRADIENT_ROWS_PER_POOL_TASK..).zip(chunk.chunks_exact_mut(width))
            {
                write(row, out);
            }
        },
    );
    out
}

/// Adds a node to the graph. `forward` returns a matrix with `width` columns.
fn custom_op<const N: usize>(
    inputs: [Tensor<2>; N],
    width: usize,
    forward: impl FnOnce([&[f32]; N]) -> Vec<f32>,
    backward: impl Fn([&[f32]; N], &[f32]) -> [Vec<f32>; N] + Send + Sync + 'static,
) -> Tensor<2> {
    let tracked = inputs.map(|input| {
        let primitive = input.try_into_primitive::<Autodiff<Flex>>();
        primitive.expect("training tensors are on the CPU, with autodiff")
    });
    let inputs = tracked
        .each_ref()
        .map(|input| make_contiguous(input.primitive().clone()));
    let values = forward(inputs.each_ref().map(as_f32_slice));
    let shape = vec![values.len() / width, width];
    let result = tensor_from_vec(values, shape);

    let parents = tracked.each_ref().map(|input| input.node());
    let prepared = Backward::<Flex, N>::prepare::<NoCheckpointing>(AutodiffNode, parents);
    let backward = Arc::new(backward);
    Tensor::from_primitive::<Autodiff<Flex>>(match prepared.compute_bound().stateful() {
        OpsKind::Tracked(node) => node.finish(SavedForBackward { inputs, backward }, result),
        OpsKind::UnTracked(node) => node.finish(result),
    })
}

impl<const N: usize> Backward<Flex, N> for AutodiffNode {
    type State = SavedForBackward<N>;

    fn backward(
        self,
        ops: Ops<SavedForBackward<N>, N>,
        gradients: &mut Gradients,
        _: &mut Checkpointer,
    ) {
        let SavedForBackward { inputs, backward } = ops.state;
        let grad_output = make_contiguous(gradients.consume::<Flex>(&ops.node));
        let grad_input = backward(
            inputs.each_ref().map(as_f32_slice),
            as_f32_slice(&grad_output),
        );
        for ((parent, input), values) in ops.parents.into_iter().zip(inputs).zip(grad_input) {
            if let Some(parent) = parent {
                gradients.register::<Flex>(
                    parent.id,
                    tensor_from_vec(values, input.layout().shape().to_vec()),
                );
            }
            recycle_tensor(input);
        }
        recycle_tensor(grad_output);
    }
}

impl<const N: usize> fmt::Debug for SavedForBackward<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Saved")
    }
}

/// Turns logits into probabilities. Returns the logarithm of the sum of their exponentials.
fn softmax(isa: Isa, row: &mut [f32]) -> f32 {
    super::cpu::with_isa(
        isa,
        #[inline(always)]
        || {
            let largest = row.iter().fold(f32::NEG_INFINITY, |max, x| max.max(*x));
            // Numbers near the smallest ones are slow, and of no consequence.
            row.iter_mut()
                .for_each(|x| *x = rows::exp((*x - largest).max(-40.0)));
            let mut sums = [0.0; 16];
            for chunk in row.chunks(16) {
                sums.iter_mut().zip(chunk).for_each(|(sum, x)| *sum += x);
            }
            let sum = rows::horizontal_sum(&sums);
            row.iter_mut().for_each(|x| *x /= sum);
            largest + sum.ln()
        },
    )
}
