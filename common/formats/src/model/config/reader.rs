//! The reader with which families build their layers. `config.json` and GGUF mostly have the same values under
//! different keys, so one reader serves both.

use serde_json::Value;

use super::keys::TrackedConfigObject;
use super::{AttentionSpec, FeedForwardSpec, LayerSpec, SparseIndexerSpec};
use crate::model::Error;

/// Values of GGUF's `expert_gating_func`.
pub const GGUF_GATING_SOFTMAX: usize = 1;
pub const GGUF_GATING_SIGMOID: usize = 2;

/// The most layers, because each has a specification in memory. Real models have up to about 130.
const MAX_DECODER_LAYERS: usize = 4096;

/// The keys of either format, and the sizes that every family has.
pub(super) struct ConfigReader<'a> {
    pub keys: &'a TrackedConfigObject<'a>,
    pub is_gguf: bool,
    pub layers: usize,
    pub hidden_size: usize,
    pub heads: usize,
}

impl ConfigReader<'_> {
    pub fn key(&self, json: &'static str, gguf: &'static str) -> &'static str {
        if self.is_gguf { gguf } else { json }
    }

    pub fn size(&self, json: &'static str, gguf: &'static str) -> Result<usize, Error> {
        self.keys.size(self.key(json, gguf))
    }

    /// Reads for each layer whether it is of the second of two `kinds`. The value has a word or a letter per layer.
    pub fn layer_kinds(
        &self,
        key: &'static str,
        kinds: [&str; 2],
    ) -> Result<Option<Vec<bool>>, Error> {
        let words: Vec<&str> = match self.keys.get(key) {
            None => return Ok(None),
            Some(Value::Array(list)) => list
                .iter()
                .map(|word| word.as_str().unwrap_or_default())
                .collect(),
            Some(other) => other
                .as_str()
                .unwrap_or_default()
                .split_inclusive(|_| true)
                .collect(),
        };
        if words.len() != self.layers || !words.iter().all(|word| kinds.contains(word)) {
            let reason = format!(
                "must have one of {kinds:?} for each of the {} layers",
                self.layers
            );
            return Err(self.keys.error(key, &reason));
        }
        Ok(Some(words.iter().map(|word| *word == kinds[1]).collect()))
    }

    /// A layer with this attention and a dense block.
    pub fn dense_layer(&self, attention: AttentionSpec) -> Result<LayerSpec, Error> {
        let intermediate_size = self.size("intermediate_size", "feed_forward_length")?;
        Ok(LayerSpec::new(
            self.heads,
            attention,
            FeedForwardSpec::Dense(intermediate_size),
        ))
    }

    pub fn gqa(&self) -> Result<AttentionSpec, Error> {
        let keys = self.keys;
        let kv_heads = keys
            .optional_size(self.key("num_key_value_heads", "attention.head_count_kv"))?
            .unwrap_or(self.heads);
        let head_dim = keys
            .optional_size(self.key("head_dim", "attention.key_length"))?
            .unwrap_or(self.hidden_size / self.heads);
        for key in ["rope.dimension_count", "attention.value_length"] {
            if self.is_gguf && keys.optional_size(key)?.is_some_and(|n| n != head_dim) {
                return Err(keys.error(
                    key,
                    "differs from the size of a head, which is not supported",
                ));
            }
        }
        Ok(AttentionSpec::Gqa { kv_heads, head_dim })
    }

    pub fn indexer(&self) -> Result<SparseIndexerSpec, Error> {
        // The indexer's queries are made from the low-rank query.
        self.size("q_lora_rank", "attention.q_lora_rank")?;
        Ok(SparseIndexerSpec {
            heads: self.size("index_n_heads", "attention.indexer.head_count")?,
            head_dim: self.size("index_head_dim", "attention.indexer.key_length")?,
            top_k: self.size("index_topk", "attention.indexer.top_k")?,
        })
    }
}

/// Reads the number of layers.
pub(in crate::model) fn layer_count(
    keys: &TrackedConfigObject<'_>,
    key: &'static str,
) -> Result<usize, Error> {
    match keys.size(key)? {
        count @ ..=MAX_DECODER_LAYERS => Ok(count),
        _ => Err(keys.error(key, &format!("is more than {MAX_DECODER_LAYERS}"))),
    }
}
