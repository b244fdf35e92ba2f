//! Matmuls of matrices that are too small or too short-lived to pack: those of LoRA adapters, and those of attention
//! during training. Each runs on the calling thread.
//!
//! An element of a result depends only on its own row and column, and is the same to the last bit with
//! every instruction set.

use std::ops::Range;

use super::attention::KvElement;
use super::isa::{Isa, LANES, Simd, dispatch};
use super::rows::horizontal_sum;

/// A strided matrix inside a slice.
#[derive(Debug, Clone, Copy)]
pub struct MatrixView<'a, T = f32> {
    data: &'a [T],
    rows: usize,
    columns: usize,
    /// The distances between neighbouring rows, and between neighbouring columns.
    strides: [usize; 2],
}

impl<'a, T: Copy> MatrixView<'a, T> {
    /// Views a slice as rows of `columns` numbers.
    pub fn new(data: &'a [T], columns: usize) -> Self {
        Self {
            data,
            rows: data.len() / columns,
            columns,
            strides: [columns, 1],
        }
    }

    pub fn transposed(self) -> Self {
        let strides = [self.strides[1], self.strides[0]];
        Self {
            rows: self.columns,
            columns: self.rows,
            strides,
            ..self
        }
    }

    pub fn rows(self, rows: Range<usize>) -> Self {
        assert!(rows.end <= self.rows, "the rows exist");
        Self {
            data: &self.data[rows.start * self.strides[0]..],
            rows: rows.len(),
            ..self
        }
    }

    pub fn columns(self, columns: Range<usize>) -> Self {
        self.transposed().rows(columns).transposed()
    }

    /// Copies it, row by row.
    pub fn to_vec(self) -> Vec<T> {
        let mut all = Vec::with_capacity(self.rows * self.columns);
        for row in 0..self.rows {
            match self.strides[1] {
                1 => all.extend_from_slice(self.row(row)),
                _ => all.extend((0..self.columns).map(|column| self.at(row, column))),
            }
        }
        all
    }

    #[inline(always)]
    fn at(&self, row: usize, column: usize) -> T {
        self.data[row * self.strides[0] + column * self.strides[1]]
    }

    /// Only for a view that is not transposed.
    #[inline(always)]
    fn row(&self, row: usize) -> &'a [T] {
        &self.data[row * self.strides[0]..][..self.columns]
    }
}

/// Adds `a b` to `out`, whose rows are `stride` apart. `a` is `[m, k]`, and `b` is `[k, n]` and not
/// transposed.
pub fn matmul_add<T: KvElement + Into<f32>>(
    isa: Isa,
    a: MatrixView<'_>,
    b: MatrixView<'_, T>,
    out: &mut [f32],
    stride: usize,
) {
    assert!(a.columns == b.rows && b.strides[1] == 1, "shapes fit");
    dispatch!(isa, simd => {
        let mut row = 0;
        while a.rows - row >= 4 {
            matmul_add_rows::<_, _, 4>(simd, a.rows(row..row + 4), b, &mut out[row * stride..], stride);
            row += 4;
        }
        for row in row..a.rows {
            matmul_add_rows::<_, _, 1>(simd, a.rows(row..row + 1), b, &mut out[row * stride..], stride);
        }
    });
}

#[inline(always)]
fn matmul_add_rows<S: Simd, T: KvElement + Into<f32>, const M: usize>(
    simd: S,
    a: MatrixView<'_>,
    b: MatrixView<'_, T>,
    out: &mut [f32],
    stride: usize,
) {
    let mut column = 0;
    while S::ACCUMULATOR_VECTORS >= 4 * M && b.columns - column >= 4 * LANES {
        matmul_add_tile::<S, T, M, 4>(simd, a, b, column, out, stride);
        column += 4 * LANES;
    }
    while b.columns - column >= LANES {
        matmul_add_tile::<S, T, M, 1>(simd, a, b, column, out, stride);
        column += LANES;
    }
    for column in column..b.columns {
        let mut sums: [f32; M] = std::array::from_fn(|m| out[m * stride + column]);
        for k in 0..b.rows {
            for (m, sum) in sums.iter_mut().enumerate() {
                *sum = a.at(m, k).mul_add(b.at(k, column).into(), *sum);
            }
        }
        for (m, sum) in sums.into_iter().enumerate() {
            out[m * stride + column] = sum;
        }
    }
}

