//! Computes the experts that a step has chosen.
//!
//! Most of them get only a few rows, which is too little to share among threads one operation at a time.
//! So many experts take each stage together. The bits are those of one expert after another.

use super::isa::Isa;
use super::memory::{room, spare};
use super::pool::{self, Parts};
use super::{Layer, linear, rows};

/// Experts are taken together until they have this many rows for each thread. More would only take memory.
const ROWS: usize = 64;

/// Fewest numbers that a thread adds to the result.
const SHARE: usize = 16 << 10;

/// Fewest columns of them, so that threads seldom write to the same cache line.
const COLUMNS: usize = 64;

/// A gated feed-forward block, and the rows that use it.
pub struct Expert<'a> {
    pub gate_up: &'a Layer,
    pub down: &'a Layer,
    /// See [`rows::limit_gates`].
    pub limit: Option<f32>,
    /// Each row with the weight that it gives to this expert.
    pub users: &'a [(usize, f32)],
}

/// Adds the weighted results of experts of one shape to `sum`, in their order. Both `x` and `sum` are
/// `[rows, hidden]`.
pub fn add(isa: Isa, experts: &[Expert<'_>], x: &[f32], sum: &mut [f32]) {
    let (mut first, mut rows) = (0, 0);
    for (index, expert) in experts.iter().enumerate() {
        rows += expert.users.len();
        if rows >= ROWS * pool::threads() || index + 1 == experts.len() {
            add_together(isa, &experts[first..=index], rows, x, sum);
            (first, rows) = (index + 1, 0);
        }
    }
}

fn add_together(isa: Isa, experts: &[Expert<'_>], rows: usize, x: &[f32], sum: &mut [f32]) {
    let down = &experts[0].down.weights;
    let (hidden, width) = (down.outputs(), down.inputs());
    // First the experts' inputs, then their outputs.
    let mut outer = room(rows * hidden);
    let (mut gate_up, mut inner) = (room(rows * 2 * width), room(rows * width));

    let parts = cut(experts, &mut outer, hidden).zip(cut(experts, &mut gate_up, 2 * width));
    linear::compute(&pool::map(
        experts.iter().zip(parts),
        |(expert, (own, out))| {
            for (own, (row, _)) in own.chunks_exact_mut(hidden).zip(expert.users) {
                own.copy_from_slice(&x[row * hidden..][..hidden]);
            }
            expert.gate_up.prepare(isa, own, out)
        },
    ));

    let parts = cut(experts, &mut gate_up, 2 * width)
        .zip(cut(experts, &mut inner, width))
        .zip(cut(experts, &mut outer, hidden));
    linear::compute(&pool::map(
        experts.iter().zip(parts),
        |(expert, ((gate_up, inner), out))| {
            if let Some(limit) = expert.limit {
                rows::limit_gates(gate_up, width, limit);
            }
            rows::swiglu(isa, gate_up, width, inner);
            expert.down.prepare(isa, inner, out)
        },
    ));

    let sum = Parts::new(sum);
    pool::split(hidden, SHARE.div_ceil(rows).max(COLUMNS), |from, to| {
        let users = experts.iter().flat_map(|expert| expert.users);
        for ((row, weight), y) in users.zip(outer.chunks_exact(hidden)) {
            // SAFETY: each task has its own columns.
            let sum = unsafe { sum.part(row * hidden + from, to - from) };
            for (sum, y) in sum.iter_mut().zip(&y[from..to]) {
                *sum += weight * y;
            }
        }
    });
    [outer, gate_up, inner].into_iter().for_each(spare);
}

/// The rows of each expert.
fn cut<'a>(
    experts: &[Expert<'_>],
    mut all: &'a mut [f32],
    width: usize,
) -> impl Iterator<Item = &'a mut [f32]> {
    experts.iter().map(move |expert| {
        all.split_off_mut(..expert.users.len() * width)
            .expect("each user has a row")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::{Format, Packed};
    use crate::tests::{isas, numbers};

    #[test]
    fn experts_together_give_the_bits_of_one_row_and_expert_at_a_time() {
        let (hidden, width, count) = (80, 40, ROWS * pool::threads());
        let x = numbers(count * hidden, 1);
        let users = [1, 2, 3, count, 5, 4].map(|users| {
            (count - users..count)
                .zip(numbers(users, 2))
                .collect::<Vec<_>>()
        });
        for format in [Format::Int4, Format::Int8, Format::F16] {
            let layer = |outputs, inputs, seed| Layer {
                weights: Packed::from_rows(
                    format,
                    &numbers(outputs * inputs, seed),
                    outputs,
                    inputs,
                ),
                bias: None,
                terms: 1,
            };
            let layers = [3, 4, 5, 6, 7, 8]
                .map(|seed| (layer(2 * width, hidden, seed), layer(hidden, width, seed)));
            let (mut experts, mut expected) = (Vec::new(), vec![0.0; x.len()]);
            for ((gate_up, down), users) in layers.iter().zip(&users) {
                experts.push(Expert {
                    gate_up,
                    down,
                    limit: Some(2.0),
                    users,
                });
                for (row, weight) in users {
                    let (isa, mut inner) = (Isa::best(), vec![0.0; width]);
                    let mut both = gate_up.product(isa, &x[row * hidden..][..hidden], None);
                    rows::limit_gates(&mut both, width, 2.0);
                    rows::swiglu(isa, &both, width, &mut inner);
                    for (sum, y) in expected[row * hidden..]
                        .iter_mut()
                        .zip(down.product(isa, &inner, None))
                    {
                        *sum += weight * y;
                    }
                }
            }
            for isa in isas() {
                let mut sum = vec![0.0; x.len()];
                add(isa, &experts, &x, &mut sum);
                assert!(sum == expected, "{format:?} {isa:?}");
            }
        }
    }
}
