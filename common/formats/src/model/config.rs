//! The shape of a model, read from `config.json` of transformers 4 or 5, or from GGUF metadata.
//!
//! An unknown key might change the computation, and a model that answers slightly wrong is worse
//! than one that does not load. Unknown keys are therefore refused by name, unless their value is
//! neutral (null, false, 0, empty) or they are known not to affect the computation.

pub mod draft;
mod engram;
pub mod family;
mod gguf;
mod harmless;
mod json;
pub(super) mod keys;
mod layer;
pub mod quantization;
pub(super) mod reader;
mod rope;
pub(super) mod tensors;

use izar_common::chat::Token;
use serde_json::Value;

use super::Error;
pub use engram::Engram;
use family::Family;
pub use layer::{
    Attention, Candidates, Compression, Experts, FeedForward, Indexer, Latent, LayerSpec,
    Recurrent, Scoring, Windowed,
};
pub use rope::{Scaling, Yarn};
pub use tensors::Wanted;

/// The largest accepted size, so that products of three sizes cannot overflow.
const SIZE_LIMIT: usize = 1 << 20;

/// The shape of a decoder.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    pub family: &'static Family,
    pub vocabulary: usize,
    /// The context length for which the model was made: tokens of prompt and answer together.
    pub context: usize,
    /// At least one.
    pub layers: Vec<LayerSpec>,
    /// Width of the residual stream.
    pub hidden: usize,
    pub residual: Residual,
    /// The n-gram memory, whose tables stay on disk.
    pub engram: Option<Engram>,
    pub norm_epsilon: f32,
    pub rope_theta: f32,
    pub rope_scaling: Scaling,
    /// Whether the output projection is the embedding table.
    pub tied: bool,
}

/// How the results of the blocks are added up.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Residual {
    /// Each block adds to one stream.
    Single,
    HyperConnections(HyperConnections),
}

/// Several residual streams, which are mixed around each block.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HyperConnections {
    pub streams: usize,
    pub sinkhorn_rounds: usize,
    pub stream_epsilon: f32,
}

/// The format's names for values that are checked after reading.
struct Names {
    kv_heads: &'static str,
    head_dim: &'static str,
    rope_dim: &'static str,
    norm_epsilon: &'static str,
    rope_theta: &'static str,
    per_token: &'static str,
    groups: &'static str,
    groups_kept: &'static str,
}

impl Config {
    /// The experts of the first layer that has any.
    pub fn mixture(&self) -> Option<&Experts> {
        self.layers.iter().find_map(LayerSpec::experts)
    }

    /// The width of the rotated part of a head. All layers share one rotary table.
    pub fn rotary_dim(&self) -> usize {
        let widths = self.layers.iter().map(LayerSpec::rotary_dim);
        widths.max().unwrap_or(0)
    }

    /// [`LayerSpec::block_values`] of all layers.
    pub fn block_values(&self) -> usize {
        self.layers.iter().map(LayerSpec::block_values).sum()
    }

    /// [`LayerSpec::state_bytes`] of all layers. A model with state continues a cached prompt only
    /// where it has saved that state.
    pub fn state_bytes(&self) -> Option<usize> {
        self.layers
            .iter()
            .filter_map(LayerSpec::state_bytes)
            .reduce(|sum, bytes| sum + bytes)
    }

    /// Whether it can have LoRA adapters: its layers are dense and alike, with grouped attention.
    pub fn takes_adapters(&self) -> bool {
        let first = &self.layers[0];
        matches!(first.attention, Attention::Grouped { .. })
            && first.experts().is_none()
            && self.layers.iter().all(|layer| layer == first)
    }

    /// The angle by which each pair of a head rotates between neighbouring positions, `[rotary_dim
    /// / 2]`, in radians.
    pub fn rope_frequencies(&self) -> Vec<f32> {
        self.rope_scaling
            .frequencies(self.rope_theta, self.rotary_dim())
    }
    /// The factor for cosines and sines: 1 except with YaRN.
    pub fn rope_magnitude(&self) -> f32 {
        if let Scaling::Yarn(yarn) = self.rope_scaling {
            yarn.magnitude
        } else {
            1.0
        }
    }
    /// The factor for the product of a query and a key: one over the square root of the head's
    /// width, times YaRN's gain.
    pub fn score_scale(&self, layer: &LayerSpec) -> f32 {
        let gain = if let Scaling::Yarn(yarn) = self.rope_scaling {
            yarn.score_gain
        } else {
            1.0
        };
        gain / (layer.head_dim() as f32).sqrt()
    }

    fn check(&self, names: &Names, bad: impl Fn(&str, &str) -> Error) -> Result<(), Error> {
        for layer in &self.layers {
            layer.check(names, &bad)?;
        }
        let positive = |value: f32| value.is_finite() && value > 0.0;
        if !positive(self.norm_epsilon) {
            return Err(bad(names.norm_epsilon, "is not a positive number"));
        }
        if !positive(self.rope_theta) || !self.rope_frequencies().iter().all(|f| f.is_finite()) {
            return Err(bad(
                names.rope_theta,
                "or the rotary scaling gives no finite frequencies",
            ));
        }
        if !positive(self.rope_magnitude()) || !positive(self.score_scale(&self.layers[0])) {
            return Err(bad(
                names.rope_theta,
                "has a rotary scaling that makes scores vanish or overflow",
            ));
        }
        Ok(())
    }
}

/// Reads a token or a list of tokens; `eos_token_id` may be either.
pub fn tokens(value: Option<&Value>) -> Vec<Token> {
    let token = |v: &Value| v.as_u64().and_then(|n| Token::try_from(n).ok());
    match value {
        Some(Value::Array(list)) => list.iter().filter_map(token).collect(),
        Some(value) => token(value).into_iter().collect(),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests;
