//! The kernels of [`crate::gates`]. A thread takes one number.

use burn::tensor::Tensor;
use cubecl::prelude::*;

use super::card::{Buffer, Card, grid};
use crate::{Grouped, ledger};

impl Card {
    /// See [`crate::Ops::without_gates`].
    pub fn without_gates(&self, shape: Grouped, projected: Tensor<2>) -> Tensor<2> {
        let ([rows, stride], queries) = (projected.dims(), shape.heads * shape.dim);
        let width = stride - queries;
        let out = self.empty(rows * width);
        ledger::moved(out.bytes, out.bytes);
        skip_gates::launch(
            &self.client,
            self.numbers(rows, width),
            self.cube(),
            Buffer::of(projected).arg(),
            out.arg(),
            width,
            queries,
            shape.dim,
        );
        self.wrap(out, [rows, width])
    }

    /// With a `head_dim`, this is [`crate::Ops::gate_heads`]; otherwise [`crate::Ops::gate_rows`].
    pub fn gate(&self, x: Tensor<2>, logits: Tensor<2>, head_dim: Option<usize>) -> Tensor<2> {
        let ([rows, width], stride) = (x.dims(), logits.dims()[1]);
        let out = self.empty(rows * width);
        ledger::moved(2 * out.bytes, out.bytes);
        apply_gates::launch(
            &self.client,
            self.numbers(rows, width),
            self.cube(),
            Buffer::of(x).arg(),
            Buffer::of(logits).arg(),
            out.arg(),
            width,
            stride,
            head_dim.unwrap_or(1),
            head_dim.is_some(),
        );
        self.wrap(out, [rows, width])
    }

    /// A grid with a thread for each number: the column is its x, and the row its y.
    pub(super) fn numbers(&self, rows: usize, width: usize) -> CubeCount {
        grid(width.div_ceil(self.cube().x as usize), rows, 1)
    }
}

#[cube]
pub fn sigmoid(x: f32) -> f32 {
    1.0f32 / (1.0f32 + (-x).min(80.0f32).exp())
}

#[cube(launch)]
fn skip_gates(projected: &[f32], out: &mut [f32], width: usize, queries: usize, dim: usize) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < width {
        let skipped = select(column < queries, column / dim * dim, queries);
        out[row * width + column] = projected[row * (width + queries) + column + skipped];
    }
}

#[cube(launch)]
fn apply_gates(
    x: &[f32],
    logits: &[f32],
    out: &mut [f32],
    width: usize,
    stride: usize,
    dim: usize,
    #[comptime] has_heads: bool,
) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < width {
        let mut logit = row * stride;
        if has_heads {
            logit += column + (column / dim + 1) * dim;
        }
        out[row * width + column] = x[row * width + column] * sigmoid(logits[logit]);
    }
}
