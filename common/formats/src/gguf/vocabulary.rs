//! The vocabulary in a GGUF file's metadata, and its EOS tokens.

use izar_common::chat::TokenId;

use super::{Error, GgufFile};

/// The `token_type` of tokens that are never text.
pub const CONTROL_TOKEN_TYPE: u32 = 3;

/// Control tokens that end an answer regardless of the metadata, as in llama.cpp: if a model has two, converters often
/// name only one.
const KNOWN_EOS_TOKENS: [&str; 8] = [
    "<|im_end|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|end|>",
    "<|endoftext|>",
    "<|end_of_text|>",
    "<end_of_turn>",
    "<｜end▁of▁sentence｜>",
];

/// Reads the tokens and their types.
pub fn tokens(file: &GgufFile) -> Result<(Vec<&str>, Vec<u32>), Error> {
    let tokens = file.strings("tokenizer.ggml.tokens")?;
    let types = file.u32s("tokenizer.ggml.token_type")?;
    if types.len() != tokens.len() {
        let reason = format!("{} types for {} tokens", types.len(), tokens.len());
        let name = "tokenizer.ggml.token_type".to_owned();
        return Err(Error::Invalid { name, reason });
    }
    Ok((tokens, types))
}

/// Reads the tokens that end an answer from a GGUF file's metadata. The tokenizer need not be
/// usable.
pub fn eos_tokens(file: &GgufFile) -> Result<Vec<TokenId>, Error> {
    let (tokens, types) = tokens(file)?;
    let mut eos = Vec::new();
    for key in ["eos", "eot", "eom"] {
        eos.extend(named_token(file, key, tokens.len())?);
    }
    eos.extend(known_eos_tokens(&tokens, &types));
    let mut seen = std::collections::HashSet::new();
    eos.retain(|id| seen.insert(*id));
    if eos.is_empty() {
        return Err(Error::Invalid {
            name: "the GGUF metadata".into(),
            reason: "it names no end token".into(),
        });
    }
    Ok(eos)
}

/// The token that a metadata key refers to, if the key exists.
pub fn named_token(
    file: &GgufFile,
    key: &str,
    vocab_size: usize,
) -> Result<Option<TokenId>, Error> {
    let key = format!("tokenizer.ggml.{key}_token_id");
    if file.value(&key).is_none() {
        return Ok(None);
    }
    let id = file.u32(&key)?;
    if id as usize >= vocab_size {
        let reason = format!("{id} is outside the vocabulary of {vocab_size}");
        return Err(Error::Invalid { name: key, reason });
    }
    Ok(Some(id))
}

/// The control tokens whose text is in `KNOWN_EOS_TOKENS`.
fn known_eos_tokens(tokens: &[&str], types: &[u32]) -> impl Iterator<Item = u32> {
    let all = types.iter().zip(tokens).zip(0..);
    all.filter(|((kind, text), _)| **kind == CONTROL_TOKEN_TYPE && KNOWN_EOS_TOKENS.contains(text))
        .map(|(_, id)| id)
}
