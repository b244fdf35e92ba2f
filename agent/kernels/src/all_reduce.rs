//! How the parts of a split model join their results: through the host's memory, or from card to card.

use std::ops::Range;

use burn::tensor::{Tensor, s};

use crate::{Ops, values};

/// Adds one part's share of a layer's block to its argument, `[rows, hidden]`.
pub type Block<'a> = Box<dyn FnOnce(Tensor<2>) -> Tensor<2> + 'a>;

/// The connection between the parts of a split model.
pub trait AllReduce: std::fmt::Debug + Send + Sync {
    /// Replaces each number by its sum over all parts, each of which must call this. Panics if one is gone.
    fn sum_in_place(&self, numbers: &mut [f32]);

    /// The same for a tensor.
    fn sum_tensor(&self, ops: &Ops, part: Tensor<2>) -> Tensor<2> {
        let shape = part.dims();
        let mut sum = values(part);
        self.sum_in_place(&mut sum);
        ops.tensor(sum, shape)
    }

    /// Sums a `block` over all parts, and adds the `residual` once. One part `is_first`.
    fn sum_onto(
        &self,
        ops: &Ops,
        is_first: bool,
        residual: Tensor<2>,
        block: Block<'_>,
    ) -> Tensor<2> {
        let start = match is_first {
            true => residual,
            false => residual.zeros_like(),
        };
        self.sum_tensor(ops, block(start))
    }

    /// Joins the `columns` of each part to `[rows, width]`. Among cards, only the first gets them all.
    fn join_columns(
        &self,
        ops: &Ops,
        own: Tensor<2>,
        columns: Range<usize>,
        width: usize,
    ) -> Tensor<2> {
        let all = Tensor::zeros([own.dims()[0], width], ops.device());
        self.sum_tensor(ops, all.slice_assign(s![.., columns], own))
    }

    /// The connection itself, if the parts are on cards.
    #[cfg(feature = "gpu")]
    fn ring(&self) -> Option<&crate::cuda::Ring> {
        None
    }
}
