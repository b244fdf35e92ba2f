//! Turns the measured squares of each matrix's inputs into an importance matrix. Pure.
//!
//! A routed expert may get few rows of the text, or none. So it is credited with [`DEFAULT_ROWS`] more, which are
//! typical ones. The inputs of its gate and up projections are the layer's hidden states, so there the mean of the layer
//! is typical. The inputs of its down projection are its own, so there all count as equally large. The more rows an
//! expert really gets, the less the default matters.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::importance::{ImportanceMatrix, MatrixKey};
use crate::layers::InputSquares;

/// The rows that an expert needs for its own inputs to count as much as the default.
const DEFAULT_ROWS: f32 = 256.0;

/// All measurements of a pass. Their order does not matter between matrices.
#[derive(Default)]
pub struct InputStatistics {
    by_matrix: BTreeMap<MatrixKey, SummedSquares>,
}

#[derive(Clone)]
struct SummedSquares {
    rows: usize,
    /// One for each input.
    sums: Vec<f32>,
}

impl InputStatistics {
    pub fn add(&mut self, InputSquares { key, rows, sums }: InputSquares) {
        add_to(self.by_matrix.entry(key), SummedSquares { rows, sums });
    }

    /// `down_name` is what the model's family calls the down projection of an MLP.
    pub fn into_importance(self, down_name: &str) -> ImportanceMatrix {
        let mut by_layer = BTreeMap::new();
        for (key, squares) in &self.by_matrix {
            if let Some(layer) = moe_layer_of(key)
                && !key.name.ends_with(down_name)
            {
                add_to(by_layer.entry(layer.to_owned()), squares.clone());
            }
        }
        ImportanceMatrix::new(self.by_matrix.into_iter().map(|(key, mut squares)| {
            match moe_layer_of(&key) {
                None => {}
                Some(_) if key.name.ends_with(down_name) => squares.add_uniform_rows(),
                Some(layer) => squares.add_rows_like(&by_layer[layer]),
            }
            (key, squares.sums)
        }))
    }
}

impl SummedSquares {
    /// Adds [`DEFAULT_ROWS`] of the mean row of `typical`.
    fn add_rows_like(&mut self, typical: &Self) {
        let share = DEFAULT_ROWS / typical.rows.max(1) as f32;
        for (sum, typical) in self.sums.iter_mut().zip(&typical.sums) {
            *sum += share * typical;
        }
    }

    /// Adds [`DEFAULT_ROWS`] in which every input has the mean square of all. Without rows, the sums stay zero, and
    /// the matrix is rounded plainly.
    fn add_uniform_rows(&mut self) {
        let total: f32 = self.sums.iter().sum();
        let mean_square = total / (self.sums.len() * self.rows.max(1)) as f32;
        for sum in &mut self.sums {
            *sum += DEFAULT_ROWS * mean_square;
        }
    }
}

fn add_to<K: Ord>(entry: Entry<'_, K, SummedSquares>, added: SummedSquares) {
    match entry {
        Entry::Vacant(entry) => {
            entry.insert(added);
        }
        Entry::Occupied(entry) => {
            let squares = entry.into_mut();
            squares.rows += added.rows;
            for (sum, added) in squares.sums.iter_mut().zip(added.sums) {
                *sum += added;
            }
        }
    }
}

/// The name of the MoE layer, if the matrix belongs to a routed expert.
fn moe_layer_of(key: &MatrixKey) -> Option<&str> {
    key.name.split_once(".experts.").map(|(layer, _)| layer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the name, the rows and the mean squares of each matrix.
    fn importance(measured: &[(&str, usize, [f32; 2])]) -> ImportanceMatrix {
        let mut statistics = InputStatistics::default();
        for &(name, rows, mean_squares) in measured {
            let key = MatrixKey {
                name: name.to_owned(),
                first_output: 0,
            };
            let sums = mean_squares.map(|mean| mean * rows as f32).to_vec();
            statistics.add(InputSquares { key, rows, sums });
        }
        statistics.into_importance("down")
    }

    #[test]
    fn a_rare_expert_borrows_from_its_own_layer() {
        let matrix = importance(&[
            ("a.experts.0.gate", 100_000, [4.0, 1.0]),
            ("a.experts.1.gate", 1, [1.0, 4.0]),
            ("a.experts.2.gate", 0, [0.0, 0.0]),
            ("b.experts.0.gate", 100_000, [1.0, 4.0]),
        ]);
        for name in ["a.experts.1.gate", "a.experts.2.gate"] {
            assert_eq!(matrix.for_matrix(name, 0, 2), Some(vec![1.0, 0.25]));
        }
    }

    #[test]
    fn a_down_projection_is_trusted_as_far_as_it_has_rows() {
        let matrix = importance(&[
            ("a.experts.0.down", 100_000, [4.0, 1.0]),
            ("a.experts.1.down", 1, [4.0, 1.0]),
            ("a.experts.2.down", 0, [0.0, 0.0]),
            ("a.shared_experts.down", 1, [4.0, 1.0]),
        ]);
        let of = |name| matrix.for_matrix(name, 0, 2);
        assert_eq!(of("a.experts.0.down"), Some(vec![1.0, 0.25]));
        assert_eq!(of("a.experts.1.down"), Some(vec![1.0, 1.0]));
        assert_eq!(of("a.experts.2.down"), None);
        assert_eq!(of("a.shared_experts.down"), Some(vec![1.0, 0.25]));
    }
}
