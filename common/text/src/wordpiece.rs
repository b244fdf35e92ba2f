//! Builds a `tokenizer.json` from BERT's `vocab.txt`, which has a token on each line. Older Chinese models have nothing
//! else.

use serde_json::{Map, Value, json};

use crate::Error;

pub const WORDPIECE_VOCAB_FILE: &str = "vocab.txt";

/// Builds the `tokenizer.json`. `tokenizer_config` is the model's `tokenizer_config.json`.
pub fn build_tokenizer(words: &str, tokenizer_config: &Value) -> Result<Value, Error> {
    if let Some(class) = tokenizer_config["tokenizer_class"]
        .as_str()
        .filter(|class| !class.starts_with("BertTokenizer"))
    {
        return Err(Error::Unsupported(format!(
            "`tokenizer_class` {class:?} without a tokenizer.json"
        )));
    }
    let ids: Map<_, _> = words
        .lines()
        .enumerate()
        .map(|(id, word)| (word.to_owned(), id.into()))
        .collect();
    let mut added = Vec::new();
    for marker in ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"] {
        let id = ids.get(marker).ok_or_else(|| Error::Malformed {
            name: WORDPIECE_VOCAB_FILE.to_owned(),
            reason: format!("it has no token {marker}"),
        })?;
        added.push(
            json!({"id": id, "content": marker, "special": true, "normalized": false,
            "single_word": false, "lstrip": false, "rstrip": false}),
        );
    }
    Ok(json!({
        "added_tokens": added,
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": true,
            "handle_chinese_chars": tokenizer_config["tokenize_chinese_chars"] != false,
            "strip_accents": tokenizer_config["strip_accents"],
            "lowercase": tokenizer_config["do_lower_case"] != false,
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": {"type": "BertProcessing", "cls": ["[CLS]", ids["[CLS]"]], "sep": ["[SEP]", ids["[SEP]"]]},
        "decoder": {"type": "WordPiece", "prefix": "##", "cleanup": true},
        "model": {"type": "WordPiece", "unk_token": "[UNK]", "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100, "vocab": ids},
    }))
}
