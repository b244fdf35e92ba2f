//! Builds a `tokenizer.json` from the metadata of a GGUF file.
//!
//! This file contains what both kinds share: the tokens, their types, and which of them end a turn.
//! `bpe` and `spm` add how text is split into words and words into tokens.

use std::collections::HashSet;

use izar_formats::gguf::File;
use izar_formats::gguf::vocabulary::{CONTROL, tokens};
use serde_json::{Value, json};

use crate::{Error, bpe, spm};

/// GGUF's `token_type` for the token that replaces unknown characters.
pub(super) const UNKNOWN: u32 = 2;
/// The type of tokens that may occur in text, but are never split.
pub(super) const USER_DEFINED: u32 = 4;
/// The type of ordinary tokens.
pub(super) const NORMAL: u32 = 1;

/// A tokenizer from a GGUF file.
pub(super) struct Found {
    pub json: Value,
    pub tokens: Vec<String>,
    /// Whether prompts start with the first token if the metadata does not say.
    pub add_bos: bool,
}

/// The parts of a `tokenizer.json` that differ between the kinds.
pub(super) struct Parts {
    pub normalizer: Value,
    pub pre_tokenizer: Value,
    pub decoder: Value,
    /// Pairs of tokens, best first.
    pub merges: Vec<Value>,
    /// A word that is itself a token is used directly, without applying merges.
    pub ignore_merges: bool,
    /// Characters without a token are encoded as single bytes.
    pub byte_fallback: bool,
    pub unknown: Option<String>,
}

/// Builds the tokenizer. `pre_tokenizer` overrides the rule that the file names.
pub(super) fn from_gguf(file: &File, pre_tokenizer: Option<&str>) -> Result<Found, Error> {
    let model = file.str("tokenizer.ggml.model")?;
    let (tokens, types) = tokens(file)?;
    let mut seen = HashSet::new();
    if let Some(twice) = tokens.iter().find(|t| !seen.insert(**t)) {
        return Err(malformed("tokens", format!("`{twice}` occurs twice")));
    }
    let (parts, add_bos) = match model {
        "gpt2" => (bpe::parts(file, pre_tokenizer)?, false),
        "llama" if pre_tokenizer.is_some() => {
            let reason =
                "is `llama`, which splits no text: no pre-tokenizer can be chosen".to_owned();
            return Err(malformed("model", reason));
        }
        "llama" => (spm::parts(file, &tokens, &types)?, true),
        other => {
            let what = format!(
                "the tokenizer model `{other}` (tokenizer.ggml.model; `gpt2` and `llama` are)"
            );
            return Err(Error::Unsupported(what));
        }
    };
    Ok(Found {
        json: assemble(&tokens, &types, &parts),
        tokens: tokens.into_iter().map(str::to_owned).collect(),
        add_bos,
    })
}

/// Writes the `tokenizer.json` for tokens with these types.
pub(super) fn assemble(tokens: &[&str], types: &[u32], parts: &Parts) -> Value {
    let of_type = |wanted: &'static [u32]| {
        let all = types.iter().zip(tokens).enumerate();
        all.filter(move |(_, (t, _))| wanted.contains(t))
            .map(|(id, (t, text))| (id, *t, *text))
    };
    let added: Vec<Value> = of_type(&[CONTROL, USER_DEFINED])
        .map(|(id, kind, text)| {
            json!({"id": id, "content": text, "special": kind == CONTROL, "single_word": false, "lstrip": false,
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
        "normalizer": parts.normalizer,
        "pre_tokenizer": parts.pre_tokenizer,
        "post_processor": null,
        "decoder": parts.decoder,
        "model": {"type": "BPE", "dropout": null, "unk_token": parts.unknown, "continuing_subword_prefix": null,
            "end_of_word_suffix": null, "fuse_unk": parts.byte_fallback, "byte_fallback": parts.byte_fallback,
            "ignore_merges": parts.ignore_merges, "vocab": vocabulary, "merges": parts.merges},
    })
}

pub(super) fn malformed(key: &str, reason: String) -> Error {
    Error::Malformed {
        name: format!("tokenizer.ggml.{key}"),
        reason,
    }
}
