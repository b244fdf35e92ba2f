//! Encodes and decodes texts that are not part of an answer: the inputs of embedding models, and the requests to
//! `/tokenize` and `/detokenize`.

use std::sync::Arc;

use izar_common::chat::TokenId;

use crate::{Error, ModelTokenizer};

impl ModelTokenizer {
    /// Encodes a text like [`ModelTokenizer::encode`], and keeps at most `max_tokens`: its first tokens, and those that
    /// the model expects at the end of every input, such as `[SEP]`.
    pub fn encode_truncated(&self, text: &str, max_tokens: usize) -> Result<Vec<TokenId>, Error> {
        let tokens = self.encode(text)?;
        if tokens.len() <= max_tokens {
            return Ok(tokens);
        }
        let suffix_len = self.suffix_token_count()?;
        Ok(truncate_keeping_suffix(tokens, suffix_len, max_tokens))
    }

    /// The text of any tokens, with the names of special ones.
    pub fn decode(self: &Arc<Self>, tokens: &[TokenId]) -> String {
        let mut decoder = self.detokenizer();
        let mut out = String::new();
        for token in tokens {
            if self.token_bytes(*token).is_empty() {
                out.push_str(&decoder.finish());
                out.push_str(&String::from_utf8_lossy(&self.token_name(*token)));
            } else {
                decoder.push_to(*token, &mut out);
            }
        }
        out.push_str(&decoder.finish());
        out
    }

    /// How many tokens the model expects after every text.
    fn suffix_token_count(&self) -> Result<usize, Error> {
        let bare = self.encode_fragment("a")?;
        let framed = self.encode("a")?;
        let text = framed
            .windows(bare.len().max(1))
            .rposition(|part| part == bare);
        Ok(text.map_or(0, |at| framed.len() - at - bare.len()))
    }
}

/// Removes tokens before the last `suffix_len` ones until `max_tokens` are left.
fn truncate_keeping_suffix(
    mut tokens: Vec<TokenId>,
    suffix_len: usize,
    max_tokens: usize,
) -> Vec<TokenId> {
    let suffix_len = suffix_len.min(max_tokens);
    let end = tokens.len() - suffix_len;
    tokens.drain(max_tokens - suffix_len..end);
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{TokenizerBundle, echo};

    #[test]
    fn a_text_is_cut_before_the_tokens_that_end_it() {
        assert_eq!(
            truncate_keeping_suffix(vec![1, 7, 8, 9, 2], 1, 3),
            [1, 7, 2]
        );
        assert_eq!(truncate_keeping_suffix(vec![7, 8, 9], 0, 2), [7, 8]);
        assert_eq!(truncate_keeping_suffix(vec![1, 7, 2, 3], 2, 1), [3]);
    }

    #[test]
    fn a_short_text_is_not_cut() {
        let tokenizer = ModelTokenizer::new(&TokenizerBundle::echo()).unwrap();
        assert_eq!(
            tokenizer.encode_truncated("abc", 3).unwrap(),
            echo::encode("abc")
        );
        assert_eq!(
            tokenizer.encode_truncated("abc", 2).unwrap(),
            echo::encode("ab")
        );
    }

    #[test]
    fn decoding_returns_the_text_that_was_encoded() {
        let tokenizer = Arc::new(ModelTokenizer::new(&TokenizerBundle::echo()).unwrap());
        assert_eq!(tokenizer.decode(&echo::encode("naïve €")), "naïve €");
        assert_eq!(tokenizer.decode(&echo::encode("€")[..2]), "\u{fffd}");
    }
}
