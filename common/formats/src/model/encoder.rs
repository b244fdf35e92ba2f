//! The config of an encoder, which turns a text into an embedding: BERT, XLM-RoBERTa, or the layers of a language
//! model. A cross-encoder turns that vector into the score of a document.
//!
//! As in `config`, keys that might change the computation and are not supported are refused by name.

mod causal;

use izar_common::manifest::{
    BERT_ARCHITECTURE, CROSS_ENCODER_ARCHITECTURE_SUFFIX, EMBEDDING_ARCHITECTURE_SUFFIX,
    XLM_ROBERTA_ARCHITECTURE,
};
use serde_json::Value;

use super::Error;
use super::config::DecoderConfig;
use super::config::keys::{self, TrackedConfigObject};
use super::config::tensors::{TensorSpec, TensorSpecList};

/// Keys of `config.json` that do not affect the computation.
const IGNORED_ENCODER_CONFIG_KEYS: &[&str] = &[
    "directionality",
    "pooler_fc_size",
    "pooler_num_attention_heads",
    "pooler_num_fc_layers",
    "pooler_size_per_head",
    "pooler_type",
    // These two name the function that sentence-transformers applies to a score. Izar always
    // applies the sigmoid, which keeps the order.
    "sbert_ce_default_activation_function",
    "sentence_transformers",
    "tie_word_embeddings",
];

/// The architecture and the sizes of an encoder.
#[derive(Debug, Clone, PartialEq)]
pub struct EncoderConfig {
    pub kind: EncoderKind,
    pub vocab_size: usize,
    /// The most tokens of an input.
    pub max_context: usize,
    /// The rows of the table of token types. Only BERT's cross-encoders use the second.
    pub type_vocab_size: usize,
    pub layers: usize,
    pub hidden_size: usize,
    /// Inner width of a feed-forward block.
    pub intermediate_size: usize,
    /// Number of attention heads.
    pub heads: usize,
    pub norm_epsilon: f32,
    /// Whether the encoder outputs a score instead of an embedding.
    pub is_cross_encoder: bool,
}

/// The architecture of an encoder's layers.
#[derive(Debug, Clone, PartialEq)]
pub enum EncoderKind {
    Bert,
    /// Like BERT, but positions count from `pad_token + 1`, and `pad_token` itself has the position `pad_token`.
    XlmRoberta {
        pad_token: usize,
    },
    Causal(Box<CausalLmEncoderConfig>),
}

/// A causal language model whose hidden states serve as embeddings.
#[derive(Debug, Clone, PartialEq)]
pub struct CausalLmEncoderConfig {
    pub config: DecoderConfig,
    /// The prefix of its tensor names. Checkpoints without any head leave out `model.`.
    pub prefix: &'static str,
    /// The matrix that scores come from, `[rows, hidden_size]`.
    pub head: Option<TensorSpec>,
}

/// Where a language model's score comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RerankerHead {
    /// The logits of tokens.
    Vocabulary,
    /// A classifier with one label.
    Classifier,
}

