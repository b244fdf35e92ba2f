//! The sampling parameters of a row, as the host sends them to a GPU. The engine's sampler defines their meaning.

use izar_common::chat::TokenId;

/// How a GPU samples one token.
#[derive(Debug, Clone, Default)]
pub struct GpuSamplingParams {
    /// Its row of the logits.
    pub row: usize,
    /// 0 is greedy: it takes the largest logit.
    pub temperature: f32,
    /// 0 keeps all tokens.
    pub top_k: u32,
    pub min_p: f32,
    pub top_p: f32,
    /// The uniform random number in [0, 1] that selects a point of the cumulative distribution.
    pub uniform: f32,
    /// A bit for each token that is allowed.
    pub mask: Option<Vec<u32>>,
    /// At most one for each token.
    pub edits: Vec<LogitEdit>,
}

/// A change to one logit. The fields are applied in their order.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LogitEdit {
    pub token: TokenId,
    pub bias: f32,
    /// Divides a positive logit, and multiplies a negative one.
    pub repetition_penalty: f32,
    /// The presence and frequency penalties, which are subtracted.
    pub penalty: f32,
}
