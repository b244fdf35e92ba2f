//! Computes the MoE experts that the router has selected in a step.
//!
//! Most of them get only a few rows, which is too little to share among threads one matmul at a time. So each stage is
//! one grouped GEMM over many experts. The result is bit-identical to running one expert after another.

use super::isa::Isa;
use super::memory::{recycle_buffer, take_buffer};
use super::pool::{self, DisjointSlice};
use super::{PackedLinear, linear, rows};

/// Experts are batched until they have this many rows for each thread. More would only take memory.
const EXPERT_ROWS_PER_THREAD: usize = 64;

/// The minimum number of elements that a task adds to the result.
const MIN_ELEMENTS_PER_TASK: usize = 16 << 10;

/// The minimum number of columns in such a task, so that threads seldom write to the same cache line.
const MIN_EXPERT_SUM_COLUMNS_PER_TASK: usize = 64;

/// An expert's gated feed-forward block, and the rows that are routed to it.
pub struct RoutedExpert<'a> {
    pub gate_up: &'a PackedLinear,
    pub down: &'a PackedLinear,
    /// See [`rows::clamp_gate_up`].
    pub swiglu_limit: Option<f32>,
    pub routed_rows: &'a [RoutedRow],
}

/// A row that is routed to an expert.
#[derive(Debug, Clone, Copy)]
pub struct RoutedRow {
    pub row: usize,
    /// The row's routing weight for this expert.
    pub weight: f32,
}

/// Adds the weighted results of experts of one shape to `sum`, in their order. Both `x` and `sum` are
/// `[rows, hidden]`.
pub fn accumulate(isa: Isa, experts: &[RoutedExpert<'_>], x: &[f32], sum: &mut [f32]) {
    let mut first = 0;
    let mut rows = 0;
    for (index, expert) in experts.iter().enumerate() {
        rows += expert.routed_rows.len();
        if rows >= EXPERT_ROWS_PER_THREAD * pool::threads() || index + 1 == experts.len() {
            accumulate_batch(isa, &experts[first..=index], rows, x, sum);
            first = index + 1;
            rows = 0;
        }
    }
}

fn accumulate_batch(
    isa: Isa,
    experts: &[RoutedExpert<'_>],
    rows: usize,
    x: &[f32],
    sum: &mut [f32],
) {
    let down = &experts[0].down.weights;
    let hidden_size = down.outputs();
    let intermediate_size = down.inputs();
    // First the experts' inputs, then their outputs.
    let mut hidden_states = take_buffer(rows * hidden_size);
    let mut gate_up = take_buffer(rows * 2 * intermediate_size);
    let mut activated = take_buffer(rows * intermediate_size);

    let parts = rows_by_expert(experts, &mut hidden_states, hidden_size).zip(rows_by_expert(
        experts,
        &mut gate_up,
        2 * intermediate_size,
    ));
    linear::run_matmuls(&pool::map(
        experts.iter().zip(parts),
        |(expert, (input, out))| {
            for (input, routed) in input.chunks_exact_mut(hidden_size).zip(expert.routed_rows) {
                input.copy_from_slice(&x[routed.row * hidden_size..][..hidden_size]);
            }
            expert.gate_up.prepare(isa, input, out)
        },
    ));

    let parts = rows_by_expert(experts, &mut gate_up, 2 * intermediate_size)
        .zip(rows_by_expert(experts, &mut activated, intermediate_size))
        .zip(rows_by_expert(experts, &mut hidden_states, hidden_size));
    linear::run_matmuls(&pool::map(
        experts.iter().zip(parts),
        |(expert, ((gate_up, activated), out))| {
            if let Some(limit) = expert.swiglu_limit {
                rows::clamp_gate_up(gate_up, intermediate_size, limit);
            }
            rows::swiglu(isa, gate_up, intermediate_size, activated);
            expert.down.prepare(isa, activated, out)
        },
    ));

    let sum = DisjointSlice::new(sum);
    pool::for_each_range(
        hidden_size,
        MIN_ELEMENTS_PER_TASK
            .div_ceil(rows)
            .max(MIN_EXPERT_SUM_COLUMNS_PER_TASK),
        |from, to| {
            let routed_rows = experts.iter().flat_map(|expert| expert.routed_rows);
            for (RoutedRow { row, weight }, y) in
                routed_rows.zip(hidden_states.chunks_exact(hidden_size))
            {
                // SAFETY: each task has its own columns.
                let sum = unsafe { sum.slice_mut(row * hidden_size + from, to - from) };
                for (sum, y) in sum.iter_mut().zip(&y[from..to]) {
                    *sum += weight * y;
                }
            }
        },
    );
    [hidden_states, gate_up, activated]
        .into_iter()
        .for_each(recycle_buffer);
}

/// Divides `buffer` into the rows of each expert.
fn rows_by_expert<'a>(
    experts: &[RoutedExpert<'_>],
    mut buffer: &'a mut [f32],
    row_len: usize,
) -> impl Iterator<Item = &'a mut [f32]> {
    experts.iter().map(move |expert| {
        buffer
            .split_off_mut(..expert.routed_rows.len() * row_len)
            .expect("the buffer has room for each routed row")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::{PackedWeightFormat, PackedWeights};
    use crate::tests::{isas, numbers};

    #[test]
    fn experts_together_give_the_bits_of_one_row_and_expert_at_a_time() {
        let hidden = 80;
        let width = 40;
        let count = EXPERT_ROWS_PER_THREAD * pool::threads();
        let x = numbers(count * hidden, 1);
        let routed_rows = [1, 2, 3, count, 5, 4].map(|row_count| {
            (count - row_count..count)
                .zip(numbers(row_count, 2))
                .map(|(row, weight)| RoutedRow { row, weight })
                .collect::<Vec<_>>()
        });
        for format in [
            PackedWeightFormat::Int4,
            PackedWeightFormat::Int8,
            PackedWeightFormat::F16,
        ] {
            let layer = |outputs, inputs, seed| PackedLinear {
                weights: PackedWeights::from_rows(
                    format,
                    &numbers(outputs * inputs, seed),
                    outputs,
                    inputs,
                ),
                bias: None,
                activation_terms: 1,
            };
            let layers = [3, 4, 5, 6, 7, 8]
                .map(|seed| (layer(2 * width, hidden, seed), layer(hidden, width, seed)));
            let mut experts = Vec::new();
            let mut expected = vec![0.0; x.len()];
            for ((gate_up, down), routed_rows) in layers.iter().zip(&routed_rows) {
                experts.push(RoutedExpert {
                    gate_up,
                    down,
                    swiglu_limit: Some(2.0),
                    routed_rows,
                });
                for RoutedRow { row, weight } in routed_rows {
                    let isa = Isa::best();
                    let mut inner = vec![0.0; width];
                    let mut both = gate_up.forward(isa, &x[row * hidden..][..hidden], None);
                    rows::clamp_gate_up(&mut both, width, 2.0);
                    rows::swiglu(isa, &both, width, &mut inner);
                    for (sum, y) in expected[row * hidden..]
                        .iter_mut()
                        .zip(down.forward(isa, &inner, None))
                    {
                        *sum += weight * y;
                    }
                }
            }
            for isa in isas() {
                let mut sum = vec![0.0; x.len()];
                accumulate(isa, &experts, &x, &mut sum);
                assert!(sum == expected, "{format:?} {isa:?}");
            }
        }
    }
}
