//! The shape of an encoder, which turns a text into a vector: BERT, XLM-RoBERTa, or the layers of a language
//! model. A cross-encoder turns that vector into the score of a document.
//!
//! As in `config`, keys that might change the computation and are not supported are refused by name.

mod causal;

use izar_common::manifest::{BERT, CROSS_ENCODER_SUFFIX, EMBEDDING_SUFFIX, XLM_ROBERTA};
use serde_json::Value;

use super::Error;
use super::config::Config;
use super::config::keys::{self, Keys};
use super::config::tensors::{List, Wanted};

/// Keys of `config.json` that do not affect the computation.
const HARMLESS: &[&str] = &[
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

/// The shape of an encoder.
#[derive(Debug, Clone, PartialEq)]
pub struct Encoder {
    pub kind: Kind,
    pub vocabulary: usize,
    /// The most tokens of an input.
    pub context: usize,
    /// The rows of the table of token types. Only BERT's cross-encoders use the second.
    pub types: usize,
    pub layers: usize,
    pub hidden: usize,
    /// Inner width of a feed-forward block.
    pub intermediate: usize,
    /// Number of attention heads.
    pub heads: usize,
    pub norm_epsilon: f32,
    /// It makes a score instead of a vector.
    pub is_cross: bool,
}

/// What an encoder's layers are.
#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    Bert,
    /// Like BERT, but positions count from `pad + 1`, and the token `pad` has the position `pad`.
    XlmRoberta {
        pad: usize,
    },
    Causal(Box<Causal>),
}

/// A language model whose hidden states are used.
#[derive(Debug, Clone, PartialEq)]
pub struct Causal {
    pub config: Config,
    /// What the names of its tensors begin with. Checkpoints without any head leave out `model.`.
    pub prefix: &'static str,
    /// The matrix that scores come from, `[rows, hidden]`.
    pub head: Option<Wanted>,
}

/// Where a language model's score comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Head {
    /// The logits of tokens.
    Vocabulary,
    /// A classifier with one label.
    Classifier,
}

impl Encoder {
    /// Reads `config.json`. Returns `None` unless it describes BERT or XLM-RoBERTa.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Option<Self>, Error> {
        let map = keys::parse(file, text)?;
        let keys = Keys::new(file, String::new(), &map);
        let kind = match keys.text("model_type")? {
            Some(BERT) => Kind::Bert,
            Some(XLM_ROBERTA) => Kind::XlmRoberta {
                pad: keys
                    .get("pad_token_id")
                    .map_or(Ok(1), |_| keys.count("pad_token_id"))?,
            },
            _ => return Ok(None),
        };
        let positions = keys.size("max_position_embeddings")?;
        if positions <= kind.first_position() {
            return Err(keys.bad(
                "max_position_embeddings",
                "leaves no position after `pad_token_id`",
            ));
        }
        let encoder = Self {
            vocabulary: keys.size("vocab_size")?,
            context: positions - kind.first_position(),
            types: keys.size("type_vocab_size")?,
            layers: keys.size("num_hidden_layers")?,
            hidden: keys.size("hidden_size")?,
            intermediate: keys.size("intermediate_size")?,
            heads: keys.size("num_attention_heads")?,
            norm_epsilon: keys.positive("layer_norm_eps")?.unwrap_or(1e-12),
            is_cross: keys.get("architectures").is_some_and(has_classifier),
            kind,
        };
        if !encoder.hidden.is_multiple_of(encoder.heads) {
            return Err(keys.bad("num_attention_heads", "does not divide `hidden_size`"));
        }
        if encoder.is_cross && encoder.kind == Kind::Bert && encoder.types < 2 {
            return Err(keys.bad("type_vocab_size", "must be at least 2 in a cross-encoder"));
        }
        // Without this key, transformers assumes two labels.
        let labels = keys
            .get("id2label")
            .and_then(Value::as_object)
            .map_or(2, |labels| labels.len());
        if encoder.is_cross && labels != 1 {
            return Err(keys.bad(
                "id2label",
                "must have exactly one label, the score of a document",
            ));
        }
        keys.only("hidden_act", "gelu")?;
        keys.only("position_embedding_type", "absolute")?;
        keys.refuse_unknown(HARMLESS)?;
        Ok(Some(encoder))
    }

    /// Its architecture in a manifest.
    pub fn architecture(&self) -> String {
        let (family, suffix) = match &self.kind {
            Kind::Bert => (BERT, ""),
            Kind::XlmRoberta { .. } => (XLM_ROBERTA, ""),
            Kind::Causal(causal) => (causal.config.family.name(), EMBEDDING_SUFFIX),
        };
        [
            family,
            if self.is_cross {
                CROSS_ENCODER_SUFFIX
            } else {
                suffix
            },
        ]
        .concat()
    }

    /// Lists every tensor that the encoder reads.
    pub fn tensors(&self) -> Vec<Wanted> {
        if let Kind::Causal(causal) = &self.kind {
            return causal.tensors();
        }
        let (hidden, mut list) = (self.hidden, List::default());
        let norm = |list: &mut List, name: &str| {
            list.add(format!("{name}.LayerNorm.weight"), &[hidden]);
            list.add(format!("{name}.LayerNorm.bias"), &[hidden]);
        };
        for (table, rows) in [
            ("word", self.vocabulary),
            ("position", self.kind.first_position() + self.context),
            ("token_type", self.types),
        ] {
            list.add(
                format!("embeddings.{table}_embeddings.weight"),
                &[rows, hidden],
            );
        }
        norm(&mut list, "embeddings");
        for layer in 0..self.layers {
            let name = |part: &str| format!("encoder.layer.{layer}.{part}");
            for (part, outputs, inputs) in [
                ("attention.self.query", hidden, hidden),
                ("attention.self.key", hidden, hidden),
                ("attention.self.value", hidden, hidden),
                ("attention.output.dense", hidden, hidden),
                ("intermediate.dense", self.intermediate, hidden),
                ("output.dense", hidden, self.intermediate),
            ] {
                list.add(name(&format!("{part}.weight")), &[outputs, inputs]);
                list.add(name(&format!("{part}.bias")), &[outputs]);
            }
            norm(&mut list, &name("attention.output"));
            norm(&mut list, &name("output"));
        }
        if self.is_cross {
            for (name, outputs) in self.kind.classifier().into_iter().zip([hidden, 1]) {
                list.add(format!("{name}.weight"), &[outputs, hidden]);
                list.add(format!("{name}.bias"), &[outputs]);
            }
        }
        list.into_wanted()
    }
}

impl Kind {
    /// The row of an input's first token in the table of positions.
    pub fn first_position(&self) -> usize {
        match self {
            Self::XlmRoberta { pad } => pad + 1,
            Self::Bert | Self::Causal(_) => 0,
        }
    }

    /// The names of the two layers of a classifier on the first token.
    pub fn classifier(&self) -> [&'static str; 2] {
        match self {
            Self::XlmRoberta { .. } => ["classifier.dense", "classifier.out_proj"],
            _ => ["pooler.dense", "classifier"],
        }
    }
}

impl Causal {
    fn tensors(&self) -> Vec<Wanted> {
        let inner = |wanted: Wanted| {
            let name = [self.prefix, wanted.name.strip_prefix("model.")?].concat();
            Some(Wanted { name, ..wanted })
        };
        let all = self.config.tensors().into_iter();
        all.filter_map(inner).chain(self.head.clone()).collect()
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
    fn read(key: &str, value: Value) -> Result<Option<Encoder>, Error> {
        let mut config = config();
        config[key] = value;
        Encoder::from_json("config.json", config.to_string().as_bytes())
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
