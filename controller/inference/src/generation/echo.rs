//! The prompt that is repeated before an answer (`echo`): its text, and where each token begins.
//!
//! A prompt that the client sent as text is repeated exactly, so that the client can remove it
//! again by its length. A prompt of tokens is decoded, with the names of special tokens.

use std::sync::Arc;

use izar_common::chat::TokenId;
use izar_text::{Detokenizer, ModelTokenizer};

/// A prompt that is to be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EchoPrompt {
    pub tokens: Vec<TokenId>,
    /// The client's text, if it sent text rather than tokens.
    pub text: Option<String>,
}

/// An echoed prompt as the client sees it.
#[derive(Debug)]
pub struct DecodedEchoPrompt {
    pub text: String,
    /// How many characters come before each token.
    pub offsets: Vec<usize>,
    /// This detokenizer has read the prompt. The answer uses it too, because its first character may have begun in the
    /// prompt.
    pub detokenizer: Detokenizer,
}

impl DecodedEchoPrompt {
    pub fn new(tokenizer: &Arc<ModelTokenizer>, echo: &EchoPrompt) -> Self {
        let mut detokenizer = tokenizer.detokenizer();
        let mut decoded_text = String::new();
        let mut offsets = Vec::with_capacity(echo.tokens.len());
        let mut char_offset = 0;
        // The part of the client's text that is still to be assigned to tokens.
        let mut rest = echo.text.as_ref().map(|text| text.chars());
        for token in &echo.tokens {
            offsets.push(char_offset);
            let mut piece = detokenizer.push(*token);
            if tokenizer.token_bytes(*token).is_empty() {
                piece = String::from_utf8_lossy(&tokenizer.token_name(*token)).into_owned();
                // The client's text does not contain special tokens that the tokenizer has added,
                // such as the first one. It does contain those that the client wrote itself.
                if rest
                    .as_ref()
                    .is_some_and(|rest| !rest.as_str().starts_with(&piece))
                {
                    continue;
                }
            }
            let char_count = piece.chars().count();
            if let Some(rest) = &mut rest {
                rest.by_ref().take(char_count).for_each(drop);
            }
            char_offset += char_count;
            decoded_text.push_str(&piece);
        }
        Self {
            text: echo.text.clone().unwrap_or(decoded_text),
            offsets,
            detokenizer,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use izar_text::TokenizerBundle;

    use super::*;

    fn check(tokens: Vec<TokenId>, text: Option<&str>, shown: &str, offsets: &[usize]) {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        let tokenizer =
            Arc::new(ModelTokenizer::new(&TokenizerBundle::from_folder(&folder).unwrap()).unwrap());
        let decoded_echo = DecodedEchoPrompt::new(
            &tokenizer,
            &EchoPrompt {
                tokens,
                text: text.map(str::to_owned),
            },
        );
        assert_eq!(
            (decoded_echo.text.as_str(), decoded_echo.offsets.as_slice()),
            (shown, offsets)
        );
    }

    #[test]
    fn a_text_prompt_is_repeated_exactly_and_special_tokens_have_names() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        let tokenizer =
            ModelTokenizer::new(&TokenizerBundle::from_folder(&folder).unwrap()).unwrap();
        let special = tokenizer.eos()[0];
        let name = String::from_utf8(tokenizer.token_name(special)).unwrap();
        let count = name.chars().count();
        let letters: Vec<TokenId> = ["a", "b"]
            .iter()
            .map(|text| *tokenizer.encode(text).unwrap().last().unwrap())
            .collect();
        let [a, b] = letters[..] else {
            panic!("two letters")
        };
        check(vec![special, a, b], Some("ab"), "ab", &[0, 0, 1]);
        check(
            vec![a, special, b],
            Some(&format!("a{name}b")),
            &format!("a{name}b"),
            &[0, 1, 1 + count],
        );
        check(
            vec![special, a, b],
            None,
            &format!("{name}ab"),
            &[0, count, count + 1],
        );
    }
}
