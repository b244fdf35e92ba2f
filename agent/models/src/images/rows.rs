//! Puts the features of images into the rows of a step that have placeholders.

use std::ops::Range;

use burn::tensor::{Tensor, s};
use izar_common::image::is_placeholder;
use izar_kernels::DeviceOps;

use crate::ForwardBatch;

/// The placeholder rows of a step, with their features. Every tensor-parallel rank has all of them.
pub struct ImagePlaceholderRows<'a> {
    runs: Vec<ImagePlaceholderRowRun<'a>>,
}

/// Consecutive placeholders.
struct ImagePlaceholderRowRun<'a> {
    rows: Range<usize>,
    /// `[rows, width]`.
    features: &'a [f32],
    width: usize,
}

impl<'a> ImagePlaceholderRows<'a> {
    /// Panics unless each placeholder has features, which would be a bug in the engine.
    pub fn for_batch(batch: &'a ForwardBatch) -> Self {
        let mut runs = Vec::new();
        let mut row = 0;
        for chunk in &batch.chunks {
            let width = chunk.images.features.width;
            let mut rest = &chunk.images.features.values[..];
            let tokens = &batch.tokens[row..][..chunk.token_count];
            for run in tokens.chunk_by(|a, b| is_placeholder(*a) == is_placeholder(*b)) {
                if is_placeholder(run[0]) {
                    let features = rest.split_off(..run.len() * width).filter(|_| width > 0);
                    runs.push(ImagePlaceholderRowRun {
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
    pub fn replace_embeddings(&self, ops: &DeviceOps, mut x: Tensor<2>) -> Tensor<2> {
        let hidden = x.dims()[1];
        for run in &self.runs {
            x = x.slice_assign(s![run.rows.clone(), ..], run.features_at(ops, 0, hidden));
        }
        x
    }

    /// Adds to `x`, the hidden states after this many `layers`, the features for that depth, if there are any.
    ///
    /// Source: Meng et al. 2024 (DeepStack), as in Qwen3-VL.
    pub fn add_deepstack_features(
        &self,
        layers: usize,
        ops: &DeviceOps,
        mut x: Tensor<2>,
    ) -> Tensor<2> {
        let hidden = x.dims()[1];
        for run in self.runs.iter().filter(|run| layers * hidden < run.width) {
            let hidden_states = x.clone().slice(s![run.rows.clone(), ..]);
            let sum = hidden_states + run.features_at(ops, layers, hidden);
            x = x.slice_assign(s![run.rows.clone(), ..], sum);
        }
        x
    }
}

impl ImagePlaceholderRowRun<'_> {
    /// Returns the features for the hidden states after `depth` layers, `[rows, hidden]`.
    fn features_at(&self, ops: &DeviceOps, depth: usize, hidden: usize) -> Tensor<2> {
        let rows = self.features.chunks_exact(self.width);
        let parts = rows.flat_map(|row| &row[depth * hidden..][..hidden]);
        ops.tensor(parts.copied().collect(), [self.rows.len(), hidden])
    }
}
