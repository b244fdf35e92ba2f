//! A decoder's config, read from `config.json` of transformers 4 or 5, or from GGUF metadata.
//!
//! An unknown key might change the computation, and a model that answers slightly wrong is worse
//! than one that does not load. Unknown keys are therefore refused by name, unless their value is
//! neutral (null, false, 0, empty) or they are known not to affect the computation.

pub mod draft;
mod engram;
pub mod family;
mod gguf;
mod ignored_keys;
mod json;
pub(super) mod keys;
mod layer;
pub mod quantization;
pub(super) mod reader;
mod rope;
pub(super) mod tensors;

use izar_common::chat::TokenId;
use serde_json::Value;

use super::Error;
pub use engram::EngramConfig;
use family::ModelFamily;
pub use layer::{
    AttentionSpec, FeedForwardSpec, GatedDeltaNetSpec, IndexerCandidateSpec, KvCompressionSpec,
    LayerSpec, MlaSpec, MoeSpec, RouterScoring, SparseIndexerSpec, WindowedAttentionSpec,
};
pub use rope::{RopeScaling, YarnParams};
pub use tensors::TensorSpec;

/// The largest accepted size, so that products of three sizes cannot overflow.
const MAX_DIM_SIZE: usize = 1 << 20;

/// The architecture and the sizes of a decoder.
#[derive(Debug, Clone, PartialEq)]
pub struct DecoderConfig {
    pub family: &'static ModelFamily,
    pub vocab_size: usize,
    /// The context length for which the model was made: tokens of prompt and answer together.
    pub max_context: usize,
    /// At least one.
    pub layers: Vec<LayerSpec>,
    /// Width of the residual stream.
    pub hidden_size: usize,
    pub residual: ResidualKind,
    /// The n-gram memory, whose tables stay on disk.
    pub engram: Option<EngramConfig>,
    pub norm_epsilon: f32,
    pub rope_theta: f32,
    pub rope_scaling: RopeScaling,
    /// Whether the LM head shares its weights with the embedding table.
    pub has_tied_embeddings: bool,
}

/// How the outputs of a layer's blocks are added to the residual stream.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ResidualKind {
    /// Each block adds to one stream.
    Single,
    HyperConnections(HyperConnectionSpec),
}

/// Several residual streams, which are mixed around each block.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HyperConnectionSpec {
    pub streams: usize,
    pub sinkhorn_rounds: usize,
    pub stream_epsilon: f32,
}

/// The keys under which a file format has the values that are checked after reading. Errors name them.
struct ConfigKeyNames {
    kv_heads: &'static str,
    head_dim: &'static str,
    rope_dim: &'static str,
    norm_epsilon: &'static str,
    rope_theta: &'static str,
    experts_per_token: &'static str,
    expert_groups: &'static str,
    top_k_groups: &'static str,
}

impl DecoderConfig {
    /// The MoE block of the first layer that has one.
    pub fn moe(&self) -> Option<&MoeSpec> {
        self.layers.iter().find_map(LayerSpec::moe)
    }

    /// The number of a head's dimensions that RoPE rotates. All layers share one RoPE table.
    pub fn rotary_dim(&self) -> usize {
        let dims = self.layers.iter().map(LayerSpec::rotary_dim);
        dims.max().unwrap_or(0)
    }

    /// The sum of [`LayerSpec::kv_block_elements`] over all layers.
    pub fn kv_block_elements(&self) -> usize {
        self.layers.iter().map(LayerSpec::kv_block_elements).sum()
    }

    /// The sum of [`LayerSpec::state_bytes`] over all layers. A model with such state can resume a cached prefix only
    /// at a position where it has saved the state.
    pub fn state_bytes(&self) -> Option<usize> {
        self.layers
            .iter()
            .filter_map(LayerSpec::state_bytes)
            .reduce(|sum, bytes| sum + bytes)
    }

    /// Whether the model supports LoRA adapters: its layers are dense and identical, and use GQA.
    pub fn supports_adapters(&self) -> bool {
        let first = &self.layers[0];
        matches!(first.attention, AttentionSpec::Gqa { .. })
            && first.moe().is_none()
            && self.layers.iter().all(|layer| layer == first)
    }

    /// RoPE's inverse frequencies: the angle by which each pair of a head rotates between neighbouring positions,
    /// `[rotary_dim / 2]`, in radians.
    pub fn rope_frequencies(&self) -> Vec<f32> {
        self.rope_scaling
            .frequencies(self.rope_theta, self.rotary_dim())
    }
    /// The factor for RoPE's cosines and sines: 1 except with YaRN.
    pub fn rope_attention_factor(&self) -> f32 {
        if let RopeScaling::Yarn(yarn) = self.rope_scaling {
            yarn.attention_factor
        } else {
            1.0
        }
    }
    /// The factor for attention scores: `1 / sqrt(head_dim)`, times YaRN's gain.
    pub fn softmax_scale(&self, layer: &LayerSpec) -> f32 {
        let gain = if let RopeScaling::Yarn(yarn) = self.rope_scaling {
            yarn.score_gain
        } else {
            1.0
        };
        gain / (layer.head_dim() as f32).sqrt()
    }

    fn check(
        &self,
        names: &ConfigKeyNames,
        key_error: impl Fn(&str, &str) -> Error,
    ) -> Result<(), Error> {
        for layer in &self.layers {
            layer.check(names, &key_error)?;
        }
        let positive = |value: f32| value.is_finite() && value > 0.0;
        if !positive(self.norm_epsilon) {
            return Err(key_error(names.norm_epsilon, "is not a positive number"));
        }
        if !positive(self.rope_theta) || !self.rope_frequencies().iter().all(|f| f.is_finite()) {
            return Err(key_error(
                names.rope_theta,
                "or the rotary scaling gives no finite frequencies",
            ));
        }
        if !positive(self.rope_attention_factor()) || !positive(self.softmax_scale(&self.layers[0]))
        {
            return Err(key_error(
                names.rope_theta,
                "has a rotary scaling that makes scores vanish or overflow",
            ));
        }
        Ok(())
    }
}

/// Reads a token or a list of tokens; `eos_token_id` may be either.
pub fn token_ids(value: Option<&Value>) -> Vec<TokenId> {
    let token = |v: &Value| v.as_u64().and_then(|n| TokenId::try_from(n).ok());
    match value {
        Some(Value::Array(list)) => list.iter().filter_map(token).collect(),
        Some(value) => token(value).into_iter().collect(),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests;
