//! What towers compute from the rows and columns of a view's patches.

use izar_formats::model::config::RopeScaling;

use crate::images::yield_now;

/// The features of a view's patches, `[rows, columns, channels]`.
pub struct PatchFeatureGrid<'a> {
    pub values: &'a [f32],
    pub columns: usize,
    pub rows: usize,
}

/// Returns the rotary angles of a patch by its column and row. The first half of a head's pairs follows the
/// row, and the second the column.
pub fn rope_angles_2d(theta: f32, dim: usize) -> impl Fn([usize; 2]) -> Vec<f32> {
    let frequencies = RopeScaling::None.frequencies(theta, dim / 2);
    move |[x, y]| {
        let along = |position| frequencies.iter().map(move |f| position as f32 * f);
        along(y).chain(along(x)).collect()
    }
}

impl PatchFeatureGrid<'_> {
    /// Returns a square at every `stride`, as a convolution reads it (im2col): `[squares, channels, side, side]`. It
    /// begins `padding` above and to the left of there, and has zeros beyond the edges.
    pub async fn unfold(&self, side: usize, stride: usize, padding: usize) -> Vec<f32> {
        let channels = self.values.len() / (self.columns * self.rows);
        let mut squares = Vec::new();
        for top in (0..self.rows).step_by(stride) {
            for left in (0..self.columns).step_by(stride) {
                let first = squares.len();
                squares.resize(first + channels * side * side, 0.0);
                for inner in 0..side * side {
                    let x = (left + inner % side).wrapping_sub(padding);
                    let y = (top + inner / side).wrapping_sub(padding);
                    if x < self.columns && y < self.rows {
                        let from = &self.values[(y * self.columns + x) * channels..];
                        let to = squares[first + inner..].iter_mut().step_by(side * side);
                        to.zip(from).for_each(|(to, from)| *to = *from);
                    }
                }
            }
            yield_now().await;
        }
        squares
    }
}
