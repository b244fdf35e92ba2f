//! The operations around latent attention: a product for each head, and the assembly of queries and keys.

use std::sync::Arc;

use burn::backend::tensor::FloatTensor;
use burn::backend::{Backend, Dispatch, Flex, backend_extension};
use burn::tensor::Tensor;
use burn_flex::FlexTensor;

use super::attention::Latent;
use super::isa::{Isa, dispatch};
use super::memory::room;
use super::pool::{self, Parts};
use super::{Layer, Step, done, linear, made, rows, slice, whole};

/// The most rows of one head in a task.
const ROWS: usize = 32;

/// The arguments of [`join`] that are not tensors.
#[derive(Debug, Clone)]
pub struct Join {
    pub isa: Isa,
    pub shape: Latent,
    pub epsilon: f32,
    pub neighbours: bool,
    pub step: Arc<Step>,
}

#[backend_extension(Flex)]
pub trait HeadKernels: Backend {
    fn multiply_heads(x: FloatTensor<Self>, isa: Isa, heads: Vec<Arc<Layer>>) -> FloatTensor<Self>;
    fn join_heads(
        queries: FloatTensor<Self>,
        absorbed: FloatTensor<Self>,
        kv: FloatTensor<Self>,
        norm: FloatTensor<Self>,
        call: Join,
    ) -> (FloatTensor<Self>, FloatTensor<Self>);
}

/// See `Heads::forward`.
pub fn multiply(isa: Isa, heads: Vec<Arc<Layer>>, x: Tensor<3>) -> Tensor<3> {
    Tensor::from_dispatch(Dispatch::multiply_heads(x.into_dispatch(), isa, heads))
}

/// See `Ops::join_latent`.
pub fn join(
    call: Join,
    queries: Tensor<3>,
    absorbed: Tensor<3>,
    kv: Tensor<2>,
    norm: &Tensor<1>,
) -> (Tensor<3>, Tensor<2>) {
    let (queries, new) = Dispatch::join_heads(
        queries.into_dispatch(),
        absorbed.into_dispatch(),
        kv.into_dispatch(),
        norm.clone().into_dispatch(),
        call,
    );
    (Tensor::from_dispatch(queries), Tensor::from_dispatch(new))
}

impl HeadKernels for Flex {
    /// A head's product is too small to share, so threads take whole heads.
    fn multiply_heads(x: FlexTensor, isa: Isa, heads: Vec<Arc<Layer>>) -> FlexTensor {
        let x = whole(x);
        let (rows, width) = (x.layout().shape()[0], x.layout().shape()[2]);
        let (inputs, outputs) = (heads[0].weights.inputs(), heads[0].weights.outputs());
        let mut out = room(rows * heads.len() * outputs);
        let (numbers, parts, tiles) = (slice(&x), Parts::new(&mut out), rows.div_ceil(ROWS));
        pool::run(heads.len() * tiles, &|task| {
            let (head, first) = (task / tiles, task % tiles * ROWS);
            let places = (first..rows.min(first + ROWS)).map(|row| row * heads.len() + head);
            let mut own = Vec::with_capacity(places.len() * inputs);
            for place in places.clone() {
                own.extend_from_slice(&numbers[place * width..][..inputs]);
            }
            let mut product = vec![0.0; places.len() * outputs];
            linear::compute(&[heads[head].prepare(isa, &own, &mut product)]);
            for (place, row) in places.zip(product.chunks_exact(outputs)) {
                // SAFETY: a head of a row belongs to one task.
                unsafe { parts.part(place * outputs, outputs) }.copy_from_slice(row);
            }
        });
        done(x);
        made(out, vec![rows, heads.len(), outputs])
    }

    fn join_heads(
        queries: FlexTensor,
        absorbed: FlexTensor,
        kv: FlexTensor,
        norm: FlexTensor,
        call: Join,
    ) -> (FlexTensor, FlexTensor) {
        let Latent {
            heads, width, rank, ..
        } = call.shape;
        let (rows, dim) = (queries.layout().shape()[0], queries.layout().shape()[2]);
        let inputs = [queries, absorbed, kv, norm].map(whole);
        let [queries, absorbed, kv, norm] = inputs.each_ref().map(slice);
        let (mut joined, mut new) = (room(rows * heads * width), room(rows * width));
        let results = joined.chunks_mut(heads * width).zip(new.chunks_mut(width));
        pool::each(&mut results.collect::<Vec<_>>(), |row, (joined, new)| {
            dispatch!(call.isa, _simd => {
                let kv = &kv[row * width..][..width];
                rows::norm(&kv[..rank], norm, call.epsilon, &mut new[..rank]);
                call.rotate(row, kv, &mut new[rank..]);
                for (place, query) in (row * heads..).zip(joined.chunks_exact_mut(width)) {
                    query[..rank].copy_from_slice(&absorbed[place * rank..][..rank]);
                    call.rotate(row, &queries[place * dim..][..dim], &mut query[rank..]);
                }
            })
        });
        inputs.into_iter().for_each(done);
        (
            made(joined, vec![rows, heads, width]),
            made(new, vec![rows, width]),
        )
    }
}

impl Join {
    /// Fills `to` with the last channels of `from`, rotated by a row's position.
    #[inline(always)]
    fn rotate(&self, row: usize, from: &[f32], to: &mut [f32]) {
        let pairs = to.len() / 2;
        to.copy_from_slice(&from[from.len() - 2 * pairs..]);
        let (cos, sin) = (&self.step.cos[row * pairs..], &self.step.sin[row * pairs..]);
        rows::rotate(to, &cos[..pairs], &sin[..pairs], self.neighbours);
    }
}
