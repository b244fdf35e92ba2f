//! The rules of a draw, as the host states them for a card. The engine's sampler defines their meaning.

use izar_common::chat::Token;

/// How to draw one token.
#[derive(Debug, Clone, Default)]
pub struct Draw {
    /// Its row of the logits.
    pub row: usize,
    /// 0 takes the largest logit.
    pub temperature: f32,
    /// 0 keeps all tokens.
    pub top_k: u32,
    pub min_p: f32,
    pub top_p: f32,
    /// The point of the cumulative distribution, in [0, 1].
    pub at: f32,
    /// A bit for each token that is allowed.
    pub mask: Option<Vec<u32>>,
    /// At most one for each token.
    pub edits: Vec<Edit>,
}

/// A change to one logit, in the order of the fields.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Edit {
    pub token: Token,
    pub bias: f32,
    /// Divides a positive logit, and multiplies a negative one.
    pub repetition: f32,
    /// Is subtracted.
    pub penalty: f32,
}
