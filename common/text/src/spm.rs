//! SentencePiece's BPE (`tokenizer.ggml.model = llama`), from the metadata of a GGUF file.
//!
//! GGUF contains a score for each token, but no merges: two neighbours are merged if their
//! concatenation is a token, highest score first. That equals BPE with every way to split a token
//! in two as a merge, ranked by the whole token's score. Source: SentencePiece `bpe_model.cc`;
//! checked against Llama 2's tokenizer.

use std::collections::HashMap;

use izar_formats::gguf::GgufFile;
use serde_json::{Value, json};

use crate::Error;
use crate::ggml::{TOKEN_TYPE_UNKNOWN, TokenizerComponents, malformed};

/// How spaces are written within tokens.
const METASPACE_CHAR: &str = "▁";

/// The most characters of a token. A longer one would add too many merges; the longest known have
/// some hundred.
const MAX_SENTENCEPIECE_TOKEN_CHARS: usize = 512;

/// GGUF's `token_type` for ordinary text.
const TOKEN_TYPE_NORMAL: u32 = 1;

/// Reads the components of a `tokenizer.json` that are specific to SentencePiece.
pub(super) fn read_components(
    file: &GgufFile,
    tokens: &[&str],
    types: &[u32],
) -> Result<TokenizerComponents, Error> {
    let flag = |key: &str, default| {
        if file.value(key).is_some() {
            file.bool(key)
        } else {
            Ok(default)
        }
    };
    for key in [
        "tokenizer.ggml.remove_extra_whitespaces",
        "tokenizer.ggml.add_eos_token",
    ] {
        if flag(key, false)? {
            return Err(Error::Unsupported(format!("the key `{key}`")));
        }
    }
    if file.value("tokenizer.ggml.precompiled_charsmap").is_some() {
        return Err(Error::Unsupported(
            "the key `tokenizer.ggml.precompiled_charsmap`".to_owned(),
        ));
    }
    let scores = file.f32s("tokenizer.ggml.scores")?;
    if scores.len() != tokens.len() {
        return Err(malformed(
            "scores",
            format!("{} scores for {} tokens", scores.len(), tokens.len()),
        ));
    }
    if let Some(id) = scores.iter().position(|score| !score.is_finite()) {
        return Err(malformed(
            "scores",
            format!("token {id} has the score {}", scores[id]),
        ));
    }
    let adds_space_prefix = flag("tokenizer.ggml.add_space_prefix", true)?;
    let space = json!({"type": "Replace", "pattern": {"String": " "}, "content": METASPACE_CHAR});
    let mut normalizers = vec![space];
    let mut decoders = vec![
        json!({"type": "Replace", "pattern": {"String": METASPACE_CHAR}, "content": " "}),
        json!({"type": "ByteFallback"}),
        json!({"type": "Fuse"}),
    ];
    if adds_space_prefix {
        normalizers.insert(0, json!({"type": "Prepend", "prepend": METASPACE_CHAR}));
        decoders.push(json!({"type": "Strip", "content": " ", "start": 1, "stop": 0}));
    }
    let unknown = types.iter().position(|kind| *kind == TOKEN_TYPE_UNKNOWN);
    Ok(TokenizerComponents {
        normalizer: json!({"type": "Sequence", "normalizers": normalizers}),
        pre_tokenizer: Value::Null,
        decoder: json!({"type": "Sequence", "decoders": decoders}),
        merges: derive_merges(tokens, types, &scores)?,
        ignore_merges: false,
        byte_fallback: true,
        unk_token: unknown.map(|id| tokens[id].to_owned()),
    })
}

