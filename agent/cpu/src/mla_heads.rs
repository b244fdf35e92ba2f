//! The operations around MLA: a matmul for each head (weight absorption), and the assembly of queries and keys.

use std::sync::Arc;

use burn::backend::tensor::FloatTensor;
use burn::backend::{Backend, Dispatch, Flex, backend_extension};
use burn::tensor::Tensor;
use burn_flex::FlexTensor;

use super::attention::MlaShape;
use super::isa::{Isa, dispatch};
use super::memory::take_buffer;
use super::pool::{self, DisjointSlice};
use super::{
    PackedLinear, StepPositions, as_f32_slice, linear, make_contiguous, recycle_tensor, rows,
    tensor_from_vec,
};

/// The maximum number of rows of one head in a task.
const MAX_HEAD_ROWS_PER_TASK: usize = 32;

/// The arguments of [`join`] that are not tensors.
#[derive(Debug, Clone)]
pub struct MlaPrepareArgs {
    pub isa: Isa,
    pub shape: MlaShape,
    pub epsilon: f32,
    pub interleaved: bool,
    pub step: Arc<StepPositions>,
}

#[backend_extension(Flex)]
pub trait MlaHeadBackendOps: Backend {
    fn multiply_heads(
        x: FloatTensor<Self>,
        isa: Isa,
        heads: Vec<Arc<PackedLinear>>,
    ) -> FloatTensor<Self>;
    fn join_heads(
        queries: FloatTensor<Self>,
        absorbed: FloatTensor<Self>,
        kv: FloatTensor<Self>,
        norm: FloatTensor<Self>,
        args: MlaPrepareArgs,
    ) -> (FloatTensor<Self>, FloatTensor<Self>);
}

/// See `PerHeadLinear::forward`.
pub fn matmul_per_head(isa: Isa, heads: Vec<Arc<PackedLinear>>, x: Tensor<3>) -> Tensor<3> {
    Tensor::from_dispatch(Dispatch::multiply_heads(x.into_dispatch(), isa, heads))
}

/// See `DeviceOps::prepare_mla`.
pub fn join(
    args: MlaPrepareArgs,
    queries: Tensor<3>,
    absorbed: Tensor<3>,
    kv: Tensor<2>,
    norm: &Tensor<1>,
) -> (Tensor<3>, Tensor<2>) {
    let (queries, new_kv) = Dispatch::join_heads(
        queries.into_dispatch(),
        absorbed.into_dispatch(),
        kv.into_dispatch(),
        norm.clone().into_dispatch(),
        args,
    );
    (
        Tensor::from_dispatch(queries),
        Tensor::from_dispatch(new_kv),
    )
}

impl MlaHeadBackendOps for Flex {
    /// One head's matmul is too small to share, so threads take whole heads.
    fn multiply_heads(x: FlexTensor, isa: Isa, heads: Vec<Arc<PackedLinear>>) -> FlexTensor {
        let x = make_contiguous(x);
        let rows = x.layout().shape()[0];
        let head_dim = x.layout().shape()[2];
        let inputs = heads[0].weights.inputs();
        let outputs = heads[0].weights.outputs();
        let mut out = take_buffer(rows * heads.len() * outputs);
        let x_values = as_f32_slice(&x);
        let parts = DisjointSlice::new(&mut out);
        let tiles = rows.div_ceil(MAX_HEAD_ROWS_PER_TASK);
        pool::run(heads.len() * tiles, &|task| {
            let head = task / tiles;
            let first = task % tiles * MAX_HEAD_ROWS_PER_TASK;
            let head_rows = (first..rows.min(first + MAX_HEAD_ROWS_PER_TASK))
                .map(|row| row * heads.len() + head);
            let mut head_input = Vec::with_capacity(head_rows.len() * inputs);
            for head_row in head_rows.clone() {
                head_input.extend_from_slice(&x_values[head_row * head_dim..][..inputs]);
            }
            let mut head_output = vec![0.0; head_rows.len() * outputs];
            linear::run_matmuls(&[heads[head].prepare(isa, &head_input, &mut head_output)]);
            for (head_row, row) in head_rows.zip(head_output.chunks_exact(outputs)) {
                // SAFETY: a head of a row belongs to one task.
                unsafe { parts.slice_mut(head_row * outputs, outputs) }.copy_from_slice(row);
            }
        });
        recycle_tensor(x);
        tensor_from_vec(out, vec![rows, heads.len(), outputs])
    }

    fn join_heads(
        queries: FlexTensor,
        absorbed: FlexTensor,
        kv: FlexTensor,
        norm: FlexTensor,
        args: MlaPrepareArgs,
    ) -> (FlexTensor, FlexTensor) {
        let MlaShape {
            heads,
            key_dim,
            value_dim,
            ..
        } = args.shape;
        let rows = queries.layout().shape()[0];
        let head_dim = queries.layout().shape()[2];
        let inputs = [queries, absorbed, kv, norm].map(make_contiguous);
        let [queries, absorbed, kv, norm] = inputs.each_ref().map(as_f32_slice);
        let mut joined = take_buffer(rows * heads * key_dim);
        let mut new_kv = take_buffer(rows * key_dim);
        let results = joined
            .chunks_mut(heads * key_dim)
            .zip(new_kv.chunks_mut(key_dim));
        pool::for_each(&mut results.collect::<Vec<_>>(), |row, (joined, new_kv)| {
            dispatch!(args.isa, _simd => {
                let kv = &kv[row * key_dim..][..key_dim];
                rows::rms_norm_row(&kv[..value_dim], norm, args.epsilon, &mut new_kv[..value_dim]);
                args.copy_with_rope(row, kv, &mut new_kv[value_dim..]);
                for (head_row, query) in (row * heads..).zip(joined.chunks_exact_mut(key_dim)) {
                    query[..value_dim].copy_from_slice(&absorbed[head_row * value_dim..][..value_dim]);
                    args.copy_with_rope(row, &queries[head_row * head_dim..][..head_dim], &mut query[value_dim..]);
                }
            })
        });
        inputs.into_iter().for_each(recycle_tensor);
        (
            tensor_from_vec(joined, vec![rows, heads, key_dim]),
            tensor_from_vec(new_kv, vec![rows, key_dim]),
        )
    }
}

impl MlaPrepareArgs {
    /// Copies the last channels of `from` to `to`, and applies RoPE for the row's position.
    #[inline(always)]
    fn copy_with_rope(&self, row: usize, from: &[f32], to: &mut [f32]) {
        let pairs = to.len() / 2;
        to.copy_from_slice(&from[from.len() - 2 * pairs..]);
        let cos = &self.step.cos[row * pairs..];
        let sin = &self.step.sin[row * pairs..];
        rows::apply_rope(to, &cos[..pairs], &sin[..pairs], self.interleaved);
    }
}
