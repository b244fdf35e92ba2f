//! Classes of tokens that differ only in case, accents or spaces. DeepSeek-V4.1's Engram (n-gram memory) is addressed
//! by them.
//!
//! The checkpoint does not contain them. The rules are those of sglang 0.5.23, and the Unicode tables are
//! those of `tokenizers`, as in sglang: one class more or less would move every later row.

use std::collections::HashMap;

use tokenizers::normalizers::StripAccents;
use tokenizers::{NormalizedString, Normalizer, Tokenizer};

/// The class of each token of a `tokenizer.json`. Classes are numbered in the order of their first tokens.
pub fn token_classes(json: &[u8]) -> tokenizers::Result<Vec<u32>> {
    // Unlike `from_bytes`, this is not generic, so the large parser is not compiled again.
    let tokenizer: Tokenizer = str::from_utf8(json)?.parse()?;
    let mut classes = HashMap::new();
    let class = |token| {
        let text = tokenizer.decode(&[token], false)?;
        let key = if text.contains(char::REPLACEMENT_CHARACTER) {
            tokenizer.id_to_token(token).unwrap_or_default()
        } else {
            normalize(&text)?
        };
        let next = classes.len() as u32;
        Ok(*classes.entry(key).or_insert(next))
    };
    (0..tokenizer.get_vocab_size(true) as u32)
        .map(class)
        .collect()
}

fn normalize(text: &str) -> tokenizers::Result<String> {
    let mut normalized = NormalizedString::from(text);
    StripAccents.normalize(normalized.nfkc().nfd())?;
    let normalized = normalized.lowercase().get();
    let words: Vec<_> = normalized
        .split([' ', '\t', '\r', '\n'])
        .filter(|word| !word.is_empty())
        .collect();
    Ok(match words.join(" ").trim() {
        "" if words.is_empty() && !normalized.is_empty() => " ".to_owned(),
        "" => text.to_owned(),
        // The reference uses this private character as a stand-in for a lone space.
        trimmed => trimmed.replace('\u{e000}', " "),
    })
}