/// Every way to split a token into two tokens, ordered by the whole token's score, highest first.
fn derive_merges(tokens: &[&str], types: &[u32], scores: &[f32]) -> Result<Vec<Value>, Error> {
    let ids: HashMap<&str, usize> = tokens
        .iter()
        .enumerate()
        .map(|(id, text)| (*text, id))
        .collect();
    let normal = (0..tokens.len()).filter(|id| types[*id] == TOKEN_TYPE_NORMAL);
    let mut merges = Vec::new();
    for merged_id in normal {
        let text = tokens[merged_id];
        if text.chars().count() > MAX_SENTENCEPIECE_TOKEN_CHARS {
            return Err(malformed(
                "tokens",
                format!(
                    "token {merged_id} is longer than {MAX_SENTENCEPIECE_TOKEN_CHARS} characters"
                ),
            ));
        }
        for (at, _) in text.char_indices().skip(1) {
            let (left, right) = text.split_at(at);
            if let (Some(a), Some(b)) = (ids.get(left), ids.get(right)) {
                merges.push((merged_id, *a, *b));
            }
        }
    }
    let best_first = |x: &(usize, usize, usize), y: &(usize, usize, usize)| {
        scores[y.0].total_cmp(&scores[x.0]).then_with(|| x.cmp(y))
    };
    merges.sort_by(best_first);
    Ok(merges
        .into_iter()
        .map(|(_, a, b)| json!([tokens[a], tokens[b]]))
        .collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use izar_formats::gguf::GgufWriter;

    use super::*;
    use crate::{ModelTokenizer, TokenizerBundle};

    const TOKENS: [&str; 13] = [
        "<unk>", "<s>", "</s>", "<0x21>", "▁", "H", "e", "l", "o", "▁H", "He", "lo", "▁Hello",
    ];

    /// In this vocabulary `▁Hello` can be built from `▁H`, `e`, `l` and `lo`, but not with the best
    /// merges.
    fn writer() -> GgufWriter {
        let types = [2_i32, 3, 3, 6, 1, 1, 1, 1, 1, 1, 1, 1, 1];
        let scores: Vec<f32> = (0..13).map(|i| -(i as f32)).collect();
        GgufWriter::default()
            .key("tokenizer.ggml.model", "llama")
            .key("tokenizer.ggml.tokens", TOKENS)
            .key("tokenizer.ggml.token_type", types)
            .key(
                "tokenizer.ggml.scores",
                scores
                    .into_iter()
                    .collect::<izar_formats::gguf::GgufValue>(),
            )
            .key("tokenizer.ggml.bos_token_id", 1_u32)
            .key("tokenizer.ggml.eos_token_id", 2_u32)
    }
    fn text(writer: GgufWriter) -> Result<Arc<ModelTokenizer>, Error> {
        let file = GgufFile::from_bytes(writer.finish()).unwrap();
        ModelTokenizer::new(&TokenizerBundle::from_gguf(&file)?).map(Arc::new)
    }
    fn words(tokenizer: &ModelTokenizer, prompt: &str) -> Vec<&'static str> {
        tokenizer
            .encode(prompt)
            .unwrap()
            .into_iter()
            .map(|id| TOKENS[id as usize])
            .collect()
    }

    #[test]
    fn the_best_score_is_merged_first_and_unknown_characters_become_bytes() {
        let tokenizer = text(writer()).unwrap();
        assert_eq!(
            words(&tokenizer, "Hello!"),
            ["<s>", "▁H", "e", "l", "lo", "<0x21>"]
        );
        assert_eq!(words(&tokenizer, "o lo"), ["<s>", "▁", "o", "▁", "lo"]);
        let mut decoder = tokenizer.detokenizer();
        let said: String = tokenizer
            .encode("Hello o!")
            .unwrap()
            .into_iter()
            .map(|id| decoder.push(id))
            .collect();
        assert_eq!(said, "Hello o!");
    }

    #[test]
    fn a_space_prefix_is_only_added_if_the_file_says_so() {
        let tokenizer = text(
            writer()
                .key("tokenizer.ggml.add_space_prefix", false)
                .key("tokenizer.ggml.add_bos_token", false),
        );
        assert_eq!(words(&tokenizer.unwrap(), "He lo"), ["He", "▁", "lo"]);
    }

    #[test]
    fn unsupported_and_invalid_metadata_is_refused_by_its_key() {
        let check = |writer: GgufWriter, words: &str| {
            let error = format!(
                "{:#}",
                anyhow::Error::new(text(writer).expect_err("this tokenizer is wrong"))
            );
            assert!(error.contains(words), "`{error}` does not say `{words}`");
        };
        check(
            writer().key("tokenizer.ggml.remove_extra_whitespaces", true),
            "`tokenizer.ggml.remove_extra_whitespaces`",
        );
        check(
            writer().key("tokenizer.ggml.precompiled_charsmap", [1_u32]),
            "`tokenizer.ggml.precompiled_charsmap`",
        );
        let plain = || {
            GgufWriter::default()
                .key("tokenizer.ggml.model", "llama")
                .key("tokenizer.ggml.tokens", ["a", "b"])
        };
        let types = || plain().key("tokenizer.ggml.token_type", [1_i32, 1]);
        check(
            plain(),
            "metadata key `tokenizer.ggml.token_type` is missing",
        );
        check(
            plain().key("tokenizer.ggml.token_type", [1_i32]),
            "tokenizer.ggml.token_type",
        );
        check(
            types().key("tokenizer.ggml.scores", [0_f32]),
            "1 scores for 2 tokens",
        );
        check(
            types().key("tokenizer.ggml.scores", [0_f32, f32::NAN]),
            "token 1 has the score NaN",
        );
        check(types(), "`tokenizer.ggml.scores` is missing");
        let other = GgufWriter::default()
            .key("tokenizer.ggml.model", "bert")
            .key("tokenizer.ggml.tokens", ["a"]);
        check(
            other.key("tokenizer.ggml.token_type", [1_i32]),
            "tokenizer model `bert`",
        );
    }
}
