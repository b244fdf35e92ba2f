//! Puts the features of images into the rows of a step that have placeholders.

use std::ops::Range;

use burn::tensor::{Tensor, s};
use izar_common::image::is_placeholder;
use izar_kernels::Ops;

use crate::Batch;

/// The placeholders of a step. Every part of a split model has all of them.
pub struct ImageRows<'a> {
    runs: Vec<Run<'a>>,
}

/// Placeholders that follow each other.
struct Run<'a> {
    rows: Range<usize>,
    /// `[rows, width]`.
    features: &'a [f32],
    width: usize,
}

impl<'a> ImageRows<'a> {
    /// Panics unless each placeholder has features, which would be a bug in the engine.
    pub fn of(batch: &'a Batch) -> Self {
        let mut runs = Vec::new();
        let mut row = 0;
        for chunk in &batch.chunks {
            let width = chunk.images.features.width;
            let mut rest = &chunk.images.features.values[..];
            let tokens = &batch.tokens[row..][..chunk.tokens];
            for run in tokens.chunk_by(|a, b| is_placeholder(*a) == is_placeholder(*b)) {
                if is_placeholder(run[0]) {
                    let features = rest.split_off(..run.len() * width).filter(|_| width > 0);
                    runs.push(Run {
                        rows: row..row + run.len(),
                        features: features.expect("each placeholder has features"),
                        width,
                    });
                }
                row += run.len();
            }
        }
        Self { runs }
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Replaces the embeddings of the placeholders in `x`, `[rows, hidden]`.
    pub fn embed(&self, ops: &Ops, mut x: Tensor<2>) -> Tensor<2> {
        let hidden = x.dims()[1];
        for run in &self.runs {
            x = x.slice_assign(s![run.rows.clone(), ..], run.part(ops, 0, hidden));
        }
        x
    }

    /// Adds the features for the result of this many `layers` to it, if there are any.
    ///
    /// Source: Meng et al. 2024 (DeepStack), as in Qwen3-VL.
    pub fn add_after(&self, layers: usize, ops: &Ops, mut x: Tensor<2>) -> Tensor<2> {
        let hidden = x.dims()[1];
        for run in self.runs.iter().filter(|run| layers * hidden < run.width) {
            let own = x.clone().slice(s![run.rows.clone(), ..]);
            let sum = own + run.part(ops, layers, hidden);
            x = x.slice_assign(s![run.rows.clone(), ..], sum);
        }
        x
    }
}

impl Run<'_> {
    /// Returns `[rows, hidden]`.
    fn part(&self, ops: &Ops, index: usize, hidden: usize) -> Tensor<2> {
        let rows = self.features.chunks_exact(self.width);
        let parts = rows.flat_map(|row| &row[index * hidden..][..hidden]);
        ops.tensor(parts.copied().collect(), [self.rows.len(), hidden])
    }
}
