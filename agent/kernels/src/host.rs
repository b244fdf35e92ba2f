//! Small operations on one token's numbers in host memory, shared by the backends.
//!
//! They use no fused multiply-adds and keep the order of sums, so they need no version for each
//! instruction set.

pub mod entries;
pub mod streams;

use super::cpu::isa::{Isa, LANES};
use super::cpu::rows::horizontal_sum;
use super::cpu::top_k;

/// The RoPE sines and cosines of one position, for interleaved pairs of channels.
#[derive(Debug, Clone)]
pub struct RopeAngles(Vec<(f32, f32)>);

impl RopeAngles {
    pub fn new(frequencies: &[f32], position: usize) -> Self {
        Self(
            frequencies
                .iter()
                .map(|frequency| (position as f32 * frequency).sin_cos())
                .collect(),
        )
    }

    /// The cosine and the sine of each pair, as a GPU reads them.
    pub fn cos_sin(&self) -> Vec<f32> {
        self.0.iter().flat_map(|(sin, cos)| [*cos, *sin]).collect()
    }

    /// The rotation that undoes this one.
    pub fn inverse(&self) -> Self {
        Self(self.0.iter().map(|(sin, cos)| (-sin, *cos)).collect())
    }

    /// Rotates the last channels of each head in `x`, `[heads, dim]`.
    pub fn rotate(&self, x: &mut [f32], dim: usize) {
        for head in x.chunks_exact_mut(dim) {
            for ([a, b], (sin, cos)) in head[dim - 2 * self.0.len()..]
                .as_chunks_mut()
                .0
                .iter_mut()
                .zip(&self.0)
            {
                (*a, *b) = (*a * cos - *b * sin, *b * cos + *a * sin);
            }
        }
    }
}

/// One over the root mean square, with epsilon inside the root.
pub fn inverse_rms(x: &[f32], epsilon: f32) -> f32 {
    let mut squares = [0.0; LANES];
    let (vectors, tail) = x.as_chunks::<LANES>();
    for x in vectors {
        (0..LANES).for_each(|i| squares[i] += x[i] * x[i]);
    }
    squares
        .iter_mut()
        .zip(tail)
        .for_each(|(sum, x)| *sum += x * x);
    1.0 / (horizontal_sum(&squares) / x.len() as f32 + epsilon).sqrt()
}

/// Like [`super::DeviceOps::rms_norm`], in place.
pub fn rms_norm(rows: &mut [f32], weight: &[f32], epsilon: f32) {
    for row in rows.chunks_exact_mut(weight.len()) {
        let scale = inverse_rms(row, epsilon);
        row.iter_mut()
            .zip(weight)
            .for_each(|(x, weight)| *x *= scale * weight);
    }
}

/// `sum += factor * x`.
pub fn add_scaled(sum: &mut [f32], factor: f32, x: &[f32]) {
    sum.iter_mut()
        .zip(x)
        .for_each(|(sum, x)| *sum += factor * x);
}

pub fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}

pub fn softmax(logits: &[f32]) -> Vec<f32> {
    let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let weights: Vec<f32> = logits.iter().map(|x| (x - largest).exp()).collect();
    let total: f32 = weights.iter().sum();
    weights.into_iter().map(|w| w / total).collect()
}

/// Returns the indexes of the `count` largest values, in ascending order. Among equals the lowest index
/// wins, and NaN comes last.
pub fn top_k_indexes(values: &[f32], count: usize) -> Vec<usize> {
    top_k::largest_indexes(Isa::best(), values, count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ties_go_to_the_lowest_index_whatever_the_sign_of_zero() {
        assert_eq!(
            top_k_indexes(&[f32::NAN, -0.0, -1.0, 0.0, 0.0, 2.0], 3),
            [1, 3, 5]
        );
    }
}