/// Computes `M` rows of `N` vectors, from `column` on.
#[inline(always)]
fn matmul_add_tile<S: Simd, T: KvElement, const M: usize, const N: usize>(
    simd: S,
    a: MatrixView<'_>,
    b: MatrixView<'_, T>,
    column: usize,
    out: &mut [f32],
    stride: usize,
) {
    let mut sums = [[simd.splat(0.0); N]; M];
    for (m, sums) in sums.iter_mut().enumerate() {
        let old = &out[m * stride + column..].as_chunks().0[..N];
        for (sum, old) in sums.iter_mut().zip(old) {
            *sum = simd.load(old);
        }
    }
    for k in 0..b.rows {
        let vectors = &b.row(k)[column..].as_chunks().0[..N];
        for (m, sums) in sums.iter_mut().enumerate() {
            let factor = simd.splat(a.at(m, k));
            for (sum, vector) in sums.iter_mut().zip(vectors) {
                *sum = simd.mul_add(factor, T::widen(simd, vector), *sum);
            }
        }
    }
    for (m, sums) in sums.into_iter().enumerate() {
        for (sum, new) in sums
            .into_iter()
            .zip(out[m * stride + column..].as_chunks_mut().0)
        {
            simd.store(sum, new);
        }
    }
}

/// Returns `a bᵀ`, `[m, n]`, for few and long rows of `b`. `a` is `[m, k]` and `b` is `[n, k]`; neither is
/// transposed.
pub fn matmul_transposed<T: KvElement + Into<f32>>(
    isa: Isa,
    a: MatrixView<'_>,
    b: MatrixView<'_, T>,
) -> Vec<f32> {
    assert!(
        a.columns == b.columns && [a.strides[1], b.strides[1]] == [1, 1],
        "shapes fit"
    );
    let mut out = Vec::with_capacity(a.rows * b.rows);
    dispatch!(isa, simd => for row in 0..a.rows {
        let tiled_rows = b.rows / 4 * 4;
        for first in (0..tiled_rows).step_by(4) {
            out.extend(dot_products::<_, _, 4>(simd, a.row(row), b.rows(first..first + 4)));
        }
        for first in tiled_rows..b.rows {
            out.extend(dot_products::<_, _, 1>(simd, a.row(row), b.rows(first..first + 1)));
        }
    });
    out
}

#[inline(always)]
fn dot_products<S: Simd, T: KvElement + Into<f32>, const N: usize>(
    simd: S,
    x: &[f32],
    b: MatrixView<'_, T>,
) -> [f32; N] {
    let (vectors, tail) = x.as_chunks::<LANES>();
    let rows: [&[[T; LANES]]; N] =
        std::array::from_fn(|n| &b.row(n).as_chunks().0[..vectors.len()]);
    let mut sums = [simd.splat(0.0); N];
    for (at, vector) in vectors.iter().enumerate() {
        for (sum, row) in sums.iter_mut().zip(rows) {
            *sum = simd.mul_add(simd.load(vector), T::widen(simd, &row[at]), *sum);
        }
    }
    let mut out = [0.0; N];
    for (n, sum) in sums.into_iter().enumerate() {
        let mut lanes = [0.0; LANES];
        simd.store(sum, &mut lanes);
        for ((lane, x), y) in lanes
            .iter_mut()
            .zip(tail)
            .zip(&b.row(n)[x.len() - tail.len()..])
        {
            *lane = x.mul_add((*y).into(), *lane);
        }
        out[n] = horizontal_sum(&lanes);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::super::tests::isas;
    use super::*;

    #[test]
    fn both_products_are_right_for_odd_shapes_with_every_instruction_set() {
        let m = 6;
        let k = 35;
        let n = 83;
        // Sums of such small integers are exact.
        let numbers = |count| {
            (0..count)
                .map(|i| (i * 7 % 11) as f32 - 5.0)
                .collect::<Vec<_>>()
        };
        let a = numbers(m * k);
        let b = numbers(k * n);
        let element = |at: usize| (0..k).map(|i| a[at / n * k + i] * b[i * n + at % n]).sum();
        let expected: Vec<f32> = (0..m * n).map(element).collect();
        let a = MatrixView::new(&a, k);
        let b = MatrixView::new(&b, n);
        for isa in isas() {
            let mut out = vec![0.0; m * n];
            matmul_add(isa, a, b, &mut out, n);
            assert_eq!(out, expected);
            assert_eq!(
                matmul_transposed(isa, a, MatrixView::new(&b.transposed().to_vec(), k)),
                expected
            );
        }
    }
}
