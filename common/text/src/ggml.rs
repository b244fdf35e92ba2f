//! Builds a `tokenizer.json` from the metadata of a GGUF file.
//!
//! This file contains what byte-level BPE and SentencePiece share: the tokens, their types, and which of them end an
//! answer. `bpe` and `spm` add how text is split into words and words into tokens.

use std::collections::HashSet;

use izar_formats::gguf::GgufFile;
use izar_formats::gguf::vocabulary::{CONTROL_TOKEN_TYPE, tokens};
use serde_json::{Value, json};

use crate::{Error, bpe, spm};

/// GGUF's `token_type` for the token that replaces unknown characters.
pub(super) const TOKEN_TYPE_UNKNOWN: u32 = 2;
/// The type of tokens that may occur in text, but are never split.
pub(super) const TOKEN_TYPE_USER_DEFINED: u32 = 4;
/// The type of ordinary tokens.
pub(super) const TOKEN_TYPE_NORMAL: u32 = 1;

/// A tokenizer from a GGUF file.
pub(super) struct GgufTokenizer {
    pub json: Value,
    pub tokens: Vec<String>,
    /// Whether prompts start with the BOS token if the metadata does not say.
    pub add_bos: bool,
}

/// The components of a `tokenizer.json` that differ between byte-level BPE and SentencePiece.
pub(super) struct TokenizerComponents {
    pub normalizer: Value,
    pub pre_tokenizer: Value,
    pub decoder: Value,
    /// Pairs of tokens, best first.
    pub merges: Vec<Value>,
    /// A word that is itself a token is used directly, without applying merges.
    pub ignore_merges: bool,
    /// Characters without a token are encoded as single bytes.
    pub byte_fallback: bool,
    pub unk_token: Option<String>,
}

/// Builds the tokenizer. `pre_tokenizer` overrides the rule that the file names.
pub(super) fn from_gguf(
    file: &GgufFile,
    pre_tokenizer: Option<&str>,
) -> Result<GgufTokenizer, Error> {
    let model = file.str("tokenizer.ggml.model")?;
    let (tokens, types) = tokens(file)?;
    let mut seen = HashSet::new();
    if let Some(duplicate) = tokens.iter().find(|t| !seen.insert(**t)) {
        return Err(malformed("tokens", format!("`{duplicate}` occurs twice")));
    }
    let (components, add_bos) = match model {
        "gpt2" => (bpe::read_components(file, pre_tokenizer)?, false),
        "llama" if pre_tokenizer.is_some() => {
            let reason =
                "is `llama`, which splits no text: no pre-tokenizer can be chosen".to_owned();
            return Err(malformed("model", reason));
        }
        "llama" => (spm::read_components(file, &tokens, &types)?, true),
        other => {
            let what = format!(
                "the tokenizer model `{other}` (tokenizer.ggml.model; `gpt2` and `llama` are)"
            );
            return Err(Error::Unsupported(what));
        }
    };
    Ok(GgufTokenizer {
        json: build_tokenizer_json(&tokens, &types, &components),
        tokens: tokens.into_iter().map(str::to_owned).collect(),
        add_bos,
    })
}

/// Writes the `tokenizer.json` for tokens with these types.
pub(super) fn build_tokenizer_json(
    tokens: &[&str],
    types: &[u32],
    components: &TokenizerComponents,
) -> Value {
    let of_type = |wanted_types: &'static [u32]| {
        let all = types.iter().zip(tokens).enumerate();
        all.filter(move |(_, (t, _))| wanted_types.contains(t))
            .map(|(id, (t, text))| (id, *t, *text))
    };
    let added: Vec<Value> = of_type(&[CONTROL_TOKEN_TYPE, TOKEN_TYPE_USER_DEFINED])
        .map(|(id, kind, text)| {
            json!({"id": id, "content": text, "special": kind == CONTROL_TOKEN_TYPE, "single_word": false, "lstrip": false,
                "rstrip": false, "normalized": false})
        })
        .collect();
    let vocabulary: serde_json::Map<String, Value> = tokens
        .iter()
        .enumerate()
        .map(|(id, text)| ((*text).to_owned(), json!(id)))
        .collect();
    json!({
        "version": "1.0",
        "truncation": null,
        "padding": null,
        "added_tokens": added,
        "normalizer": components.normalizer,
        "pre_tokenizer": components.pre_tokenizer,
        "post_processor": null,
        "decoder": components.decoder,
        "model": {"type": "BPE", "dropout": null, "unk_token": components.unk_token, "continuing_subword_prefix": null,
            "end_of_word_suffix": null, "fuse_unk": components.byte_fallback, "byte_fallback": components.byte_fallback,
            "ignore_merges": components.ignore_merges, "vocab": vocabulary, "merges": components.merges},
    })
}

pub(super) fn malformed(key: &str, reason: String) -> Error {
    Error::Malformed {
        name: format!("tokenizer.ggml.{key}"),
        reason,
    }
}
