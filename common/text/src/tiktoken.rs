//! Builds a `tokenizer.json` from Kimi's `tiktoken.model`.
//!
//! That file has a line for each token: its bytes in Base64, and its rank. The rule that splits text into
//! words is only in the vendor's Python code, so the files of other models are refused.

use std::collections::{HashMap, HashSet};

use base64::prelude::{BASE64_STANDARD, Engine};
use izar_formats::gguf::vocabulary::CONTROL_TOKEN_TYPE;
use serde_json::{Value, json};

use crate::{Error, bpe, decode, ggml};

pub const TIKTOKEN_RANKS_FILE: &str = "tiktoken.model";
/// How many ids after the last rank belong to added tokens, at most.
const MAX_TIKTOKEN_ADDED_TOKENS: usize = 258;
/// The longest token in bytes. Finding its merges takes quadratic time.
const MAX_TIKTOKEN_TOKEN_BYTES: usize = 1024;

/// Builds the `tokenizer.json`. `tokenizer_config` is the model's `tokenizer_config.json`.
pub fn build_tokenizer(ranks: &str, tokenizer_config: &Value) -> Result<Value, Error> {
    let invalid = |reason: String| Error::Malformed {
        name: TIKTOKEN_RANKS_FILE.to_owned(),
        reason,
    };
    if tokenizer_config["tokenizer_class"] != "TikTokenTokenizer" {
        return Err(Error::Tokenizer(format!(
            "{TIKTOKEN_RANKS_FILE} does not say how text is split, and tokenizer_config.json does not name Kimi's \
             `TikTokenTokenizer`; convert it to a tokenizer.json with transformers"
        )));
    }
    let alphabet: HashMap<u8, char> = decode::byte_level_alphabet()
        .into_iter()
        .map(|(c, byte)| (byte, c))
        .collect();
    let mut tokens = Vec::<String>::new();
    for (rank, line) in ranks.trim_end().lines().enumerate() {
        let bytes = line
            .strip_suffix(&format!(" {rank}"))
            .and_then(|token| BASE64_STANDARD.decode(token).ok());
        let bytes = bytes.filter(|bytes| (1..=MAX_TIKTOKEN_TOKEN_BYTES).contains(&bytes.len())).ok_or_else(|| {
            invalid(format!("line {} must have 1 to {MAX_TIKTOKEN_TOKEN_BYTES} bytes in Base64 and the rank {rank}; download the file again", rank + 1))
        })?;
        tokens.push(bytes.iter().map(|byte| alphabet[byte]).collect());
    }
    let parts = bpe::kimi_components(derive_merges(&tokens));

    let first_added_id = tokens.len();
    let added = &tokenizer_config["added_tokens_decoder"];
    let mut end = first_added_id;
    for id in added.as_object().into_iter().flat_map(|all| all.keys()) {
        let number = id
            .parse::<usize>()
            .ok()
            .filter(|id| (first_added_id..first_added_id + MAX_TIKTOKEN_ADDED_TOKENS).contains(id));
        let misplaced = || {
            invalid(format!(
                "its {first_added_id} tokens do not fit the added token {id}; download the file again"
            ))
        };
        end = end.max(number.ok_or_else(misplaced)? + 1);
    }
    let mut types = vec![ggml::TOKEN_TYPE_NORMAL; first_added_id];
    for id in first_added_id..end {
        let token = &added[id.to_string()];
        tokens.push(
            token["content"]
                .as_str()
                .map_or_else(|| format!("<|reserved_token_{id}|>"), str::to_owned),
        );
        types.push(if token["special"] == false {
            ggml::TOKEN_TYPE_USER_DEFINED
        } else {
            CONTROL_TOKEN_TYPE
        });
    }
    let tokens: Vec<&str> = tokens.iter().map(String::as_str).collect();
    Ok(ggml::build_tokenizer_json(&tokens, &types, &parts))
}

/// tiktoken joins any two neighbours that make a token, lowest rank first.
fn derive_merges(tokens: &[String]) -> Vec<Value> {
    let known: HashSet<&str> = tokens.iter().map(String::as_str).collect();
    tokens
        .iter()
        .flat_map(|token| token.char_indices().map(|(at, _)| token.split_at(at)))
        .filter(|(left, right)| known.contains(left) && known.contains(right))
        .map(|(left, right)| json!([left, right]))
        .collect()
}
