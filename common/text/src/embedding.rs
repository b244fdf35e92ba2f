//! What an embedding model or a reranker returns for a text (pooling, dimensions), and the prompts that it expects
//! around that text.

use std::collections::BTreeMap;

use izar_common::chat::TokenId;
use izar_formats::model::encoder::{EncoderConfig, RerankerHead};
use izar_formats::model::{self, weights::WeightSource};
use serde::{Deserialize, Serialize};

/// How the vectors of a text's tokens become one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PoolingMode {
    /// Their mean.
    Mean,
    /// The vector of the first token, `[CLS]`.
    First,
    /// A cross-encoder's logit, as a vector of one number. Its input is `[CLS] query [SEP] document
    /// [SEP]`, where `[SEP]` is `separator`.
    Score { separator: TokenId },
    /// The vector of the last token.
    Last,
    /// The logit that a classifier makes of the last token's vector.
    LastScore,
    /// How much higher a language model's logit for the next token is for `yes` than for `no`.
    Verdict { yes: TokenId, no: Option<TokenId> },
}

/// What an embedding model returns for a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EmbeddingConfig {
    /// The length of a vector.
    pub dimensions: u32,
    /// The most tokens of a text, `[CLS]` and `[SEP]` included, if the folder sets a limit.
    pub context: Option<u32>,
    pub pooling: PoolingMode,
    /// Vectors are divided by their length.
    pub normalized: bool,
}

/// The texts that a model was trained to see around its inputs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EmbeddingPrompts {
    /// What precedes a text, by names such as `query`. For a reranker, these are instructions.
    pub named: BTreeMap<String, String>,
    /// The prompt of a request that names none.
    pub default: String,
    /// For a language model that ranks: a chat template for the roles `system`, `query` and `document`.
    pub pair_template: Option<String>,
}

impl PoolingMode {
    /// Whether the result is a document's score, as a vector of one number.
    pub fn is_score(self) -> bool {
        !matches!(self, Self::Mean | Self::First | Self::Last)
    }
}

impl EmbeddingConfig {
    /// Checks that a checkpoint has the tensors that this pooling needs. Returns the encoder's shape.
    pub fn check_weights(&self, source: &WeightSource) -> Result<EncoderConfig, model::Error> {
        let head = match self.pooling {
            PoolingMode::Verdict { .. } => Some(RerankerHead::Vocabulary),
            PoolingMode::LastScore => Some(RerankerHead::Classifier),
            _ => None,
        };
        source
            .check_encoder()?
            .map_or_else(|| EncoderConfig::from_decoder(source, head), Ok)
    }
}

impl EmbeddingPrompts {
    /// What precedes a query, as in `encode_query` of sentence-transformers.
    pub fn query(&self) -> &str {
        self.first_of(&["query"])
    }

    /// What precedes a document, as in its `encode_document`.
    pub fn document(&self) -> &str {
        self.first_of(&["document", "passage", "corpus"])
    }

    fn first_of(&self, names: &[&str]) -> &str {
        let mut found = names.iter().filter_map(|name| self.named.get(*name));
        // sentence-transformers saves an empty `document` beside a `passage`.
        let non_empty = found.clone().find(|prompt| !prompt.is_empty());
        non_empty.or_else(|| found.next()).unwrap_or(&self.default)
    }
}