impl EncoderConfig {
    /// Reads `config.json`. Returns `None` unless it describes BERT or XLM-RoBERTa.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Option<Self>, Error> {
        let map = keys::parse_object(file, text)?;
        let keys = TrackedConfigObject::new(file, String::new(), &map);
        let kind = match keys.string("model_type")? {
            Some(BERT_ARCHITECTURE) => EncoderKind::Bert,
            Some(XLM_ROBERTA_ARCHITECTURE) => EncoderKind::XlmRoberta {
                pad_token: keys
                    .get("pad_token_id")
                    .map_or(Ok(1), |_| keys.size_or_zero("pad_token_id"))?,
            },
            _ => return Ok(None),
        };
        let positions = keys.size("max_position_embeddings")?;
        if positions <= kind.first_position() {
            return Err(keys.error(
                "max_position_embeddings",
                "leaves no position after `pad_token_id`",
            ));
        }
        let encoder = Self {
            vocab_size: keys.size("vocab_size")?,
            max_context: positions - kind.first_position(),
            type_vocab_size: keys.size("type_vocab_size")?,
            layers: keys.size("num_hidden_layers")?,
            hidden_size: keys.size("hidden_size")?,
            intermediate_size: keys.size("intermediate_size")?,
            heads: keys.size("num_attention_heads")?,
            norm_epsilon: keys.positive("layer_norm_eps")?.unwrap_or(1e-12),
            is_cross_encoder: keys.get("architectures").is_some_and(has_classifier),
            kind,
        };
        if !encoder.hidden_size.is_multiple_of(encoder.heads) {
            return Err(keys.error("num_attention_heads", "does not divide `hidden_size`"));
        }
        if encoder.is_cross_encoder
            && encoder.kind == EncoderKind::Bert
            && encoder.type_vocab_size < 2
        {
            return Err(keys.error("type_vocab_size", "must be at least 2 in a cross-encoder"));
        }
        // Without this key, transformers assumes two labels.
        let labels = keys
            .get("id2label")
            .and_then(Value::as_object)
            .map_or(2, |labels| labels.len());
        if encoder.is_cross_encoder && labels != 1 {
            return Err(keys.error(
                "id2label",
                "must have exactly one label, the score of a document",
            ));
        }
        keys.allow_only("hidden_act", "gelu")?;
        keys.allow_only("position_embedding_type", "absolute")?;
        keys.refuse_unknown(IGNORED_ENCODER_CONFIG_KEYS)?;
        Ok(Some(encoder))
    }

    /// The name of the encoder's architecture in a manifest.
    pub fn architecture(&self) -> String {
        let (family, suffix) = match &self.kind {
            EncoderKind::Bert => (BERT_ARCHITECTURE, ""),
            EncoderKind::XlmRoberta { .. } => (XLM_ROBERTA_ARCHITECTURE, ""),
            EncoderKind::Causal(causal) => {
                (causal.config.family.name(), EMBEDDING_ARCHITECTURE_SUFFIX)
            }
        };
        [
            family,
            if self.is_cross_encoder {
                CROSS_ENCODER_ARCHITECTURE_SUFFIX
            } else {
                suffix
            },
        ]
        .concat()
    }

    /// Lists every tensor that the encoder reads.
    pub fn tensors(&self) -> Vec<TensorSpec> {
        if let EncoderKind::Causal(causal) = &self.kind {
            return causal.tensors();
        }
        let hidden_size = self.hidden_size;
        let mut list = TensorSpecList::default();
        let norm = |list: &mut TensorSpecList, name: &str| {
            list.add(format!("{name}.LayerNorm.weight"), &[hidden_size]);
            list.add(format!("{name}.LayerNorm.bias"), &[hidden_size]);
        };
        for (table, rows) in [
            ("word", self.vocab_size),
            ("position", self.kind.first_position() + self.max_context),
            ("token_type", self.type_vocab_size),
        ] {
            list.add(
                format!("embeddings.{table}_embeddings.weight"),
                &[rows, hidden_size],
            );
        }
        norm(&mut list, "embeddings");
        for layer in 0..self.layers {
            let name = |part: &str| format!("encoder.layer.{layer}.{part}");
            for (part, outputs, inputs) in [
                ("attention.self.query", hidden_size, hidden_size),
                ("attention.self.key", hidden_size, hidden_size),
                ("attention.self.value", hidden_size, hidden_size),
                ("attention.output.dense", hidden_size, hidden_size),
                ("intermediate.dense", self.intermediate_size, hidden_size),
                ("output.dense", hidden_size, self.intermediate_size),
            ] {
                list.add(name(&format!("{part}.weight")), &[outputs, inputs]);
                list.add(name(&format!("{part}.bias")), &[outputs]);
            }
            norm(&mut list, &name("attention.output"));
            norm(&mut list, &name("output"));
        }
        if self.is_cross_encoder {
            for (name, outputs) in self
                .kind
                .classifier_names()
                .into_iter()
                .zip([hidden_size, 1])
            {
                list.add(format!("{name}.weight"), &[outputs, hidden_size]);
                list.add(format!("{name}.bias"), &[outputs]);
            }
        }
        list.into_specs()
    }
}

impl EncoderKind {
    /// The row of an input's first token in the table of positions.
    pub fn first_position(&self) -> usize {
        match self {
            Self::XlmRoberta { pad_token } => pad_token + 1,
            Self::Bert | Self::Causal(_) => 0,
        }
    }

    /// The names of the two layers of a classifier on the first token.
    pub fn classifier_names(&self) -> [&'static str; 2] {
        match self {
            Self::XlmRoberta { .. } => ["classifier.dense", "classifier.out_proj"],
            _ => ["pooler.dense", "classifier"],
        }
    }
}

impl CausalLmEncoderConfig {
    fn tensors(&self) -> Vec<TensorSpec> {
        let with_prefix = |spec: TensorSpec| {
            let name = [self.prefix, spec.name.strip_prefix("model.")?].concat();
            Some(TensorSpec { name, ..spec })
        };
        let all = self.config.tensors().into_iter();
        all.filter_map(with_prefix)
            .chain(self.head.clone())
            .collect()
    }
}

/// Whether the `architectures` of a `config.json` name a model with a classifier.
pub fn has_classifier(architectures: &Value) -> bool {
    architectures[0]
        .as_str()
        .is_some_and(|name| name.ends_with("ForSequenceClassification"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config() -> Value {
        json!({"model_type": "bert", "vocab_size": 100, "max_position_embeddings": 64, "type_vocab_size": 2,
            "num_hidden_layers": 2, "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 4,
            "layer_norm_eps": 1e-12, "hidden_act": "gelu", "position_embedding_type": "absolute",
            "hidden_dropout_prob": 0.1})
    }
    fn read(key: &str, value: Value) -> Result<Option<EncoderConfig>, Error> {
        let mut config = config();
        config[key] = value;
        EncoderConfig::from_json("config.json", config.to_string().as_bytes())
    }

    #[test]
    fn other_architectures_are_not_encoders() {
        assert_eq!(read("use_cache", true.into()).unwrap().unwrap().heads, 4);
        assert_eq!(read("model_type", "llama".into()).unwrap(), None);
    }

    #[test]
    fn what_would_change_the_vectors_is_refused_by_name() {
        for (key, value) in [
            ("hidden_act", json!("relu")),
            ("position_embedding_type", json!("relative_key")),
            ("num_attention_heads", json!(5)),
            ("is_decoder", json!(true)),
            ("quantization_config", json!({"bits": 8})),
        ] {
            let error = read(key, value).unwrap_err().to_string();
            assert!(error.contains(key), "{error}");
        }
    }
}
