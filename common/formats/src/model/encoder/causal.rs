//! Finds the config of a language model that serves as an encoder. Unlike BERT's, it does not follow from `config.json`
//! alone: the names of the stored tensors matter too.

use izar_common::manifest::{BERT_ARCHITECTURE, XLM_ROBERTA_ARCHITECTURE};

use super::{CausalLmEncoderConfig, EncoderConfig, EncoderKind, RerankerHead};
use crate::model::Error;
use crate::model::config::family::{llama, qwen};
use crate::model::config::tensors::TensorSpec;
use crate::model::weights::WeightSource;

impl EncoderConfig {
    /// Checks, without reading weights, that a language model has all tensors that an encoder needs.
    pub fn from_decoder(source: &WeightSource, head: Option<RerankerHead>) -> Result<Self, Error> {
        let config = source.config()?;
        if ![llama::LLAMA, qwen::QWEN2, qwen::QWEN3].contains(config.family) {
            return Err(Error::Key {
                file: "config.json".into(),
                key: "model_type".into(),
                reason: format!(
                    "is \"{}\"; embedders and rerankers must be {BERT_ARCHITECTURE}, {XLM_ROBERTA_ARCHITECTURE}, llama, qwen2 or qwen3",
                    config.family.name()
                ),
            });
        }
        let prefix = if source.has_tensor("norm.weight") {
            ""
        } else {
            "model."
        };
        let head = head.map(|head| {
            let (name, rows) = match head {
                RerankerHead::Classifier => ("score.weight".into(), 1),
                RerankerHead::Vocabulary if config.has_tied_embeddings => {
                    (format!("{prefix}embed_tokens.weight"), config.vocab_size)
                }
                RerankerHead::Vocabulary => ("lm_head.weight".into(), config.vocab_size),
            };
            TensorSpec {
                name,
                shape: vec![rows, config.hidden_size],
            }
        });
        let encoder = Self {
            vocab_size: config.vocab_size,
            max_context: config.max_context,
            type_vocab_size: 0,
            layers: config.layers.len(),
            hidden_size: config.hidden_size,
            intermediate_size: config.layers[0].intermediate_size(),
            heads: config.layers[0].heads,
            norm_epsilon: config.norm_epsilon,
            is_cross_encoder: head.is_some(),
            kind: EncoderKind::Causal(Box::new(CausalLmEncoderConfig {
                config: config.clone(),
                prefix,
                head,
            })),
        };
        source.check_tensors(&config, encoder.tensors())?;
        Ok(encoder)
    }
}
