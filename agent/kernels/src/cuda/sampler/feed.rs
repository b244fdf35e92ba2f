//! Hands sampled tokens to the next step on the GPU, so that the host can launch that step before it has seen them.

use cubecl::prelude::*;

use crate::cuda::gpu::{Gpu, GpuBuffer, grid};

/// Tokens that a GPU may still be sampling.
#[derive(Debug, Clone)]
pub struct PendingTokens {
    tokens: GpuBuffer,
    /// Which of them are meant, in their order.
    indexes: Vec<u32>,
}

impl PendingTokens {
    pub(super) fn new(tokens: GpuBuffer) -> Self {
        let indexes = (0..tokens.bytes as u32 / 4).collect();
        Self { tokens, indexes }
    }

    /// The tokens with these indexes.
    pub fn select(&self, indexes: &[usize]) -> Self {
        Self {
            tokens: self.tokens.clone(),
            indexes: indexes.iter().map(|index| self.indexes[*index]).collect(),
        }
    }

    /// What a step's inputs have in place of its tokens, until [`PendingTokens::fill_in`].
    pub(in crate::cuda) fn placeholders(&self) -> Vec<u32> {
        self.indexes.clone()
    }

    /// Replaces the placeholders in a step's tokens. A row whose sampling failed gets a token outside of the vocabulary.
    pub(in crate::cuda) fn fill_in(&self, gpu: &Gpu, step_tokens: &GpuBuffer) {
        let rows = self.indexes.len();
        fill_in_tokens::launch(
            &gpu.client,
            grid(rows.div_ceil(gpu.block_dim().x as usize), 1, 1),
            gpu.block_dim(),
            self.tokens.arg(),
            step_tokens.slice(0, 4 * rows).arg(),
        );
    }
}

#[cube(launch)]
fn fill_in_tokens(sampled: &[u32], step_tokens: &mut [u32]) {
    if ABSOLUTE_POS < step_tokens.len() {
        step_tokens[ABSOLUTE_POS] = sampled[step_tokens[ABSOLUTE_POS] as usize];
    }
}
