//! What a model for embeddings or rankings returns for a text, and what it expects around that text.

use std::collections::BTreeMap;

use izar_common::chat::Token;
use izar_formats::model::encoder::{Encoder, Head};
use izar_formats::model::{self, weights::Source};
use serde::{Deserialize, Serialize};

/// How the vectors of a text's tokens become one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pooling {
    /// Their mean.
    Mean,
    /// The vector of the first token, `[CLS]`.
    First,
    /// A cross-encoder's logit, as a vector of one number. Its input is `[CLS] query [SEP] document
    /// [SEP]`, where `[SEP]` is `separator`.
    Score { separator: Token },
    /// The vector of the last token.
    Last,
    /// The logit that a classifier makes of the last token's vector.
    LastScore,
    /// How much higher a language model's logit for the next token is for `yes` than for `no`.
    Verdict { yes: Token, no: Option<Token> },
}

/// What an embedding model returns for a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Embedding {
    /// The length of a vector.
    pub dimensions: u32,
    /// The most tokens of a text, `[CLS]` and `[SEP]` included, if the folder sets a limit.
    pub context: Option<u32>,
    pub pooling: Pooling,
    /// Vectors are divided by their length.
    pub normalized: bool,
}

/// The texts that a model was trained to see around its inputs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Prompts {
    /// What precedes a text, by names such as `query`. For a reranker, these are instructions.
    pub named: BTreeMap<String, String>,
    /// The prompt of a request that names none.
    pub default: String,
    /// For a language model that ranks: a chat template for the roles `system`, `query` and `document`.
    pub pair_template: Option<String>,
}

impl Pooling {
    /// Whether the result is a document's score, as a vector of one number.
    pub fn is_score(self) -> bool {
        !matches!(self, Self::Mean | Self::First | Self::Last)
    }
}

impl Embedding {
    /// Checks that a checkpoint has the tensors for this. Returns its shape.
    pub fn check(&self, source: &Source) -> Result<Encoder, model::Error> {
        let head = match self.pooling {
            Pooling::Verdict { .. } => Some(Head::Vocabulary),
            Pooling::LastScore => Some(Head::Classifier),
            _ => None,
        };
        source
            .check_encoder()?
            .map_or_else(|| Encoder::of_decoder(source, head), Ok)
    }
}

impl Prompts {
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
        let written = found.clone().find(|prompt| !prompt.is_empty());
        written.or_else(|| found.next()).unwrap_or(&self.default)
    }
}
