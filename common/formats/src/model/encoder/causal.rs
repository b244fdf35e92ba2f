//! Finds the shape of a language model that serves as an encoder. Unlike BERT's, it does not follow
//! from `config.json` alone: the names of the stored tensors matter too.

use izar_common::manifest::{BERT, XLM_ROBERTA};

use super::{Causal, Encoder, Head, Kind};
use crate::model::Error;
use crate::model::config::family::{llama, qwen};
use crate::model::config::tensors::Wanted;
use crate::model::weights::Source;

impl Encoder {
    /// Checks, without reading weights, that a language model has all that an encoder reads of it.
    pub fn of_decoder(source: &Source, head: Option<Head>) -> Result<Self, Error> {
        let config = source.config()?;
        if ![llama::LLAMA, qwen::QWEN2, qwen::QWEN3].contains(config.family) {
            return Err(Error::Key {
                file: "config.json".into(),
                key: "model_type".into(),
                reason: format!(
                    "is \"{}\"; embedders and rerankers must be {BERT}, {XLM_ROBERTA}, llama, qwen2 or qwen3",
                    config.family.name()
                ),
            });
        }
        let prefix = if source.has("norm.weight") {
            ""
        } else {
            "model."
        };
        let head = head.map(|head| {
            let (name, rows) = match head {
                Head::Classifier => ("score.weight".into(), 1),
                Head::Vocabulary if config.tied => {
                    (format!("{prefix}embed_tokens.weight"), config.vocabulary)
                }
                Head::Vocabulary => ("lm_head.weight".into(), config.vocabulary),
            };
            Wanted {
                name,
                shape: vec![rows, config.hidden],
            }
        });
        let encoder = Self {
            vocabulary: config.vocabulary,
            context: config.context,
            types: 0,
            layers: config.layers.len(),
            hidden: config.hidden,
            intermediate: config.layers[0].intermediate(),
            heads: config.layers[0].heads,
            norm_epsilon: config.norm_epsilon,
            is_cross: head.is_some(),
            kind: Kind::Causal(Box::new(Causal {
                config: config.clone(),
                prefix,
                head,
            })),
        };
        source.check_tensors(&config, encoder.tensors())?;
        Ok(encoder)
    }
}
