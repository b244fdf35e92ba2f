//! What encoders and Whisper need beyond the kernels of language models: GELU, and attention without
//! rotation or a causal mask. Their keys and values are laid out as a cache, for the same attention kernel.

use std::f32::consts::FRAC_1_SQRT_2;

use burn::tensor::Tensor;
use cubecl::prelude::*;

use super::cache::{Cache, Keys};
use super::card::{Buffer, Card, grid};
use crate::{Grouped, ledger};

impl Card {
    /// See [`crate::Ops::gelu`].
    pub fn gelu(&self, x: Tensor<2>) -> Tensor<2> {
        let shape @ [rows, width] = x.dims();
        let out = self.empty(rows * width);
        ledger::moved(out.bytes, out.bytes);
        gelu::launch(
            &self.client,
            grid(rows, 1, 1),
            self.cube(),
            Buffer::of(x).arg(),
            out.arg(),
            width,
        );
        self.wrap(out, shape)
    }

    /// See [`crate::Ops::encode`]. Rows after the last input get zeros.
    pub fn encode(&self, shape: Grouped, qkv: Tensor<2>, lengths: &[usize]) -> Tensor<2> {
        let cache = Cache::unpaged(self, shape, qkv.dims()[0]);
        cache.put_from(shape, 0, qkv.clone());
        cache.attend_runs(shape, qkv, lengths.iter().map(|length| (*length, *length)))
    }

    /// Copies `parts` neighbouring `[heads, dim]` of each row of `x`, from the column `first` on, to the rows
    /// of `out` from `row` on, which are `[heads, parts, dim]`.
    fn regroup(
        &self,
        shape: Grouped,
        x: Tensor<2>,
        first: usize,
        parts: usize,
        out: &Buffer,
        row: usize,
    ) {
        let [rows, width] = x.dims();
        let bytes = 4 * rows * parts * shape.heads * shape.dim;
        ledger::moved(bytes, bytes);
        regroup::launch(
            &self.client,
            grid(rows, parts, 1),
            self.cube(),
            Buffer::of(x).arg(),
            out.arg(),
            width,
            first,
            row,
            shape.heads,
            shape.dim,
        );
    }
}

impl Cache {
    /// A short-lived cache in f32.
    pub fn unpaged(card: &Card, shape: Grouped, slots: usize) -> Self {
        let width = 2 * shape.heads * shape.dim;
        Self::of(card, card.wrap(card.empty(slots * width), [slots, width]))
    }

    /// Fills the slots of such a cache from `first` on. Each of the `rows` ends with keys, then values.
    pub fn put_from(&self, shape: Grouped, first: usize, rows: Tensor<2>) {
        let keys = rows.dims()[1] - self.width;
        self.card.regroup(shape, rows, keys, 2, &self.buffer, first);
    }

    /// Attends the queries with which the rows of `x` begin. Each of the `runs` is a number of rows, and
    /// the number of slots that they see; both follow those of the run before.
    pub fn attend_runs(
        &self,
        shape: Grouped,
        x: Tensor<2>,
        runs: impl Iterator<Item = (usize, usize)>,
    ) -> Tensor<2> {
        let (card, rows) = (&self.card, x.dims()[0]);
        let mut table = Vec::new();
        let (mut end, mut most) = (0, 0);
        for (count, slots) in runs {
            table.extend([slots as u32, (2 * rows + end) as u32].repeat(count));
            end += slots;
            most = slots.max(most);
        }
        table.resize(2 * rows, 0);
        table.extend(0..end as u32);
        let keys = Keys {
            table: card.words(table),
            rows,
            run: 1,
            most,
        };

        let queries = card.empty(rows * shape.heads * shape.dim);
        card.regroup(shape, x, 0, 1, &queries, 0);
        self.attend_stored(shape, &queries, &keys)
    }
}

#[cube(launch)]
fn gelu(x: &[f32], out: &mut [f32], width: usize) {
    let start = CUBE_POS_X as usize * width;
    for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
        let value = x[start + column];
        out[start + column] = 0.5 * value * (1.0 + Erf::erf(value * FRAC_1_SQRT_2));
    }
}

/// A cube takes one part of one row.
#[cube(launch)]
fn regroup(
    x: &[f32],
    out: &mut [f32],
    width: usize,
    first_column: usize,
    first_row: usize,
    heads: usize,
    dim: usize,
) {
    let row = CUBE_POS_X as usize;
    let part = CUBE_POS_Y as usize;
    let start = row * width + first_column + part * heads * dim;
    for column in range_stepped(UNIT_POS as usize, heads * dim, CUBE_DIM as usize) {
        let head = (first_row + row) * heads + column / dim;
        out[(head * CUBE_COUNT_Y as usize + part) * dim + column % dim] = x[start + column];
    }
}
