//! What families read their layers with. `config.json` and GGUF mostly have the same values under
//! different keys, so one reader serves both.

use serde_json::Value;

use super::keys::Keys;
use super::{Attention, FeedForward, Indexer, LayerSpec};
use crate::model::Error;

/// Values of GGUF's `expert_gating_func`.
pub const GATING_SOFTMAX: usize = 1;
pub const GATING_SIGMOID: usize = 2;

/// The most layers, because each has a specification in memory. Real models have up to about 130.
const LAYER_LIMIT: usize = 4096;

/// The keys of either format, and the sizes that every family has.
pub(super) struct Reader<'a> {
    pub keys: &'a Keys<'a>,
    pub is_gguf: bool,
    pub layers: usize,
    pub hidden: usize,
    pub heads: usize,
}

impl Reader<'_> {
    pub fn key(&self, json: &'static str, gguf: &'static str) -> &'static str {
        if self.is_gguf { gguf } else { json }
    }

    pub fn size(&self, json: &'static str, gguf: &'static str) -> Result<usize, Error> {
        self.keys.size(self.key(json, gguf))
    }

    /// Reads which layers are of the second of two `kinds`, from a word or a letter for each.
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
            return Err(self.keys.bad(key, &reason));
        }
        Ok(Some(words.iter().map(|word| *word == kinds[1]).collect()))
    }

    /// A layer with this attention and a dense block.
    pub fn dense_layer(&self, attention: Attention) -> Result<LayerSpec, Error> {
        let width = self.size("intermediate_size", "feed_forward_length")?;
        Ok(LayerSpec::new(
            self.heads,
            attention,
            FeedForward::Dense(width),
        ))
    }

    pub fn grouped_attention(&self) -> Result<Attention, Error> {
        let keys = self.keys;
        let kv_heads = keys
            .optional_size(self.key("num_key_value_heads", "attention.head_count_kv"))?
            .unwrap_or(self.heads);
        let head_dim = keys
            .optional_size(self.key("head_dim", "attention.key_length"))?
            .unwrap_or(self.hidden / self.heads);
        for key in ["rope.dimension_count", "attention.value_length"] {
            if self.is_gguf && keys.optional_size(key)?.is_some_and(|n| n != head_dim) {
                return Err(keys.bad(
                    key,
                    "differs from the size of a head, which is not supported",
                ));
            }
        }
        Ok(Attention::Grouped { kv_heads, head_dim })
    }

    pub fn indexer(&self) -> Result<Indexer, Error> {
        // The indexer's queries are made from the low-rank query.
        self.size("q_lora_rank", "attention.q_lora_rank")?;
        Ok(Indexer {
            heads: self.size("index_n_heads", "attention.indexer.head_count")?,
            dim: self.size("index_head_dim", "attention.indexer.key_length")?,
            top_k: self.size("index_topk", "attention.indexer.top_k")?,
        })
    }
}

/// Reads the number of layers.
pub(in crate::model) fn layer_count(keys: &Keys<'_>, key: &'static str) -> Result<usize, Error> {
    match keys.size(key)? {
        count @ ..=LAYER_LIMIT => Ok(count),
        _ => Err(keys.bad(key, &format!("is more than {LAYER_LIMIT}"))),
    }
}
